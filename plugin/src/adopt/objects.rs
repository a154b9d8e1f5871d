//! Classifies every object of the release: it outlives Consul, or the removal of the release may delete it.
//!
//! The chart has its CRDs among its templates, and from 1.2 on those of Gateway API too. Deleting one deletes every
//! resource of its kind in the cluster.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Pod, Service};
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, ListParams, ObjectMeta, Patch};
use kube::core::PartialObjectMeta;
use kube::{Api, ResourceExt};
use lictor_crds::pruning;
use serde_json::json;

use super::Adoption;
use super::agent::each;
use super::switch::patch_params;
use crate::cluster::{Cluster, list};
use crate::output::{counted, some_of};
use crate::{Error, Result};

const DEFINITION: &str = "CustomResourceDefinition";
const HELM_RELEASE: &str = "meta.helm.sh/release-name";
/// The kinds that clients may use without any trace in the cluster.
const RETAINED: [&str; 5] = [DEFINITION, "HTTPRoute", "Ingress", "Route", "Secret"];
/// Kubernetes makes these with the release's labels, and without an owner.
const DERIVED: [&str; 3] = ["Endpoints", "Event", "PersistentVolumeClaim"];

/// A schema or a Secret can take a megabyte, so only the metadata is read.
type Metadata = PartialObjectMeta<DynamicObject>;

#[derive(Default)]
pub(super) struct Objects {
    retained: Vec<(ApiResource, ObjectMeta)>,
    deleted: Vec<(ApiResource, ObjectMeta)>,
}

impl Objects {
    /// `services` are those that lead to Consul, and `all_pods` the cluster's.
    pub(super) async fn read(adoption: &Adoption<'_>, services: &[Service], all_pods: &[Pod]) -> Result<Self> {
        let Adoption { cluster, release, .. } = adoption;
        let read = async |(kind, is_namespaced): (ApiResource, bool)| {
            // Some of the chart's CRDs lack the release's labels.
            let labels = if kind.kind == DEFINITION { String::new() } else { release.selector() };
            let api = api(cluster, &kind, is_namespaced.then_some(&release.namespace));
            Ok((list(&api, ListParams::default().labels(&labels), &kind.plural).await?, kind))
        };

        let is_neighbour =
            |pod: &&Pod| pod.metadata.namespace.as_ref() == Some(&release.namespace) && !release.has(pod.labels());
        let neighbours = String::from_iter(all_pods.iter().filter(is_neighbour).map(|pod| json!(pod.spec).to_string()));

        let is_of_helm = release.servers.annotations().contains_key(HELM_RELEASE);

        let mut objects = Self::default();
        for (listed, kind) in each(kinds(cluster).await?, read).await? {
            for object in
                listed.into_iter().filter(|object| belongs_to(object, &kind.kind, &release.name, &release.namespace))
            {
                // Helm does not delete what a hook or a job has made.
                let is_unmanaged = is_of_helm && !object.annotations().contains_key(HELM_RELEASE);
                let is_retained = is_unmanaged || is_in_use(&kind.kind, &object.name_any(), services, &neighbours);
                let group = if is_retained { &mut objects.retained } else { &mut objects.deleted };
                group.push((kind.clone(), object.metadata));
            }
        }
        Ok(objects)
    }

    pub(super) fn lines(&self) -> Vec<String> {
        let mut lines = Vec::new();

        for (verb, group) in [("Retained", &self.retained), ("Deleted", &self.deleted)] {
            let mut names_by_kind = BTreeMap::<&str, Vec<&str>>::new();
            for (kind, object) in group {
                names_by_kind.entry(&kind.kind).or_default().extend(object.name.as_deref());
            }

            for (kind, names) in names_by_kind {
                let names = if kind == DEFINITION { some_of(names) } else { names.join(", ") };
                lines.push(format!("{verb}: {kind} {names}"));
            }
        }
        lines
    }

    /// A warning for those who change the release before its adoption.
    pub(super) fn unprotected_definitions(&self) -> Option<String> {
        let count = self.unprotected().filter(|(kind, _)| kind.kind == DEFINITION).count();

        (count > 0).then(|| {
            format!(
                "Warning: do not disable connectInject in the release. Helm would delete {}, with all their resources.",
                counted(count, "CRD")
            )
        })
    }

    /// Keeps an upgrade or a sync from deleting what is retained.
    pub(super) async fn protect(&self, cluster: &Cluster) -> Result<()> {
        let annotate = async |(kind, object): &(ApiResource, ObjectMeta)| {
            let name = object.name.as_deref().unwrap_or_default();
            let annotations = pruning::protection(&object.annotations.clone().unwrap_or_default());
            let patch = Patch::Merge(json!({"metadata": {"annotations": annotations}}));

            let patched = api(cluster, kind, object.namespace.as_ref()).patch(name, &patch_params(), &patch).await;
            patched.map_err(Error::during(format!("annotate {} {name}", kind.kind)))
        };
        each(self.unprotected(), annotate).await.map(drop)
    }

    fn unprotected(&self) -> impl Iterator<Item = &(ApiResource, ObjectMeta)> {
        self.retained.iter().filter(|(_, object)| !object.annotations.as_ref().is_some_and(pruning::is_protected))
    }
}

/// Each kind that the cluster stores, and whether it is namespaced.
async fn kinds(cluster: &Cluster) -> Result<Vec<(ApiResource, bool)>> {
    const DISCOVER: &str = "discover the cluster's kinds";
    let client = &cluster.client;
    let groups = client.list_api_groups().await.map_err(Error::during(DISCOVER))?.groups;

    let read = async |version: String| match client.list_api_group_resources(&version).await {
        // An aggregated API that is down, such as that of metrics, has none of the chart's kinds.
        Err(kube::Error::Api(status)) if status.code == 503 => Ok(None),
        read => read.map(Some).map_err(Error::during(DISCOVER)),
    };
    let lists = each(groups.into_iter().filter_map(|group| Some(group.preferred_version?.group_version)), read).await?;
    let core = client.list_core_api_resources("v1").await.map_err(Error::during(DISCOVER))?;

    let mut kinds = Vec::new();
    for list in lists.into_iter().flatten().chain([core]) {
        let (group, version) = list.group_version.split_once('/').unwrap_or(("", &list.group_version));
        for resource in list.resources.iter().filter(|resource| !DERIVED.contains(&resource.kind.as_str())) {
            if ["list", "patch"].iter().all(|verb| resource.verbs.iter().any(|listed| listed == verb)) {
                let kind = GroupVersionKind::gvk(group, version, &resource.kind);
                kinds.push((ApiResource::from_gvk_with_plural(&kind, &resource.name), resource.namespaced));
            }
        }
    }
    Ok(kinds)
}

fn belongs_to(object: &Metadata, kind: &str, release: &str, namespace: &str) -> bool {
    let annotation = |key: &str| object.annotations().get(key).map(String::as_str);
    let label = |key: &str| object.labels().get(key).map(String::as_str);

    match annotation(HELM_RELEASE) {
        _ if !object.owner_references().is_empty() => false,
        Some(owner) => owner == release && annotation("meta.helm.sh/release-namespace") == Some(namespace),
        // Argo CD and Kustomize make no Helm release.
        None => kind != DEFINITION || label("release") == Some(release) || label("component") == Some("crd"),
    }
}

/// `neighbours` has the specs of the namespace's other pods, as JSON.
fn is_in_use(kind: &str, name: &str, services: &[Service], neighbours: &str) -> bool {
    match kind {
        // The imported auth methods review tokens as this ServiceAccount.
        _ if ["-auth-method", "-authmethod", "-authdelegator"].iter().any(|part| name.contains(part)) => true,
        "Service" => services.iter().any(|service| service.name_any() == name),
        "ConfigMap" | "ServiceAccount" => neighbours.contains(&format!("{name:?}")),
        _ => RETAINED.contains(&kind),
    }
}

fn api(cluster: &Cluster, kind: &ApiResource, namespace: Option<&String>) -> Api<Metadata> {
    match namespace {
        Some(namespace) => Api::namespaced_with(cluster.client.clone(), namespace, kind),
        None => Api::all_with(cluster.client.clone(), kind),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn definitions_of_the_release_are_found_with_and_without_helm() {
        let owned_by = |release| json!({"meta.helm.sh/release-name": release, "meta.helm.sh/release-namespace": "ns"});

        for (metadata, is_own) in [
            (json!({"annotations": owned_by("consul")}), true),
            (json!({"labels": {"component": "crd"}}), true),
            (json!({"annotations": owned_by("istio"), "labels": {"component": "crd"}}), false),
            (json!({}), false),
        ] {
            let object = serde_json::from_value(json!({"metadata": metadata})).unwrap();
            assert_eq!(belongs_to(&object, DEFINITION, "consul", "ns"), is_own, "{metadata}");
        }
    }

    #[test]
    fn only_what_clients_may_use_is_retained() {
        for (kind, name, is_retained) in [
            ("Ingress", "consul-ui", true),
            ("ClusterRoleBinding", "consul-authdelegator", true),
            ("ServiceAccount", "consul-client", true),
            ("ServiceAccount", "consul-server", false),
            ("Service", "consul-connect-injector", false),
        ] {
            assert_eq!(is_in_use(kind, name, &[], r#"{"serviceAccountName":"consul-client"}"#), is_retained, "{name}");
        }
    }
}
