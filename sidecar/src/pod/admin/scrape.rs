//! The metrics listener: the sidecar's metrics, followed by the application's.
//!
//! Invariants
//! - The listener has no authentication, so the application gets only a GET with the scraper's parameters and a few headers.
//! - Where the listener replaces the pod's own scrape, that fails whenever it would have failed without the sidecar.

mod formats;

use std::io;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Empty, Full, StreamBody};
use hyper::body::{Bytes, Frame, Incoming};
use hyper::header::{
    CONNECTION, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, HOST, HeaderValue, LOCATION, TE, TRANSFER_ENCODING,
    UPGRADE,
};
use hyper::http::request::Parts;
use hyper::{HeaderMap, Request, Response, StatusCode};
use lictor_client::one_shot;
use lictor_proxy::inbound::Reach;
use lictor_runtime::metrics::prometheus::{Encoder, Family};
use tokio::time::timeout;

use self::formats::Format;
use super::{Health, Reply};

/// The longest scrape, whatever the scraper's own timeout.
pub(super) const SCRAPE_LIMIT: Duration = Duration::from_secs(120);
/// The wait for an application whose failure does not fail the scrape: below Prometheus' default timeout of 10 s.
const OPTIONAL_LIMIT: Duration = Duration::from_secs(8);
/// Prometheus announces its timeout in this header.
const TIMEOUT_HEADER: &str = "x-prometheus-scrape-timeout-seconds";
/// Any other header could forge an identity. The sidecar's own metrics could not precede a compressed body either.
const FORWARDED_HEADERS: [&str; 4] = ["accept", "authorization", "user-agent", TIMEOUT_HEADER];
const REDIRECTS_MAX: usize = 5;

const APPLICATION_UP: Family =
    Family::new("lictor_sidecar_application_metrics_up", "Whether this scrape includes the application's metrics.");

pub(super) type Body = UnsyncBoxBody<Bytes, hyper::Error>;

/// The body of a response that is complete.
pub(super) fn complete(body: impl Into<Bytes>) -> Body {
    Full::new(body.into()).map_err(|never| match never {}).boxed_unsync()
}

impl Health {
    /// Serves the metrics listener.
    pub(super) async fn serve_scrape(&self, request: Parts) -> Response<Body> {
        let config = &self.pod.config;
        let Some(metrics) = config.metrics.as_ref().filter(|metrics| metrics.path == request.uri.path()) else {
            return Reply::of(StatusCode::NOT_FOUND).into_response().map(complete);
        };
        let Some((port, path)) = &metrics.application else { return self.own_metrics(None) };

        let announced = announced_timeout(&request.headers).unwrap_or(SCRAPE_LIMIT).min(SCRAPE_LIMIT);
        let limit = if config.replaces_scrape { announced } else { OPTIONAL_LIMIT };
        let result = timeout(limit, self.scrape_application(*port, path, request)).await;

        let error = match result.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok(response) if response.status() == StatusCode::OK => return self.merge(response),
            Ok(response) if config.replaces_scrape => return unchanged(response),
            Ok(response) => format!("HTTP status {}", response.status()),
            Err(error) => error.to_string(),
        };

        tracing::warn!(port, path, error, "failed to read the application's metrics");
        if !config.replaces_scrape {
            return self.own_metrics(Some(false));
        }
        let body = format!("failed to read the application's metrics at port {port}: {error}\n");
        Reply { status: StatusCode::BAD_GATEWAY, body }.into_response().map(complete)
    }

    /// Sends the scraper's `request` to `path` of the application. The response's body is streamed.
    async fn scrape_application(&self, port: u16, path: &str, request: Parts) -> io::Result<Response<Incoming>> {
        let separator = if path.contains('?') { '&' } else { '?' };
        let mut target =
            request.uri.query().map_or_else(|| path.to_owned(), |query| format!("{path}{separator}{query}"));

        // The scraper would follow a redirect to the application's port, and be reset there.
        for _ in 0..=REDIRECTS_MAX {
            let (response, host) = self.get(port, &target, &request.headers).await?;
            match own_redirect(&response, &host, &target) {
                Some(next) => target = next,
                None => return Ok(response),
            }
        }
        Err(io::Error::other(format!("more than {REDIRECTS_MAX} redirects")))
    }

    /// Returns the response, and the `Host` of the request.
    async fn get(&self, port: u16, target: &str, headers: &HeaderMap) -> io::Result<(Response<Incoming>, String)> {
        let socket = self.pod.application.dial(port, Reach::All, OPTIONAL_LIMIT).await?;
        let host = socket.peer_addr()?.to_string();

        let mut request = Request::get(target).header(HOST, &host);
        for (name, value) in headers.iter().filter(|(name, _)| FORWARDED_HEADERS.contains(&name.as_str())) {
            request = request.header(name, value);
        }
        let request = request.body(Empty::<Bytes>::new()).map_err(io::Error::other)?;

        let (mut sender, connection) = one_shot::handshake(Box::new(socket)).await.map_err(io::Error::other)?;
        // The connection closes once the response has been read or dropped.
        self.tasks.spawn(async move {
            let _closed_either_way = timeout(SCRAPE_LIMIT, connection.run()).await;
        });
        Ok((sender.send_request(request).await.map_err(io::Error::other)?, host))
    }

    /// Puts the sidecar's metrics before the application's, in the format that the application has chosen.
    fn merge(&self, response: Response<Incoming>) -> Response<Body> {
        let headers = response.headers();
        // The application has compressed its response although the request did not allow that.
        if headers.get(CONTENT_ENCODING).is_some_and(|encoding| encoding != "identity") {
            return unchanged(response);
        }

        let content_type = headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok());
        let format = Format::from_content_type(content_type.unwrap_or_default());
        let own = Bytes::from(format.unwrap_or(Format::Text).encode(&self.render_with_status(Some(true))));

        let (mut head, body) = unchanged(response).into_parts();
        // Many applications name no format, or a wrong one, and mean the text format.
        if format.is_none() {
            head.headers.insert(CONTENT_TYPE, HeaderValue::from_static(formats::TEXT));
        }
        let length = head.headers.get(CONTENT_LENGTH).and_then(|value| value.to_str().ok()?.parse::<u64>().ok());
        if let Some(length) = length {
            head.headers.insert(CONTENT_LENGTH, length.saturating_add(own.len() as u64).into());
        }

        let chunks = stream::iter([Ok(own)]).chain(body.into_data_stream());
        Response::from_parts(head, StreamBody::new(chunks.map(|chunk| chunk.map(Frame::data))).boxed_unsync())
    }

    fn own_metrics(&self, is_application_up: Option<bool>) -> Response<Body> {
        Reply { status: StatusCode::OK, body: self.render_with_status(is_application_up) }.into_response().map(complete)
    }

    /// `is_application_up` is `None` if the application's metrics are not merged.
    fn render_with_status(&self, is_application_up: Option<bool>) -> String {
        let mut status = Encoder::default();
        if let Some(is_up) = is_application_up {
            status.gauge(APPLICATION_UP, &[], u8::from(is_up));
        }

        self.render_metrics() + &status.finish()
    }
}

fn unchanged(mut response: Response<Incoming>) -> Response<Body> {
    remove_hop_headers(response.headers_mut());
    response.map(BodyExt::boxed_unsync)
}

fn remove_hop_headers(headers: &mut HeaderMap) {
    for name in [CONNECTION, TE, TRANSFER_ENCODING, UPGRADE] {
        headers.remove(name);
    }
    headers.remove("keep-alive");
}

fn announced_timeout(headers: &HeaderMap) -> Option<Duration> {
    Duration::try_from_secs_f64(headers.get(TIMEOUT_HEADER)?.to_str().ok()?.parse().ok()?).ok()
}

/// The target to which `response` redirects a request for `target`, if that is at the same `host`.
fn own_redirect<B>(response: &Response<B>, host: &str, target: &str) -> Option<String> {
    if !response.status().is_redirection() {
        return None;
    }
    let location = response.headers().get(LOCATION)?.to_str().ok()?;

    if let Some((_, rest)) = location.split_once("//").filter(|(scheme, _)| ["http:", ""].contains(scheme)) {
        return rest.strip_prefix(host).filter(|path| path.starts_with('/')).map(str::to_owned);
    }
    if location.starts_with('/') {
        return Some(location.to_owned());
    }
    // Another scheme.
    if location.split(['/', '?']).next()?.contains(':') {
        return None;
    }

    let (directory, _) = target.split('?').next()?.rsplit_once('/')?;
    Some(format!("{directory}/{location}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_redirect_within_the_application_is_followed() {
        for (status, location, expected) in [
            (307, "http://10.1.0.7:8000/app/metrics/?a=1", Some("/app/metrics/?a=1")),
            (301, "/other", Some("/other")),
            (302, "metrics/", Some("/app/metrics/")),
            (302, "http://10.1.0.7:80001/metrics", None),
            (302, "//login.example.com/", None),
            (302, "https://10.1.0.7:8000/metrics", None),
            (201, "/other", None),
        ] {
            let response = Response::builder().status(status).header(LOCATION, location).body(()).unwrap();

            assert_eq!(own_redirect(&response, "10.1.0.7:8000", "/app/metrics?a=/").as_deref(), expected, "{location}");
        }
    }
}
