//! The first step: the calling pod and its sidecar.

use std::sync::Arc;

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{Namespace, Pod};
use kube::api::ListParams;
use kube::core::Selector;
use kube::{Api, ResourceExt};
use lictor_operator::admission::CachedNamespace;
use lictor_operator::shared::holder_of;
use serde_json::json;

use super::Step;
use super::observed::{Observed, unready_reason};
use crate::checks::Check;
use crate::cluster::{Cluster, list};
use crate::naming::Scope;
use crate::sidecar::{Sidecar, UNFINISHED, workload};
use crate::{Error, Result, pods};

const STEP: &str = "pod";
const OTHER_USER: &str = "run the application as another user: set securityContext.runAsUser, or the image's USER";

/// Finds the pod, which must not have ended.
pub(super) async fn find(cluster: &Cluster, name: &str) -> Step<Pod> {
    let pod = match name.split_once('/').unwrap_or(("pod", name)) {
        ("pod" | "pods" | "po", name) => {
            let pod = Api::<Pod>::namespaced(cluster.client.clone(), cluster.namespace()).get(name).await;
            pod.map_err(Error::during(format!("read pod {}/{name}", cluster.namespace())))?
        }
        ("deployment" | "deployments" | "deploy" | "deployment.apps", name) => pod_of_deployment(cluster, name).await?,
        _ => {
            return Err(
                Error::new(format!("{name:?} is none of a pod's name, deployment/NAME and gateway/NAME")).into()
            );
        }
    };
    if let Some(phase @ ("Succeeded" | "Failed")) = pod.status.as_ref().and_then(|status| status.phase.as_deref()) {
        return Err(Error::new(format!("pod {} has ended: its phase is {phase}", pods::qualified(&pod))).into());
    }
    Ok(pod)
}

pub(super) async fn require_started(cluster: &Cluster, sidecar: &Sidecar) -> Step<()> {
    if sidecar.has_started() {
        return Ok(());
    }
    let message = format!("the sidecar of {sidecar} has not started{}", unready_reason(cluster, sidecar).await);
    let fix = "read the pod's Events and the sidecar's log";
    Err(Check::failed(STEP, message, fix).with_command(sidecar.logs_command()).into())
}

pub(super) fn describe(caller: &Sidecar, scope: Scope<'_>) -> Check {
    let mode = if caller.redirect().is_some() { "in transparent mode" } else { "with explicit upstreams" };
    Check::ok(STEP, format!("{caller} calls as {}, {mode}", scope.short(caller.service())))
}

pub(super) async fn without_sidecar(cluster: &Cluster, pod: &Pod) -> Check {
    let message = format!("{} has no sidecar, so its calls are plain text", pods::qualified(pod));
    let namespace = pod.namespace().unwrap_or_default();

    // There, admission would reject a pod with the annotation.
    if is_member(cluster, &namespace).await == Some(false) {
        let check = Check::warning(STEP, message, "for mTLS, add its namespace to the mesh; this shows how");
        return check.with_command(format!("kubectl lictor doctor -n {namespace}"));
    }

    annotate(Check::warning(STEP, message, "for mTLS, request a sidecar"), pod, "lictor.dev/inject", "true")
}

/// Whether a datacenter takes the pods of `namespace`. `None` if the user cannot read that.
async fn is_member(cluster: &Cluster, namespace: &str) -> Option<bool> {
    let namespace = Api::<Namespace>::all(cluster.client.clone()).get(namespace).await.ok()?;

    let datacenters = cluster.datacenter_resources(None).await.ok()?;
    let datacenters: Vec<_> = datacenters.into_iter().map(Arc::new).collect();

    Some(holder_of(&CachedNamespace::from(&namespace), &datacenters).is_some())
}

/// Stops if the application runs as the sidecar's user, which the redirection exempts.
pub(super) fn check_user(Observed { sidecar, listeners, .. }: &Observed) -> Step<()> {
    let Some(uid) = sidecar.redirect().map(|rules| rules.proxy_uid) else { return Ok(()) };
    let container = pods::users(&sidecar.pod).find(|(_, user)| *user == Some(uid.into()));
    // Where the runtime does not report an image's user, the owner of the application's socket shows it.
    let is_main_port = |port: u16| sidecar.services().any(|(_, main)| main == port);
    let subject = match container {
        Some((name, _)) => format!("container {name}"),
        None if listeners.iter().flatten().any(|it| it.uid == uid && is_main_port(it.address.port())) => {
            "the application".to_owned()
        }
        None => return Ok(()),
    };
    let message = format!("{subject} runs as the sidecar's user {uid}, so its calls bypass the redirection");
    Err(Check::failed(STEP, message, OTHER_USER).into())
}

/// The finding for a transparent pod whose call arrived in plain text, unless its users are known to be redirected.
pub(super) fn bypassed(step: &'static str, caller: &Sidecar, evidence: &str) -> Option<Check> {
    let uid = caller.redirect()?.proxy_uid;
    let (container, _) = pods::users(&caller.pod).find(|(_, user)| user.is_none())?;
    let message = format!(
        "{evidence}\nthat call bypassed the redirection, as all do if the image of container {container} has the \
         sidecar's user {uid} or an excluded one"
    );
    Some(Check::failed(step, message, OTHER_USER))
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
