//! Runs extended commands on the leader.

use lictor_peering::SetIntentions;
use lictor_rpc::extension::{ExtendedCommand, ExtendedOutcome, ExtendedResponse, OidcCommand};
use lictor_rpc::limits::offload;
use lictor_types::{ApiError, Credential, Requirement, Resource};
use tokio::time::Instant;

use super::ServerDatacenter;
use crate::cluster::refuse_read;
use crate::history::acting_for;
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
                Err(error) if error.may_retry() => self.cluster.back_off(deadline, error).await?,
                done if is_login => return done,
                done => return done.inspect_err(|error| self.audit_log.log_denial(credential, "operation", error)),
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
        let leader = self.cluster.known_leader().ok_or_else(ApiError::no_leader)?;
        let limit = deadline.saturating_duration_since(Instant::now());
        tokio::select! {
            biased;
            response = self.peers.execute(&leader.address, (credential.clone(), command), limit) => response,
            () = self.cluster.replaced(&leader) => Err(ApiError::no_leader()),
        }
    }

    /// Runs a command of this server, or one that another server has forwarded.
    pub(crate) async fn execute_here(&self, credential: &Credential, command: ExtendedCommand) -> ExtendedResponse {
        match command {
            ExtendedCommand::OwnFeatures => return Ok(ExtendedOutcome::Features(self.features.own())),
            ExtendedCommand::OwnPeeringPort => return Ok(ExtendedOutcome::Port(self.peerings.port())),
            _ => {}
        }
        self.cluster.require_quorum()?;
        match command {
            ExtendedCommand::ReportPods(not_ready) => {
                self.permissions.require(credential, &[Requirement::write(Resource::Operator, "")])?;
                self.members.record_pod_report(not_ready);
                Ok(ExtendedOutcome::Done)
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

    /// Writes an entry of intentions that has sources of peers.
    async fn set_peered_intentions(&self, credential: &Credential, set: Box<SetIntentions>) -> ExtendedResponse {
        self.consensus.lease_read().await.map_err(refuse_read)?;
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
        self.writer.propose_extended(authorized).await.map(ExtendedOutcome::Applied)
    }
}
