//! What the config entries of one namespace may cost a proxy that calls all its services. Pure.
//!
//! Invariants
//! - What is stored stays, and counts until it is replaced: the servers may reject its smaller successor.
//! - A change that costs nothing more is always admitted.

use std::collections::{BTreeMap, BTreeSet};

use lictor_crds::policy::Kind;
use lictor_crds::v1alpha1::ConsulDatacenter;
use lictor_route_table::regex_memory;
use serde_json::Value;

use super::authorize::Decision;
use super::plan::Entries;
use super::resource::{Problem, Reason, split_id};
use super::snapshot::is_admin;

const MIB: u64 = 1024 * 1024;
/// An entry is held as received, planned and compiled.
const BYTES_PER_JSON_BYTE: u64 = 8;
/// A target's subscription and balancer.
const TARGET_BYTES: u64 = 16 * 1024;
const MAGLEV_BYTES: u64 = 257 * 1024;
/// With the copy that is sorted.
const RING_POINT_BYTES: u64 = 32;
const RING_POINTS_DEFAULT: u64 = 1024;
/// Longer than any chain that the servers compile.
const DEPTH_MAX: usize = 256;
/// After this many rejections in a namespace, all its newer changes are rejected, which bounds the time of a pass.
const SEARCHES_MAX: usize = 8;

/// What one entry costs by itself.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Cost {
    bytes: u64,
    /// The service of each target that it leads to, in lower case.
    targets: Vec<String>,
}

/// One version of an entry.
type Version<'a> = ((Kind, &'a str), &'a Cost);

/// The discovery chains of one namespace. An entry has a stored version, a desired one, or both.
#[derive(Default)]
struct Chains<'a> {
    entries: BTreeMap<(Kind, &'a str), Vec<&'a Cost>>,
    bytes: BTreeMap<(Kind, &'a str), u64>,
}

impl Cost {
    /// Estimates the normalized entry `body`.
    pub(super) fn of(kind: Kind, body: &str) -> Self {
        let length = body.len() as u64;
        match kind {
            // Only the servers and the namespace's own sidecars hold them.
            Kind::ServiceIntentions => return Self { bytes: length, targets: Vec::new() },
            _ if !is_routing(kind) => return Self { bytes: BYTES_PER_JSON_BYTE * length, targets: Vec::new() },
            _ => {}
        }
        let entry: Value = body.parse().unwrap_or_default();
        let mut bytes = BYTES_PER_JSON_BYTE * length;
        for http in items(&entry["Routes"]).map(|route| &route["Match"]["HTTP"]) {
            let of_fields = items(&http["Header"]).chain(items(&http["QueryParam"])).map(|it| &it["Regex"]);
            let patterns = of_fields.chain([&http["PathRegex"]]).filter_map(non_empty);
            bytes += patterns.map(|pattern| regex_memory(pattern) as u64).sum::<u64>();
        }
        if kind == Kind::ServiceResolver {
            let failovers = entry["Failover"].as_object().into_iter().flat_map(|by_subset| by_subset.values());
            let failovers = failovers.map(|it| items(&it["Targets"]).chain(items(&it["Datacenters"])).count().max(1));
            bytes +=
                (1 + failovers.max().unwrap_or(0) as u64) * (TARGET_BYTES + hash_table_bytes(&entry["LoadBalancer"]));
        }
        let routes = items(&entry["Routes"]).map(|route| &route["Destination"]);
        let default_route = (kind == Kind::ServiceRouter).then_some(&Value::Null);
        let redirect = entry.get("Redirect").filter(|it| it.is_object());
        let targets = routes.chain(default_route).chain(items(&entry["Splits"])).chain(redirect);
        let own = entry["Name"].as_str().unwrap_or_default();
        let targets: BTreeSet<_> =
            targets.map(|it| (non_empty(&it["Service"]).unwrap_or(own), non_empty(&it["ServiceSubset"]))).collect();
        Self { bytes, targets: targets.into_iter().map(|(service, _)| service.to_ascii_lowercase()).collect() }
    }
}

/// Rejects the accepted resources that do not fit their namespace's budget. Older ones are admitted first.
pub(super) fn apply(decisions: &mut [Decision<'_>], datacenter: &ConsulDatacenter, entries: &Entries, limit_mib: u16) {
    let mut changes = BTreeMap::<&str, Vec<(usize, Version<'_>)>>::new();
    for (offset, decision) in decisions.iter().enumerate().filter(|(_, it)| it.verdict.is_ok()) {
        let resource = decision.resource;
        let Ok(desired) = &resource.desired else { continue };
        let stored = entries.get(&resource.kind).and_then(|stored| stored.get(&resource.target));
        let is_covered =
            stored.is_some_and(|it| it.cost.bytes >= desired.cost.bytes && it.cost.targets == desired.cost.targets);
        if !is_covered && !is_admin(datacenter, &resource.namespace) {
            let version = ((resource.kind, resource.target.as_str()), &desired.cost);
            changes.entry(&resource.namespace).or_default().push((offset, version));
        }
    }
    for (namespace, mut pending) in changes {
        let stored = entries.iter().flat_map(|(kind, all)| all.iter().map(|(name, it)| ((*kind, name.as_str()), it)));
        let stored =
            stored.filter(|(_, it)| it.owner_in(datacenter).is_some_and(|owner| split_id(owner).0 == namespace));
        let stored: Vec<Version<'_>> = stored.map(|(key, it)| (key, &it.cost)).collect();
        let limit = (u64::from(limit_mib) * MIB).max(total_bytes(stored.iter()));
        pending.sort_by_key(|(offset, _)| decisions[*offset].resource.created_at);
        for search in 1..=SEARCHES_MAX {
            let fits =
                |count: usize| total_bytes(stored.iter().chain(pending[..count].iter().map(|it| &it.1))) <= limit;
            if fits(pending.len()) {
                break;
            }
            let first = Vec::from_iter(1..pending.len()).partition_point(|count| fits(*count));
            let end = if search == SEARCHES_MAX { pending.len() } else { first + 1 };
            for (offset, _) in pending.drain(first..end) {
                let message = format!(
                    "the namespace's config entries would exceed {limit_mib} MiB of a proxy's memory; use fewer routes, \
                     targets or regular expressions, or a smaller ring, or raise the chart value \
                     namespaceBudgets.configEntriesMiB"
                );
                decisions[offset].verdict = Err(Problem::new(Reason::BudgetExceeded, message));
            }
        }
    }
}

fn total_bytes<'a>(versions: impl Iterator<Item = &'a Version<'a>>) -> u64 {
    let mut chains = Chains::default();
    for (key, cost) in versions {
        chains.entries.entry(*key).or_default().push(cost);
    }
    let start = |&(kind, name): &(Kind, &'a str)| (if is_routing(kind) { Kind::ServiceRouter } else { kind }, name);
    let starts: BTreeSet<_> = chains.entries.keys().map(start).collect();
    starts.into_iter().map(|(kind, name)| chains.bytes_from(kind, name, 0)).fold(0, u64::saturating_add)
}

impl<'a> Chains<'a> {
    /// The cost of a chain from this entry on. A proxy holds an entry once for each chain and target that leads to it.
    fn bytes_from(&mut self, kind: Kind, name: &'a str, depth: usize) -> u64 {
        let next = if kind == Kind::ServiceRouter { Kind::ServiceSplitter } else { Kind::ServiceResolver };
        if let Some(bytes) = self.bytes.get(&(kind, name)) {
            return *bytes;
        }
        let Some(versions) = self.entries.get(&(kind, name)).filter(|_| depth < DEPTH_MAX).cloned() else {
            return if kind == Kind::ServiceResolver { TARGET_BYTES } else { self.bytes_from(next, name, depth + 1) };
        };
        // Ends a cycle, which the servers reject.
        self.bytes.insert((kind, name), 0);
        let mut largest = 0;
        for cost in versions {
            let onward = |target: &'a String| {
                let is_nested = kind == Kind::ServiceSplitter && target != name;
                self.bytes_from(if is_nested { kind } else { next }, target, depth + 1)
            };
            largest = largest.max(cost.targets.iter().map(onward).fold(cost.bytes, u64::saturating_add));
        }
        self.bytes.insert((kind, name), largest);
        largest
    }
}

fn hash_table_bytes(balancer: &Value) -> u64 {
    let points = balancer["RingHashConfig"]["MinimumRingSize"].as_u64().unwrap_or(0);
    match balancer["Policy"].as_str() {
        Some("maglev") => MAGLEV_BYTES,
        Some("ring_hash") => RING_POINT_BYTES * points.clamp(RING_POINTS_DEFAULT, u32::MAX.into()),
        _ => 0,
    }
}

fn is_routing(kind: Kind) -> bool {
    matches!(kind, Kind::ServiceRouter | Kind::ServiceSplitter | Kind::ServiceResolver)
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn non_empty(value: &Value) -> Option<&str> {
    value.as_str().filter(|string| !string.is_empty())
}
