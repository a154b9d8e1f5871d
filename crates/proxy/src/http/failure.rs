//! Why the proxy itself ends a request, and how that appears in responses, metrics and logs.

use hyper::StatusCode;

/// A request that the proxy ends. The text is the response body; where Envoy has one, it is the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Failure {
    /// The request is malformed or ambiguous.
    #[error("{0}")]
    BadRequest(&'static str),
    /// The request has a transfer coding other than `chunked`.
    #[error("unsupported transfer encoding")]
    TransferEncoding,
    /// Intentions deny the request.
    #[error("RBAC: access denied")]
    Denied,
    /// `CONNECT`, or an upgrade to something other than WebSocket.
    #[error("only WebSocket upgrades are supported")]
    Upgrade,
    /// No route or exposed path matches.
    #[error("")]
    NoRoute,
    /// The backend has no usable endpoint.
    #[error("no healthy upstream")]
    NoInstance,
    /// No connection could be established.
    #[error("upstream connect error or disconnect/reset before headers. reset reason: connection failure")]
    Connect,
    /// The connection or stream broke.
    #[error("upstream connect error or disconnect/reset before headers. reset reason: connection termination")]
    Reset,
    /// The upstream's `Limits` are reached.
    #[error("upstream connect error or disconnect/reset before headers. reset reason: overflow")]
    Overflow,
    /// The proxy is near its memory limit.
    #[error("proxy is overloaded")]
    Overloaded,
    /// The request timeout expired.
    #[error("upstream request timeout")]
    RequestTimeout,
    /// The idle timeout expired while waiting for the response.
    #[error("stream timeout")]
    IdleTimeout,
    /// The idle timeout expired while waiting for the request body.
    #[error("stream timeout")]
    SlowRequest,
    /// The client went away, or its request body broke off.
    #[error("request body is incomplete")]
    Cancelled,
}

impl Failure {
    /// The HTTP status, the `failure` label of metrics, and Envoy's response flag.
    pub(crate) fn describe(self) -> (StatusCode, &'static str, &'static str) {
        match self {
            Self::BadRequest(_) => (StatusCode::BAD_REQUEST, "bad_request", "DPE"),
            Self::TransferEncoding => (StatusCode::NOT_IMPLEMENTED, "bad_request", "DPE"),
            Self::Denied => (StatusCode::FORBIDDEN, "denied", "-"),
            Self::Upgrade => (StatusCode::FORBIDDEN, "bad_request", "-"),
            Self::NoRoute => (StatusCode::NOT_FOUND, "no_route", "NR"),
            Self::NoInstance => (StatusCode::SERVICE_UNAVAILABLE, "no_instance", "UH"),
            Self::Connect => (StatusCode::SERVICE_UNAVAILABLE, "connect", "UF"),
            Self::Reset => (StatusCode::SERVICE_UNAVAILABLE, "reset", "UC"),
            Self::Overflow => (StatusCode::SERVICE_UNAVAILABLE, "overflow", "UO"),
            Self::Overloaded => (StatusCode::SERVICE_UNAVAILABLE, "overloaded", "OM"),
            Self::RequestTimeout => (StatusCode::GATEWAY_TIMEOUT, "timeout", "UT"),
            Self::IdleTimeout => (StatusCode::GATEWAY_TIMEOUT, "idle_timeout", "SI"),
            Self::SlowRequest => (StatusCode::REQUEST_TIMEOUT, "idle_timeout", "SI"),
            Self::Cancelled => (StatusCode::BAD_REQUEST, "cancelled", "DC"),
        }
    }

    /// `PERMISSION_DENIED` for a denial, otherwise `UNAVAILABLE`.
    pub(crate) fn grpc_status(self) -> u8 {
        if self == Self::Denied { 7 } else { 14 }
    }
}
