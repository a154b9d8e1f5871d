//! Moves a request to the next failover target when a peer's mesh gateway could reach no instance.
//!
//! The gateway has accepted the caller's connection by then, so it marks its 503 with a header. No application sees or
//! sets that header: the gateway removes it from their responses, and the caller's proxy from the gateway's.

use hyper::HeaderMap;
use hyper::header::{HeaderName, HeaderValue};

const UNPROCESSED: HeaderName = HeaderName::from_static("x-lictor-unprocessed");

/// The largest body that a caller retains for the next target.
pub(super) const BODY_MAX: usize = 64 * 1024;

/// Marks a gateway's own response to a request that may be sent elsewhere.
pub(super) fn mark(headers: &mut HeaderMap) {
    headers.insert(UNPROCESSED, HeaderValue::from_static("1"));
}

/// Removes the mark. Returns whether there was one.
pub(super) fn take_mark(headers: &mut HeaderMap) -> bool {
    headers.remove(UNPROCESSED).is_some()
}
