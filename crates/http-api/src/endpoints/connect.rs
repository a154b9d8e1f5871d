//! `/v1/connect`: roots of the mesh CA, and intentions.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use axum::response::IntoResponse;
use http::header;
use lictor_config::config_entry::{confine, settle_action, take_ports};
use lictor_config::decode::{self, Names};
use lictor_peering::PeeredIntentions;
use lictor_rpc::relay;
use lictor_types::command::{IntentionDelete, IntentionUpsert};
use lictor_types::intention::{Action, ID_META_KEY, IntentionPermission};
use lictor_types::intention_ports::PortSelector;
use lictor_types::intention_rule::check_audit_mode;
use lictor_types::query::{IntentionMatch, IntentionQuery};
use lictor_types::{
    Answer, ApiError, CaRoots, Command, Intention, Query, QueryOptions, ServiceIntentions, SourceIntention,
};
use serde::{Deserialize, Serialize};

use super::config_entries::with_peers;
use crate::body::JsonBody;
use crate::error::{HandlerResult, HttpError, unexpected};
use crate::extract::{Meta, ReadContext, WriteContext};
use crate::filter_params;
use crate::params::Params;

/// Maximum number of names in one `match` request.
const MATCH_NAMES_MAX: usize = 32;

/// The roots of the mesh CA.
///
/// # Errors
/// 500 until the first leader has initialized the CA.
pub(crate) async fn read_roots(ctx: &ReadContext) -> Result<(Meta, CaRoots), HttpError> {
    let (meta, Answer::CaRoots(roots)) = ctx.read(Query::CaRoots).await? else { return unexpected() };
    let absent =
        || ApiError::failed("CA is uninitialized and unable to sign certificates yet: no leader has initialized it");
    Ok((meta, roots.ok_or_else(absent)?))
}

/// `GET /v1/connect/ca/roots`, and the same under `agent`; with `pem`, only the certificates.
pub(crate) async fn roots(ctx: ReadContext) -> HandlerResult {
    let (meta, roots) = read_roots(&ctx).await?;
    if ctx.params.flag("pem")? {
        return Ok(
            meta.onto(([(header::CONTENT_TYPE, "application/pem-certificate-chain")], roots.pem()).into_response())
        );
    }
    ctx.respond(meta, &roots)
}

/// `GET /v1/connect/intentions`.
pub(crate) async fn intentions(ctx: ReadContext) -> HandlerResult {
    let (read, relayed_via) = relay::observe(ctx.read_filtered(Query::Intentions)).await;
    let (meta, Answer::Intentions(intentions)) = read? else { return unexpected() };
    // The relay carries nothing about peers.
    if let Some(via) = relayed_via {
        relay::mark(via);
        return ctx.respond(meta, &intentions);
    }

    let local = intentions.into_iter().map(|intention| (String::new(), intention));
    let all = local.chain(intentions_of_peers(&ctx).await?);
    let mut listed: Vec<_> = all.map(|(source_peer, intention)| Listed { source_peer, intention }).collect();
    listed.sort_by_key(|listed| Reverse(listed.intention.source.precedence));
    ctx.respond(meta, &listed)
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Listed {
    #[serde(skip_serializing_if = "String::is_empty")]
    source_peer: String,
    #[serde(flatten)]
    intention: Intention,
}

/// The intentions for services of peers that match the request's filter, each with its peer.
async fn intentions_of_peers(ctx: &ReadContext) -> Result<Vec<(String, Intention)>, HttpError> {
    let mut intentions = Vec::new();
    for PeeredIntentions { entry, peers } in with_peers(ctx, Vec::new(), None).await? {
        let ServiceIntentions { name, create_index, modify_index, meta, .. } = entry;
        for (peer, sources) in peers {
            for mut source in sources {
                // The derived ID would be that of the local intention with the same names.
                source.own_meta.insert(ID_META_KEY.into(), String::new());
                let intention =
                    Intention { destination: name.clone(), source, create_index, modify_index, meta: meta.clone() };
                intentions.push((peer.clone(), intention));
            }
        }
    }

    if let Some(filter) = filter_params::filter(&ctx.params, lictor_filter::rows::peered_intention).await? {
        filter_params::evaluate(&ctx.params, || intentions.retain(|intention| filter.matches(intention))).await?;
    }
    Ok(intentions)
}

/// `GET /v1/connect/intentions/exact`.
pub(crate) async fn exact(ctx: ReadContext) -> HandlerResult {
    let (source, destination) = source_and_destination(&ctx.params)?;
    let query = Query::IntentionExact(IntentionQuery { source, destination });
    let (meta, Answer::Intention(intention)) = ctx.read(query).await? else { return unexpected() };
    match intention {
        Some(intention) => ctx.respond(meta, &intention),
        None => Err(ApiError::not_found("Intention not found").into()),
    }
}

/// The fields of an intention that `PUT connect/intentions/exact` reads.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct IntentionBody {
    #[serde(rename = "ID")]
    pub(crate) id: String,
    description: String,
    #[serde(rename = "SourceNS")]
    source_ns: String,
    source_peer: String,
    pub(crate) source_name: String,
    #[serde(rename = "DestinationNS")]
    destination_ns: String,
    pub(crate) destination_name: String,
    source_type: String,
    action: Action,
    permissions: Vec<IntentionPermission>,
    #[serde(skip)]
    ports: Vec<PortSelector>,
    pub(crate) meta: BTreeMap<String, String>,
}

impl IntentionBody {
    /// # Errors
    /// The body is not an intention, or has no valid action or permissions.
    pub(crate) fn read(body: &JsonBody) -> Result<Self, ApiError> {
        let mut written = decode::parse(&body.0)?;
        let ports = take_ports(&mut written, "")?;
        settle_action(&mut written, "")?;

        Ok(Self { ports, ..decode::from_value(written, Names::AnyCase)? })
    }
}

/// `PUT /v1/connect/intentions/exact`. Source and destination come from the query string, not the body.
pub(crate) async fn set_exact(ctx: WriteContext, body: JsonBody) -> HandlerResult {
    let (source, destination) = source_and_destination(&ctx.params)?;
    let mut body = IntentionBody::read(&body)?;
    body.source_ns.clear();
    body.destination_ns.clear();
    settle_meta(&ctx, &source, &destination, &mut body.meta).await?;
    set_intention(&ctx, source, destination, body).await?;
    ctx.json(&true)
}

/// `Meta` belongs to the destination's config entry, or to a legacy intention created by ID. Clients echo it on
/// read-modify-write, so an unchanged value is accepted and any other is rejected.
async fn settle_meta(
    ctx: &WriteContext,
    source: &str,
    destination: &str,
    meta: &mut BTreeMap<String, String>,
) -> Result<(), HttpError> {
    if meta.is_empty() {
        return Ok(());
    }
    let query = Query::ServiceIntentions(destination.to_owned());
    let read = ctx.datacenter().read(&ctx.credential, query, QueryOptions::default()).await?;
    if let Answer::ServiceIntentions(Some(entry)) = read.answer {
        if entry.sources.iter().any(|stored| stored.name.eq_ignore_ascii_case(source) && stored.user_meta() == *meta) {
            return Ok(());
        }
        if entry.meta == *meta {
            meta.clear();
            return Ok(());
        }
    }
    let message = "Meta must not be specified, or should be unchanged during an update. Set it in the service-intentions config entry";
    Err(ApiError::failed(message).into())
}

/// Upserts the intention from `source` to `destination`.
pub(crate) async fn set_intention(
    ctx: &WriteContext,
    source: String,
    destination: String,
    body: IntentionBody,
) -> Result<(), HttpError> {
    ctx.write(upsert(source, destination, body)?).await?;
    Ok(())
}

fn upsert(source: String, destination: String, body: IntentionBody) -> Result<Command, HttpError> {
    for namespace in [&body.source_ns, &body.destination_ns] {
        if !namespace.is_empty() && namespace != "default" {
            return Err(HttpError::bad_request(format!(
                "namespace {namespace:?} does not exist; there is only \"default\""
            )));
        }
    }
    if !body.source_peer.is_empty() {
        return Err(HttpError::bad_request(
            "SourcePeer is not supported here: write the service-intentions config entry",
        ));
    }
    if !body.source_type.is_empty() && body.source_type != "consul" {
        return Err(ApiError::failed("SourceType must be set to 'consul'").into());
    }
    let mut source = SourceIntention {
        permissions: body.permissions,
        description: body.description,
        own_meta: body.meta,
        ..SourceIntention::new(source, body.action)
    };
    confine(&mut source, body.ports, &destination, "")?;

    Ok(Command::IntentionUpsert(IntentionUpsert { destination, source }))
}

/// `DELETE /v1/connect/intentions/exact`.
pub(crate) async fn delete_exact(ctx: WriteContext) -> HandlerResult {
    let (source, destination) = source_and_destination(&ctx.params)?;
    ctx.write(Command::IntentionDelete(IntentionDelete { destination, source })).await?;
    ctx.json(&true)
}

/// `GET /v1/connect/intentions/match`: the matching intentions, keyed by requested name. Blocks only for a single name.
pub(crate) async fn matching(ctx: ReadContext) -> HandlerResult {
    let by_source = match required(&ctx.params, "by")? {
        "source" => true,
        "destination" => false,
        _ => return Err(HttpError::bad_request("'by' parameter must be one of 'source' or 'destination'")),
    };
    let names = ctx.params.all("name").map(|text| service_name(text).map(|name| (text, name)));
    let names = names.collect::<Result<Vec<_>, _>>()?;
    if names.is_empty() {
        return Err(missing("name").into());
    }
    if names.len() > MATCH_NAMES_MAX {
        return Err(HttpError::bad_request(format!(
            "too many 'name' parameters: got {}, the limit is {MATCH_NAMES_MAX}",
            names.len()
        )));
    }
    let mut merged_meta: Option<Meta> = None;
    let mut matched: BTreeMap<String, Vec<Intention>> = BTreeMap::new();
    let alone = names.len() == 1;
    for (requested, name) in names {
        let query = Query::IntentionMatch(IntentionMatch { by_source, name });
        let (meta, answer) = if alone { ctx.read(query).await? } else { ctx.read_now(query).await? };
        let Answer::Intentions(intentions) = answer else { return unexpected() };
        merged_meta = Some(merged_meta.map_or(meta, |before| before.with(meta)));
        matched.insert(requested.to_owned(), intentions);
    }
    let Some(meta) = merged_meta else { return unexpected() };
    ctx.respond(meta, &matched)
}

/// `GET /v1/connect/intentions/check`: whether a call would be allowed.
pub(crate) async fn check(ctx: ReadContext) -> HandlerResult {
    #[derive(Serialize)]
    #[serde(rename_all = "PascalCase")]
    struct Checked {
        allowed: bool,
        /// Whether only audit mode allows the call.
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        audited: bool,
    }

    let (source, destination) = source_and_destination(&ctx.params)?;
    if !matches!(ctx.params.text("source-type"), None | Some("consul")) {
        return Err(HttpError::bad_request("'source-type' must be 'consul'"));
    }

    let decide = async |source: String| {
        let query = Query::IntentionCheck(IntentionQuery { source, destination: destination.clone() });
        let (_, Answer::IntentionCheck(decision)) = ctx.read_now(query).await? else { return unexpected() };
        Ok::<_, HttpError>(decision)
    };
    let checked = match decide(source).await? {
        Some(allowed) => Checked { allowed, audited: false },
        None if ctx.state.agent.config.load().default_intention_allow => Checked { allowed: true, audited: false },
        None => {
            let audited = check_audit_mode(|source| decide(source.to_owned())).await?;
            Checked { allowed: audited, audited }
        }
    };

    ctx.json(&checked)
}

/// Source and destination of an exact intention.
fn source_and_destination(params: &Params) -> Result<(String, String), ApiError> {
    Ok((service_name(required(params, "source")?)?, service_name(required(params, "destination")?)?))
}

fn required<'a>(params: &'a Params, name: &str) -> Result<&'a str, ApiError> {
    params.text(name).ok_or_else(|| missing(name))
}

fn missing(name: &str) -> ApiError {
    ApiError::bad_request(format!("required query parameter '{name}' not set"))
}

/// Extracts the name from `[[partition/]namespace/]name`. Partition and namespace must be `default`.
pub(crate) fn service_name(text: &str) -> Result<String, ApiError> {
    if text.starts_with("peer:") && text.contains('/') {
        return Err(ApiError::bad_request(format!(
            "{text:?} is a service of a peer: read or change its intention in the destination's service-intentions config entry"
        )));
    }

    let mut parts = text.rsplit('/');
    let name = parts.next().unwrap_or_default();
    let scope: Vec<_> = parts.collect();
    if name.is_empty() || scope.len() > 2 || scope.iter().any(|part| *part != "default") {
        return Err(ApiError::bad_request(format!(
            "{text:?} does not name a service: write a name or \"default/NAME\" (namespaces are an Enterprise feature)"
        )));
    }
    Ok(name.to_owned())
}

#[cfg(test)]
mod tests {
    use lictor_rpc::testing::at;

    use super::*;
    use crate::testing::Tested;

    const EXACT: &str = "/v1/connect/intentions/exact?source=web&destination=api";

    #[tokio::test]
    async fn l7_intention_round_trips() {
        let tested = Tested::responding(at(5, Answer::Intentions(Vec::new())));
        let permissions = r#""Permissions":[{"Action":"allow","HTTP":{"PathPrefix":"/v2"}}]"#;
        let body = format!("{{\"Action\":\"\",\"JWT\":null,{permissions}}}");
        assert_eq!(tested.call("PUT", EXACT, &body).await.body, "true");
        let written = tested.fake.asked.lock().writes.remove(0).1;
        let Command::IntentionUpsert(IntentionUpsert { destination, source }) = written else { panic!("no intention") };
        assert_eq!((source.action, source.permissions.len()), (Action::Deny, 1), "who reads no requests denies");
        let (create_index, modify_index) = (lictor_types::Index(1), lictor_types::Index(1));
        let intention = Intention { destination, source, create_index, modify_index, meta: BTreeMap::new() };
        *tested.fake.reads.lock() = vec![at(5, Answer::Intention(Some(intention)))];
        let shown = tested.get(EXACT).await.body;
        assert!(shown.contains(permissions) && !shown.contains("\"Action\":\"deny\""), "{shown}");
    }

    #[tokio::test]
    async fn intention_with_ports_round_trips() {
        let tested = Tested::responding(at(5, Answer::Intentions(Vec::new())));
        let write = async |body: &str| {
            assert_eq!(tested.call("PUT", EXACT, body).await.body, "true", "{body}");
            let written = tested.fake.asked.lock().writes.remove(0).1;
            let Command::IntentionUpsert(upsert) = written else { panic!("no intention") };
            upsert.source
        };
        let source = write(r#"{"Action":"allow","Ports":["http",9102]}"#).await;
        let (index, meta) = (lictor_types::Index(1), source.own_meta.clone());
        let intention = Intention {
            destination: "api".into(),
            source: source.clone(),
            create_index: index,
            modify_index: index,
            meta,
        };

        let shown = serde_json::to_string(&intention).unwrap();
        assert!(shown.contains(r#""consul","Ports":["http",9102],"Precedence":0,"CreatedAt""#), "{shown}");
        assert_eq!(write(&shown).await, source);
    }

    #[tokio::test]
    async fn meta_is_accepted_only_if_unchanged() {
        let body = r#"{"Action":"allow","Meta":{"of":"one"}}"#;
        let entry = |entry: &str| at(5, Answer::ServiceIntentions(Some(serde_json::from_str(entry).unwrap())));
        for (there, retained) in [
            (r#"{"Name":"api","Meta":{"of":"one"},"Sources":[{"Name":"web"}]}"#, Some(0)),
            (r#"{"Name":"api","Sources":[{"Name":"web","LegacyMeta":{"of":"one"}}]}"#, Some(1)),
            (r#"{"Name":"api","Sources":[{"Name":"web"}]}"#, None),
        ] {
            let tested = Tested::responding(entry(there));
            let got = tested.call("PUT", EXACT, body).await;
            let written = tested.fake.asked.lock().writes.pop();
            let own = written.map(|(_, command)| match command {
                Command::IntentionUpsert(it) => it.source.own_meta.len(),
                other => panic!("{other:?}"),
            });
            assert_eq!(own, retained, "{there}: {}", got.body);
            assert_eq!(got.body.starts_with("Meta must not be specified"), retained.is_none(), "{}", got.body);
        }
    }

    #[tokio::test]
    async fn check_falls_back_to_default_policy() {
        for (decision, allowed) in [(Some(false), false), (Some(true), true), (None, true)] {
            let tested = Tested::responding(at(5, Answer::IntentionCheck(decision)));
            let checked = tested.get("/v1/connect/intentions/check?source=web&destination=api").await.body;
            assert_eq!(checked, format!("{{\"Allowed\":{allowed}}}"));
        }
    }

    #[tokio::test]
    async fn check_allows_what_audit_mode_allows() {
        for (audit_source, expected) in
            [(Some(false), r#"{"Allowed":true,"Audited":true}"#), (None, r#"{"Allowed":false}"#)]
        {
            let tested =
                Tested::configured(at(5, Answer::IntentionCheck(None)), r#"default_intention_policy = "deny""#);
            tested.fake.reads.lock().push(at(5, Answer::IntentionCheck(audit_source)));

            assert_eq!(tested.get("/v1/connect/intentions/check?source=web&destination=api").await.body, expected);
        }
    }

    #[tokio::test]
    async fn intention_needs_either_action_or_permissions() {
        let tested = Tested::responding(at(5, Answer::Intentions(Vec::new())));
        let http = r#""HTTP":{"PathExact":"/"}"#;
        for (body, message) in [
            ("{}".to_owned(), "Action must be set to 'allow' or 'deny'"),
            (r#"{"Action":"maybe","Permissions":[]}"#.to_owned(), "Action must be set to 'allow' or 'deny'"),
            (
                format!(r#"{{"Action":"allow","Permissions":[{{"Action":"allow",{http}}}]}}"#),
                "Action must be omitted if Permissions are specified",
            ),
            (
                format!(r#"{{"Permissions":[{{"Action":"allow",{http}}},{{{http}}}]}}"#),
                "Permissions[1].Action must be set to 'allow' or 'deny'",
            ),
        ] {
            let got = tested.call("PUT", EXACT, &body).await;
            assert_eq!((got.status.as_u16(), got.body.as_str()), (500, message), "{body}");
        }
        let body = format!(r#"{{"Permissions":[{{"Action":"allow",{http},"JWT":{{"Providers":[]}}}}]}}"#);
        let got = tested.call("PUT", EXACT, &body).await;
        assert_eq!(got.status.as_u16(), 400);
        assert!(got.body.ends_with("can require a JWT"), "{}", got.body);
        assert!(tested.fake.asked.lock().writes.is_empty());
    }

    #[tokio::test]
    async fn query_string_overrides_names_in_body() {
        let tested = Tested::responding(at(5, Answer::Intentions(Vec::new())));
        let body = r#"{"SourceNS":"other","SourceName":"default/web","DestinationName":"db","Action":"allow"}"#;
        assert_eq!(tested.call("PUT", EXACT, body).await.body, "true");
        let Command::IntentionUpsert(set) = tested.fake.asked.lock().writes.remove(0).1 else { panic!("no intention") };
        assert_eq!((set.source.name.as_str(), set.destination.as_str()), ("web", "api"));
    }

    #[tokio::test]
    async fn matches_are_keyed_by_requested_name() {
        let tested = Tested::responding(at(5, Answer::Intentions(Vec::new())));
        let matched = tested.get("/v1/connect/intentions/match?by=destination&name=default/db&name=web").await.body;
        assert_eq!(matched, r#"{"default/db":[],"web":[]}"#);
    }

    #[test]
    fn service_name_accepts_only_default_namespace() {
        for (text, name) in [
            ("web", Some("web")),
            ("default/web", Some("web")),
            ("default/default/*", Some("*")),
            ("other/web", None),
            ("", None),
            ("default/", None),
            ("a/b/c/d", None),
        ] {
            assert_eq!(service_name(text).ok().as_deref(), name, "{text}");
        }
    }
}
