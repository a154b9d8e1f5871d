//! Counts the results of calls for outlier detection, and lists the endpoints that get no calls.

use std::sync::Arc;

use lictor_runtime::Rng;
use tokio::time::Instant;

use super::vitals::Symptom;
use super::{Endpoint, Target};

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

        // The default balancer takes it out sooner, notices its recovery, and ignores the failures that all endpoints have.
        let total = self.size() + self.unhealthy;
        if self.is_adaptive() && self.outliers.may_avoid(Symptom::Failure, 1, total) {
            return false;
        }

        let fails_alone = self.fails_alone(endpoint, now);
        if !self.outliers.may_eject(self.ejected(now), total, fails_alone, rng.below(100)) {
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

    /// Whether the default balancer applies, and has a choice.
    pub(super) fn is_adaptive(&self) -> bool {
        self.members.len() > 1 && self.policy.is_default()
    }

    /// The endpoints whose calls go to others, each with the reason.
    pub(crate) fn avoided(&self, now: Instant) -> impl Iterator<Item = (&Endpoint, &'static str)> {
        self.endpoints().filter_map(move |endpoint| {
            let reason = if endpoint.health.lock().is_suspended(now) {
                "unreachable"
            } else if endpoint.is_ejected(now) {
                "ejected"
            } else {
                self.symptom_of(endpoint, now)?.reason()
            };
            Some((&**endpoint, reason))
        })
    }

    /// The number of its endpoints that are avoided for any reason but an ejection.
    pub(crate) fn avoided_count(&self, now: Instant) -> usize {
        self.avoided(now).filter(|(endpoint, _)| !endpoint.is_ejected(now)).count()
    }

    /// Why the default balancer avoids `endpoint`, at any port.
    fn symptom_of(&self, endpoint: &Endpoint, now: Instant) -> Option<Symptom> {
        let health = endpoint.health.lock();
        let mut all = std::iter::once(&health.vitals).chain(health.port_vitals.iter().map(|(_, vitals)| vitals));

        all.find_map(|vitals| vitals.current_symptom(now)).filter(|_| self.is_adaptive())
    }

    pub(super) fn others(&self, endpoint: &Endpoint) -> impl Iterator<Item = &Arc<Endpoint>> {
        self.endpoints().filter(move |other| !std::ptr::eq(Arc::as_ptr(other), endpoint))
    }
}
