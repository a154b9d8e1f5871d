//! Estimates the memory that one config entry takes in a proxy. Pure.

use std::collections::BTreeSet;

use lictor_crds::policy::Kind;
use lictor_route_table::regex_memory;
use serde_json::Value;

/// An entry is held as received, planned and compiled.
const BYTES_PER_JSON_BYTE: u64 = 8;
/// A target's subscription and balancer.
pub(super) const TARGET_BYTES: u64 = 16 * 1024;
const MAGLEV_BYTES: u64 = 257 * 1024;
/// With the copy that is sorted.
const RING_POINT_BYTES: u64 = 32;
const RING_POINTS_DEFAULT: u64 = 1024;

/// What one entry costs by itself.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Cost {
    pub(super) bytes: u64,
    /// The service of each target that it leads to, in lower case.
    pub(super) targets: Vec<String>,
}

impl Cost {
    /// Estimates the normalized entry `body`.
    pub(crate) fn estimate(kind: Kind, body: &str) -> Self {
        match kind {
            Kind::ServiceIntentions => intentions_cost(body),
            Kind::ServiceRouter => router_cost(body),
            Kind::ServiceSplitter => splitter_cost(body),
            Kind::ServiceResolver => resolver_cost(body),
            _ => Self { bytes: json_bytes(body), targets: Vec::new() },
        }
    }

    /// Whether `successor` costs no more than this, in any chain.
    pub(super) fn covers(&self, successor: &Self) -> bool {
        self.bytes >= successor.bytes && self.targets == successor.targets
    }
}

/// Only the servers and the namespace's own sidecars hold intentions, so they count by their length alone.
fn intentions_cost(body: &str) -> Cost {
    Cost { bytes: body.len() as u64, targets: Vec::new() }
}

/// A router costs its compiled regular expressions, and leads to the destination of each route.
fn router_cost(body: &str) -> Cost {
    let entry = parse(body);

    let mut bytes = json_bytes(body);
    for route in items(&entry["Routes"]) {
        let http = &route["Match"]["HTTP"];
        let field_patterns = items(&http["Header"]).chain(items(&http["QueryParam"])).map(|field| &field["Regex"]);
        for pattern in field_patterns.chain([&http["PathRegex"]]).filter_map(non_empty) {
            bytes += regex_memory(pattern) as u64;
        }
    }

    // The default route leads to the service itself.
    let destinations = items(&entry["Routes"]).map(|route| &route["Destination"]).chain([&Value::Null]);
    Cost { bytes, targets: targets(&entry, destinations) }
}

/// A splitter leads to the service of each split.
fn splitter_cost(body: &str) -> Cost {
    let entry = parse(body);

    Cost { bytes: json_bytes(body), targets: targets(&entry, items(&entry["Splits"])) }
}

/// A resolver costs its own target and those of its longest failover, and leads to its redirect.
fn resolver_cost(body: &str) -> Cost {
    let entry = parse(body);

    let failovers = entry["Failover"].as_object().into_iter().flat_map(|by_subset| by_subset.values());
    let count_targets = |failover: &Value| items(&failover["Targets"]).chain(items(&failover["Datacenters"])).count();
    let failover_targets = failovers.map(|failover| count_targets(failover).max(1)).max().unwrap_or(0) as u64;
    let bytes_per_target = TARGET_BYTES + hash_table_bytes(&entry["LoadBalancer"]);
    let bytes = json_bytes(body) + (1 + failover_targets) * bytes_per_target;

    let redirect = entry.get("Redirect").filter(|redirect| redirect.is_object());
    Cost { bytes, targets: targets(&entry, redirect.into_iter()) }
}

fn json_bytes(body: &str) -> u64 {
    BYTES_PER_JSON_BYTE * body.len() as u64
}

/// An entry that stores nothing has an empty body, which yields `Null`.
fn parse(body: &str) -> Value {
    body.parse().unwrap_or_default()
}

/// The service of each distinct subset among `references`.
fn targets<'a>(entry: &'a Value, references: impl Iterator<Item = &'a Value>) -> Vec<String> {
    let own = entry["Name"].as_str().unwrap_or_default();
    let subset = |reference: &'a Value| {
        (non_empty(&reference["Service"]).unwrap_or(own), non_empty(&reference["ServiceSubset"]))
    };

    BTreeSet::from_iter(references.map(subset)).into_iter().map(|(service, _)| service.to_ascii_lowercase()).collect()
}

fn hash_table_bytes(balancer: &Value) -> u64 {
    let points = balancer["RingHashConfig"]["MinimumRingSize"].as_u64().unwrap_or(0);
    match balancer["Policy"].as_str() {
        Some("maglev") => MAGLEV_BYTES,
        Some("ring_hash") => RING_POINT_BYTES * points.clamp(RING_POINTS_DEFAULT, u32::MAX.into()),
        _ => 0,
    }
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn non_empty(value: &Value) -> Option<&str> {
    value.as_str().filter(|string| !string.is_empty())
}
