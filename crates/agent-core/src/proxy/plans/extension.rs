//! What an upstream's plan has beyond the released type, which can gain no field.

use std::collections::BTreeSet;

use lictor_peering::mesh::PeerTargets;
use lictor_proxy_config::{Settings, UpstreamPlan};
use lictor_types::NodeService;
use lictor_types::discovery_chain::{ChainStep, CompiledChain};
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
}

/// Whether the TCP connections of this proxy, a merged registration, reuse idle mTLS connections.
pub(super) fn reuses_connections(proxy: &NodeService) -> bool {
    !Settings::of(&proxy.proxy.config).truth("disable_connection_reuse")
}

/// Whether this proxy, a merged registration, uses round robin in place of the default balancer.
#[doc(hidden)]
pub fn defaults_to_round_robin(proxy: &NodeService) -> bool {
    let settings = Settings::of(&proxy.proxy.config);

    settings.truth(DEFAULT_TO_ROUND_ROBIN) || settings.text(DEFAULT_TO_ROUND_ROBIN) == "true"
}

/// The names of the backends whose resolvers set no policy.
pub(super) fn adaptive_backends(chain: &CompiledChain) -> BTreeSet<String> {
    let mut backends = BTreeSet::new();

    for node in chain.nodes.values() {
        if let ChainStep::Resolver(resolver) = &node.step
            && node.load_balancer.as_ref().is_none_or(|balancer| Settings::of(balancer).text("Policy").is_empty())
        {
            backends.insert(resolver.target.clone());
        }
    }
    backends
}
