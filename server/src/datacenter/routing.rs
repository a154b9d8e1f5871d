//! Takes an operation, such as a login or a signature, to the server that must run it.

use lictor_types::rpc::{Operation, Report, RequestBody, Response};
use lictor_types::{ApiError, Credential};
use tokio::time::Instant;

use super::ServerDatacenter;

impl ServerDatacenter {
    /// Runs an operation here or at the leader, without the relay.
    pub(super) async fn operate_direct(
        &self,
        credential: &Credential,
        operation: Operation,
    ) -> Result<Report, ApiError> {
        let request = match operation {
            // The leader logs a denial, because only it knows the user.
            Operation::AclLogin(_) => return self.operate_with_retries(credential, operation).await,
            Operation::Login(_) => "login",
            _ => "operation",
        };

        self.operate_with_retries(credential, operation)
            .await
            .inspect_err(|error| self.audit_log.log_denial(credential, request, error))
    }

    async fn operate_with_retries(&self, credential: &Credential, operation: Operation) -> Result<Report, ApiError> {
        if !needs_leader(&operation) {
            return Box::pin(self.operate_here(credential, operation)).await;
        }

        let deadline = Instant::now() + self.settings.hold;
        loop {
            // Without a leader, gossip can still spread an event from any server.
            let is_leaderless_event = matches!(operation, Operation::FireEvent(_)) && !self.cluster.is_led();
            let attempt = if self.consensus.is_leader() || is_leaderless_event {
                Box::pin(self.operate_here(credential, operation.clone())).await
            } else if let Operation::Keepalive(member) = &operation
                && let Some(batched) = self.forward_keepalive(credential, member, deadline).await
            {
                batched
            } else {
                match self.cluster.call_leader(credential, RequestBody::Operate(operation.clone()), deadline).await {
                    Ok(Response::Report(report)) => Ok(report),
                    Ok(other) => return Err(other.unexpected()),
                    Err(error) => Err(error),
                }
            };

            let error = match attempt {
                Err(error) if error.may_retry() => error,
                done => return done,
            };
            self.cluster.back_off(deadline, error).await?;
        }
    }
}

/// Returns whether an operation must run on the leader.
pub(super) fn needs_leader(operation: &Operation) -> bool {
    match operation {
        Operation::Keepalive(_)
        | Operation::Leave(_)
        | Operation::Members
        | Operation::CreateJoinToken(_)
        | Operation::JoinTokens
        | Operation::JudgeExpiry(_)
        | Operation::DeleteJoinToken(_)
        | Operation::ReleaseService(..)
        | Operation::JoinServer(_)
        | Operation::RemoveServer(_)
        | Operation::ReadIndex
        | Operation::Login(_)
        | Operation::RenewLogin(_)
        | Operation::RenewSession(_)
        | Operation::RestoreOpen(_)
        | Operation::RestoreWrite(_)
        | Operation::RestoreFinish(_)
        | Operation::TransferLeader
        | Operation::TransferLeaderTo(_)
        | Operation::RemoveServerAt(_)
        | Operation::LeaveRaft(_)
        | Operation::AutopilotState
        | Operation::RaftPeers
        | Operation::UpdateCoordinate(_)
        | Operation::FireEvent(_)
        | Operation::ForceLeave(_)
        | Operation::GossipKeys(_)
        | Operation::RotatedGossipKeys { .. }
        | Operation::AclBootstrap(_)
        | Operation::AclLogin(_)
        | Operation::AclLogout
        | Operation::Replication => true,
        Operation::Status
        | Operation::Datacenters
        | Operation::Standing(_)
        | Operation::RaftPeersHere
        | Operation::Probe
        | Operation::SignLeaf(_)
        | Operation::SignAgent(_)
        | Operation::SignIntermediate(_)
        | Operation::SnapshotOpen(_)
        | Operation::SnapshotRead(_)
        | Operation::Usage
        | Operation::ServiceClaims
        | Operation::FollowEvents(_)
        | Operation::CompareState(_)
        | Operation::CompareStateV2(_)
        | Operation::Keyring(_)
        | Operation::Authorize(_) => false,
    }
}
