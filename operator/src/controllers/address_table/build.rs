//! The rows of one datacenter's address table. Pure.
//!
//! Invariant
//! - A ClusterIP is left to kube-proxy only if its Service selects no pod of a member namespace, or asks for routing
//!   that only kube-proxy does and has no endpoint in the mesh.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use lictor_types::address_table::{EndpointGroup, ExtraPort, MeshPod, PodService, Row, ServicePort};

use crate::k8s::cache::slices::{CachedEndpoint, CachedSlice};
use crate::k8s::cache::{CachedPod, CachedService};

/// The mTLS port of a pod's first service. Service n has this port plus 2n.
const INBOUND_PORT: u16 = 20_000;
/// The sidecar's other ports: HTTP, DNS, redirected traffic, health, metrics, lifecycle. They are never mesh ports.
const SIDECAR_PORTS: [u16; 7] = [8500, 8600, 15_001, 15_006, 20_001, 20_200, 20_600];

pub(super) type Rows = BTreeMap<IpAddr, Row>;

/// What the table is built from.
pub(super) struct Sources<'a> {
    pub services: &'a [Arc<CachedService>],
    pub slices: &'a [Arc<CachedSlice>],
    /// The datacenter's pods.
    pub pods: &'a [Arc<CachedPod>],
    /// Namespace and name of each resolver that a resource has written.
    pub resolvers: &'a BTreeSet<(String, String)>,
    pub is_member: &'a dyn Fn(&str) -> bool,
}

/// The datacenter's pods, and the mesh ports that Services have given them so far.
struct Pods<'a> {
    by_uid: BTreeMap<&'a str, &'a CachedPod>,
    by_address: BTreeMap<IpAddr, &'a CachedPod>,
    /// By pod UID.
    extra_ports: BTreeMap<&'a str, BTreeSet<ExtraPort>>,
}

pub(super) fn rows(sources: &Sources<'_>) -> Rows {
    let mut pods = Pods::of(sources.pods);
    let mut slices: BTreeMap<(&str, &str), Vec<&CachedSlice>> = BTreeMap::new();
    let mut rows = Rows::new();
    for slice in sources.slices {
        slices.entry((&slice.namespace, &slice.service)).or_default().push(slice);
        let pod_addresses = slice.endpoints.iter().filter(|it| it.pod_uid.is_some());
        rows.extend(pod_addresses.map(|endpoint| (endpoint.address, Row::PlainPod)));
    }
    let of_pods = sources.pods.iter().flat_map(|pod| pod.services.iter().map(move |(name, _)| (&pod.namespace, name)));
    let of_resolvers = sources.resolvers.iter().map(|(namespace, name)| (namespace, name));
    let mesh_names: BTreeSet<(&String, &String)> = of_pods.chain(of_resolvers).collect();
    for service in sources.services {
        let slices = slices.get(&(service.namespace.as_str(), service.name.as_str())).map_or(&[][..], Vec::as_slice);
        pods.add_ports(service, slices);
        let is_mesh_name = !service.is_ignored && mesh_names.contains(&(&service.namespace, &service.name));
        for address in &service.cluster_ips {
            let ports = pods.service_ports(service, slices, address.is_ipv4());
            let is_member = || (sources.is_member)(&service.namespace);
            rows.insert(*address, service_row(service, ports, is_mesh_name, is_member));
        }
    }
    for (address, pod) in &pods.by_address {
        let services = services_of(pod);
        let declared = pod.mesh_ports.iter().zip(std::iter::repeat(services.first()));
        let declared =
            declared.filter_map(|(port, first)| Some(ExtraPort { port: *port, service: first?.name.clone() }));
        let mut extra_ports = pods.extra_ports.get(pod.uid.as_str()).cloned().unwrap_or_default();
        extra_ports.extend(declared);
        let (primary, extra_ports) = (*pod.ips.first().unwrap_or(address), extra_ports.into_iter().collect());
        rows.insert(*address, Row::Pod(MeshPod { address: primary, services, extra_ports }));
    }
    rows
}

fn service_row(
    service: &CachedService,
    ports: Vec<ServicePort>,
    is_mesh_name: bool,
    is_member: impl Fn() -> bool,
) -> Row {
    let groups = || ports.iter().flat_map(|port| &port.groups);
    if groups().any(|group| group.service.is_some()) {
        return Row::Service(ports);
    }
    let has_selector = !service.selector.is_empty();
    // While a Service with several ports has no pods, nothing says which of them is the main port.
    let selects_nothing = !has_selector || (groups().next().is_none() && ports.len() == 1);
    if let (true, Ok(name)) = (is_mesh_name && selects_nothing, service.name.parse()) {
        return Row::NamedService(name);
    }
    let needs_kube_proxy = (service.has_session_affinity || service.is_node_local) && groups().next().is_some();
    if has_selector && !needs_kube_proxy && is_member() { Row::Service(ports) } else { Row::PlainService }
}

impl<'a> Pods<'a> {
    fn of(pods: &'a [Arc<CachedPod>]) -> Self {
        let mut by_address: BTreeMap<IpAddr, &CachedPod> = BTreeMap::new();
        for pod in pods {
            for address in &pod.ips {
                // Kubernetes can reuse an address before the previous pod's object is gone.
                let newness = |pod: &CachedPod| (!pod.is_terminating, pod.created_at);
                if by_address.get(address).is_none_or(|other| newness(other) < newness(pod)) {
                    by_address.insert(*address, pod);
                }
            }
        }
        let by_uid = pods.iter().map(|pod| (pod.uid.as_str(), &**pod)).collect();
        Self { by_uid, by_address, extra_ports: BTreeMap::new() }
    }

    fn behind(&self, endpoint: &CachedEndpoint) -> Option<&'a CachedPod> {
        match &endpoint.pod_uid {
            Some(uid) => self.by_uid.get(uid.as_str()).copied(),
            None => self.by_address.get(&endpoint.address).copied(),
        }
    }

    /// Makes the target ports of `service` mesh ports of the transparent pods that it selects.
    fn add_ports(&mut self, service: &CachedService, slices: &[&CachedSlice]) {
        for slice in slices.iter().filter(|slice| slice.is_from_selector) {
            for endpoint in &slice.endpoints {
                let pod = self.behind(endpoint).filter(|pod| pod.is_transparent && pod.namespace == service.namespace);
                let Some(pod) = pod else { continue };
                for (_, port) in &slice.ports {
                    if let Some(receiver) = receiver(pod, &service.name, *port).filter(|it| it.port != *port) {
                        let ports = self.extra_ports.entry(&pod.uid).or_default();
                        ports.insert(ExtraPort { port: *port, service: receiver.name });
                    }
                }
            }
        }
    }

    /// The ports of one of the Service's ClusterIPs.
    fn service_ports(&self, service: &CachedService, slices: &[&CachedSlice], is_ipv4: bool) -> Vec<ServicePort> {
        let endpoints_of = |name: &str| -> Vec<(u16, &CachedEndpoint)> {
            let with_port = slices.iter().filter_map(|it| Some((it.ports.iter().find(|(of, _)| of == name)?.1, it)));
            let all = with_port.flat_map(|(port, slice)| slice.endpoints.iter().map(move |endpoint| (port, endpoint)));
            all.filter(|(_, endpoint)| endpoint.address.is_ipv4() == is_ipv4).collect()
        };
        let ports = service.ports.iter().map(|port| {
            let endpoints = endpoints_of(&port.name);
            // Like kube-proxy, fall back to terminating endpoints that still serve.
            let has_ready = endpoints.iter().any(|(_, endpoint)| endpoint.is_ready);
            let mut groups: BTreeMap<(u16, Option<PodService>), [BTreeSet<IpAddr>; 2]> = BTreeMap::new();
            for (target_port, endpoint) in endpoints {
                let pod = self.behind(endpoint);
                let receiver = pod.and_then(|pod| receiver(pod, &service.name, target_port));
                // The catalog has a pod under its primary address.
                let primary = pod.filter(|_| receiver.is_some()).and_then(|pod| pod.ips.first());
                let [ready, unready] = groups.entry((target_port, receiver)).or_default();
                let is_ready = if has_ready { endpoint.is_ready } else { endpoint.is_serving };
                (if is_ready { ready } else { unready }).insert(*primary.unwrap_or(&endpoint.address));
            }
            let groups = groups.into_iter().map(|((target_port, service), addresses)| {
                let [ready, unready] = addresses.map(Vec::from_iter);
                EndpointGroup { target_port, service, ready, unready }
            });
            ServicePort { port: port.port, groups: groups.collect(), ignores_health: service.publishes_not_ready }
        });
        ports.collect()
    }
}

fn services_of(pod: &CachedPod) -> Vec<PodService> {
    let numbered = pod.services.iter().zip((INBOUND_PORT..u16::MAX).step_by(2));
    let service = |((name, port), inbound_port): (&(String, u16), u16)| {
        Some(PodService { name: name.parse().ok()?, port: *port, inbound_port })
    };
    numbered.filter_map(service).collect()
}

/// The mesh service of `pod` that receives what the Kubernetes Service `through` sends to `port`.
fn receiver(pod: &CachedPod, through: &str, port: u16) -> Option<PodService> {
    let services = services_of(pod);
    if let Some(main) = services.iter().find(|service| service.port == port) {
        return Some(main.clone());
    }
    if SIDECAR_PORTS.contains(&port) || services.iter().any(|service| service.inbound_port == port) {
        return None;
    }
    let named = services.iter().find(|service| service.name.as_str() == through && !pod.mesh_ports.contains(&port));
    named.or(services.first()).cloned()
}
