//! The mesh services that exist, with their pods and the Services of their namespaces.
//!
//! Invariant
//! - A service outlives its last pod while a Service has its name, and else for [`RETENTION`]. So a restart, a scale to
//!   zero and the runs of a CronJob change no config entry.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use lictor_crds::v1alpha1::{ConsulDatacenter, Naming};
use lictor_types::namespaced::split;
use tokio::time::{Instant, sleep};

use super::snapshot::Snapshot;
use crate::k8s::cache::{CachedPod, CachedService, CachedServicePort, Caches, Changes, TargetPort, Updates};

/// How long a service without a pod, an instance or a Service still exists.
pub(super) const RETENTION: Duration = Duration::from_secs(600);

/// The services of one datacenter and of its secondaries, as of the last [`Self::update`].
#[derive(Default)]
pub(super) struct Workloads {
    /// By mesh name, in lower case.
    mesh_services: BTreeMap<String, MeshService>,
    /// By namespace.
    services: BTreeMap<String, Vec<Arc<CachedService>>>,
    is_namespaced: bool,
}

struct MeshService {
    /// Its pods; the last ones while it has none.
    pods: Vec<Arc<CachedPod>>,
    seen_at: Instant,
}

/// Notifies of changes to Services, and to the names and ports that pods provide.
pub(super) struct WorkloadChanges {
    caches: Caches,
    /// From the first wait on: most datacenters never wait.
    pods: Option<Updates<CachedPod>>,
    services: Changes<CachedService>,
    /// With the number of pods.
    provided: BTreeMap<Provided, usize>,
}

/// A pod's identity, and the name and main port of each of its services.
type Provided = (Option<String>, Vec<(String, u16)>);

impl Workloads {
    /// Reads the caches. `others` are services that exist without a pod in this cluster. Returns `None`, and changes
    /// nothing, until both caches have a list.
    pub(super) fn update(
        &mut self,
        caches: &Caches,
        snapshot: &Snapshot,
        datacenter: &ConsulDatacenter,
        others: impl Iterator<Item = String>,
    ) -> Option<()> {
        let (pods, services, now) = (caches.pods.listed()?, caches.services.listed()?, Instant::now());
        self.is_namespaced = datacenter.spec.naming() == Naming::Namespaced;
        self.services.clear();
        for service in services {
            self.services.entry(service.namespace.clone()).or_default().push(service);
        }
        let federation = snapshot.federation_of(datacenter);
        let mut running: BTreeMap<String, Vec<Arc<CachedPod>>> = BTreeMap::new();
        for pod in
            pods.iter().filter(|it| it.is_injected && it.datacenter.as_ref().is_some_and(|it| federation.contains(it)))
        {
            let names = pod.identity.iter().chain(pod.services.iter().skip(1).map(|(name, _)| name));
            // Leaves out the pods from before a change of the naming, and those that the servers do not let log in.
            let is_own =
                |name: &&String| split(name).map(|it| it.0) == self.is_namespaced.then_some(pod.namespace.as_str());
            for name in names.filter(is_own) {
                running.entry(name.to_ascii_lowercase()).or_default().push(pod.clone());
            }
        }
        for name in others {
            self.mesh_services.entry(name).or_insert(MeshService { pods: Vec::new(), seen_at: now }).seen_at = now;
        }
        let mut mesh_services = std::mem::take(&mut self.mesh_services);
        mesh_services.extend(running.into_iter().map(|(name, pods)| (name, MeshService { pods, seen_at: now })));
        mesh_services.retain(|name, service| {
            let namespace = split(name).map(|it| it.0).or(service.pods.first().map(|pod| pod.namespace.as_str()));
            let services = self.services_in(namespace.unwrap_or_default());
            if services.iter().any(|it| it.name == short_name(name)) {
                service.seen_at = now;
            }
            split(name).is_some() == self.is_namespaced && now - service.seen_at < RETENTION
        });
        self.mesh_services = mesh_services;
        Some(())
    }

    pub(super) fn is_namespaced(&self) -> bool {
        self.is_namespaced
    }

    /// Whether the mesh service `name`, in lower case, exists.
    pub(super) fn has(&self, name: &str) -> bool {
        self.mesh_services.contains_key(name)
    }

    /// The namespace of the pods of the mesh service `name`.
    pub(super) fn namespace_of(&self, name: &str) -> Option<&str> {
        Some(&self.mesh_services.get(name)?.pods.first()?.namespace)
    }

    /// The pods of the mesh service `name`, in lower case.
    pub(super) fn pods_of(&self, name: &str) -> &[Arc<CachedPod>] {
        self.mesh_services.get(name).map_or(&[], |service| &service.pods)
    }

    /// The name and the pods of each mesh service.
    pub(super) fn mesh_services(&self) -> impl Iterator<Item = (&String, &[Arc<CachedPod>])> {
        self.mesh_services.iter().map(|(name, service)| (name, &service.pods[..]))
    }

    pub(super) fn services(&self) -> impl Iterator<Item = &Arc<CachedService>> {
        self.services.values().flatten()
    }

    pub(super) fn services_in(&self, namespace: &str) -> &[Arc<CachedService>] {
        self.services.get(namespace).map_or(&[], Vec::as_slice)
    }
}

impl WorkloadChanges {
    pub(super) fn new(caches: &Caches) -> Self {
        Self { caches: caches.clone(), pods: None, services: caches.services.changes(), provided: BTreeMap::new() }
    }

    /// Waits for the next change. Most updates of pods are of their status, and are none. Cancel-safe.
    pub(super) async fn next(&mut self) {
        let pods = self.pods.get_or_insert_with(|| self.caches.pods.updates());
        let provided = |pod: &CachedPod| (pod.identity.clone(), pod.services.clone());
        loop {
            tokio::select! {
                () = self.services.next() => return,
                () = pods.pending() => {}
            }
            let (updates, mut has_changed) = (pods.take(), false);
            // Additions first, so that replacing a service's only pod is no change.
            for new in updates.values().filter_map(|update| update.new.as_deref()) {
                let count = self.provided.entry(provided(new)).or_default();
                has_changed |= *count == 0;
                *count += 1;
            }
            for old in updates.values().filter_map(|update| update.old.as_deref().map(provided)) {
                match self.provided.get_mut(&old) {
                    Some(count) if *count > 1 => *count -= 1,
                    _ => has_changed |= self.provided.remove(&old).is_some(),
                }
            }
            if has_changed {
                return;
            }
            sleep(super::DEBOUNCE).await;
        }
    }
}

/// A mesh name without its namespace.
pub(super) fn short_name(name: &str) -> &str {
    split(name).map_or(name, |(_, name)| name)
}

/// The port of `pod` that a Service's `port` leads to.
pub(super) fn target_port(port: &CachedServicePort, pod: &CachedPod) -> Option<u16> {
    match &port.target {
        TargetPort::Number(number) => Some(*number),
        TargetPort::Name(name) => pod.named_ports.iter().find(|(named, _)| named == name).map(|(_, number)| *number),
    }
}
