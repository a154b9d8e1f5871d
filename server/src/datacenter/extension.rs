//! Runs extended commands on the leader.

use lictor_peering::SetIntentions;
use lictor_rpc::extension::{ExtendedCommand, ExtendedOutcome, ExtendedResponse, OidcCommand};
use lictor_rpc::limits::offload;
use lictor_rpc::origin;
use lictor_types::{ApiError, Credential, Index, Requirement, Resource};
use tokio::time::Instant;

use super::ServerDatacenter;
use crate::admission::ordinary_permits;
use crate::history::acting_for;
use crate::leader::ca::written_config;

impl ServerDatacenter {
    /// Retries within the hold time. The commands of peering are idempotent, and other writes have a request ID.
    pub(crate) async fn execute_with_retries(
        &self,
        credential: &Credential,
        command: ExtendedCommand,
    ) -> ExtendedResponse {
        let is_write = command.is_write();
        if is_write {
            self.admission.extended_write(self.consensus.is_leader())?;
        }

        let attempts = self.retry_write(|deadline| self.execute_at_leader(credential, command.clone(), deadline));
        let response = origin::with_request_id(is_write, || self.writer.new_request_id(), attempts).await;

        match &response {
            // The leader logs these, because only it knows the user.
            Err(_) if matches!(command, ExtendedCommand::Oidc(OidcCommand::Callback { .. })) => {}
            Err(error) => self.audit_log.log_denial(credential, "operation", error),
            // The outcome has no index for which the caller's stale reads could wait. The write stands even if this fails.
            Ok(_) if is_write => drop(self.cluster.catch_up(Index(u64::MAX)).await),
            Ok(_) => {}
        }
        response
    }

    pub(crate) async fn execute_at_leader(
        &self,
        credential: &Credential,
        command: ExtendedCommand,
        deadline: Instant,
    ) -> ExtendedResponse {
        if self.consensus.is_leader() {
            return self.execute_here(credential, command).await;
        }
        let leader = self.cluster.known_leader().ok_or_else(ApiError::no_leader)?;
        let limit = deadline.saturating_duration_since(Instant::now());
        tokio::select! {
            biased;
            response = self.cluster.to_leader.execute(&leader.address, (credential.clone(), command), limit) => response,
            () = self.cluster.replaced(&leader) => Err(ApiError::no_leader()),
        }
    }

    /// Runs a command of this server, or one that another server has forwarded.
    pub(crate) async fn execute_here(&self, credential: &Credential, command: ExtendedCommand) -> ExtendedResponse {
        match command {
            ExtendedCommand::OwnFeatures => return Ok(ExtendedOutcome::Features(self.features.own())),
            ExtendedCommand::OwnPeeringPort => return Ok(ExtendedOutcome::Port(self.peerings.port())),
            ExtendedCommand::ChangeRegistration(change) => {
                return Box::pin(self.registrations.apply(credential, change)).await;
            }
            _ => {}
        }

        self.cluster.require_quorum()?;
        if command.is_write() {
            self.begin_write(ordinary_permits).await?;
            // The checks of a retry could fail on what its first attempt has changed.
            if let Some(outcome) = self.first_outcome(&command) {
                return Ok(outcome);
            }
        }

        match command {
            ExtendedCommand::ReportPods(not_ready) => {
                self.permissions.require(credential, &[Requirement::write(Resource::Operator, "")])?;
                self.members.record_pod_report(not_ready);
                Ok(ExtendedOutcome::Done)
            }
            ExtendedCommand::SilentPods => {
                self.permissions.require(credential, &[Requirement::write(Resource::Operator, "")])?;
                Ok(ExtendedOutcome::Nodes(self.members.unheard_pods()))
            }
            ExtendedCommand::ReportServer(report) => self.serve_report(report),
            ExtendedCommand::Leave { node, node_id, server } => {
                crate::login::succession::check_leave(self, credential, &node).await?;
                self.members.record_late_leave(&node, &node_id, &server).map(|()| ExtendedOutcome::Done)
            }
            ExtendedCommand::CommonFeatures => {
                self.permissions.require(credential, &[Requirement::read(Resource::Operator, "")])?;
                Ok(ExtendedOutcome::Features(self.features.common().await))
            }
            ExtendedCommand::Peering(command) => {
                acting_for(self.history.caller(credential), self.peerings.execute(credential, command)).await
            }
            ExtendedCommand::ExchangePeeringSecret(id, secret) => {
                Box::pin(self.peerings.exchange_secret(&id, &secret)).await.map(ExtendedOutcome::Secret)
            }
            ExtendedCommand::Issuer(command) => {
                acting_for(self.history.caller(credential), self.issuers.execute(credential, *command))
                    .await
                    .map(|()| ExtendedOutcome::Done)
            }
            ExtendedCommand::SetWrittenCaConfig(config) => {
                Box::pin(written_config::store(self, credential, config)).await.map(|()| ExtendedOutcome::Done)
            }
            ExtendedCommand::Oidc(command) => Box::pin(self.oidc.execute(command)).await,
            ExtendedCommand::ReportChange(change) => {
                Box::pin(self.history.record_reported(&self.writer, credential, *change))
                    .await
                    .map(|()| ExtendedOutcome::Done)
            }
            ExtendedCommand::PeeringStreams => Ok(ExtendedOutcome::PeeringStreams(self.peerings.streams())),
            ExtendedCommand::SetIntentions(set) => Box::pin(self.set_peered_intentions(credential, set)).await,
            ExtendedCommand::SignMeshGateway(request) => {
                crate::peering::require_gateway(&self.permissions.rules(credential)?)?;
                Ok(ExtendedOutcome::Chain(
                    self.signer.sign_gateway_certificate(&request.service, &request.csr).await?.chain_pem,
                ))
            }
            _ => Err(lictor_rpc::extension::unsupported()),
        }
    }

    /// The outcome of an earlier attempt of the current write.
    fn first_outcome(&self, command: &ExtendedCommand) -> Option<ExtendedOutcome> {
        let request_id = origin::current().request_id?;
        let is_applied = self.published.look(|store| store.extended_reply(&request_id))?;

        Some(match command {
            ExtendedCommand::SetIntentions(_) => ExtendedOutcome::Applied(is_applied),
            _ => ExtendedOutcome::Done,
        })
    }

    /// Writes an entry of intentions that has sources of peers.
    async fn set_peered_intentions(&self, credential: &Credential, set: Box<SetIntentions>) -> ExtendedResponse {
        if self.settings.primary.is_some() {
            return self.execute_at_primary(credential, ExtendedCommand::SetIntentions(set)).await;
        }
        let rules = self.permissions.rules(credential)?;
        let entry = set.intentions.entry.clone();
        // Validation compiles regular expressions.
        let authorized =
            offload::run(true, || self.authorizer.authorize_intentions(&rules, &self.published.load(), set)).await??;
        self.features.admit_peering().await?;
        self.features.admit_intentions(&entry).await?;
        self.writer.propose_extended(self.features.request_id().await, authorized).await.map(ExtendedOutcome::Applied)
    }
}

#[cfg(test)]
mod tests {
    use lictor_config::{LimitMode, RequestLimits};
    use serde_json::json;

    use super::*;

    async fn create(datacenter: &ServerDatacenter, request: u8) -> ExtendedResponse {
        let source = json!({"Name": "web", "Peer": "east", "Action": "allow"});
        let mut entry = json!({"Kind": "service-intentions", "Name": "db", "Sources": [source]});
        let intentions = lictor_config::config_entry::peered_intentions(&mut entry).unwrap().unwrap();
        let command = ExtendedCommand::SetIntentions(Box::new(SetIntentions { intentions, cas: Some(Index(0)) }));

        origin::with_request_id(
            true,
            || [request; 16],
            datacenter.execute_with_retries(&Credential::anonymous(), command),
        )
        .await
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_and_later_retries_get_the_first_outcome() {
        let server = crate::testing::server().await;
        let datacenter = &server.datacenter;

        let (first, concurrent) = tokio::join!(create(datacenter, 1), create(datacenter, 1));
        let outcomes = [first, concurrent, create(datacenter, 2).await, create(datacenter, 1).await];

        assert_eq!(outcomes, [true, true, false, true].map(|is_applied| Ok(ExtendedOutcome::Applied(is_applied))));
        let restored = lictor_state::Store::restore(&server.state().snapshot()).unwrap();
        assert_eq!(restored.extended_reply(&[1; 16]), Some(true));
    }

    #[tokio::test(start_paused = true)]
    async fn write_rate_limits_extended_writes() {
        let server = crate::testing::server().await;
        let limits = RequestLimits { mode: LimitMode::Enforcing, read_rate: None, write_rate: Some(0.1) };
        server.datacenter.limit_requests(&limits);

        create(&server.datacenter, 1).await.unwrap();

        assert_eq!(create(&server.datacenter, 2).await.unwrap_err().status(), 503);
    }
}
