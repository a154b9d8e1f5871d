//! The application protocol of a service.

use serde::{Deserialize, Serialize};

/// A service's configured protocol.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Protocol {
    /// Opaque bytes.
    #[default]
    Tcp,
    /// HTTP/1.1.
    Http,
    /// HTTP/2 by prior knowledge.
    Http2,
    /// gRPC.
    Grpc,
}

impl Protocol {
    /// Parses a lowercase name. As in Consul, an unknown protocol is TCP.
    pub fn named(name: &str) -> Self {
        match name {
            "http" => Self::Http,
            "http2" => Self::Http2,
            "grpc" => Self::Grpc,
            _ => Self::Tcp,
        }
    }

    /// Whether the proxy reads requests.
    pub fn is_http(self) -> bool {
        self != Self::Tcp
    }

    /// Whether instances and applications are called with HTTP/2.
    pub fn is_http2(self) -> bool {
        matches!(self, Self::Http2 | Self::Grpc)
    }
}
