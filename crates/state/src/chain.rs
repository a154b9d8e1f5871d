//! Validation across config entries, following a service through its router, splitters and resolvers. An entry that
//! breaks a discovery chain is rejected with Consul's message.
//!
//! Invariants
//! - All services of a chain use one protocol. A service that is routed, split or has L7 intentions uses HTTP.
//! - Chains have no cycles and reference no undefined subsets.

use std::collections::BTreeSet;

use lictor_types::config_entry::{ConfigKind, DEFAULT_PROTOCOL};
use lictor_types::intention::WILDCARD;
use lictor_types::policy::{Body, IngressGateway, ServiceDefaults};

use crate::tables::config_entries::{ConfigEntries, Row};
use crate::tables::intentions::Intentions;

mod compile;

pub(crate) use compile::compile;

fn or<'a>(name: &'a str, otherwise: &'a str) -> &'a str {
    if name.is_empty() { otherwise } else { name }
}

pub(crate) fn is_http(protocol: &str) -> bool {
    matches!(protocol, "http" | "http2" | "grpc")
}

/// The services that an entry of a chain sends requests to, and those that an ingress gateway names.
pub(crate) fn referenced(body: &Body) -> BTreeSet<String> {
    let mut names: Vec<&str> = Vec::new();
    match body {
        Body::ServiceRouter(router) => names.extend(router.routes.iter().map(|route| &*route.destination.service)),
        Body::ServiceSplitter(splitter) => names.extend(splitter.splits.iter().map(|split| &*split.service)),
        Body::ServiceResolver(resolver) => {
            names.extend(resolver.redirect.iter().map(|redirect| &*redirect.service));
            for failover in resolver.each_failover() {
                names.push(&failover.service);
                // A peer's services cannot be validated locally.
                let local = failover.targets.iter().filter(|target| target.peer.is_empty());
                names.extend(local.map(|target| &*target.service));
            }
        }
        Body::IngressGateway(gateway) => names.extend(gateway.names()),
        _ => {}
    }

    names.into_iter().filter(|name| !name.is_empty() && *name != WILDCARD).map(str::to_owned).collect()
}

/// A service's configured protocol.
pub(crate) fn protocol_of(entries: &ConfigEntries, service: &str) -> String {
    let own = entries.view::<ServiceDefaults>(service).map(|defaults| defaults.protocol.clone());
    let general = || entries.proxy_defaults()?.protocol();

    own.filter(|protocol| !protocol.is_empty()).or_else(general).unwrap_or_else(|| DEFAULT_PROTOCOL.into())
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
            let Some(gateway) = entries.view(name) else { return Ok(()) };
            return check_ingress(entries, gateway, None);
        }
        _ => return Ok(()),
    };
    for service in &services {
        compile::plain(entries, service)?;
    }
    for gateway in entries.of_kind(ConfigKind::IngressGateway).filter_map(Row::view) {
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
    let chains =
        CHAIN.into_iter().flat_map(|kind| entries.of_kind(kind)).map(|row| row.entry.name.to_ascii_lowercase());
    let gateways = entries.of_kind(ConfigKind::IngressGateway).flat_map(|row| referenced(&row.body));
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
    gateway: &IngressGateway,
    only: Option<&BTreeSet<String>>,
) -> Result<(), String> {
    for listener in &gateway.listeners {
        let expected = listener.protocol.as_str();
        for service in listener.names() {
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
