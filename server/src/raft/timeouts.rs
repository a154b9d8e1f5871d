//! Adaptive Raft timeouts: they grow with the delays that this server measures, and decay when those end.
//!
//! The samples are the WAL's write latency, scheduling stalls, late heartbeats and failed elections. A dead leader
//! produces none of them, so failover on healthy machines stays fast.
//!
//! Invariant
//! - The lease is fixed. These timeouts affect availability only, never safety.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::Settings;

/// An election is a chain of up to four fsyncs or round trips without a message to the voters.
const DELAYS_PER_TIMEOUT: u32 = 4;
/// The limit of adaptation, which bounds failover on slow machines.
const ADAPTED_MAX: Duration = Duration::from_secs(4);
/// Long enough to remember a stall that recurs every minute or two.
const HALF_LIFE: Duration = Duration::from_secs(60);

/// The current timeouts of one server.
pub(super) struct Timeouts {
    election: Duration,
    rpc: Duration,
    lease: Duration,
    /// The timeout that the worst recent delay calls for, and when it was measured.
    peak: Mutex<(Duration, Instant)>,
}

impl Timeouts {
    pub(super) fn new(settings: &Settings) -> Self {
        Self {
            election: settings.shortest_election(),
            rpc: settings.rpc_deadline(),
            lease: settings.lease(),
            peak: Mutex::new((Duration::ZERO, Instant::now())),
        }
    }

    /// Records a delay of this server's disk or CPU, or of its leader's messages.
    pub(super) fn observe(&self, delay: Duration) {
        self.raise(delay.saturating_mul(DELAYS_PER_TIMEOUT));
    }

    /// Doubles the election timeout after an election without a winner.
    pub(super) fn back_off(&self) {
        self.raise(self.election() * 2);
    }

    /// How long a follower waits for its leader before it campaigns, without jitter.
    pub(super) fn election(&self) -> Duration {
        self.election.max(self.adapted())
    }

    /// The largest value of [`Self::election`] on any server.
    pub(super) fn election_max(&self) -> Duration {
        self.election.max(ADAPTED_MAX)
    }

    /// The timeout of one Raft message, which includes the peer's fsync.
    pub(super) fn rpc(&self) -> Duration {
        self.rpc.max(self.adapted())
    }

    /// How long a read barrier waits for a quorum before its caller retries.
    pub(super) fn barrier(&self) -> Duration {
        self.lease.max(self.adapted())
    }

    fn raise(&self, timeout: Duration) {
        // Nearly every sample is too small to matter.
        if timeout <= self.lease {
            return;
        }
        let (timeout, mut peak) = (timeout.min(ADAPTED_MAX), self.peak.lock());
        if timeout > decayed(*peak) {
            *peak = (timeout, Instant::now());
        }
    }

    fn adapted(&self) -> Duration {
        decayed(*self.peak.lock())
    }
}

fn decayed((timeout, at): (Duration, Instant)) -> Duration {
    // On a healthy machine, for every message.
    if timeout.is_zero() {
        return timeout;
    }
    timeout.mul_f64(0.5_f64.powf(at.elapsed().div_duration_f64(HALF_LIFE)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn millis(timeouts: &Timeouts) -> [u128; 3] {
        [timeouts.election(), timeouts.rpc(), timeouts.barrier()].map(|it| (it.as_micros() + 500) / 1_000)
    }

    #[tokio::test(start_paused = true)]
    async fn timeouts_follow_the_worst_delay_up_to_a_limit_and_decay() {
        let timeouts = Timeouts::new(&Settings::default());
        timeouts.observe(Duration::from_millis(100));
        assert_eq!(millis(&timeouts), [550, 1_000, 400]);
        timeouts.observe(Duration::from_millis(300));
        timeouts.observe(Duration::from_millis(200));
        assert_eq!(millis(&timeouts), [1_200; 3]);
        timeouts.back_off();
        assert_eq!(millis(&timeouts), [2_400; 3]);
        timeouts.observe(Duration::from_secs(3_600));
        assert_eq!(millis(&timeouts), [4_000; 3]);
        tokio::time::advance(HALF_LIFE).await;
        assert_eq!(millis(&timeouts), [2_000; 3]);
        tokio::time::advance(HALF_LIFE * 3).await;
        assert_eq!(millis(&timeouts), [550, 1_000, 400]);
    }
}
