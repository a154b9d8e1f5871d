//! Passes a call of the agent API to the server that holds its instance or check.
//!
//! Behind a load balancer, an application registers at one server, and its later calls reach any of them.
//!
//! Invariants
//! - The holder authorizes the call, with the caller's token.
//! - No call reaches an instance of the holder's own machine, because each machine may have one with that ID.
//! - For the same reason, no call from this server's own machine is passed on.

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use lictor_agent_core::local::{Local, unknown_check, unknown_service};
use lictor_rpc::extension::{self, ExtendedCommand, ExtendedOutcome, ExtendedResponse, RegistrationChange};
use lictor_rpc::forward::RpcPool;
use lictor_rpc::origin;
use lictor_state::published::Published;
use lictor_types::gateway::KIND_MESH_GATEWAY;
use lictor_types::{ApiError, CheckId, Credential, Index, NodeName, Requirement, Resource, ServiceId};

use crate::cluster::Cluster;
use crate::permissions::Permissions;
use crate::raft::Consensus;
use crate::shared::Shared;

/// Timeout of the call. The holder waits up to 8 s for the catalog.
const CALL_LIMIT: Duration = Duration::from_secs(10);

pub(crate) struct Registrations {
    /// Those of this server's own agent, once it runs.
    pub(crate) local: OnceLock<Weak<Local>>,
    cluster: Arc<Cluster>,
    permissions: Arc<Permissions>,
    consensus: Consensus,
    published: Arc<Published>,
    peers: Arc<RpcPool>,
}

impl Registrations {
    pub(crate) fn new(shared: &Shared, cluster: &Arc<Cluster>, permissions: &Arc<Permissions>) -> Self {
        Self {
            local: OnceLock::new(),
            cluster: Arc::clone(cluster),
            permissions: Arc::clone(permissions),
            consensus: shared.consensus.clone(),
            published: Arc::clone(&shared.published),
            peers: Arc::clone(&shared.peers),
        }
    }

    /// Sends `change` to its holder.
    ///
    /// # Errors
    /// 404 unless exactly one other server has its ID in the catalog.
    pub(crate) async fn forward(&self, credential: &Credential, change: RegistrationChange) -> ExtendedResponse {
        if let Some(caller) = origin::current().address
            && let Some(local) = self.local.get().and_then(Weak::upgrade)
            && local.is_own_address(&caller.to_string())
        {
            return Err(ApiError::not_found("the caller's own agent does not hold this ID"));
        }

        let mut holders = self.holders(&change);
        // This server may not have applied the registration yet.
        if holders.is_empty() && self.cluster.catch_up(Index(u64::MAX)).await.is_ok() {
            holders = self.holders(&change);
        }
        let [address] = &holders[..] else { return Err(ApiError::not_found("no single server holds this ID")) };

        self.peers.execute(address, (credential.clone(), ExtendedCommand::ChangeRegistration(change)), CALL_LIMIT).await
    }

    /// The addresses of the other servers whose nodes have the subject of `change`.
    fn holders(&self, change: &RegistrationChange) -> Vec<String> {
        let holds = |node: NodeName| {
            self.published.look(|store| match change {
                RegistrationChange::UpdateCheck(id, ..) | RegistrationChange::DeregisterCheck(id) => {
                    store.has_check(&node, id)
                }
                RegistrationChange::DeregisterService(id) | RegistrationChange::SetMaintenance(id, _) => {
                    store.has_instance(&node, id)
                }
                _ => false,
            })
        };

        let members = self.consensus.membership();
        let others =
            members.voters.into_iter().chain(members.learners).filter(|member| member.id != self.consensus.id());
        others
            .filter(|member| member.server.name.parse().is_ok_and(holds))
            .map(|member| member.server.address)
            .collect()
    }

    /// Applies a change that another server has forwarded.
    pub(crate) async fn apply(&self, credential: &Credential, change: RegistrationChange) -> ExtendedResponse {
        let local = self.local.get().and_then(Weak::upgrade);
        let local = local.ok_or_else(|| ApiError::failed("the server that holds this ID is starting; try again"))?;

        match change {
            RegistrationChange::UpdateCheck(id, status, output) => {
                self.authorize_check(&local, credential, &id)?;
                local.set_ttl(&id, status, &output).await?;
            }
            RegistrationChange::DeregisterCheck(id) => {
                self.authorize_check(&local, credential, &id)?;
                local.deregister_check(&id).await?;
            }
            RegistrationChange::DeregisterService(id) => {
                self.authorize_service(&local, credential, &id)?;
                local.deregister_service(&id).await?;
            }
            RegistrationChange::SetMaintenance(id, reason) => {
                self.authorize_service(&local, credential, &id)?;
                let is_enabled = reason.is_some();
                local.set_service_maintenance(&id, is_enabled, &reason.unwrap_or_default(), credential.clone()).await?;
            }
            _ => return Err(extension::unsupported()),
        }
        Ok(ExtendedOutcome::Done)
    }

    fn authorize_check(&self, local: &Local, credential: &Credential, id: &CheckId) -> Result<(), ApiError> {
        // A check without an instance is about this machine.
        let service = local.check(id).and_then(|check| check.service_id.parse().ok());
        self.authorize_service(local, credential, &service.ok_or_else(|| unknown_check(id.as_str()))?)
    }

    fn authorize_service(&self, local: &Local, credential: &Credential, id: &ServiceId) -> Result<(), ApiError> {
        // A mesh gateway needs more than the permission on its name, and uses one agent.
        let service =
            local.service(id).filter(|service| service.kind != KIND_MESH_GATEWAY && !local.is_of_this_machine(service));
        let service = service.ok_or_else(|| unknown_service(id.as_str()))?;

        self.permissions.require(credential, &[Requirement::write(Resource::Service, service.name.as_str())])
    }
}
