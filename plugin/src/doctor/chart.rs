//! Finds the fields of a datacenter that were changed beside the Helm release that sets them.
//!
//! Helm 4 applies on the server, so its next upgrade fails with a conflict, after it has changed the operator. Helm 3
//! sets the fields back.

use std::io::Read;

use data_encoding::BASE64;
use flate2::read::GzDecoder;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{ApiResource, DynamicObject, ListParams};
use kube::{Api, ResourceExt};
use lictor_crds::v1alpha1::ConsulDatacenter;
use serde::Deserialize;
use serde_json::Value;

use crate::checks::Check;
use crate::cluster::{Cluster, list};
use crate::datacenter::Datacenter;
use crate::output::some_of;
use crate::{Error, Result};

pub(super) const NAME: &str = "chart";
/// The most that is read of a release. Its Secret has up to 1 MiB.
const RELEASE_BYTES_MAX: u64 = 64 << 20;

/// What is read of Helm's record of a release.
#[derive(Deserialize)]
struct Release {
    manifest: String,
}

/// Reports nothing for a datacenter that no release of Helm has.
pub(super) async fn check(cluster: &Cluster, datacenter: &Datacenter) -> Result<Vec<Check>> {
    let names = &datacenter.names;
    let kind = ApiResource::erase::<ConsulDatacenter>(&());
    let live =
        Api::<DynamicObject>::namespaced_with(cluster.client.clone(), &names.namespace, &kind).get(&names.name).await;
    let live = live.map_err(Error::during(format!("read ConsulDatacenter {datacenter}")))?;
    let Some(release) = live.annotations().get("meta.helm.sh/release-name") else { return Ok(Vec::new()) };

    let deployed = ListParams::default().labels(&format!("owner=helm,name={release},status=deployed"));
    let records =
        list(&Api::<Secret>::namespaced(cluster.client.clone(), &names.namespace), deployed, "Helm's Secrets").await?;
    let Some(desired) = records.iter().find_map(|record| spec_in(record, &names.name)) else { return Ok(Vec::new()) };

    let mut changed = Vec::new();
    differences("spec", &desired, &live.data["spec"], &mut changed);
    if changed.is_empty() {
        return Ok(vec![Check::ok(NAME, format!("{datacenter} has the spec of the Helm release {release}"))]);
    }

    let message = format!(
        "the next helm upgrade of {release} would fail or undo a change, because its values differ from {datacenter} in {}",
        some_of(changed)
    );
    let fix = "give that upgrade the datacenter's current values below datacenter.spec";
    Ok(vec![Check::warning(NAME, message, fix)])
}

/// The spec of the datacenter `name` in the manifest of a release.
fn spec_in(record: &Secret, name: &str) -> Option<Value> {
    let compressed = BASE64.decode(&record.data.as_ref()?.get("release")?.0).ok()?;
    let mut text = Vec::new();
    GzDecoder::new(&compressed[..]).take(RELEASE_BYTES_MAX).read_to_end(&mut text).ok()?;
    let Release { manifest } = serde_json::from_slice(&text).ok()?;

    let documents = manifest.split("\n---\n").filter(|document| document.contains("\nkind: ConsulDatacenter\n"));
    let mut objects = documents.filter_map(|document| serde_saphyr::from_str::<Value>(document).ok());
    Some(objects.find(|object| object["metadata"]["name"] == name)?["spec"].take())
}

/// Adds the path of each value in `desired` that `live` does not have. A list counts as one value.
fn differences(path: &str, desired: &Value, live: &Value, changed: &mut Vec<String>) {
    match desired {
        Value::Object(fields) => {
            for (field, value) in fields {
                differences(&format!("{path}.{field}"), value, &live[field], changed);
            }
        }
        // The API server adds defaults to the elements of a list.
        Value::Array(items) if live.as_array().is_some_and(|stored| stored.len() == items.len()) => {
            let mut in_items = Vec::new();
            for (position, item) in items.iter().enumerate() {
                differences(path, item, &live[position], &mut in_items);
            }
            if !in_items.is_empty() {
                changed.push(path.to_owned());
            }
        }
        Value::Null => {}
        _ if desired != live => changed.push(path.to_owned()),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_field_that_the_release_sets_can_differ() {
        let desired = json!({ "servers": { "replicas": 3 }, "inject": { "bindings": [{ "namespace": "shop" }] } });
        let live = json!({
            "servers": { "replicas": 5, "storage": { "size": "20Gi" } },
            "inject": { "bindings": [{ "namespace": "shop", "services": [] }] },
        });

        let mut changed = Vec::new();
        differences("spec", &desired, &live, &mut changed);
        assert_eq!(changed, ["spec.servers.replicas"]);
    }
}
