//! Hashes the state at a position in the Raft log, so that running servers can detect divergence.
//!
//! The leader appends [`lictor_types::Command::StateCompare`]. Each server that applies it takes a cheap clone of the
//! state and hashes it off the apply path. The leader then collects the hashes ([`crate::leader::state_hash`]). The
//! marker must be a log position, not a time or a state index: between two commands, a retried request can advance the
//! leader's time, which is part of the state.
//!
//! Invariants
//! - Applying never waits for a hash: a newer state replaces one that is still queued.
//! - A retried marker takes no index and is not hashed.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use lictor_state::Store;
use lictor_types::Index;
use lictor_types::rpc::{Report, StateHash};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout};

use crate::datacenter::ServerDatacenter;
use crate::raft::Drive;

/// The number of hashes retained. The leader requests the latest, but a delayed request may be for an earlier one.
const RETAINED: usize = 8;
/// How long to wait for a server that is lagging or still hashing.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// How often the leader compares state hashes.
#[derive(Clone, Copy, Debug)]
pub struct StateHashSettings {
    /// After so many entries of the log.
    pub entries: u64,
    /// After this long, if anything has changed.
    pub interval: Duration,
}

impl Default for StateHashSettings {
    fn default() -> Self {
        Self { entries: 1_000, interval: Duration::from_secs(60) }
    }
}

/// Recent hashes, by index.
#[derive(Default)]
struct HashHistory {
    hashes: VecDeque<(Index, u32)>,
    took: Duration,
}

/// Hashes this server's state in the background. Only the state machine submits states.
#[derive(Default)]
pub struct StateHasher {
    waiting: Mutex<Option<(Index, Store)>>,
    arrived: Notify,
    history: watch::Sender<HashHistory>,
}

impl StateHasher {
    /// Queues the state at a marker for hashing.
    pub(crate) fn look(&self, store: &Store) {
        let replaced = self.waiting.lock().replace((store.index(), store.clone()));
        drop(replaced);
        self.arrived.notify_one();
    }

    /// Hashes queued states one at a time until dropped.
    pub(crate) async fn hash(self: Arc<Self>, drive: Drive) {
        loop {
            self.arrived.notified().await;
            let waiting = self.waiting.lock().take();
            let Some((index, store)) = waiting else { continue };
            let begin = Instant::now();
            // Drop the state on the hashing thread, because freeing it also takes time.
            let hashed = match drive {
                Drive::Tasks => Ok(store.hash()),
                Drive::Threads => tokio::task::spawn_blocking(move || store.hash()).await,
            };
            let Ok(hash) = hashed else { return };
            self.history.send_modify(|history| {
                history.took = begin.elapsed();
                history.hashes.push_back((index, hash));
                if history.hashes.len() > RETAINED {
                    history.hashes.pop_front();
                }
            });
        }
    }

    /// Waits for the hash at the marker with this index. Returns `None` if it was skipped or `limit` elapses.
    pub(crate) async fn of(&self, index: Index, limit: Duration) -> Option<u32> {
        let mut history = self.history.subscribe();
        let reached = history.wait_for(|history| history.hashes.back().is_some_and(|(newest, _)| *newest >= index));
        let history = timeout(limit, reached).await.ok()?.ok()?;
        history.hashes.iter().find(|(its, _)| *its == index).map(|(_, hash)| *hash)
    }

    /// How long the newest hash took.
    pub(crate) fn took(&self) -> Duration {
        self.history.borrow().took
    }
}

impl ServerDatacenter {
    /// Returns this server's hash to the leader, and logs a mismatch locally too.
    pub(crate) async fn compare_state(&self, request: &StateHash) -> Report {
        let limit = Duration::from_millis(request.wait_millis).min(RESPONSE_TIMEOUT);
        let own = self.hasher.of(request.index, limit).await;
        if let Some(own) = own.filter(|own| *own != request.hash) {
            self.server_metrics.states_differed.increment();
            tracing::error!(
                index = request.index.0,
                leader = request.leader,
                "the state of this server differs from the leader's: {own:08x} here, {:08x} there. Either can be \
                 the faulty one: empty no data directory unless the leader's log says so",
                request.hash
            );
        }
        Report::StateHash(own)
    }
}

#[cfg(test)]
mod tests {
    use lictor_types::{Command, Envelope, Timestamp};

    use super::*;

    fn marked(number: u8) -> Store {
        let mut store = Store::new();
        for id in 0..number {
            let leader_time = Timestamp(u64::from(id));
            store.apply(&Envelope { request_id: [id; 16], leader_time, command: Command::StateCompare, ahead: None });
        }
        store
    }

    #[tokio::test(start_paused = true)]
    async fn latest_state_is_hashed_and_skipped_marker_has_no_hash() {
        let hasher = Arc::new(StateHasher::default());
        let (one, two) = (marked(1), marked(2));
        hasher.look(&one);
        hasher.look(&two);
        let hashing = tokio::time::timeout(Duration::from_secs(1), Arc::clone(&hasher).hash(Drive::Tasks));
        assert!(hashing.await.is_err(), "it never ends by itself");
        assert_eq!(hasher.of(two.index(), Duration::from_secs(1)).await, Some(two.hash()));
        assert_eq!(hasher.of(one.index(), Duration::from_secs(1)).await, None);
        assert_eq!(hasher.of(two.index().next(), Duration::from_secs(1)).await, None, "not there in time");
    }
}
