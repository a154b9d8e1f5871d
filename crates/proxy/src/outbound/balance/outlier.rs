//! Outlier detection: consecutive failures eject an endpoint for a time that grows with each ejection.

use std::time::Duration;

use lictor_proxy_config::OutlierDetection;
use tokio::time::Instant;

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
    max_ejection_percent: u32,
    base_time: Duration,
}

/// One endpoint's failures and ejections.
#[derive(Debug, Default)]
pub(super) struct Outlier {
    failures: u32,
    ejections: u32,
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
            max_ejection_percent: settings.max_ejection_percent.unwrap_or(10),
            base_time: settings.base_ejection_time.unwrap_or(Duration::from_secs(30)).min(DURATION_MAX),
        }
    }

    /// Whether one more of `total` endpoints is ejected. `draw` is a random number below 100.
    pub(super) fn may_eject(&self, ejected: usize, total: usize, draw: u64) -> bool {
        (ejected + 1) * 100 <= self.max_ejection_percent as usize * total && draw < self.enforcing_percent.into()
    }
}

impl Outlier {
    pub(super) fn is_ejected(&self, now: Instant) -> bool {
        self.ejected_until.is_some_and(|until| now < until)
    }

    pub(super) fn succeed(&mut self) {
        self.failures = 0;
    }

    /// Counts a failure. Returns whether it completes a run of `max_failures`.
    pub(super) fn fail(&mut self, policy: &OutlierPolicy, now: Instant) -> bool {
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
    fn default_share_ejects_none_of_nine_and_one_of_ten() {
        let policy = OutlierPolicy::of(OutlierDetection::default());
        assert_eq!(
            [(0, 9), (0, 10), (1, 10)].map(|(ejected, total)| policy.may_eject(ejected, total, 99)),
            [false, true, false]
        );
        let half = OutlierPolicy::of(OutlierDetection { enforcing_percent: Some(50), ..OutlierDetection::default() });
        assert_eq!([49, 50].map(|draw| half.may_eject(0, 10, draw)), [true, false]);
    }
}
