//! The record of an unfinished change of a sidecar's image, and how the pod's status shows its progress. Pure.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{ContainerStateTerminated, ContainerStatus, Pod};
use kube::ResourceExt;
use lictor_operator::shared::SIDECAR;
use serde::{Deserialize, Serialize};

use crate::follow::Progress;
use crate::pods;
use crate::sidecar::Sidecar;

/// The pod annotation that holds a [`Change`] as JSON.
pub(super) const ANNOTATION: &str = "lictor.dev/sidecar-upgrade";
/// The kubelet's reasons for a container that waits for something ordinary.
const STARTING: [&str; 2] = ["ContainerCreating", "PodInitializing"];

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Change {
    pub(super) previous_image: String,
    /// The sidecar's container that must go.
    pub(super) container: Option<String>,
    /// The restart count of each container before the change.
    pub(super) restarts: BTreeMap<String, i32>,
    /// Why the previous image is being put back.
    pub(super) failure: Option<String>,
}

impl Change {
    /// The change that begins now.
    pub(super) fn begin(sidecar: &Sidecar) -> Self {
        Self {
            previous_image: sidecar.image().to_owned(),
            container: sidecar.state().and_then(|status| status.container_id.clone()),
            restarts: statuses(&sidecar.pod).map(|status| (status.name.clone(), status.restart_count)).collect(),
            failure: None,
        }
    }

    /// The pod's unfinished change. A copy of a pod has the annotation, but not its image's history.
    pub(super) fn of(sidecar: &Sidecar) -> Option<Self> {
        let (uid, change): (String, Self) = serde_json::from_str(sidecar.pod.annotations().get(ANNOTATION)?).ok()?;
        (Some(uid) == sidecar.pod.uid()).then_some(change)
    }

    pub(super) fn annotation(&self, sidecar: &Sidecar) -> String {
        serde_json::json!([sidecar.pod.uid(), self]).to_string()
    }

    /// The change back to the previous image, from the state of `sidecar`.
    pub(super) fn reverted(&self, sidecar: &Sidecar, failure: String) -> Self {
        // If no new container has been created, the old one may still run, and can stay.
        let container = sidecar.state().filter(|_| self.has_new_container(sidecar));
        let container = container.and_then(|status| status.container_id.clone());
        Self { container, failure: Some(failure), ..self.clone() }
    }

    pub(super) fn has_new_container(&self, sidecar: &Sidecar) -> bool {
        sidecar.state().is_some_and(|status| status.container_id.is_some() && status.container_id != self.container)
    }

    /// Whether the previous container has exited, and the next does not exist yet.
    pub(super) fn is_between_containers(&self, sidecar: &Sidecar) -> bool {
        !self.has_new_container(sidecar) && sidecar.state().and_then(exit_of).is_some()
    }

    pub(super) fn progress(&self, sidecar: &Sidecar) -> Progress {
        let Some(status) = sidecar.state() else { return Progress::Waiting("the pod has no status".into()) };
        let is_new = self.has_new_container(sidecar);

        // On the way back, the status still shows the failure for a while, and there is nothing else to try.
        if self.failure.is_none() {
            let has_restarted_again = status.restart_count > self.restarts.get(SIDECAR).copied().unwrap_or(0) + 1;
            let previous_run = status.last_state.as_ref().and_then(|state| state.terminated.as_ref());
            let failed_run =
                previous_run.filter(|run| has_restarted_again || (is_new && run.container_id == status.container_id));

            if let Some(failure) = exit_of(status).filter(|_| is_new).or(failed_run).map(describe_exit) {
                return Progress::Failed(failure);
            }
            if let Some(failure) = waiting_failure(status) {
                return Progress::Failed(failure);
            }
        }

        match (is_new, status.ready, pods::is_ready(&sidecar.pod)) {
            (false, ..) => Progress::Waiting("the sidecar is draining".into()),
            (true, false, _) => Progress::Waiting("the sidecar is starting".into()),
            (true, true, false) => Progress::Waiting("the pod is not ready".into()),
            (true, true, true) => Progress::Done("the pod is ready".into()),
        }
    }

    /// The application's containers that have restarted since the change began.
    pub(super) fn restarted_applications(&self, pod: &Pod) -> Vec<String> {
        let has_restarted = |status: &&ContainerStatus| {
            status.name != SIDECAR
                && self.restarts.get(&status.name).is_some_and(|before| status.restart_count > *before)
        };
        statuses(pod).filter(has_restarted).map(|status| status.name.clone()).collect()
    }
}

pub(super) fn exit_of(status: &ContainerStatus) -> Option<&ContainerStateTerminated> {
    status.state.as_ref()?.terminated.as_ref()
}

pub(super) fn describe_exit(exit: &ContainerStateTerminated) -> String {
    // Without a message of its own, the container's is the end of its log.
    let lines = || exit.message.iter().flat_map(|message| message.lines()).filter(|line| !line.trim().is_empty());
    let cause = lines().rfind(|line| line.to_lowercase().contains("error")).or_else(|| lines().next_back());
    format!(
        "it exited with code {}{}",
        exit.exit_code,
        cause.map(|line| format!(": {}", line.trim())).unwrap_or_default()
    )
}

/// Why a container cannot be created, such as a failed pull.
pub(super) fn waiting_failure(status: &ContainerStatus) -> Option<String> {
    let waiting = status.state.as_ref()?.waiting.as_ref()?;
    let reason = waiting.reason.as_deref().filter(|reason| !STARTING.contains(reason))?;
    Some(format!("{reason}: {}", waiting.message.as_deref().unwrap_or_default()))
}

fn statuses(pod: &Pod) -> impl Iterator<Item = &ContainerStatus> {
    pod.status
        .iter()
        .flat_map(|status| status.init_container_statuses.iter().chain(&status.container_statuses).flatten())
}
