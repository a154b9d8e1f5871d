//! The rows of one datacenter's address table. Pure.
//!
//! Invariants
//! - A ClusterIP is left to kube-proxy only if its Service selects no pod of a member namespace, or asks for routing
//!   that kube-proxy does and has no endpoint in the mesh.
//! - A Service's row names a mesh service only if the Service's namespace owns that name. Any other pod of the mesh is
//!   listed by its address alone, so that a call reaches that very pod, and no resolver sends it to the owner's.
//! - An endpoint that was a pod of the mesh never becomes a plain one.
//! - No EndpointSlice gives a row to a ClusterIP or a virtual IP.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use lictor_crds::v1alpha1::Naming;
use lictor_runtime::Cidr;
use lictor_types::address_table::{EndpointGroup, ExtraPort, MeshPod, PodService, Row, RowOptions, ServicePort};
use lictor_types::gateway::VIRTUAL_NETWORK;
use lictor_types::namespaced;
use lictor_types::route_table::Scope;

use super::index::{Index, Summary, endpoints};
use crate::controllers::policy::protocols::{self, PodPorts};
use crate::k8s::cache::slices::{CachedEndpoint, CachedSlice, Hints};
use crate::k8s::cache::{CachedPod, CachedService};
use crate::k8s::labels::inbound_ports;

/// Labels that differ between the revisions or the replicas of a workload. A Service that selects by one of them is
/// meant to leave out some pods, even while there are none.
const PINNING_LABELS: [&str; 8] = [
    "pod-template-hash",
    "rollouts-pod-template-hash",
    "controller-revision-hash",
    "statefulset.kubernetes.io/pod-name",
    "apps.kubernetes.io/pod-index",
    "app.kubernetes.io/version",
    "version",
    "role",
];

/// A Service with its endpoints.
struct Backed<'a> {
    index: &'a Index,
    service: &'a CachedService,
    /// The mesh service that it is named like.
    mesh_name: String,
    slices: Vec<&'a CachedSlice>,
    /// The pods of consul-k8s, if its resolver reaches them through a peering. They reject a direct call.
    at_peer: Option<&'a BTreeSet<String>>,
}

impl Index {
    /// The row of `address`, if it has one.
    pub(super) fn row(&self, address: IpAddr) -> Option<(Row, RowOptions)> {
        match (self.pod_at(address), self.service_at(address)) {
            (Some(pod), _) => Some(self.pod_row(pod, address)),
            (None, Some(service)) => Some(self.service_row(&self.backed(service), address)),
            (None, None) => self.plain_pod_row(address),
        }
    }

    pub(super) fn summarize(&self, service: &CachedService) -> Summary {
        let backed = self.backed(service);
        let (mut names, mut leads_into_mesh, mut has_plain) = (BTreeSet::from([&backed.mesh_name]), false, false);
        for (slice, endpoint) in backed.endpoints() {
            let pod = self.behind(slice, endpoint);
            names.extend(pod.into_iter().flat_map(|pod| &pod.services).map(|(name, _)| name));
            leads_into_mesh |= pod.is_some();
            has_plain |= pod.is_none() && endpoint.is_ready;
        }
        let is_mixed = leads_into_mesh && has_plain && !service.ports.is_empty();
        Summary { leads_into_mesh, is_mixed, names: names.into_iter().cloned().collect() }
    }

    fn backed<'a>(&'a self, service: &'a CachedService) -> Backed<'a> {
        let slices = self.slices_of(&(service.namespace.clone(), service.name.clone()));
        let mesh_name = self.mesh_name(service);
        let is_peered = self.names.peered.contains(&mesh_name) && self.is_owned(service, &mesh_name);
        Backed { index: self, service, mesh_name, slices, at_peer: is_peered.then_some(&self.consul_pods) }
    }

    fn mesh_name(&self, service: &CachedService) -> String {
        match self.naming {
            Naming::Namespaced => namespaced::join(&service.namespace, &service.name),
            _ => service.name.clone(),
        }
    }

    fn is_owned(&self, service: &CachedService, name: &str) -> bool {
        self.names.is_owned(&service.namespace, name, self.pods_by_name.get(name))
    }

    /// The row of a pod that an EndpointSlice lists. Any namespace can write any address into a slice.
    fn plain_pod_row(&self, address: IpAddr) -> Option<(Row, RowOptions)> {
        let is_in = |ranges: &[Cidr]| ranges.iter().any(|range| range.holds(address));
        let is_listed =
            self.endpoints_at(address).any(|(_, endpoint)| endpoint.pod_uid.is_some() && !self.has_departed(endpoint));
        let is_virtual = matches!(address, IpAddr::V4(it) if it >= VIRTUAL_NETWORK) && !is_in(&self.pod_ranges);
        if !is_listed || is_virtual || is_in(&self.service_ranges) {
            return None;
        }
        let mut options = RowOptions::default();
        options.is_behind_mesh_service = self.endpoints_at(address).any(|(slice, endpoint)| {
            self.behind(slice, endpoint).is_none() && self.service_of(slice).is_some_and(|(_, it)| it.leads_into_mesh)
        });
        Some((Row::PlainPod, options))
    }

    /// The row of one of the Service's ClusterIPs.
    fn service_row(&self, backed: &Backed<'_>, address: IpAddr) -> (Row, RowOptions) {
        let (ports, mut options) = (self.service_ports(backed, address.is_ipv4()), self.traffic_policy(backed));
        options.selects_all = self.selects_all(backed, &ports);
        options.http_ports = self.http_ports(backed.service, &ports);
        let CachedService { namespace, name, .. } = backed.service;
        let is_routed = self.routed.contains(&(namespace.clone(), name.clone()));
        options.route_scope = is_routed.then(|| Scope::service(namespace, name));
        // Routes attach to a port, and another port must not lead around them.
        if self.has_fallback_ports && !is_routed {
            let is_main = |it: &EndpointGroup| it.service.as_ref().is_some_and(|to| to.port == it.target_port);
            options.fallback_port = ports.iter().find(|port| port.groups.iter().any(is_main)).map(|it| it.port);
        }
        let unnamed = ports.iter().flat_map(|port| &port.groups).filter(|group| group.service.is_none());
        let addresses = unnamed.flat_map(|group| &group.ready).filter(|it| self.pod_at(**it).is_some());
        options.mesh_endpoints = addresses.copied().collect::<BTreeSet<_>>().into_iter().collect();
        options.redirected_ports = ports.iter().filter(|port| self.is_redirected(port)).map(|port| port.port).collect();

        let has_endpoint = ports.iter().flat_map(|port| &port.groups).any(|group| !group.ready.is_empty());
        let vacant_port = ports.first().map(|port| port.port).filter(|_| !has_endpoint);
        let leads_into_mesh = backed.endpoints().any(|(slice, endpoint)| self.behind(slice, endpoint).is_some());
        let row = if leads_into_mesh { Row::Service(ports) } else { self.unmeshed_row(backed, ports) };

        // Any other row shows its endpoints itself.
        if row == Row::PlainService {
            options.vacant_port = vacant_port;
        }
        (row, options)
    }

    /// Whether `port` has endpoints in the mesh, and all of them redirect its target port to their sidecars.
    fn is_redirected(&self, port: &ServicePort) -> bool {
        let in_mesh = || port.groups.iter().filter(|group| group.service.is_some());
        let redirects = |group: &EndpointGroup| {
            let mut pods = group.ready.iter().chain(&group.unready).map(|address| self.pod_at(*address));
            pods.all(|pod| pod.is_some_and(|pod| pod.redirects(group.target_port)))
        };

        in_mesh().next().is_some() && in_mesh().all(redirects)
    }

    /// The ports of `service` that declare HTTP, and lead to another port of a mesh service than its main one.
    fn http_ports(&self, service: &CachedService, ports: &[ServicePort]) -> Vec<u16> {
        let is_other = |group: &EndpointGroup| group.service.as_ref().is_some_and(|to| to.port != group.target_port);
        let declaring = service.ports.iter().zip(ports).filter(|(port, _)| protocols::is_http(service, port));

        let http = declaring.filter(|(_, port)| self.reads_protocols && port.groups.iter().any(is_other));
        http.map(|(port, _)| port.port).collect()
    }

    /// Whether the ports lead to one mesh service, and the selector matches all its pods, also those without an address.
    fn selects_all(&self, Backed { service, slices, .. }: &Backed<'_>, ports: &[ServicePort]) -> bool {
        let mut receivers = ports.iter().flat_map(|port| &port.groups).map(|group| group.service.as_ref());
        let Some(Some(PodService { name, .. })) = receivers.next() else { return false };
        let is_confined = service.is_node_local
            || service.publishes_not_ready
            || PINNING_LABELS.iter().any(|label| service.selector.contains_key(*label));
        let mut pods = self.pods_by_name.get(name.as_str()).iter().filter(|pod| pod.namespace == service.namespace);
        // Otherwise sidecars choose among the listed endpoints.
        let extra_port =
            |it: &EndpointGroup| it.service.as_ref().filter(|to| to.port != it.target_port).map(|_| it.target_port);
        let has_one_target =
            |port: &ServicePort| port.groups.windows(2).all(|it| extra_port(&it[0]) == extra_port(&it[1]));
        !is_confined
            && ports.iter().all(has_one_target)
            && receivers.all(|receiver| receiver.is_some_and(|it| it.name == *name))
            && slices.iter().all(|slice| slice.is_from_selector)
            && !self.names.external.contains(name.as_str())
            && pods.all(|pod| service.selects(&pod.labels))
    }

    /// The row of a Service that has no endpoint in the mesh.
    fn unmeshed_row(&self, Backed { service, mesh_name, at_peer, .. }: &Backed<'_>, ports: Vec<ServicePort>) -> Row {
        let has_selector = !service.selector.is_empty();
        // A deleted pod of consul-k8s stays in its slice for a moment, and must not hide the peer.
        let has_endpoints = ports.iter().flat_map(|it| &it.groups).any(|it| at_peer.is_none() || !it.ready.is_empty());
        // While a Service with several ports has no pods, nothing says which of them is the main port.
        let selects_nothing = !has_selector || (!has_endpoints && ports.len() == 1);
        let is_mesh_name = !service.is_ignored && self.is_owned(service, mesh_name);
        if let (true, Ok(name)) = (is_mesh_name && selects_nothing, mesh_name.parse()) {
            return Row::NamedService(name);
        }
        let prefers_kube_proxy = (service.has_session_affinity || service.is_node_local) && has_endpoints;
        let may_get_mesh_pods = has_selector && !self.non_members.contains(&service.namespace);
        if may_get_mesh_pods && !prefers_kube_proxy { Row::Service(ports) } else { Row::PlainService }
    }

    /// The pod at an endpoint. Kubernetes checks no `targetRef`, so one counts only within the slice's namespace.
    pub(super) fn behind(&self, slice: &CachedSlice, endpoint: &CachedEndpoint) -> Option<&CachedPod> {
        match endpoint.pod_uid.as_ref().map(|uid| self.pods_by_uid.get(uid.as_str())) {
            Some(Some(pod)) if pod.namespace == slice.namespace => Some(pod),
            Some(None) => None,
            Some(Some(_)) | None => self.pod_at(endpoint.address),
        }
    }

    /// The address under which a row lists an endpoint. The catalog has a pod of the mesh under its primary address.
    fn address_of(&self, slice: &CachedSlice, endpoint: &CachedEndpoint) -> IpAddr {
        *self.behind(slice, endpoint).and_then(|pod| pod.ips.first()).unwrap_or(&endpoint.address)
    }

    /// The Services that select a transparent pod, each with a slice that lists it.
    fn selecting<'a>(&'a self, pod: &'a CachedPod) -> impl Iterator<Item = (&'a CachedService, &'a CachedSlice)> {
        self.endpoints_naming(pod).filter_map(|(slice, endpoint)| {
            let is_selected = pod.is_transparent
                && slice.is_from_selector
                && slice.namespace == pod.namespace
                && self.behind(slice, endpoint).is_some_and(|listed| listed.uid == pod.uid);

            self.service_of(slice).filter(|_| is_selected).map(|(service, _)| (&**service, slice))
        })
    }

    /// The names and protocols of a transparent pod's ports.
    fn declared_ports(&self, pod: &CachedPod) -> PodPorts {
        let targets = self.selecting(pod).flat_map(|(service, slice)| {
            slice.ports.iter().filter_map(move |(name, target)| {
                Some((service, service.ports.iter().find(|port| port.name == *name)?, *target))
            })
        });

        protocols::of_pod(pod, targets)
    }

    /// The target ports of the Services that select a transparent pod, other than its main ports.
    fn selected_ports(&self, pod: &CachedPod) -> BTreeSet<ExtraPort> {
        let mut ports = BTreeSet::new();
        for (service, slice) in self.selecting(pod) {
            for (_, port) in &slice.ports {
                // A pure client's sidecar registers a proxy instance once its row has a port.
                let of_pure_client =
                    || pure_client(pod).filter(|it| !is_sidecar_port(pod, std::slice::from_ref(it), *port));
                let receiver = receiver(pod, &self.mesh_name(service), *port).or_else(of_pure_client);
                ports.extend(
                    receiver.filter(|it| it.port != *port).map(|it| ExtraPort { port: *port, service: it.name }),
                );
            }
        }
        ports
    }

    /// The ports of one of the Service's ClusterIPs.
    fn service_ports(&self, backed: &Backed<'_>, is_ipv4: bool) -> Vec<ServicePort> {
        let Backed { service, mesh_name, .. } = backed;
        let endpoints_of = |name: &str| -> Vec<(u16, &CachedSlice, &CachedEndpoint)> {
            let of_family = backed.endpoints().filter(|(_, endpoint)| endpoint.address.is_ipv4() == is_ipv4);
            of_family
                .filter_map(|(slice, it)| Some((slice.ports.iter().find(|(of, _)| of == name)?.1, slice, it)))
                .collect()
        };
        let is_owned = |it: &PodService| self.is_owned(service, it.name.as_str());
        let ports = service.ports.iter().map(|port| {
            let endpoints = endpoints_of(&port.name);
            // Like kube-proxy, fall back to terminating endpoints that still serve.
            let has_ready = endpoints.iter().any(|(.., endpoint)| endpoint.is_ready);
            let mut groups: BTreeMap<(u16, Option<PodService>), [BTreeSet<IpAddr>; 2]> = BTreeMap::new();
            for (target_port, slice, endpoint) in endpoints {
                let pod = self.behind(slice, endpoint);
                let receiver = pod.and_then(|pod| receiver(pod, mesh_name, target_port)).filter(is_owned);
                let address = if receiver.is_some() { self.address_of(slice, endpoint) } else { endpoint.address };
                let [ready, unready] = groups.entry((target_port, receiver)).or_default();
                let is_ready = if has_ready { endpoint.is_ready } else { endpoint.is_serving };
                (if is_ready { ready } else { unready }).insert(address);
            }
            let groups = groups.into_iter().map(|((target_port, service), addresses)| {
                let [ready, unready] = addresses.map(Vec::from_iter);
                EndpointGroup { target_port, service, ready, unready }
            });
            ServicePort { port: port.port, groups: groups.collect(), ignores_health: service.publishes_not_ready }
        });
        ports.collect()
    }

    /// What kube-proxy would do for the Service besides picking a ready endpoint.
    fn traffic_policy(&self, backed: &Backed<'_>) -> RowOptions {
        let mut options = RowOptions::default();
        options.affinity_seconds = backed.service.affinity_timeout_seconds;
        options.endpoints_by_node = backed.service.is_node_local.then(|| {
            let mut by_node: BTreeMap<String, BTreeSet<IpAddr>> = BTreeMap::new();
            for (slice, endpoint) in backed.endpoints() {
                if let Some(node) = &endpoint.node {
                    let addresses = [endpoint.address, self.address_of(slice, endpoint)];
                    by_node.entry(node.to_string()).or_default().extend(addresses);
                }
            }
            by_node.into_iter().map(|(node, addresses)| (node, Vec::from_iter(addresses))).collect()
        });
        if !backed.service.is_node_local {
            options.zone_hints = self.hinted(backed, |hints| &hints.zones);
            options.node_hints = self.hinted(backed, |hints| &hints.nodes);
        }
        options
    }

    /// The ready endpoints by each of their hints. Like kube-proxy, uses none unless all have one.
    fn hinted(&self, backed: &Backed<'_>, names: fn(&Hints) -> &[String]) -> Option<BTreeMap<String, Vec<IpAddr>>> {
        let mut hinted: BTreeMap<&String, BTreeSet<IpAddr>> = BTreeMap::new();
        for (slice, endpoint) in backed.endpoints().filter(|(_, endpoint)| endpoint.is_ready) {
            for name in endpoint.hints.as_deref().map(names).filter(|names| !names.is_empty())? {
                hinted.entry(name).or_default().extend([endpoint.address, self.address_of(slice, endpoint)]);
            }
        }
        (!hinted.is_empty()).then(|| hinted.into_iter().map(|(name, it)| (name.clone(), Vec::from_iter(it))).collect())
    }

    /// The row for one address of `pod`.
    fn pod_row(&self, pod: &CachedPod, address: IpAddr) -> (Row, RowOptions) {
        let services = services_of(pod);
        let declared = pod.mesh_ports.iter().zip(std::iter::repeat(services.first()));
        let declared =
            declared.filter_map(|(port, first)| Some(ExtraPort { port: *port, service: first?.name.clone() }));
        let mut extra_ports = self.selected_ports(pod);
        extra_ports.extend(declared);
        let mut options = RowOptions::default();
        if pod.is_transparent {
            options.default_service = services.first().cloned().or_else(|| pure_client(pod));
            options.zone = pod.node.as_deref().and_then(|node| self.zones.get(node)).map(ToString::to_string);
            options.unredirected_ports.clone_from(&pod.unredirected_ports);

            let PodPorts { names, http } = self.declared_ports(pod);
            options.port_names = names;
            if self.reads_protocols {
                options.http_ports = http;
            }
        }
        let (primary, extra_ports) = (*pod.ips.first().unwrap_or(&address), extra_ports.into_iter().collect());
        (Row::Pod(MeshPod { address: primary, services, extra_ports }), options)
    }
}

impl Backed<'_> {
    fn endpoints(&self) -> impl Iterator<Item = (&CachedSlice, &CachedEndpoint)> {
        let is_at_peer = |endpoint: &CachedEndpoint| {
            self.at_peer.zip(endpoint.pod_uid.as_ref()).is_some_and(|(pods, uid)| pods.contains(uid))
        };
        let all = self.slices.iter().copied().flat_map(endpoints);
        all.filter(move |(_, endpoint)| !is_at_peer(endpoint) && !self.index.has_departed(endpoint))
    }
}

fn services_of(pod: &CachedPod) -> Vec<PodService> {
    let numbered = pod.services.iter().zip(inbound_ports(pod.services.len()));
    let service = |((name, port), inbound_port): (&(String, u16), u16)| {
        Some(PodService { name: name.parse().ok()?, port: *port, inbound_port })
    };
    numbered.filter_map(service).collect()
}

/// The service of a pod without a port. No row lists it among the pod's services or a Service's endpoints, because older
/// sidecars accept no mTLS for it.
pub(super) fn pure_client(pod: &CachedPod) -> Option<PodService> {
    let name = pod.identity.as_ref().filter(|_| pod.services.is_empty())?.parse().ok()?;
    Some(PodService { name, port: 0, inbound_port: inbound_ports(1).next()? })
}

fn is_sidecar_port(pod: &CachedPod, services: &[PodService], port: u16) -> bool {
    pod.sidecar_ports.contains(&port) || services.iter().any(|service| service.inbound_port == port)
}

/// The mesh service of `pod` that receives what a Service that is named like the mesh service `through` sends to `port`.
pub(super) fn receiver(pod: &CachedPod, through: &str, port: u16) -> Option<PodService> {
    let services = services_of(pod);
    if let Some(main) = services.iter().find(|service| service.port == port) {
        return Some(main.clone());
    }
    if is_sidecar_port(pod, &services, port) {
        return None;
    }
    let named = services.iter().find(|service| service.name.as_str() == through && !pod.mesh_ports.contains(&port));
    named.or(services.first()).cloned()
}
