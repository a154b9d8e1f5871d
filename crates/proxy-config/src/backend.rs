//! Backends: a resolver's targets in failover order, and how load is spread over their endpoints.

use std::time::Duration;

use lictor_types::discovery_chain::{ChainStep, ChainTarget, CompiledChain};
use lictor_types::json::Opaque;
use lictor_types::policy::{BalancingPolicy, LoadBalancer, LocalityMode, PrioritizeByLocality, View, positive};
use serde::{Deserialize, Serialize};

use crate::Endpoint;

/// Envoy's bounds for `ring_hash`. It rejects a cluster that exceeds them.
const RING_SIZE_MIN: u32 = 1024;
const RING_SIZE_MAX: u32 = 8 * 1024 * 1024;

/// Where a route or split sends its traffic.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backend {
    /// Timeout for connecting, including the TLS handshake.
    pub connect_timeout: Duration,
    /// The load balancing policy.
    pub balancing: Balancing,
    /// The first target with a usable endpoint gets the traffic.
    pub targets: Vec<Target>,
}

/// A service, or a subset of it, in one datacenter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Target {
    /// The service that instances must authenticate as.
    pub service: String,
    /// The subset's name; empty for all instances.
    pub subset: String,
    /// The datacenter in the instances' certificates. Empty means that of the upstream.
    pub datacenter: String,
    /// The TLS server name, by which gateways route. Empty means that of the service.
    pub sni: String,
    /// The backend's instances, or the mesh gateways that lead to them. `None` while unknown: a proxy keeps those it has.
    pub endpoints: Option<Vec<Endpoint>>,
}

/// A resolver's `LoadBalancer.Policy`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Balancing {
    /// Weighted round robin.
    #[default]
    RoundRobin,
    /// A random endpoint.
    Random,
    /// The least loaded of some random endpoints.
    LeastRequest {
        /// Number of endpoints that are compared; 2 if unset.
        choices: Option<u32>,
    },
    /// Consistent hashing on a ring.
    RingHash {
        /// The fewest points on the ring.
        minimum: u32,
        /// The most points on the ring.
        maximum: u32,
    },
    /// Maglev consistent hashing.
    Maglev,
}

impl Balancing {
    fn new(load_balancer: &Opaque) -> Self {
        let LoadBalancer { policy, least_request_config, ring_hash_config, .. } =
            LoadBalancer::from_opaque(load_balancer).unwrap_or_default();

        match policy {
            BalancingPolicy::LeastRequest => {
                let choices = positive::<u32>(least_request_config.choice_count);
                Self::LeastRequest { choices: choices.map(|choices| choices.max(2)) }
            }
            BalancingPolicy::RingHash => {
                let maximum = positive(ring_hash_config.maximum_ring_size).unwrap_or(RING_SIZE_MAX).min(RING_SIZE_MAX);
                let minimum = positive(ring_hash_config.minimum_ring_size).unwrap_or(RING_SIZE_MIN).min(maximum);
                Self::RingHash { minimum, maximum }
            }
            BalancingPolicy::Random => Self::Random,
            BalancingPolicy::Maglev => Self::Maglev,
            _ => Self::RoundRobin,
        }
    }
}

/// An upstream's `Limits`, which apply to each of its targets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits {
    /// Open connections. Further requests wait.
    pub connections: Option<u32>,
    /// Requests that wait for a connection.
    pub pending_requests: Option<u32>,
    /// Requests in flight.
    pub concurrent_requests: Option<u32>,
}

/// An upstream's `PassiveHealthCheck`. Both proxies use Envoy's defaults for what is unset.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutlierDetection {
    /// How often ejections are reviewed.
    pub interval: Option<Duration>,
    /// Consecutive failures that eject an endpoint.
    pub max_failures: Option<u32>,
    /// Percent chance that an ejection is enforced.
    pub enforcing_percent: Option<u32>,
    /// The largest share of a target's endpoints that is ejected.
    pub max_ejection_percent: Option<u32>,
    /// The duration of a first ejection.
    pub base_ejection_time: Option<Duration>,
}

/// A resolver node of a discovery chain.
#[derive(Clone, Debug)]
pub struct Resolver<'a> {
    /// The resolver's own target, then its failover targets. Never empty. Routes name the resolver by the first one's id.
    pub targets: Vec<&'a ChainTarget>,
    /// The resolver's `ConnectTimeout`.
    pub connect_timeout: Duration,
    /// The resolver's load balancing policy.
    pub balancing: Balancing,
    /// Whether `PrioritizeByLocality` prefers instances near the caller.
    pub prefers_near: bool,
}

/// The resolvers of a chain. Targets that name a peer are skipped: Envoy does not call peers.
pub fn resolvers(chain: &CompiledChain) -> impl Iterator<Item = Resolver<'_>> {
    chain.nodes.values().filter_map(|node| {
        let ChainStep::Resolver(resolver) = &node.step else { return None };
        let target = |id: &String| chain.targets.get(id).filter(|target| target.peer.is_empty());
        let locality = resolver.prioritize_by_locality.as_ref();
        let locality = locality.and_then(|locality| PrioritizeByLocality::from_opaque(locality).ok());

        Some(Resolver {
            targets: [target(&resolver.target)?]
                .into_iter()
                .chain(resolver.failover.iter().filter_map(target))
                .collect(),
            connect_timeout: Duration::from_nanos(resolver.connect_timeout_nanos),
            balancing: node.load_balancer.as_ref().map(Balancing::new).unwrap_or_default(),
            prefers_near: locality.is_some_and(|locality| locality.mode == LocalityMode::Failover),
        })
    })
}
