//! Tracks when the agent last ran, so that a restored check status is trusted no longer than the check's TTL or
//! interval.
//!
//! While it has checks, the agent records a periodic heartbeat in the host's memory, so an idle agent writes nothing to
//! disk. A host crash loses the heartbeat, but it also stops the checked services. A clean shutdown persists the time,
//! because a restarted container does not see the same memory.

use std::sync::Arc;
use std::time::Duration;

use lictor_config::CheckDefinition;
use lictor_runtime::Clock;

use super::Local;
use super::journal::JournalStore;

/// Interval between heartbeats.
const NOTE_INTERVAL: Duration = Duration::from_secs(10);

/// Returns a lower bound on the downtime between `alive` and `now`, both in milliseconds since the epoch. The agent may
/// have run until the next heartbeat was due. An unknown downtime is treated as infinite.
pub(super) fn away(alive: Option<u64>, now: u64) -> Duration {
    // The clock has been set back.
    let alive = alive.filter(|alive| Duration::from_millis(alive.saturating_sub(now)) <= NOTE_INTERVAL);
    alive.map_or(Duration::MAX, |alive| Duration::from_millis(now.saturating_sub(alive)).saturating_sub(NOTE_INTERVAL))
}

/// Whether the check was due for a renewal or run during the downtime `away`. A check without a TTL or interval never
/// goes stale.
pub(super) fn outlasts(away: Duration, check: &CheckDefinition) -> bool {
    let time = [check.ttl, check.interval].into_iter().flatten().find(|time| !time.is_zero());
    time.is_some_and(|time| away >= time)
}

/// Records heartbeats until the agent stops, then persists the stop time.
pub(super) async fn note(local: Arc<Local>, store: JournalStore, clock: Arc<dyn Clock>) {
    let mut changes = local.changed();
    let has_checks = || !local.state.lock().checks.is_empty();
    while !local.tasks.is_stopping() {
        if store.take_lost_status() {
            local.keep_all_statuses().await;
        }

        let is_watched = has_checks();
        if is_watched && let Err(error) = store.note_alive(clock.unix_millis()) {
            tracing::debug!(%error, "failed to record the heartbeat; downtime will be unknown after a crash");
        }
        tokio::select! {
            () = local.tasks.stopping() => {}
            () = tokio::time::sleep(NOTE_INTERVAL), if is_watched => {}
            // The sender lives in `local`, so this never fails.
            _ = changes.changed(), if !is_watched => {}
        }
    }
    if has_checks() {
        let now = clock.unix_millis();
        let marked = tokio::task::spawn_blocking(move || store.mark_stopped(now)).await;
        if let Ok(Err(error)) = marked {
            tracing::warn!(%error, "failed to persist the shutdown time in the data directory");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn downtime_is_unknown_after_the_clock_was_set_back() {
        assert_eq!(away(Some(400_000), 100_000), Duration::MAX);
        assert_eq!(away(Some(100_000), 400_000), Duration::from_secs(290));
    }
}
