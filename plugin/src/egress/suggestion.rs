//! Derives EgressPolicies from recent traffic. Pure.
//!
//! Invariants
//! - Applying the result removes no rule, and changes no mode.
//! - A host comes from outside. Only an exact name or a single address becomes part of a manifest.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use kube::ResourceExt;
use kube::api::DynamicObject;
use lictor_crds::policy::Kind;
use lictor_route_table::egress::{DomainName, LIST_MAX, Network, Policy, Spec};
use lictor_types::traffic::{HOSTS_MAX, OTHER_PEERS, Row, Workload, is_host_name};
use serde_json::{Value, json};

use crate::traffic::name;

#[derive(Default)]
pub(super) struct Suggestion {
    pub manifests: Vec<Value>,
    /// `SERVICE -> HOST:PORT`, for each call that a manifest newly allows.
    pub added: Vec<String>,
    pub warnings: Vec<String>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Destination {
    Name(String, u16),
    Address(SocketAddr),
}

pub(super) fn suggest(rows: &[Row], resources: &[DynamicObject], include_denied: bool) -> Suggestion {
    let mut suggestion = Suggestion::default();
    let mut missing = BTreeMap::<&Workload, BTreeSet<Destination>>::new();
    let policies = Vec::from_iter(resources.iter().filter_map(policy_of));

    for row in rows {
        let (Some(source), Some(Workload { host, .. })) = (&row.source, &row.destination) else { continue };
        // A service on a machine has no namespace, and no policy can select it.
        if host.is_empty() || source.namespace.is_empty() {
            continue;
        }

        let caller = name(source, None);
        let Some(destination) = Destination::parse(host) else {
            suggestion.warnings.push(match host.as_str() {
                OTHER_PEERS => {
                    format!("{caller} has called more than {HOSTS_MAX} hosts, and the others are not listed")
                }
                _ => format!("{caller} has called {host:?}, which no rule can list"),
            });
            continue;
        };
        if policies.iter().any(|policy| destination.is_allowed_by(policy, source)) {
            continue;
        }
        if row.metrics.denied > 0 && row.metrics.denied >= row.metrics.calls && !include_denied {
            suggestion.warnings.push(format!("every call of {caller} to {host} was denied: see --include-denied"));
            continue;
        }

        suggestion.added.push(format!("{caller} -> {host}"));
        missing.entry(source).or_default().insert(destination);
    }

    suggestion.manifests = missing.iter().map(|(source, hosts)| manifest(source, hosts, resources)).collect();
    suggestion
}

impl Destination {
    fn parse(host: &str) -> Option<Self> {
        if let Ok(address) = host.parse() {
            return Some(Self::Address(address));
        }

        let (name, port) = host.rsplit_once(':')?;
        // A wildcard is a domain name, but no host name.
        let is_listable = is_host_name(name) && name.parse::<DomainName>().is_ok();
        Some(Self::Name(name.to_owned(), port.parse().ok()?)).filter(|_| is_listable)
    }

    fn is_allowed_by(&self, policy: &Policy, source: &Workload) -> bool {
        let is_own = policy.id.split_once('/').is_some_and(|(namespace, _)| namespace == source.namespace);
        let has_rule = policy.allow.iter().any(|rule| match self {
            Self::Name(name, port) => rule.allows_name(name, *port),
            Self::Address(address) => rule.allows_address(*address),
        });

        is_own && policy.selects(&source.namespace, &source.service) && has_rule
    }
}

fn policy_of(resource: &DynamicObject) -> Option<Policy> {
    Some(Spec::parse(&resource.data["spec"]).ok()?.policy(&resource.namespace()?, &resource.name_any(), false))
}

/// The service's own policy with further rules, or a new one.
fn manifest(source: &Workload, destinations: &BTreeSet<Destination>, resources: &[DynamicObject]) -> Value {
    let service = name(source, Some(&source.namespace));
    let in_namespace = resources.iter().filter(|resource| resource.namespace().as_ref() == Some(&source.namespace));

    // Rules in a policy that selects other services too would open the hosts to those.
    let own = in_namespace.clone().find(|resource| resource.data["spec"]["services"] == json!([service]));
    let mut spec =
        own.map_or_else(|| json!({ "services": [service], "mode": "Audit" }), |own| own.data["spec"].clone());
    let mut allow = spec["allow"].as_array().cloned().unwrap_or_default();
    allow.extend(rules(destinations));
    spec["allow"] = allow.into();

    let mut resource_name = own.map_or_else(|| service.replace('_', "-"), ResourceExt::name_any);
    while own.is_none() && in_namespace.clone().any(|resource| resource.name_any() == resource_name) {
        resource_name.push_str("-egress");
    }

    let mut metadata = json!({ "name": resource_name, "namespace": source.namespace });
    // `kubectl apply` would remove what an earlier apply has set.
    for (field, values) in own.iter().flat_map(|own| [("labels", own.labels()), ("annotations", own.annotations())]) {
        for (key, value) in values.iter().filter(|(key, _)| !key.starts_with("kubectl.kubernetes.io/")) {
            metadata[field][key] = value.as_str().into();
        }
    }

    let kind = Kind::EgressPolicy;
    json!({ "apiVersion": kind.api_version(), "kind": kind.name(), "metadata": metadata, "spec": spec })
}

/// One rule for the names of each port, and one for its addresses.
fn rules(destinations: &BTreeSet<Destination>) -> Vec<Value> {
    let mut lists = BTreeMap::<_, Vec<String>>::new();
    for destination in destinations {
        match destination {
            Destination::Name(name, port) => lists.entry((*port, "domainNames")).or_default().push(name.clone()),
            Destination::Address(address) => {
                lists.entry((address.port(), "networks")).or_default().push(Network::from(address.ip()).to_string());
            }
        }
    }

    let mut rules = Vec::new();
    for ((port, field), list) in lists {
        rules.extend(list.chunks(LIST_MAX).map(|part| json!({ field: part, "ports": [port] })));
    }
    rules
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(host: &str, denied: u64) -> Row {
        let source = json!({ "Namespace": "shop", "Service": "shop_orders" });

        serde_json::from_value(
            json!({ "Source": source, "Destination": { "Host": host }, "Calls": 2, "Denied": denied }),
        )
        .unwrap()
    }

    fn resource(name: &str, spec: &Value) -> DynamicObject {
        serde_json::from_value(json!({ "metadata": { "name": name, "namespace": "shop" }, "spec": spec })).unwrap()
    }

    #[test]
    fn new_policy_audits_and_lists_only_exact_hosts() {
        let hosts =
            ["a.example:443", "b.example:443", "[2001:db8::1]:5432", "*.example.com:443", "a\n---:1", OTHER_PEERS, ""];
        let mut rows = Vec::from_iter(hosts.map(|host| row(host, 0)));
        rows.push(row("denied.example:443", 2));

        let suggestion = suggest(&rows, &[], false);

        let names = json!({ "domainNames": ["a.example", "b.example"], "ports": [443] });
        let networks = json!({ "networks": ["2001:db8::1/128"], "ports": [5432] });
        let spec = json!({ "services": ["orders"], "mode": "Audit", "allow": [names, networks] });
        assert_eq!(Vec::from_iter(suggestion.manifests.iter().map(|manifest| &manifest["spec"])), [&spec]);
        assert_eq!(suggestion.warnings.len(), 4);
        assert_eq!(suggest(&rows, &[], true).added.last().unwrap(), "orders.shop -> denied.example:443");
        assert!(suggest(&rows, &[resource("orders", &spec)], false).manifests.is_empty());
    }

    #[test]
    fn existing_policy_grows_only_if_it_selects_that_service_alone() {
        let rows = [row("a.example.com:443", 0), row("new.example:443", 0)];
        let old = json!({ "domainNames": ["*.example.com"] });
        let new = json!({ "domainNames": ["new.example"], "ports": [443] });

        let own = resource("mine", &json!({ "services": ["orders"], "allow": [old] }));
        let manifest = suggest(&rows, &[own], false).manifests.remove(0);
        assert_eq!(manifest["metadata"]["name"], "mine");
        assert_eq!(manifest["spec"], json!({ "services": ["orders"], "allow": [old, new] }));

        let shared = resource("orders", &json!({ "allow": [old] }));
        let manifest = suggest(&rows, &[shared], false).manifests.remove(0);
        assert_eq!(manifest["metadata"]["name"], "orders-egress");
        assert_eq!(manifest["spec"], json!({ "services": ["orders"], "mode": "Audit", "allow": [new] }));
    }
}
