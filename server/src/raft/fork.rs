//! Detects a leader of this cluster's ID whose log has forked from what this server has committed.
//!
//! A server that starts from an old copy of its data directory can lead a second cluster, which may gain voters. Raft
//! takes every committed entry for one that its leader has too, and would append that leader's entries on top of them.
//!
//! A leader introduces itself with the history of its log, which must contain this server's last final entry. One of a
//! release before 0.7.0 does not, so only the entry IDs in its requests can show a fork.
//!
//! Invariants
//! - A true leader is never rejected: one whose vote is not below this server's has every final entry.
//! - Once a leader has shown a fork, all its requests fail. Its heartbeats alone would make this server follow it.
//! - A history is compared only until its leader is accepted. It lacks the entries that the leader has sent since.

use openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;

use super::codec;
use super::history::History;
use super::log::Log;
use super::settings::Drive;
use super::state_machine::blocking;
use super::types::{LogId, Types, Vote};

/// What the leader of a fork gets for each request.
const REJECTION: &str = "this leader's log contradicts entries that the server has committed: if the leader runs from an \
    old copy of its data directory, or has joined such a server, restart it with an empty one and with retry_join. If it was \
    the only voter, recover from the server that rejects it, or empty that server to give up its later writes";

/// The sender of entries or of a snapshot.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Leadership {
    pub vote: Vote,
    /// From the stream's introduction, if it had one.
    pub run: Option<u64>,
}

/// Why a leader's request fails.
#[derive(Debug, thiserror::Error)]
pub(super) enum Rejection {
    #[error("{REJECTION}")]
    Forked,
    #[error("a later leader has contacted the server")]
    Superseded,
}

/// The results of the latest comparisons.
#[derive(Default)]
pub(super) struct Forks(Mutex<Compared>);

#[derive(Default)]
struct Compared {
    accepted: Option<Leadership>,
    rejected: Option<Leadership>,
}

/// This server's vote, and how far its log is settled.
#[derive(Clone, Copy)]
pub(super) struct Position {
    pub vote: Vote,
    pub committed: Option<LogId>,
    /// At least `committed`. The log may not have this entry yet, and still hold a deposed leader's before it.
    pub last_final: Option<LogId>,
}

impl Position {
    /// A deposed leader may have entries that were never committed. Raft rejects it for its vote.
    pub(super) fn has_deposed(&self, leader: Leadership) -> bool {
        leader.vote.leader_id < self.vote.leader_id
    }
}

impl Forks {
    /// Compares the history of `leader`, if it has sent one, with this server's.
    pub(super) fn check_history(
        &self,
        leader: Leadership,
        theirs: Option<&History>,
        own: Position,
        ours: impl FnOnce() -> History,
    ) -> Result<(), Rejection> {
        let mut compared = self.0.lock();
        if compared.rejected == Some(leader) {
            return Err(Rejection::Forked);
        }
        if compared.accepted == Some(leader) || own.has_deposed(leader) {
            return Ok(());
        }
        let Some(theirs) = theirs else { return Ok(()) };

        // Raft has yet to store the vote of the accepted leader.
        if compared.accepted.is_some_and(|accepted| accepted.vote.leader_id > leader.vote.leader_id) {
            return Err(Rejection::Superseded);
        }

        // Only an entry that this log has shows a fork under equal IDs, and the final one may not have arrived.
        let ours = ours();
        for entry in [own.committed, own.last_final].into_iter().flatten() {
            if theirs.lacks(entry, &ours) {
                return Err(compared.reject(leader, entry));
            }
        }

        compared.accepted = Some(leader);
        Ok(())
    }

    /// Compares the entry IDs in a request of `leader` with this server's log.
    pub(super) async fn check_entries(
        &self,
        leader: Leadership,
        request: &AppendEntriesRequest<Types>,
        committed: Option<LogId>,
        log: &Log,
        drive: Drive,
    ) -> Result<(), Rejection> {
        let Some(committed) = committed else { return Ok(()) };

        let entries = [request.entries.first(), request.entries.last()].map(|entry| Some(entry?.log_id));
        for id in [request.prev_log_id, request.leader_commit].into_iter().chain(entries).flatten() {
            if is_out_of_order(id, committed) || differs_from_log(id, committed, log, drive).await {
                return Err(self.0.lock().reject(leader, committed));
            }
        }
        Ok(())
    }
}

impl Compared {
    fn reject(&mut self, leader: Leadership, committed: LogId) -> Rejection {
        tracing::error!(leader = %leader.vote, %committed, "rejected a Raft leader: {REJECTION}");
        self.rejected = Some(leader);

        // Raft may never get this leader's vote, and the true leader would then stay superseded.
        if self.accepted == Some(leader) {
            self.accepted = None;
        }
        Rejection::Forked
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
    use crate::raft::types::{Entry, Payload};

    /// The history of the copy starts too late to show its fork, and its first request fails before Raft has its vote.
    #[test]
    fn rejected_leader_does_not_supersede_the_true_one() {
        let leader = |term| Leadership { vote: Vote::new_committed(term, ServerId([1; 16])), run: Some(term) };
        let history = |leader: Leadership, index| {
            let mut history = History::default();
            history.append(&Entry { log_id: LogId::new(leader.vote.leader_id, index), payload: Payload::Blank });
            history
        };
        let (original, copy) = (leader(5), leader(9));
        let committed = LogId::new(original.vote.leader_id, 100);
        let own = Position { vote: original.vote, committed: Some(committed), last_final: Some(committed) };
        let ours = || history(original, 100);

        let forks = Forks::default();
        forks.check_history(copy, Some(&history(copy, 200)), own, ours).unwrap();
        forks.0.lock().reject(copy, committed);

        forks.check_history(original, Some(&ours()), own, ours).unwrap();
        forks.check_history(copy, Some(&history(copy, 200)), own, ours).unwrap_err();
    }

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
