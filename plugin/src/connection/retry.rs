//! Repeats a request that the API server has postponed, as kubectl does.
//!
//! The API server responds with 429 and `Retry-After` under load, and while it fills its cache of a kind that no client
//! has read yet. It has not acted on such a request. After a 503 or 504 it may have, so those are not repeated.

use std::time::Duration;

use http::header::RETRY_AFTER;
use http::{Request, Response, StatusCode};
use kube::client::Body;
use kube::client::retry::RetryPolicy;
use tokio::time::{Sleep, sleep};
use tower::BoxError;
use tower::retry::Policy;

const RETRIES_MAX: u32 = 10;

/// The retry policy of one request. `--request-timeout` covers all of its attempts.
#[derive(Clone, Default)]
pub(super) struct RetryAfter {
    retries: u32,
}

impl<B> Policy<Request<Body>, Response<B>, BoxError> for RetryAfter {
    type Future = Sleep;

    fn retry(&mut self, _: &mut Request<Body>, result: &mut Result<Response<B>, BoxError>) -> Option<Sleep> {
        let response = result.as_ref().ok().filter(|response| response.status() == StatusCode::TOO_MANY_REQUESTS)?;
        let seconds = response.headers().get(RETRY_AFTER)?.to_str().ok()?.parse().ok()?;

        self.retries += 1;
        (self.retries <= RETRIES_MAX).then(|| sleep(Duration::from_secs(seconds)))
    }

    fn clone_request(&mut self, request: &Request<Body>) -> Option<Request<Body>> {
        // Only kube can copy its bodies.
        Policy::<_, Response<B>, _>::clone_request(&mut RetryPolicy::default(), request)
    }
}
