//! Reports one request to the balancer and to outlier detection, as `forward/observation.rs` does in real time.

use lictor_runtime::Rng;
use tokio::time::Instant;

use crate::outbound::balance::{Endpoint, Scoring, Target, Wait, Waiting};

pub(super) struct Attempt<'a> {
    target: &'a Target,
    endpoint: &'a Endpoint,
    scoring: Option<Scoring>,
    waiting: Option<Waiting<'a>>,
}

impl<'a> Attempt<'a> {
    pub(super) fn begin(target: &'a Target, endpoint: &'a Endpoint, now: Instant) -> Self {
        let (scoring, waiting) = Scoring::begin(target, endpoint, None, || now).unzip();

        Self { target, endpoint, scoring, waiting }
    }

    /// It has no response, and is still open or has just been cancelled.
    pub(super) fn check(&mut self, wait: Wait, now: Instant) {
        if let Some(scoring) = &mut self.scoring {
            scoring.check_for_hang(self.target, self.endpoint, scoring.sent(), wait, now);
        }
    }

    /// It counts as a stream from now on, and no longer as load.
    pub(super) fn stop_waiting(&mut self) {
        self.waiting = None;
    }

    pub(super) fn respond(self, is_success: bool, now: Instant) {
        if let Some(scoring) = self.scoring {
            scoring.responded(self.target, self.endpoint, !is_success, scoring.sent(), now);
            scoring.succeeded(self.target, self.endpoint, now);
        }
        self.target.observe_success(self.endpoint);
    }

    pub(super) fn fail(self, is_timeout: bool, now: Instant, rng: &dyn Rng) {
        match self.scoring {
            Some(scoring) if is_timeout => scoring.timed_out(self.target, self.endpoint, now),
            Some(scoring) => scoring.failed(self.target, self.endpoint, now),
            None => false,
        };
        self.target.observe_failure(self.endpoint, now, rng);
    }
}
