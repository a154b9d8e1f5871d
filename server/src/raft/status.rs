//! This server's Raft status: its role, the leader, and replication progress.

use std::collections::BTreeMap;
use std::time::Duration;

use lictor_runtime::metrics::Counter;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{Instant as _, Raft, RaftMetrics, ServerState};
use tokio::sync::watch;

use super::log::Log;
use super::serve::Reverted;
use super::state_machine::Applier;
use super::types::{LogId, Payload, Server, ServerId, Types};
use super::{Consensus, batch, codec};

/// How many entries to search for the oldest proposal. The first entries may hold none.
const OLDEST_WITHIN: u64 = 64;
/// The read size of that search.
const OLDEST_BYTES: usize = 1 << 20;

/// The current leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Leader {
    /// Its identity.
    pub id: ServerId,
    /// Its node name.
    pub name: String,
    /// Its RPC address, as `host:port`.
    pub address: String,
}

impl Leader {
    pub(super) fn of(id: Option<ServerId>, server: Option<Server>) -> Option<Self> {
        let server = server?;
        Some(Self { id: id?, name: server.name, address: server.address })
    }
}

/// A server's Raft role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// It receives the log and does not vote.
    Learner,
    /// It votes and follows.
    Follower,
    /// It is campaigning for votes.
    Candidate,
    /// It is the leader.
    Leader,
}

/// A snapshot of this server's Raft status, for operators and metrics.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// This server's role.
    pub role: Role,
    /// The term.
    pub term: u64,
    /// The index of the last entry of the log.
    pub last_log: u64,
    /// The index up to which the log is known to be committed.
    pub committed: u64,
    /// The index up to which the log is applied.
    pub applied: u64,
    /// The index that the latest snapshot ends with.
    pub snapshot: u64,
    /// The term of that entry.
    pub snapshot_term: u64,
    /// On the leader: how much of the log each other server is known to hold.
    pub matched: BTreeMap<ServerId, u64>,
    /// The term of the last entry of the log.
    pub last_log_term: u64,
    /// On the leader: the term and last contact of each other server.
    pub progress: BTreeMap<ServerId, ServerProgress>,
}

/// What a leader knows of another server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ServerProgress {
    /// The term of the last entry it is known to hold.
    pub term: u64,
    /// The time since its last response.
    pub contact: Option<Duration>,
}

/// Counters of Raft role transitions.
#[derive(Clone, Default)]
pub struct RoleCounters {
    /// The leader.
    pub leader: Counter,
    /// A candidate.
    pub candidate: Counter,
    /// A follower.
    pub follower: Counter,
}

impl RoleCounters {
    fn took(&self, state: ServerState) {
        match state {
            ServerState::Leader => self.leader.increment(),
            ServerState::Candidate => self.candidate.increment(),
            ServerState::Follower => self.follower.increment(),
            ServerState::Learner | ServerState::Shutdown => {}
        }
    }
}

impl Consensus {
    /// The leader as this server knows it.
    pub fn leader(&self) -> watch::Receiver<Option<Leader>> {
        self.inner.leader.clone()
    }

    /// Whether there is a working leader: one with contact within `silence`, or this server with a quorum
    /// acknowledgement within it. Raft reports the last leader until a new one is elected, which never happens without
    /// a quorum. The messages of a leader that reports having none do not count as contact.
    pub fn is_led(&self, silence: Duration) -> bool {
        let leader = self.inner.leader.borrow().as_ref().map(|leader| leader.id);
        match leader {
            None => false,
            Some(leader) if leader == self.inner.id => {
                let metrics = self.inner.metrics.borrow_watched();
                has_quorum_within(leader, &metrics, silence)
            }
            Some(_) => self.inner.links.contact.is_within(silence),
        }
    }

    /// Whether this server believes that it is the leader.
    pub fn is_leader(&self) -> bool {
        self.inner.leader.borrow().as_ref().is_some_and(|leader| leader.id == self.inner.id)
    }

    /// Whether this server stopped because it lost acknowledged entries. Its next start quarantines the log.
    pub fn is_reverted(&self) -> bool {
        self.inner.service.reverted.borrow().as_ref().is_some_and(|it| it.is_marked)
    }

    /// The term that this server is in.
    pub fn term(&self) -> u64 {
        self.inner.metrics.borrow_watched().current_term
    }

    /// The time since the last leader contact; zero on the leader.
    pub fn last_contact(&self) -> Duration {
        if self.is_leader() { Duration::ZERO } else { self.inner.links.contact.age() }
    }

    /// The raft index up to which the log is applied here. It is not the index of the state.
    pub fn applied(&self) -> u64 {
        self.inner.applied.borrow().map_or(0, |applied| applied.index())
    }

    /// The index at which the log begins; none while it is empty.
    pub fn first_index(&self) -> Option<u64> {
        self.inner.log.first_index()
    }

    /// The term of the last entry that the log holds; none while it is empty.
    fn last_log_term(&self) -> Option<u64> {
        let log = &self.inner.log;
        let last = log.last_index()?;
        let (_, body) = log.read(last, last + 1, 1).ok()?.pop()?;
        Some(codec::decode_entry(&body).ok()?.log_id.committed_leader_id().term)
    }

    /// The oldest envelope that the log holds; none if it holds none near its beginning, or that cannot be read.
    pub fn oldest_envelope(&self) -> Option<Vec<u8>> {
        let log = &self.inner.log;
        let first = log.first_index()?;
        let mut at = first;
        while at < first + OLDEST_WITHIN {
            let entries = log.read(at, first + OLDEST_WITHIN, OLDEST_BYTES).ok()?;
            at = entries.last()?.0 + 1;
            for (_, body) in &entries {
                if let Payload::Normal(proposals) = &codec::decode_entry(body).ok()?.payload
                    && let Some(envelope) = batch::split(&proposals.0).as_deref().and_then(<[_]>::first)
                {
                    return Some(envelope.to_vec());
                }
            }
        }
        None
    }

    /// The current Raft status.
    pub fn status(&self) -> Status {
        let metrics = self.inner.metrics.borrow_watched();
        let index = |id: &Option<LogId>| id.map_or(0, |id| id.index());
        let term = |id: &Option<LogId>| id.map_or(0, |id| id.committed_leader_id().term);
        let mut progress: BTreeMap<ServerId, ServerProgress> = BTreeMap::new();
        for (id, matched) in metrics.replication.iter().flatten() {
            progress.entry(*id).or_default().term = term(matched);
        }
        for (id, last_contact) in metrics.heartbeat.iter().flatten() {
            // The library counts from when the request was sent, which would add the round trip to every silence.
            let arrived = self.inner.links.followers.silence(*id).unwrap_or(Duration::MAX);
            progress.entry(*id).or_default().contact = last_contact.as_ref().map(|at| at.elapsed().min(arrived));
        }
        let matched = metrics.replication.iter().flatten().map(|(id, matched)| (*id, index(matched))).collect();
        Status {
            role: match metrics.state {
                ServerState::Leader => Role::Leader,
                ServerState::Candidate => Role::Candidate,
                ServerState::Follower => Role::Follower,
                ServerState::Learner | ServerState::Shutdown => Role::Learner,
            },
            term: metrics.current_term,
            last_log: metrics.last_log_index.unwrap_or(0),
            committed: index(&metrics.local_committed),
            applied: index(&metrics.last_applied),
            snapshot: index(&metrics.snapshot),
            snapshot_term: term(&metrics.snapshot),
            matched,
            last_log_term: self.last_log_term().unwrap_or_else(|| term(&metrics.last_applied)),
            progress,
        }
    }
}

/// Whether a quorum has answered the leader `own` within `limit`.
pub(super) fn has_quorum_within(own: ServerId, metrics: &RaftMetrics<Types>, limit: Duration) -> bool {
    // The library records only other servers' responses. A sole voter is its own quorum.
    let configs = metrics.membership_config.membership().get_joint_config();
    let is_quorum = configs.iter().flatten().all(|voter| *voter == own);
    is_quorum || metrics.last_quorum_acked.as_ref().is_some_and(|at| at.elapsed() < limit)
}

/// Publishes leader changes, and the error if Raft stops for any reason other than a shutdown.
pub(super) async fn watch_leader(
    raft: Raft<Types, Applier>,
    log: Log,
    mut reverted: watch::Receiver<Option<Reverted>>,
    leader: watch::Sender<Option<Leader>>,
    fatal: watch::Sender<Option<String>>,
    roles: RoleCounters,
) {
    let mut metrics = raft.server_metrics();
    let mut log_fatal = log.fatal();
    let mut role = None;
    loop {
        {
            let now = metrics.borrow_watched();
            if role.replace(now.state) != Some(now.state) {
                roles.took(now.state);
            }
            let server = now.current_leader.and_then(|id| now.membership_config.get_node(&id).cloned());
            let next = Leader::of(now.current_leader, server);
            leader.send_if_modified(|known| {
                let changed = *known != next;
                *known = next;
                changed
            });
        }
        let why = tokio::select! {
            biased;
            failed = log_fatal.wait_for(Option::is_some) => match failed {
                Ok(error) => error.as_ref().map(ToString::to_string),
                Err(_) => None,
            },
            found = reverted.wait_for(Option::is_some) => found.ok().and_then(|it| Some(it.as_ref()?.why.clone())),
            changed = metrics.changed() => match changed {
                Ok(()) => continue,
                Err(_) => match &raft.metrics().borrow_watched().running_state {
                    Err(openraft::errors::Fatal::Stopped) => None,
                    Err(error) => Some(error.to_string()),
                    // Raft reports every other end before its task exits.
                    Ok(()) => Some("Raft has panicked".to_owned()),
                },
            },
        };
        leader.send_replace(None);
        fatal.send_replace(why);
        return;
    }
}
