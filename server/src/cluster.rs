//! This server's view of its Raft cluster: who is a member, who leads, and how to reach the leader.

mod barriers;
mod leader_transport;
mod setup;

use std::sync::Arc;
use std::time::Duration;

use lictor_rpc::forward::RpcPool;
use lictor_runtime::Tasks;
use lictor_runtime::transport::SharedTransport;
use lictor_state::published::Published;
use lictor_types::error::ErrorKind;
use lictor_types::rpc::{Request, RequestBody, Response, ServerAddress};
use lictor_types::{ApiError, Credential};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use crate::raft::{Consensus, Leader};
use crate::raft_address;
use crate::shared::Shared;
use leader_transport::LeaderTransport;

pub(crate) use barriers::refuse_read;

/// Backoff between attempts to reach a leader. An election takes about a second.
const RETRY_BACKOFF: Duration = Duration::from_millis(25);

/// After this long without contact, the leader is gone or no longer replicates to this server.
pub(crate) const LEADER_SILENT_AFTER: Duration = Duration::from_secs(2);

/// How long to wait for a former leader's response after a leader change. It may have transferred leadership and still
/// respond.
const LEADER_CHANGE_GRACE: Duration = Duration::from_millis(500);

/// The members and the leader, as this server knows them.
pub(crate) struct Cluster {
    /// Contact with the leader has no event, so one task polls it for all held requests.
    has_leader: watch::Sender<bool>,
    /// How long a request waits for a leader.
    hold: Duration,
    consensus: Consensus,
    published: Arc<Published>,
    /// The connections for requests to the leader, which lead only to servers of this cluster.
    pub(crate) to_leader: RpcPool,
}

impl Cluster {
    pub(crate) fn new(shared: &Shared, transport: SharedTransport, tasks: &Tasks) -> Self {
        let transport =
            LeaderTransport { own: shared.consensus.id(), inner: transport, peers: Arc::clone(&shared.peers) };

        Self {
            has_leader: watch::Sender::new(false),
            hold: shared.settings.hold,
            consensus: shared.consensus.clone(),
            published: Arc::clone(&shared.published),
            to_leader: RpcPool::new(Arc::new(transport), tasks),
        }
    }

    /// Returns whether the cluster has a leader: one with recent contact, or this server with a responsive quorum.
    pub(crate) fn is_led(&self) -> bool {
        self.consensus.is_led(LEADER_SILENT_AFTER)
    }

    /// The leader, if `is_led` holds.
    pub(crate) fn known_leader(&self) -> Option<Leader> {
        if self.is_led() { self.consensus.leader().borrow().clone() } else { None }
    }

    pub(crate) fn require_leader(&self) -> Result<(), ApiError> {
        if self.consensus.is_leader() { Ok(()) } else { Err(ApiError::no_leader()) }
    }

    /// Like [`Self::require_leader`], and a quorum must have responded recently.
    pub(crate) fn require_quorum(&self) -> Result<(), ApiError> {
        if self.is_led() { self.require_leader() } else { Err(ApiError::no_leader()) }
    }

    /// Whether this server is in raft, as voter or learner.
    pub(crate) fn is_member(&self) -> bool {
        let members = self.consensus.membership();
        members.voters.iter().chain(&members.learners).any(|member| member.id == self.consensus.id())
    }

    /// The servers in raft, as clients dial them.
    pub(crate) fn servers(&self) -> Vec<ServerAddress> {
        let members = self.consensus.membership();
        members.voters.iter().chain(&members.learners).filter_map(raft_address::address).collect()
    }

    /// Wakes the requests in [`Self::back_off`] if contact with the leader has changed.
    pub(crate) fn poll_leader(&self) {
        let is_led = self.is_led();
        self.has_leader.send_if_modified(|had_leader| std::mem::replace(had_leader, is_led) != is_led);
    }

    /// [`Self::is_led`] as [`Self::poll_leader`] last saw it.
    pub(crate) fn was_led_at_last_poll(&self) -> bool {
        *self.has_leader.borrow()
    }

    /// Waits for a leader or, with one, for the backoff. Returns the given error at the deadline.
    pub(crate) async fn back_off(&self, deadline: Instant, error: ApiError) -> Result<(), ApiError> {
        if Instant::now() + RETRY_BACKOFF >= deadline {
            // Report an unreachable, silent leader as "no leader". An unknown outcome is returned unchanged.
            let is_leaderless = error.kind != ErrorKind::Uncertain && !self.is_led();
            return Err(if is_leaderless { ApiError::no_leader() } else { error });
        }

        let mut leader = self.consensus.leader();
        leader.mark_unchanged();
        let mut is_led = self.has_leader.subscribe();
        // Without a leader, a retry cannot succeed. The last one only gets the error to report.
        let is_leaderless = !*is_led.borrow_and_update() && !self.is_led();
        let retry_at = if is_leaderless { deadline - RETRY_BACKOFF } else { Instant::now() + RETRY_BACKOFF };

        let change = Box::pin(async {
            tokio::select! {
                biased;
                changed = leader.changed() => changed,
                changed = is_led.changed() => changed,
            }
        });
        match timeout_at(retry_at, change).await {
            // Raft has shut down, so retrying would spin.
            Ok(Err(_)) => Err(error),
            Ok(Ok(())) | Err(_) => Ok(()),
        }
    }

    /// Sends `body` to the leader, if that is another server. Stops waiting for a stalled leader once it is replaced.
    pub(crate) async fn call_leader(
        &self,
        credential: &Credential,
        body: RequestBody,
        deadline: Instant,
    ) -> Result<Response, ApiError> {
        let target = self.consensus.leader().borrow().clone();
        let Some(target) = target else { return Err(ApiError::no_leader()) };
        if self.consensus.is_leader() {
            return Err(ApiError::no_leader());
        }

        let request = Request::between_servers(credential.clone(), body);
        let limit = deadline.saturating_duration_since(Instant::now());
        let result = tokio::select! {
            biased;
            result = self.to_leader.call(&target.address, request, limit) => result,
            () = self.replaced(&target) => {
                let why = format!("{} did not respond before leadership changed", target.address);
                return Err(ApiError::new(ErrorKind::Uncertain, why));
            }
        };

        match result {
            Ok(Response::Refused(error)) => Err(error),
            Ok(response) => Ok(response),
            Err(error) => Err(error.into_refusal()),
        }
    }

    /// Completes once a server other than `target` has been the leader for [`LEADER_CHANGE_GRACE`].
    pub(crate) async fn replaced(&self, target: &Leader) {
        let mut leader = self.consensus.leader();
        let is_another = |current: &Option<Leader>| current.as_ref().is_some_and(|current| current.id != target.id);
        if leader.wait_for(is_another).await.is_err() {
            // Raft has shut down. The call has its own timeout.
            std::future::pending::<()>().await;
        }

        tokio::time::sleep(LEADER_CHANGE_GRACE).await;
    }
}
