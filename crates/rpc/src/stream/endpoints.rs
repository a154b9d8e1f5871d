//! The record of one instance in [`super::Topic::Endpoints`]: what a proxy needs to choose and dial it.

use std::collections::BTreeMap;

use lictor_types::check::SERF_HEALTH;
use lictor_types::direct_ports::DirectPorts;
use lictor_types::gateway::KIND_MESH_GATEWAY;
use lictor_types::service::{ServiceAddress, Weights};
use lictor_types::{CheckServiceNode, CheckStatus, HealthCheck, Index, Locality, Node, NodeService};
use minicbor::{Decode, Encode};

/// The tagged address that other datacenters dial.
const WAN: &str = "wan";

/// An array, so absent fields at its end take no space. Append, never reorder.
#[derive(Encode, Decode)]
pub(super) struct Endpoint {
    #[n(0)]
    host: String,
    #[n(1)]
    port: u16,
    /// The worst of its checks.
    #[n(2)]
    status: CheckStatus,
    /// The weight for the worst status besides a critical `serfHealth`.
    #[n(3)]
    weight: u32,
    /// A terminating pod waits for a newer instance.
    #[n(4)]
    create_index: Index,
    #[n(5)]
    datacenter: String,
    #[n(6)]
    locality: Option<Locality>,
    /// The address from other datacenters, if it differs.
    #[n(7)]
    wan: Option<ServiceAddress>,
    #[n(8)]
    is_mesh_gateway: Option<bool>,
    /// That status, if `serfHealth` is the only critical check. Release 0.3.0 ignores it, and drops the instance.
    #[n(9)]
    status_if_heard: Option<CheckStatus>,
    #[n(10)]
    direct_ports: Option<DirectPorts>,
}

impl Endpoint {
    pub(super) fn of(CheckServiceNode { node, service, checks }: &CheckServiceNode) -> Self {
        let or = |host: &String, fallback: &String| if host.is_empty() { fallback.clone() } else { host.clone() };
        let (host, port) = (or(&service.address, &node.address), service.port);
        let tagged = service.tagged_addresses.get(WAN);
        let wan = ServiceAddress {
            address: or(
                tagged.map_or(&service.address, |it| &it.address),
                node.tagged_addresses.get(WAN).unwrap_or(&node.address),
            ),
            port: tagged.map(|it| it.port).filter(|port| *port != 0).unwrap_or(port),
        };
        let status = checks.iter().map(|check| check.status).max().unwrap_or(CheckStatus::Passing);
        let own = checks
            .iter()
            .filter(|it| !it.is_failed_serf_health())
            .map(|it| it.status)
            .max()
            .unwrap_or(CheckStatus::Passing);
        Self {
            status_if_heard: (own != status).then_some(own),
            wan: (wan.address != host || wan.port != port).then_some(wan),
            host,
            port,
            status,
            weight: if own == CheckStatus::Passing { service.weights.passing } else { service.weights.warning },
            create_index: service.create_index,
            datacenter: node.datacenter.clone(),
            locality: service.locality.clone().or_else(|| node.locality.clone()),
            is_mesh_gateway: (service.kind == KIND_MESH_GATEWAY).then_some(true),
            direct_ports: DirectPorts::from_proxy(service),
        }
    }

    /// An instance that a proxy treats like the original one. `template` gives it the name of its service. `None` if
    /// `node` is no valid name.
    pub(super) fn into_instance(self, node: &str, template: &NodeService) -> Option<CheckServiceNode> {
        let node = Node {
            id: String::new(),
            name: node.parse().ok()?,
            address: String::new(),
            datacenter: self.datacenter,
            tagged_addresses: BTreeMap::new(),
            meta: BTreeMap::new(),
            create_index: Index(0),
            modify_index: Index(0),
            locality: None,
        };
        let mut service = NodeService {
            kind: if self.is_mesh_gateway == Some(true) { KIND_MESH_GATEWAY.into() } else { String::new() },
            address: self.host,
            port: self.port,
            tagged_addresses: self.wan.map(|wan| (WAN.to_owned(), wan)).into_iter().collect(),
            weights: Weights { passing: self.weight, warning: self.weight },
            create_index: self.create_index,
            locality: self.locality,
            ..template.clone()
        };
        if let Some(ports) = self.direct_ports {
            service.proxy.local_service_port = ports.main;
            service.meta.extend(ports.meta());
        }

        let mut checks = match self.status_if_heard.unwrap_or(self.status) {
            CheckStatus::Passing => Vec::new(),
            status => vec![HealthCheck::new("worst".parse().ok()?, "", status, "")],
        };
        if self.status_if_heard.is_some() {
            checks.push(HealthCheck::new(SERF_HEALTH.parse().ok()?, "", CheckStatus::Critical, ""));
        }
        Some(CheckServiceNode { node, service, checks })
    }
}
