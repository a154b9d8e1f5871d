//! Lists and releases the service names that Kubernetes namespaces have claimed at login.

use std::time::Duration;

use futures_util::future::join_all;
use lictor_state::access::LeaderTask;
use lictor_types::command::ServiceClaim;
use lictor_types::rpc::{Operation, Report, Request, RequestBody, Response};
use lictor_types::{ApiError, Command, Credential, Requirement, Resource};

use crate::datacenter::ServerDatacenter;

/// Timeout for checking that another server can apply a release.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);

impl ServerDatacenter {
    pub(crate) async fn service_claims(&self, credential: &Credential) -> Result<Vec<ServiceClaim>, ApiError> {
        self.cluster.fresh().await?;
        self.permissions.require(credential, &[Requirement::read(Resource::Operator, "")])?;
        let claim =
            |(service, namespace): (&str, &str)| ServiceClaim { service: service.into(), namespace: namespace.into() };
        Ok(self.published.load().service_claims().map(claim).collect())
    }

    /// Releases the name `service`; with `owner`, only if that namespace has it. Releasing a free name succeeds.
    pub(crate) async fn release_service(
        &self,
        credential: &Credential,
        service: &str,
        owner: Option<String>,
    ) -> Result<Report, ApiError> {
        self.cluster.require_leader()?;
        let claims = self.service_claims(credential).await?;
        self.permissions.require(credential, &[Requirement::write(Resource::Operator, "")])?;
        let claim = claims.into_iter().find(|claim| claim.service.eq_ignore_ascii_case(service));
        if let Some(claim) = claim.filter(|claim| owner.is_none_or(|owner| owner == claim.namespace)) {
            self.check_servers_can_release(credential).await?;
            self.writer.write_as(LeaderTask::Login, Command::ServiceRelease(claim)).await?;
        }
        Ok(Report::Done)
    }

    /// A server of release 0.1.0 cannot apply the log entry. Every server that lists claims can.
    async fn check_servers_can_release(&self, credential: &Credential) -> Result<(), ApiError> {
        let members = self.consensus.membership();
        let others = members.voters.iter().chain(&members.learners).filter(|member| member.id != self.consensus.id());
        let checks = others.map(|member| async {
            let request = Request::between_servers(credential.clone(), RequestBody::Operate(Operation::ServiceClaims));
            match self.peers.call(&member.server.address, request, CHECK_TIMEOUT).await {
                Ok(Response::Report(Report::ServiceClaims(_))) => Ok(()),
                Ok(_) | Err(_) => Err(ApiError::failed(format!(
                    "cannot release a service name while the server at {} is unreachable or runs release 0.1.0: bring \
                     it back or finish the upgrade, then try again",
                    member.server.address
                ))),
            }
        });
        join_all(checks).await.into_iter().collect()
    }
}

#[cfg(test)]
mod tests {
    use lictor_state::access::Authorizer;

    use super::*;
    use crate::testing;

    fn claim(namespace: &str) -> ServiceClaim {
        ServiceClaim { service: "web".into(), namespace: namespace.into() }
    }

    #[tokio::test(start_paused = true)]
    async fn released_service_can_be_claimed_by_another_namespace() {
        let server = testing::server().await;
        let datacenter = &server.datacenter;
        let operate = async |operation| datacenter.operate_anywhere(&Credential::anonymous(), operation).await.unwrap();
        datacenter.writer.carry_out(LeaderTask::Login, Command::ServiceClaim(claim("shop"))).await.unwrap();
        operate(Operation::ReleaseService("web".into(), Some("blog".into()))).await;
        assert_eq!(operate(Operation::ServiceClaims).await, Report::ServiceClaims(vec![claim("shop")]));
        operate(Operation::ReleaseService("WEB".into(), None)).await;
        datacenter.writer.carry_out(LeaderTask::Login, Command::ServiceClaim(claim("blog"))).await.unwrap();
        assert_eq!(operate(Operation::ServiceClaims).await, Report::ServiceClaims(vec![claim("blog")]));
    }

    #[tokio::test(start_paused = true)]
    async fn service_claims_require_operator_access() {
        let server = testing::guarded(Authorizer { acl_enabled: true, ..Authorizer::default() }).await;
        for operation in [Operation::ServiceClaims, Operation::ReleaseService("web".into(), None)] {
            let refused = server.datacenter.operate_anywhere(&Credential::anonymous(), operation).await.unwrap_err();
            assert!(refused.status() == 403 && refused.text.contains("operator:"), "{refused}");
        }
    }
}
