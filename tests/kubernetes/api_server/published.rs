//! What the operator has published, in a form that two operators can be compared by.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use super::{DATACENTERS, NAMESPACE};
use crate::Fixture;
use crate::harness::{Harness, Outcome};
use crate::install::OPERATOR_SELECTOR;
use crate::manifests::{API, DATACENTER, SYSTEM, Workload};

/// The KV prefix of the address table.
const ROWS: &str = "lictor/address-table/";

/// Each config entry, row of the address table and status, and the sidecar of a new pod, by a name.
#[derive(PartialEq)]
pub(super) struct Published(BTreeMap<String, Value>);

impl Published {
    pub(super) fn read(fixture: &Fixture) -> Outcome<Self> {
        let harness = &fixture.harness;
        let mut published = BTreeMap::new();

        for entry in items(&fixture.get_json("/v1/config/service-intentions")?) {
            let sources = items(&entry["Sources"]).map(|source| json!([source["Name"], source["Action"]]));
            published.insert(format!("intentions {}", text(&entry["Name"])), sources.collect());
        }
        for entry in items(&fixture.get_json("/v1/config/service-defaults")?) {
            published.insert(format!("defaults {}", text(&entry["Name"])), entry["Protocol"].clone());
        }

        for row in items(&fixture.get_json(&format!("/v1/kv/{ROWS}?recurse"))?) {
            published.insert(text(&row["Key"]).to_owned(), row["Value"].clone());
        }
        // The pods of a new operator have other addresses.
        let own = ["get", "pods", "-n", SYSTEM, "-l", OPERATOR_SELECTOR, "-o", "jsonpath={.items[*].status.podIP}"];
        for address in harness.kubectl(&own)?.split_whitespace() {
            published.remove(&format!("{ROWS}{address}"));
        }

        let kinds = format!("serviceintentions,servicedefaults,{DATACENTERS}");
        let resources = harness.kubectl_json(&["get", &kinds, "-A"])?;
        for resource in items(&resources["items"]) {
            let conditions = items(&resource["status"]["conditions"]);
            let conditions =
                conditions.map(|condition| json!([condition["type"], condition["status"], condition["reason"]]));
            let name = format!("status {} {}", text(&resource["kind"]), text(&resource["metadata"]["name"]));
            published.insert(name, conditions.collect());
        }

        published.insert("sidecar".to_owned(), inject(harness)?);
        Ok(Self(published))
    }

    /// Fails unless each ServiceIntentions and Service has been published, and no deleted intention still is.
    ///
    /// This only tells when to stop waiting. The verdict is the comparison with a new operator.
    pub(super) fn has_caught_up(&self, harness: &Harness) -> Outcome {
        let objects = harness.kubectl_json(&["get", "serviceintentions,services", "-n", NAMESPACE])?;

        let mut desired = BTreeSet::new();
        for object in items(&objects["items"]).filter(|object| object["metadata"]["deletionTimestamp"].is_null()) {
            let name = text(&object["metadata"]["name"]);
            if object["kind"] == "Service" {
                let address = text(&object["spec"]["clusterIP"]);
                if !self.0.contains_key(&format!("{ROWS}{address}")) {
                    return Err(format!("the Service {name} has no row"));
                }
                continue;
            }

            let key = format!("intentions {NAMESPACE}_{name}");
            let sources = items(&object["spec"]["sources"]);
            let sources: Value = sources
                .map(|source| json!([format!("{NAMESPACE}_{}", text(&source["name"])), source["action"]]))
                .collect();
            if self.0.get(&key) != Some(&sources) {
                return Err(format!("{key} is {:?}, and not {sources}", self.0.get(&key)));
            }
            desired.insert(key);
        }

        match self.0.keys().find(|key| key.starts_with("intentions ") && !desired.contains(*key)) {
            Some(key) => Err(format!("{key} is still stored")),
            None => Ok(()),
        }
    }

    /// The entries in which `fresh` differs.
    pub(super) fn differences(&self, fresh: &Self) -> Vec<String> {
        let names = BTreeSet::from_iter(self.0.keys().chain(fresh.0.keys()));
        let differing = names.into_iter().filter(|name| self.0.get(*name) != fresh.0.get(*name));

        differing
            .map(|name| format!("{name} is {:?}, and {:?} by a new operator", self.0.get(name), fresh.0.get(name)))
            .collect()
    }
}

/// The arguments of the sidecar that a new pod gets. They have the name of the Service that selects it.
pub(super) fn inject(harness: &Harness) -> Outcome<Value> {
    let pod = Workload { namespace: NAMESPACE, ..Workload::transparent(super::changes::SELECTED, API) }.pod();
    let file = harness.write("probe-pod.json", &pod.to_string())?;
    let admitted = harness.kubectl_json(&["create", "--dry-run=server", "-f", &file])?;

    let sidecar = items(&admitted["spec"]["initContainers"]).find(|container| container["restartPolicy"] == "Always");
    sidecar
        .map(|sidecar| sidecar["args"].clone())
        .ok_or_else(|| format!("a pod of {SYSTEM}/{DATACENTER} got no sidecar"))
}

pub(super) fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
