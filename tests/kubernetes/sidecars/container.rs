//! The sidecar container of one pod: its status, and signals to its process.

use serde_json::Value;

use crate::{
    harness::{Harness, Outcome, Pod},
    seconds,
};

/// A sidecar as it was when it was read.
pub(crate) struct SidecarContainer {
    pub(crate) pod: Pod,
    pub(crate) image: String,
    namespace: String,
    status: Value,
}

impl SidecarContainer {
    pub(crate) fn of(pod: &Value) -> Outcome<Self> {
        let named = |list: &Value| {
            let mut containers = list.as_array().into_iter().flatten();
            containers.find(|container| container["name"] == "lictor-sidecar").cloned().ok_or("the pod has no sidecar")
        };

        Ok(Self {
            pod: Pod::read(pod)?,
            image: named(&pod["spec"]["initContainers"])?["image"].as_str().unwrap_or_default().to_owned(),
            namespace: pod["metadata"]["namespace"].as_str().unwrap_or_default().to_owned(),
            status: named(&pod["status"]["initContainerStatuses"])?,
        })
    }

    pub(crate) fn read(harness: &Harness, namespace: &str, pod: &str) -> Outcome<Self> {
        Self::of(&harness.kubectl_json(&["get", "pod", "-n", namespace, pod])?)
    }

    pub(crate) fn id(&self) -> &str {
        self.status["containerID"].as_str().unwrap_or_default().trim_start_matches("containerd://")
    }

    pub(crate) fn image_id(&self) -> &str {
        self.status["imageID"].as_str().unwrap_or_default()
    }

    pub(crate) fn signal(&self, harness: &Harness, signal: &str) -> Outcome {
        harness.containerd(&self.pod.node, &["tasks", "kill", "--signal", signal, self.id()]).map(drop)
    }

    /// Waits until another sidecar is ready in the pod. Fails if the application has restarted by then.
    pub(crate) fn wait_for_successor(&self, harness: &Harness) -> Outcome<Self> {
        let successor = harness.eventually(&format!("the next sidecar of {}", self.pod.name), seconds(120), || {
            let current = Self::read(harness, &self.namespace, &self.pod.name)?;
            let is_ready = current.id() != self.id() && current.status["ready"] == true;
            if is_ready { Ok(current) } else { Err(current.status.to_string()) }
        })?;

        if successor.pod.container != self.pod.container {
            return Err(format!("the application of {} has restarted", self.pod.name));
        }
        Ok(successor)
    }

    /// Runs `step` while the pod reaches no server.
    pub(crate) fn without_servers<T>(&self, harness: &Harness, step: impl FnOnce() -> Outcome<T>) -> Outcome<T> {
        const BLOCK: &str = "add table inet outage; add chain inet outage output { type filter hook output priority 0; }; \
                             add rule inet outage output tcp dport 8300 reject with tcp reset";
        let process = harness.process(&self.pod)?;

        harness.run_in_pod(&process, seconds(20), &["nft", BLOCK])?;
        let result = step();
        let unblocked = harness.run_in_pod(&process, seconds(20), &["nft", "delete table inet outage"]);
        result.and_then(|value| unblocked.map(|_| value))
    }
}
