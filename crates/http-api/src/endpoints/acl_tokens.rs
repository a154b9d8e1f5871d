//! `/v1/acl/token`: ACL token CRUD.

use lictor_types::acl::templates::Template;
use lictor_types::acl::{
    AclKind, AclRow, AclSet, AclWhich, Link, NodeIdentity, Policy, Role, ServiceIdentity, TemplatedPolicy,
};
use lictor_types::json::null_is_default;
use lictor_types::{ApiError, Command, Timestamp, Token, duration};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::acl::{
    AclObject, all_now, body_of, check_enabled, check_id, hash_of, object_now, policy_of, remove, rows, shown,
};
use crate::body::JsonBody;
use crate::error::{HandlerResult, HttpError, unexpected};
use crate::extract::{PathSuffix, ReadContext, WriteContext};

/// Go's zero `time.Time`.
pub(crate) const GO_ZERO_TIME: &str = "0001-01-01T00:00:00Z";

/// The request body of a token write.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct TokenBody {
    #[serde(rename = "AccessorID")]
    accessor_id: String,
    #[serde(rename = "SecretID")]
    secret_id: String,
    description: Option<String>,
    #[serde(deserialize_with = "null_is_default")]
    policies: Vec<Link>,
    #[serde(deserialize_with = "null_is_default")]
    roles: Vec<Link>,
    #[serde(deserialize_with = "null_is_default")]
    service_identities: Vec<ServiceIdentity>,
    #[serde(deserialize_with = "null_is_default")]
    node_identities: Vec<NodeIdentity>,
    #[serde(deserialize_with = "null_is_default")]
    templated_policies: Vec<TemplatedPolicy>,
    local: bool,
    auth_method: String,
    expiration_time: Option<String>,
    /// A Go duration or nanoseconds.
    #[serde(rename = "ExpirationTTL")]
    expiration_ttl: Value,
}

impl TokenBody {
    fn lifetime_nanos(&self) -> Result<Option<u64>, ApiError> {
        let negative = |text: &str| ApiError::failed(format!("Token Expiration TTL '{text}' should be > 0"));
        match &self.expiration_ttl {
            Value::Null => Ok(None),
            Value::Number(number) => match number.as_i64().unwrap_or_default() {
                0 => Ok(None),
                nanos => u64::try_from(nanos).map(Some).map_err(|_| negative(&format!("{nanos}ns"))),
            },
            Value::String(text) if text.starts_with('-') => Err(negative(text)),
            Value::String(text) => match duration::parse(text) {
                Ok(lifetime) => Ok(u64::try_from(lifetime.as_nanos()).ok().filter(|nanos| *nanos > 0)),
                Err(error) => Err(ApiError::bad_request(format!("Token decoding failed: ExpirationTTL: {error}"))),
            },
            other => Err(ApiError::bad_request(format!("Token decoding failed: {other} is not a valid ExpirationTTL"))),
        }
    }

    fn into_set(self, create: bool) -> Result<AclSet, ApiError> {
        let lifetime_nanos = self.lifetime_nanos()?;
        let expiration_time = match self.expiration_time.as_deref() {
            None | Some("" | GO_ZERO_TIME) => None,
            Some(text) => {
                let time = OffsetDateTime::parse(text, &Rfc3339).map_err(|error| {
                    ApiError::bad_request(format!("Token decoding failed: ExpirationTime: {error}"))
                })?;
                Some(Timestamp(u64::try_from(time.unix_timestamp()).unwrap_or_default() * 1000))
            }
        };
        let token = Token {
            accessor_id: self.accessor_id,
            secret: self.secret_id,
            description: self.description.unwrap_or_default(),
            policies: self.policies,
            roles: self.roles,
            service_identities: self.service_identities,
            node_identities: self.node_identities,
            templated_policies: self.templated_policies,
            local: self.local,
            auth_method: self.auth_method,
            expiration_time,
            ..Token::default()
        };
        Ok(AclSet { row: AclRow::Token(Box::new(token)), create, lifetime_nanos })
    }
}

/// The API representation of a token.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct TokenView<'a> {
    /// The secret under its legacy field name, for older clients.
    #[serde(rename = "ID", skip_serializing_if = "Option::is_none")]
    id: Option<&'a str>,
    #[serde(rename = "AccessorID")]
    accessor_id: &'a str,
    #[serde(rename = "SecretID")]
    secret_id: &'a str,
    description: &'a str,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    policies: &'a [Link],
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    roles: &'a [Link],
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    service_identities: &'a [ServiceIdentity],
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    node_identities: &'a [NodeIdentity],
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    templated_policies: &'a [TemplatedPolicy],
    local: bool,
    #[serde(skip_serializing_if = "str::is_empty")]
    auth_method: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    expiration_time: Option<String>,
    create_time: String,
    hash: String,
    create_index: u64,
    modify_index: u64,
}

impl<'a> TokenView<'a> {
    /// `with_id` adds the legacy `ID` field, as in the bootstrap response.
    pub(crate) fn new(token: &'a Token, with_id: bool) -> Self {
        let view = Self {
            id: None,
            accessor_id: &token.accessor_id,
            secret_id: "",
            description: &token.description,
            policies: &token.policies,
            roles: &token.roles,
            service_identities: &token.service_identities,
            node_identities: &token.node_identities,
            templated_policies: &token.templated_policies,
            local: token.local,
            auth_method: &token.auth_method,
            expiration_time: token.expiration_time.map(Timestamp::to_rfc3339),
            create_time: token.create_time.to_rfc3339(),
            hash: String::new(),
            create_index: token.create_index.0,
            modify_index: token.modify_index.0,
        };
        // Hash without the secret, so that a client who may not see it cannot guess it from the hash.
        let hash = serde_json::to_value(&view).map(|value| hash_of(&value)).unwrap_or_default();
        Self { id: with_id.then_some(token.secret.as_str()), secret_id: &token.secret, hash, ..view }
    }
}

fn of(row: AclRow) -> Option<Box<Token>> {
    if let AclRow::Token(token) = row { Some(token) } else { None }
}

/// `GET /v1/acl/tokens`.
pub(crate) async fn list(ctx: ReadContext) -> HandlerResult {
    let (meta, rows) = rows(&ctx, AclKind::Token, AclWhich::All).await?;
    let links =
        |links: &[Link], name: &str| ctx.params.text(name).is_none_or(|id| links.iter().any(|link| link.id == id));
    let matches_filter = |token: &Token| {
        links(&token.policies, "policy")
            && links(&token.roles, "role")
            && ctx.params.text("authmethod").is_none_or(|name| token.auth_method == name)
            && ctx
                .params
                .text("servicename")
                .is_none_or(|name| token.service_identities.iter().any(|it| it.service_name == name))
    };
    let tokens: Vec<Box<Token>> = rows.into_iter().filter_map(of).filter(|token| matches_filter(token)).collect();
    let shown: Vec<TokenView<'_>> = tokens.iter().map(|token| TokenView::new(token, false)).collect();
    ctx.respond(meta, &shown)
}

/// `GET /v1/acl/token/ACCESSOR`.
pub(crate) async fn get(ctx: ReadContext, PathSuffix(id): PathSuffix) -> HandlerResult {
    check_enabled(&ctx)?;
    check_id("token", &id)?;
    if ctx.params.has("expanded") {
        return expanded(ctx, id).await;
    }
    one(ctx, AclWhich::Id(id)).await
}

/// `?expanded`: a token with its full roles and policies, including the synthetic policies of its identities.
async fn expanded(ctx: ReadContext, id: String) -> HandlerResult {
    let (meta, mut found) = rows(&ctx, AclKind::Token, AclWhich::Id(id)).await?;
    let token = found.pop().and_then(of).ok_or_else(ApiError::acl_not_found)?;
    let roles = all_now(&ctx, AclKind::Role).await?;
    let policies = all_now(&ctx, AclKind::Policy).await?;
    let has = |links: &[Link], id: &str| links.iter().any(|link| link.id == id);
    let roles: Vec<Role> = roles.into_iter().filter_map(Role::of).filter(|role| has(&token.roles, &role.id)).collect();
    let is_given = |id: &str| has(&token.policies, id) || roles.iter().any(|role| has(&role.policies, id));
    let stored = policies.into_iter().filter_map(Policy::of).filter(|policy| is_given(&policy.id));
    let services = token.service_identities.iter().chain(roles.iter().flat_map(|role| &role.service_identities));
    let nodes = token.node_identities.iter().chain(roles.iter().flat_map(|role| &role.node_identities));
    let templated = token.templated_policies.iter().chain(roles.iter().flat_map(|role| &role.templated_policies));
    let made = services.map(|it| ("builtin/service", it.service_name.as_str(), it.datacenters.clone()));
    let made = made.chain(nodes.map(|it| ("builtin/node", it.node_name.as_str(), vec![it.datacenter.clone()])));
    let made = made.chain(templated.map(|it| {
        let name = it.template_variables.as_ref().map_or("", |variables| variables.name.as_str());
        (it.template_name.as_str(), name, it.datacenters.clone())
    }));
    let made = made.filter_map(|(template, name, datacenters)| {
        let policy = policy_of(Template::named(template)?, name).ok()?;
        Some(Policy { datacenters, ..policy })
    });
    let identity = &ctx.state.agent.identity;
    let mut view = serde_json::to_value(TokenView::new(&token, false)).unwrap_or_default();
    let more = json!({
        "ExpandedPolicies": stored.chain(made).map(|policy| shown(&policy, false)).collect::<Vec<_>>(),
        "ExpandedRoles": roles.iter().map(|role| shown(role, false)).collect::<Vec<_>>(),
        "AgentACLDefaultPolicy": if identity.default_allow { "allow" } else { "deny" },
        "AgentACLDownPolicy": ctx.state.agent.config.load().acl.down_policy.as_str(),
        "ResolvedByAgent": identity.node_name,
    });
    if let (Value::Object(view), Value::Object(more)) = (&mut view, more) {
        view.extend(more);
    }
    ctx.respond(meta, &view)
}

/// `GET /v1/acl/token/self`: the caller's own token.
pub(crate) async fn get_own(ctx: ReadContext) -> HandlerResult {
    one(ctx, AclWhich::Own).await
}

async fn one(ctx: ReadContext, which: AclWhich) -> HandlerResult {
    let (meta, mut rows) = rows(&ctx, AclKind::Token, which).await?;
    match rows.pop().and_then(of) {
        Some(token) => ctx.respond(meta, &TokenView::new(&token, false)),
        // Unlike other ACL objects, a missing token is a 403: clients rely on that.
        None => Err(ApiError::acl_not_found().into()),
    }
}

/// `PUT /v1/acl/token`: creates a token.
pub(crate) async fn create(ctx: WriteContext, body: JsonBody) -> HandlerResult {
    check_enabled(&ctx)?;
    let mut token: TokenBody = body_of("Token", &body.0)?;
    if token.accessor_id.is_empty() {
        token.accessor_id = ctx.state.agent.rng.uuid();
    }
    write(ctx, token, true).await
}

/// `PUT /v1/acl/token/ACCESSOR` and `PUT /v1/acl/token/ACCESSOR/clone`.
pub(crate) async fn update(ctx: WriteContext, PathSuffix(id): PathSuffix, body: JsonBody) -> HandlerResult {
    check_enabled(&ctx)?;
    if let Some(id) = id.strip_suffix("/clone") {
        return clone(ctx, id.to_owned(), body).await;
    }
    let mut token: TokenBody = body_of("Token", &body.0)?;
    if !token.accessor_id.is_empty() && token.accessor_id != id {
        return Err(HttpError::bad_request("Token Accessor ID in URL and payload do not match"));
    }
    check_id("token", &id)?;
    token.accessor_id = id;
    write(ctx, token, false).await
}

async fn clone(ctx: WriteContext, id: String, body: JsonBody) -> HandlerResult {
    let request: TokenBody = body_of("Token", &body.0)?;
    check_id("token", &id)?;
    let original = of(object_now(&ctx, AclKind::Token, id).await?).ok_or_else(ApiError::acl_not_found)?;
    if !original.auth_method.is_empty() {
        return Err(ApiError::failed("Cannot clone a token created from an auth method").into());
    }
    let token = TokenBody {
        accessor_id: ctx.state.agent.rng.uuid(),
        description: request.description.filter(|text| !text.is_empty()).or_else(|| Some(original.description.clone())),
        policies: original.policies,
        roles: original.roles,
        service_identities: original.service_identities,
        node_identities: original.node_identities,
        templated_policies: original.templated_policies,
        local: original.local,
        expiration_time: original.expiration_time.map(Timestamp::to_rfc3339),
        ..TokenBody::default()
    };
    write(ctx, token, true).await
}

async fn write(ctx: WriteContext, token: TokenBody, create: bool) -> HandlerResult {
    let id = token.accessor_id.clone();
    ctx.write(Command::AclSet(Box::new(token.into_set(create)?))).await?;
    let Some(token) = of(object_now(&ctx, AclKind::Token, id).await?) else { return unexpected() };
    ctx.json(&TokenView::new(&token, false))
}

/// `DELETE /v1/acl/token/ACCESSOR`.
pub(crate) async fn delete(ctx: WriteContext, PathSuffix(id): PathSuffix) -> HandlerResult {
    check_enabled(&ctx)?;
    check_id("token", &id)?;
    remove(ctx, AclKind::Token, id).await
}
