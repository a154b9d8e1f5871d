//! Detects a leader of this cluster's ID whose log has forked from what this server has committed.
//!
//! A server that starts from an old copy of its data directory can lead a second cluster, which may gain voters. Raft
//! takes every committed entry for one that its leader has too, and would append that leader's entries on top of them.
//!
//! Invariants
//! - A true leader is never rejected: one whose vote is not below this server's has every committed entry.
//! - Once a leader has shown a fork, all its requests fail. Its heartbeats alone would make this server follow it.

use openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;

use super::codec;
use super::log::Log;
use super::settings::Drive;
use super::state_machine::blocking;
use super::types::{LogId, Types, Vote};

/// What the leader of a fork gets for each request.
pub(super) const REJECTION: &str = "this leader's log contradicts entries that the server has committed: if the leader \
    runs from an old copy of its data directory, or has joined such a server, restart it with an empty one and with retry_join";

/// The latest leader that has shown a fork.
#[derive(Default)]
pub(super) struct Forks(Mutex<Option<Vote>>);

/// This server's vote and its last committed entry, as of one moment.
pub(super) struct Position {
    pub vote: Vote,
    pub committed: Option<LogId>,
}

impl Forks {
    pub(super) fn is_known(&self, leader: &Vote) -> bool {
        self.0.lock().as_ref() == Some(leader)
    }

    /// Whether the sender of `request` has a forked log.
    pub(super) async fn detect(
        &self,
        request: &AppendEntriesRequest<Types>,
        own: Position,
        log: &Log,
        drive: Drive,
    ) -> bool {
        if self.is_known(&request.vote) {
            return true;
        }
        // A deposed leader may have entries that were never committed. Raft rejects it for its vote.
        let Some(committed) = own.committed.filter(|_| request.vote.leader_id >= own.vote.leader_id) else {
            return false;
        };

        let entries = [request.entries.first(), request.entries.last()].map(|entry| Some(entry?.log_id));
        for id in [request.prev_log_id, request.leader_commit].into_iter().chain(entries).flatten() {
            if is_out_of_order(id, committed) || differs_from_log(id, committed, log, drive).await {
                tracing::error!(leader = %request.vote, entry = %id, %committed, "rejected a Raft leader: {REJECTION}");
                *self.0.lock() = Some(request.vote);
                return true;
            }
        }
        false
    }
}

/// Whether the two cannot be in one log, in which a later entry never has an earlier leader.
fn is_out_of_order(id: LogId, committed: LogId) -> bool {
    (id.index <= committed.index && id.leader_id > committed.leader_id)
        || (id.index >= committed.index && id.leader_id < committed.leader_id)
}

/// Whether the log has another entry than `id` at a committed index. An entry that is purged proves nothing.
async fn differs_from_log(id: LogId, committed: LogId, log: &Log, drive: Drive) -> bool {
    // Only the first requests of a new leader need the read.
    if id.index > committed.index || id.leader_id == committed.leader_id {
        return false;
    }

    let log = log.clone();
    let records = blocking(drive, move || Ok(log.read(id.index, id.index + 1, usize::MAX)?)).await;
    let stored = records.ok().and_then(|records| codec::decode_entry(&records.first()?.1).ok());

    stored.is_some_and(|entry| entry.log_id.index == id.index && entry.log_id != id)
}

#[cfg(test)]
mod tests {
    use openraft::vote::leader_id_adv::LeaderId;

    use super::*;
    use crate::raft::ServerId;

    #[test]
    fn entry_is_out_of_order_if_its_index_and_its_term_point_in_opposite_directions() {
        let id = |term, index| LogId::new(LeaderId { term, node_id: ServerId([1; 16]) }, index);
        let committed = id(5, 100);

        for (term, index) in [(4, 99), (5, 99), (5, 100), (5, 101), (6, 101)] {
            assert!(!is_out_of_order(id(term, index), committed), "{term}, {index}");
        }
        for (term, index) in [(6, 99), (6, 100), (4, 100), (4, 101)] {
            assert!(is_out_of_order(id(term, index), committed), "{term}, {index}");
        }
    }
}
