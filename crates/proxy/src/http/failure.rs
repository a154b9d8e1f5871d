//! Why the proxy itself ends a request, and how that appears in responses, metrics and logs.

use std::cell::RefCell;
use std::time::Duration;

use hyper::StatusCode;
use tokio::time::Instant;

use super::exchange::Exchange;

/// Each thread logs a failure at most once in this time.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

thread_local! {
    /// When each failure was last logged, and how often it has occurred since. Causes are constants, so this is bounded.
    static LOGGED: RefCell<Vec<(Failure, Instant, u64)>> = const { RefCell::new(Vec::new()) };
}

/// A request that the proxy ends. The text is the response body; where Envoy has one, it is the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Failure {
    /// The request is malformed or ambiguous.
    #[error("{0}")]
    BadRequest(&'static str),
    /// The request's head exceeds a limit.
    #[error("{0}")]
    HeadTooLarge(&'static str),
    /// The request's head did not arrive in time.
    #[error("the request's head did not arrive within 30 s")]
    SlowHead,
    /// The response is malformed or exceeds a limit.
    #[error("invalid response from upstream: {0}")]
    BadResponse(&'static str),
    /// The request has a transfer coding other than `chunked`.
    #[error("unsupported transfer encoding")]
    TransferEncoding,
    /// Intentions deny the request.
    #[error("RBAC: access denied")]
    Denied,
    /// An address list denies the client.
    #[error("the client's address is not allowed")]
    AddressDenied,
    /// A rate limit is reached.
    #[error("rate limit exceeded")]
    RateLimited,
    /// The request's body exceeds a limit.
    #[error("the request's body is too large")]
    BodyTooLarge,
    /// The request has no valid JWT.
    #[error("{0}")]
    Unauthenticated(&'static str),
    /// The request's JWT is valid, but not for this request.
    #[error("{0}")]
    JwtDenied(&'static str),
    /// The request has no valid name and password.
    #[error("the request has no valid name and password")]
    WrongPassword,
    /// The authorization service denies the request.
    #[error("the authorization service denied the request")]
    ExternalDenied,
    /// The authorization service did not decide.
    #[error("the authorization service failed")]
    ExternalFailed,
    /// The request's host belongs to another listener than its connection.
    #[error("the request is for another listener; use a new connection")]
    Misdirected,
    /// The matching route is invalid, or needs a later release.
    #[error("the route is invalid or unsupported; see its status")]
    InvalidRoute,
    /// A filter or policy of the route is invalid, or needs a later release.
    #[error("a filter or policy of the route is invalid or unsupported; see its status")]
    InvalidFilter,
    /// The route has no valid backend for the request.
    #[error("the route has no valid backend; see its status")]
    InvalidBackend,
    /// The method is `CONNECT`.
    #[error("the method CONNECT is not supported")]
    Tunnel,
    /// No route or exposed path matches.
    #[error("no route or exposed path matches the request")]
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
    /// An HTTP/2 server refused the stream, and the proxy cannot send it again.
    #[error("upstream connect error or disconnect/reset before headers. reset reason: remote refused stream reset")]
    Refused,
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
    pub(crate) const NO_TOKEN: Self = Self::Unauthenticated("the request has no JWT");

    /// The HTTP status, the `failure` label of metrics, and Envoy's response flag.
    pub(crate) fn describe(self) -> (StatusCode, &'static str, &'static str) {
        match self {
            Self::BadRequest(_) => (StatusCode::BAD_REQUEST, "bad_request", "DPE"),
            Self::HeadTooLarge(_) => (StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, "head_too_large", "DPE"),
            Self::BadResponse(_) => (StatusCode::BAD_GATEWAY, "bad_response", "UPE"),
            Self::TransferEncoding => (StatusCode::NOT_IMPLEMENTED, "bad_request", "DPE"),
            Self::Denied => (StatusCode::FORBIDDEN, "denied", "-"),
            Self::AddressDenied => (StatusCode::FORBIDDEN, "address_denied", "-"),
            Self::RateLimited => (StatusCode::TOO_MANY_REQUESTS, "rate_limited", "RL"),
            Self::BodyTooLarge => (StatusCode::PAYLOAD_TOO_LARGE, "body_too_large", "-"),
            Self::Unauthenticated(_) => (StatusCode::UNAUTHORIZED, "jwt_invalid", "-"),
            Self::JwtDenied(_) => (StatusCode::FORBIDDEN, "jwt_denied", "-"),
            Self::WrongPassword => (StatusCode::UNAUTHORIZED, "password_invalid", "-"),
            Self::ExternalDenied => (StatusCode::FORBIDDEN, "auth_denied", "UAEX"),
            Self::ExternalFailed => (StatusCode::FORBIDDEN, "auth_failed", "UAEX"),
            Self::Misdirected => (StatusCode::MISDIRECTED_REQUEST, "misdirected", "NR"),
            Self::InvalidRoute => (StatusCode::INTERNAL_SERVER_ERROR, "invalid_route", "NR"),
            Self::InvalidFilter => (StatusCode::INTERNAL_SERVER_ERROR, "invalid_filter", "NFCF"),
            Self::InvalidBackend => (StatusCode::INTERNAL_SERVER_ERROR, "invalid_backend", "NC"),
            Self::Tunnel => (StatusCode::FORBIDDEN, "bad_request", "-"),
            Self::NoRoute => (StatusCode::NOT_FOUND, "no_route", "NR"),
            Self::NoInstance => (StatusCode::SERVICE_UNAVAILABLE, "no_instance", "UH"),
            Self::Connect => (StatusCode::SERVICE_UNAVAILABLE, "connect", "UF"),
            Self::Reset => (StatusCode::SERVICE_UNAVAILABLE, "reset", "UC"),
            Self::Refused => (StatusCode::SERVICE_UNAVAILABLE, "reset", "UR"),
            Self::Overflow => (StatusCode::SERVICE_UNAVAILABLE, "overflow", "UO"),
            Self::Overloaded => (StatusCode::SERVICE_UNAVAILABLE, "overloaded", "OM"),
            Self::RequestTimeout => (StatusCode::GATEWAY_TIMEOUT, "timeout", "UT"),
            Self::IdleTimeout => (StatusCode::GATEWAY_TIMEOUT, "idle_timeout", "SI"),
            Self::SlowHead | Self::SlowRequest => (StatusCode::REQUEST_TIMEOUT, "idle_timeout", "SI"),
            Self::Cancelled => (StatusCode::BAD_REQUEST, "cancelled", "DC"),
        }
    }

    /// The access log's `RESPONSE_CODE_DETAILS` and `RESPONSE_FLAGS`.
    pub(crate) fn for_access_log(self) -> (&'static str, &'static str) {
        let (_, label, flag) = self.describe();
        match self {
            Self::BadRequest(cause)
            | Self::HeadTooLarge(cause)
            | Self::BadResponse(cause)
            | Self::Unauthenticated(cause)
            | Self::JwtDenied(cause) => (cause, flag),
            _ => (label, flag),
        }
    }

    /// Logs that the proxy responds to `exchange` by itself, unless it has just logged the same failure.
    pub(crate) fn log(self, exchange: &Exchange) {
        // A cancellation is the client's own doing.
        let Some(suppressed) = (self != Self::Cancelled).then(|| self.take_turn()).flatten() else { return };
        let upstream = exchange.outcome().upstream.clone();
        // Without the target and the headers, which may hold secrets.
        tracing::warn!(
            status = self.describe().0.as_u16(),
            cause = %self,
            client = %exchange.client.remote,
            caller = exchange.client.identity.as_ref().map(tracing::field::display),
            upstream = upstream.as_ref().map(|(name, _)| &**name),
            suppressed,
            "proxy refused or failed a request"
        );
    }

    /// If a log line is due, the number of those that were suppressed before it.
    pub(crate) fn take_turn(self) -> Option<u64> {
        let now = Instant::now();
        LOGGED.with_borrow_mut(|logged| match logged.iter_mut().find(|(failure, ..)| *failure == self) {
            Some((_, at, suppressed)) if now.duration_since(*at) < LOG_INTERVAL => {
                *suppressed += 1;
                None
            }
            Some((_, at, suppressed)) => {
                *at = now;
                Some(std::mem::take(suppressed))
            }
            None => {
                logged.push((self, now, 0));
                Some(0)
            }
        })
    }

    /// Whether a policy does not let this caller make the request.
    pub(crate) fn is_denial(self) -> bool {
        matches!(
            self,
            Self::Denied
                | Self::AddressDenied
                | Self::Unauthenticated(_)
                | Self::JwtDenied(_)
                | Self::WrongPassword
                | Self::ExternalDenied
        )
    }

    /// `UNIMPLEMENTED`, `UNAUTHENTICATED`, `RESOURCE_EXHAUSTED`, `PERMISSION_DENIED`, or else `UNAVAILABLE`.
    pub(crate) fn grpc_status(self) -> u8 {
        match self {
            Self::NoRoute => 12,
            Self::Unauthenticated(_) | Self::WrongPassword => 16,
            Self::BodyTooLarge => 8,
            _ if self.is_denial() => 7,
            _ => 14,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn each_cause_is_logged_once_per_interval() {
        let (one, other) = (Failure::BadRequest("one"), Failure::BadRequest("other"));
        assert_eq!([one, one, other, one].map(Failure::take_turn), [Some(0), None, Some(0), None]);
        tokio::time::advance(LOG_INTERVAL).await;
        assert_eq!([one, one].map(Failure::take_turn), [Some(2), None]);
    }
}
