//! Raft membership: voters, learners and leadership transfer.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;

use openraft::ChangeMembers;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, InitializeError as RaftInitializeError, RaftError};
use openraft::raft::ClientWriteResponse;
use tokio::time::{Instant, timeout};

use super::types::{RaftMembership, Server, ServerId, Types};
use super::{Consensus, DataDirectory, InitializeError, Leader, MembershipError};

/// A server and what raft knows of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// Its identity.
    pub id: ServerId,
    /// Its name and address.
    pub server: Server,
}

/// The members as this server knows them; a change may not be committed yet.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Membership {
    /// The voters.
    pub voters: Vec<Member>,
    /// The servers that receive the log without voting.
    pub learners: Vec<Member>,
    /// Whether a joint consensus is in progress, which needs a quorum of both voter sets.
    pub changing: bool,
}

impl From<&RaftMembership> for Membership {
    fn from(stored: &RaftMembership) -> Self {
        let voters: BTreeSet<ServerId> = stored.voter_ids().collect();
        let mut membership = Self { changing: stored.get_joint_config().len() > 1, ..Self::default() };
        for (id, server) in stored.nodes() {
            let list = if voters.contains(id) { &mut membership.voters } else { &mut membership.learners };
            list.push(Member { id: *id, server: server.clone() });
        }
        membership
    }
}

/// What happens to demoted voters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FormerVoters {
    /// They become learners.
    Learn,
    /// They are removed from the membership.
    Leave,
}

type Change = Result<ClientWriteResponse<Types>, RaftError<Types, ClientWriteError<Types>>>;

impl Consensus {
    /// Bootstraps a cluster with `members` as voters. Call it exactly once, on one of them.
    ///
    /// # Errors
    /// This server belongs to a cluster already or is not among the members.
    pub async fn initialize(&self, members: BTreeMap<ServerId, Server>) -> Result<(), InitializeError> {
        match self.inner.raft.initialize(members).await {
            Ok(()) => {
                // Requests of other servers are checked against the reported membership, which follows a moment later.
                let wait = self.inner.raft.wait(Some(self.inner.settings.deadline));
                let reported = wait.metrics(|metrics| metrics.membership_config.log_id().is_some(), "membership").await;
                reported.map(drop).map_err(|error| InitializeError::Fatal(error.to_string()))
            }
            Err(RaftError::APIError(RaftInitializeError::NotAllowed(_))) => Err(InitializeError::AlreadyInitialized),
            Err(RaftError::APIError(RaftInitializeError::NotInMembers(_))) => Err(InitializeError::NotAMember),
            Err(error) => Err(InitializeError::Fatal(error.to_string())),
        }
    }

    /// Whether this server has a log, and so belongs to a cluster or belonged to one.
    pub async fn is_initialized(&self) -> bool {
        // If Raft has stopped, report it as initialized so that no caller tries to bootstrap it.
        self.inner.raft.is_initialized().await.unwrap_or(true)
    }

    /// The data directory, which has the cluster id that this server presents to others.
    pub(crate) fn directory(&self) -> &DataDirectory {
        &self.inner.service.directory
    }

    /// The members.
    pub fn membership(&self) -> Membership {
        self.inner.metrics.borrow_watched().membership_config.membership().into()
    }

    /// Whether the membership is still the one with which the cluster was bootstrapped.
    pub(crate) fn has_first_membership(&self) -> bool {
        self.inner.metrics.borrow_watched().membership_config.log_id().is_some_and(|log_id| log_id.index() == 0)
    }

    /// Replaces the servers whose logs are known to continue this server's. It follows them even as only voters.
    pub(crate) fn set_verified_peers(&self, peers: &[ServerId]) {
        self.inner.service.only_voters.set_verified(peers);
    }

    /// Records a server's self-reported address, which is dialed when its Raft address fails.
    pub fn told(&self, id: ServerId, address: &str) {
        self.inner.links.address_overrides.report(id, address);
    }

    /// A server's self-reported address, if it last responded there.
    pub fn found(&self, id: ServerId) -> Option<String> {
        self.inner.links.address_overrides.confirmed(id)
    }

    /// Updates a member's address in the membership.
    ///
    /// # Errors
    /// See [`MembershipError`].
    pub async fn relocate(&self, member: Member) -> Result<(), MembershipError> {
        let nodes = BTreeMap::from([(member.id, member.server)]);
        self.confirmed(self.inner.raft.change_membership(ChangeMembers::SetNodes(nodes), true)).await
    }

    /// Adds a server that receives the log and does not vote. A known one stays as it is.
    ///
    /// # Errors
    /// See [`MembershipError`].
    pub async fn add_learner(&self, id: ServerId, server: Server) -> Result<(), MembershipError> {
        self.confirmed(self.inner.raft.add_learner(id, server, false)).await
    }

    /// Replaces the whole set of voters by joint consensus. Learners among them should have caught up: see
    /// [`super::Status::matched`].
    ///
    /// # Errors
    /// See [`MembershipError`].
    pub async fn change_voters(&self, ids: BTreeSet<ServerId>, others: FormerVoters) -> Result<(), MembershipError> {
        let retain = others == FormerVoters::Learn;
        self.confirmed(self.inner.raft.change_membership(ChangeMembers::ReplaceAllVoters(ids), retain)).await
    }

    /// Completes a change of voters that has stopped in its joint consensus, after a timeout or under another leader.
    /// Voters that the change demotes become learners. Does nothing while a change of this server is in progress.
    ///
    /// # Errors
    /// See [`MembershipError`].
    pub(crate) async fn complete_change(&self) -> Result<(), MembershipError> {
        let Ok(_exclusive) = self.inner.changes.try_write() else { return Ok(()) };
        let stored = self.inner.metrics.borrow_watched().membership_config.clone();
        let [_, .., target] = &stored.membership().get_joint_config()[..] else { return Ok(()) };

        // The library waits for the joint membership's commit, and for that of an entry of this term.
        let change = self.inner.raft.change_membership(ChangeMembers::ReplaceAllVoters(target.clone()), true);
        match self.within_deadline(change).await {
            Ok(()) => tracing::info!(voters = target.len(), "completed an interrupted change of the Raft voters"),
            Err(MembershipError::InProgress) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Removes a server, voter or learner. A leader that removes itself gives its leadership away afterwards. The id
    /// must never join again.
    ///
    /// # Errors
    /// See [`MembershipError`].
    pub async fn remove(&self, id: ServerId) -> Result<(), MembershipError> {
        let members = self.membership();
        let change = if members.voters.iter().any(|voter| voter.id == id) {
            ChangeMembers::RemoveVoters(BTreeSet::from([id]))
        } else if members.learners.iter().any(|learner| learner.id == id) {
            ChangeMembers::RemoveNodes(BTreeSet::from([id]))
        } else {
            return Err(MembershipError::Refused(format!("{id} is not a member")));
        };
        self.confirmed(self.inner.raft.change_membership(change, false)).await
    }

    /// Transfers leadership to `to`, or to the most up-to-date voter, and waits until another server is the leader.
    ///
    /// # Errors
    /// This server is not the leader, `to` is not a voter, there is no other voter, or the transfer timed out.
    pub async fn transfer_leader(&self, to: Option<ServerId>) -> Result<(), MembershipError> {
        let inner = &*self.inner;
        if !self.is_leader() {
            return Err(MembershipError::NotLeader(inner.leader.borrow().clone()));
        }
        let voters: Vec<ServerId> = self.membership().voters.iter().map(|voter| voter.id).collect();
        let to = match to {
            Some(to) if !voters.contains(&to) => return Err(MembershipError::Refused(format!("{to} does not vote"))),
            Some(to) => to,
            None => {
                let matched = self.status().matched;
                let others = voters.into_iter().filter(|voter| *voter != inner.id);
                others
                    .max_by_key(|voter| matched.get(voter).copied())
                    .ok_or_else(|| MembershipError::Refused("no other server votes".to_owned()))?
            }
        };
        if to == inner.id {
            return Ok(());
        }
        // Another server may become leader at any moment, so the lease is invalid until the transfer ends.
        inner.transferring.send_replace(Some(Instant::now() + inner.settings.deadline));
        let trigger = inner.raft.trigger().transfer_leader(to).await;
        trigger.map_err(|error| MembershipError::Fatal(error.to_string()))?;
        let mut leader = inner.leader.clone();
        let gone = leader.wait_for(|leader| leader.as_ref().is_some_and(|leader| leader.id != inner.id));
        match timeout(inner.settings.deadline, gone).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(MembershipError::Fatal("this server is stopping".to_owned())),
            Err(_) => Err(MembershipError::Unavailable(format!("{to} did not take over in time"))),
        }
    }

    async fn confirmed(&self, change: impl Future<Output = Change>) -> Result<(), MembershipError> {
        let _shared = self.inner.changes.read().await;

        self.within_deadline(change).await
    }

    async fn within_deadline(&self, change: impl Future<Output = Change>) -> Result<(), MembershipError> {
        // A change of voters is two entries, hence twice the time of one.
        let limit = self.inner.settings.deadline * 2;
        let Ok(changed) = timeout(limit, change).await else {
            let why = "no quorum of servers confirmed the change in time: check the Raft peers before trying again";
            return Err(MembershipError::Unavailable(why.to_owned()));
        };
        let error = match changed {
            Ok(_) => return Ok(()),
            Err(RaftError::Fatal(error)) => return Err(MembershipError::Fatal(error.to_string())),
            Err(RaftError::APIError(error)) => error,
        };
        Err(match error {
            ClientWriteError::ForwardToLeader(forward) => {
                MembershipError::NotLeader(Leader::of(forward.leader_id, forward.leader_node))
            }
            ClientWriteError::ChangeMembershipError(
                ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_),
            ) => MembershipError::InProgress,
            ClientWriteError::ChangeMembershipError(error) => MembershipError::Refused(error.to_string()),
            ClientWriteError::LogEntryDiscarded(_) => {
                MembershipError::Unavailable("the leader changed before the change was confirmed".to_owned())
            }
            ClientWriteError::PreconditionFailed(error) => MembershipError::Refused(error.to_string()),
        })
    }
}
