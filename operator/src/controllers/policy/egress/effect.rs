//! The `Enforced` condition of an egress policy: whether every pod that it selects applies it. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kube::ResourceExt;
use lictor_crds::v1alpha1::ConsulDatacenter;
use lictor_route_table::egress::{ANY, Mode, Policy, Rule, Selector};

use super::super::enforcement::list;
use super::super::resource::{Problem, Reason};
use super::super::workloads::{Workloads, short_name};
use crate::k8s::cache::slices::CachedSlice;
use crate::k8s::cache::{CachedPod, Caches};

/// What the servers report about sidecars. Pods are `namespace/name`.
#[derive(Default)]
pub(super) struct Sidecars {
    /// They know no policy.
    pub old: BTreeSet<String>,
    /// They reach no server.
    pub silent: BTreeSet<String>,
}

/// The mesh's pods in one datacenter.
pub(super) struct Pods<'a> {
    pods: Vec<Arc<CachedPod>>,
    workloads: &'a Workloads,
    sidecars: &'a Sidecars,
    /// By a pod's UID, a Service that has both that pod and one without a sidecar.
    mixed_services: BTreeMap<String, String>,
}

impl<'a> Pods<'a> {
    pub(super) fn new(
        caches: &Caches,
        datacenter: &ConsulDatacenter,
        workloads: &'a Workloads,
        slices: &[Arc<CachedSlice>],
        sidecars: &'a Sidecars,
    ) -> Self {
        let key = Some((datacenter.namespace().unwrap_or_default(), datacenter.name_any()));
        let mut pods = caches.pods.all();
        pods.retain(|pod| pod.is_injected);
        let mixed_services = mixed_services(&pods, slices);
        pods.retain(|pod| pod.datacenter == key);

        Self { pods, workloads, sidecars, mixed_services }
    }

    pub(super) fn check(&self, policy: &Policy) -> Result<(), Problem> {
        let selected = Vec::from_iter(self.pods.iter().filter(|pod| {
            let mut services = pod.identity.iter().chain(pod.services.iter().map(|(name, _)| name));
            services.any(|service| policy.selects(&pod.namespace, service))
        }));

        selected.iter().try_for_each(|pod| check_redirection(pod))?;

        if let Some(service) = selected.iter().find_map(|pod| self.mixed_services.get(&pod.uid)) {
            let message = format!("Service {service} also has pods without a sidecar: restart them to add it");
            return Err(Problem::new(Reason::Bypassed, message));
        }

        let ids = Vec::from_iter(selected.iter().map(|pod| id(pod)));
        let old = Vec::from_iter(ids.iter().filter(|id| self.sidecars.old.contains(*id)));
        if !old.is_empty() {
            let message = format!("sidecars of 0.6.0 or earlier apply no EgressPolicy; restart them: {}", list(&old));
            return Err(Problem::new(Reason::OldSidecar, message));
        }

        let running = selected.iter().filter(|pod| pod.has_registered && !pod.is_terminating);
        let silent = Vec::from_iter(running.map(|pod| id(pod)).filter(|id| self.sidecars.silent.contains(id)));
        if !silent.is_empty() {
            let message = format!(
                "{}: the sidecar reaches no server, so it may lack this policy; read its log",
                list(&Vec::from_iter(&silent))
            );
            return Err(Problem::new(Reason::Disconnected, message));
        }

        policy.services.iter().try_for_each(|selector| self.check_exists(selector))?;

        if let Some(pod) = selected.iter().find(|pod| !pod.redirects_dns)
            && policy.allow.iter().any(Rule::has_names)
        {
            let message = format!(
                "pod {} has consul-dns turned off, so domainNames allow only its connections that begin with TLS or \
                 HTTP: turn it on, or list the other hosts under networks",
                id(pod)
            );
            return Err(Problem::new(Reason::DnsNotRedirected, message));
        }

        if policy.mode == Mode::Audit {
            return Err(Problem::new(
                Reason::Audit,
                "connections are only counted: set spec.mode to Enforce to deny them",
            ));
        }
        Ok(())
    }

    fn check_exists(&self, selector: &Selector) -> Result<(), Problem> {
        let services = self.workloads.mesh_services().filter_map(|(name, pods)| Some((&pods.first()?.namespace, name)));
        let services = Vec::from_iter(services);
        // A namespace may get its policy before its first pod.
        if selector.name == ANY || services.iter().any(|(namespace, name)| selector.selects(namespace, name)) {
            return Ok(());
        }

        let missing = format!("{}.{}", selector.name, selector.namespace);
        let names = services.iter().map(|(namespace, name)| format!("{}.{namespace}", short_name(name)));
        let nearest = names.min_by_key(|name| strsim::damerau_levenshtein(name, &missing));
        let hint = nearest.map(|name| format!("; the nearest is {name}")).unwrap_or_default();
        Err(Problem::new(
            Reason::UnknownService,
            format!("spec.services: no pod of the mesh has the service {missing}{hint}"),
        ))
    }
}

fn mixed_services(injected: &[Arc<CachedPod>], slices: &[Arc<CachedSlice>]) -> BTreeMap<String, String> {
    let injected = BTreeSet::from_iter(injected.iter().map(|pod| &pod.uid));
    let mut by_service = BTreeMap::<_, Vec<&String>>::new();
    for slice in slices.iter().filter(|slice| slice.is_from_selector) {
        let ready = slice.endpoints.iter().filter(|endpoint| endpoint.is_ready);
        by_service
            .entry((&slice.namespace, &slice.service))
            .or_default()
            .extend(ready.flat_map(|endpoint| &endpoint.pod_uid));
    }

    let mut mixed = BTreeMap::new();
    for ((namespace, name), uids) in by_service {
        if !uids.iter().all(|uid| injected.contains(uid)) {
            mixed.extend(uids.into_iter().map(|uid| (uid.clone(), format!("{namespace}/{name}"))));
        }
    }
    mixed
}

fn check_redirection(pod: &CachedPod) -> Result<(), Problem> {
    let cause = match pod.outbound_exclusion {
        _ if !pod.is_transparent => "is not transparent: turn transparent mode on for it".to_owned(),
        Some(exclusion) => format!(
            "excludes connections from its sidecar: remove its annotation transparent-proxy-exclude-{exclusion}"
        ),
        None => return Ok(()),
    };

    Err(Problem::new(Reason::Bypassed, format!("pod {} {cause}", id(pod))))
}

fn id(pod: &CachedPod) -> String {
    format!("{}/{}", pod.namespace, pod.name)
}
