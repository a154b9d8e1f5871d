//! `/v1/acl/oidc`: single sign-on. These endpoints need no token.

use std::collections::BTreeMap;

use lictor_rpc::extension::{ExtendedCommand, ExtendedOutcome, OidcCommand};
use lictor_types::Credential;
use serde::Deserialize;
use serde_json::json;

use super::acl::{body_of, check_enabled};
use super::acl_tokens::TokenView;
use crate::body::JsonBody;
use crate::error::{HandlerResult, unexpected};
use crate::extract::{Caller, ReadContext, WriteContext};

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Body {
    auth_method: String,
    client_nonce: String,
    #[serde(rename = "RedirectURI")]
    redirect_uri: String,
    #[serde(deserialize_with = "lictor_types::json::null_is_default")]
    meta: BTreeMap<String, String>,
    state: String,
    code: String,
}

/// `GET /v1/internal/ui/oidc-auth-methods`.
pub(crate) async fn methods(ctx: ReadContext) -> HandlerResult {
    execute(&ctx, OidcCommand::Methods).await
}

/// `POST /v1/acl/oidc/auth-url`.
pub(crate) async fn auth_url(ctx: WriteContext, body: JsonBody) -> HandlerResult {
    let Body { auth_method: method, client_nonce, redirect_uri, meta, .. } = body_of("Request", &body.0)?;
    execute(&ctx, OidcCommand::AuthUrl { method, client_nonce: Credential::new(client_nonce), redirect_uri, meta })
        .await
}

/// `POST /v1/acl/oidc/callback`.
pub(crate) async fn callback(ctx: WriteContext, body: JsonBody) -> HandlerResult {
    let body: Body = body_of("Request", &body.0)?;
    let [client_nonce, state, code] = [body.client_nonce, body.state, body.code].map(Credential::new);
    execute(&ctx, OidcCommand::Callback { method: body.auth_method, client_nonce, state, code }).await
}

async fn execute(caller: &Caller, command: OidcCommand) -> HandlerResult {
    check_enabled(caller)?;
    // A user whose token has expired may still send it.
    match caller.datacenter().execute(&Credential::anonymous(), ExtendedCommand::Oidc(command)).await? {
        ExtendedOutcome::AuthMethods(methods) => caller
            .json(&Vec::from_iter(methods.iter().map(|(name, shown)| json!({ "Name": name, "DisplayName": shown })))),
        ExtendedOutcome::Secret(url) => caller.json(&json!({ "AuthURL": url.secret })),
        ExtendedOutcome::Token(token) => caller.json(&TokenView::new(&token, false)),
        _ => unexpected(),
    }
}
