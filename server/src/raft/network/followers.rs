//! What a leader has heard from each follower: its last response, and the entries that it acknowledged.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::raft::types::{LogId, ServerId, Vote};

/// The followers of this server's latest leadership.
#[derive(Default)]
pub(in crate::raft) struct Followers(Mutex<State>);

#[derive(Default)]
struct State {
    leadership: Option<Vote>,
    followers: BTreeMap<ServerId, Follower>,
}

#[derive(Default)]
struct Follower {
    /// The last entry that it reported as durable.
    acknowledged: Option<LogId>,
    responded: Option<Instant>,
    is_failing: bool,
    is_disk_full: bool,
}

impl Followers {
    /// Whether `id` has reported the entry `previous` as durable to this leadership. It can then lack that entry only
    /// if its disk went back in time.
    pub(super) fn has_acknowledged(&self, leadership: Vote, id: ServerId, previous: Option<LogId>) -> bool {
        let mut state = self.0.lock();
        if state.leadership.is_none_or(|known| known.leader_id < leadership.leader_id) {
            *state = State { leadership: Some(leadership), followers: BTreeMap::new() };
        }
        let follower = state.followers.get(&id).filter(|_| state.leadership == Some(leadership));
        previous.is_some() && follower.is_some_and(|follower| previous <= follower.acknowledged)
    }

    /// Records a response, with the last entry that it confirms.
    pub(super) fn responded(&self, leadership: Option<Vote>, id: ServerId, address: &str, durable: Option<LogId>) {
        let mut state = self.0.lock();
        if state.leadership != leadership {
            return;
        }
        let follower = state.followers.entry(id).or_default();
        follower.acknowledged = follower.acknowledged.max(durable);
        follower.responded = Some(Instant::now());
        if std::mem::take(&mut follower.is_failing) {
            tracing::info!(server = %id, address, "Raft peer is responding again");
        }
    }

    pub(super) fn set_disk_full(&self, id: ServerId, is_disk_full: bool) {
        self.0.lock().followers.entry(id).or_default().is_disk_full = is_disk_full;
    }

    /// Whether the last response of `id` reported a full disk.
    pub(in crate::raft) fn is_disk_full(&self, id: ServerId) -> bool {
        self.0.lock().followers.get(&id).is_some_and(|follower| follower.is_disk_full)
    }

    /// Logs the first failure of a series.
    pub(super) fn failed(&self, id: ServerId, address: &str, error: &dyn Display) {
        if !std::mem::replace(&mut self.0.lock().followers.entry(id).or_default().is_failing, true) {
            tracing::warn!(server = %id, address, %error, "failed to contact a Raft peer; retrying");
        }
    }

    /// The time since the last response of `id` arrived.
    pub(in crate::raft) fn silence(&self, id: ServerId) -> Option<Duration> {
        self.0.lock().followers.get(&id)?.responded.map(|at| at.elapsed())
    }
}
