//! The paths by which calls reach a service today, and that would fail or go wrong across the peering. Pure.
//!
//! A call that fails over has passed its chain on the caller's side. The other side's gateway learns only the final
//! service, and applies that service's chain again.

use std::collections::BTreeSet;

use lictor_types::policy::{
    HeaderModifiers, RouteDestination, ServiceDefaults, ServiceResolver, ServiceRouter, ServiceSplitter, Verbatim,
};
use serde::Deserialize;
use serde_json::{Value, json};

use super::json::{is_set, view, without_unset};
use super::plan::{self, Entries, PEER, RESOLVER, ROUTER, SPLITTER};
use super::side::Side;
use crate::input::text_field;

/// Where a route, a split or a redirect sends calls.
struct Destination {
    /// Empty for the entry's own.
    service: String,
    subset: String,
    /// A field of it that must be applied only once.
    once: Option<&'static str>,
}

/// A path that cannot cross.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct BrokenPath {
    /// The name with which `-skip` accepts it. A skipped service gets no failover.
    pub(super) name: String,
    pub(super) cause: String,
}

impl BrokenPath {
    fn new(name: &str, cause: String) -> Self {
        Self { name: name.to_owned(), cause }
    }
}

/// The routers, splitters and redirects that would give another result for a call to one of `services` that crosses.
pub(super) fn of_chains(entries: &Entries, services: &BTreeSet<&String>) -> Vec<BrokenPath> {
    let mut broken = Vec::new();
    for ((kind, name), entry) in entries {
        let destinations = destinations(kind, entry);
        for destination in &destinations {
            let service = if destination.service.is_empty() { name } else { &destination.service };
            if !services.contains(service) {
                continue;
            }

            let cause = if service != name {
                lost_on_arrival(entries, kind, service, &destination.subset)
            } else if *kind == SPLITTER && destinations.len() > 1 {
                Some("both sides would draw a split: give one split the weight 100".to_owned())
            } else {
                destination.once.map(|field| format!("both sides would apply its {field}: remove that"))
            };
            broken.extend(cause.map(|cause| BrokenPath::new(service, format!("{kind} {name}: {cause}"))));
        }
    }
    broken
}

/// Where an entry sends calls within its datacenter.
fn destinations(kind: &str, entry: &Value) -> Vec<Destination> {
    let destination =
        |service: &str, subset: &str, once| Destination { service: service.into(), subset: subset.into(), once };

    match kind {
        ROUTER => {
            let router: ServiceRouter = view(entry);
            let routes = router.routes.iter().map(|route| &route.destination);
            routes.map(|route| destination(&route.service, &route.service_subset, applied_once(route))).collect()
        }
        SPLITTER => {
            let splitter: ServiceSplitter = view(entry);
            let used = splitter.splits.iter().filter(|split| split.weight != 0.0);
            used.map(|split| {
                let once = changed_headers(split.request_headers.as_ref(), split.response_headers.as_ref());
                destination(&split.service, &split.service_subset, once)
            })
            .collect()
        }
        RESOLVER => {
            let redirect = view::<ServiceResolver>(entry).redirect.filter(|redirect| redirect.peer.is_empty());
            Vec::from_iter(redirect.map(|redirect| destination(&redirect.service, &redirect.service_subset, None)))
        }
        _ => Vec::new(),
    }
}

/// The first field of `route` that must be applied only once.
fn applied_once(route: &RouteDestination) -> Option<&'static str> {
    if !route.prefix_rewrite.is_empty() {
        return Some("PrefixRewrite");
    }

    let retries = [
        (route.num_retries != 0, "NumRetries"),
        (!route.retry_on.is_empty(), "RetryOn"),
        (route.retry_on_connect_failure, "RetryOnConnectFailure"),
        (!route.retry_on_status_codes.is_empty(), "RetryOnStatusCodes"),
    ];
    changed_headers(route.request_headers.as_ref(), route.response_headers.as_ref())
        .or_else(|| retries.into_iter().find(|(is_used, _)| *is_used).map(|(_, field)| field))
}

fn changed_headers(
    request: Option<&Verbatim<HeaderModifiers>>,
    response: Option<&Verbatim<HeaderModifiers>>,
) -> Option<&'static str> {
    let fields = [(request, "RequestHeaders"), (response, "ResponseHeaders")];

    fields.into_iter().find(|(changes, _)| is_set(&json!(changes))).map(|(_, field)| field)
}

/// Why the other side would not deliver a call as an entry of `kind`, which is not of `service`, has decided.
fn lost_on_arrival(entries: &Entries, kind: &str, service: &str, subset: &str) -> Option<String> {
    if !subset.is_empty() {
        return Some(format!("the other side would not learn the subset {subset} of {service}: name only the service"));
    }

    // A call enters another service's chain below its router, and a redirect enters it below its splitter too.
    let bypassed: &[&'static str] = if kind == RESOLVER { &[ROUTER, SPLITTER] } else { &[ROUTER] };
    let applied = bypassed.iter().find(|kind| entries.contains_key(&(**kind, service.to_owned())))?;
    Some(format!("its calls bypass the {applied} of {service}, which the other side would apply: remove either"))
}

/// The entries of `services` that differ between the two sides. A call that crosses would pass one of each.
pub(super) fn of_differences(consul: &Entries, lictor: &Entries, services: &BTreeSet<&String>) -> Vec<BrokenPath> {
    let [consul, lictor] = [consul, lictor].map(plan::disconnected);

    let mut broken = Vec::new();
    for service in services {
        for kind in [ROUTER, SPLITTER, RESOLVER] {
            let key = (kind, service.to_string());
            if settings(consul.get(&key)) != settings(lictor.get(&key)) {
                let cause = format!("{kind} {service} differs between the two sides: write the same entry to both");
                broken.push(BrokenPath::new(service, cause));
            }
        }
    }
    broken
}

/// What decides where an entry sends calls.
fn settings(entry: Option<&Value>) -> Value {
    let entry = entry.unwrap_or(&Value::Null);
    let ServiceResolver { subsets, default_subset, redirect, failover, .. } = view(entry);

    without_unset(&json!({
        "routes": view::<ServiceRouter>(entry).routes,
        "splits": view::<ServiceSplitter>(entry).splits,
        "subsets": subsets,
        "default_subset": default_subset,
        "redirect": redirect,
        "failover": failover,
    }))
}

/// The calls that use no resolver, or that involve a third cluster.
pub(super) fn outside_chains(consul: &Side, lictor: &Side) -> Vec<BrokenPath> {
    let mut broken = Vec::new();

    for instance in consul.mesh_instances.iter().chain(&lictor.mesh_instances) {
        let name = text_field(instance, "ServiceName");
        let proxy = &instance["ServiceProxy"];
        if instance["ServiceConnect"]["Native"] == true {
            let cause = format!("{name} is Connect-native, so it neither calls nor trusts a peer: give it a sidecar");
            broken.push(BrokenPath::new(name, cause));
        }
        if instance["ServiceKind"] == "api-gateway" && consul.mesh_instances.contains(instance) {
            let cause =
                format!("the routes of the API gateway {name} are not copied, and may not fail over: move it last");
            broken.push(BrokenPath::new(name, cause));
        }
        broken.extend(dialed_directly(text_field(proxy, "DestinationServiceName"), proxy));

        for upstream in proxy["Upstreams"].as_array().into_iter().flatten() {
            if upstream["DestinationType"] == "prepared_query" {
                let query = text_field(upstream, "DestinationName");
                let cause = format!("{name} calls the prepared query {query}, which is not copied: call its service");
                broken.push(BrokenPath::new(query, cause));
            }
        }
    }

    for ((_, name), defaults) in &consul.entries {
        broken.extend(dialed_directly(name, defaults));
        if view::<ServiceDefaults>(defaults).destination.is_some() {
            let cause =
                format!("the destination {name} cannot be exported: link it to a terminating gateway of Lictor too");
            broken.push(BrokenPath::new(name, cause));
        }
    }

    for peer in consul.peers.iter().filter(|peer| *peer != PEER) {
        let cause = format!("calls to and from Consul's peer {peer} do not follow a service: leave theirs in Consul");
        broken.push(BrokenPath::new(peer, cause));
    }
    for datacenter in &consul.other_datacenters {
        let cause =
            format!("calls to and from the datacenter {datacenter} do not follow a service: leave theirs in Consul");
        broken.push(BrokenPath::new(datacenter, cause));
    }

    broken
}

/// `settings` are a proxy's, or defaults.
fn dialed_directly(name: &str, settings: &Value) -> Option<BrokenPath> {
    // Not a view: the catalog stores a registration's other fields unchecked, and a mistyped one must not hide this one.
    #[derive(Deserialize)]
    #[serde(rename_all = "PascalCase")]
    struct Settings {
        transparent_proxy: Dialing,
    }
    #[derive(Deserialize)]
    #[serde(rename_all = "PascalCase")]
    struct Dialing {
        dialed_directly: bool,
    }

    if !Settings::deserialize(settings).is_ok_and(|settings| settings.transparent_proxy.dialed_directly) {
        return None;
    }

    Some(BrokenPath::new(name, format!("{name} has DialedDirectly, and no call to an instance's address crosses")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chain_stops_the_plan_only_if_crossing_changes_its_result() {
        let router = |name, destination: Value| (ROUTER, name, json!({"Routes": [{"Destination": destination}]}));
        let splitter = |name, weight: u8| {
            (SPLITTER, name, json!({"Splits": [{"Weight": weight, "ServiceSubset": "v1"}, {"Weight": 100 - weight}]}))
        };
        let redirect = |redirect: Value| (RESOLVER, "old", json!({"Redirect": redirect}));
        let to_api = json!({"Service": "api", "PrefixRewrite": "/"});

        for (entries, expected) in [
            (vec![router("api", json!({"ServiceSubset": "v2", "NumRetries": 0, "RequestHeaders": {}}))], ""),
            (
                vec![router("api", json!({"PrefixRewrite": "/"}))],
                "service-router api: both sides would apply its Prefix",
            ),
            (
                vec![router("api", json!({"NumRetries": 2}))],
                "service-router api: both sides would apply its NumRetries",
            ),
            (vec![router("api", json!({"ResponseHeaders": {"Add": {"a": "b"}}}))], "service-router api: both"),
            (vec![router("front", to_api.clone())], ""),
            (vec![router("front", to_api), router("api", json!({}))], "service-router front: its calls bypass"),
            (
                vec![router("front", json!({"Service": "api", "ServiceSubset": "v2"}))],
                "service-router front: the other",
            ),
            (vec![router("unused", json!({"PrefixRewrite": "/"}))], ""),
            (vec![splitter("api", 100)], ""),
            (vec![splitter("api", 90)], "service-splitter api: both sides would draw"),
            (vec![redirect(json!({"Service": "api"}))], ""),
            (vec![redirect(json!({"Service": "api"})), splitter("api", 0)], "service-resolver old: its calls bypass"),
            (vec![redirect(json!({"Service": "api", "Peer": "east"})), splitter("api", 0)], ""),
        ] {
            let entries = entries.into_iter().map(|(kind, name, entry)| ((kind, name.to_owned()), entry)).collect();
            let broken = of_chains(&entries, &[&"api".to_owned()].into());

            assert_eq!(broken.is_empty(), expected.is_empty(), "{entries:?}: {broken:?}");
            assert!(broken.iter().all(|path| path.name == "api" && path.cause.starts_with(expected)), "{broken:?}");
        }
    }

    #[test]
    fn mistyped_sibling_does_not_hide_direct_dialing() {
        let proxy =
            |is_direct| json!({"TransparentProxy": {"DialedDirectly": is_direct, "OutboundListenerPort": "15001"}});

        assert!(dialed_directly("web", &proxy(true)).is_some());
        assert!(dialed_directly("web", &proxy(false)).is_none());
    }
}
