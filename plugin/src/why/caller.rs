//! The first step: the calling pod and its sidecar.

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::Pod;
use kube::api::ListParams;
use kube::core::Selector;
use kube::{Api, ResourceExt};
use serde_json::json;

use super::{Step, certificate};
use crate::checks::Check;
use crate::cluster::{Cluster, list};
use crate::sidecar::{Sidecar, UNFINISHED, workload};
use crate::{Error, Result};

const STEP: &str = "pod";

/// Finds the pod, and stops unless its sidecar has started.
pub(super) async fn find(cluster: &Cluster, name: &str) -> Step<Sidecar> {
    let pod = match name.split_once('/').unwrap_or(("pod", name)) {
        ("pod" | "pods" | "po", name) => {
            let pod = Api::<Pod>::namespaced(cluster.client.clone(), cluster.namespace()).get(name).await;
            pod.map_err(Error::during(format!("read pod {}/{name}", cluster.namespace())))?
        }
        ("deployment" | "deployments" | "deploy" | "deployment.apps", name) => pod_of_deployment(cluster, name).await?,
        _ => return Err(Error::new(format!("{name:?} is neither a pod's name nor deployment/NAME")).into()),
    };
    let Some(sidecar) = Sidecar::of(pod.clone()) else {
        let message =
            format!("{} has no sidecar, so its calls are plain text, which transparent pods reject", pod.name_any());
        return Err(
            annotate(Check::failed(STEP, message, "request a sidecar"), &pod, "lictor.dev/inject", "true").into()
        );
    };
    if let Some(phase @ ("Succeeded" | "Failed")) = pod.status.as_ref().and_then(|status| status.phase.as_deref()) {
        return Err(Error::new(format!("pod {sidecar} has ended: its phase is {phase}")).into());
    }
    if !sidecar.has_started() {
        let message =
            format!("the sidecar of {sidecar} has not started{}", certificate::reason(cluster, &sidecar).await);
        let fix = "read the pod's Events and the sidecar's log";
        return Err(Check::failed(STEP, message, fix).with_command(sidecar.logs_command()).into());
    }
    Ok(sidecar)
}

pub(super) fn describe(caller: &Sidecar) -> Check {
    let mode = if caller.redirect().is_some() { "in transparent mode" } else { "with explicit upstreams" };
    Check::ok(STEP, format!("{caller} calls as {}, {mode}", caller.service()))
}

/// Completes a fix that consists of an annotation on `pod`, with the fragment of its manifest and a command.
pub(super) fn annotate(check: Check, pod: &Pod, key: &str, value: &str) -> Check {
    let of_pod = json!({ "metadata": { "annotations": { key: value } } });
    let fix = |how: &str| check.fix.as_ref().map(|fix| format!("{fix}; {how}"));
    match workload(pod) {
        Some(workload) => {
            let (namespace, patch) = (pod.namespace().unwrap_or_default(), json!({ "spec": { "template": of_pod } }));
            Check { fix: fix(&format!("add the lines below to {workload}, or run")), ..check.clone() }
                .with_command(format!("kubectl -n {namespace} patch {workload} --type merge -p '{patch}'"))
                .with_manifest(&patch)
        }
        None => Check { fix: fix("recreate the pod with the lines below"), ..check.clone() }.with_manifest(&of_pod),
    }
}

/// The newest pod, which has the current template.
async fn pod_of_deployment(cluster: &Cluster, name: &str) -> Result<Pod> {
    let (namespace, client) = (cluster.namespace(), &cluster.client);
    let deployment = Api::<Deployment>::namespaced(client.clone(), namespace).get(name).await;
    let deployment = deployment.map_err(Error::during(format!("read Deployment {namespace}/{name}")))?;
    let selector = Selector::try_from(deployment.spec.unwrap_or_default().selector);
    let params = ListParams::default().labels_from(&selector.map_err(Error::during("read its selector"))?);
    let pods = list(&Api::<Pod>::namespaced(client.clone(), namespace), params.fields(UNFINISHED), "pods").await?;
    let newest =
        pods.into_iter().max_by_key(|pod| (pod.metadata.deletion_timestamp.is_none(), pod.creation_timestamp()));
    newest.ok_or_else(|| {
        Error::new(format!(
            "Deployment {namespace}/{name} has no pod; if the webhook refuses them, see \
             'kubectl -n {namespace} get events --field-selector reason=FailedCreate'"
        ))
    })
}
