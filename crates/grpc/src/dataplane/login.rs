//! `acl.ACLService`: login with an auth method, and logout.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Router;
use lictor_agent_core::Agent;
use lictor_rpc::SharedDatacenter;
use lictor_types::acl::AclLogin;
use lictor_types::error::ErrorKind;
use lictor_types::rpc::{Operation, Report};
use lictor_types::{ApiError, Credential};
use tonic::{Request, Status};

const LOGIN: &str = "/hashicorp.consul.acl.ACLService/Login";
const LOGOUT: &str = "/hashicorp.consul.acl.ACLService/Logout";

/// `LoginRequest` of Consul's `acl.proto`.
#[derive(Clone, PartialEq, prost::Message)]
struct LoginRequest {
    /// The auth method's name.
    #[prost(string, tag = "1")]
    auth_method: String,
    /// The login credential.
    #[prost(string, tag = "2")]
    bearer_token: String,
    /// Caller-supplied metadata for the token.
    #[prost(btree_map = "string, string", tag = "3")]
    meta: BTreeMap<String, String>,
    /// `default` or nothing.
    #[prost(string, tag = "4")]
    namespace: String,
    /// `default` or nothing.
    #[prost(string, tag = "5")]
    partition: String,
    /// Where to log in; our own datacenter when empty.
    #[prost(string, tag = "6")]
    datacenter: String,
}

/// `LoginResponse`.
#[derive(Clone, PartialEq, prost::Message)]
struct LoginResponse {
    #[prost(message, optional, tag = "1")]
    token: Option<LoginToken>,
}

/// `LoginToken`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
struct LoginToken {
    #[prost(string, tag = "1")]
    accessor_id: String,
    #[prost(string, tag = "2")]
    secret_id: String,
}

/// `LogoutRequest`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
struct LogoutRequest {
    /// The secret of the token that a login gave.
    #[prost(string, tag = "1")]
    token: String,
    /// Where that was; our own datacenter when empty.
    #[prost(string, tag = "2")]
    datacenter: String,
}

/// `LogoutResponse`.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
struct LogoutResponse {}

pub(super) fn routes(agent: &Arc<Agent>) -> Router {
    Router::new().route(LOGIN, crate::unary(agent, login)).route(LOGOUT, crate::unary(agent, logout))
}

async fn login(agent: Arc<Agent>, request: Request<LoginRequest>) -> Result<LoginResponse, Status> {
    let LoginRequest { auth_method, bearer_token, meta, namespace, partition, datacenter } = request.into_inner();
    super::require_default(&namespace, &partition)?;
    let target = datacenter_of_tokens(&agent, &datacenter)?;
    let login = Operation::AclLogin(AclLogin { auth_method, bearer_token, meta });
    match target.operate(&Credential::anonymous(), login).await {
        Ok(Report::Token(token)) => {
            let (accessor_id, secret_id) = (token.accessor_id.clone(), token.secret.clone());
            Ok(LoginResponse { token: Some(LoginToken { accessor_id, secret_id }) })
        }
        Ok(_) => Err(crate::unexpected_response()),
        // A rejected login is `Unauthenticated`, not `PermissionDenied`.
        Err(error) if error.kind == ErrorKind::Forbidden => Err(Status::unauthenticated(error.text)),
        Err(error) => Err(crate::refused(error)),
    }
}

async fn logout(agent: Arc<Agent>, request: Request<LogoutRequest>) -> Result<LogoutResponse, Status> {
    let LogoutRequest { token, datacenter } = request.into_inner();
    let target = datacenter_of_tokens(&agent, &datacenter)?;
    if token.is_empty() {
        return Err(Status::invalid_argument("token is empty: pass the secret ID returned by Login"));
    }
    match target.operate(&Credential::new(token), Operation::AclLogout).await {
        Ok(Report::Done) => Ok(LogoutResponse {}),
        Ok(_) => Err(crate::unexpected_response()),
        // Logout is idempotent: the response to an earlier attempt may have been lost.
        Err(error) if error == ApiError::acl_not_found() => Ok(LogoutResponse {}),
        Err(error) => Err(crate::refused(error)),
    }
}

/// Resolves the target datacenter. Fails if ACLs are disabled.
fn datacenter_of_tokens(agent: &Agent, name: &str) -> Result<SharedDatacenter, Status> {
    if !agent.identity.acl_enabled {
        return Err(Status::failed_precondition("ACL support disabled"));
    }
    if name.is_empty() {
        return Ok(Arc::clone(&agent.datacenter));
    }
    agent.datacenter_named(name).map_err(crate::refused)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use lictor_agent_core::testing::{ACLS, agent};
    use lictor_rpc::testing::FakeDatacenter;
    use lictor_runtime::Tasks;
    use tonic::Code;

    use super::*;
    use crate::client::{call, connect};

    fn request() -> LoginRequest {
        LoginRequest { auth_method: "k8s".into(), bearer_token: "proof".into(), ..LoginRequest::default() }
    }

    #[tokio::test]
    async fn login_returns_token_and_logout_is_idempotent() {
        let fake = FakeDatacenter::answering(Err(ApiError::no_leader()));
        let tasks = Tasks::new();
        let channel = connect(&agent(&fake, ACLS), &tasks).await;
        let LoginResponse { token } = call(&channel, LOGIN, "", request()).await.unwrap();
        assert_eq!(token, Some(LoginToken { accessor_id: "accessor".into(), secret_id: "secret".into() }));
        let given_back = LogoutRequest { token: "secret".into(), ..LogoutRequest::default() };
        let _: LogoutResponse = call(&channel, LOGOUT, "", given_back.clone()).await.unwrap();
        assert_eq!(fake.asked.lock().operations.pop(), Some((Credential::new("secret"), Operation::AclLogout)));
        *fake.refusal.lock() = Some(ApiError::acl_not_found());
        let _: LogoutResponse = call(&channel, LOGOUT, "", given_back).await.unwrap();
        assert!(tasks.stop(Duration::from_secs(5)).await);
    }

    #[tokio::test]
    async fn rejected_login_reports_reason() {
        let fake = FakeDatacenter::answering(Err(ApiError::no_leader()));
        *fake.refusal.lock() = Some(ApiError::permission_denied("this is no JWT"));
        let tasks = Tasks::new();
        let channel = connect(&agent(&fake, ACLS), &tasks).await;
        let without_tokens = connect(&agent(&fake, ""), &tasks).await;
        let other_namespace = LoginRequest { namespace: "team".into(), ..request() };
        for (channel, request, code, message) in [
            (&channel, request(), Code::Unauthenticated, "this is no JWT"),
            (&channel, other_namespace, Code::InvalidArgument, "namespace \"team\" does not exist"),
            (&without_tokens, request(), Code::FailedPrecondition, "ACL support disabled"),
        ] {
            let refused = call::<_, LoginResponse>(channel, LOGIN, "", request).await.unwrap_err();
            assert_eq!(refused.code(), code, "{refused}");
            assert!(refused.message().contains(message), "{refused}");
        }
        assert!(tasks.stop(Duration::from_secs(5)).await);
    }
}
