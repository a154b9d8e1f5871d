//! The state store's clock. It advances with the machine's monotonic clock and ignores wall-clock jumps.
//!
//! Every server tracks it from the commands that it applies, so a new leader continues where the previous one stopped.
//! It does not advance while no server is running.

use lictor_types::Timestamp;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The state store's time, extrapolated between commands.
pub struct MonotonicTime {
    origin: Instant,
    offsets: Mutex<Offsets>,
}

/// Estimates of the state store's time at `origin`, in milliseconds.
#[derive(Default)]
struct Offsets {
    /// From the last applied command. Timestamps arrive late, so this never overestimates.
    applied: Option<i64>,
    /// The last term that this server led, and the offset that it stamps with. Its own timestamps come back late and
    /// must not slow it down. Offsets of earlier terms are ignored, because an intervening leader may have been behind.
    leadership: Option<(u64, i64)>,
}

impl Default for MonotonicTime {
    fn default() -> Self {
        Self { origin: Instant::now(), offsets: Mutex::default() }
    }
}

impl MonotonicTime {
    /// Records the state store's time after a command is applied.
    pub(crate) fn observe(&self, stamp: Timestamp) {
        // Round the offset down, or every leader change would gain a fraction of a millisecond.
        let elapsed = self.origin.elapsed().as_micros().div_ceil(1000) as i64;
        self.offsets.lock().applied = Some(stamp.0 as i64 - elapsed);
    }

    /// The timestamp for a command proposed now by the leader of `term`. The very first one is the wall-clock time.
    pub(crate) fn now(&self, wall: Timestamp, term: u64) -> Timestamp {
        let elapsed = self.origin.elapsed().as_millis() as i64;
        let mut offsets = self.offsets.lock();
        let begin = match (offsets.leadership, offsets.applied) {
            // The applied time can exceed the leader's own only after a restore.
            (Some((its, begin)), applied) if its == term => applied.map_or(begin, |applied| begin.max(applied)),
            (_, Some(applied)) => applied,
            (_, None) => wall.0 as i64 - elapsed,
        };
        offsets.leadership = Some((term, begin));
        Timestamp((begin + elapsed).max(0) as u64)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn time_advances_and_ignores_wall_clock_jumps() {
        let (leader, follower) = (MonotonicTime::default(), MonotonicTime::default());
        assert_eq!(leader.now(Timestamp(5_000), 1), Timestamp(5_000));
        advance(Duration::from_secs(1)).await;
        let stamp = leader.now(Timestamp(9_000_000), 1);
        assert_eq!(stamp, Timestamp(6_000), "the wall clock jumped");
        advance(Duration::from_millis(20)).await;
        follower.observe(stamp);
        leader.observe(stamp);
        assert_eq!(leader.now(Timestamp(1), 1), Timestamp(6_020), "its own stamp came back late");
        advance(Duration::from_secs(3600)).await;
        assert_eq!(follower.now(Timestamp(1), 2), Timestamp(3_606_000), "it leads now, and its clock is wrong");
    }

    #[tokio::test(start_paused = true)]
    async fn reelected_leader_continues_from_previous_leaders_time() {
        let time = MonotonicTime::default();
        assert_eq!(time.now(Timestamp(60_000), 1), Timestamp(60_000));
        // From a leader that restarted and had fallen behind.
        time.observe(Timestamp(20_000));
        advance(Duration::from_secs(1)).await;
        assert_eq!(time.now(Timestamp(61_000), 3), Timestamp(21_000), "or its lock-delays were over at once");
    }
}
