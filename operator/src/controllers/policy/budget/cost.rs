//! Estimates the memory that one config entry takes in a proxy. Pure.

use std::collections::BTreeSet;

use lictor_crds::policy::Kind;
use lictor_route_table::regex_memory;
use lictor_types::policy::{
    BalancingPolicy, Failover, Listed, LoadBalancer, ServiceResolver, ServiceRouter, ServiceSplitter,
};

use crate::controllers::policy::normalized::view;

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
    let router: Listed<ServiceRouter> = view(body);

    let patterns = router.routes.iter().flat_map(|route| route.r#match.http.patterns());
    let bytes = json_bytes(body) + patterns.map(|pattern| regex_memory(pattern) as u64).sum::<u64>();

    // The default route leads to the service itself.
    let destinations =
        router.routes.iter().map(|route| (&*route.destination.service, &*route.destination.service_subset));
    Cost { bytes, targets: targets(&router.header.name, destinations.chain([("", "")])) }
}

/// A splitter leads to the service of each split.
fn splitter_cost(body: &str) -> Cost {
    let splitter: Listed<ServiceSplitter> = view(body);
    let splits = splitter.splits.iter().map(|split| (&*split.service, &*split.service_subset));

    Cost { bytes: json_bytes(body), targets: targets(&splitter.header.name, splits) }
}

/// A resolver costs its own target and those of its longest failover, and leads to its redirect.
fn resolver_cost(body: &str) -> Cost {
    let resolver: Listed<ServiceResolver> = view(body);

    let count_targets = |failover: &Failover| (failover.targets.len() + failover.datacenters.len()).max(1);
    let failover_targets = resolver.each_failover().map(|failover| count_targets(failover)).max().unwrap_or(0) as u64;
    let bytes_per_target = TARGET_BYTES + resolver.load_balancer.as_deref().map_or(0, hash_table_bytes);
    let bytes = json_bytes(body) + (1 + failover_targets) * bytes_per_target;

    let redirect = resolver.redirect.iter().map(|redirect| (&*redirect.service, &*redirect.service_subset));
    Cost { bytes, targets: targets(&resolver.header.name, redirect) }
}

fn json_bytes(body: &str) -> u64 {
    BYTES_PER_JSON_BYTE * body.len() as u64
}

/// The service of each distinct pair of a service and a subset. An empty service is `own`.
fn targets<'a>(own: &'a str, pairs: impl Iterator<Item = (&'a str, &'a str)>) -> Vec<String> {
    let distinct =
        BTreeSet::from_iter(pairs.map(|(service, subset)| (if service.is_empty() { own } else { service }, subset)));

    distinct.into_iter().map(|(service, _)| service.to_ascii_lowercase()).collect()
}

fn hash_table_bytes(balancer: &LoadBalancer) -> u64 {
    let points = u64::try_from(balancer.ring_hash_config.minimum_ring_size).unwrap_or(0);

    match balancer.policy {
        BalancingPolicy::Maglev => MAGLEV_BYTES,
        BalancingPolicy::RingHash => RING_POINT_BYTES * points.clamp(RING_POINTS_DEFAULT, u32::MAX.into()),
        _ => 0,
    }
}
