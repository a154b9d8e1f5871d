//! What the operator remembers between reconciles. It only saves work: a restart loses nothing that matters.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::SystemTime;

use kube::ResourceExt;
use kube::runtime::reflector::Store;
use lictor_crds::v1alpha1::ConsulDatacenter;

use crate::supervisor::Reconciles;

/// The entries of all datacenters, by UID.
#[derive(Default)]
pub(crate) struct ReconcileCache(Mutex<BTreeMap<String, Entry>>);

/// The entry of one datacenter.
#[derive(Default)]
pub(super) struct Entry {
    /// Counts consecutive failures, for backoff.
    pub reconciles: Option<Arc<Reconciles>>,
    /// The last apply of each object, by kind and name.
    pub applied: BTreeMap<String, LastApplied>,
    /// When a CA rotation last listed the injected pods.
    pub stale_pods_counted_at: Option<SystemTime>,
    /// The version and the zone of each server pod, by UID.
    pub pods: BTreeMap<String, super::members::PodFacts>,
    /// Keeps the nodes cached for the node agents.
    pub hosts: Option<crate::k8s::cache::Demand>,
}

/// The last apply of one object.
#[derive(Clone)]
pub(super) struct LastApplied {
    /// The digest of the desired object.
    pub digest: String,
    /// The resource version that resulted.
    pub resource_version: Option<String>,
}

impl ReconcileCache {
    /// Reads or changes the entry of `datacenter`.
    pub(super) fn with<T>(&self, datacenter: &ConsulDatacenter, access: impl FnOnce(&mut Entry) -> T) -> T {
        let mut entries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        access(entries.entry(datacenter.uid().unwrap_or_default()).or_default())
    }

    /// Drops the entries of deleted datacenters.
    pub(super) fn prune(&self, datacenters: &Store<ConsulDatacenter>) {
        let datacenters = datacenters.state();
        let mut entries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        entries.retain(|uid, _| datacenters.iter().any(|datacenter| datacenter.metadata.uid.as_ref() == Some(uid)));
    }
}
