//! What an upstream's plan has beyond the released type, which can gain no field.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use lictor_peering::mesh::PeerTargets;
use lictor_proxy_config::{Settings, UpstreamPlan};
use lictor_types::direct_ports::{DirectPorts, INBOUND_PORT_ONLY};
use lictor_types::discovery_chain::{ChainStep, CompiledChain};
use lictor_types::policy::{LoadBalancer, View};
use lictor_types::{CheckServiceNode, NodeService};
use serde::{Deserialize, Serialize};

const DEFAULT_TO_ROUND_ROBIN: &str = "default_to_round_robin";

/// A plan as the agent sends it to `connect proxy`. An older proxy ignores the fields that it does not know.
#[derive(Serialize, Deserialize)]
#[doc(hidden)]
#[non_exhaustive]
pub struct ExtendedPlan {
    #[serde(flatten)]
    pub plan: UpstreamPlan,
    #[serde(flatten)]
    pub extension: PlanExtension,
}

impl ExtendedPlan {
    pub fn new(plan: UpstreamPlan, extension: PlanExtension) -> Self {
        Self { plan, extension }
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[doc(hidden)]
#[non_exhaustive]
pub struct PlanExtension {
    /// What the targets at peers need.
    #[serde(skip_serializing_if = "PeerTargets::is_empty")]
    pub peers: PeerTargets,
    /// The backends that get the default balancer. The plan itself says round robin for them.
    pub adaptive_backends: BTreeSet<String>,
    /// See [`reuses_connections`]. An older agent does not read that setting, and so leaves this off.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub reuses_connections: bool,
    /// The instances of this datacenter that accept mTLS at their application's ports, by `host:port`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub direct_ports: BTreeMap<String, DirectPorts>,
    /// Whether those ports come from the address table, which does not know the sidecars' releases.
    #[serde(skip)]
    pub assumes_direct_ports: bool,
}

/// Whether the TCP connections of this proxy, a merged registration, reuse idle mTLS connections.
pub(super) fn reuses_connections(proxy: &NodeService) -> bool {
    !Settings::of(&proxy.proxy.config).truth("disable_connection_reuse")
}

/// Whether this proxy, a merged registration, uses round robin in place of the default balancer.
#[doc(hidden)]
pub fn defaults_to_round_robin(proxy: &NodeService) -> bool {
    is_on(proxy, DEFAULT_TO_ROUND_ROBIN)
}

/// Whether this proxy, a merged registration, never dials an instance at its application's port.
#[doc(hidden)]
pub fn is_inbound_port_only(proxy: &NodeService) -> bool {
    is_on(proxy, INBOUND_PORT_ONLY)
}

fn is_on(proxy: &NodeService, key: &str) -> bool {
    let settings = Settings::of(&proxy.proxy.config);

    settings.truth(key) || settings.text(key) == "true"
}

/// See [`PlanExtension::direct_ports`]. `here` is the proxy's datacenter.
pub(super) fn direct_ports<'a>(
    proxy: &NodeService,
    here: &str,
    instances: impl Iterator<Item = &'a CheckServiceNode>,
) -> BTreeMap<String, DirectPorts> {
    if is_inbound_port_only(proxy) {
        return BTreeMap::new();
    }

    let local = instances.filter(|instance| instance.node.datacenter.eq_ignore_ascii_case(here));
    let advertised = local.filter_map(|CheckServiceNode { service, .. }| {
        let ports = DirectPorts::from_proxy(service)?;
        Some((SocketAddr::new(service.address.parse().ok()?, service.port).to_string(), ports))
    });
    advertised.collect()
}

/// The names of the backends whose resolvers set no policy.
pub(super) fn adaptive_backends(chain: &CompiledChain) -> BTreeSet<String> {
    let mut backends = BTreeSet::new();

    for node in chain.nodes.values() {
        if let ChainStep::Resolver(resolver) = &node.step
            && !node.load_balancer.iter().flat_map(LoadBalancer::from_opaque).any(|balancer| balancer.policy.is_set())
        {
            backends.insert(resolver.target.clone());
        }
    }
    backends
}
