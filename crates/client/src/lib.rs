//! Typed client of the public HTTP API, for the command line and the operator. [`one_shot`] has the steps of a single
//! request to any other HTTP server.
//!
//! Invariants of [`Client`]
//! - Every request has a deadline, and every reply a size limit.
//! - A token goes into a header, never into a URL, a log or an error.

mod connect;
#[doc(hidden)]
pub mod forward_proxy;
pub mod one_shot;
#[doc(hidden)]
pub mod outside;
pub mod stream;
mod tls;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::{Method, Request, StatusCode};
use http_body_util::{BodyExt, Full, Limited};
use hyper_util::client::legacy::Client as Pool;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use lictor_identity::trust;
use lictor_runtime::Within;
use lictor_runtime::transport::Boxed;
use serde::Serialize;
use serde::de::DeserializeOwned;

use connect::Connector;
pub use tls::ClientCertificate;
#[doc(hidden)]
pub use tls::config as tls_config;

/// Timeout for non-blocking requests.
const REQUEST_LIMIT: Duration = Duration::from_secs(60);
/// Maximum size of a response body.
const REPLY_BYTES_MAX: usize = 256 * 1024 * 1024;
/// Base URL for Unix sockets and in-process agents.
const BASE_WITHOUT_HOST: &str = "http://localhost";
/// Idle timeout of pooled connections.
const IDLE_LIMIT: Duration = Duration::from_secs(30);

/// The API address and the client's credentials.
#[derive(Clone, Default)]
pub struct ClientSettings {
    /// `http://host:port` or `https://host:port`; without a scheme it is `http`.
    pub address: String,
    /// The PEM CA that signed the server's certificate. Defaults to the system's CAs.
    pub ca_pem: Option<String>,
    /// Skips server certificate verification, which allows man-in-the-middle attacks.
    pub is_unverified: bool,
    /// The client certificate, for servers that request one.
    pub certificate: Option<ClientCertificate>,
    /// `user:password` for a reverse proxy in front of the API.
    pub basic_auth: Option<String>,
    /// The name in the server's certificate, if it is not the host of the address.
    pub server_name: Option<String>,
    /// The secret of an ACL token.
    pub token: Option<String>,
    /// The datacenter to query, if not the agent's own.
    pub datacenter: Option<String>,
}

/// Why a request failed.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// The settings are invalid.
    #[error("{0}")]
    Settings(String),
    /// The connection failed.
    #[error("cannot reach {address}: {reason}")]
    Unreachable {
        /// The address that was tried.
        address: String,
        /// The cause.
        reason: String,
    },
    /// The request timed out.
    #[error("{0} did not answer within {REQUEST_LIMIT:?}")]
    TooLate(String),
    /// The response has an error status. The message matches Consul's client.
    #[error("Unexpected response code: {status} ({body})")]
    Status {
        /// HTTP status.
        status: u16,
        /// The response body.
        body: String,
    },
    /// The response body could not be decoded.
    #[error("failed to decode the response from {path}: {reason}")]
    Reply {
        /// The request path.
        path: String,
        /// The decoding error.
        reason: String,
    },
}

impl ClientError {
    /// Whether the status is 404.
    pub fn is_not_found(&self) -> bool {
        matches!(self, Self::Status { status: 404, .. })
    }
}

/// Metadata from the response headers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ResponseMeta {
    /// `X-Consul-Index`; 0 when the endpoint has none.
    pub index: u64,
}

/// A client of one address. Cloning shares its connections.
#[derive(Clone)]
pub struct Client {
    pool: Pool<Connector, Full<Bytes>>,
    streams: stream::Streams,
    base: String,
    /// The address as configured, for error messages.
    address: String,
    token: Option<String>,
    /// The complete `Authorization` header value.
    basic_auth: Option<String>,
    datacenter: Option<String>,
    /// A query parameter of every request.
    parameter: Option<(&'static str, String)>,
    /// See [`Client::may_have_hidden_results`].
    may_have_hidden: Arc<AtomicBool>,
    was_filtered: Arc<AtomicBool>,
}

impl Client {
    /// A client for these settings. Nothing is dialled yet.
    ///
    /// # Errors
    /// The address is not a URL, or https has no readable CA.
    pub fn new(mut settings: ClientSettings) -> Result<Self, ClientError> {
        if !settings.address.contains("://") {
            settings.address.insert_str(0, "http://");
        }
        // As in Go, `:8500` means this machine.
        if let Some((scheme, port)) = settings.address.split_once("://:") {
            settings.address = format!("{scheme}://localhost:{port}");
        }
        let (base, connector) = match settings.address.strip_prefix("unix://") {
            Some(path) => (BASE_WITHOUT_HOST.to_owned(), Connector::unix(path)),
            None => {
                let base = settings.address.trim_end_matches('/').to_owned();
                let connector = Connector::new(&base, &settings);
                (base, connector)
            }
        };
        Ok(Self::with(connector.map_err(ClientError::Settings)?, base, settings))
    }

    /// A client of an in-process agent. The address in `settings` appears only in error messages.
    pub fn within(within: Within, settings: ClientSettings) -> Self {
        Self::with(Connector::within(within), BASE_WITHOUT_HOST.to_owned(), settings)
    }

    fn with(connector: Connector, base: String, settings: ClientSettings) -> Self {
        let streams = stream::Streams::new(connector.clone());
        let pool = Pool::builder(TokioExecutor::new())
            .pool_idle_timeout(IDLE_LIMIT)
            .pool_timer(TokioTimer::new())
            .build(connector);
        let ClientSettings { address, token, datacenter, basic_auth, .. } = settings;
        let basic_auth = basic_auth.map(|text| format!("Basic {}", STANDARD.encode(text)));
        Self {
            pool,
            streams,
            base,
            address,
            token,
            basic_auth,
            datacenter,
            parameter: None,
            may_have_hidden: Arc::default(),
            was_filtered: Arc::default(),
        }
    }

    /// A client that queries another datacenter through the same agent.
    #[must_use]
    pub fn in_datacenter(&self, name: &str) -> Self {
        Self { datacenter: Some(name.to_owned()), ..self.clone() }
    }

    /// Adds a query parameter to every request.
    #[doc(hidden)]
    #[must_use]
    pub fn with_parameter(self, name: &'static str, value: String) -> Self {
        Self { parameter: Some((name, value)), ..self }
    }

    /// The agent's host name or IP address; `localhost` for a Unix socket.
    pub fn host(&self) -> &str {
        let authority = self.base.split_once("://").map_or(self.base.as_str(), |(_, rest)| rest);
        let authority = authority.split('/').next().unwrap_or_default();
        let has_port = !authority.ends_with(']');
        authority.rsplit_once(':').filter(|_| has_port).map_or(authority, |(host, _)| host)
    }

    /// The ACL token's secret, for callers that reach the same agent over another protocol.
    pub fn token(&self) -> Option<&str> {
        self.token.as_deref()
    }

    /// Whether the last response was empty, for a request without a token, from an agent whose ACLs deny by default.
    /// Agents do not report to such callers that they filtered a result.
    pub fn may_have_hidden_results(&self) -> bool {
        self.may_have_hidden.load(Ordering::Relaxed)
    }

    /// Whether the last response reported that ACLs have removed results.
    #[doc(hidden)]
    pub fn was_filtered(&self) -> bool {
        self.was_filtered.load(Ordering::Relaxed)
    }

    /// Sends a GET and decodes the JSON response.
    ///
    /// # Errors
    /// The request failed, the status is an error, or the body cannot be decoded.
    pub async fn get_json<T: DeserializeOwned>(
        &self,
        path: &str,
        query: &[(&str, &str)],
    ) -> Result<(T, ResponseMeta), ClientError> {
        let (bytes, meta) = self.get_bytes(path, query).await?;
        Ok((read(path, &bytes)?, meta))
    }

    /// Sends a GET and decodes the JSON response. Returns `None` on 404.
    ///
    /// # Errors
    /// The request failed, the status is another error, or the body cannot be decoded.
    pub async fn find_json<T: DeserializeOwned>(
        &self,
        path: &str,
        query: &[(&str, &str)],
    ) -> Result<(Option<T>, ResponseMeta), ClientError> {
        match self.exchange(Method::GET, path, query, Bytes::new()).await? {
            (StatusCode::OK, bytes, meta) => Ok((Some(read(path, &bytes)?), meta)),
            (StatusCode::NOT_FOUND, _, meta) => Ok((None, meta)),
            (status, bytes, _) => Err(refused(status, &bytes)),
        }
    }

    /// Sends a GET and returns the raw body.
    ///
    /// # Errors
    /// The request failed, or the status is an error.
    pub async fn get_bytes(&self, path: &str, query: &[(&str, &str)]) -> Result<(Bytes, ResponseMeta), ClientError> {
        self.send(Method::GET, path, query, Bytes::new()).await
    }

    /// Sends a PUT with a JSON body and decodes the JSON response. An empty response decodes as `null`.
    ///
    /// # Errors
    /// The request failed, the status is an error, or the body cannot be decoded.
    pub async fn put_json<B: Serialize + ?Sized, T: DeserializeOwned>(
        &self,
        path: &str,
        query: &[(&str, &str)],
        body: &B,
    ) -> Result<T, ClientError> {
        let (bytes, _) = self.send(Method::PUT, path, query, json(body)?).await?;
        read(path, &bytes)
    }

    /// Sends a PUT with a raw body and returns the raw response.
    ///
    /// # Errors
    /// The request failed, or the status is an error.
    pub async fn put_bytes(&self, path: &str, query: &[(&str, &str)], body: Bytes) -> Result<Bytes, ClientError> {
        Ok(self.send(Method::PUT, path, query, body).await?.0)
    }

    /// Sends a POST with a JSON body and returns the raw response.
    ///
    /// # Errors
    /// The request failed, or the status is an error.
    pub async fn post_json<B: Serialize + ?Sized>(
        &self,
        path: &str,
        query: &[(&str, &str)],
        body: &B,
    ) -> Result<Bytes, ClientError> {
        Ok(self.send(Method::POST, path, query, json(body)?).await?.0)
    }

    /// Sends a DELETE with a JSON body and returns the raw response.
    ///
    /// # Errors
    /// The request failed, or the status is an error.
    pub async fn delete_json<B: Serialize + ?Sized>(
        &self,
        path: &str,
        query: &[(&str, &str)],
        body: &B,
    ) -> Result<Bytes, ClientError> {
        Ok(self.send(Method::DELETE, path, query, json(body)?).await?.0)
    }

    /// Sends a DELETE and returns the raw response.
    ///
    /// # Errors
    /// The request failed, or the status is an error.
    pub async fn delete(&self, path: &str, query: &[(&str, &str)]) -> Result<Bytes, ClientError> {
        Ok(self.send(Method::DELETE, path, query, Bytes::new()).await?.0)
    }

    /// Starts a request with the authentication headers set.
    fn request(&self, method: Method, url: &str) -> http::request::Builder {
        let mut request = Request::builder().method(method).uri(url);
        if let Some(token) = &self.token {
            request = request.header("x-consul-token", token);
        }
        if let Some(basic_auth) = &self.basic_auth {
            request = request.header(http::header::AUTHORIZATION, basic_auth);
        }
        request
    }

    fn url(&self, path: &str, query: &[(&str, &str)]) -> String {
        let mut url = format!("{}{path}", self.base);
        let datacenter = self.datacenter.as_deref().map(|name| ("dc", name));
        let parameter = self.parameter.as_ref().map(|(name, value)| (*name, value.as_str()));
        for (at, (key, value)) in query.iter().copied().chain(datacenter).chain(parameter).enumerate() {
            url.push(if at == 0 { '?' } else { '&' });
            url.push_str(key);
            if !value.is_empty() {
                url.push('=');
                url.push_str(&encode_query(value));
            }
        }
        url
    }

    async fn send(
        &self,
        method: Method,
        path: &str,
        query: &[(&str, &str)],
        body: Bytes,
    ) -> Result<(Bytes, ResponseMeta), ClientError> {
        match self.exchange(method, path, query, body).await? {
            (StatusCode::OK, bytes, meta) => Ok((bytes, meta)),
            (status, bytes, _) => Err(refused(status, &bytes)),
        }
    }

    fn exchange<'a>(
        &'a self,
        method: Method,
        path: &'a str,
        query: &'a [(&'a str, &'a str)],
        body: Bytes,
    ) -> Boxed<'a, Result<(StatusCode, Bytes, ResponseMeta), ClientError>> {
        Box::pin(async move {
            let url = self.url(path, query);
            let request = self
                .request(method, &url)
                .body(Full::new(body))
                .map_err(|error| ClientError::Settings(format!("failed to build the request for {path:?}: {error}")))?;
            let unreachable = |reason: String| ClientError::Unreachable { address: self.address.clone(), reason };
            let exchange = async {
                let response = self.pool.request(request).await.map_err(|error| unreachable(trust::explain(&error)))?;
                let (head, body) = response.into_parts();
                let index = head.headers.get("x-consul-index").and_then(|it| it.to_str().ok()?.parse().ok());
                let bytes = Limited::new(body, REPLY_BYTES_MAX)
                    .collect()
                    .await
                    .map_err(|error| unreachable(error.to_string()))?
                    .to_bytes();
                let may_have_hidden = self.token.is_none()
                    && matches!(bytes.trim_ascii(), b"" | b"[]" | b"{}" | b"null")
                    && head.headers.get("x-consul-default-acl-policy").is_some_and(|policy| policy == "deny");
                self.may_have_hidden.store(may_have_hidden, Ordering::Relaxed);
                self.was_filtered
                    .store(head.headers.contains_key("x-consul-results-filtered-by-acls"), Ordering::Relaxed);
                Ok((head.status, bytes, ResponseMeta { index: index.unwrap_or_default() }))
            };
            tokio::time::timeout(REQUEST_LIMIT, exchange)
                .await
                .map_err(|_| ClientError::TooLate(self.address.clone()))?
        })
    }
}

fn json<B: Serialize + ?Sized>(body: &B) -> Result<Bytes, ClientError> {
    let written = serde_json::to_vec(body);
    written
        .map(Bytes::from)
        .map_err(|error| ClientError::Settings(format!("failed to encode the request body as JSON: {error}")))
}

fn refused(status: StatusCode, body: &[u8]) -> ClientError {
    ClientError::Status { status: status.as_u16(), body: String::from_utf8_lossy(body).trim().into() }
}

/// Percent-encodes an arbitrary name for a URL path. `/` is preserved, but agents clean paths as Go does, which would
/// change `a//b` and `a/../b`, so the parts that cleaning removes are encoded. A leading slash is not significant.
pub fn encode_path(name: &str) -> String {
    let mut path = String::new();
    let mut before = "";
    for (position, part) in name.split('/').enumerate() {
        match position {
            0 => {}
            2.. if before.is_empty() => path.push_str("%2F"),
            _ => path.push('/'),
        }
        match part {
            "." => path.push_str("%2E"),
            ".." => path.push_str("%2E%2E"),
            _ => path.extend(percent_encoding::utf8_percent_encode(part, &PATH)),
        }
        before = part;
    }
    path
}

/// Like [`encode_path`], for the ID of a service or check, in which a leading slash is significant.
pub fn encode_id(id: &str) -> String {
    let rest = id.trim_start_matches('/');
    "%2F".repeat(id.len() - rest.len()) + &encode_path(rest)
}

fn encode_query(value: &str) -> String {
    percent_encoding::utf8_percent_encode(value, percent_encoding::NON_ALPHANUMERIC).to_string()
}

const PATH: percent_encoding::AsciiSet =
    percent_encoding::NON_ALPHANUMERIC.remove(b'/').remove(b'-').remove(b'_').remove(b'.').remove(b'~');

fn read<T: DeserializeOwned>(path: &str, bytes: &[u8]) -> Result<T, ClientError> {
    let bytes = if bytes.is_empty() { b"null" } else { bytes };
    serde_json::from_slice(bytes)
        .map_err(|error| ClientError::Reply { path: path.to_owned(), reason: error.to_string() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoded_name_survives_path_cleaning() {
        for (name, path) in [
            ("", ""),
            ("app/a b/%", "app/a%20b/%25"),
            ("directory/", "directory/"),
            ("a/../b", "a/%2E%2E/b"),
            ("./.a/..b", "%2E/.a/..b"),
            ("a//b", "a/%2Fb"),
            ("a//", "a/%2F"),
            ("/a", "/a"),
        ] {
            assert_eq!(encode_path(name), path, "{name}");
        }
    }

    #[test]
    fn id_keeps_its_leading_slashes() {
        assert_eq!(["/a/b", "//a", "a/../b"].map(encode_id), ["%2Fa/b", "%2F%2Fa", "a/%2E%2E/b"]);
    }

    #[test]
    fn address_without_host_means_localhost() {
        let client = Client::new(ClientSettings { address: ":8500".into(), ..ClientSettings::default() }).unwrap();
        assert_eq!(client.url("/v1", &[]), "http://localhost:8500/v1");
    }
}
