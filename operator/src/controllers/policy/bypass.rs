//! Finds the services that accept plain calls, to which no intention or route applies. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use lictor_crds::policy::Kind;
use lictor_types::intention::WILDCARD;
use lictor_types::namespaced::split;

use super::names::shown;
use super::resource::{Problem, Reason, Resource};
use super::stored::Entries;
use super::wildcards::patterns;
use super::workloads::{Workloads, target_port};
use crate::k8s::cache::slices::CachedSlice;
use crate::k8s::cache::{CachedPod, CachedService};
use crate::k8s::labels::inbound_ports;

/// The ways around the sidecars.
pub(super) struct Bypasses {
    /// By mesh name.
    causes: BTreeMap<String, Cause>,
    /// Namespace and name of each Service with a ready pod that has no sidecar.
    unmeshed: BTreeSet<(String, String)>,
    is_namespaced: bool,
}

/// Services are `namespace/name`. No cause names a pod, so that a rollout does not change the condition's message.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Cause {
    NotTransparent { service: String },
    NoSidecar { service: String },
    ExcludedPort(u16),
    Permissive,
}

impl Bypasses {
    /// `pods` are those of all datacenters.
    pub(super) fn find(
        workloads: &Workloads,
        pods: &[Arc<CachedPod>],
        slices: &[Arc<CachedSlice>],
        entries: &Entries,
    ) -> Self {
        let injected: BTreeSet<&str> = pods.iter().filter(|pod| pod.is_injected).map(|pod| pod.uid.as_str()).collect();
        let has_plain_pod = |slice: &&Arc<CachedSlice>| {
            let ready = slice.endpoints.iter().filter(|endpoint| endpoint.is_ready);
            slice.is_from_selector && ready.filter_map(|it| it.pod_uid.as_deref()).any(|uid| !injected.contains(uid))
        };
        let unmeshed = slices.iter().filter(has_plain_pod).map(|it| (it.namespace.clone(), it.service.clone()));
        let mut bypasses =
            Self { causes: BTreeMap::new(), unmeshed: unmeshed.collect(), is_namespaced: workloads.is_namespaced() };
        let mode = |kind, name: &str| entries.get(&kind)?.get(name)?.is_permissive;
        for (name, pods) in workloads.mesh_services() {
            let is_permissive = mode(Kind::ServiceDefaults, name).or(mode(Kind::ProxyDefaults, "global")) == Some(true);
            let cause_of = |pod: &Arc<CachedPod>| {
                let permissive = (is_permissive && pod.is_transparent).then_some(Cause::Permissive);
                bypasses.cause(pod, workloads.services_in(&pod.namespace)).or(permissive)
            };
            if let Some(cause) = pods.iter().filter_map(cause_of).min() {
                bypasses.causes.insert(name.clone(), cause);
            }
        }
        bypasses
    }

    /// Reports a way around a resource that applies only to calls through the mesh.
    pub(super) fn check(&self, resource: &Resource) -> Result<(), Problem> {
        let target = if resource.kind == Kind::ProxyDefaults { WILDCARD } else { &resource.target };
        let mut causes: Vec<(&str, &Cause)> = Vec::new();
        if target.ends_with(WILDCARD) {
            let matching = self.causes.iter().filter(|(name, _)| patterns(name).iter().any(|it| it == target));
            causes.extend(matching.map(|(name, cause)| (name.as_str(), cause)));
            // A service may override the default of all proxies.
            causes.retain(|(_, cause)| resource.kind != Kind::ProxyDefaults || **cause != Cause::Permissive);
        } else {
            causes.extend(self.causes.get(target).map(|cause| (target, cause)));
        }
        // A service whose pods all lack a sidecar is known only by its Service.
        let (namespace, name) = split(target).filter(|_| self.is_namespaced).unwrap_or((&resource.namespace, target));
        let is_namesake = self.is_namespaced == split(target).is_some();
        let namesake = Cause::NoSidecar { service: format!("{namespace}/{name}") };
        if causes.is_empty() && is_namesake && self.unmeshed.contains(&(namespace.to_owned(), name.to_owned())) {
            causes.push((target, &namesake));
        }
        let Some((service, cause)) = causes.first() else { return Ok(()) };
        let others = match causes.len() - 1 {
            0 => String::new(),
            more => format!(" and {more} more"),
        };
        let service = shown(service, self.is_namespaced);
        let message = format!("plain calls of {service:?}{others} bypass this resource: {}", cause.explain());
        Err(Problem::new(Reason::Bypassed, message))
    }

    fn cause(&self, pod: &CachedPod, services: &[Arc<CachedService>]) -> Option<Cause> {
        let selecting: Vec<&CachedService> =
            services.iter().map(Arc::as_ref).filter(|it| it.selects(&pod.labels)).collect();
        let is_application = |port: &u16| {
            !pod.sidecar_ports.contains(port) && inbound_ports(pod.services.len()).all(|inbound| inbound != *port)
        };
        let targets = |service: &CachedService| -> Vec<u16> {
            service.ports.iter().filter_map(|port| target_port(port, pod)).filter(is_application).collect()
        };
        let id = |service: &CachedService| format!("{}/{}", service.namespace, service.name);
        // A headless Service without ports leads to all of them.
        let exposing = selecting.iter().find(|it| it.sync.ports.is_empty() || !targets(it).is_empty());
        if let Some(service) = exposing.filter(|_| !pod.is_transparent) {
            return Some(Cause::NotTransparent { service: id(service) });
        }
        if let Some(service) =
            selecting.iter().find(|it| self.unmeshed.contains(&(it.namespace.clone(), it.name.clone())))
        {
            return Some(Cause::NoSidecar { service: id(service) });
        }
        let declared = pod.services.iter().map(|(_, port)| *port).chain(pod.mesh_ports.iter().copied());
        let served = declared.chain(selecting.iter().flat_map(|service| targets(service)));
        served.filter(|port| pod.unredirected_ports.contains(port)).min().map(Cause::ExcludedPort)
    }
}

impl Cause {
    fn explain(&self) -> String {
        match self {
            Self::NotTransparent { service } => format!(
                "Service {service} selects pods that are not transparent; set profile: Kubernetes or \
                 inject.transparent: true in the ConsulDatacenter and recreate the pods, or delete the Service"
            ),
            Self::NoSidecar { service } => format!(
                "Service {service} selects pods without a sidecar; annotate them with \
                 consul.hashicorp.com/connect-inject: \"true\" and recreate them"
            ),
            Self::ExcludedPort(port) => format!(
                "port {port} of its pods is not redirected to the sidecar; remove it from the annotation \
                 transparent-proxy-exclude-inbound-ports, and leave transparent-proxy-overwrite-probes on"
            ),
            Self::Permissive => {
                "its mutualTLSMode is permissive; once all callers have a sidecar, set it to strict in its \
                 ServiceDefaults, or remove the annotation lictor.dev/mtls from its namespace"
                    .to_owned()
            }
        }
    }
}
