//! Normalizes config entries with the servers' own rules, so that a resource and a stored entry compare as strings.

use std::cmp::Reverse;

use lictor_crds::policy::Kind;
use lictor_types::address_table::ALWAYS_ACCEPT_CONNECTIONS;
use lictor_types::direct_ports::INBOUND_PORT_ONLY;
use lictor_types::intention::{IntentionPermission, WILDCARD, precedence};
use lictor_types::intention_jwt::{self, JwtRequirement};
use lictor_types::intention_ports::{self, PortSelector};
use lictor_types::{Action, ConfigEntry, ConfigKind, SourceIntention};
use serde::Deserialize;
use serde_json::{Value, json};

use super::peer_sources;
use super::resource::{Desired, Problem};
use super::translate::WITHHELD;
use super::wildcards::namespace_of;

/// The only `envoy_*` key of a proxy's configuration that sidecars read too.
const METRICS_ADDRESS: &str = "envoy_prometheus_bind_addr";

/// Validates the translated spec of the resource `name`, and completes `desired`.
pub(super) fn normalize(kind: Kind, name: &str, mut body: Value, mut desired: Desired) -> Result<Desired, Problem> {
    if let Some(fixed) = kind.fixed_name().filter(|fixed| *fixed != name) {
        return Err(Problem::invalid(format!("metadata.name: must be {fixed:?} for a {}", kind.name())));
    }
    if kind == Kind::ProxyDefaults {
        let keys = body["Config"].as_object().into_iter().flat_map(|config| config.keys());
        let envoy = keys.filter(|key| key.starts_with("envoy_") && *key != METRICS_ADDRESS);
        desired.unenforced.extend(envoy.map(|key| format!("spec.config.{key}")));

        // A sidecar reads any other value as false, which would leave the switch without effect.
        let is_invalid = |key: &&str| !matches!(body["Config"][*key], Value::Null | Value::Bool(_));
        if let Some(key) = [INBOUND_PORT_ONLY, ALWAYS_ACCEPT_CONNECTIONS].into_iter().find(is_invalid) {
            return Err(Problem::invalid(format!("spec.config.{key}: must be true or false")));
        }
    }
    if matches!(kind, Kind::ServiceDefaults | Kind::ProxyDefaults) {
        super::guards::normalize(name, &mut body, &mut desired)?;
    }
    if kind == Kind::TerminatingGateway {
        super::gateways::take_pods(name, &mut body, &mut desired)?;
    }
    if kind == Kind::ServiceDefaults && body["Destination"]["Addresses"].as_array().is_some_and(|it| !it.is_empty()) {
        desired.recent_field = Some("spec.destination".to_owned());
    }
    let failovers = body["Failover"].as_object().into_iter().flatten();
    let policies = failovers.map(|(subset, failover)| (format!("failover[{subset}].policy"), &failover["Policy"]));
    let policies = policies.chain([("failoverPolicy".to_owned(), &body["FailoverPolicy"])]);
    let by_locality = policies.filter(|(_, policy)| policy["Mode"] == "order-by-locality");
    desired.unenforced.extend(by_locality.map(|(path, _)| format!("spec.{path}.mode")));
    desired.http_field = match kind {
        Kind::ServiceRouter => Some("spec.routes".to_owned()),
        Kind::ServiceSplitter => Some("spec.splits".to_owned()),
        Kind::ServiceResolver => Some("spec".to_owned()),
        _ => None,
    };
    desired.needs_mesh = desired.http_field.is_some() || desired.has_guards || body["MutualTLSMode"] == "strict";
    body["Name"] = name.into();
    let entry = parse(kind, &body).and_then(|entry| entry.admit().map(|()| entry));
    let entry = entry.map_err(|problem| Problem::invalid(format!("spec: {}", problem.trim())))?;
    Ok(Desired { body: Some(json_of(&entry)), ..desired })
}

/// The normalized form of an entry that the servers returned, or `None` if this release cannot parse it.
pub(super) fn normalize_stored(kind: Kind, stored: &Value) -> Option<String> {
    if kind != Kind::ServiceIntentions {
        return parse(kind, stored).ok().map(|entry| json_of(&entry));
    }
    let (sources, peers) = peer_sources::split(&stored["Sources"])?;
    let name = stored["Name"].as_str()?;
    peer_sources::add(name, Some(intentions_json(name, &sources_json(name, sources))), &peers)
}

/// The normalized defaults of the service `name`: `written`, if any, with `protocol` unless it sets one.
pub(super) fn with_protocol(name: &str, written: Option<&str>, protocol: &str) -> Option<String> {
    let mut body = written.map_or(Some(json!({ "Name": name })), |written| written.parse().ok())?;
    if body["Protocol"].as_str().is_none_or(str::is_empty) {
        body["Protocol"] = protocol.into();
    }
    normalize(Kind::ServiceDefaults, name, body, Desired::default()).ok()?.body
}

fn parse(kind: Kind, written: &Value) -> Result<ConfigEntry, String> {
    ConfigEntry::parse(kind.entry_kind().unwrap_or_default().parse::<ConfigKind>()?, written)
}

fn json_of(entry: &ConfigEntry) -> String {
    let mut body = json!(entry.body);
    body["Name"] = entry.name.as_str().into();
    body.to_string()
}

/// Normalized intentions, from the result of [`sources_json`].
pub(super) fn intentions_json(destination: &str, sources: &str) -> String {
    format!(r#"{{"Name":{},"Sources":{sources}}}"#, json!(destination))
}

/// Normalized sources, which are the same for every destination but `*`.
pub(super) fn sources_json(destination: &str, mut sources: Vec<SourceIntention>) -> String {
    for source in &mut sources {
        source.precedence = precedence(&source.name, destination);
    }
    sources.sort_by_cached_key(|source| (Reverse(source.precedence), source.name.to_ascii_lowercase()));
    json!(sources).to_string()
}

/// Validates translated intentions, and completes `desired`. Names may be `NAMESPACE_*` if `is_namespaced`.
///
/// Conditions that sidecars cannot check fail closed: a sameness group is left out, and one whose JWT requirement cannot
/// be stored denies.
pub(super) fn intentions(mut body: Value, mut desired: Desired, is_namespaced: bool) -> Result<Desired, Problem> {
    let destination = body["Destination"]["Name"].as_str().unwrap_or_default().to_owned();
    check_wildcard(&destination, "spec.destination.name", is_namespaced)?;
    let of_entry = take_jwt(&mut body);
    let mut sources: Vec<SourceIntention> = Vec::new();
    let mut names = std::collections::BTreeSet::new();
    let mut add = |at: usize, written: &mut Value, desired: &mut Desired| {
        let path = format!("spec.sources[{at}]");
        check_wildcard(written["Name"].as_str().unwrap_or_default(), &format!("{path}.name"), is_namespaced)?;
        let peer = peer_sources::take_peer(written);
        if peer.as_ref().is_some_and(|peer| !lictor_peering::names::is_label(peer)) {
            return Err(Problem::invalid(format!("{path}.peer: must be the name of one peer, in lower case")));
        }
        let source = source(written, &path, of_entry.as_ref(), destination.ends_with(WILDCARD), desired)?;
        if !names.insert((peer.clone(), source.name.to_ascii_lowercase())) {
            return Err(Problem::invalid(format!("{path}.name: {:?} is listed twice", source.name)));
        }
        if destination.ends_with(WILDCARD) && !source.all_permissions().is_empty() {
            return Err(Problem::invalid(format!("{path}.permissions: not allowed with the destination \"*\"")));
        }
        if !source.permissions.is_empty() {
            desired.http_field.get_or_insert(format!("{path}.permissions"));
        }
        if let Some(rule) = source.port_rule() {
            desired.port_rules.push((format!("{path}.ports"), rule));
        }

        peer.map_or(&mut sources, |peer| desired.peer_sources.entry(peer).or_default()).push(source);
        Ok(())
    };
    for (at, written) in body["Sources"].as_array_mut().into_iter().flatten().enumerate() {
        if written.get(WITHHELD).is_some() {
            continue;
        }
        let has_peer = written["Peer"].as_str().is_some_and(|peer| !peer.is_empty());
        match add(at, written, &mut desired) {
            Err(problem) if has_peer => desired.peer_problem = Some(problem),
            added => added?,
        }
    }
    let body = (!sources.is_empty()).then(|| intentions_json(&destination, &sources_json(&destination, sources)));
    Ok(Desired { body, needs_mesh: true, ..desired })
}

/// Normalized intentions in which each source that needs a JWT denies, or `None` if none does. The servers refuse a JWT
/// requirement for a service that is not HTTP, and its earlier intentions must not stay.
pub(super) fn with_jwt_denied(body: &str) -> Option<String> {
    let needs_jwt = |permission: &IntentionPermission| !intention_jwt::split(&permission.http).1.is_empty();
    with_denied(body, |source| source.permissions.iter().any(needs_jwt))
}

/// Normalized intentions in which each selected source denies, or `None` if none is selected.
pub(super) fn with_denied(body: &str, is_selected: impl Fn(&SourceIntention) -> bool) -> Option<String> {
    let mut peers = peer_sources::of(Some(body));
    let body: Value = body.parse().ok()?;
    let name = body["Name"].as_str()?;
    let mut sources = Vec::<SourceIntention>::deserialize(&body["Sources"]).ok()?;

    let all = sources.iter_mut().chain(peers.values_mut().flatten());
    let mut selected = all.filter(|source| is_selected(source)).peekable();
    selected.peek()?;
    for source in selected {
        deny(source);
    }

    peer_sources::add(name, Some(intentions_json(name, &sources_json(name, sources))), &peers)
}

fn deny(source: &mut SourceIntention) {
    (source.action, source.permissions) = (Action::Deny, Vec::new());
    source.own_meta.remove(intention_ports::META_KEY);
}

/// Removes the ports of a source.
fn take_ports(written: &mut Value, path: &str) -> Result<Vec<PortSelector>, Problem> {
    let Some(ports) = written.as_object_mut().and_then(|fields| fields.remove("Ports")) else { return Ok(Vec::new()) };
    let ports = Vec::deserialize(ports).map_err(|error| Problem::invalid(format!("{path}.ports: {error}")))?;

    // Removing the last port must not open the others.
    if ports.is_empty() {
        return Err(Problem::invalid(format!("{path}.ports: is empty; list a port, or omit it to allow every port")));
    }
    if written["Action"] == "deny" {
        return Err(Problem::invalid(format!(
            "{path}.ports: not allowed with the action deny; list the ports to allow"
        )));
    }
    Ok(ports)
}

/// Removes the JWT requirement of an entry or a permission. One that cannot be read has no provider, so it denies.
fn take_jwt(written: &mut Value) -> Option<JwtRequirement> {
    let jwt = written.as_object_mut()?.remove("JWT")?;
    let is_set = jwt["Providers"].as_array().is_some_and(|providers| !providers.is_empty());
    is_set.then(|| JwtRequirement::deserialize(&jwt).unwrap_or_default())
}

fn source(
    written: &mut Value,
    path: &str,
    of_entry: Option<&JwtRequirement>,
    is_to_wildcard: bool,
    desired: &mut Desired,
) -> Result<SourceIntention, Problem> {
    let has_action = written["Action"].as_str().is_some_and(|action| !action.is_empty());
    if has_action == written["Permissions"].as_array().is_some_and(|permissions| !permissions.is_empty()) {
        return Err(Problem::invalid(format!("{path}: set either action (allow or deny) or permissions")));
    }
    let mut ports = take_ports(written, path)?;
    let permissions = written.get_mut("Permissions").and_then(Value::as_array_mut).into_iter().flatten();
    let of_permissions: Vec<_> = permissions.map(take_jwt).collect();
    if !has_action {
        written["Action"] = "deny".into();
    }
    let mut source =
        SourceIntention::deserialize(&*written).map_err(|error| Problem::invalid(format!("{path}: {error}")))?;
    let own = of_permissions.iter().position(Option::is_some).map(|at| format!("{path}.permissions[{at}].jwt"));
    if let Some(field) = of_entry.map(|_| "spec.jwt".to_owned()).or(own) {
        if !is_to_wildcard && intention_jwt::require(&mut source, of_entry, &of_permissions).is_ok() {
            desired.recent_field.get_or_insert(field);
        } else {
            deny(&mut source);
            ports.clear();
            if !desired.unenforced.contains(&field) {
                desired.unenforced.push(field);
            }
        }
    }
    for (at, permission) in source.permissions.iter_mut().enumerate() {
        permission.normalize().map_err(|problem| Problem::invalid(format!("{path}.permissions[{at}]: {problem}")))?;
    }

    source.confine_to(ports).map_err(|problem| Problem::invalid(format!("{path}: {problem}")))?;
    Ok(source)
}

fn check_wildcard(name: &str, path: &str, is_namespaced: bool) -> Result<(), Problem> {
    let is_wildcard = name == WILDCARD || is_namespaced && namespace_of(name).is_some();
    if name.contains('*') && !is_wildcard {
        return Err(Problem::invalid(format!("{path}: \"*\" must stand alone, unlike in {name:?}")));
    }
    Ok(())
}
