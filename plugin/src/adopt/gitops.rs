//! Finds the controller of Flux or Argo CD that would revert a change of an object.

use kube::api::{ApiResource, DynamicObject, ListParams, ObjectMeta};
use kube::{Api, ResourceExt};
use serde_json::Value;

use crate::cluster::{Cluster, list};
use crate::pods::qualified;
use crate::{Error, Result};

/// The groups with whose name Flux labels what it applies, each with its kind.
const FLUX: [(&str, &str); 2] =
    [("helm.toolkit.fluxcd.io", "HelmRelease"), ("kustomize.toolkit.fluxcd.io", "Kustomization")];

pub(super) struct Controller {
    /// Such as `the HelmRelease flux/consul`.
    pub name: String,
    /// The command that stops it; `None` if it changes nothing by itself.
    pub suspend: Option<String>,
}

pub(super) async fn controllers_of(cluster: &Cluster, kind: &str, object: &ObjectMeta) -> Result<Vec<Controller>> {
    let mut controllers = Vec::new();
    let label = |key: String| object.labels.as_ref()?.get(&key);

    for (group, owner_kind) in FLUX {
        let (Some(name), Some(namespace)) = (label(format!("{group}/name")), label(format!("{group}/namespace")))
        else {
            continue;
        };
        let Some(resource) = resource(cluster, group, owner_kind).await? else { continue };

        let owner =
            Api::<DynamicObject>::namespaced_with(cluster.client.clone(), namespace, &resource).get_opt(name).await;
        let Some(owner) = owner.map_err(Error::during(format!("read the {owner_kind} {namespace}/{name}")))? else {
            continue;
        };
        let suspend = format!("flux suspend {} -n {namespace} {name}", owner_kind.to_lowercase());
        controllers.push(Controller {
            name: format!("the {owner_kind} {namespace}/{name}"),
            suspend: Some(suspend).filter(|_| owner.data["spec"]["suspend"] != true),
        });
    }

    // Argo CD marks objects in several ways, but each Application lists its own.
    if let Some(resource) = resource(cluster, "argoproj.io", "Application").await? {
        let applications = Api::<DynamicObject>::all_with(cluster.client.clone(), &resource);
        let is_object = |listed: &Value| {
            listed["kind"] == kind
                && listed["name"].as_str() == object.name.as_deref()
                && listed["namespace"].as_str() == object.namespace.as_deref()
        };

        for application in list(&applications, ListParams::default(), "Argo CD's Applications").await? {
            if application.data["status"]["resources"].as_array().into_iter().flatten().any(is_object) {
                controllers.push(of_argo(&application));
            }
        }
    }

    Ok(controllers)
}

fn of_argo(application: &DynamicObject) -> Controller {
    let automated = &application.data["spec"]["syncPolicy"]["automated"];
    let is_automated = automated.is_object() && automated["enabled"] != false;
    let suspend = format!(
        "argocd app set {} --sync-policy none, also in an ApplicationSet or Application that creates it",
        application.name_any()
    );

    Controller {
        name: format!("the Application {}", qualified(application)),
        suspend: Some(suspend).filter(|_| is_automated),
    }
}

/// `None` if the cluster lacks the kind.
async fn resource(cluster: &Cluster, group: &str, kind: &str) -> Result<Option<ApiResource>> {
    match kube::discovery::group(&cluster.client, group).await {
        Ok(group) => Ok(group.recommended_kind(kind).map(|(resource, _)| resource)),
        Err(kube::Error::Discovery(_)) => Ok(None),
        Err(error) => Err(Error::during(format!("discover the API group {group}"))(error)),
    }
}
