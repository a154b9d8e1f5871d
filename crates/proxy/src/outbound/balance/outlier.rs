//! Outlier detection: consecutive failures eject an endpoint for a time that grows with each ejection.

use std::time::Duration;

use lictor_proxy_config::OutlierDetection;
use tokio::time::Instant;

use super::vitals::Symptom;

/// Envoy's default for `MaxEjectionPercent`.
const EJECTION_PERCENT: u32 = 10;
/// How long an endpoint without further calls counts as failing.
const FAILURE_LIFETIME: Duration = Duration::from_secs(10);
/// The longest ejection, unless the base time is longer.
const EJECTION_MAX: Duration = Duration::from_secs(300);
/// Bounds configured durations, so that adding them to an instant cannot overflow.
const DURATION_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

/// `PassiveHealthCheck`, with Envoy's defaults filled in.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OutlierPolicy {
    interval: Duration,
    max_failures: u32,
    enforcing_percent: u32,
    max_ejection_percent: Option<u32>,
    base_time: Duration,
    /// Whether the user has set which failures take an endpoint out.
    is_configured: bool,
}

/// One endpoint's failures and ejections.
#[derive(Debug, Default)]
pub(super) struct Outlier {
    failures: u32,
    ejections: u32,
    /// Set unless a success has followed it.
    last_failure: Option<Instant>,
    ejected_until: Option<Instant>,
}

impl OutlierPolicy {
    pub(crate) fn of(settings: OutlierDetection) -> Self {
        Self {
            interval: settings
                .interval
                .unwrap_or(Duration::from_secs(10))
                .clamp(Duration::from_millis(1), DURATION_MAX),
            max_failures: settings.max_failures.unwrap_or(5),
            enforcing_percent: settings.enforcing_percent.unwrap_or(100),
            max_ejection_percent: settings.max_ejection_percent,
            base_time: settings.base_ejection_time.unwrap_or(Duration::from_secs(30)).min(DURATION_MAX),
            is_configured: settings.max_failures.is_some()
                || settings.enforcing_percent.is_some()
                || settings.max_ejection_percent.is_some(),
        }
    }

    /// Whether one more of `total` endpoints is ejected. `draw` is a random number below 100.
    pub(super) fn may_eject(&self, ejected: usize, total: usize, has_substitute: bool, draw: u64) -> bool {
        let percent = self.max_ejection_percent.unwrap_or(EJECTION_PERCENT) as usize;
        // The default percentage alone would eject none of fewer than ten.
        let is_first = self.has_default_percent() && ejected == 0 && has_substitute;

        (is_first || (ejected + 1) * 100 <= percent * total) && draw < self.enforcing_percent.into()
    }

    pub(super) fn has_default_percent(&self) -> bool {
        self.max_ejection_percent.is_none()
    }

    /// Whether the default balancer may avoid an endpoint, after which `out` of `total` get no calls.
    pub(super) fn may_avoid(&self, symptom: Symptom, out: usize, total: usize) -> bool {
        match symptom {
            Symptom::Failure => !self.is_configured,
            // Such an endpoint may only be busy, and the others must be able to take over its work.
            Symptom::Hang => out * 100 <= self.max_ejection_percent.unwrap_or(100).min(50) as usize * total,
        }
    }
}

impl Outlier {
    pub(super) fn is_ejected(&self, now: Instant) -> bool {
        self.ejected_until.is_some_and(|until| now < until)
    }

    pub(super) fn is_failing(&self, now: Instant) -> bool {
        self.last_failure.is_some_and(|last| now < last + FAILURE_LIFETIME)
    }

    pub(super) fn readmit(&mut self, now: Instant) {
        self.ejected_until = self.ejected_until.map(|until| until.min(now));
    }

    pub(super) fn succeed(&mut self) {
        self.last_failure = None;
        self.failures = 0;
    }

    /// Counts a failure. Returns whether it completes a run of `max_failures`.
    pub(super) fn fail(&mut self, policy: &OutlierPolicy, now: Instant) -> bool {
        self.last_failure = Some(now);
        self.failures = if self.is_ejected(now) { 0 } else { (self.failures + 1) % policy.max_failures };
        self.failures == 0 && !self.is_ejected(now)
    }

    pub(super) fn eject(&mut self, policy: &OutlierPolicy, now: Instant) {
        let intervals = |time: Duration| time.div_duration_f64(policy.interval);
        // Each interval in service forgives one earlier ejection.
        let forgiven = self.ejected_until.map_or(0, |until| intervals(now.duration_since(until)) as u32);
        self.ejections = self.ejections.saturating_sub(forgiven).saturating_add(1);
        let time = policy.base_time.saturating_mul(self.ejections).min(EJECTION_MAX.max(policy.base_time));
        // An ejection ends at a review.
        self.ejected_until = Some(now + policy.interval.mul_f64(intervals(time).ceil()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unbroken_run_of_failures_counts() {
        let (policy, now, mut outlier) =
            (OutlierPolicy::of(OutlierDetection::default()), Instant::now(), Outlier::default());
        assert!((0..4).all(|_| !outlier.fail(&policy, now)));
        outlier.succeed();
        assert_eq!([(); 5].map(|()| outlier.fail(&policy, now)), [false, false, false, false, true]);
    }

    #[test]
    fn ejections_grow_to_five_minutes_and_shrink_while_healthy() {
        let (policy, mut outlier) = (OutlierPolicy::of(OutlierDetection::default()), Outlier::default());
        let mut now = Instant::now();
        let mut eject_after = |healthy: u64| {
            now += Duration::from_secs(healthy);
            outlier.eject(&policy, now);
            let until = outlier.ejected_until.unwrap();
            assert!(outlier.is_ejected(now) && !outlier.is_ejected(until));
            until.duration_since(std::mem::replace(&mut now, until)).as_secs()
        };
        assert_eq!([0, 0, 0, 25, 600].map(&mut eject_after), [30, 60, 90, 60, 30]);
        assert_eq!([0; 12].map(&mut eject_after)[11], 300);
    }

    #[test]
    fn without_a_substitute_the_default_ejects_none_of_nine_and_one_of_ten() {
        let policy = OutlierPolicy::of(OutlierDetection::default());
        assert_eq!(
            [(0, 9), (0, 10), (1, 10)].map(|(ejected, total)| policy.may_eject(ejected, total, false, 99)),
            [false, true, false]
        );
        let half = OutlierPolicy::of(OutlierDetection { enforcing_percent: Some(50), ..OutlierDetection::default() });
        assert_eq!([49, 50].map(|draw| half.may_eject(0, 10, false, draw)), [true, false]);
    }

    #[test]
    fn only_the_default_percentage_ejects_one_of_two() {
        let policy =
            |max_ejection_percent| OutlierPolicy::of(OutlierDetection { max_ejection_percent, ..Default::default() });

        assert_eq!([0, 1].map(|ejected| policy(None).may_eject(ejected, 3, true, 0)), [true, false]);
        assert!(!policy(Some(10)).may_eject(0, 3, true, 0));
    }
}
