//! Normalizes config entries with the servers' own rules, so that a resource and a stored entry compare as strings.

use std::cmp::Reverse;

use lictor_crds::policy::Kind;
use lictor_types::address_table::ALWAYS_ACCEPT_CONNECTIONS;
use lictor_types::direct_ports::INBOUND_PORT_ONLY;
use lictor_types::intention::{WILDCARD, precedence};
use lictor_types::intention_jwt::{self, JwtRequirement};
use lictor_types::intention_ports::PortSelector;
use lictor_types::intention_rule::Rule;
use lictor_types::policy::{Body, FailoverMode, FailoverPolicy, MutualTlsMode, ServiceDefaults, Verbatim};
use lictor_types::{ConfigEntry, SourceIntention};
use serde::Deserialize;
use serde_json::{Value, json};

use super::normalized::{self, IntentionsBody};
use super::resource::{Desired, Problem};
use super::translate::WITHHELD;
use super::wildcards::namespace_of;
use super::{external_auth, guards};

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
        external_auth::replace(name, &mut body)?;
    }
    if kind == Kind::TerminatingGateway {
        super::gateways::take_pods(name, &mut body, &mut desired)?;
    }

    body["Name"] = name.into();
    let invalid = |problem: &str| Problem::invalid(format!("spec: {}", problem.trim()));
    let entry =
        parse(kind, &body).and_then(|entry| entry.admit().map(|()| entry)).map_err(|problem| invalid(&problem))?;
    let view = entry.decode_body().map_err(|error| invalid(&error.to_string()))?;

    guards::note(&guards::of(name, &view), &mut desired);
    note_effects(&view, &mut desired);
    Ok(Desired { body: Some(json_of(&entry)), ..desired })
}

/// Notes what a valid entry needs in order to have its effect, and what has none.
fn note_effects(view: &Body, desired: &mut Desired) {
    let is_by_locality = |policy: &Option<Verbatim<FailoverPolicy>>| {
        policy.as_ref().is_some_and(|policy| policy.mode == FailoverMode::OrderByLocality)
    };
    let mut is_strict = false;

    match view {
        Body::ServiceDefaults(defaults) => {
            is_strict = defaults.mutual_tls_mode == MutualTlsMode::Strict;
            if defaults.destination.as_ref().is_some_and(|destination| !destination.addresses.is_empty()) {
                desired.recent_field = Some("spec.destination".to_owned());
            }
        }
        Body::ProxyDefaults(defaults) => {
            is_strict = defaults.mutual_tls_mode == MutualTlsMode::Strict;
            if is_by_locality(&defaults.failover_policy) {
                desired.unenforced.push("spec.failoverPolicy.mode".to_owned());
            }
        }
        Body::ServiceRouter(_) => desired.http_field = Some("spec.routes".to_owned()),
        Body::ServiceSplitter(_) => desired.http_field = Some("spec.splits".to_owned()),
        Body::ServiceResolver(resolver) => {
            desired.http_field = Some("spec".to_owned());
            let by_locality =
                resolver.failover.iter().flatten().filter(|(_, failover)| is_by_locality(&failover.policy));
            desired.unenforced.extend(by_locality.map(|(subset, _)| format!("spec.failover[{subset}].policy.mode")));
        }
        _ => {}
    }

    desired.needs_mesh = desired.http_field.is_some() || desired.has_guards || is_strict;
}

/// The normalized form of an entry that the servers returned, or `None` if this release cannot parse it. Intentions have
/// [`IntentionsBody::from_api`] instead.
pub(super) fn normalize_stored(kind: Kind, stored: &Value) -> Option<String> {
    parse(kind, stored).ok().map(|entry| json_of(&entry))
}

/// The normalized defaults of the service `name`: `written`, if any, with `protocol` unless it sets one.
pub(super) fn with_protocol(name: &str, written: Option<&str>, protocol: &str) -> Option<String> {
    let mut defaults: Verbatim<ServiceDefaults> = normalized::view(written.unwrap_or_default());
    if defaults.protocol.is_empty() {
        defaults.edit(|defaults| defaults.protocol = protocol.to_owned());
    }

    normalize(Kind::ServiceDefaults, name, defaults.to_value(), Desired::default()).ok()?.body
}

fn parse(kind: Kind, written: &Value) -> Result<ConfigEntry, String> {
    ConfigEntry::parse(normalized::config_kind(kind)?, written)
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
        let peer = take_peer(written);
        if peer.as_ref().is_some_and(|peer| !lictor_peering::names::is_label(peer)) {
            return Err(Problem::invalid(format!("{path}.peer: must be the name of one peer, in lower case")));
        }
        let source = source(written, &path, of_entry.as_ref(), destination.ends_with(WILDCARD), desired)?;
        if !names.insert((peer.clone(), source.name.to_ascii_lowercase())) {
            return Err(Problem::invalid(format!("{path}.name: {:?} is listed twice", source.name)));
        }
        if destination.ends_with(WILDCARD) && !source.rule().permissions().is_empty() {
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
    with_denied(body, |source| {
        let rule = source.rule();
        matches!(rule, Rule::Permissions(_)) && rule.jwts().next().is_some()
    })
}

/// Normalized intentions in which each selected source denies, or `None` if none is selected.
pub(super) fn with_denied(body: &str, is_selected: impl Fn(&SourceIntention) -> bool) -> Option<String> {
    let mut body = IntentionsBody::parse(body);

    let mut has_denied = false;
    for source in body.all_sources().filter(|source| is_selected(source)) {
        source.deny_all();
        has_denied = true;
    }

    if has_denied { body.into_json() } else { None }
}

/// Removes the `Peer` of a source.
fn take_peer(source: &mut Value) -> Option<String> {
    source.as_object_mut()?.remove("Peer")?.as_str().filter(|peer| !peer.is_empty()).map(str::to_owned)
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
            source.deny_all();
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
