//! Reports one attempt of a request to the default balancer. Pure: the time is an argument.

use tokio::time::Instant;

use super::vitals::{HANG_MARGIN, Symptom, Verdict, Vitals, Wait};
use super::{Endpoint, Target};

/// An attempt at an endpoint of a target that has the default balancer.
#[derive(Clone, Copy)]
pub(crate) struct Scoring {
    /// `None` for the main port. Each port has its own results.
    port: Option<u16>,
    sent: Instant,
    /// Whether it has counted as a hang, so that its failure is no further bad result.
    has_hung: bool,
}

/// A request that counts as awaiting its response head until it is dropped.
pub(crate) struct Waiting<'a> {
    endpoint: &'a Endpoint,
    port: Option<u16>,
}

impl Scoring {
    /// Returns `None` unless the default balancer applies to `target`.
    pub(crate) fn begin<'a>(
        target: &Target,
        endpoint: &'a Endpoint,
        port: Option<u16>,
        now: impl FnOnce() -> Instant,
    ) -> Option<(Self, Waiting<'a>)> {
        if !target.is_adaptive() {
            return None;
        }

        endpoint.health.lock().vitals_mut(port).waiting += 1;
        Some((Self { port, sent: now(), has_hung: false }, Waiting { endpoint, port }))
    }

    pub(crate) fn sent(&self) -> Instant {
        self.sent
    }

    /// The request has awaited its response head `since` then. Returns whether its endpoint is avoided for that.
    pub(crate) fn check_for_hang(
        &mut self,
        target: &Target,
        endpoint: &Endpoint,
        since: Instant,
        wait: Wait,
        now: Instant,
    ) -> bool {
        if self.has_hung || now.duration_since(since) <= HANG_MARGIN {
            return false;
        }

        self.readmit_if_backlogged(target, endpoint, now);

        let others = Vec::from_iter(target.others(endpoint).map(|other| other.vitals(self.port)));
        self.has_hung = endpoint.vitals(self.port).is_hanging(since, wait, &others, now);
        self.has_hung && self.add_bad(target, endpoint, Symptom::Hang, now)
    }

    /// A response head that is no failure has arrived, which was awaited `since` then.
    pub(crate) fn responded(
        &self,
        target: &Target,
        endpoint: &Endpoint,
        is_rejection: bool,
        since: Instant,
        now: Instant,
    ) {
        let latency = now.duration_since(since);
        if endpoint.health.lock().vitals_mut(self.port).add_response(latency, is_rejection, now) {
            self.log_recovery(target, endpoint);
        }
    }

    pub(crate) fn succeeded(&self, target: &Target, endpoint: &Endpoint, now: Instant) {
        if endpoint.health.lock().vitals_mut(self.port).add_good(self.sent, now) {
            self.log_recovery(target, endpoint);
        }
    }

    /// A gRPC call is about to fail after a sound response head.
    pub(crate) fn fails_late(&self, endpoint: &Endpoint) {
        endpoint.health.lock().vitals_mut(self.port).add_late_failure();
    }

    /// Returns whether the endpoint is avoided for this failure.
    pub(crate) fn failed(&self, target: &Target, endpoint: &Endpoint, now: Instant) -> bool {
        !self.has_hung && self.add_bad(target, endpoint, Symptom::Failure, now)
    }

    /// Whether `endpoint` has served other calls meanwhile. A timeout then shows only that it is slow.
    pub(crate) fn is_overtaken(&self, endpoint: &Endpoint) -> bool {
        endpoint.vitals(self.port).has_succeeded_since(self.sent)
    }

    /// The route's timeout has expired. Returns whether the endpoint is avoided for that.
    pub(crate) fn timed_out(&self, target: &Target, endpoint: &Endpoint, now: Instant) -> bool {
        !self.has_hung && !self.is_overtaken(endpoint) && self.add_bad(target, endpoint, Symptom::Hang, now)
    }

    fn add_bad(&self, target: &Target, endpoint: &Endpoint, symptom: Symptom, now: Instant) -> bool {
        let port = self.port;
        let others = Vec::from_iter(self.serving_beside(target, endpoint, now));
        let verdict = endpoint.health.lock().vitals_mut(port).add_bad(self.sent, &others, now);

        let waited = now.duration_since(self.sent);
        let own = endpoint.vitals(port);
        let is_needed = symptom == Symptom::Hang && others.iter().all(|other| other.is_backlogged(&own, waited));
        let may_avoid = !is_needed && target.outliers.may_avoid(symptom, target.size() - others.len(), target.size());

        match verdict {
            Verdict::Sick if may_avoid => {
                endpoint.health.lock().vitals_mut(port).avoid(symptom, waited, now);
                let reason = symptom.reason();
                tracing::warn!(upstream = %target.name, address = endpoint.address(), port, reason, "avoiding instance");
                true
            }
            Verdict::AllSick => {
                for other in target.others(endpoint) {
                    other.health.lock().vitals_mut(port).end_avoidance();
                }
                false
            }
            Verdict::Sick | Verdict::Inconclusive => false,
        }
    }

    /// Ends the avoidance of the hanging endpoints beside `endpoint` once their work overloads the rest. Otherwise one
    /// endpoint's pause would make the calls of all time out.
    fn readmit_if_backlogged(&self, target: &Target, endpoint: &Endpoint, now: Instant) {
        for other in target.others(endpoint) {
            let hanging = other.vitals(self.port);
            let Some(hang) = hanging.hang() else { continue };

            if self.serving_beside(target, other, now).all(|serving| serving.is_backlogged(&hanging, hang)) {
                other.health.lock().vitals_mut(self.port).end_avoidance();
            }
        }
    }

    /// The vitals of the other endpoints that may get calls.
    fn serving_beside(&self, target: &Target, endpoint: &Endpoint, now: Instant) -> impl Iterator<Item = Vitals> {
        let available = target.others(endpoint).filter(move |other| other.is_available(now));
        available.map(|other| other.vitals(self.port)).filter(|vitals| !vitals.is_avoided())
    }

    fn log_recovery(&self, target: &Target, endpoint: &Endpoint) {
        let address = endpoint.address();
        tracing::info!(upstream = %target.name, address, port = self.port, "avoided instance has recovered");
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.endpoint.health.lock().vitals_mut(self.port).waiting -= 1;
    }
}
