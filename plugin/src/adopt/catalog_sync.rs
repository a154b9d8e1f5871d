//! Hands what the chart's catalog sync has made to Lictor's, which changes only what has its marks.

use std::collections::BTreeSet;

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::Service;
use kube::api::{ListParams, Patch};
use kube::{Api, ResourceExt};
use lictor_operator::shared::{MIRROR_NAME, MIRROR_OWNER, SYNC_MARKER};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::contents::{Contents, Instance};
use super::plan::Findings;
use super::switch::patch_params;
use super::{Adoption, controllers, nodes};
use crate::cluster::list;
use crate::datacenter::Datacenter;
use crate::output::some_of;
use crate::servers::{Servers, failed};
use crate::{Error, Result};

const DEFAULT_NODE: &str = "k8s-sync";
/// The instances of one transaction. Each can have 32 kB of metadata.
const BATCH: usize = 12;

/// What the chart's sync does. Both directions are off without one.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct CatalogSync {
    /// The node of the instances that it registers.
    node: Option<String>,
    /// How the names of the Services begin that it creates in the release's namespace.
    prefix: Option<String>,
    has_ingresses: bool,
}

impl CatalogSync {
    pub(super) fn find(deployments: &[Deployment]) -> Self {
        let sync = deployments.iter().find(|deployment| controllers::component(deployment) == controllers::SYNC);
        let container = sync.and_then(|sync| sync.spec.as_ref()?.template.spec.as_ref()?.containers.first());

        container
            .and_then(|container| container.command.as_ref())
            .map(|command| Self::from_command(&command.join(" ")))
            .unwrap_or_default()
    }

    fn from_command(command: &str) -> Self {
        let flag =
            |start: &str| Some(command.split_whitespace().find_map(|word| word.strip_prefix(start))?.trim_matches('"'));

        Self {
            node: (flag("-to-consul=") != Some("false"))
                .then(|| flag("-consul-node-name=").unwrap_or(DEFAULT_NODE).into()),
            prefix: (flag("-to-k8s=") != Some("false"))
                .then(|| flag("-k8s-service-prefix=").unwrap_or_default().into()),
            has_ingresses: flag("-enable-ingress=") == Some("true"),
        }
    }

    pub(super) fn review(&self, datacenter: &Datacenter, consul: &Contents, findings: &mut Findings) {
        let Datacenter { spec, names, .. } = datacenter;
        let fix = "convert all of the release's values";

        if let Some(node) = &self.node {
            if spec.sync_to_catalog().is_none_or(|settings| settings.node_name != *node) {
                findings
                    .obstacles
                    .insert(format!("the release syncs to the node {node}, and spec.sync.toCatalog does not: {fix}"));
            }
            findings.differences.insert(format!(
                "the instances on {node} get new IDs and metadata from Lictor's catalog sync, and no named ports"
            ));

            let service_names = |is_own: bool| {
                let instances = consul.instances.iter().filter(|instance| self.has_made(instance) == is_own);
                BTreeSet::from_iter(instances.map(|instance| instance.service.to_ascii_lowercase()))
            };
            let shared = some_of(service_names(true).intersection(&service_names(false)));
            if !shared.is_empty() {
                findings.obstacles.insert(format!(
                    "Lictor would remove the synced instances of {shared}, because others have the same name: rename either"
                ));
            }
        }

        if let Some(prefix) = &self.prefix {
            let is_alike = spec.sync_to_kubernetes().is_some_and(|settings| {
                settings.prefix == *prefix
                    && settings.namespace.as_ref().is_none_or(|target| *target == names.namespace)
            });
            if !is_alike {
                findings
                    .obstacles
                    .insert(format!("the release syncs to Services that spec.sync.toKubernetes does not: {fix}"));
            }
        }

        if self.has_ingresses {
            findings.differences.insert("synced services lose the addresses of their Ingresses".into());
        }
    }

    pub(super) fn has_made(&self, instance: &Instance) -> bool {
        instance.is_from_kubernetes && Some(&instance.node) == self.node.as_ref()
    }

    /// Marks the imported instances. Lictor's sync registers its own before it deletes them.
    pub(super) async fn hand_over_instances(&self, lictor: &Servers) -> Result<()> {
        let Some(node) = &self.node else { return Ok(()) };
        let mut instances = nodes::listing(lictor, node).await?.services;
        instances.retain(|instance| instance.meta.get("external-source").is_some_and(|source| source == "kubernetes"));
        // While only some instances of a name are marked, the sync would delete those.
        instances.sort_by(|one, other| one.service.cmp(&other.service));

        for batch in instances.chunks_mut(BATCH) {
            let mut operations = Vec::new();
            for instance in batch {
                instance.meta.insert(SYNC_MARKER.to_owned(), "true".to_owned());
                operations.push(json!({"Service": {"Verb": "set", "Node": node, "Service": instance}}));
            }

            let marked = lictor.client.put_bytes("/v1/txn", &[], json!(operations).to_string().into()).await;
            marked.map_err(failed("mark the synced instances"))?;
        }
        Ok(())
    }

    /// Marks the synced Services as Lictor's, or removes those marks.
    pub(super) async fn mark_services(&self, adoption: &Adoption<'_>, are_lictors: bool) -> Result<()> {
        if self.prefix.is_none() {
            return Ok(());
        }
        let Adoption { cluster, datacenter, release, .. } = adoption;
        let api = Api::<Service>::namespaced(cluster.client.clone(), &release.namespace);
        let owner = datacenter.to_string();

        for service in list(&api, ListParams::default().labels("consul=true"), "the synced Services").await? {
            let name = service.name_any();
            let target = service.spec.as_ref().and_then(|spec| spec.external_name.as_ref());
            let annotations = match service.annotations().get(MIRROR_OWNER) {
                None if are_lictors && target.is_some_and(|target| target.ends_with(".service.consul")) => {
                    json!({MIRROR_OWNER: owner, MIRROR_NAME: format!("{}/{name}", release.namespace)})
                }
                Some(current) if !are_lictors && *current == owner => json!({MIRROR_OWNER: null, MIRROR_NAME: null}),
                _ => continue,
            };

            let patch = Patch::Merge(json!({"metadata": {"annotations": annotations}}));
            api.patch(&name, &patch_params(), &patch)
                .await
                .map_err(Error::during(format!("annotate Service {name}")))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directions_follow_the_command() {
        let directions = |command| {
            let CatalogSync { node, prefix, .. } = CatalogSync::from_command(command);
            json!([node, prefix])
        };

        assert_eq!(directions("sync-catalog"), json!(["k8s-sync", ""]));
        assert_eq!(directions("-to-k8s=false \\\n -consul-node-name=east"), json!(["east", null]));
        assert_eq!(directions(r#"-to-consul=false -k8s-service-prefix="c-""#), json!([null, "c-"]));
    }
}
