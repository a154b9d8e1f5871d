//! Why a request got no usable response, and whether it may be sent again.

use hyper::Method;

use crate::http::failure::Failure;

pub(crate) const HEAD_TOO_LARGE: &str = "its head exceeds 64 KiB or 400 header lines";

/// A request that got no usable response.
#[derive(Debug)]
pub(crate) struct SendError {
    pub(crate) kind: SendErrorKind,
    pub(crate) error: Box<dyn std::error::Error + Send + Sync>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SendErrorKind {
    /// The server has certainly not acted on it: it was never written, or HTTP/2 refused it.
    Unprocessed,
    /// A reused connection ended before any byte of the response, as when the server closes it for idleness.
    Stale,
    /// The connection or stream broke.
    Broken,
    /// The response is invalid, for this reason.
    Malformed(&'static str),
}

impl SendErrorKind {
    /// Whether a request may be sent again without a retry policy (RFC 9110, section 9.2.2).
    pub(crate) fn allows_resend(self, method: &Method) -> bool {
        self == Self::Unprocessed || self == Self::Stale && method.is_idempotent()
    }

    /// The failure that the client gets. `was_delivered` says that a server may have acted on an earlier attempt.
    pub(crate) fn failure(self, was_delivered: bool) -> Failure {
        match self {
            Self::Unprocessed if !was_delivered => Failure::Refused,
            Self::Malformed(cause) => Failure::BadResponse(cause),
            _ => Failure::Reset,
        }
    }
}

impl SendError {
    pub(super) fn new(kind: SendErrorKind, error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Self {
        Self { kind, error: error.into() }
    }

    pub(super) fn malformed(cause: &'static str) -> Self {
        Self::new(SendErrorKind::Malformed(cause), cause)
    }

    /// For a stream that was opened.
    pub(super) fn of_http2(error: h2::Error, is_reused: bool) -> Self {
        use h2::Reason;
        let kind = match error.reason() {
            // RFC 9113, section 8.7. h2 reports a GOAWAY only to the streams that it excludes.
            Some(Reason::REFUSED_STREAM) if error.is_remote() => SendErrorKind::Unprocessed,
            Some(Reason::NO_ERROR) if error.is_remote() && error.is_go_away() => SendErrorKind::Unprocessed,
            Some(Reason::PROTOCOL_ERROR | Reason::FRAME_SIZE_ERROR | Reason::COMPRESSION_ERROR)
                if error.is_library() =>
            {
                SendErrorKind::Malformed("it is not valid HTTP/2; check the service's protocol")
            }
            _ if error.is_io() && is_reused => SendErrorKind::Stale,
            _ => SendErrorKind::Broken,
        };
        Self::new(kind, error)
    }
}
