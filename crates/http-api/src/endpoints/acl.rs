//! `/v1/acl`: policies, roles, auth methods, binding rules, bootstrap and login. Tokens are in `acl_tokens.rs`.

use std::collections::BTreeMap;

use aws_lc_rs::digest::{SHA256, digest};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use lictor_config::decode::{self, Names};
use lictor_types::acl::templates::{TEMPLATES, Template};
use lictor_types::acl::{
    AclDelete, AclKind, AclLogin, AclQuery, AclRow, AclSet, AclWhich, AuthMethod, BindingRule, Policy, Role,
    TemplateVariables,
};
use lictor_types::error::ErrorKind;
use lictor_types::{
    Access, Answer, ApiError, Command, Credential, Operation, Query, QueryOptions, Report, Requirement, Resource,
    Timestamp,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::acl_tokens::{GO_ZERO_TIME, TokenView};
use crate::body::JsonBody;
use crate::error::{HandlerResult, HttpError, unexpected};
use crate::extract::{Caller, Meta, PathSuffix, ReadContext, WriteContext};

/// Characters of a UUID.
pub(super) const UUID_LENGTH: usize = 36;
/// Maximum number of authorizations in one request.
const AUTHORIZATIONS_MAX: usize = 64;

/// An ACL object with CRUD endpoints keyed by ID.
pub(crate) trait AclObject: Serialize + DeserializeOwned + Send + Sync + Sized {
    const KIND: AclKind;
    /// The type name in Consul's decoding errors.
    const TYPE_NAME: &'static str;
    fn of(row: AclRow) -> Option<Self>;
    fn into_acl_row(self) -> AclRow;
    /// The field that the URL path refers to.
    fn id(&mut self) -> &mut String;
    /// Whether the agent generates the ID. Otherwise the client supplies it.
    const HAS_UUID: bool = true;
    /// Fields omitted from list responses.
    const NOT_LISTED: &'static [&'static str] = &[];
    /// Whether this object matches the list request's filter parameter.
    fn is_listed(&self, _: &ReadContext) -> bool {
        true
    }
}

macro_rules! row {
    ($row:ident, $noun:literal, $id:ident, { $($more:item)* }) => {
        impl AclObject for $row {
            const KIND: AclKind = AclKind::$row;
            const TYPE_NAME: &'static str = $noun;
            fn of(row: AclRow) -> Option<Self> {
                if let AclRow::$row(it) = row { Some(*it) } else { None }
            }
            fn into_acl_row(self) -> AclRow {
                AclRow::$row(Box::new(self))
            }
            fn id(&mut self) -> &mut String {
                &mut self.$id
            }
            $($more)*
        }
    };
}

row!(Policy, "Policy", id, {
    const NOT_LISTED: &'static [&'static str] = &["Rules"];
});
row!(Role, "Role", id, {
    fn is_listed(&self, ctx: &ReadContext) -> bool {
        ctx.params.text("policy").is_none_or(|id| self.policies.iter().any(|link| link.id == id))
    }
});
row!(AuthMethod, "AuthMethod", name, {
    const HAS_UUID: bool = false;
    const NOT_LISTED: &'static [&'static str] = &["Config"];
});
row!(BindingRule, "BindingRule", id, {
    fn is_listed(&self, ctx: &ReadContext) -> bool {
        ctx.params.text("authmethod").is_none_or(|name| self.auth_method == name)
    }
});

/// Fails with 401 if ACLs are disabled.
pub(crate) fn check_enabled(caller: &Caller) -> Result<(), ApiError> {
    if caller.state.agent.identity.acl_enabled {
        return Ok(());
    }
    Err(ApiError::new(ErrorKind::Unauthorized, "ACL support disabled"))
}

/// The name of `kind` in error messages.
fn kind_name(kind: AclKind) -> &'static str {
    match kind {
        AclKind::AuthMethod => "auth method",
        AclKind::BindingRule => "binding rule",
        AclKind::Policy => "policy",
        AclKind::Role => "role",
        AclKind::Token => "token",
    }
}

/// Validates the ID or name in the path, with Consul's error messages.
fn check_named<T: AclObject>(id: &str) -> Result<(), ApiError> {
    let noun = kind_name(T::KIND);
    if T::HAS_UUID {
        return check_id(noun, id);
    }
    if id.is_empty() { Err(ApiError::bad_request(format!("Missing {noun} name"))) } else { Ok(()) }
}

/// Validates an ID, with Consul's error messages.
pub(crate) fn check_id(noun: &str, id: &str) -> Result<(), ApiError> {
    match id.len() {
        0 => Err(ApiError::bad_request(format!("Missing {noun} ID"))),
        UUID_LENGTH => Ok(()),
        _ => Err(ApiError::failed(format!("failed acl {noun} lookup: index error: UUID must be 36 characters"))),
    }
}

/// Decodes a request body, with Consul's error messages.
pub(crate) fn body_of<T: DeserializeOwned>(noun: &str, body: &[u8]) -> Result<T, ApiError> {
    if body.is_empty() {
        return Err(ApiError::bad_request(format!("{noun} decoding failed: EOF")));
    }
    decode::decode(body, Names::AnyCase).map_err(|error| {
        let text = error.text.strip_prefix("Request decode failed").map(|rest| format!("{noun} decoding failed{rest}"));
        ApiError { text: text.unwrap_or(error.text), ..error }
    })
}

/// Hashes an object's content, excluding its indexes and creation time.
pub(crate) fn hash_of(row: &Value) -> String {
    let mut row = row.clone();
    if let Value::Object(fields) = &mut row {
        fields.retain(|name, _| !matches!(name.as_str(), "CreateIndex" | "ModifyIndex" | "CreateTime"));
    }
    STANDARD.encode(digest(&SHA256, row.to_string().as_bytes()))
}

/// The API representation of an object.
pub(crate) fn shown<T: AclObject>(row: &T, is_listed: bool) -> Value {
    let mut value = serde_json::to_value(row).unwrap_or_default();
    let hash = hash_of(&value);
    if let Value::Object(fields) = &mut value {
        if is_listed {
            fields.retain(|name, _| !T::NOT_LISTED.contains(&name.as_str()));
        }
        if matches!(T::KIND, AclKind::Policy | AclKind::Role) {
            fields.insert("Hash".into(), hash.into());
        }
    }
    value
}

/// Reads objects with the request's query options.
pub(crate) async fn rows(ctx: &ReadContext, kind: AclKind, which: AclWhich) -> Result<(Meta, Vec<AclRow>), HttpError> {
    check_enabled(ctx)?;
    match ctx.read(Query::Acl(AclQuery { kind, which })).await? {
        (meta, Answer::Acl(rows)) => Ok((meta, rows)),
        _ => unexpected(),
    }
}

/// Reads all objects of `kind` without blocking, to supplement a blocking read.
pub(crate) async fn all_now(ctx: &ReadContext, kind: AclKind) -> Result<Vec<AclRow>, HttpError> {
    match ctx.read_now(Query::Acl(AclQuery { kind, which: AclWhich::All })).await? {
        (_, Answer::Acl(rows)) => Ok(rows),
        _ => unexpected(),
    }
}

/// Reads back one object after a write.
pub(crate) async fn object_now(ctx: &WriteContext, kind: AclKind, id: String) -> Result<AclRow, HttpError> {
    let query = Query::Acl(AclQuery { kind, which: AclWhich::Id(id) });
    let read = ctx.datacenter().read(&ctx.credential, query, QueryOptions::default()).await?;
    match read.answer {
        Answer::Acl(mut rows) => Ok(rows
            .pop()
            .ok_or_else(|| ApiError::failed("failed to read the ACL object: it was deleted concurrently"))?),
        _ => unexpected(),
    }
}

/// `GET /v1/acl/…s`.
pub(crate) async fn list<T: AclObject>(ctx: ReadContext) -> HandlerResult {
    let (meta, rows) = rows(&ctx, T::KIND, AclWhich::All).await?;
    let mut rows: Vec<Value> =
        rows.into_iter().filter_map(T::of).filter(|row| row.is_listed(&ctx)).map(|row| shown(&row, true)).collect();
    if matches!(T::KIND, AclKind::Policy) {
        rows.sort_by_cached_key(|row| row["Name"].as_str().map(str::to_ascii_lowercase));
    }
    ctx.respond(meta, &rows)
}

async fn one<T: AclObject>(ctx: ReadContext, which: AclWhich) -> HandlerResult {
    let (meta, mut rows) = rows(&ctx, T::KIND, which).await?;
    match rows.pop().and_then(T::of) {
        Some(row) => ctx.respond(meta, &shown(&row, false)),
        None => {
            let noun = kind_name(T::KIND);
            Err(ApiError::not_found(format!("Requested {noun} does not exist: ACL not found")).into())
        }
    }
}

/// `GET /v1/acl/…/ID`; an auth method by its name.
pub(crate) async fn get<T: AclObject>(ctx: ReadContext, PathSuffix(id): PathSuffix) -> HandlerResult {
    check_enabled(&ctx)?;
    check_named::<T>(&id)?;
    one::<T>(ctx, AclWhich::Id(id)).await
}

/// `GET /v1/acl/…/name/NAME`.
pub(crate) async fn get_named<T: AclObject>(ctx: ReadContext, PathSuffix(name): PathSuffix) -> HandlerResult {
    check_enabled(&ctx)?;
    if name.is_empty() {
        return Err(HttpError::bad_request(format!("Missing {} Name", kind_name(T::KIND))));
    }
    one::<T>(ctx, AclWhich::Name(name)).await
}

/// `PUT /v1/acl/…`: creates an object.
pub(crate) async fn create<T: AclObject>(ctx: WriteContext, body: JsonBody) -> HandlerResult {
    check_enabled(&ctx)?;
    let mut row: T = body_of(T::TYPE_NAME, &body.0)?;
    if T::HAS_UUID {
        if !row.id().is_empty() {
            let noun = T::TYPE_NAME.to_lowercase();
            return Err(HttpError::bad_request(format!("Cannot specify the ID when creating a new {noun}")));
        }
        *row.id() = ctx.state.agent.rng.uuid();
    }
    write(ctx, row, true).await
}

/// `PUT /v1/acl/…/ID`: replaces an object.
pub(crate) async fn update<T: AclObject>(
    ctx: WriteContext,
    PathSuffix(id): PathSuffix,
    body: JsonBody,
) -> HandlerResult {
    check_enabled(&ctx)?;
    let mut row: T = body_of(T::TYPE_NAME, &body.0)?;
    if !row.id().is_empty() && *row.id() != id {
        let what = if T::HAS_UUID { "ID" } else { "name" };
        return Err(HttpError::bad_request(format!("{} {what} in URL and payload do not match", T::TYPE_NAME)));
    }
    *row.id() = id;
    write(ctx, row, false).await
}

async fn write<T: AclObject>(ctx: WriteContext, mut row: T, create: bool) -> HandlerResult {
    let id = row.id().clone();
    let set = AclSet { row: row.into_acl_row(), create, lifetime_nanos: None };
    ctx.write(Command::AclSet(Box::new(set))).await?;
    let Some(row) = T::of(object_now(&ctx, T::KIND, id).await?) else { return unexpected() };
    ctx.json(&shown(&row, false))
}

/// `DELETE /v1/acl/…/ID`.
pub(crate) async fn delete<T: AclObject>(ctx: WriteContext, PathSuffix(id): PathSuffix) -> HandlerResult {
    check_enabled(&ctx)?;
    check_named::<T>(&id)?;
    remove(ctx, T::KIND, id).await
}

/// Deletes an object, if it exists.
pub(crate) async fn remove(ctx: WriteContext, kind: AclKind, id: String) -> HandlerResult {
    check_enabled(&ctx)?;
    ctx.write(Command::AclDelete(AclDelete { kind, id })).await?;
    ctx.json(&true)
}

/// `PUT /v1/acl/bootstrap`: creates the initial management token.
pub(crate) async fn bootstrap(caller: Caller, body: JsonBody) -> HandlerResult {
    #[derive(Default, Deserialize)]
    #[serde(rename_all = "PascalCase", default)]
    struct Bootstrap {
        bootstrap_secret: String,
    }
    check_enabled(&caller)?;
    let request: Bootstrap = if body.0.is_empty() { Bootstrap::default() } else { body_of("Request", &body.0)? };
    made(&caller, Operation::AclBootstrap(Credential::new(request.bootstrap_secret)), true).await
}

/// `POST /v1/acl/login`.
pub(crate) async fn login(ctx: WriteContext, body: JsonBody) -> HandlerResult {
    #[derive(Default, Deserialize)]
    #[serde(rename_all = "PascalCase", default)]
    struct Login {
        auth_method: String,
        bearer_token: String,
        #[serde(deserialize_with = "lictor_types::json::null_is_default")]
        meta: BTreeMap<String, String>,
    }
    check_enabled(&ctx)?;
    let Login { auth_method, bearer_token, meta } = body_of("Request", &body.0)?;
    made(&ctx, Operation::AclLogin(AclLogin { auth_method, bearer_token, meta }), false).await
}

async fn made(caller: &Caller, operation: Operation, with_id: bool) -> HandlerResult {
    let Report::Token(token) = caller.operate(operation).await? else { return unexpected() };
    caller.json(&TokenView::new(&token, with_id))
}

/// `POST /v1/acl/logout`.
pub(crate) async fn logout(ctx: WriteContext) -> HandlerResult {
    check_enabled(&ctx)?;
    ctx.operate(Operation::AclLogout).await?;
    ctx.json(&true)
}

/// `GET /v1/acl/replication`: the status of replication from the primary datacenter.
pub(crate) async fn replication(ctx: ReadContext) -> HandlerResult {
    check_enabled(&ctx)?;
    let Report::Replication(report) = ctx.operate(Operation::Replication).await? else { return unexpected() };
    let is_secondary = report.source.is_some();
    let time = |at: Option<Timestamp>| at.map_or(GO_ZERO_TIME.to_owned(), Timestamp::to_rfc3339);
    let status = json!({
        "Enabled": is_secondary, "Running": is_secondary, "SourceDatacenter": report.source.unwrap_or_default(),
        "ReplicationType": if is_secondary { "tokens" } else { "" }, "ReplicatedIndex": report.index,
        "ReplicatedRoleIndex": report.index, "ReplicatedTokenIndex": report.index, "LastSuccess": time(report.last_success),
        "LastError": time(report.last_error), "LastErrorMessage": report.error,
    });
    ctx.json(&status)
}

fn template_json(template: &Template) -> Value {
    const SCHEMA: &str = r##"{"type":"object","properties":{"name":{"type":"string","$ref":"#/definitions/min-length-one"}},"required":["name"],"definitions":{"min-length-one":{"type":"string","minLength":1}}}"##;
    json!({
        "TemplateName": template.name,
        "Schema": if template.wants_name() { SCHEMA } else { "" },
        "Template": template.rules,
        "Description": template.description,
    })
}

/// `GET /v1/acl/templated-policies`.
pub(crate) async fn templates(caller: Caller) -> HandlerResult {
    check_enabled(&caller)?;
    caller.require(Requirement::read(Resource::Acl, "")).await?;
    let all: BTreeMap<&str, Value> = TEMPLATES.iter().map(|it| (it.name, template_json(it))).collect();
    caller.json(&all)
}

fn template_named(name: &str) -> Result<&'static Template, ApiError> {
    Template::named(name).ok_or_else(|| ApiError::bad_request(format!("Invalid templated policy Name: {name}")))
}

/// `GET /v1/acl/templated-policy/name/NAME`.
pub(crate) async fn template(caller: Caller, PathSuffix(name): PathSuffix) -> HandlerResult {
    check_enabled(&caller)?;
    caller.require(Requirement::read(Resource::Acl, "")).await?;
    caller.json(&template_json(template_named(&name)?))
}

/// `POST /v1/acl/templated-policy/preview/NAME`: renders the policy without storing it.
pub(crate) async fn preview(caller: Caller, PathSuffix(name): PathSuffix, body: JsonBody) -> HandlerResult {
    check_enabled(&caller)?;
    caller.require(Requirement::read(Resource::Acl, "")).await?;
    let template = template_named(&name)?;
    let variables: TemplateVariables =
        if body.0.is_empty() { TemplateVariables::default() } else { body_of("Request", &body.0)? };
    caller.json(&shown(&policy_of(template, &variables.name)?, false))
}

/// Renders `template` for `name` as a synthetic policy.
pub(crate) fn policy_of(template: &Template, name: &str) -> Result<Policy, ApiError> {
    Ok(Policy {
        id: template.id.into(),
        name: format!("synthetic-policy-{}", template.id),
        description: format!("synthetic policy generated from templated policy: {}", template.name),
        rules: template.rendered(name).map_err(ApiError::bad_request)?,
        ..Policy::default()
    })
}

/// `POST /v1/internal/acl/authorize`: checks a list of permissions for the caller.
pub(crate) async fn authorize(ctx: WriteContext, body: JsonBody) -> HandlerResult {
    #[derive(Default, Deserialize, Serialize)]
    #[serde(rename_all = "PascalCase", default)]
    struct Authorization {
        resource: String,
        access: String,
        #[serde(skip_serializing_if = "String::is_empty")]
        segment: String,
        allow: bool,
    }
    check_enabled(&ctx)?;
    let mut authorizations: Vec<Authorization> = body_of("Request", &body.0)?;
    if authorizations.len() > AUTHORIZATIONS_MAX {
        let text = format!("Refusing to process more than {AUTHORIZATIONS_MAX} authorizations at once");
        return Err(HttpError::bad_request(text));
    }
    let needs = authorizations.iter().map(|it| requirement(&it.resource, &it.access, &it.segment));
    let denials = ctx.denials(needs.collect::<Result<_, _>>()?).await?;
    for (it, denial) in authorizations.iter_mut().zip(denials) {
        it.allow = denial.is_none();
    }
    ctx.json(&authorizations)
}

fn requirement(resource: &str, access: &str, name: &str) -> Result<Requirement, ApiError> {
    const KNOWN: [Resource; 12] = [
        Resource::Acl,
        Resource::Agent,
        Resource::Event,
        Resource::Intention,
        Resource::Key,
        Resource::Keyring,
        Resource::Mesh,
        Resource::Node,
        Resource::Operator,
        Resource::Query,
        Resource::Service,
        Resource::Session,
    ];
    let resource = KNOWN.into_iter().find(|it| it.as_str() == resource);
    let resource = resource.ok_or_else(|| ApiError::bad_request("Invalid ACL resource requested"))?;
    let access = match access {
        "read" => Access::Read,
        "list" => Access::List,
        "write" => Access::Write,
        _ => return Err(ApiError::bad_request("Invalid ACL access requested")),
    };
    Ok(Requirement { resource, name: name.into(), access })
}

#[cfg(test)]
mod tests {
    use lictor_rpc::testing::at;
    use lictor_types::Answer;

    use crate::testing::Tested;

    #[tokio::test]
    async fn invalid_id_is_rejected_on_get_and_delete() {
        let api = Tested::guarded(at(1, Answer::Acl(Vec::new())));
        for (path, status, message) in [
            ("policy/", 400, "Missing policy ID"),
            ("binding-rule/", 400, "Missing binding rule ID"),
            ("auth-method/", 400, "Missing auth method name"),
            ("role/ops", 500, "failed acl role lookup: index error: UUID must be 36 characters"),
        ] {
            for method in ["GET", "DELETE"] {
                let got = api.call(method, &format!("/v1/acl/{path}"), "").await;
                assert_eq!((got.status.as_u16(), got.body.as_str()), (status, message), "{method} {path}");
            }
        }
        assert_eq!(api.get("/v1/acl/role/name/").await.body, "Missing role Name");
        assert!(api.fake.asked.lock().writes.is_empty());
    }

    #[tokio::test]
    async fn remote_datacenter_request_is_not_served_locally() {
        let api = Tested::guarded(at(1, Answer::KvEntry(None)));
        for (method, path, body) in [
            ("POST", "/v1/acl/login", r#"{"AuthMethod":"pods","BearerToken":"proof"}"#),
            ("POST", "/v1/acl/logout", ""),
            ("GET", "/v1/acl/replication", ""),
            ("POST", "/v1/internal/acl/authorize", r#"[{"Resource":"key","Segment":"a","Access":"read"}]"#),
        ] {
            let got = api.call(method, &format!("{path}?dc=elsewhere"), body).await;
            assert_eq!((got.status.as_u16(), got.body.as_str()), (500, "No path to datacenter"), "{path}");
        }
        assert!(api.fake.asked.lock().operations.is_empty());
    }
}
