//! The objects that a table is built from, indexed, and the rows that their changes have made stale. Pure.
//!
//! Invariants
//! - A change costs the Services that it concerns, not the cluster.
//! - The rows that [`Index::changed_rows`] has returned are those that a new index of the same objects and the same
//!   [`Index::departed`] returns.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use lictor_crds::v1alpha1::Naming;
use lictor_runtime::Cidr;
use lictor_types::address_table::{Header, Row, RowOptions};

use super::multimap::MultiMap;
use super::names::MeshNames;
use super::warnings::{Cause, Warning};
use crate::k8s::cache::slices::{CachedEndpoint, CachedSlice};
use crate::k8s::cache::{CachedPod, CachedService, Key};

/// Rows by address; `None` for an address without one.
pub(super) type ChangedRows = BTreeMap<IpAddr, Option<(Row, RowOptions)>>;

/// The sources of one datacenter's table.
pub(super) struct Index {
    pub naming: Naming,
    /// Whether any port of a ClusterIP leads to the main port, as in Consul.
    pub has_fallback_ports: bool,
    /// Whether the ports of Services declare protocols.
    pub reads_protocols: bool,
    /// By node.
    pub zones: BTreeMap<String, Arc<String>>,
    pub service_ranges: Vec<Cidr>,
    pub pod_ranges: Vec<Cidr>,
    pub names: MeshNames,
    /// A namespace that the cache does not have yet may be a member.
    pub non_members: BTreeSet<String>,
    /// The Services that have a scope in the route table.
    pub routed: BTreeSet<Key>,
    /// The UIDs of the pods in the mesh of consul-k8s.
    pub consul_pods: BTreeSet<String>,
    /// The UIDs of the pods that have terminated and may have been in the mesh, while a slice still lists them.
    pub departed: BTreeSet<Box<str>>,
    pub pods_by_uid: BTreeMap<Box<str>, Arc<CachedPod>>,
    /// By the name of each of their mesh services.
    pub pods_by_name: MultiMap<String, Arc<CachedPod>>,
    pods_by_address: MultiMap<IpAddr, Arc<CachedPod>>,
    services: BTreeMap<Key, (Arc<CachedService>, Summary)>,
    services_by_address: MultiMap<IpAddr, Arc<CachedService>>,
    /// By each of their [`Summary::names`].
    services_by_name: MultiMap<String, Key>,
    slices: BTreeMap<Arc<Key>, Arc<CachedSlice>>,
    slices_by_service: MultiMap<Key, Arc<Key>>,
    slices_by_address: MultiMap<IpAddr, Arc<Key>>,
    slices_by_uid: MultiMap<Box<str>, Arc<Key>>,
    stale_services: BTreeSet<Key>,
    stale_addresses: BTreeSet<IpAddr>,
}

/// What other rows and the warnings need to know of a Service.
#[derive(Default)]
pub(super) struct Summary {
    pub leads_into_mesh: bool,
    pub is_mixed: bool,
    /// The mesh names whose owner or pods its rows depend on.
    pub names: Vec<String>,
}

impl Index {
    pub(super) fn new(naming: Naming, ranges: &Header) -> Self {
        let parse = |ranges: &[String]| ranges.iter().filter_map(|range| range.parse().ok()).collect();
        Self {
            naming,
            has_fallback_ports: false,
            reads_protocols: false,
            zones: BTreeMap::new(),
            service_ranges: parse(&ranges.service_ranges),
            pod_ranges: parse(&ranges.pod_ranges),
            names: MeshNames::default(),
            non_members: BTreeSet::new(),
            routed: BTreeSet::new(),
            consul_pods: BTreeSet::new(),
            departed: BTreeSet::new(),
            pods_by_uid: BTreeMap::new(),
            pods_by_name: MultiMap::default(),
            pods_by_address: MultiMap::default(),
            services: BTreeMap::new(),
            services_by_address: MultiMap::default(),
            services_by_name: MultiMap::default(),
            slices: BTreeMap::new(),
            slices_by_service: MultiMap::default(),
            slices_by_address: MultiMap::default(),
            slices_by_uid: MultiMap::default(),
            stale_services: BTreeSet::new(),
            stale_addresses: BTreeSet::new(),
        }
    }

    pub(super) fn set_names(&mut self, names: MeshNames) {
        for name in self.names.differences(&names) {
            self.stale_services.extend(self.services_by_name.get(name).iter().cloned());
        }
        self.names = names;
    }

    pub(super) fn set_member(&mut self, namespace: &str, is_member: bool) {
        let has_changed =
            if is_member { self.non_members.remove(namespace) } else { self.non_members.insert(namespace.to_owned()) };
        if has_changed {
            let from = self.services.range((namespace.to_owned(), String::new())..).map(|(key, _)| key);
            self.stale_services.extend(from.take_while(|(of, _)| of == namespace).cloned());
        }
    }

    pub(super) fn set_routed(&mut self, routed: BTreeSet<Key>) {
        self.stale_services.extend(self.routed.symmetric_difference(&routed).cloned());
        self.routed = routed;
    }

    pub(super) fn set_zones(&mut self, changed: BTreeMap<String, Option<Arc<String>>>) {
        if changed.is_empty() {
            return;
        }
        let pods =
            self.pods_by_uid.values().filter(|pod| pod.node.as_deref().is_some_and(|it| changed.contains_key(it)));
        self.stale_addresses.extend(pods.flat_map(|pod| &pod.ips));
        for (node, zone) in changed {
            match zone {
                Some(zone) => self.zones.insert(node, zone),
                None => self.zones.remove(&node),
            };
        }
    }

    pub(super) fn set_consul_pod(&mut self, uid: &str, exists: bool) {
        if exists {
            self.consul_pods.insert(uid.to_owned());
        } else {
            self.consul_pods.remove(uid);
        }
        let services = Vec::from_iter(self.slices_with(self.slices_by_uid.get(uid)).map(service_key));
        self.stale_services.extend(services);
    }

    pub(super) fn insert_pod(&mut self, pod: &Arc<CachedPod>) {
        self.departed.remove(pod.uid.as_str());
        self.pods_by_uid.insert(pod.uid.as_str().into(), Arc::clone(pod));
        pod.ips.iter().for_each(|address| self.pods_by_address.insert(*address, Arc::clone(pod)));
        pod.services.iter().for_each(|(name, _)| self.pods_by_name.insert(name.clone(), Arc::clone(pod)));
        self.invalidate_pod(pod);
    }

    pub(super) fn remove_pod(&mut self, pod: &Arc<CachedPod>) {
        let is_it = |it: &Arc<CachedPod>| Arc::ptr_eq(it, pod);
        if !self.slices_by_uid.get(pod.uid.as_str()).is_empty() {
            self.departed.insert(pod.uid.as_str().into());
        }
        self.pods_by_uid.remove(pod.uid.as_str());
        pod.ips.iter().for_each(|address| self.pods_by_address.remove(address, is_it));
        pod.services.iter().for_each(|(name, _)| self.pods_by_name.remove(name, is_it));
        self.invalidate_pod(pod);
    }

    /// Marks pods that had exited before a slice listed them here.
    pub(super) fn add_departed(&mut self, uids: &[String]) {
        for uid in uids.iter().map(String::as_str) {
            if !self.departed.insert(uid.into()) {
                continue;
            }

            let services = Vec::from_iter(self.slices_with(self.slices_by_uid.get(uid)).map(service_key));
            for service in services {
                self.invalidate_endpoints_of(&service);
                self.stale_services.insert(service);
            }
        }
    }

    pub(super) fn set_service(&mut self, key: Key, new: Option<Arc<CachedService>>) {
        let old = self.services.remove(&key);
        // The rows of its pods have the names and protocols of its ports.
        let before = old.as_ref().map(|(service, _)| (&service.ports, &service.app_protocols));
        if before != new.as_ref().map(|service| (&service.ports, &service.app_protocols)) {
            self.invalidate_endpoints_of(&key);
        }
        let mut summary = Summary::default();
        if let Some((old, of_old)) = old {
            for address in &old.cluster_ips {
                self.services_by_address.remove(address, |it| Arc::ptr_eq(it, &old));
            }
            self.stale_addresses.extend(&old.cluster_ips);
            summary = of_old;
        }
        let Some(new) = new else {
            summary.names.iter().for_each(|name| self.services_by_name.remove(name, |it| *it == key));
            return;
        };
        new.cluster_ips.iter().for_each(|address| self.services_by_address.insert(*address, Arc::clone(&new)));
        self.services.insert(key.clone(), (new, summary));
        self.stale_services.insert(key);
    }

    pub(super) fn set_slice(&mut self, key: Key, new: Option<Arc<CachedSlice>>) {
        let (key, old) = match self.slices.remove_entry(&key) {
            Some((key, old)) => (key, Some(old)),
            None => (Arc::new(key), None),
        };
        let (before, after) = (targets(old.as_deref()), targets(new.as_deref()));
        for (address, uid) in before.difference(&after) {
            self.slices_by_address.remove(address, |it| *it == key);
            uid.iter().for_each(|uid| self.slices_by_uid.remove(*uid, |it| *it == key));
        }
        for (address, uid) in after.difference(&before) {
            self.slices_by_address.insert(*address, Arc::clone(&key));
            uid.iter().for_each(|uid| self.slices_by_uid.insert((*uid).into(), Arc::clone(&key)));
        }
        for uid in before.iter().filter_map(|(_, uid)| *uid) {
            if self.slices_by_uid.get(uid).is_empty() {
                self.departed.remove(uid);
            }
        }
        // The readiness and the node of an endpoint show only in its Service's row.
        let has_same_ports = old.as_ref().zip(new.as_ref()).is_some_and(|(old, new)| {
            (&old.service, old.is_from_selector, &old.ports) == (&new.service, new.is_from_selector, &new.ports)
        });
        for target in before.union(&after) {
            if !(has_same_ports && before.contains(target) && after.contains(target)) {
                self.invalidate_target(target.0, target.1);
            }
        }
        if let Some(old) = &old {
            self.slices_by_service.remove(&service_key(old), |it| *it == key);
            self.stale_services.insert(service_key(old));
        }
        if let Some(new) = new {
            self.slices_by_service.insert(service_key(&new), Arc::clone(&key));
            self.stale_services.insert(service_key(&new));
            self.slices.insert(key, new);
        }
    }

    /// Builds the rows that may have changed since the previous call.
    pub(super) fn changed_rows(&mut self) -> ChangedRows {
        for key in std::mem::take(&mut self.stale_services) {
            self.summarize_again(&key);
        }
        let mut addresses = std::mem::take(&mut self.stale_addresses);
        // An endpoint at one address of a pod gives ports to the rows of all of them.
        let pods: Vec<_> = addresses.iter().flat_map(|address| self.pods_by_address.get(address)).collect();
        addresses.extend(pods.into_iter().flat_map(|pod| &pod.ips));
        addresses.into_iter().map(|address| (address, self.row(address))).collect()
    }

    /// The Services that have become stale, for a caller that builds no rows.
    pub(super) fn take_stale_services(&mut self) -> BTreeSet<Key> {
        self.stale_addresses.clear();
        std::mem::take(&mut self.stale_services)
    }

    pub(super) fn mixed_services(&self) -> BTreeSet<Warning> {
        let mixed = self.services.values().filter(|(_, summary)| summary.is_mixed);
        mixed.map(|(service, _)| Warning::of_service(service, Cause::PlainTextEndpoints)).collect()
    }

    /// The pod that has `address`. Kubernetes can reuse an address before the previous pod's object is gone.
    pub(super) fn pod_at(&self, address: IpAddr) -> Option<&CachedPod> {
        let pods = self.pods_by_address.get(&address).iter().map(Arc::as_ref);
        pods.max_by_key(|pod| (!pod.is_terminating, pod.created_at, &pod.uid))
    }

    /// Whether the pod of `endpoint` has terminated, and may have been in the mesh. It must not pass for a pod without a sidecar.
    pub(super) fn has_departed(&self, endpoint: &CachedEndpoint) -> bool {
        endpoint.pod_uid.as_deref().is_some_and(|uid| self.departed.contains(uid))
    }

    pub(super) fn service_at(&self, address: IpAddr) -> Option<&CachedService> {
        self.services_by_address.get(&address).iter().map(Arc::as_ref).max_by_key(|it| (&it.namespace, &it.name))
    }

    /// The Services that are named like the mesh service `name`, or have one of its pods.
    pub(super) fn services_with(&self, name: &str) -> impl Iterator<Item = &CachedService> {
        self.services_by_name.get(name).iter().filter_map(|key| Some(&*self.services.get(key)?.0))
    }

    pub(super) fn service_of(&self, slice: &CachedSlice) -> Option<&(Arc<CachedService>, Summary)> {
        self.services.get(&service_key(slice))
    }

    pub(super) fn slices_of(&self, service: &Key) -> Vec<&CachedSlice> {
        self.slices_with(self.slices_by_service.get(service)).collect()
    }

    pub(super) fn endpoints_at(&self, address: IpAddr) -> impl Iterator<Item = (&CachedSlice, &CachedEndpoint)> {
        self.slices_with(self.slices_by_address.get(&address))
            .flat_map(endpoints)
            .filter(move |(_, endpoint)| endpoint.address == address)
    }

    /// The endpoints that have the UID or an address of `pod`. One can appear twice.
    pub(super) fn endpoints_naming<'a>(
        &'a self,
        pod: &'a CachedPod,
    ) -> impl Iterator<Item = (&'a CachedSlice, &'a CachedEndpoint)> {
        let of_slices = self.slices_with(self.slices_by_uid.get(pod.uid.as_str())).flat_map(endpoints);
        let by_uid = of_slices.filter(|(_, endpoint)| endpoint.pod_uid.as_ref() == Some(&pod.uid));
        by_uid.chain(pod.ips.iter().flat_map(|address| self.endpoints_at(*address)))
    }

    fn slices_with<'a>(&'a self, keys: &'a [Arc<Key>]) -> impl Iterator<Item = &'a CachedSlice> {
        keys.iter().filter_map(|key| self.slices.get(key)).map(Arc::as_ref)
    }

    fn summarize_again(&mut self, key: &Key) {
        let Some(summary) = self.services.get(key).map(|(service, _)| self.summarize(service)) else { return };
        let Some((service, old)) = self.services.get_mut(key) else { return };
        self.stale_addresses.extend(&service.cluster_ips);
        if old.names != summary.names {
            old.names.iter().for_each(|name| self.services_by_name.remove(name, |it| it == key));
            summary.names.iter().for_each(|name| self.services_by_name.insert(name.clone(), key.clone()));
        }
        let has_changed_kind = old.leads_into_mesh != summary.leads_into_mesh;
        *old = summary;
        if has_changed_kind {
            self.invalidate_endpoints_of(key);
        }
    }

    fn invalidate_pod(&mut self, pod: &CachedPod) {
        let (services, addresses): (Vec<Key>, Vec<IpAddr>) =
            self.endpoints_naming(pod).map(|(slice, endpoint)| (service_key(slice), endpoint.address)).unzip();
        self.stale_addresses.extend(addresses.iter().chain(&pod.ips));
        let by_name = pod.services.iter().flat_map(|(name, _)| self.services_by_name.get(name));
        self.stale_services.extend(by_name.filter(|(namespace, _)| *namespace == pod.namespace).cloned());
        self.stale_services.extend(services);
    }

    fn invalidate_endpoints_of(&mut self, service: &Key) {
        let slices = self.slices_by_service.get(service).iter().filter_map(|key| self.slices.get(key).cloned());
        for slice in slices.collect::<Vec<_>>() {
            slice.endpoints.iter().for_each(|it| self.invalidate_target(it.address, it.pod_uid.as_deref()));
        }
    }

    fn invalidate_target(&mut self, address: IpAddr, uid: Option<&str>) {
        self.stale_addresses.insert(address);
        self.stale_addresses.extend(uid.and_then(|uid| self.pods_by_uid.get(uid)).into_iter().flat_map(|pod| &pod.ips));
    }
}

pub(super) fn endpoints(slice: &CachedSlice) -> impl Iterator<Item = (&CachedSlice, &CachedEndpoint)> + Clone {
    slice.endpoints.iter().map(move |endpoint| (slice, endpoint))
}

/// The address and the pod UID of each endpoint.
fn targets(slice: Option<&CachedSlice>) -> BTreeSet<(IpAddr, Option<&str>)> {
    slice.into_iter().flat_map(|slice| &slice.endpoints).map(|it| (it.address, it.pod_uid.as_deref())).collect()
}

fn service_key(slice: &CachedSlice) -> Key {
    (slice.namespace.clone(), slice.service.clone())
}
