//! Compares the nodes in the catalog with the pods that run.
//!
//! A sidecar of 0.4.0 that times out while it leaves may stay in the catalog, and is then marked failed. The benchmark runs no
//! node GC, so such a node lasts into later phases, where it is no sign of a fault.

use std::collections::BTreeSet;

use anyhow::Context;
use serde_json::Value;

use super::Fleet;
use crate::fleet::servers;

/// The node names of the pods that run.
pub(super) struct RunningNodes(BTreeSet<String>);

impl Fleet {
    pub(super) fn running_nodes(&self) -> RunningNodes {
        let simulated = self.all_pods().into_iter().map(|pod| pod.id);
        RunningNodes(simulated.chain(self.real.iter().map(|pod| pod.id)).map(|pod| pod.node()).collect())
    }
}

impl RunningNodes {
    /// Those that are marked failed now.
    pub(super) fn failed(&self) -> anyhow::Result<BTreeSet<String>> {
        Ok(self.failed_in(&critical_checks()?)?.0)
    }

    /// Whether the servers have yet to mark the node of a stopped pod failed.
    pub(super) fn is_failure_pending(&self) -> anyhow::Result<bool> {
        Ok(self.left_behind()? > self.failed_in(&critical_checks()?)?.1.len())
    }

    /// The number of nodes in the catalog whose pod has stopped.
    pub(super) fn left_behind(&self) -> anyhow::Result<usize> {
        self.left_behind_in(&servers::get("/v1/catalog/nodes")?)
    }

    /// The failed nodes of running pods, and all other failed nodes.
    fn failed_in(&self, critical_checks: &Value) -> anyhow::Result<(BTreeSet<String>, BTreeSet<String>)> {
        let checks = critical_checks.as_array().context("the checks are not a list")?.iter();
        let nodes = checks.filter(|check| check["CheckID"] == "serfHealth").filter_map(|check| check["Node"].as_str());
        Ok(nodes.map(str::to_owned).partition(|node| self.0.contains(node)))
    }

    fn left_behind_in(&self, nodes: &Value) -> anyhow::Result<usize> {
        let nodes = nodes.as_array().context("the nodes are not a list")?.iter();
        let of_pods = nodes.filter(|node| node["Meta"]["pod-uid"].is_string()).filter_map(|node| node["Node"].as_str());
        Ok(of_pods.filter(|node| !self.0.contains(*node)).count())
    }
}

fn critical_checks() -> anyhow::Result<Value> {
    servers::get("/v1/health/state/critical")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn node_of_a_stopped_pod_is_left_behind_and_not_failed() {
        let running = RunningNodes(["silent".into(), "unready".into()].into());
        let checks = json!([
            { "Node": "silent", "CheckID": "serfHealth" },
            { "Node": "unready", "CheckID": "service:web" },
            { "Node": "stopped", "CheckID": "serfHealth" },
        ]);
        assert_eq!(running.failed_in(&checks).unwrap(), (["silent".to_owned()].into(), ["stopped".to_owned()].into()));
        let nodes = json!([
            { "Node": "server-1", "Meta": {} },
            { "Node": "silent", "Meta": { "pod-uid": "1" } },
            { "Node": "stopped", "Meta": { "pod-uid": "2" } },
        ]);
        assert_eq!(running.left_behind_in(&nodes).unwrap(), 1);
    }
}
