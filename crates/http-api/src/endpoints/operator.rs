//! `/v1/operator/join-token`: join tokens, a Lictor extension.

use std::time::Duration;

use lictor_config::decode::{self, Names};
use lictor_types::rpc::{CreateJoinToken, Operation, Report};
use lictor_types::{NodeName, Timestamp, duration};
use serde::{Deserialize, Serialize};

use crate::body::JsonBody;
use crate::error::{HandlerResult, unexpected};
use crate::extract::{PathSuffix, ReadContext, WriteContext};

/// Default TTL of a single-use join token.
const JOIN_TOKEN_VALID: Duration = Duration::from_secs(3600);
/// Default TTL of a reusable join token.
const REUSABLE_JOIN_TOKEN_VALID: Duration = Duration::from_secs(90 * 24 * 3600);

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct JoinTokenBody {
    services: Vec<String>,
    node: Option<NodeName>,
    #[serde(rename = "TTL", with = "duration::optional")]
    ttl: Option<Duration>,
    reusable: bool,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct JoinTokenMade {
    #[serde(rename = "ID")]
    id: Option<String>,
    #[serde(rename = "SecretID")]
    secret_id: String,
    #[serde(rename = "TTL")]
    ttl: String,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct JoinTokenJson<'a> {
    #[serde(rename = "ID")]
    id: String,
    services: &'a [String],
    #[serde(skip_serializing_if = "Option::is_none")]
    node: Option<&'a NodeName>,
    reusable: bool,
    /// `None` if the token never expires.
    #[serde(skip_serializing_if = "Option::is_none")]
    expiration_time: Option<String>,
}

/// `PUT /v1/operator/join-token`: creates a join token, single-use unless `Reusable`. The body is optional:
/// `{"Services":["web"],"Node":"web-1","TTL":"10m"}`.
pub(crate) async fn create_join_token(ctx: WriteContext, body: JsonBody) -> HandlerResult {
    let JoinTokenBody { services, node, ttl, reusable } =
        if body.0.is_empty() { JoinTokenBody::default() } else { decode::decode(&body.0, Names::SnakeToo)? };
    let valid = ttl.unwrap_or(if reusable { REUSABLE_JOIN_TOKEN_VALID } else { JOIN_TOKEN_VALID });
    let request = CreateJoinToken { services, valid_seconds: valid.as_secs(), node, reusable };
    let Report::JoinToken(secret, id) = ctx.operate(Operation::CreateJoinToken(request)).await? else {
        return unexpected();
    };
    ctx.json(&JoinTokenMade { id, secret_id: secret.secret, ttl: duration::format(valid) })
}

/// `GET /v1/operator/join-token`: the valid tokens, without their secrets.
pub(crate) async fn join_tokens(ctx: ReadContext) -> HandlerResult {
    let Report::JoinTokens(tokens) = ctx.operate(Operation::JoinTokens).await? else { return unexpected() };
    let entries = tokens.iter().map(|token| JoinTokenJson {
        id: token.id(),
        services: &token.services,
        node: token.node.as_ref(),
        reusable: token.reusable,
        expiration_time: (token.expiration_time != Timestamp::NEVER).then(|| token.expiration_time.to_rfc3339()),
    });
    ctx.json(&entries.collect::<Vec<_>>())
}

/// `DELETE /v1/operator/join-token/ID`: revokes a token.
pub(crate) async fn delete_join_token(ctx: WriteContext, PathSuffix(id): PathSuffix) -> HandlerResult {
    match ctx.operate(Operation::DeleteJoinToken(id)).await? {
        Report::Done => Ok(http::Response::default()),
        _ => unexpected(),
    }
}

#[cfg(test)]
mod tests {
    use http::StatusCode;
    use lictor_rpc::testing::at;
    use lictor_types::Answer;
    use serde_json::{Value, json};

    use super::*;
    use crate::testing::Tested;

    #[tokio::test]
    async fn join_tokens_are_created_listed_and_revoked() {
        const PATH: &str = "/v1/operator/join-token";
        let api = Tested::responding(at(5, Answer::KvEntry(None)));
        let made = api.call("PUT", PATH, r#"{"Services":["web"],"TTL":"10m"}"#).await;
        assert_eq!(made.body, r#"{"ID":"join-id","SecretID":"join-secret","TTL":"10m0s"}"#);
        let made = api.call("PUT", PATH, r#"{"Reusable":true}"#).await;
        assert!(made.body.contains(r#""TTL":"2160h0m0s""#), "{}", made.body);
        let listed: Value = serde_json::from_str(&api.get(PATH).await.body).unwrap();
        let (id, end) = ("04".repeat(16), "1970-01-01T00:00:09Z");
        assert_eq!(listed, json!([{ "ID": id, "Services": ["web"], "Reusable": true, "ExpirationTime": end }]));
        assert_eq!(api.call("DELETE", &format!("{PATH}/0404"), "").await.status, StatusCode::OK);
        let operations = api.fake.asked.lock().operations.clone();
        let reusable = operations.iter().filter(|(_, it)| matches!(it, Operation::CreateJoinToken(it) if it.reusable));
        assert_eq!(reusable.count(), 1);
        assert_eq!(operations.last().unwrap().1, Operation::DeleteJoinToken("0404".into()));
    }
}
