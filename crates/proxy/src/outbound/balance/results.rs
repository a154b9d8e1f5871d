//! Counts the results of calls: for outlier detection, and for the default balancer.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use lictor_runtime::Rng;
use tokio::time::Instant;

use super::vitals::{SLOW_MARGIN, Symptom, Verdict, Vitals};
use super::{Endpoint, Target};

/// A request that counts as awaiting its response head until it is dropped.
pub(crate) struct Waiting<'a>(&'a Endpoint);

impl Endpoint {
    pub(crate) fn wait(&self) -> Waiting<'_> {
        self.waiting.fetch_add(1, Ordering::Relaxed);
        Waiting(self)
    }

    pub(super) fn waiting(&self) -> usize {
        self.waiting.load(Ordering::Relaxed)
    }

    pub(super) fn vitals(&self) -> Vitals {
        self.health.lock().vitals
    }

    /// Adds to its mean latency.
    pub(crate) fn observe_latency(&self, latency: Duration) {
        self.health.lock().vitals.add_latency(latency);
    }

    /// See [`Vitals::add_rejection`].
    pub(crate) fn observe_rejection(&self) {
        self.health.lock().vitals.add_rejection();
    }

    /// A gRPC call has failed after a sound response head.
    pub(crate) fn observe_late_failure(&self) {
        self.health.lock().vitals.add_late_failure();
    }

    /// See [`Vitals::recovers_by_head`].
    pub(crate) fn recovers_by_head(&self) -> bool {
        self.health.lock().vitals.recovers_by_head()
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.waiting.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Target {
    /// Ends an endpoint's run of failures.
    pub(crate) fn observe_success(&self, endpoint: &Endpoint) {
        endpoint.health.lock().outlier.succeed();
    }

    /// Counts a failed request or connection. Returns whether it ejects the endpoint.
    pub(crate) fn observe_failure(&self, endpoint: &Endpoint, now: Instant, rng: &dyn Rng) -> bool {
        if !endpoint.health.lock().outlier.fail(&self.outliers, now) {
            return false;
        }

        let total = self.size() + self.unhealthy;
        let fails_alone = self.fails_alone(endpoint, now);
        // The default balancer takes it out sooner, and notices its recovery.
        let is_avoidable = self.is_adaptive() && self.outliers.may_avoid(Symptom::Failure, 1, total);
        if !self.outliers.may_eject(self.ejected(now), total, fails_alone && !is_avoidable, rng.below(100)) {
            // All that remain fail, and an ejected one may have recovered.
            if !fails_alone && self.outliers.has_default_percent() {
                for other in self.others(endpoint) {
                    other.health.lock().outlier.readmit(now);
                }
            }
            return false;
        }

        endpoint.health.lock().outlier.eject(&self.outliers, now);
        tracing::warn!(upstream = %self.name, address = endpoint.address(), "ejected instance after consecutive failures");
        true
    }

    /// Whether `endpoint` has just failed, and another available one has not.
    pub(crate) fn fails_alone(&self, endpoint: &Endpoint, now: Instant) -> bool {
        let is_failing = |endpoint: &Endpoint| endpoint.health.lock().outlier.is_failing(now);

        is_failing(endpoint) && self.others(endpoint).any(|other| other.is_available(now) && !is_failing(other))
    }

    /// Whether the default balancer applies, and has a choice. Only then do the methods below need calling.
    pub(crate) fn is_adaptive(&self) -> bool {
        self.policy.is_default() && self.members.len() > 1
    }

    /// Whether a call that takes `latency` at `endpoint` is slow beside the others.
    pub(crate) fn is_slow(&self, endpoint: &Endpoint, latency: Duration, now: Instant) -> bool {
        latency > SLOW_MARGIN && endpoint.vitals().is_slow(latency, self.serving_beside(endpoint, now))
    }

    /// Counts the result of a request that was `sent` then.
    pub(crate) fn observe_result(&self, endpoint: &Endpoint, symptom: Option<Symptom>, sent: Instant, now: Instant) {
        match symptom {
            Some(symptom) => self.observe_symptom(endpoint, symptom, now),
            None => {
                if endpoint.health.lock().vitals.add_good(sent, now) {
                    tracing::info!(upstream = %self.name, address = endpoint.address(), "avoided instance has recovered");
                }
            }
        }
    }

    /// The endpoints whose calls go to others, each with the reason.
    pub(crate) fn avoided(&self, now: Instant) -> impl Iterator<Item = (&Endpoint, &'static str)> {
        self.endpoints().filter_map(move |endpoint| {
            let health = endpoint.health.lock();
            let reason = if health.is_suspended(now) {
                "unreachable"
            } else if health.outlier.is_ejected(now) {
                "ejected"
            } else {
                health.vitals.symptom().filter(|_| self.is_adaptive())?.reason()
            };
            Some((&**endpoint, reason))
        })
    }

    fn observe_symptom(&self, endpoint: &Endpoint, symptom: Symptom, now: Instant) {
        let others = Vec::from_iter(self.serving_beside(endpoint, now));
        let verdict = endpoint.health.lock().vitals.add_bad(&others, now);

        match verdict {
            Verdict::Sick if self.outliers.may_avoid(symptom, self.size() - others.len(), self.size()) => {
                endpoint.health.lock().vitals.avoid(symptom, now);
                tracing::warn!(upstream = %self.name, address = endpoint.address(), reason = symptom.reason(), "avoiding instance");
            }
            Verdict::AllSick => {
                for other in self.others(endpoint) {
                    other.health.lock().vitals.end_avoidance();
                }
            }
            Verdict::Sick | Verdict::Inconclusive => {}
        }
    }

    fn others(&self, endpoint: &Endpoint) -> impl Iterator<Item = &Arc<Endpoint>> {
        self.endpoints().filter(move |other| !std::ptr::eq(Arc::as_ptr(other), endpoint))
    }

    /// The vitals of the other endpoints that get calls.
    fn serving_beside(&self, endpoint: &Endpoint, now: Instant) -> impl Iterator<Item = Vitals> {
        let available = self.others(endpoint).filter(move |other| other.is_available(now));
        available.map(|other| other.vitals()).filter(|vitals| !vitals.is_avoided())
    }
}
