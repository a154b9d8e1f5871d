//! Notifies the controllers that a snapshot has replaced a datacenter's state, and records which have synced since.

use std::collections::{BTreeMap, BTreeSet};

use tokio::sync::watch;

use crate::k8s::cluster;
use crate::k8s::names::Names;

/// The restores of this tenure, by `namespace/name`. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct Restores(watch::Sender<BTreeMap<String, Restored>>);

#[derive(Default)]
struct Restored {
    count: u64,
    /// What has not been synced since the last restore.
    pending: BTreeSet<PolicyPart>,
}

/// What the servers withhold from proxies after a restore, by the controller that writes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PolicyPart {
    Entries,
    Egress,
    Routes,
    Addresses,
}

impl PolicyPart {
    pub(crate) const ALL: [Self; 4] = [Self::Entries, Self::Egress, Self::Routes, Self::Addresses];

    /// The name of its controller.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Entries => "config entries",
            Self::Egress => "egress policies",
            Self::Routes => "route table",
            Self::Addresses => "address table",
        }
    }
}

impl Restores {
    /// Starts the controllers again. They are dropped before they can run once more, so no earlier pass counts as a sync.
    pub(crate) fn notify(&self, names: &Names) {
        let has_routes = cluster::current().gateways.is_some();
        let parts = PolicyPart::ALL.into_iter().filter(|part| has_routes || *part != PolicyPart::Routes);

        self.0.send_modify(|datacenters| {
            let restored = datacenters.entry(names.full_name()).or_default();
            restored.count += 1;
            restored.pending = parts.collect();
        });
    }

    /// Waits for the next restore of this datacenter.
    pub(crate) async fn next(&self, names: &Names) {
        let (name, mut datacenters) = (names.full_name(), self.0.subscribe());
        let count = |datacenters: &BTreeMap<String, Restored>| datacenters.get(&name).map(|restored| restored.count);
        let before = count(&datacenters.borrow());
        // Cannot fail: `self` owns the sender.
        let _ = datacenters.wait_for(|datacenters| count(datacenters) != before).await;
    }

    /// Records that the servers have `part` as Kubernetes has it.
    pub(crate) fn mark_synced(&self, names: &Names, part: PolicyPart) {
        self.0.send_if_modified(|datacenters| {
            datacenters.get_mut(&names.full_name()).is_some_and(|restored| restored.pending.remove(&part))
        });
    }

    /// Those of `parts` that have not been synced since the last restore.
    pub(crate) fn pending(&self, names: &Names, parts: &[PolicyPart]) -> Vec<PolicyPart> {
        let datacenters = self.0.borrow();
        let pending = datacenters.get(&names.full_name()).into_iter().flat_map(|restored| &restored.pending);

        pending.copied().filter(|part| parts.contains(part)).collect()
    }

    /// Waits until none of `parts` is pending.
    pub(crate) async fn synced(&self, names: &Names, parts: &[PolicyPart]) {
        let mut changes = self.0.subscribe();

        while !self.pending(names, parts).is_empty() {
            // Cannot fail: `self` owns the sender.
            let _ = changes.changed().await;
        }
    }
}
