//! Proves that a pod's node can pull and run an image, and that its release can read the sidecar's saved state.
//!
//! It runs a pod of its own. An ephemeral container would stay in the application's pod, and retry a failed pull forever.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Container, Pod, PodSecurityContext, PodSpec};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kube::api::{DeleteParams, ObjectMeta, PostParams};
use kube::{Api, Resource, ResourceExt};
use tokio::time::{Instant, sleep};

use super::change::{describe_exit, exit_of, waiting_failure};
use super::{POLL_INTERVAL, Upgrade};
use crate::follow::Progress;
use crate::sidecar::Sidecar;
use crate::{Error, Result};

const NAME: &str = "lictor-image-check";

/// What the result of a check depends on.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Subject {
    node: String,
    namespace: String,
    image: String,
    pull_secrets: Vec<String>,
    state_version: u32,
}

impl Upgrade<'_> {
    pub(super) async fn check_image(&mut self, sidecar: &Sidecar, image: &str, state_version: u32) -> Result<()> {
        let spec = sidecar.pod.spec.clone().unwrap_or_default();
        let node = spec.node_name.unwrap_or_default();
        let subject = Subject {
            node: node.clone(),
            namespace: sidecar.namespace().to_owned(),
            image: image.to_owned(),
            pull_secrets: spec.image_pull_secrets.into_iter().flatten().map(|secret| secret.name).collect(),
            state_version,
        };
        if self.flags.skip_image_check || self.checked.contains(&subject) {
            return Ok(());
        }

        self.note(&format!("  checking the image on node {node}"));
        let pods = self.pods(sidecar);
        let deadline_seconds =
            i64::try_from(self.flags.timeout.as_secs()).unwrap_or(i64::MAX).clamp(1, i32::MAX.into());
        let name = create(&pods, manifest(sidecar, image, state_version, deadline_seconds)).await?;

        let result = self.until_checked(&pods, &name).await;
        if let Err(error) = pods.delete(&name, &DeleteParams::default()).await {
            self.note(&format!("  warning: {}", Error::during(format!("delete pod {name}"))(error)));
        }
        result.map_err(|cause| Error::new(format!("the check of {image} on node {node} failed: {cause}")))?;

        self.checked.insert(subject);
        Ok(())
    }

    async fn until_checked(&self, pods: &Api<Pod>, name: &str) -> Result<(), String> {
        let deadline = Instant::now() + self.flags.timeout;
        loop {
            let state = match pods.get(name).await.map_err(Error::during(format!("read pod {name}"))) {
                Ok(pod) => match progress(&pod) {
                    Progress::Done(_) => return Ok(()),
                    Progress::Failed(cause) => return Err(cause),
                    Progress::Waiting(state) => state,
                },
                Err(error) if error.is_not_found() || error.is_forbidden() => return Err(error.to_string()),
                Err(error) => error.to_string(),
            };

            if Instant::now() >= deadline {
                return Err(format!("timed out: {state}; raise --timeout"));
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Returns the pod's name.
async fn create(pods: &Api<Pod>, pod: Pod) -> Result<String> {
    let create = async |pod: &Pod| {
        let created = pods.create(&PostParams::default(), pod).await;
        created.map(|pod| pod.name_any()).map_err(Error::during("create the pod that checks the image"))
    };

    // Without requests it fits on a full node. A LimitRange may insist on those of the sidecar.
    let mut small = pod.clone();
    for container in small.spec.iter_mut().flat_map(|spec| &mut spec.containers) {
        let none = ["cpu", "memory"].map(|resource| (resource.to_owned(), Quantity("0".into())));
        container.resources.get_or_insert_default().requests = Some(none.into());
    }

    match create(&small).await {
        Err(error) if error.is_forbidden() => create(&pod).await,
        result => result,
    }
    .map_err(|error| error.with_fix("allow that pod, or pass --skip-image-check"))
}

/// A pod that pulls and runs the image as the sidecar's pod would.
pub(super) fn manifest(sidecar: &Sidecar, image: &str, state_version: u32, deadline_seconds: i64) -> Pod {
    let original = sidecar.pod.spec.clone().unwrap_or_default();
    let Container { command, image_pull_policy, resources, security_context, .. } = sidecar.container.clone();

    let container = Container {
        name: NAME.to_owned(),
        image: Some(image.to_owned()),
        args: Some(vec!["sidecar".into(), "can-resume".into(), format!("-state-version={state_version}")]),
        termination_message_policy: Some("FallbackToLogsOnError".to_owned()),
        command,
        image_pull_policy,
        resources,
        security_context,
        ..Container::default()
    };
    let spec = PodSpec {
        containers: vec![container],
        restart_policy: Some("Never".to_owned()),
        active_deadline_seconds: Some(deadline_seconds),
        automount_service_account_token: Some(false),
        node_name: original.node_name,
        service_account_name: original.service_account_name,
        image_pull_secrets: original.image_pull_secrets,
        runtime_class_name: original.runtime_class_name,
        tolerations: original.tolerations,
        security_context: original.security_context.map(|context| PodSecurityContext { sysctls: None, ..context }),
        ..PodSpec::default()
    };

    let metadata = ObjectMeta {
        generate_name: Some(format!("{NAME}-")),
        labels: Some(BTreeMap::from([("app.kubernetes.io/name".to_owned(), NAME.to_owned())])),
        annotations: Some(BTreeMap::from([("lictor.dev/inject".to_owned(), "false".to_owned())])),
        // If this process is killed, the pod is deleted with its owner.
        owner_references: sidecar.pod.owner_ref(&()).map(|owner| vec![owner]),
        ..ObjectMeta::default()
    };
    Pod { metadata, spec: Some(spec), status: None }
}

pub(super) fn progress(pod: &Pod) -> Progress {
    let status = pod.status.clone().unwrap_or_default();
    let container = status.container_statuses.iter().flatten().find(|container| container.name == NAME);

    match (container.and_then(exit_of), container.and_then(waiting_failure)) {
        (Some(exit), _) if exit.exit_code == 0 => Progress::Done(String::new()),
        // The kubelet has rejected or ended the pod.
        _ if status.reason.is_some() && status.phase.as_deref() == Some("Failed") => {
            Progress::Failed([status.reason, status.message].map(Option::unwrap_or_default).join(": "))
        }
        (Some(exit), _) => Progress::Failed(format!("{}; it must be Lictor 0.6.0 or later", describe_exit(exit))),
        (None, Some(failure)) => Progress::Failed(failure),
        (None, None) => Progress::Waiting("its pod has not started".into()),
    }
}
