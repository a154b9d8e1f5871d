//! `/v1/agent/connect/authorize`: checks a client certificate against intentions, for proxies that delegate
//! authorization to the agent.

use axum::response::Response;
use lictor_config::decode::{self, Names};
use lictor_identity::SpiffeId;
use lictor_types::intention::{Action, decide};
use lictor_types::intention_rule::Rule;
use lictor_types::query::IntentionMatch;
use lictor_types::{Answer, ApiError, Intention, Query, Requirement, Resource, intention_ports};
use serde::{Deserialize, Serialize};

use crate::body::JsonBody;
use crate::cache::Cached;
use crate::error::{HandlerResult, HttpError, unexpected};
use crate::extract::ReadContext;

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct AuthorizeBody {
    target: String,
    #[serde(rename = "ClientCertURI")]
    client_cert_uri: String,
    client_cert_serial: String,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Decision {
    authorized: bool,
    reason: String,
}

/// `POST /v1/agent/connect/authorize`.
pub(crate) async fn authorize(ctx: ReadContext, body: JsonBody) -> HandlerResult {
    let body: AuthorizeBody = decode::decode(&body.0, Names::AnyCase)?;
    if body.target.is_empty() {
        return Err(HttpError::bad_request("Target service must be specified"));
    }
    let invalid = || ApiError::bad_request("ClientCertURI not a valid Connect identifier");
    let source = match body.client_cert_uri.parse::<SpiffeId>().map_err(|_| invalid())? {
        SpiffeId::Service { service, .. } => service.as_str().to_owned(),
        _ => return Err(HttpError::bad_request("ClientCertURI not a valid Service identifier")),
    };
    tracing::debug!(serial = body.client_cert_serial, source, target = body.target, "authorizing connection");
    ctx.require(Requirement::write(Resource::Service, body.target.as_str())).await?;
    let query = Query::IntentionMatch(IntentionMatch { by_source: false, name: body.target.clone() });
    // As in Consul, this also needs `intention:read`, which `service:write` implies unless a rule overrides it.
    let read = ctx
        .read_now(query)
        .await
        .map_err(|HttpError(error)| ApiError { text: format!("failed getting intention match: {error}"), ..error });
    let (_, Answer::Intentions(intentions)) = read? else { return unexpected() };
    let (authorized, reason) = match decide(&intentions, &source, &body.target) {
        Some(intention) => (intention.source.action == Action::Allow, reason(intention)),
        None => (ctx.state.agent.config.load().default_intention_allow, "Default intention policy".to_owned()),
    };
    let mut response: Response = ctx.json(&Decision { authorized, reason })?;
    // Intentions are never cached here.
    Cached::Miss.onto(response.headers_mut());
    Ok(response)
}

fn reason(intention: &Intention) -> String {
    let source = &intention.source;
    let (layer, says) = match source.rule() {
        Rule::Allow => ("L4", "Action: ALLOW".to_owned()),
        // The request names no port.
        Rule::Ports { ports, .. } => ("L4", format!("Ports: {}", intention_ports::describe(&ports))),
        Rule::Permissions(permissions) => ("L7", format!("Permissions: {}", permissions.len())),
        _ => ("L4", "Action: DENY".to_owned()),
    };
    format!(
        "Matched {layer} intention: default/{} => default/{} (Precedence: {}, {says})",
        source.name, intention.destination, source.precedence
    )
}

#[cfg(test)]
mod tests {
    use lictor_rpc::testing::at;
    use lictor_types::intention::{HttpPermission, IntentionPermission};
    use lictor_types::{Index, SourceIntention};

    use super::*;
    use crate::testing::Tested;

    fn intention(source: &str, action: Action) -> Intention {
        let source = SourceIntention { precedence: 9, ..SourceIntention::new(source, action) };
        let meta = std::collections::BTreeMap::new();
        Intention { destination: "db".into(), source, create_index: Index(1), modify_index: Index(1), meta }
    }

    #[tokio::test]
    async fn intentions_take_precedence_over_default_policy() {
        let mut with_permissions = intention("careful", Action::Deny);
        with_permissions.source.permissions =
            vec![IntentionPermission { action: Action::Allow, http: HttpPermission::default() }];
        let intentions = vec![intention("web", Action::Allow), intention("bad", Action::Deny), with_permissions];
        let tested = Tested::guarded(at(3, Answer::Intentions(intentions)));
        let uri = |service: &str| {
            format!("spiffe://11111111-2222-3333-4444-555555555555.consul/ns/default/dc/dc1/svc/{service}")
        };
        let authorize = async |target: &str, uri: &str| {
            let body =
                serde_json::json!({"Target": target, "ClientCertURI": uri, "ClientCertSerial": "01"}).to_string();
            let got = tested.call("POST", "/v1/agent/connect/authorize", &body).await;
            (got.status.as_u16(), got.body)
        };
        let (status, body) = authorize("db", &uri("web")).await;
        assert_eq!(status, 200, "{body}");
        assert!(body.contains("\"Authorized\":true") && body.contains("Matched L4 intention: default/web"), "{body}");
        for (target, source) in [("db", "bad"), ("DB", "Bad")] {
            let (_, body) = authorize(target, &uri(source)).await;
            assert!(body.contains("\"Authorized\":false") && body.contains("intention: default/bad"), "{body}");
        }
        let (_, body) = authorize("db", &uri("careful")).await;
        let reason = r"Matched L7 intention: default/careful =\u003e default/db (Precedence: 9, Permissions: 1)";
        assert!(body.contains("\"Authorized\":false") && body.contains(reason), "{body}");
        assert!(authorize("db", &uri("other")).await.1.contains("Default intention policy"));
        assert_eq!(authorize("", &uri("web")).await, (400, "Target service must be specified".into()));
        assert_eq!(authorize("db", "x").await, (400, "ClientCertURI not a valid Connect identifier".into()));
        let ca_uri = "spiffe://11111111-2222-3333-4444-555555555555.consul";
        assert_eq!(authorize("db", ca_uri).await, (400, "ClientCertURI not a valid Service identifier".into()));
        *tested.fake.told.lock() = Some(Box::new(|_| Err(ApiError::permission_denied("no intentions"))));
        let denied = "failed getting intention match: Permission denied: no intentions";
        assert_eq!(authorize("db", &uri("web")).await, (403, denied.into()));
        tested.fake.forbidden.lock().push("db".into());
        assert_eq!(authorize("db", &uri("web")).await, (403, "Permission denied: \"db\"".into()));
    }
}
