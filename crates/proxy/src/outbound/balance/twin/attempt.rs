//! Reports one request to the balancer, as `forward/observation.rs` does in real time.

use lictor_runtime::Rng;
use tokio::time::Instant;

use crate::outbound::balance::{Endpoint, Symptom, Target, Waiting};

pub(super) struct Attempt<'a> {
    target: &'a Target,
    endpoint: &'a Endpoint,
    sent: Instant,
    waiting: Option<Waiting<'a>>,
    /// Whether the balancer needs no further result of it.
    is_counted: bool,
}

impl<'a> Attempt<'a> {
    pub(super) fn begin(target: &'a Target, endpoint: &'a Endpoint, sent: Instant) -> Self {
        let waiting = target.is_adaptive().then(|| endpoint.wait());

        Self { target, endpoint, sent, is_counted: waiting.is_none(), waiting }
    }

    /// It has no response yet. After the last check it no longer counts as waiting.
    pub(super) fn check(&mut self, is_last: bool, now: Instant) {
        if !self.is_counted && self.target.is_slow(self.endpoint, now - self.sent, now) {
            self.is_counted = true;
            self.endpoint.observe_latency(now - self.sent);
            self.target.observe_result(self.endpoint, Some(Symptom::Slowness), self.sent, now);
        }
        if is_last {
            self.waiting = None;
        }
    }

    /// This balancer takes a redirect for a success.
    pub(super) fn respond(mut self, _is_success: bool, now: Instant) {
        self.check(true, now);
        if !self.is_counted {
            self.endpoint.observe_latency(now - self.sent);
            self.target.observe_result(self.endpoint, None, self.sent, now);
        }
        self.target.observe_success(self.endpoint);
    }

    pub(super) fn fail(self, _is_timeout: bool, now: Instant, rng: &dyn Rng) {
        if !self.is_counted {
            self.target.observe_result(self.endpoint, Some(Symptom::Failure), self.sent, now);
        }
        self.target.observe_failure(self.endpoint, now, rng);
    }
}
