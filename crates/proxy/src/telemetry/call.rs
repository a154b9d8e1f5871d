//! A finished request or TCP connection, as taps and spans describe it.
//!
//! Invariants
//! - A call holds no body, no query and no header but the authority, without its user name.
//! - Its strings are printable ASCII of bounded length.

use std::fmt::Write;

use hyper::header::HOST;
use lictor_types::traffic::Direction;
use serde::{Deserialize, Serialize};

use crate::head::Head;

/// Maximum length of a path, in bytes before escaping.
const PATH_MAX: usize = 1024;
/// Maximum length of a method or an authority.
const NAME_MAX: usize = 256;

/// A finished request or TCP connection.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
#[non_exhaustive]
pub struct Call {
    /// The side of the proxy.
    pub direction: Direction,
    /// The calling service; empty for a caller without mTLS.
    pub source: String,
    /// The called service; empty outside the mesh.
    pub destination: String,
    /// The caller's address (inbound) or the destination's (outbound); empty if there was none.
    pub peer_address: String,
    /// The application's port, if the call is inbound and the port is declared.
    #[doc(hidden)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// `HOST:PORT`, if the call leaves the cluster.
    #[doc(hidden)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// Whether the call used mTLS.
    #[serde(rename = "MTLS")]
    pub is_mtls: bool,
    /// Whether only audit mode allowed the call.
    pub audited: bool,
    /// The request; `None` for a TCP connection.
    #[serde(rename = "HTTP", skip_serializing_if = "Option::is_none")]
    pub http: Option<HttpCall>,
    /// Why the proxy ended the call; empty if it did not.
    pub failure: String,
    /// Whether the call was denied, or counts against the success rate.
    pub failed: bool,
    /// From the request's head to the end of its response, or the connection's lifetime.
    pub duration_micros: u64,
    /// Body or payload bytes from the caller.
    pub request_bytes: u64,
    /// Body or payload bytes to the caller.
    pub response_bytes: u64,
}

/// The HTTP part of a [`Call`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
#[non_exhaustive]
pub struct HttpCall {
    /// The method.
    pub method: String,
    /// The host and port.
    pub authority: String,
    /// The path, without its query.
    pub path: String,
    /// The response's status; 0 without one.
    pub status: u16,
    /// The status of a gRPC call.
    #[serde(rename = "GRPCStatus", skip_serializing_if = "Option::is_none")]
    pub grpc_status: Option<u8>,
}

impl Call {
    /// The service whose proxy carried the call.
    pub(crate) fn local_service(&self) -> &str {
        if self.direction == Direction::Inbound { &self.destination } else { &self.source }
    }
}

impl HttpCall {
    pub(crate) fn of(head: &Head, status: u16, grpc_status: Option<u8>) -> Self {
        let host = head.headers.get(HOST).map_or(&[][..], |it| it.as_bytes());
        let authority = host.rsplit(|byte| *byte == b'@').next().unwrap_or_default();
        Self {
            method: printable(head.method.as_str().as_bytes(), NAME_MAX),
            authority: printable(authority, NAME_MAX),
            path: printable(head.uri.path().as_bytes(), PATH_MAX),
            status,
            grpc_status,
        }
    }
}

/// The first `limit` of `bytes`, with all but printable ASCII percent-encoded.
fn printable(bytes: &[u8], limit: usize) -> String {
    let mut text = String::with_capacity(bytes.len().min(limit));
    for byte in bytes.iter().take(limit) {
        if byte.is_ascii_graphic() {
            text.push(char::from(*byte));
        } else {
            // Writing to a string cannot fail.
            let _ = write!(text, "%{byte:02X}");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::head;

    #[test]
    fn request_is_described_without_secrets_or_control_characters() {
        let request = head("GET /a/\u{202e}b?token=secret\nhost: user:secret@web\tx\nauthorization: secret");
        let HttpCall { authority, path, .. } = HttpCall::of(&request, 200, None);
        assert_eq!((authority.as_str(), path.as_str()), ("web%09x", "/a/%E2%80%AEb"));
        let long = head(&format!("GET /{}", "a".repeat(5 * PATH_MAX)));
        assert_eq!(HttpCall::of(&long, 200, None).path.len(), PATH_MAX);
    }
}
