//! The trimmed form of an EndpointSlice.

use std::net::IpAddr;

use k8s_openapi::api::discovery::v1::{Endpoint, EndpointPort, EndpointSlice};
use kube::ResourceExt;

use super::sync_fields::Mirror;

pub(crate) const SERVICE_LABEL: &str = "kubernetes.io/service-name";
pub(crate) const MANAGED_BY_LABEL: &str = "endpointslice.kubernetes.io/managed-by";
/// The controller that fills slices from a Service's selector.
const SELECTOR_CONTROLLER: &str = "endpointslice-controller.k8s.io";

/// The fields of an EndpointSlice that the address table and catalog sync need.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CachedSlice {
    pub namespace: String,
    pub service: String,
    /// Whether Kubernetes made it from the Service's selector.
    pub is_from_selector: bool,
    /// Name and number of each TCP port.
    pub ports: Vec<(String, u16)>,
    /// Name and number of each UDP or SCTP port.
    pub other_ports: Vec<(String, u16)>,
    pub endpoints: Vec<CachedEndpoint>,
    pub mirror: Option<Box<Mirror>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CachedEndpoint {
    pub address: IpAddr,
    pub pod_uid: Option<String>,
    pub node: Option<Box<str>>,
    pub is_ready: bool,
    /// Whether it still passes its readiness probe, even if it is terminating.
    pub is_serving: bool,
    pub hints: Option<Box<Hints>>,
}

/// Whose calls an endpoint should get, by `trafficDistribution` or topology-aware routing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Hints {
    pub zones: Vec<String>,
    pub nodes: Vec<String>,
}

/// `None` for a slice that belongs to no Service.
pub(crate) fn trim(slice: &EndpointSlice) -> Option<CachedSlice> {
    let port = |port: &EndpointPort| Some((port.name.clone().unwrap_or_default(), u16::try_from(port.port?).ok()?));
    let ports = |is_tcp: bool| {
        let all = slice.ports.iter().flatten();
        all.filter(|it| it.protocol.as_deref().is_none_or(|it| it == "TCP") == is_tcp).filter_map(port).collect()
    };
    let endpoint = |endpoint: &Endpoint| {
        // An absent condition counts as true, as for kube-proxy.
        let is_ready = endpoint.conditions.as_ref().and_then(|it| it.ready).unwrap_or(true);
        Some(CachedEndpoint {
            address: endpoint.addresses.first()?.parse().ok()?,
            pod_uid: endpoint.target_ref.as_ref().and_then(|it| it.uid.clone()),
            node: endpoint.node_name.as_deref().map(Box::from),
            is_ready,
            is_serving: endpoint.conditions.as_ref().and_then(|it| it.serving).unwrap_or(is_ready),
            hints: endpoint.hints.as_ref().map(|hints| {
                let zones = hints.for_zones.iter().flatten().map(|it| it.name.clone()).collect();
                Box::new(Hints { zones, nodes: hints.for_nodes.iter().flatten().map(|it| it.name.clone()).collect() })
            }),
        })
    };
    Some(CachedSlice {
        namespace: slice.namespace()?,
        service: slice.labels().get(SERVICE_LABEL)?.clone(),
        is_from_selector: slice.labels().get(MANAGED_BY_LABEL).is_some_and(|it| it == SELECTOR_CONTROLLER),
        ports: ports(true),
        other_ports: ports(false),
        endpoints: slice.endpoints.iter().filter_map(endpoint).collect(),
        mirror: Mirror::of(slice),
    })
}
