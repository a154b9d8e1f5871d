//! Protocol detection for services that are declared HTTP but have no rule that needs it.
//!
//! Such a service may receive other protocols too, as it could before the proxy read HTTP. Services that are not
//! declared HTTP are never inspected. The inbound proxy screens what passes as TCP, in case a server reads it as HTTP.

use std::time::Duration;

use lictor_runtime::transport::Boxed;
use tokio::time::timeout;

use super::frame_headers::{FrameHeader, SETTINGS};
use super::message::METHODS;
use crate::io::stream::Stream;

/// How long a client may be silent before the server gets the chance to speak first.
const SILENCE: Duration = Duration::from_secs(1);
/// A first line that is still open after this many bytes is left to the HTTP parser.
const LINE_MAX: usize = 8 * 1024;

/// What a connection carries.
pub(crate) enum Detected<T> {
    Http,
    /// Another protocol, with the result of connecting to the server.
    Bytes(Option<(Stream, T)>),
}

/// Inspects the first bytes of `client`. Runs `connect` only if they are not HTTP, or if there are none.
pub(crate) async fn detect<T>(client: &mut Stream, connect: Boxed<'_, Option<(Stream, T)>>) -> Detected<T> {
    match is_http(client).await {
        Some(true) => return Detected::Http,
        Some(false) => return Detected::Bytes(connect.await),
        None => {}
    }

    let Some((mut server, held)) = connect.await else { return Detected::Bytes(None) };
    // An HTTP client may connect long before its first request, so silence alone decides nothing.
    let is_client_first = tokio::select! {
        _ = client.peek_more() => true,
        _ = server.peek_more() => false,
    };

    // An HTTP/2 server may send its settings before the client's preface, as those of gRPC do.
    let is_http = if is_client_first { is_http(client).await == Some(true) } else { has_settings(server.peeked()) };
    if is_http {
        return Detected::Http;
    }
    Detected::Bytes(Some((server, held)))
}

/// Whether `bytes` begin as the frames of an HTTP/2 server do.
fn has_settings(bytes: &[u8]) -> bool {
    FrameHeader::first_in(bytes)
        .is_some_and(|frame| frame.kind() == SETTINGS && frame.flags() == 0 && frame.stream() == 0)
}

/// Whether the client addresses a forward proxy: by CONNECT, or with an absolute URI.
pub(crate) fn is_tunnel(client: &Stream) -> bool {
    let mut parts = client.peeked().splitn(2, |byte| *byte == b' ');
    let (method, rest) = (parts.next().unwrap_or_default(), parts.next().unwrap_or_default());

    method == b"CONNECT" || rest.starts_with(b"http://") || rest.starts_with(b"https://")
}

/// `None` if the client stays silent.
async fn is_http(client: &mut Stream) -> Option<bool> {
    let reading = async {
        loop {
            if let Some(verdict) = classify(client.peeked()) {
                return verdict;
            }
            // The HTTP server ends a broken or empty connection without contacting the server.
            match client.peek_more().await {
                Ok(true) => {}
                Ok(false) => return client.peeked().is_empty(),
                Err(_) => return true,
            }
        }
    };
    if let Ok(verdict) = timeout(SILENCE, reading).await {
        return Some(verdict);
    }
    (!client.peeked().is_empty()).then(|| is_unfinished_request_line(client.peeked()))
}

/// Whether a client that pauses after `bytes` is more likely in a request line than waiting for a response.
fn is_unfinished_request_line(bytes: &[u8]) -> bool {
    let mut words = bytes.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
    let method = words.next().unwrap_or_default();
    METHODS.iter().chain(&["PRI"]).any(|it| it.as_bytes().starts_with(method))
        || method.iter().all(u8::is_ascii_uppercase) && words.next().is_some_and(|target| target.starts_with(b"/"))
}

/// Whether `bytes` start with a request line; `None` if more are needed.
fn classify(bytes: &[u8]) -> Option<bool> {
    let start = bytes.trim_ascii_start();
    let line = start.split(|byte| *byte == b'\n').next().unwrap_or_default();
    let method = line.split(u8::is_ascii_whitespace).next().unwrap_or_default();
    if !method.iter().all(|byte| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(byte)) {
        return Some(false);
    }
    // No space need precede the version: some servers take it for a part of the target, and serve the request.
    if line.windows(5).any(|part| part == b"HTTP/") || bytes.len() > LINE_MAX {
        return Some(true);
    }
    (line.len() < start.len()).then(|| lacks_only_a_version(line))
}

/// Whether `line` is a method and a path or URL. Some servers take that for HTTP/0.9, and serve it without headers, and
/// so without the caller's identity.
fn lacks_only_a_version(line: &[u8]) -> bool {
    let mut words = line.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
    let (Some(method), Some(target), None) = (words.next(), words.next(), words.next()) else { return false };

    let is_target = [&b"/"[..], b"http://", b"https://"].iter().any(|prefix| target.starts_with(prefix));
    is_target && METHODS.iter().any(|name| name.as_bytes() == method)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_settings_make_a_server_that_speaks_first_http() {
        for (bytes, expected) in [
            (&b"\0\0\x06\x04\0\0\0\0\0\0\x05\0\0\x40\0"[..], true),
            (b"\0\0\0\x04\0\0\0\0\0", true),
            (b"\0\0\0\x04ping\n", false),
            (b"\x4a\0\0\0\x0a8.0.36\0", false),
            (b"220 ready\r\n", false),
            (b"", false),
        ] {
            assert_eq!(has_settings(bytes), expected, "{}", bytes.escape_ascii());
        }
    }

    #[test]
    fn only_a_request_line_is_http() {
        for (bytes, expected) in [
            (&b"GET / HTTP/1.1\r\n"[..], Some(true)),
            (b"\r\nPROPFIND /a HTTP/1.0", Some(true)),
            (b"PRI * HTTP/2.0\r\n\r\nSM", Some(true)),
            (b"GET\t/\tHTTP/1.1\r\n", Some(true)),
            (b"POST /itemsHTTP/1.1\r\n", Some(true)),
            (b"POST /items\x0bHTTP/1.1\r\n", Some(true)),
            (b"HTTP/1.1 200 OK\r\n", Some(false)),
            (b"", None),
            (b"GET /unfinis", None),
            (b"GET /items\r\n", Some(true)),
            (b"GET  http://api/\n", Some(true)),
            (b"GET key\r\n", Some(false)),
            (b"get /key\r\n", Some(false)),
            (b"OPTIONS / RTSP/1.0\r\n", Some(false)),
            (b"*1\r\n$4\r\nPING\r\n", Some(false)),
            (b"\x16\x03\x01", Some(false)),
            (b"\0\0\0\x08\x04\xd2\x16\x2f", Some(false)),
        ] {
            assert_eq!(classify(bytes), expected, "{:?}", String::from_utf8_lossy(bytes));
        }
    }
}
