//! Exponential backoff with jitter.

use std::time::Duration;

use crate::Rng;

/// A delay that doubles with each failure, up to a limit.
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    /// After the first failure.
    pub shortest: Duration,
    /// The limit.
    pub longest: Duration,
}

impl Backoff {
    /// The delay after `failures` earlier failures, without jitter.
    pub fn delay(&self, failures: u32) -> Duration {
        self.shortest.saturating_mul(1 << failures.min(16)).min(self.longest)
    }

    /// The delay that follows `previous`, without jitter.
    pub fn next(&self, previous: Duration) -> Duration {
        previous.saturating_mul(2).min(self.longest)
    }

    /// The delay after `failures` earlier failures, jittered over its upper half to avoid a thundering herd.
    pub fn after(&self, failures: u32, rng: &dyn Rng) -> Duration {
        let half = self.delay(failures) / 2;
        half + Duration::from_millis(rng.below(half.as_millis() as u64 + 1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SeededRng;

    #[test]
    fn delay_doubles_up_to_the_limit() {
        let backoff = Backoff { shortest: Duration::from_secs(1), longest: Duration::from_secs(5) };
        assert_eq!([0, 1, 2, 3, u32::MAX].map(|failures| backoff.delay(failures).as_secs()), [1, 2, 4, 5, 5]);
        assert_eq!([1, 2, 4, 5].map(|seconds| backoff.next(Duration::from_secs(seconds)).as_secs()), [2, 4, 5, 5]);
    }

    #[test]
    fn jittered_delay_grows_within_bounds() {
        let (shortest, longest) = (Duration::from_millis(200), Duration::from_secs(10));
        let (backoff, rng) = (Backoff { shortest, longest }, SeededRng::new(7));
        let pauses: Vec<Duration> = (0..40).map(|failures| backoff.after(failures, &rng)).collect();
        assert!(pauses.iter().all(|backoff| *backoff >= shortest / 2 && *backoff <= longest), "{pauses:?}");
        assert!(pauses[39] >= longest / 2);
    }
}
