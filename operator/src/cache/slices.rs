//! The trimmed form of an EndpointSlice.

use std::net::IpAddr;

use k8s_openapi::api::discovery::v1::{Endpoint, EndpointPort, EndpointSlice};
use kube::ResourceExt;

const SERVICE_LABEL: &str = "kubernetes.io/service-name";
const MANAGED_BY_LABEL: &str = "endpointslice.kubernetes.io/managed-by";
/// The controller that fills slices from a Service's selector.
const SELECTOR_CONTROLLER: &str = "endpointslice-controller.k8s.io";

/// The fields of an EndpointSlice that the address table needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct CachedSlice {
    pub namespace: String,
    pub service: String,
    /// Whether Kubernetes made it from the Service's selector.
    pub is_from_selector: bool,
    /// Name and number of each TCP port.
    pub ports: Vec<(String, u16)>,
    pub endpoints: Vec<CachedEndpoint>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct CachedEndpoint {
    pub address: IpAddr,
    pub pod_uid: Option<String>,
    pub is_ready: bool,
    /// Whether it still passes its readiness probe, even if it is terminating.
    pub is_serving: bool,
}

/// `None` for a slice that belongs to no Service.
pub(super) fn trim(slice: &EndpointSlice) -> Option<CachedSlice> {
    let port = |port: &EndpointPort| {
        let number =
            u16::try_from(port.port?).ok().filter(|_| port.protocol.as_deref().is_none_or(|it| it == "TCP"))?;
        Some((port.name.clone().unwrap_or_default(), number))
    };
    let endpoint = |endpoint: &Endpoint| {
        // An absent condition counts as true, as for kube-proxy.
        let is_ready = endpoint.conditions.as_ref().and_then(|it| it.ready).unwrap_or(true);
        Some(CachedEndpoint {
            address: endpoint.addresses.first()?.parse().ok()?,
            pod_uid: endpoint.target_ref.as_ref().and_then(|it| it.uid.clone()),
            is_ready,
            is_serving: endpoint.conditions.as_ref().and_then(|it| it.serving).unwrap_or(is_ready),
        })
    };
    Some(CachedSlice {
        namespace: slice.namespace()?,
        service: slice.labels().get(SERVICE_LABEL)?.clone(),
        is_from_selector: slice.labels().get(MANAGED_BY_LABEL).is_some_and(|it| it == SELECTOR_CONTROLLER),
        ports: slice.ports.iter().flatten().filter_map(port).collect(),
        endpoints: slice.endpoints.iter().filter_map(endpoint).collect(),
    })
}
