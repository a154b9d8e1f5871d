//! Log compaction: takes snapshots and purges what they cover, so that the log is bounded in entries and in bytes.
//!
//! The library does the rest: it writes one snapshot at a time, never purges entries that no snapshot covers or that
//! are being sent, and sends a snapshot to followers that need purged entries.
//!
//! Invariants
//! - Only committed entries count against the limit, so compaction can always lift the throttle.
//! - A slow follower delays no purge beyond the limit, and so does not throttle the leader.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use lictor_config::RaftLog;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::Fatal;
use openraft::{AsyncRuntime, Raft, ServerState};
use rand::RngExt;
use tokio::sync::watch;
use tokio::time::Instant;

use super::executor::Executor;
use super::log::{Extent, Log};
use super::network::Links;
use super::snapshot::SnapshotStore;
use super::state_machine::Applier;
use super::throttle::Throttle;
use super::types::{LogId, Types};

/// Interval between checks. They poll, because Raft updates its metrics several times per entry.
pub(super) const TICK: Duration = Duration::from_millis(100);
/// Raft ignores a request for a snapshot while it writes one, so the request is repeated at this interval.
const SNAPSHOT_RETRY: Duration = Duration::from_secs(1);
/// The unit of the limits: the space of the default threshold's entries, at one page each.
const BASE_BYTES: u64 = 64 << 20;
/// A purge costs an fsync, so it waits for this many entries or bytes.
const PURGED_AT_ONCE: Extent = Extent { entries: 256, bytes: 4 << 20 };
/// A snapshot is expected to fit if this much more than the last one's size is free.
const SNAPSHOT_MARGIN: u64 = 1 << 20;

/// The limits of the log in bytes. They grow with the state, so that a snapshot never costs much more than the writes
/// that caused it. `docs/reference/limits.md` derives the disk use from them.
#[derive(Debug, PartialEq)]
struct Limits {
    /// The most that a start should replay.
    replayed: u64,
    /// The most disk space for entries that no snapshot covers.
    uncovered: u64,
    /// The disk space of the newest entries, which stay for followers that lag.
    retained: u64,
    /// A follower that lags by more gets a snapshot, even if it is receiving entries.
    lag: u64,
    /// The disk space at which new entries wait.
    throttled: u64,
}

impl Limits {
    fn new(settings: &RaftLog, snapshot_bytes: u64) -> Self {
        // Settings above their defaults call for a longer log, so they raise the limits in proportion.
        let default = RaftLog::default();
        let scaled = |value: u32, default: u32| BASE_BYTES * u64::from(value.max(default)) / u64::from(default);
        let between_snapshots = scaled(settings.snapshot_threshold, default.snapshot_threshold);
        let retained = scaled(settings.trailing_logs, default.trailing_logs).max(2 * snapshot_bytes);

        Self {
            replayed: (between_snapshots / 4).max(snapshot_bytes / 2),
            uncovered: between_snapshots.max(snapshot_bytes / 2),
            retained,
            lag: retained + BASE_BYTES / 2,
            throttled: retained + between_snapshots,
        }
    }
}

/// The state at one tick. Each index is the one after the last such entry.
struct Observed {
    committed: u64,
    applied: u64,
    /// The end of the latest snapshot.
    covered: u64,
    limits: Limits,
    /// Whether the next segment and the next snapshot may not both fit.
    is_short_of_space: bool,
    may_snapshot_fit: bool,
    /// Whether the next segment will fit only once an old one is purged.
    awaits_space: bool,
    is_leader: bool,
}

/// The compaction task.
pub(super) struct Compactor {
    pub raft: Raft<Types, Applier>,
    pub log: Log,
    pub segment_bytes: u64,
    pub snapshots: SnapshotStore,
    pub links: Arc<Links>,
    pub throttle: Throttle,
    pub settings: watch::Receiver<RaftLog>,
}

impl Compactor {
    /// Runs until Raft stops.
    pub(super) async fn run(self) {
        let mut schedule = Schedule::new(*self.settings.borrow());
        while self.tick(&mut schedule).await.is_ok() {
            tokio::time::sleep(TICK).await;
        }
    }

    async fn tick(&self, schedule: &mut Schedule) -> Result<(), Fatal<Types>> {
        schedule.reload(*self.settings.borrow());
        let observed = self.observe(&schedule.settings);
        self.renew_throttle(&observed, schedule);

        let resumes_purge = self.is_purge_stranded(&observed, schedule)
            && (observed.covered..observed.applied).contains(&schedule.purged);
        let is_due =
            schedule.has_reached_threshold(&observed) || self.is_snapshot_due_by_size(&observed) || resumes_purge;
        if is_due && schedule.may_request_snapshot(observed.covered) {
            self.raft.trigger().snapshot().await?;
        }

        if let Some(end) = self.purge_end(&observed, schedule) {
            schedule.purged = end;
            self.raft.trigger().purge_log(end - 1).await?;
        }

        let lag = if observed.is_short_of_space { self.segment_bytes / 4 } else { observed.limits.lag };
        let replicated_from = schedule.purged.min(self.log.start_of_newest(lag));
        self.links.replicated_from.store(replicated_from, Ordering::Relaxed);
        Ok(())
    }

    fn observe(&self, settings: &RaftLog) -> Observed {
        let snapshot_bytes = self.snapshots.gauges.latest_bytes.load(Ordering::Relaxed);
        let free_bytes = self.snapshots.free_bytes();
        let lacks = |bytes: u64| free_bytes.is_some_and(|free| free < bytes);
        let may_snapshot_fit = !lacks(snapshot_bytes + SNAPSHOT_MARGIN);
        let can_free_space = may_snapshot_fit
            && !self.snapshots.gauges.has_failed.load(Ordering::Relaxed)
            && self.log.end_of_oldest_segment().is_some();

        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let after = |last: Option<LogId>| last.map_or(0, |last| last.index() + 1);

        Observed {
            committed: after(metrics.local_committed),
            applied: after(metrics.last_applied),
            covered: after(metrics.snapshot),
            limits: Limits::new(settings, snapshot_bytes),
            is_short_of_space: self.log.is_full() || lacks(self.segment_bytes + 2 * snapshot_bytes),
            may_snapshot_fit,
            awaits_space: can_free_space && lacks(self.segment_bytes),
            is_leader: metrics.state == ServerState::Leader,
        }
    }

    fn renew_throttle(&self, observed: &Observed, schedule: &mut Schedule) {
        let snapshot_progress = self.snapshots.gauges.written_bytes.swap(0, Ordering::Relaxed);
        let is_full = self.log.is_full();
        // Votes and purge marks would queue behind an entry that does not fit, so the segment's end is theirs.
        let left_in_segment = self.log.unused_bytes().saturating_sub(self.segment_bytes / 4);

        if is_full || observed.awaits_space {
            self.throttle.renew(left_in_segment, 0);
        } else {
            let used = self.log.extent(0, observed.committed).disk_bytes();
            // A large snapshot takes longer than a write may wait, so writes go on at its pace.
            self.throttle.renew(observed.limits.throttled.saturating_sub(used), snapshot_progress);
        }

        let is_blocked = is_full && left_in_segment == 0;
        if is_blocked && !schedule.is_blocked {
            tracing::error!("the disk is full: Raft log writes are blocked until space is free");
        }
        schedule.is_blocked = is_blocked;
    }

    /// Raft does not resume a purge that it has postponed as the leader. Only a longer purge or a snapshot does.
    fn is_purge_stranded(&self, observed: &Observed, schedule: &Schedule) -> bool {
        !observed.is_leader && self.log.first_index().is_some_and(|first| first < schedule.purged)
    }

    fn is_snapshot_due_by_size(&self, observed: &Observed) -> bool {
        let uncovered = self.log.extent(observed.covered, observed.applied);
        let would_cover = |end: u64| observed.covered < end && end <= observed.applied;

        let is_large =
            uncovered.bytes >= observed.limits.replayed || uncovered.disk_bytes() >= observed.limits.uncovered;
        let was_restored = would_cover(self.snapshots.gauges.replaced_before.load(Ordering::Relaxed));
        let frees_space = observed.is_short_of_space && self.log.end_of_oldest_segment().is_some_and(would_cover);

        if observed.may_snapshot_fit {
            return is_large || was_restored || frees_space;
        }
        // The state may have shrunk, and root can use more space than is reported.
        is_large && !self.log.is_full()
    }

    /// The index before which the log should be purged now.
    fn purge_end(&self, observed: &Observed, schedule: &Schedule) -> Option<u64> {
        let by_count = observed.covered.saturating_sub(schedule.settings.trailing_logs.into());
        let by_size = self.log.start_of_newest(observed.limits.retained);
        let end = by_count.max(by_size).min(observed.covered);

        // Sending a snapshot to a follower is better than a full disk.
        if observed.is_short_of_space
            && let Some(segment_end) = self.log.end_of_oldest_segment()
            && (schedule.purged + 1..=observed.covered).contains(&segment_end)
        {
            return Some(end.max(segment_end));
        }

        if self.is_purge_stranded(observed, schedule) && schedule.purged < observed.covered {
            return Some(end.max(schedule.purged + 1));
        }

        let purgeable = self.log.extent(schedule.purged, end);
        (purgeable.entries >= PURGED_AT_ONCE.entries || purgeable.bytes >= PURGED_AT_ONCE.bytes).then_some(end)
    }
}

/// What the task remembers between ticks.
struct Schedule {
    settings: RaftLog,
    /// When the entries are next compared with the threshold.
    count_at: Instant,
    /// When a snapshot was last requested, and the end of the one that existed then.
    requested: Option<(Instant, u64)>,
    /// The index before which a purge was requested.
    purged: u64,
    /// Whether the full disk has been logged.
    is_blocked: bool,
}

impl Schedule {
    fn new(settings: RaftLog) -> Self {
        Self { settings, count_at: next_count(&settings), requested: None, purged: 0, is_blocked: false }
    }

    fn reload(&mut self, settings: RaftLog) {
        if settings != self.settings {
            self.settings = settings;
            self.count_at = next_count(&settings);
        }
    }

    fn has_reached_threshold(&mut self, observed: &Observed) -> bool {
        if Instant::now() < self.count_at {
            return false;
        }

        self.count_at = next_count(&self.settings);
        observed.applied >= observed.covered + u64::from(self.settings.snapshot_threshold)
    }

    fn may_request_snapshot(&mut self, covered: u64) -> bool {
        let is_pending = self.requested.is_some_and(|(at, before)| before == covered && at.elapsed() < SNAPSHOT_RETRY);
        if !is_pending {
            self.requested = Some((Instant::now(), covered));
        }
        !is_pending
    }
}

/// When to count the entries next: immediately, or after one to two intervals. The jitter keeps servers from
/// snapshotting together, which would slow the entire cluster.
fn next_count(settings: &RaftLog) -> Instant {
    let delay = settings.snapshot_interval.map(|interval| Executor::thread_rng().random_range(interval..=interval * 2));
    Instant::now() + delay.unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_grow_with_the_state_and_with_raised_settings() {
        let mebibytes = |snapshot_threshold, trailing_logs, state: u64| {
            let settings = RaftLog { snapshot_threshold, trailing_logs, snapshot_interval: None };
            let limits = Limits::new(&settings, state << 20);
            [limits.replayed, limits.uncovered, limits.retained, limits.lag, limits.throttled].map(|bytes| bytes >> 20)
        };

        assert_eq!(mebibytes(16_384, 10_000, 1), [16, 64, 64, 96, 128]);
        assert_eq!(mebibytes(16, 0, 1), [16, 64, 64, 96, 128]);
        assert_eq!(mebibytes(16_384, 10_000, 1000), [500, 500, 2000, 2032, 2064]);
        assert_eq!(mebibytes(32_768, 100_000, 1), [32, 128, 640, 672, 768]);
    }
}
