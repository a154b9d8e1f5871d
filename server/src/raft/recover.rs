//! Recovers a cluster from one server's data after a permanent loss of quorum.
//!
//! The server must be stopped. A membership of the survivors is appended to its log in a term that no lost server knew.
//! On startup it needs only their votes, and commits its entire log. Entries that only lost servers had are lost.
//! Acknowledged writes were on a quorum, so the operator should compare all remaining servers when choosing the
//! survivor.
//!
//! Several survivors may each get the same membership. Their new entries then rank as their logs did before, so that
//! the election still prefers the newest log, and the first election needs the vote of that log's holder. A recovery
//! replaces the entries of an earlier one that no leader has followed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use openraft::vote::leader_id_adv::LeaderId;
use thiserror::Error;

use super::log::{Flusher, Log, Progress};
use super::snapshot::SnapshotStore;
use super::types::{Entry, LogId, Payload, Proposals, RaftMembership, Vote};
use super::{DataDirectory, LogError, LogOptions, Member, Membership, Server, ServerId, batch, codec};

/// The approximate read size for scanning the log.
const SCAN_BYTES: usize = 4 << 20;
/// The byte of a recovery's leader ID that differs from that of the recovery which it replaces.
const ATTEMPT_BYTE: usize = 10;

/// Why a recovery failed.
#[derive(Debug, Error)]
pub enum RecoverError {
    /// The log cannot be read or written.
    #[error(transparent)]
    Log(#[from] LogError),
    /// The log cannot be decoded, or the snapshot cannot be read.
    #[error("failed to read the server's Raft data: {0}")]
    Content(#[from] std::io::Error),
    /// There is no cluster to recover.
    #[error("the data directory holds no log of a cluster: a server with an empty directory joins as a new one")]
    Empty,
    /// The new membership is invalid.
    #[error("invalid new membership: {0}")]
    Members(String),
    /// The disk is full.
    #[error("the disk is full: free up space and try again; nothing was changed")]
    Full,
}

/// A summary of a data directory's Raft data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Holding {
    /// The server.
    pub id: ServerId,
    /// Its cluster, if it knows it.
    pub cluster_id: Option<String>,
    /// The term and the index of the last entry.
    pub last: (u64, u64),
    /// The index up to which it knows that the log is committed.
    pub committed: u64,
    /// The term of its vote.
    pub vote_term: u64,
    /// The members as its log says.
    pub members: Membership,
}

/// A stopped server with its log open.
pub struct Survivor {
    log: Log,
    flusher: Flusher,
    /// The last entry that a recovery retains.
    last: LogId,
    /// The members as of `last`.
    former: Membership,
    /// A summary of its Raft data.
    pub holding: Holding,
}

impl Survivor {
    /// Reads a data directory that this process has locked.
    ///
    /// # Errors
    /// The log or the snapshot is damaged, or there is none.
    pub fn of(directory: &DataDirectory) -> Result<Self, RecoverError> {
        let (log, flusher) = Log::open(directory.fs(), &directory.log(), LogOptions::default())?;
        let snapshot = SnapshotStore::open(directory.fs(), directory.snapshots())?.latest()?.map(|(meta, _)| meta);
        let purged =
            log.purged().map(|body| codec::decode_position(&body)).transpose().map_err(std::io::Error::from)?;
        let mut last = snapshot.as_ref().and_then(|meta| meta.last_log_id).max(purged);
        let mut membership = snapshot.map(|meta| meta.last_membership.membership().clone());
        let mut next = purged.map_or(0, |purged| purged.index() + 1);
        let mut before_recovery = None;
        loop {
            let entries = log.read(next, u64::MAX, SCAN_BYTES)?;
            let Some((index, _)) = entries.last() else { break };
            next = index + 1;
            for (_, body) in &entries {
                let entry = codec::decode_entry(body).map_err(std::io::Error::from)?;
                let leader = entry.log_id.leader_id;
                if let Some((previous, members)) = last.zip(membership.as_ref())
                    && is_ranked_successor(leader, previous, directory.server_id())
                {
                    before_recovery = Some((leader, previous, Membership::from(members)));
                }
                last = last.max(Some(entry.log_id));
                if let Payload::Membership(members) = entry.payload {
                    membership = Some(members);
                }
            }
        }
        let (Some(last), Some(membership)) = (last, membership) else { return Err(RecoverError::Empty) };

        // No leader has followed that recovery, so its entries are not committed. Retained, they would make this log
        // outrank a newer one that was recovered only once.
        let (last, former) = match before_recovery {
            Some((leader, previous, members)) if leader == last.leader_id => (previous, members),
            _ => (last, Membership::from(&membership)),
        };

        let vote = log.vote().map(|body| codec::decode_vote(&body)).transpose().map_err(std::io::Error::from)?;
        let committed = log.committed().map(|body| codec::decode_position(&body)).transpose();
        let holding = Holding {
            id: directory.server_id(),
            cluster_id: directory.cluster_id(),
            last: (last.committed_leader_id().term, last.index()),
            committed: committed.map_err(std::io::Error::from)?.map_or(0, |id| id.index()),
            vote_term: vote.map_or(0, |vote| vote.leader_id.term),
            members: (&membership).into(),
        };
        Ok(Self { log, flusher, last, former, holding })
    }

    /// All voters and learners, also those that an unfinished recovery has left out.
    pub(crate) fn known_servers(&self) -> Vec<Member> {
        let mut known: Vec<Member> = Vec::new();

        for members in [&self.holding.members, &self.former] {
            for member in members.voters.iter().chain(&members.learners) {
                if known.iter().all(|other| other.id != member.id) {
                    known.push(member.clone());
                }
            }
        }
        known
    }

    /// Durably appends the new membership, followed by `envelopes`, to the log.
    ///
    /// # Errors
    /// See [`RecoverError`].
    pub fn recover(
        mut self,
        voters: BTreeMap<ServerId, Server>,
        learners: BTreeMap<ServerId, Server>,
        envelopes: &[Vec<u8>],
    ) -> Result<(), RecoverError> {
        if !voters.contains_key(&self.holding.id) && !learners.contains_key(&self.holding.id) {
            return Err(RecoverError::Members(format!("{}, whose log this is, is not among them", self.holding.id)));
        }

        let own = self.holding.id;
        let vote_after = |term: u64| LeaderId { term: self.holding.vote_term.max(term) + 1, node_id: own };
        let (leader, candidate) = if voters.keys().all(|voter| *voter == own) {
            let leader = vote_after(self.holding.last.0);
            (leader, leader)
        } else {
            let leader = ranked_successor(self.last, own, self.holding.vote_term);
            (leader, vote_after(leader.term))
        };

        let config = voter_sets(&self.former, voters.keys().copied().collect());
        let nodes: BTreeMap<ServerId, Server> = voters.into_iter().chain(learners).collect();
        let membership =
            RaftMembership::new(config, nodes).map_err(|error| RecoverError::Members(error.to_string()))?;
        let at = |offset: u64| LogId::new(leader, self.last.index() + offset);
        let mut entries = vec![Entry { log_id: at(1), payload: Payload::Membership(membership) }];
        if !envelopes.is_empty() {
            let joined = batch::join(envelopes.iter().map(Vec::as_slice));
            entries.push(Entry { log_id: at(2), payload: Payload::Normal(Proposals(joined)) });
        }
        let entries = entries.iter().map(|entry| (entry.log_id.index(), codec::encode_entry(entry))).collect();
        let vote = Vote { leader_id: candidate, committed: true };
        self.log.save_vote(codec::encode_vote(&vote), Box::new(|_| {}))?;
        // The new membership may elect a leader that lacks an entry which was final, but not known to be committed.
        if let Some(mark) = self.log.committed()
            && codec::decode_final(&mark).map_err(std::io::Error::from)?.is_some()
        {
            let committed = codec::decode_position(&mark).map_err(std::io::Error::from)?;
            self.log.save_committed(codec::encode_commit_mark(&committed, None))?;
        }
        if self.log.last_index().is_some_and(|last| last > self.last.index()) {
            self.log.truncate(self.last.index() + 1, Box::new(|_| {}))?;
        }
        if self.log.last_index().is_none_or(|last| last < self.last.index()) {
            // The server stopped after receiving a snapshot but before purging the older log.
            self.log.purge(self.last.index(), codec::encode_position(&self.last), Box::new(|_| {}))?;
        }
        let durable = Arc::new(AtomicBool::new(false));
        let is_durable = Arc::clone(&durable);
        let completion = move |outcome: Result<(), LogError>| is_durable.store(outcome.is_ok(), Ordering::Relaxed);
        self.log.append(entries, Box::new(completion))?;
        while !durable.load(Ordering::Relaxed) {
            match self.flusher.step() {
                Progress::Flushed => {}
                Progress::Full => return Err(RecoverError::Full),
                Progress::Idle | Progress::Ended => {
                    let why = self.log.fatal().borrow().as_ref().map_or("it ended".to_owned(), ToString::to_string);
                    return Err(LogError::Poisoned(why).into());
                }
            }
        }
        Ok(())
    }
}

/// The sets of which the first election needs a majority each. Its leader then changes to the last, `voters`.
///
/// A majority of `voters` alone could lack the only survivor that has an acknowledged write.
fn voter_sets(former: &Membership, voters: BTreeSet<ServerId>) -> Vec<BTreeSet<ServerId>> {
    let former_voters = BTreeSet::from_iter(former.voters.iter().map(|member| member.id));

    // A majority of one or two is all of them. And if the voters stay, each majority has every acknowledged write.
    if voters.len() <= 2 || (!former.changing && former_voters == voters) {
        return vec![voters];
    }

    // A server that is missing from `former` counts too, because it may have joined while this one was down.
    let mut sets = Vec::from_iter(voters.iter().map(|voter| BTreeSet::from([*voter])));
    sets.push(voters);
    sets
}

/// The leader ID for the entries that a recovery appends after `last`.
///
/// An election compares logs by the leader ID of their last entries first. With the survivor's own ID in it, a stale log
/// could win, and a survivor that has committed more would reject that leader. So this ID is ordered as `last` is, and
/// only its end distinguishes survivors with equal logs. `vote_term` distinguishes the recoveries of one survivor.
fn ranked_successor(last: LogId, own: ServerId, vote_term: u64) -> LeaderId<u64, ServerId> {
    let mut id = own.0;
    id[..4].copy_from_slice(&last.leader_id.node_id.0[..4]);
    id[4..10].copy_from_slice(&last.index().to_be_bytes()[2..]);
    id[ATTEMPT_BYTE] ^= vote_term.to_le_bytes()[0];

    LeaderId { term: last.leader_id.term + 1, node_id: ServerId(id) }
}

/// Whether `leader` is a [`ranked_successor`] of `last`, with any vote.
fn is_ranked_successor(leader: LeaderId<u64, ServerId>, last: LogId, own: ServerId) -> bool {
    let mut expected = ranked_successor(last, own, 0);
    expected.node_id.0[ATTEMPT_BYTE] = leader.node_id.0[ATTEMPT_BYTE];

    leader == expected
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use lictor_runtime::SeededRng;
    use lictor_runtime::fs::{Crash, MemoryFs};

    use super::*;
    use crate::raft::types::SnapshotMeta;

    #[test]
    fn a_survivor_whose_log_ends_before_its_snapshot_is_recovered() {
        let fs = MemoryFs::new();
        let directory = DataDirectory::open(Arc::new(fs.clone()), Path::new("/data"), &SeededRng::new(1)).unwrap();
        let own = directory.server_id();
        let at = |index| LogId::new(LeaderId { term: 1, node_id: own }, index);
        let (log, mut flusher) = Log::open(directory.fs(), &directory.log(), LogOptions::in_memory()).unwrap();
        let entry = codec::encode_entry(&Entry { log_id: at(0), payload: Payload::Blank });
        log.append(vec![(0, entry)], Box::new(|outcome| outcome.unwrap())).unwrap();
        assert_eq!(flusher.step(), Progress::Flushed);
        let meta = SnapshotMeta { last_log_id: Some(at(500)), ..SnapshotMeta::default() };
        SnapshotStore::open(directory.fs(), directory.snapshots()).unwrap().build(&meta, None, |_| Ok(())).unwrap();

        let voters = BTreeMap::from([(own, Server { name: "s1".into(), address: "s1:8300".into() })]);
        Survivor::of(&directory).unwrap().recover(voters, BTreeMap::new(), &[]).unwrap();
        fs.crash(Crash::DropUnsynced);
        let (log, _) = Log::open(directory.fs(), &directory.log(), LogOptions::in_memory()).unwrap();
        assert_eq!((log.first_index(), log.last_index()), (Some(501), Some(501)));
    }
}
