//! A minimal HTTP client for tests that look at response headers.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// Timeout of one request, which may be a blocking query.
const REQUEST_LIMIT: Duration = Duration::from_secs(90);

/// A complete response.
#[derive(Debug)]
pub struct Response {
    /// The status code.
    pub status: u16,
    /// The body.
    pub body: String,
    head: String,
}

impl Response {
    /// The value of the header `name`.
    pub fn header(&self, name: &str) -> Option<&str> {
        let mut headers = self.head.lines().filter_map(|line| line.split_once(": "));
        headers.find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value)
    }

    /// The status, the body, and the datacenter through which the request was relayed.
    pub fn with_relay(&self) -> (u16, &str, Option<&str>) {
        (self.status, &self.body, self.header("X-Lictor-Relayed-Via"))
    }
}

/// Sends `request`, such as `GET /v1/kv/a`, to `address` on a new connection. An empty token is anonymous.
///
/// # Errors
/// There is no complete response in time.
pub async fn send(address: &str, token: &str, request: &str, body: &str) -> io::Result<Response> {
    let headers = if token.is_empty() { String::new() } else { format!("X-Consul-Token: {token}\r\n") };

    send_with_headers(address, &headers, request, body).await
}

/// Like [`send`], with further header lines, each of which ends with CRLF.
///
/// # Errors
/// There is no complete response in time.
pub async fn send_with_headers(address: &str, headers: &str, request: &str, body: &str) -> io::Result<Response> {
    let exchange = async {
        let mut stream = TcpStream::connect(address).await?;
        // HTTP/1.0 has no chunked encoding.
        let message =
            format!("{request} HTTP/1.0\r\nHost: {address}\r\n{headers}Content-Length: {}\r\n\r\n{body}", body.len());
        let written = stream.write_all(message.as_bytes()).await;
        let mut response = Vec::new();
        let read = stream.read_to_end(&mut response).await;
        // A server rejects a large body without reading it, which resets the connection.
        if response.split(|byte| *byte == b' ').nth(1) != Some(b"413") {
            written.and(read)?;
        }
        Ok::<_, io::Error>(String::from_utf8_lossy(&response).into_owned())
    };
    let response = tokio::time::timeout(REQUEST_LIMIT, exchange).await??;
    let parsed = response.split_once("\r\n\r\n").and_then(|(head, body)| {
        Some(Response { status: head.split(' ').nth(1)?.parse().ok()?, body: body.to_owned(), head: head.to_owned() })
    });
    parsed.ok_or_else(|| io::Error::other(format!("not an HTTP response: {response:?}")))
}
