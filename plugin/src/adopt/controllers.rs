//! The release's own controllers, which must not run beside Lictor: its injector, and catalog sync.
//!
//! Without Consul the injector fails, and its webhook would then reject every new pod in the cluster.

use std::collections::BTreeMap;

use k8s_openapi::api::admissionregistration::v1::{MutatingWebhookConfiguration, ValidatingWebhookConfiguration};
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{ApiResource, DynamicObject, ListParams, Patch};
use kube::{Api, ResourceExt};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::plan::Findings;
use super::switch::patch_params;
use super::{Adoption, release};
use crate::cluster::list;
use crate::output::some_of;
use crate::{Error, Result, pods};

pub(super) const SYNC: &str = "sync-catalog";
const INJECTOR: &str = "connect-injector";
/// The components that are stopped. Charts before 1.0 have a controller of their own for config entries.
const STOPPED: [&str; 3] = [INJECTOR, "controller", SYNC];
/// It needs no Consul.
const UNAFFECTED: &str = "webhook-cert-manager";
const INJECTED_ANNOTATION: &str = "consul.hashicorp.com/connect-inject-status";
/// A match condition that is never met. An upgrade of the release leaves it, but would restore a changed field.
const CONDITION: &str = "lictor.dev/adopted";

/// A Deployment before it was stopped.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Original {
    replicas: i32,
    was_ready: bool,
}

pub(super) async fn deployments(adoption: &Adoption<'_>) -> Result<Vec<Deployment>> {
    list(&api(adoption), ListParams::default().labels(&adoption.release.selector()), "Deployments").await
}

pub(super) fn component(deployment: &Deployment) -> &str {
    deployment.spec.as_ref().and_then(|spec| release::component(&spec.template)).unwrap_or_default()
}

pub(super) fn replicas(deployment: &Deployment) -> i32 {
    deployment.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or(1)
}

/// `all_pods` are the cluster's.
pub(super) fn review(deployments: &[Deployment], all_pods: &[Pod], findings: &mut Findings) {
    let has_sidecar = |pod: &&Pod| {
        let has_finished =
            matches!(pod.status.as_ref().and_then(|status| status.phase.as_deref()), Some("Succeeded" | "Failed"));
        pod.annotations().contains_key(INJECTED_ANNOTATION) && !has_finished
    };
    let injected = some_of(all_pods.iter().filter(has_sidecar).map(pods::qualified));

    for deployment in deployments {
        let name = deployment.name_any();
        match component(deployment) {
            SYNC | UNAFFECTED => continue,
            INJECTOR if !injected.is_empty() => findings.obstacles.insert(format!(
                "pods have a sidecar of {name} ({injected}): follow \"Replace consul-k8s\" in the manual instead"
            )),
            stopped if STOPPED.contains(&stopped) => findings.differences.insert(format!(
                "{name} stops: no pod gets Consul's sidecar, and it applies no resource of consul.hashicorp.com"
            )),
            _ => findings.differences.insert(format!("{name} needs Consul, and stops working")),
        };
    }
}

pub(super) fn originals(deployments: &[Deployment]) -> BTreeMap<String, Original> {
    let stopped = deployments.iter().filter(|deployment| STOPPED.contains(&component(deployment)));
    let original =
        |deployment: &Deployment| Original { replicas: replicas(deployment), was_ready: is_ready(deployment) };

    stopped.map(|deployment| (deployment.name_any(), original(deployment))).collect()
}

pub(super) async fn stop(adoption: &Adoption<'_>, originals: &BTreeMap<String, Original>) -> Result<()> {
    patch_webhooks(adoption, json!({"name": CONDITION, "expression": "false"})).await?;

    for name in originals.keys() {
        scale(adoption, name, 0).await?;
    }
    Ok(())
}

pub(super) async fn resume(adoption: &Adoption<'_>, originals: &BTreeMap<String, Original>) -> Result<()> {
    for (name, original) in originals {
        scale(adoption, name, original.replicas).await?;
    }

    // A webhook without its pods rejects requests.
    let are_ready = async || {
        let is_awaited =
            |deployment: &Deployment| originals.get(&deployment.name_any()).is_some_and(|original| original.was_ready);
        match deployments(adoption).await?.iter().find(|deployment| is_awaited(deployment) && !is_ready(deployment)) {
            Some(deployment) => Err(Error::new(format!("Deployment {} is not ready", deployment.name_any()))),
            None => Ok(()),
        }
    };
    adoption.until("the release's controllers", are_ready).await?;

    patch_webhooks(adoption, json!({"name": CONDITION, "$patch": "delete"})).await
}

async fn scale(adoption: &Adoption<'_>, name: &str, replicas: i32) -> Result<()> {
    let patched =
        api(adoption).patch(name, &patch_params(), &Patch::Merge(json!({"spec": {"replicas": replicas}}))).await;

    match patched.map_err(Error::during(format!("scale Deployment {name}"))) {
        // An upgrade of the release has removed it.
        Err(error) if error.is_not_found() => Ok(()),
        scaled => scaled.map(drop),
    }
}

async fn patch_webhooks(adoption: &Adoption<'_>, condition: Value) -> Result<()> {
    let Adoption { cluster, release, .. } = adoption;
    let kinds = [
        ApiResource::erase::<MutatingWebhookConfiguration>(&()),
        ApiResource::erase::<ValidatingWebhookConfiguration>(&()),
    ];

    for kind in kinds {
        let api = Api::<DynamicObject>::all_with(cluster.client.clone(), &kind);
        for object in list(&api, ListParams::default().labels(&release.selector()), &kind.plural).await? {
            // A release in another namespace may have the same name.
            let is_own = |webhook: &&Value| webhook["clientConfig"]["service"]["namespace"] == release.namespace;
            let own = object.data["webhooks"].as_array().into_iter().flatten().filter(is_own);
            let webhooks =
                Vec::from_iter(own.map(|webhook| json!({"name": webhook["name"], "matchConditions": [condition]})));
            // Kubernetes cannot delete from a list that is absent.
            let is_absent = condition["expression"].is_null() && !object.data.to_string().contains(CONDITION);
            if webhooks.is_empty() || is_absent {
                continue;
            }

            let name = object.name_any();
            let patched = api.patch(&name, &patch_params(), &Patch::Strategic(json!({"webhooks": webhooks}))).await;
            patched.map_err(Error::during(format!("patch {} {name}", kind.kind)))?;
        }
    }
    Ok(())
}

fn is_ready(deployment: &Deployment) -> bool {
    deployment.status.as_ref().and_then(|status| status.ready_replicas) > Some(0)
}

fn api(adoption: &Adoption<'_>) -> Api<Deployment> {
    Api::namespaced(adoption.cluster.client.clone(), &adoption.release.namespace)
}

#[cfg(test)]
mod tests {
    use serde_json::from_value;

    use super::*;

    #[test]
    fn injector_is_an_obstacle_only_while_a_pod_has_its_sidecar() {
        let injector = json!({"spec": {"selector": {}, "template": {"metadata": {"labels": {"component": INJECTOR}}}}});

        for (phase, obstacles) in [("Running", 1), ("Succeeded", 0)] {
            let pod =
                json!({"metadata": {"annotations": {INJECTED_ANNOTATION: "injected"}}, "status": {"phase": phase}});
            let mut findings = Findings::default();
            review(&[from_value(injector.clone()).unwrap()], &[from_value(pod).unwrap()], &mut findings);

            assert_eq!([findings.obstacles.len(), findings.differences.len()], [obstacles, 1 - obstacles]);
        }
    }
}
