//! Validation across config entries, following a service through its router, splitters and resolvers. An entry that
//! breaks a discovery chain is rejected with Consul's message.
//!
//! Invariants
//! - All services of a chain use one protocol. A service that is routed, split or has L7 intentions uses HTTP.
//! - Chains have no cycles and reference no undefined subsets.

use std::collections::BTreeSet;

use lictor_types::config_entry::{ConfigEntry, ConfigKind, DEFAULT_PROTOCOL};
use lictor_types::intention::WILDCARD;
use serde_json::Value;

use crate::tables::config_entries::ConfigEntries;
use crate::tables::intentions::Intentions;

mod compile;

pub(crate) use compile::compile;

pub(crate) fn text<'a>(object: &'a Value, name: &str) -> &'a str {
    object[name].as_str().unwrap_or_default()
}

fn or<'a>(name: &'a str, otherwise: &'a str) -> &'a str {
    if name.is_empty() { otherwise } else { name }
}

pub(crate) fn is_http(protocol: &str) -> bool {
    matches!(protocol, "http" | "http2" | "grpc")
}

/// The services that an entry of a chain sends requests to, and those that an ingress gateway names.
pub(crate) fn referenced(entry: &ConfigEntry) -> BTreeSet<String> {
    let mut names: Vec<&str> = Vec::new();
    match entry.kind {
        ConfigKind::ServiceRouter => {
            names.extend(entry.rows("Routes").iter().map(|route| text(&route["Destination"], "Service")));
        }
        ConfigKind::ServiceSplitter => names.extend(entry.rows("Splits").iter().map(|it| text(it, "Service"))),
        ConfigKind::ServiceResolver => {
            names.push(text(entry.field("Redirect"), "Service"));
            for failover in entry.field("Failover").as_object().into_iter().flat_map(|it| it.values()) {
                names.push(text(failover, "Service"));
                // A peer's services cannot be validated locally.
                let targets = failover["Targets"].as_array().into_iter().flatten();
                names.extend(targets.filter(|it| text(it, "Peer").is_empty()).map(|it| text(it, "Service")));
            }
        }
        ConfigKind::IngressGateway => {
            for listener in entry.rows("Listeners") {
                names.extend(listener["Services"].as_array().into_iter().flatten().map(|it| text(it, "Name")));
            }
        }
        _ => {}
    }
    names.into_iter().filter(|name| !name.is_empty() && *name != WILDCARD).map(str::to_owned).collect()
}

/// A service's configured protocol.
pub(crate) fn protocol_of(entries: &ConfigEntries, service: &str) -> String {
    let own = entries.service_defaults(service).map(|it| it.field("Protocol").as_str().unwrap_or_default());
    let general = || {
        let defaults = entries.proxy_defaults()?;
        defaults.field("Config").get("protocol").and_then(Value::as_str).map(str::to_lowercase)
    };
    own.filter(|it| !it.is_empty()).map(str::to_owned).or_else(general).unwrap_or_else(|| DEFAULT_PROTOCOL.into())
}

/// Validates every chain affected by a change to the entry `kind`/`name`.
pub(crate) fn check(
    entries: &ConfigEntries,
    intentions: &Intentions,
    kind: ConfigKind,
    name: &str,
) -> Result<(), String> {
    let services = match kind {
        ConfigKind::ServiceDefaults
        | ConfigKind::ServiceResolver
        | ConfigKind::ServiceSplitter
        | ConfigKind::ServiceRouter => reaching(entries, name),
        ConfigKind::ProxyDefaults => all(entries),
        ConfigKind::IngressGateway => {
            let Some(gateway) = entries.get(kind, name) else { return Ok(()) };
            return check_ingress(entries, gateway, None);
        }
        _ => return Ok(()),
    };
    for service in &services {
        compile::plain(entries, service)?;
    }
    for gateway in entries.of_kind(ConfigKind::IngressGateway) {
        check_ingress(entries, gateway, Some(&services))?;
    }
    // `proxy-defaults` also applies to services that no entry names.
    let destinations: Vec<_> = match kind {
        ConfigKind::ProxyDefaults => intentions.rows().collect(),
        _ => services.iter().filter_map(|service| intentions.get(service)).collect(),
    };
    let mut with_permissions = destinations.into_iter().filter(|destination| destination.has_permissions());
    with_permissions.try_for_each(|destination| check_permissions(entries, destination.name()))
}

/// Rejects L7 intentions for `service` if it does not use HTTP.
pub(crate) fn check_permissions(entries: &ConfigEntries, service: &str) -> Result<(), String> {
    let protocol = compile::plain(entries, service)?.chain.protocol;
    if is_http(&protocol) {
        return Ok(());
    }
    Err(format!("service {service:?} has protocol {protocol:?}, which is incompatible with L7 intentions permissions"))
}

const CHAIN: [ConfigKind; 3] = [ConfigKind::ServiceRouter, ConfigKind::ServiceSplitter, ConfigKind::ServiceResolver];

/// Every service that has a chain entry or is named by an ingress gateway.
fn all(entries: &ConfigEntries) -> BTreeSet<String> {
    let chains = CHAIN.into_iter().flat_map(|kind| entries.of_kind(kind)).map(|entry| entry.name.to_ascii_lowercase());
    let gateways = entries.of_kind(ConfigKind::IngressGateway).flat_map(|entry| referenced(entry));
    chains.chain(gateways.map(|name| name.to_ascii_lowercase())).collect()
}

/// The services whose chain may lead to `service`, itself included.
pub(crate) fn reaching(entries: &ConfigEntries, service: &str) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    let mut waiting = vec![service.to_ascii_lowercase()];
    while let Some(name) = waiting.pop() {
        if !found.contains(&name) {
            waiting.extend(entries.referrers_of(&name).map(ToString::to_string));
            found.insert(name);
        }
    }
    found
}

/// Rejects a gateway whose listener protocol differs from that of a service on it. `only` restricts the check to those
/// services. Writing the gateway requires an exact match; when a service changes later, a TCP listener may remain in
/// front of it if it is neither routed nor split.
fn check_ingress(
    entries: &ConfigEntries,
    gateway: &ConfigEntry,
    only: Option<&BTreeSet<String>>,
) -> Result<(), String> {
    for listener in gateway.rows("Listeners") {
        let expected = text(listener, "Protocol");
        for service in listener["Services"].as_array().into_iter().flatten().map(|it| text(it, "Name")) {
            if service == WILDCARD || only.is_some_and(|only| !only.contains(&service.to_ascii_lowercase())) {
                continue;
            }
            let compile::Compiled { chain, is_routed, .. } = compile::plain(entries, service)?;
            let is_plain = only.is_some() && expected == DEFAULT_PROTOCOL && !is_routed;
            if chain.protocol != expected && !is_plain {
                return Err(format!(
                    "service {service:?} has protocol {:?}, which does not match defined listener protocol {expected:?}",
                    chain.protocol
                ));
            }
        }
    }
    Ok(())
}
