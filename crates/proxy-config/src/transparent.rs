//! The plan for a transparent proxy on a machine: which original destinations lead into the mesh.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use lictor_types::discovery_chain::ChainTarget;
use lictor_types::gateway::is_gateway;
use lictor_types::{CheckServiceNode, NodeService, ServiceName};
use serde::{Deserialize, Serialize};

use crate::{Settings, UpstreamSnapshot, endpoint};

/// The default outbound port, which `connect redirect-traffic` also uses.
const DEFAULT_PORT: u16 = 15001;
/// The tagged address with a service's Kubernetes cluster IP. Server-assigned virtual IPs are in its chain.
const VIRTUAL: &str = "virtual";

/// How the built-in proxy routes redirected connections.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TransparentPlan {
    /// `OutboundListenerPort`.
    pub port: u16,
    /// Whether connections to all other addresses are refused.
    pub mesh_destinations_only: bool,
    /// The upstream of each virtual IP.
    pub virtual_ips: BTreeMap<IpAddr, ServiceName>,
    /// The service at each instance address that may be dialed directly. A virtual IP takes precedence.
    pub instances: BTreeMap<IpAddr, ServiceName>,
    /// Why some upstreams are missing, if any are.
    pub warning: Option<String>,
}

impl TransparentPlan {
    /// The plan of `proxy`, a merged registration, with its `upstreams` in the local datacenter. Of two upstreams with
    /// one address, the first wins.
    pub fn of(proxy: &NodeService, upstreams: &[UpstreamSnapshot], mesh_destinations_only: bool) -> Self {
        let (mut virtual_ips, mut instances) = (BTreeMap::new(), BTreeMap::new());
        for upstream in upstreams.iter().rev() {
            if let Ok(service) = upstream.chain.service.parse::<ServiceName>() {
                virtual_ips.extend(upstream.virtual_ips().into_iter().map(|address| (address, service.clone())));
            }
            for (target, listed) in upstream.dialed_directly() {
                let Ok(service) = target.service.parse::<ServiceName>() else { continue };
                let addresses = listed.iter().filter_map(|it| endpoint::address(it, true).0.parse::<IpAddr>().ok());
                instances.extend(addresses.map(|address| (address, service.clone())));
            }
        }
        Self { port: Self::port_of(proxy), mesh_destinations_only, virtual_ips, instances, warning: None }
    }

    /// The port of the outbound listener of `proxy`.
    pub fn port_of(proxy: &NodeService) -> u16 {
        let settings = proxy.proxy.transparent_proxy.as_ref().map(Settings::of).unwrap_or_default();
        settings.port("OutboundListenerPort").unwrap_or(DEFAULT_PORT)
    }
}

impl UpstreamSnapshot {
    /// The service's virtual IPs.
    pub fn virtual_ips(&self) -> BTreeSet<IpAddr> {
        let Self { chain, instances, .. } = self;
        // Other targets in the chain have their own virtual IPs.
        let own = chain.targets.values().filter(|it| it.service == chain.service && it.datacenter == chain.datacenter);
        let instances = own.filter_map(|target| instances.get(&target.id)).flatten();
        let tagged = instances.filter(|it| !is_gateway(&it.service.kind));
        let tagged = tagged.filter_map(|it| Some(&it.service.tagged_addresses.get(VIRTUAL)?.address));
        let given = chain.automatic_addresses.iter().chain(chain.manual_addresses.iter().flatten());
        given.chain(tagged).filter_map(|address| address.parse().ok()).collect()
    }

    /// The targets in the chain's datacenter whose instances may be dialed by their own addresses, and those instances.
    pub fn dialed_directly(&self) -> impl Iterator<Item = (&ChainTarget, &[CheckServiceNode])> {
        let targets = self.chain.targets.values();
        let direct = targets.filter(|it| it.dialed_directly && it.datacenter == self.chain.datacenter);
        direct.filter_map(|target| Some((target, self.instances.get(&target.id)?.as_slice())))
    }
}
