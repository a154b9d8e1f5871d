//! The request pipeline: redirect an unclean path, apply the guards, call the handler, add the common response headers.
//!
//! This is one function, not a stack of tower services. A stack is cloned per request, which costs more than the read
//! itself.

use std::convert::Infallible;
use std::future::ready;
use std::sync::Arc;

use axum::body::{Body, Bytes, HttpBody};
use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use futures_util::FutureExt;
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri, header};
use http_body_util::BodyExt;
use lictor_agent_core::Agent;
use lictor_agent_core::client_address::ClientAddress;
use lictor_rpc::limits::fair_queue;
use lictor_rpc::{origin, relay};
use lictor_types::ApiError;
use lictor_types::history::{Origin, UNSYNCED_POLICY_PARAMETER, USER_PARAMETER};
use tokio::time::Instant;
use tower::ServiceExt;
use tower_http::compression::predicate::{NotForContentType, Predicate, SizeAbove};
use tower_http::compression::{Compression, CompressionLevel};

use crate::error::{HandlerResult, text};
use crate::params::Params;
use crate::routes::Routes;
use crate::server::Answers;
use crate::shared_bodies::SHARED_FROM;
use crate::{HttpState, guard};

/// Minimum response size for compression, as in Consul.
const COMPRESSED_FROM: u64 = 1400;
/// The default `Content-Type`.
const JSON: HeaderValue = HeaderValue::from_static("application/json");
/// The `Vary` header's value.
const ENCODING: HeaderValue = HeaderValue::from_static("Accept-Encoding");
const X_CONSUL_DEFAULT_POLICY: HeaderName = HeaderName::from_static("x-consul-default-acl-policy");
const X_CONSUL_TRANSLATE: HeaderName = HeaderName::from_static("x-consul-translate-addresses");
const X_LICTOR_RELAYED_VIA: HeaderName = HeaderName::from_static(relay::HEADER);

/// The HTTP API of `agent`.
pub fn api(agent: Arc<Agent>) -> Answers {
    let api = Arc::new(Api::new(agent));
    Answers::new(move |request| Arc::clone(&api).handle(request))
}

struct Api {
    agent: Arc<Agent>,
    state: Arc<HttpState>,
    routes: Routes,
    /// The value of `X-Consul-Default-ACL-Policy`.
    default_policy: HeaderValue,
}

impl Api {
    fn new(agent: Arc<Agent>) -> Self {
        let allows = !agent.identity.acl_enabled || agent.identity.default_allow;
        let default_policy = HeaderValue::from_static(if allows { "allow" } else { "deny" });
        Self { state: Arc::new(HttpState::new(Arc::clone(&agent))), agent, routes: Routes::new(), default_policy }
    }

    /// Moves the request into its handler immediately, so the returned future, which may block for minutes, holds no
    /// copy of it.
    fn handle(self: Arc<Self>, mut request: Request) -> impl Future<Output = Response> {
        let begin = Instant::now();
        let redirect = clean_path(&mut request);
        let (is_get, is_head) = (request.method() == Method::GET, request.method() == Method::HEAD);
        let encodings: Vec<HeaderValue> = request.headers().get_all(header::ACCEPT_ENCODING).iter().cloned().collect();
        let refused = guard::refused(&self.agent.config.load().http, &request).or(redirect);
        let origin = origin_of(&request);
        let (handling, sample) = match refused {
            Some(refused) => (ready(refused).boxed(), None),
            None => self.routes.handle(request, &self.state),
        };
        async move {
            let (mut response, relayed_via) = relay::observe(origin::scope(origin, handling)).await;
            // A write's response is exempt from the memory budget: an error would imply that nothing was written.
            let is_shared =
                is_get && response.body().size_hint().exact().is_some_and(|bytes| bytes >= SHARED_FROM as u64);
            if is_shared {
                response =
                    Box::pin(self.shared(response, &encodings)).await.unwrap_or_else(IntoResponse::into_response);
            } else if is_get {
                response = counted(response).await.unwrap_or_else(IntoResponse::into_response);
            }
            if is_head {
                // HTTP/2 would otherwise send the body.
                let body = std::mem::take(response.body_mut());
                response.headers_mut().insert(header::CONTENT_LENGTH, body.size_hint().lower().into());
            }
            self.complete(response.headers_mut());
            if let Some(via) = relayed_via.and_then(|via| HeaderValue::from_str(&via).ok()) {
                response.headers_mut().insert(X_LICTOR_RELAYED_VIA, via);
            }
            sample.as_ref().unwrap_or(&self.agent.figures.http).took(begin.elapsed());
            if is_shared || encodings.is_empty() || !worth_compressing().should_compress(&response) {
                return response;
            }
            Box::pin(compressed(response, encodings)).await
        }
    }

    /// Replaces a large body by the one that equal responses share, compressed if the client accepts that.
    async fn shared(&self, response: Response, encodings: &[HeaderValue]) -> HandlerResult {
        let wants_gzip = encodings.iter().any(accepts_gzip)
            && worth_compressing().should_compress(&response)
            && !response.headers().contains_key(header::CONTENT_ENCODING);

        let (mut parts, body) = response.into_parts();
        let body = self.state.bodies.share(buffered(body).await?, None)?;

        if wants_gzip && let Some(gzip) = body.gzip().await {
            parts.headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
            return Ok(Response::from_parts(parts, gzip.into()));
        }
        Ok(Response::from_parts(parts, body.plain.clone().into()))
    }

    /// Adds the headers common to all responses.
    fn complete(&self, headers: &mut HeaderMap) {
        let config = self.agent.config.load();
        headers.entry(header::CONTENT_TYPE).or_insert(JSON);
        headers.append(header::VARY, ENCODING);
        for (name, value) in &config.http.response_headers {
            headers.insert(HeaderName::clone(name), value.clone());
        }
        headers.insert(X_CONSUL_DEFAULT_POLICY, self.default_policy.clone());
        if config.translate_wan_addresses {
            headers.insert(X_CONSUL_TRANSLATE, HeaderValue::from_static("true"));
        }
    }
}

fn origin_of(request: &Request) -> Origin {
    let mut origin = Origin::default();
    origin.address = request.extensions().get::<ClientAddress>().map(|client| client.0.to_canonical());

    // Few queries have these parameters, so the others are not parsed here. The handler reports an invalid query.
    let query = request.uri().query().unwrap_or_default();
    if (query.contains(USER_PARAMETER) || query.contains(UNSYNCED_POLICY_PARAMETER))
        && let Ok(params) = Params::parse(Some(query))
    {
        origin.user = params.text(USER_PARAMETER).map(str::to_owned);
        origin.reads_unsynced_policy = params.text(UNSYNCED_POLICY_PARAMETER) == Some("true");
    }
    origin
}

fn accepts_gzip(encodings: &HeaderValue) -> bool {
    encodings.to_str().unwrap_or_default().split(',').any(|encoding| {
        let (name, weight) = encoding.split_once(';').unwrap_or((encoding, ""));
        name.trim().eq_ignore_ascii_case("gzip") && weight.trim().trim_start_matches("q=").parse() != Ok(0.0_f32)
    })
}

/// Matches all responses except small ones and snapshot archives.
fn worth_compressing() -> impl Predicate {
    SizeAbove::new(COMPRESSED_FROM).and(NotForContentType::const_new("application/octet-stream"))
}

/// Compresses `response` with one of the client's `encodings`, if any is supported.
async fn compressed(response: Response, encodings: Vec<HeaderValue>) -> Response {
    // `tower_http` only compresses a service's output, so wrap the response in an echo service.
    let echo = tower::service_fn(|request: Request<Response>| ready(Ok::<_, Infallible>(request.into_body())));
    let mut request = Request::new(response);
    request.headers_mut().extend(encodings.into_iter().map(|encoding| (header::ACCEPT_ENCODING, encoding)));
    let Ok(response) = Compression::new(echo)
        .quality(CompressionLevel::Fastest)
        .compress_when(worth_compressing())
        .oneshot(request)
        .await;
    response.map(Body::new)
}

/// Charges a read's response to the memory budget until it is written. Streams are exempt: they hold one chunk at a
/// time.
///
/// # Errors
/// 429 or 503 if the budget is exhausted; see [`fair_queue::hold`].
pub(crate) async fn counted(response: Response) -> HandlerResult {
    if response.body().size_hint().exact().is_none_or(|bytes| bytes <= fair_queue::SMALL_BYTES as u64) {
        return Ok(response);
    }
    let (parts, body) = response.into_parts();
    Ok(Response::from_parts(parts, fair_queue::hold_until_written(buffered(body).await?)?.into()))
}

/// The one chunk of a body with an exact size.
async fn buffered(body: Body) -> Result<Bytes, ApiError> {
    let collected = body.collect().await;
    Ok(collected.map_err(|error| ApiError::failed(format!("failed to read the response body: {error}")))?.to_bytes())
}

/// Redirects a path with `//`, `.` or `..` to its clean form, as Go's mux does, so that a reverse proxy never sees one
/// endpoint while the agent serves another. Only `//` within a KV key is collapsed in place, because scripts produce it.
fn clean_path(request: &mut Request) -> Option<Response> {
    let written = request.uri().path();
    let path = cleaned(written).filter(|clean| clean != written)?;
    let is_within_key = written.starts_with("/v1/kv/") && !written.split('/').any(|part| part == "." || part == "..");
    let path_and_query = match request.uri().query() {
        Some(query) => format!("{path}?{query}"),
        None => path,
    };
    if !is_within_key {
        // After a 301, clients repeat a write as GET and take its response for success.
        let is_read = matches!(*request.method(), Method::GET | Method::HEAD);
        let status = if is_read { StatusCode::MOVED_PERMANENTLY } else { StatusCode::PERMANENT_REDIRECT };
        let mut response = text(status, "the path contains //, . or ..; request the path in the Location header");
        // Browsers read `/\host` as another host.
        let location = HeaderValue::try_from(path_and_query.replace('\\', "%5C"));
        response.headers_mut().extend(location.ok().map(|location| (header::LOCATION, location)));
        return Some(response);
    }
    let mut parts = request.uri().clone().into_parts();
    // Segments of a valid path form a valid path.
    parts.path_and_query = path_and_query.parse().ok().or(parts.path_and_query);
    if let Ok(uri) = Uri::from_parts(parts) {
        *request.uri_mut() = uri;
    }
    None
}

fn cleaned(path: &str) -> Option<String> {
    if !path.as_bytes().windows(2).any(|pair| matches!(pair, b"//" | b"/.")) {
        return None;
    }
    let mut segments: Vec<&str> = Vec::new();
    for segment in path.split('/') {
        match segment {
            "" | "." => {}
            ".." => {
                segments.pop();
            }
            segment => segments.push(segment),
        }
    }
    let last_is_directory = matches!(path.rsplit('/').next(), Some("" | "." | ".."));
    let end = if last_is_directory && !segments.is_empty() { "/" } else { "" };
    Some(format!("/{}{end}", segments.join("/")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_cleaned_like_go() {
        for (path, clean) in [
            ("/v1/kv/a", None),
            ("/v1/kv/a%2F%2Fb/", None),
            ("/v1/kv/.a", Some("/v1/kv/.a")),
            ("//v1///kv/a//b/", Some("/v1/kv/a/b/")),
            ("/v1/kv/a/../b/./c", Some("/v1/kv/b/c")),
            ("/../..", Some("/")),
        ] {
            assert_eq!(cleaned(path).as_deref(), clean, "{path}");
        }
    }

    #[tokio::test]
    async fn path_that_leaves_its_endpoint_is_redirected_and_not_served() {
        let api = crate::testing::Tested::responding(lictor_rpc::testing::at(
            1,
            lictor_types::Answer::Keys(vec!["a".into()]),
        ));
        for (method, path, status, location) in [
            ("GET", "/v1/kv/../agent/self?pretty", 301, "/v1/agent/self?pretty"),
            ("GET", "/v1//agent/self", 301, "/v1/agent/self"),
            ("GET", "//\\other.example", 301, "/%5Cother.example"),
            ("PUT", "/v1/kv/open/../secret", 308, "/v1/kv/secret"),
            ("GET", "/v1/kv//a/.b?keys", 200, ""),
        ] {
            let got = api.call(method, path, "").await;
            assert_eq!((got.status.as_u16(), got.header("location")), (status, location), "{path}");
        }
        assert!(api.fake.asked.lock().writes.is_empty());
    }
}
