//! The CRDs that a change of Consul's release would delete, with every resource of their kinds in the cluster.
//!
//! The chart has them among its templates, and from 1.2 on those of Gateway API too, which other controllers use.

use std::collections::BTreeMap;

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::api::ListParams;
use kube::core::PartialObjectMeta;
use kube::{Api, ResourceExt};
use lictor_crds::pruning;

use super::Adoption;
use crate::Result;
use crate::cluster::list;

/// A schema can take a megabyte, so only the metadata is read.
type Definition = PartialObjectMeta<CustomResourceDefinition>;

/// Names the command that protects the release's CRDs, unless all are protected.
pub(super) async fn obstacle(adoption: &Adoption<'_>) -> Result<Option<String>> {
    let api = Api::<Definition>::all(adoption.cluster.client.clone());
    let definitions = list(&api, ListParams::default(), "CustomResourceDefinitions").await?;

    Ok(advice(&definitions, &adoption.release.name, &adoption.release.namespace))
}

fn advice(definitions: &[Definition], release: &str, namespace: &str) -> Option<String> {
    // Most need the same annotations, but each keeps its own options.
    let mut names_by_annotations = BTreeMap::<_, Vec<String>>::new();
    for definition in definitions.iter().filter(|definition| may_belong_to(definition, release, namespace)) {
        if !pruning::is_protected(definition.annotations()) {
            let annotations = pruning::protection(definition.annotations());
            names_by_annotations.entry(annotations).or_default().push(definition.name_any());
        }
    }
    if names_by_annotations.is_empty() {
        return None;
    }

    let mut commands = Vec::new();
    for (annotations, names) in names_by_annotations {
        let annotations = annotations.iter().map(|(key, value)| format!("'{key}={}'", value.replace('\'', "")));
        let arguments = Vec::from_iter(names.into_iter().chain(annotations)).join(" ");
        commands.push(format!("kubectl annotate --overwrite crd {arguments}"));
    }

    Some(format!(
        "a change of the release can delete its CRDs, and all their resources in the cluster; this protects \
         them, except from 'helm uninstall': {}",
        commands.join(" && ")
    ))
}

fn may_belong_to(definition: &Definition, release: &str, namespace: &str) -> bool {
    let annotation = |key: &str| definition.annotations().get(key).map(String::as_str);
    let label = |key: &str| definition.labels().get(key).map(String::as_str);

    match annotation("meta.helm.sh/release-name") {
        Some(owner) => owner == release && annotation("meta.helm.sh/release-namespace") == Some(namespace),
        // Argo CD and Kustomize make no Helm release, and some of the chart's CRDs have only the second label.
        None => label("chart") == Some("consul-helm") || label("component") == Some("crd"),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn unprotected_definitions_of_the_release_are_named() {
        let owned_by = |release| json!({"meta.helm.sh/release-name": release, "meta.helm.sh/release-namespace": "ns"});
        let definitions = json!([
            {"metadata": {"name": "by-helm", "annotations": owned_by("consul")}},
            {"metadata": {"name": "by-argo", "labels": {"component": "crd"}}},
            {"metadata": {"name": "foreign", "annotations": owned_by("istio"), "labels": {"component": "crd"}}},
            {"metadata": {"name": "plain"}},
        ]);
        let mut definitions: Vec<Definition> = from_value(definitions).unwrap();

        let command = advice(&definitions, "consul", "ns").unwrap();
        assert!(command.contains(" crd by-helm by-argo '"), "{command}");
        assert!(command.contains("'helm.sh/resource-policy=keep'"), "{command}");

        for definition in &mut definitions[..2] {
            definition.annotations_mut().extend(pruning::protection(&BTreeMap::new()));
        }
        assert_eq!(advice(&definitions, "consul", "ns"), None);
    }
}
