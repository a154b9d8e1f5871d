//! Lictor's custom resources: the Rust types and the CRD YAML generated from them.
//!
//! Invariants
//! - The committed YAML files equal the output of [`files`]; a test compares them.
//! - Defaults live in the schema only: the operator never writes a default back into a spec.
//! - Every list of a `ConsulDatacenter` has `maxItems`, so that the API server can bound the cost of CEL rules.

pub mod backups;
mod compat;
pub mod gateways;
pub mod policy;
#[doc(hidden)]
pub mod pruning;
#[doc(hidden)]
pub mod v1;
pub mod v1alpha1;

use std::collections::BTreeMap;

use kube::CustomResourceExt;
use serde_json::{Value, json};

#[doc(hidden)]
pub use compat::*;

/// The name of the file in this crate's directory that holds the output of [`yaml`].
pub const YAML_FILE: &str = "lictor.dev_consuldatacenters.yaml";

/// The directories that hold the output of [`files`], relative to the repository.
pub const DIRECTORIES: [&str; 2] = ["crds", "charts/lictor/crds"];

/// Returns the `ConsulDatacenter` CRD as YAML, for `kubectl apply --server-side -f -`.
pub fn yaml() -> String {
    let mut definition = serde_json::to_value(v1alpha1::ConsulDatacenter::crd()).expect("the CRD serializes to JSON");

    let stored = definition["spec"]["versions"][0].take();
    definition["spec"]["versions"] = json!([stored, v1::derive_from(&stored)]);

    render(&definition, Some(unobserved()))
}

/// Returns the file name and the YAML of every CRD.
pub fn files() -> Vec<(String, String)> {
    let mut files = vec![(YAML_FILE.to_owned(), yaml())];
    for definition in
        [backups::ConsulBackup::crd(), backups::ConsulBackupSchedule::crd(), backups::ConsulRestore::crd()]
    {
        let name = format!("{}_{}.yaml", definition.spec.group, definition.spec.names.plural);
        files.push((
            name,
            render(&serde_json::to_value(definition).expect("the CRD serializes to JSON"), Some(pending())),
        ));
    }
    for kind in policy::Kind::ALL {
        files
            .push((format!("{}_{}.yaml", kind.group(), kind.plural()), render(&kind.definition(), Some(unobserved()))));
    }
    for kind in gateways::Kind::ALL {
        files.push((format!("{}_{}.yaml", kind.group(), kind.plural()), render(&kind.definition(), None)));
    }
    files
}

/// The status of a resource that the operator has not seen.
fn unobserved() -> Value {
    json!({ "observedGeneration": -1 })
}

/// The same for a kind whose status has no generation.
fn pending() -> Value {
    json!({ "conditions": [{
        "type": "Ready",
        "status": "False",
        "reason": "Pending",
        "message": "waiting for the operator",
        "lastTransitionTime": "1970-01-01T00:00:00Z",
    }] })
}

fn render(definition: &Value, initial_status: Option<Value>) -> String {
    // Deleting a CRD deletes all its resources: the datacenters, and the intentions that deny.
    let mut definition = definition.clone();
    for (key, value) in pruning::protection(&BTreeMap::new()) {
        definition["metadata"]["annotations"][key] = value.into();
    }

    // The operator decodes the other group's resources field by field, and consul-k8s has CRDs for them too.
    if definition["spec"]["group"] == "lictor.dev" {
        bound_integers(&mut definition);
    }

    // Helm and Flux take a resource without a status for ready.
    if let Some(status) = initial_status {
        for version in definition["spec"]["versions"].as_array_mut().into_iter().flatten() {
            version["schema"]["openAPIV3Schema"]["properties"]["status"]["default"] = status.clone();
        }
    }

    let text = serde_saphyr::to_string(&definition).expect("JSON serializes to YAML");
    format!(
        "# Generated from the types of crate lictor-crds by `cargo run -p lictor-crds --example write`. Do not edit.\n\
         ---\n{text}"
    )
}

/// Gives each integer the range of its Rust type. The API server ignores `format`, and would store any 64-bit value.
fn bound_integers(schema: &mut Value) {
    let range: Option<(i64, i64)> = match schema["format"].as_str().filter(|_| schema["type"] == "integer") {
        Some("int32") => Some((i32::MIN.into(), i32::MAX.into())),
        Some("uint32") => Some((0, u32::MAX.into())),
        Some("uint16") => Some((0, u16::MAX.into())),
        Some("uint8") => Some((0, u8::MAX.into())),
        _ => None,
    };

    match schema {
        Value::Array(items) => items.iter_mut().for_each(bound_integers),
        Value::Object(fields) => {
            fields.values_mut().for_each(bound_integers);
            if let Some((least, most)) = range.filter(|_| !fields.contains_key("enum")) {
                fields.entry("minimum").or_insert(least.into());
                fields.entry("maximum").or_insert(most.into());
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::v1alpha1::*;
    use super::{CustomResourceExt, DIRECTORIES, files, yaml};

    #[test]
    fn every_integer_that_the_operator_decodes_has_a_maximum() {
        fn unbounded(schema: &serde_json::Value) -> usize {
            let is_narrow =
                schema["type"] == "integer" && !schema["format"].as_str().is_none_or(|format| format.ends_with("64"));
            let own = usize::from(is_narrow && schema["maximum"].is_null() && schema["enum"].is_null());
            let children = schema
                .as_array()
                .into_iter()
                .flatten()
                .chain(schema.as_object().into_iter().flat_map(|fields| fields.values()));

            own + children.map(unbounded).sum::<usize>()
        }

        for (name, text) in files().into_iter().filter(|(name, _)| name.starts_with("lictor.dev")) {
            assert_eq!(unbounded(&serde_saphyr::from_str(&text).unwrap()), 0, "{name}");
        }
    }

    #[test]
    fn committed_yaml_matches_the_types() {
        let expected: BTreeMap<_, _> = files().into_iter().collect();
        for directory in DIRECTORIES {
            let path = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(directory);
            let names = std::fs::read_dir(&path).unwrap().map(|file| file.unwrap().file_name().into_string().unwrap());
            let read = |name: String| (name.clone(), std::fs::read_to_string(path.join(name)).unwrap());
            let committed: BTreeMap<_, _> = names.filter(|name| name.ends_with(".yaml")).map(read).collect();
            assert!(committed == expected, "{directory} is stale: run `cargo run -p lictor-crds --example write`");
        }
    }

    #[test]
    fn yaml_round_trips() {
        let mut read: serde_json::Value = serde_saphyr::from_str(&yaml()).expect("the generated YAML parses");
        // A test of `v1` compares the second version with the first.
        read["spec"]["versions"].as_array_mut().unwrap().pop();
        let mut definition = ConsulDatacenter::crd();
        definition.metadata.annotations = Some(crate::pruning::protection(&BTreeMap::new()));
        let mut expected = serde_json::to_value(definition).expect("serializes");
        let status = &mut expected["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["status"];
        status["default"] = serde_json::json!({ "observedGeneration": -1 });
        crate::bound_integers(&mut expected);
        assert_eq!(read, expected);
    }

    #[test]
    fn empty_spec_uses_the_defaults() {
        let spec: ConsulDatacenterSpec = serde_json::from_value(serde_json::json!({})).expect("an empty spec is valid");
        assert_eq!(spec.datacenter, DEFAULT_DATACENTER);
        assert_eq!(spec.servers.replicas, DEFAULT_REPLICAS);
        assert_eq!(spec.servers.storage.size.0, DEFAULT_STORAGE_SIZE);
        assert_eq!(spec.deletion_policy, DeletionPolicy::Retain);
        assert!(spec.inject.namespaces.is_empty());
    }

    #[test]
    fn every_spec_list_has_max_items() {
        fn check(path: &str, schema: &serde_json::Value) {
            if schema["type"] == "array" {
                assert!(schema["maxItems"].is_number(), "{path} has no maxItems");
            }
            if let Some(properties) = schema["properties"].as_object() {
                for (name, property) in properties {
                    check(&format!("{path}.{name}"), property);
                }
            }
            if schema["items"].is_object() {
                check(&format!("{path}[]"), &schema["items"]);
            }
        }
        let definition = serde_json::to_value(ConsulDatacenter::crd()).expect("serializes");
        check("spec", &definition["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["spec"]);
    }
}
