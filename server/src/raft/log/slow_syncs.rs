//! Rate-limited warnings about slow fsyncs.

use std::io;
use std::time::{Duration, Instant};

use lictor_runtime::fs::File;

/// From here on, fsync dominates write latency and raises the election timeout.
const SLOW: Duration = Duration::from_millis(100);
/// The minimum interval between warnings.
const WARNING_INTERVAL: Duration = Duration::from_secs(30);

/// The slow fsyncs since the last warning.
#[derive(Default)]
pub(super) struct SlowSyncs {
    count: u64,
    slowest: Duration,
    warned: Option<Instant>,
}

impl SlowSyncs {
    /// Fsyncs `file`, and warns if that is slow.
    pub(super) fn sync(&mut self, file: &dyn File) -> io::Result<()> {
        let begun = Instant::now();
        file.sync_data()?;
        if let Some((count, slowest)) = self.record(begun, begun.elapsed()) {
            tracing::warn!(count, ?slowest, "slow fsync of the Raft log; every write waits for this disk");
        }
        Ok(())
    }

    /// Returns the number of slow fsyncs and the slowest one, if a warning is due.
    fn record(&mut self, now: Instant, took: Duration) -> Option<(u64, Duration)> {
        if took < SLOW {
            return None;
        }
        (self.count, self.slowest) = (self.count + 1, self.slowest.max(took));
        if self.warned.is_some_and(|warned| now < warned + WARNING_INTERVAL) {
            return None;
        }
        self.warned = Some(now);
        Some((std::mem::take(&mut self.count), std::mem::take(&mut self.slowest)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_slow_fsync_is_reported_at_once_and_later_ones_in_summaries() {
        let (mut syncs, begun, millis) = (SlowSyncs::default(), Instant::now(), Duration::from_millis);
        let reports = [(0, 99), (1, 150), (2, 900), (30, 120), (31, 200), (90, 5)]
            .map(|(second, took)| syncs.record(begun + Duration::from_secs(second), millis(took)));
        assert_eq!(reports, [None, Some((1, millis(150))), None, None, Some((3, millis(900))), None]);
    }
}
