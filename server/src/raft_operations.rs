//! Raft membership operations for operators and servers.

use std::sync::Arc;

use lictor_state::access::LeaderTask;
use lictor_state::published::Published;
use lictor_types::autopilot::PeerStatus;
use lictor_types::error::ErrorKind;
use lictor_types::rpc::{Report, ServerAddress};
use lictor_types::{ApiError, Command, Credential, Requirement, Resource};

use crate::cluster::{Cluster, LEADER_SILENT_AFTER};
use crate::datacenter::writer::RaftWriter;
use crate::permissions::Permissions;
use crate::raft::{Consensus, Member, ServerId};
use crate::raft_address;
use crate::shared::Shared;

/// Adds, moves and removes servers, and transfers leadership.
pub(crate) struct RaftOperations {
    cluster: Arc<Cluster>,
    permissions: Arc<Permissions>,
    writer: Arc<RaftWriter>,
    consensus: Consensus,
    published: Arc<Published>,
}

impl RaftOperations {
    pub(crate) fn new(
        shared: &Shared,
        cluster: &Arc<Cluster>,
        permissions: &Arc<Permissions>,
        writer: &Arc<RaftWriter>,
    ) -> Self {
        Self {
            cluster: Arc::clone(cluster),
            permissions: Arc::clone(permissions),
            writer: Arc::clone(writer),
            consensus: shared.consensus.clone(),
            published: Arc::clone(&shared.published),
        }
    }

    fn raft_member(&self, is_it: impl Fn(&Member) -> bool) -> Option<Member> {
        let members = self.consensus.membership();
        members.voters.into_iter().chain(members.learners).find(is_it)
    }

    fn may_operate(&self, credential: &Credential) -> Result<(), ApiError> {
        self.permissions.require(credential, &[Requirement::write(Resource::Operator, "")])
    }

    /// Adds a new or returning server as a learner, or records the new address of an unreachable member.
    pub(crate) async fn join_server(&self, server: &ServerAddress) -> Result<Report, ApiError> {
        self.cluster.require_leader()?;
        if self.published.load().is_removed_server(&server.id) {
            return Err(ApiError::failed(removed_for_ever(&server.id, server.name.as_str())));
        }
        let (id, server) = raft_address::raft_server(server)?;
        if let Some(member) = self.raft_member(|it| it.id == id) {
            self.record_move(&member, &server.address)?;
            return Ok(Report::Servers(self.cluster.servers(), None));
        }
        // A server with the same name would take over the existing server's vote.
        let is_taken = |it: &Member| it.server.name.eq_ignore_ascii_case(&server.name) && self.responds(it.id);
        if let Some(member) = self.raft_member(is_taken) {
            return Err(ApiError::failed(format!(
                "the node name {} is that of the server at {}, which answers: give the one at {} another name with -node, \
                 or stop that one",
                server.name, member.server.address, server.address
            )));
        }

        // A released server accepts the entries of a leader that presents no cluster ID, whatever its own cluster is.
        let recorded = self.consensus.directory().set_cluster_id(&self.cluster_id()?);
        recorded.map_err(|error| ApiError::failed(error.to_string()))?;
        self.consensus.add_learner(id, server).await.map_err(raft_address::refuse)?;
        Ok(Report::Servers(self.cluster.servers(), None))
    }

    fn cluster_id(&self) -> Result<String, ApiError> {
        let cluster_id = self.published.look(|store| store.cluster().map(|cluster| cluster.cluster_id.clone()));

        cluster_id.ok_or_else(|| ApiError::new(ErrorKind::Unavailable, "this cluster has no ID yet; retry shortly"))
    }

    /// Returns whether this leader has had recent contact with a server.
    pub(crate) fn responds(&self, id: ServerId) -> bool {
        let contact = self.consensus.status().progress.get(&id).and_then(|it| it.contact);
        id == self.consensus.id() || contact.is_some_and(|ago| ago < LEADER_SILENT_AFTER)
    }

    /// Records a member's new address. If it still responds at the old one, the caller is a clone and is rejected.
    fn record_move(&self, member: &Member, address: &str) -> Result<(), ApiError> {
        if member.server.address == address {
            return Ok(());
        }
        if self.responds(member.id) {
            return Err(ApiError::failed(format!(
                "the server at {address} has the id {} of {} at {}, which answers: start it with an empty data directory",
                member.id, member.server.name, member.server.address
            )));
        }
        self.consensus.told(member.id, address);
        Ok(())
    }

    /// Removes a server permanently. The id is recorded first, so that a leader task can finish an interrupted removal.
    pub(crate) async fn remove_server(&self, credential: &Credential, id: &str) -> Result<Report, ApiError> {
        self.cluster.require_leader()?;
        self.may_operate(credential)?;
        let id = raft_address::id(id)?;
        let member = self.raft_member(|it| it.id == id);
        let is_removed = self.published.load().is_removed_server(&id.to_string());
        if member.is_none() && !is_removed {
            return Err(ApiError::failed(format!("id {:?} was not found in the Raft configuration", id.to_string())));
        }
        self.refuse_to_lose_the_last_voter(id)?;
        if !is_removed {
            self.writer.write_as(LeaderTask::Membership, Command::ServerRemoved(id.to_string())).await?;
        }
        if member.is_some() {
            self.take_out(id).await?;
        }
        Ok(Report::Done)
    }

    pub(crate) async fn remove_server_at(&self, credential: &Credential, address: &str) -> Result<Report, ApiError> {
        self.cluster.require_leader()?;
        self.may_operate(credential)?;
        match self.raft_member(|it| it.server.address == address) {
            Some(member) => self.remove_server(credential, &member.id.to_string()).await,
            None => Err(ApiError::failed(format!("address {address:?} was not found in the Raft configuration"))),
        }
    }

    /// Removes a server that is leaving gracefully. It keeps its log and may rejoin.
    pub(crate) async fn leave_raft(&self, id: &str) -> Result<Report, ApiError> {
        self.cluster.require_leader()?;
        let id = raft_address::id(id)?;
        self.refuse_to_lose_the_last_voter(id)?;
        if self.raft_member(|it| it.id == id).is_some() {
            self.take_out(id).await?;
        }
        Ok(Report::Done)
    }

    fn refuse_to_lose_the_last_voter(&self, id: ServerId) -> Result<(), ApiError> {
        match self.consensus.membership().voters.as_slice() {
            [only] if only.id == id => Err(ApiError::failed("cannot remove the only voter of the cluster")),
            _ => Ok(()),
        }
    }

    async fn take_out(&self, id: ServerId) -> Result<(), ApiError> {
        if id != self.consensus.id() {
            return self.consensus.remove(id).await.map_err(raft_address::refuse);
        }
        // A leader does not remove itself. It transfers leadership, and the request is retried on the new leader.
        self.consensus.transfer_leader(None).await.map_err(raft_address::refuse)?;
        Err(ApiError::no_leader())
    }

    pub(crate) async fn transfer_leader(&self, credential: &Credential, to: Option<&str>) -> Result<Report, ApiError> {
        self.cluster.require_leader()?;
        self.may_operate(credential)?;
        let to = to.map(raft_address::id).transpose()?;
        self.consensus.transfer_leader(to).await.map_err(raft_address::refuse)?;
        Ok(Report::Done)
    }

    /// Returns a server's membership status. Only a member in contact with a leader can know it.
    pub(crate) fn peer_status(&self, id: &str) -> Result<Report, ApiError> {
        let id = raft_address::id(id)?;
        if self.published.load().is_removed_server(&id.to_string()) {
            return Ok(Report::Standing(PeerStatus::Removed));
        }
        if !self.cluster.is_member() || !self.cluster.is_led() {
            let why = "cannot report membership: this server has no contact with a leader";
            return Err(ApiError::new(ErrorKind::Unavailable, why));
        }

        // The only voter may be an old copy, whose learners have since become voters. It vouches only for a server
        // that follows it. Any other one compares their logs before it joins, and forwards no request here.
        let is_only_voter = self.consensus.is_leader() && self.consensus.membership().voters.len() == 1;
        if self.raft_member(|member| member.id == id).is_some() && (!is_only_voter || self.responds(id)) {
            return Ok(Report::Standing(PeerStatus::Member));
        }

        // The caller would rejoin, but this cluster has never removed a server. It is that of an emptied founder, or of
        // an old copy of one, which has the caller's cluster ID too.
        if self.consensus.has_first_membership() {
            return Err(ApiError::failed(format!(
                "the server {id} was never a member of this cluster: if this server has lost its data, restart it with \
                 an empty data directory, with retry_join and without bootstrap"
            )));
        }

        // A released server would join next, unless a probe shows it another cluster ID than its own.
        self.cluster_id()?;
        Ok(Report::Standing(PeerStatus::Stranger))
    }
}

/// The error for a server that was removed permanently.
pub(crate) fn removed_for_ever(id: &str, name: &str) -> String {
    format!(
        "the server id {id} was removed from this cluster and must never come back: start {name} with an empty data \
         directory"
    )
}
