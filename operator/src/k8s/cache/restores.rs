//! Notifies the controllers that a snapshot has replaced a datacenter's state.

use std::collections::BTreeMap;

use tokio::sync::watch;

use crate::k8s::names::Names;

/// The number of restores in this tenure, by `namespace/name`. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct Restores(watch::Sender<BTreeMap<String, u64>>);

impl Restores {
    pub(crate) fn notify(&self, names: &Names) {
        self.0.send_modify(|counts| *counts.entry(names.full_name()).or_default() += 1);
    }

    /// Waits for the next restore of this datacenter.
    pub(crate) async fn next(&self, names: &Names) {
        let (name, mut counts) = (names.full_name(), self.0.subscribe());
        let before = counts.borrow().get(&name).copied();
        // Cannot fail: `self` owns the sender.
        let _ = counts.wait_for(|counts| counts.get(&name).copied() != before).await;
    }
}
