//! The writes that make a namespace's mirrors match the catalog. Pure.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use lictor_crds::v1alpha1::{ConsulDatacenter, DeletionPolicy, Naming, SyncedServiceType, ToKubernetes};
use lictor_types::namespaced::split;
use serde_json::{Value, json};

use super::catalog::{Catalog, Instance};
use super::owner_of;
use crate::controllers::catalog_sync::report::{Outcome, Problem, Severity, Subject};
use crate::k8s::cache::CachedService;
use crate::k8s::cache::slices::{CachedSlice, MANAGED_BY_LABEL, SERVICE_LABEL};
use crate::k8s::cache::sync_fields::{
    MIRROR_ANNOTATION, MIRROR_LABEL, MIRROR_NAME, MIRROR_OWNER, MIRROR_RETAINED, Mirror, ServiceKind,
};
use crate::k8s::names::{DNS_DOMAIN, Names, owned_metadata};

/// Maximum mirrors, which is Kubernetes' scalability threshold for the Services of one namespace.
const MIRRORS_MAX: usize = 5000;
/// The API server's limit of the endpoints of one slice.
const ENDPOINTS_MAX: usize = 1000;
/// The manager of the mirrors' slices. Kubernetes' controllers leave the slices of other managers alone.
const SLICE_MANAGER: &str = "catalog-sync.lictor.dev";

pub(super) struct Sources<'a> {
    pub datacenter: &'a ConsulDatacenter,
    pub settings: &'a ToKubernetes,
    pub namespace: &'a str,
    pub catalog: &'a Catalog,
    /// All Services of the namespace.
    pub services: &'a [Arc<CachedService>],
    /// All its EndpointSlices, if the type is `ClusterIP`.
    pub slices: &'a [Arc<CachedSlice>],
    /// Whether the cluster has a namespace of this name.
    pub is_namespace: &'a dyn Fn(&str) -> bool,
}

#[derive(Debug, Default)]
pub(super) struct Plan {
    pub writes: Vec<Write>,
    pub outcome: Outcome,
}

#[derive(Debug)]
pub(super) struct Write {
    pub kind: Kind,
    pub name: String,
    /// The catalog service that it is for, or else the Service's name.
    pub service: String,
    /// The `resourceVersion` that the object must have; `None` if it must not exist.
    pub version: Option<String>,
    /// The object, or `None` to delete it.
    pub body: Option<Value>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    Service,
    EndpointSlice,
}

/// The state of one run of [`plan`]. What is left in the two maps at the end is deleted.
struct Planner<'a> {
    sources: &'a Sources<'a>,
    owner: String,
    mirrors: BTreeMap<&'a str, (&'a CachedService, &'a Mirror)>,
    slices: BTreeMap<&'a str, (&'a CachedSlice, &'a Mirror)>,
    plan: Plan,
}

impl Write {
    pub(super) fn delete(kind: Kind, service: &str, mirror: &Mirror) -> Self {
        let version = Some(mirror.resource_version.clone());
        Self { kind, name: mirror.name.clone(), service: service.to_owned(), version, body: None }
    }
}

pub(super) fn plan(sources: &Sources<'_>) -> Plan {
    let owner = owner_of(sources.datacenter);
    let (mut mirrors, mut slices, mut foreign) = (BTreeMap::new(), BTreeMap::new(), BTreeSet::new());
    for service in sources.services {
        match service.sync.mirror.as_deref().filter(|mirror| mirror.owner == owner) {
            Some(mirror) => _ = mirrors.insert(service.name.as_str(), (&**service, mirror)),
            None => _ = foreign.insert(service.name.clone()),
        }
    }
    for slice in sources.slices {
        let mirror = slice.mirror.as_deref().filter(|mirror| mirror.owner == owner);
        slices.extend(mirror.map(|mirror| (mirror.name.as_str(), (&**slice, mirror))));
    }
    let names = Names::new(sources.datacenter);
    if names.namespace == sources.namespace {
        // The datacenter may create these later.
        foreign.extend([names.server(), names.client(), names.dns()]);
        foreign.extend(sources.datacenter.spec.expose.aliases.iter().cloned());
    }
    let mut room = MIRRORS_MAX.saturating_sub(mirrors.len());
    let mut planner = Planner { sources, owner, mirrors, slices, plan: Plan::default() };
    // A namespace's own services need no mirror, and their names are no mistake to report.
    let is_of_namespace = |service: &str| {
        sources.datacenter.spec.naming() == Naming::Namespaced
            && split(service).is_some_and(|(namespace, _)| (sources.is_namespace)(namespace))
    };
    for (service, instances) in sources.catalog.iter().filter(|(service, _)| !is_of_namespace(service)) {
        let name = format!("{}{service}", sources.settings.prefix);
        let is_new = !planner.mirrors.contains_key(name.as_str());
        let planned = if service.starts_with('-') || !is_service_name(&name) {
            Err(format!("{name:?} is not a valid name for a Service"))
        } else if foreign.contains(&name) {
            Err(format!(
                "the name {}/{name} is another Service's; set spec.sync.toKubernetes.prefix",
                sources.namespace
            ))
        } else if is_new && room == 0 {
            Err(format!("the limit is {MIRRORS_MAX} Services"))
        } else {
            planner.add(service, &name, instances)
        };
        match planned {
            Ok(()) => {
                planner.plan.outcome.services += 1;
                room -= usize::from(is_new);
            }
            Err(cause) => planner.note(service, Severity::Skipped, format!("not synced to Kubernetes: {cause}")),
        }
    }
    let Planner { mirrors, slices, mut plan, .. } = planner;
    plan.writes.extend(mirrors.into_iter().map(|(name, (_, mirror))| Write::delete(Kind::Service, name, mirror)));
    plan.writes.extend(slices.into_values().map(|(slice, it)| Write::delete(Kind::EndpointSlice, &slice.service, it)));
    plan
}

impl Planner<'_> {
    /// Plans the mirror `name` of `service`.
    fn add(&mut self, service: &str, name: &str, instances: &[Instance]) -> Result<(), String> {
        let stored = self.mirrors.get(name).copied();
        let stored_ports = stored.map_or(&[][..], |(stored, _)| &stored.sync.ports[..]);
        let (kind, port) = match self.sources.settings.service_type {
            SyncedServiceType::ExternalName => {
                (ServiceKind::ExternalName(format!("{service}.service.{DNS_DOMAIN}").into()), None)
            }
            SyncedServiceType::ClusterIp => {
                let port = service_port(instances, stored_ports.first().map(|it| it.port));
                (ServiceKind::ClusterIp, Some(port.ok_or("no instance has a port, which a ClusterIP needs")?))
            }
        };
        if stored.is_some_and(|(stored, _)| std::mem::discriminant(&stored.sync.kind) != std::mem::discriminant(&kind))
        {
            // A Service of another type is deleted, and the next pass creates it.
            return Ok(());
        }
        self.mirrors.remove(name);
        let has_port = stored_ports.iter().map(|it| (&*it.name, it.port)).eq(port.map(|port| ("", port)));
        let is_retained = self.sources.datacenter.spec.deletion_policy == DeletionPolicy::Retain;
        let is_marked = |mirror: &Mirror| mirror.is_labelled && mirror.is_retained == is_retained;
        if !stored.is_some_and(|(stored, mirror)| stored.sync.kind == kind && has_port && is_marked(mirror)) {
            let spec = match &kind {
                ServiceKind::ExternalName(target) => {
                    json!({ "type": "ExternalName", "externalName": target, "ports": [] })
                }
                _ => json!({ "type": "ClusterIP", "ipFamilyPolicy": "PreferDualStack", "ports": [{ "port": port }] }),
            };
            let mut metadata = self.metadata(name);
            metadata["labels"][MIRROR_LABEL.0] = MIRROR_LABEL.1.into();
            metadata["annotations"][MIRROR_ANNOTATION.0] = MIRROR_ANNOTATION.1.into();
            if is_retained {
                metadata["annotations"][MIRROR_RETAINED.0] = MIRROR_RETAINED.1.into();
            } else if stored.is_some() {
                metadata["annotations"][MIRROR_RETAINED.0] = Value::Null;
            }
            // An owner reference cannot cross namespaces.
            if self.sources.datacenter.metadata.namespace.as_deref() == Some(self.sources.namespace) {
                let owners = owned_metadata(self.sources.datacenter, String::new()).owner_references;
                metadata["ownerReferences"] = json!(owners.filter(|_| !is_retained));
            }
            let body = json!({ "apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec });
            self.put(Kind::Service, service, name, stored.map(|(_, mirror)| mirror), body);
        }
        // Slices need the Service's UID, so those of a new one follow in the next pass.
        if let (Some((stored, _)), Some(_)) = (stored, port) {
            self.add_slices(service, stored, instances);
        }
        Ok(())
    }

    /// Plans the slices of `mirror`. A slice has one address family and one port.
    fn add_slices(&mut self, service: &str, mirror: &CachedService, instances: &[Instance]) {
        let mut groups: BTreeMap<(&str, u16), BTreeSet<IpAddr>> = BTreeMap::new();
        for instance in instances {
            let Some(address) = endpoint_address(instance) else {
                let rule = "an endpoint needs a port, and an IP address that is not loopback, link-local or multicast";
                self.note(service, Severity::Incomplete, format!("an instance is left out: {rule}"));
                continue;
            };
            if instance.is_passing {
                groups
                    .entry((if address.is_ipv4() { "IPv4" } else { "IPv6" }, instance.port))
                    .or_default()
                    .insert(address);
            }
        }
        for ((family, port), addresses) in groups {
            for (number, addresses) in Vec::from_iter(addresses).chunks(ENDPOINTS_MAX).enumerate() {
                let name = format!("{}.{}-{port}-{number}", mirror.name, family.to_ascii_lowercase());
                let stored = self.slices.remove(name.as_str());
                let is_current = |slice: &CachedSlice| {
                    let endpoints = slice.endpoints.iter().map(|it| (it.address, it.is_ready));
                    slice.service == mirror.name
                        && slice.ports == [(String::new(), port)]
                        && endpoints.eq(addresses.iter().map(|address| (*address, true)))
                };
                if stored.is_some_and(|(slice, _)| is_current(slice)) {
                    continue;
                }
                let mut metadata = self.metadata(&name);
                metadata["labels"] = json!({ SERVICE_LABEL: mirror.name, MANAGED_BY_LABEL: SLICE_MANAGER });
                metadata["ownerReferences"] =
                    json!([{ "apiVersion": "v1", "kind": "Service", "name": mirror.name, "uid": mirror.sync.uid }]);
                let endpoint = |address: &IpAddr| json!({ "addresses": [address], "conditions": { "ready": true } });
                let body = json!({
                    "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "metadata": metadata,
                    "addressType": family, "ports": [{ "port": port }],
                    "endpoints": addresses.iter().map(endpoint).collect::<Vec<_>>(),
                });
                self.put(Kind::EndpointSlice, service, &name, stored.map(|(_, mirror)| mirror), body);
            }
        }
    }

    fn metadata(&self, name: &str) -> Value {
        let namespace = self.sources.namespace;
        let annotations = json!({ MIRROR_OWNER: self.owner, MIRROR_NAME: format!("{namespace}/{name}") });
        json!({ "namespace": namespace, "name": name, "annotations": annotations })
    }

    fn put(&mut self, kind: Kind, service: &str, name: &str, stored: Option<&Mirror>, mut body: Value) {
        let version = stored.map(|mirror| mirror.resource_version.clone());
        if let Some(version) = &version {
            body["metadata"]["resourceVersion"] = version.as_str().into();
        }
        self.plan.writes.push(Write {
            kind,
            name: name.to_owned(),
            service: service.to_owned(),
            version,
            body: Some(body),
        });
    }

    fn note(&mut self, service: &str, severity: Severity, message: String) {
        self.plan.outcome.problems.insert(Problem { severity, subject: Subject::Catalog(service.to_owned()), message });
    }
}

/// The Service's port: the current one while an instance has it, else the most common, else the lowest.
fn service_port(instances: &[Instance], current: Option<u16>) -> Option<u16> {
    let mut counts: BTreeMap<u16, usize> = BTreeMap::new();
    instances.iter().filter(|it| it.port > 0).for_each(|it| *counts.entry(it.port).or_default() += 1);
    counts
        .into_iter()
        .max_by_key(|(port, count)| (Some(*port) == current, *count, Reverse(*port)))
        .map(|(port, _)| port)
}

/// The instance's address, if the API server accepts it. One that it rejects would block the complete slice.
fn endpoint_address(instance: &Instance) -> Option<IpAddr> {
    let address = instance.address.parse::<IpAddr>().ok()?.to_canonical();
    let is_link_local = match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    };
    let is_special = is_link_local || address.is_loopback() || address.is_unspecified() || address.is_multicast();
    (instance.port > 0 && !is_special).then_some(address)
}

/// Whether `name` is a DNS label by RFC 1035, in lower case.
fn is_service_name(name: &str) -> bool {
    name.len() <= 63
        && name.starts_with(|letter: char| letter.is_ascii_lowercase())
        && !name.ends_with('-')
        && name.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-')
}
