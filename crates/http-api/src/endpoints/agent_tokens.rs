//! `/v1/agent/token`: updates the agent's own ACL tokens at runtime.

use axum::response::Response;
use lictor_agent_core::tokens::TokenKind;
use lictor_config::decode::{self, Names};
use lictor_types::{ApiError, Credential, Requirement, Resource};
use serde::Deserialize;

use super::acl::check_enabled;
use crate::body::JsonBody;
use crate::error::HandlerResult;
use crate::extract::{Caller, PathSuffix};

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct TokenBody {
    token: String,
}

/// `PUT /v1/agent/token/KIND`.
pub(crate) async fn update(caller: Caller, PathSuffix(name): PathSuffix, body: JsonBody) -> HandlerResult {
    let agent = &caller.state.agent;
    check_enabled(&caller)?;
    caller.require(Requirement::write(Resource::Agent, agent.identity.node_name.as_str())).await?;
    let TokenBody { token } = decode::decode(&body.0, Names::AnyCase)?;
    let Some(kind) = TokenKind::named(&name) else {
        return Err(ApiError::not_found(format!("Token {name:?} is unknown")).into());
    };
    agent.local.replace_token(kind, Credential::new(token)).await?;
    tracing::info!(token = kind.name(), "Updated agent's ACL token");
    Ok(Response::default())
}

#[cfg(test)]
mod tests {
    use lictor_rpc::testing::at;
    use lictor_types::Answer;

    use crate::testing::Tested;

    #[tokio::test]
    async fn token_update_requires_agent_write() {
        let off = Tested::responding(at(1, Answer::Keys(Vec::new())));
        let got = off.call("PUT", "/v1/agent/token/default", "{}").await;
        assert_eq!((got.status.as_u16(), got.body.as_str()), (401, "ACL support disabled"));
        let on = Tested::guarded(at(1, Answer::Keys(Vec::new())));
        let put = async |name: &str| {
            let got = on.call("PUT", &format!("/v1/agent/token/{name}"), "{\"Token\": \"new\"}").await;
            (got.status.as_u16(), got.body)
        };
        assert_eq!(put("other").await, (404, "Token \"other\" is unknown".into()));
        assert_eq!(put("replication").await.0, 200, "scripts pass");
        assert_eq!(put("acl_token").await, (200, String::new()));
        on.fake.forbidden.lock().push("n1".into());
        assert_eq!(put("default").await.0, 403);
        let tokens: Vec<String> =
            on.fake.asked.lock().operations.iter().map(|(token, _)| token.secret.clone()).collect();
        assert!(tokens.contains(&"new".to_owned()), "{tokens:?}");
    }

    #[tokio::test]
    async fn recovery_token_grants_only_agent_access_without_rpc() {
        let on = Tested::guarded(at(1, Answer::Keys(Vec::new())));
        assert_eq!(on.call("PUT", "/v1/agent/token/agent_recovery", "{\"Token\": \"key\"}").await.status, 200);
        on.fake.forbidden.lock().extend(["n1".into(), "web".into()]);
        assert_eq!(on.call("PUT", "/v1/agent/token/dns", "{}").await.status, 403, "another token");
        let count = on.fake.asked.lock().operations.len();
        assert_eq!(on.call("PUT", "/v1/agent/token/dns?token=key", "{}").await.status, 200);
        let refused = on.call("PUT", "/v1/agent/service/register?token=key", "{\"Name\": \"web\"}").await;
        assert_eq!(refused.status, 403, "{}", refused.body);
        assert_eq!(on.fake.asked.lock().operations.len(), count, "no server was called");
    }
}
