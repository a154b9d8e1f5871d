//! Runs extended commands on the leader.

use lictor_rpc::extension::{ExtendedCommand, ExtendedOutcome, ExtendedResponse, OidcCommand};
use lictor_types::{ApiError, Credential, Requirement, Resource};
use tokio::time::Instant;

use super::ServerDatacenter;
use crate::history::{self, acting_for};
use crate::leader::ca::written_config;

impl ServerDatacenter {
    /// Retries within the hold time, so `command` must be idempotent.
    pub(crate) async fn execute_with_retries(
        &self,
        credential: &Credential,
        command: ExtendedCommand,
    ) -> ExtendedResponse {
        let deadline = Instant::now() + self.settings.hold;
        // The leader logs these, because only it knows the user.
        let is_login = matches!(command, ExtendedCommand::Oidc(OidcCommand::Callback { .. }));
        loop {
            match self.execute_at_leader(credential, command.clone(), deadline).await {
                Err(error) if error.may_retry() => self.back_off(deadline, error).await?,
                done if is_login => return done,
                done => return done.inspect_err(|error| self.log_denial(credential, "operation", error)),
            }
        }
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
        let leader = self.known_leader().ok_or_else(ApiError::no_leader)?;
        let limit = deadline.saturating_duration_since(Instant::now());
        tokio::select! {
            biased;
            response = self.peers.execute(&leader.address, (credential.clone(), command), limit) => response,
            () = self.replaced(&leader) => Err(ApiError::no_leader()),
        }
    }

    /// Runs a command of this server, or one that another server has forwarded.
    pub(crate) async fn execute_here(&self, credential: &Credential, command: ExtendedCommand) -> ExtendedResponse {
        match command {
            ExtendedCommand::OwnFeatures => return Ok(ExtendedOutcome::Features(self.own_features())),
            ExtendedCommand::OwnPeeringPort => return Ok(ExtendedOutcome::Port(self.peerings.port())),
            _ => {}
        }
        self.require_quorum()?;
        match command {
            ExtendedCommand::ReportPods(not_ready) => {
                self.require(credential, &[Requirement::write(Resource::Operator, "")])?;
                self.members.record_pod_report(not_ready);
                Ok(ExtendedOutcome::Done)
            }
            ExtendedCommand::ReportServer(report) => self.serve_report(report),
            ExtendedCommand::Leave { node, node_id, server } => {
                self.members.learn_one(&self.published.load(), &node);
                self.members.record_late_leave(&node, &node_id, &server).map(|()| ExtendedOutcome::Done)
            }
            ExtendedCommand::CommonFeatures => {
                self.require(credential, &[Requirement::read(Resource::Operator, "")])?;
                Ok(ExtendedOutcome::Features(self.common_features().await))
            }
            ExtendedCommand::Peering(command) => {
                acting_for(self.caller(credential), self.execute_peering(credential, command)).await
            }
            ExtendedCommand::ExchangePeeringSecret(id, secret) => {
                Box::pin(self.exchange_peering_secret(&id, &secret)).await.map(ExtendedOutcome::Secret)
            }
            ExtendedCommand::Issuer(command) => {
                acting_for(self.caller(credential), self.execute_issuer(credential, *command))
                    .await
                    .map(|()| ExtendedOutcome::Done)
            }
            ExtendedCommand::SetWrittenCaConfig(config) => {
                Box::pin(written_config::store(self, credential, config)).await.map(|()| ExtendedOutcome::Done)
            }
            ExtendedCommand::Oidc(command) => Box::pin(self.execute_oidc(command)).await,
            ExtendedCommand::ReportChange(change) => {
                Box::pin(history::record_reported(self, credential, *change)).await.map(|()| ExtendedOutcome::Done)
            }
            ExtendedCommand::PeeringStreams => Ok(ExtendedOutcome::PeeringStreams(self.peerings.streams())),
            ExtendedCommand::SetIntentions(set) => Box::pin(self.set_peered_intentions(credential, set)).await,
            ExtendedCommand::SignMeshGateway(request) => {
                crate::peering::require_gateway(&self.rules(credential)?)?;
                Ok(ExtendedOutcome::Chain(
                    self.sign_gateway_certificate(&request.service, &request.csr).await?.chain_pem,
                ))
            }
            _ => Err(lictor_rpc::extension::unsupported()),
        }
    }
}
