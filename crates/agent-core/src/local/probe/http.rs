//! HTTP checks.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use http::header::{ACCEPT, AUTHORIZATION, HOST, LOCATION, USER_AGENT};
use http::{HeaderName, HeaderValue, Method, Request, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use lictor_client::one_shot;
use lictor_config::CheckDefinition;
use lictor_config::registration::target::HttpTarget;
use lictor_rpc::connection::innermost;
use lictor_types::CheckStatus;
use tokio::time::Instant;

use super::Finding;
use super::connect::{Dialler, ProxyPort, Tls, reach, reach_proxy};
use super::header_case::HeaderCase;

/// The `User-Agent` header.
const AGENT: &str = "Consul Health Check";
/// The `Accept` header.
const ACCEPTED: &str = "text/plain, text/*, */*";
/// Maximum redirects per run.
const REDIRECTS_MAX: usize = 10;
/// Maximum headers in a response. hyper's default is 100, and Go has no such limit.
const HEADERS_MAX: usize = 2000;

/// An HTTP check.
#[derive(Clone)]
pub(in crate::local) struct HttpProbe {
    url: String,
    target: HttpTarget,
    method: Method,
    headers: BTreeMap<String, Vec<String>>,
    body: Bytes,
    tls: Tls,
    /// `DisableRedirects`. If unset, only redirects to the same host are followed.
    disable_redirects: Option<bool>,
    pub(super) proxy: Option<ProxyPort>,
}

/// One response.
struct ProbeResponse {
    status: StatusCode,
    location: Option<String>,
    body: String,
}

impl HttpProbe {
    pub(super) fn of(definition: &CheckDefinition, tls: Tls) -> Option<Self> {
        let method = if definition.method.is_empty() { "GET" } else { &definition.method };
        Some(Self {
            url: HttpTarget::shown(&definition.http),
            target: HttpTarget::parse(&definition.http).ok()?,
            method: Method::from_bytes(method.as_bytes()).ok()?,
            headers: definition.header.clone(),
            body: Bytes::from(definition.body.clone()),
            tls,
            disable_redirects: definition.disable_redirects,
            proxy: None,
        })
    }

    /// Returns the method and URL, for messages.
    pub(super) fn name(&self) -> String {
        format!("{} {:?}", self.method, self.url)
    }

    /// Stops reading an endless body, such as an event stream, before `limit`, because the status is already known.
    pub(super) async fn run(&self, dialler: &Dialler, limit: Duration, output_max: usize) -> Result<Finding, String> {
        let until = Instant::now() + (limit - limit / 10);
        let failed = |problem: String| format!("{}: {problem}", self.name());
        let (mut target, mut method, mut redirects) = (self.target.clone(), self.method.clone(), 0);
        let (response, note) = loop {
            let response = self.send(&target, &method, dialler, output_max, until).await.map_err(failed)?;
            let Some(location) = response.location.as_ref().filter(|_| response.status.is_redirection()) else {
                break (response, "");
            };
            if self.disable_redirects == Some(true) {
                break (response, " (redirect not followed: DisableRedirects is true)");
            }
            let next = target.redirected(location).map_err(failed)?;
            if self.disable_redirects.is_none() && !next.host.eq_ignore_ascii_case(&self.target.host) {
                break (
                    response,
                    " (redirect to another host not followed: set DisableRedirects to false to follow it)",
                );
            }
            if redirects == REDIRECTS_MAX {
                return Err(failed(format!("stopped after {REDIRECTS_MAX} redirects")));
            }
            redirects += 1;
            // As in browsers, only 307 and 308 preserve the method and body.
            if !matches!(response.status, StatusCode::TEMPORARY_REDIRECT | StatusCode::PERMANENT_REDIRECT)
                && method != Method::HEAD
            {
                method = Method::GET;
            }
            target = next;
        };
        let reason = response.status.canonical_reason().unwrap_or_default();
        let code = response.status.as_u16();
        let output = format!("HTTP {} {}: {code} {reason}{note} Output: {}", self.method, self.url, response.body);
        Ok((health_of(response.status), output))
    }

    async fn send(
        &self,
        target: &HttpTarget,
        method: &Method,
        dialler: &Dialler,
        output_max: usize,
        until: Instant,
    ) -> Result<ProbeResponse, String> {
        let tls = target.tls.then_some(&self.tls);
        // The proxy exposes only the original target, not a redirect's.
        let proxy = self.proxy.as_ref().filter(|_| *target == self.target);
        let stream = match reach_proxy(proxy, dialler).await {
            Some(stream) => stream,
            None => reach(&target.host, target.port, tls, false, dialler).await?,
        };
        let request = self.request(target, method)?;
        let stream = Box::new(HeaderCase::new(stream, self.headers.keys().cloned().collect()));
        // Only the status counts, so unusual headers must not fail a check.
        let mut builder = http1::Builder::new();
        builder
            .title_case_headers(true)
            .allow_spaces_after_header_name_in_responses(true)
            .allow_obsolete_multiline_headers_in_responses(true)
            .ignore_invalid_headers_in_responses(true)
            .max_headers(HEADERS_MAX);
        let (mut sender, connection) =
            one_shot::handshake_with(&builder, stream).await.map_err(|error| innermost(&error))?;
        let exchange = async {
            let response = sender.send_request(request).await.map_err(|error| innermost(&error))?;
            let status = response.status();
            let location =
                response.headers().get(LOCATION).map(|value| String::from_utf8_lossy(value.as_bytes()).into());
            Ok::<_, String>(ProbeResponse {
                status,
                location,
                body: read_capped(response.into_body(), output_max, until).await,
            })
        };
        let result = connection.drive(exchange).await;
        result.map_err(|failure| failure.connection.map_or(failure.error, |error| innermost(&error)))
    }

    fn request(&self, target: &HttpTarget, method: &Method) -> Result<Request<Full<Bytes>>, String> {
        let mut request = Request::builder().method(method).uri(&target.path);
        if let Some(headers) = request.headers_mut() {
            let host = HeaderValue::from_str(&target.authority).map_err(|error| error.to_string())?;
            headers.insert(HOST, host);
            headers.insert(USER_AGENT, HeaderValue::from_static(AGENT));
            headers.insert(ACCEPT, HeaderValue::from_static(ACCEPTED));
            // Custom headers may hold credentials, so send them only to the configured endpoint or its HTTPS upgrade.
            let is_own = target.host.eq_ignore_ascii_case(&self.target.host)
                && if target.tls == self.target.tls { target.port == self.target.port } else { target.tls };
            let authorization = target.authorization.as_ref().or(self.target.authorization.as_ref().filter(|_| is_own));
            headers.extend(authorization.map(|value| (AUTHORIZATION, value.clone())));
            for (name, values) in self.headers.iter().filter(|_| is_own) {
                let name = HeaderName::from_bytes(name.as_bytes()).map_err(|error| error.to_string())?;
                headers.remove(&name);
                for value in values {
                    headers.append(name.clone(), HeaderValue::from_str(value).map_err(|error| error.to_string())?);
                }
            }
        }
        let body = if *method == self.method { self.body.clone() } else { Bytes::new() };
        request.body(Full::new(body)).map_err(|error| error.to_string())
    }
}

fn health_of(status: StatusCode) -> CheckStatus {
    if status.is_success() {
        CheckStatus::Passing
    } else if status == StatusCode::TOO_MANY_REQUESTS {
        CheckStatus::Warning
    } else {
        CheckStatus::Critical
    }
}

async fn read_capped(mut body: Incoming, limit: usize, until: Instant) -> String {
    let mut bytes = Vec::new();
    // The status is already known, so a truncated or endless body is not an error.
    while bytes.len() < limit
        && let Ok(Some(Ok(frame))) = tokio::time::timeout_at(until, body.frame()).await
    {
        if let Some(data) = frame.data_ref() {
            bytes.extend_from_slice(&data[..data.len().min(limit - bytes.len())]);
        }
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

#[cfg(test)]
mod tests {
    use lictor_config::Programs;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;
    use crate::local::probe::Probe;

    const OUTPUT_BYTES_MAX: usize = 4096;

    async fn run(definition: &CheckDefinition) -> Finding {
        let probe = Probe::of(definition).unwrap();
        let limit = Duration::from_secs(20);
        probe.run(&Dialler::loopback_only(), limit, Programs::default(), OUTPUT_BYTES_MAX).await
    }

    /// Serves one request and returns it.
    async fn respond(listener: &TcpListener, response: &str) -> String {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut request = Vec::new();
        while !request.ends_with(b"\r\n\r\n") {
            let mut byte = [0];
            stream.read_exact(&mut byte).await.unwrap();
            request.push(byte[0]);
        }
        // The client may close as soon as it has read enough.
        let _ = stream.write_all(response.as_bytes()).await;
        String::from_utf8(request).unwrap()
    }

    async fn probe(response: &str) -> (Finding, String) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let definition = CheckDefinition {
            http: format!("http://{}/health?x=1", listener.local_addr().unwrap()),
            header: BTreeMap::from([("x-API-key".into(), vec!["a".into(), "b".into()])]),
            ..CheckDefinition::default()
        };
        tokio::join!(run(&definition), respond(&listener, response))
    }

    #[tokio::test]
    async fn http_check_sends_consul_headers_and_records_output() {
        let ((status, output), request) = probe("HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\nfine").await;
        assert_eq!(status, CheckStatus::Passing);
        assert!(output.ends_with("/health?x=1: 200 OK Output: fine"), "{output}");
        assert!(request.starts_with("GET /health?x=1 HTTP/1.1\r\n"), "{request}");
        for header in
            ["User-Agent: Consul Health Check", "Accept: text/plain, text/*, */*", "x-API-key: a", "x-API-key: b"]
        {
            assert!(request.contains(header), "{request}");
        }
    }

    #[tokio::test]
    async fn too_many_requests_warn() {
        let ((status, _), _) = probe("HTTP/1.1 429 Too Many Requests\r\ncontent-length: 0\r\n\r\n").await;
        assert_eq!(status, CheckStatus::Warning);
    }

    #[tokio::test]
    async fn unusual_response_headers_do_not_fail_the_check() {
        let many = "Set-Cookie: a=b\r\n".repeat(300);
        for headers in [many.as_str(), "Name : value\r\n", "Folded: a\r\n b\r\n", "Two Words: a\r\n"] {
            let ((status, output), _) = probe(&format!("HTTP/1.1 200 OK\r\n{headers}content-length: 0\r\n\r\n")).await;
            assert_eq!(status, CheckStatus::Passing, "{output}");
        }
    }

    #[tokio::test]
    async fn default_follows_redirects_only_on_the_same_host() {
        let (first, second) =
            (TcpListener::bind("127.0.0.1:0").await.unwrap(), TcpListener::bind("127.0.0.1:0").await.unwrap());
        let (address, port) = (first.local_addr().unwrap(), second.local_addr().unwrap().port());
        let header = BTreeMap::from([("X-Secret".into(), vec!["a".into()])]);
        let definition =
            CheckDefinition { http: format!("http://{address}/a b"), header, ..CheckDefinition::default() };
        let moved = |to: &str| format!("HTTP/1.1 301 Moved Permanently\r\nlocation: {to}\r\ncontent-length: 0\r\n\r\n");
        let far_end = async {
            respond(&first, &moved("/a b/")).await;
            let same_port = respond(&first, &moved(&format!("http://127.0.0.1:{port}/"))).await;
            (same_port, respond(&second, "HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await)
        };
        let ((status, output), (same_port, other_port)) = tokio::join!(run(&definition), far_end);
        assert_eq!(status, CheckStatus::Passing, "{output}");
        assert!(same_port.starts_with("GET /a%20b/ ") && same_port.contains("X-Secret"), "{same_port}");
        assert!(!other_port.contains("X-Secret"), "{other_port}");
        for (disable_redirects, to, note) in [
            (None, format!("http://localhost:{port}/"), "set DisableRedirects to false"),
            (Some(true), "/a b/".to_owned(), "DisableRedirects is true"),
        ] {
            let (definition, response) = (CheckDefinition { disable_redirects, ..definition.clone() }, moved(&to));
            let ((status, output), _) = tokio::join!(run(&definition), respond(&first, &response));
            assert!(status == CheckStatus::Critical && output.contains("301") && output.contains(note), "{output}");
        }
    }

    #[tokio::test]
    async fn redirect_is_followed_when_enabled() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let definition = CheckDefinition {
            http: format!("http://{address}/old"),
            method: "POST".into(),
            body: "x".into(),
            disable_redirects: Some(false),
            ..CheckDefinition::default()
        };
        let far_end = async {
            let moved = "HTTP/1.1 302 Found\r\nlocation: /new\r\ncontent-length: 0\r\n\r\n";
            respond(&listener, moved).await;
            respond(&listener, "HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\nfine").await
        };
        let ((status, output), request) = tokio::join!(run(&definition), far_end);
        assert_eq!(status, CheckStatus::Passing);
        assert!(output.ends_with("/old: 200 OK Output: fine"), "{output}");
        assert!(request.starts_with("GET /new HTTP/1.1\r\n"), "{request}");
        let away = CheckDefinition { method: String::new(), body: String::new(), ..definition };
        let moved = "HTTP/1.1 302 Found\r\nlocation: http://[fe80::9]/\r\ncontent-length: 0\r\n\r\n";
        let ((status, output), _) = tokio::join!(run(&away), respond(&listener, moved));
        assert_eq!(status, CheckStatus::Critical);
        assert!(output.contains("link-local"), "{output}");
    }

    #[tokio::test]
    async fn check_uses_proxy_while_it_listens() {
        let (service, proxy) =
            (TcpListener::bind("127.0.0.1:0").await.unwrap(), TcpListener::bind("127.0.0.1:0").await.unwrap());
        let (written, port) = (service.local_addr().unwrap(), proxy.local_addr().unwrap().port());
        let definition = CheckDefinition { http: format!("http://{written}/health"), ..CheckDefinition::default() };
        let mut probe = Probe::of(&definition).unwrap();
        probe.set_proxy(Some(("127.0.0.1".into(), port)));
        let (dialler, limit) = (Dialler::loopback_only(), Duration::from_secs(20));
        let run = || probe.run(&dialler, limit, Programs::default(), OUTPUT_BYTES_MAX);
        let fine = "HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\nfine";
        let ((status, output), request) = tokio::join!(run(), respond(&proxy, fine));
        assert_eq!(status, CheckStatus::Passing, "{output}");
        assert!(request.to_ascii_lowercase().contains(&format!("host: {written}\r\n")), "{request}");
        drop(proxy);
        let ((status, output), _) = tokio::join!(run(), respond(&service, fine));
        assert_eq!(status, CheckStatus::Passing, "{output}");
    }

    #[tokio::test]
    async fn body_is_truncated_to_limit() {
        let body = "x".repeat(100_000);
        let ((_, output), _) = probe(&format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len())).await;
        assert_eq!(output.matches('x').count(), OUTPUT_BYTES_MAX + "x=1".matches('x').count());
    }

    #[tokio::test]
    async fn endless_body_does_not_hide_status() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/events", listener.local_addr().unwrap());
        let probe = Probe::of(&CheckDefinition { http: url, ..CheckDefinition::default() }).unwrap();
        let dialler = Dialler::loopback_only();
        let run = probe.run(&dialler, Duration::from_secs(3), Programs::default(), OUTPUT_BYTES_MAX);
        let far_end = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            stream.read_u8().await.unwrap();
            stream.write_all(b"HTTP/1.1 200 OK\r\n\r\ndata: one\n").await.unwrap();
            stream
        };
        // Keep the connection open until the run completes.
        let ((status, output), _open) = tokio::join!(run, far_end);
        assert_eq!(status, CheckStatus::Passing, "{output}");
        assert!(output.ends_with("200 OK Output: data: one\n"), "{output}");
    }

    #[tokio::test]
    async fn link_local_address_is_never_dialled() {
        let definition = CheckDefinition { http: "http://[fe80::9]/".into(), ..CheckDefinition::default() };
        let (status, output) = run(&definition).await;
        assert_eq!(status, CheckStatus::Critical);
        assert!(output.contains("link-local"), "{output}");
    }
}
