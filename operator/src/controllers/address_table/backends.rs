//! The endpoints of Services as gateways and routes dial them, each with the identity of its sidecar. Pure.
//!
//! Invariant: a pod of the mesh is listed only with its identity, and only for a Service of its own namespace. Any
//! namespace can write any address into an EndpointSlice, and would otherwise need no ReferenceGrant.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use lictor_crds::v1alpha1::Naming;
use lictor_route_table::{EndpointGroup, MeshEndpoint};
use lictor_types::address_table::Header;
use lictor_types::namespaced;

use super::build::{pure_client, receiver};
use super::index::{Index, endpoints};
use crate::k8s::cache::slices::{CachedEndpoint, CachedSlice};
use crate::k8s::cache::{CachedPod, Key};

/// The EndpointSlices and injected pods of all datacenters.
pub(crate) struct Backends(Index);

impl Default for Backends {
    fn default() -> Self {
        // Only the rows of the address table depend on the naming and the ranges.
        Self(Index::new(Naming::Service, &Header::default()))
    }
}

impl Backends {
    pub(crate) fn insert_pod(&mut self, pod: &Arc<CachedPod>) {
        self.0.insert_pod(pod);
    }

    pub(crate) fn remove_pod(&mut self, pod: &Arc<CachedPod>) {
        self.0.remove_pod(pod);
    }

    pub(crate) fn set_slice(&mut self, key: Key, slice: Option<Arc<CachedSlice>>) {
        self.0.set_slice(key, slice);
    }

    /// Marks pods that had exited before a slice listed them here.
    pub(crate) fn add_departed(&mut self, uids: &[String]) {
        self.0.add_departed(uids);
    }

    /// The Services whose endpoints may have changed since the previous call.
    pub(crate) fn take_stale(&mut self) -> BTreeSet<Key> {
        self.0.take_stale_services()
    }

    /// The endpoints that take traffic, by the name of the Service's port. Those that do not still leave their group,
    /// so that a mesh service whose pods are all down fails over.
    pub(crate) fn of(&self, namespace: &str, name: &str) -> BTreeMap<String, Vec<EndpointGroup>> {
        let slices = self.0.slices_of(&(namespace.to_owned(), name.to_owned()));
        // Like kube-proxy, fall back to terminating endpoints that still serve.
        let all = slices.iter().copied().flat_map(endpoints).filter(|(_, endpoint)| !self.0.has_departed(endpoint));
        let has_ready = all.clone().any(|(_, endpoint)| endpoint.is_ready);
        let mut groups: BTreeMap<(&str, u16, Option<MeshEndpoint>), BTreeSet<IpAddr>> = BTreeMap::new();
        for (slice, endpoint) in all {
            let takes_traffic = if has_ready { endpoint.is_ready } else { endpoint.is_serving };
            for (port_name, port) in &slice.ports {
                if let Some((mesh, address)) = self.target(slice, endpoint, *port) {
                    groups
                        .entry((port_name.as_str(), *port, mesh))
                        .or_default()
                        .extend(takes_traffic.then_some(address));
                }
            }
        }
        let mut ports: BTreeMap<String, Vec<EndpointGroup>> = BTreeMap::new();
        for ((port_name, port, mesh), addresses) in groups {
            let mut group = EndpointGroup::default();
            (group.port, group.mesh, group.addresses) = (port, mesh, Vec::from_iter(addresses));
            ports.entry(port_name.to_owned()).or_default().push(group);
        }
        ports
    }

    /// The sidecar and the address at which to reach `port` of an endpoint. `None` if it must get no traffic.
    fn target(
        &self,
        slice: &CachedSlice,
        endpoint: &CachedEndpoint,
        port: u16,
    ) -> Option<(Option<MeshEndpoint>, IpAddr)> {
        let Some(pod) = self.0.behind(slice, endpoint) else { return Some((None, endpoint.address)) };
        // A pod that has not registered may be about to lose its name to another namespace.
        if pod.namespace != slice.namespace || !pod.has_registered {
            return None;
        }
        let is_namespaced = pod.identity.as_deref().and_then(namespaced::split).is_some();
        let through =
            if is_namespaced { namespaced::join(&slice.namespace, &slice.service) } else { slice.service.clone() };
        let service = receiver(pod, &through, port).or_else(|| pure_client(pod))?;
        let mut mesh = MeshEndpoint::default();
        (mesh.service, mesh.main_port, mesh.inbound_port) =
            (service.name.to_string(), service.port, service.inbound_port);
        mesh.is_redirected = pod.redirects(port);
        Some((Some(mesh), *pod.ips.first().unwrap_or(&endpoint.address)))
    }
}
