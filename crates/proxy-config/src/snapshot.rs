//! The inputs to one proxy's configuration.

use std::collections::BTreeMap;

use lictor_types::check::ExposedCheck;
use lictor_types::config_entry::DEFAULT_PROTOCOL;
use lictor_types::discovery_chain::CompiledChain;
use lictor_types::gateway::GatewayService;
use lictor_types::json::Opaque;
use lictor_types::policy::proxy_config::PROTOCOL;
use lictor_types::service::{NodeService, Upstream};
use lictor_types::{CheckServiceNode, Intention};

use crate::settings::Settings;

/// All inputs to the configuration of one proxy or gateway.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProxySnapshot {
    /// The registration, merged with central config. Its kind is `connect-proxy` or a gateway kind.
    pub proxy: NodeService,
    /// The proxy's datacenter.
    pub datacenter: String,
    /// The mesh's trust domain: `UUID.consul`.
    pub trust_domain: String,
    /// The proxy's leaf certificate.
    pub leaf: Leaf,
    /// The trusted roots of the mesh CA, as PEM.
    pub roots_pem: String,
    /// The intentions for its service, most specific first. An ingress gateway accepts every caller.
    pub intentions: Vec<Intention>,
    /// Whether callers that match no intention are allowed.
    pub default_allow: bool,
    /// The upstreams. For an ingress gateway these are the exposed services, each with its port, and with `Hosts`,
    /// `RequestHeaders` and `ResponseHeaders` from the gateway's entry in the upstream's config.
    pub upstreams: Vec<UpstreamSnapshot>,
    /// The external services behind a terminating gateway.
    pub linked: Vec<LinkedServiceSnapshot>,
    /// A mesh gateway's destinations.
    pub passed_on: Vec<PassthroughSnapshot>,
    /// The service's checks that are exposed through the proxy.
    pub checks: Vec<ExposedCheck>,
    /// The IP address of the agent that runs the exposed checks.
    pub agent: String,
    /// Whether a transparent proxy blocks traffic to destinations outside the mesh.
    pub mesh_destinations_only: bool,
    /// The `HTTP` section of the `mesh` config entry.
    pub mesh_http: Opaque,
    /// The `TLS` section of the `mesh` config entry.
    pub mesh_tls: Opaque,
}

impl ProxySnapshot {
    /// The service's protocol; `tcp` by default.
    pub fn protocol(&self) -> String {
        match Settings::of(&self.proxy.proxy.config).text(PROTOCOL) {
            "" => DEFAULT_PROTOCOL.into(),
            protocol => protocol.to_ascii_lowercase(),
        }
    }
}

/// A service outside of the mesh, behind a terminating gateway.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LinkedServiceSnapshot {
    /// The gateway as if it were this service's sidecar: its certificate, intentions and protocol.
    pub sidecar: ProxySnapshot,
    /// The service's settings in the gateway's config entry.
    pub link: GatewayService,
    /// The service's instances.
    pub instances: Vec<CheckServiceNode>,
}

/// A destination that a mesh gateway routes to by SNI, without decrypting the traffic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PassthroughSnapshot {
    /// The service, or `SUBSET.SERVICE`; none for all services of another datacenter.
    pub service: Option<String>,
    /// The datacenter.
    pub datacenter: String,
    /// The service's mesh instances, or the remote datacenter's mesh gateways. `None` while unknown.
    pub instances: Option<Vec<CheckServiceNode>>,
}

/// A certificate and its key.
#[derive(Clone, PartialEq, Eq)]
pub struct Leaf {
    /// The certificate and its intermediates, as PEM.
    pub chain_pem: String,
    /// The private key, as PEM.
    pub key_pem: String,
}

impl std::fmt::Debug for Leaf {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Leaf").field("chain_pem", &self.chain_pem).finish_non_exhaustive()
    }
}

/// One upstream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UpstreamSnapshot {
    /// The upstream's registration.
    pub upstream: Upstream,
    /// The upstream's discovery chain.
    pub chain: CompiledChain,
    /// The mesh instances in each target's subset, by target key. A target is absent while its instances are unknown.
    pub instances: BTreeMap<String, Vec<CheckServiceNode>>,
}
