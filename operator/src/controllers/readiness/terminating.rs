//! Finds the terminating pods that callers should have left. Pure.
//!
//! A sidecar deregisters in its `preStop` hook, which starts late on a node that is short of CPU.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::k8s::cache::{Cache, CachedPod};

/// As long as a sidecar waits for a successor, and 2 s less than its application waits for the drain to begin.
const DELAY: Duration = Duration::from_secs(3);

/// The terminating pods of one datacenter, by their catalog node.
#[derive(Default)]
pub(super) struct Terminating {
    /// Each pod with the time at which we mark it critical. The delay lets the pod's sidecar deregister first.
    waiting: BTreeMap<String, (Instant, Arc<CachedPod>)>,
    taken: BTreeSet<String>,
    /// The last instances, which were due and kept their calls.
    spared: BTreeSet<String>,
}

impl Terminating {
    /// Notes the terminating pod of `node`, or that it has none. Returns whether the node may have a check to lose.
    pub(super) fn set(&mut self, node: &str, pod: Option<Arc<CachedPod>>) -> bool {
        let Some(pod) = pod else {
            self.waiting.remove(node);
            self.spared.remove(node);
            return self.taken.remove(node);
        };

        if self.taken.contains(node) {
            return false;
        }

        let due = if self.spared.contains(node) && is_unready_unnoticed(&pod) {
            Instant::now()
        } else {
            self.waiting.get(node).map_or(Instant::now() + DELAY, |(due, _)| *due)
        };
        self.waiting.insert(node.to_owned(), (due, pod));
        false
    }

    pub(super) fn next_due(&self) -> Option<Instant> {
        self.waiting.values().map(|(due, _)| *due).min()
    }

    /// Takes the nodes that are due. The last instances of a service keep its calls while they are ready, as with kube-proxy.
    pub(super) fn take_due(&mut self, pods: &Cache<CachedPod>) -> Vec<String> {
        let now = Instant::now();
        let mut nodes = Vec::new();
        let mut neighbours = BTreeMap::new();

        for (node, (_, pod)) in self.waiting.extract_if(.., |_, (due, _)| *due <= now) {
            let others = neighbours.entry(pod.namespace.clone()).or_insert_with(|| pods.in_namespace(&pod.namespace));
            let can_take_over = |other: &Arc<CachedPod>| {
                other.is_ready
                    && !other.is_terminating
                    && other.services == pod.services
                    && other.datacenter == pod.datacenter
            };

            if is_unready_unnoticed(&pod) || others.iter().any(can_take_over) {
                self.taken.insert(node.clone());
                nodes.push(node);
            } else {
                self.spared.insert(node);
            }
        }
        nodes
    }
}

/// Whether the pod is not ready for a reason that its sidecar may not see, such as an exec probe.
fn is_unready_unnoticed(pod: &CachedPod) -> bool {
    !pod.is_ready && !pod.probes_itself
}
