//! The version `lictor.dev/v1` of `ConsulDatacenter`: the schema of [`crate::v1alpha1`] with other defaults.
//!
//! Invariants
//! - `v1alpha1` is the stored version, and the only one that the operator reads. Nothing converts between the two.
//! - Only a field that has a default in both versions may differ. The API server fills in the stored version's defaults
//!   on every read, so an older object has its values before a request through `v1` can default them.

use serde_json::Value;

/// The `apiVersion` of a manifest.
pub const API_VERSION: &str = "lictor.dev/v1";

/// The fields of the spec whose default differs, each with that of `v1`.
pub const DEFAULTS: [(&str, &str); 3] =
    [("profile", "Kubernetes"), ("membership", "Label"), ("sourceAddress", "Caller")];

/// Fills in the [`DEFAULTS`] of a `ConsulDatacenter` manifest, if it has this version, as the API server would.
pub fn apply_defaults(manifest: &mut Value) {
    if manifest["apiVersion"] != API_VERSION {
        return;
    }
    let Some(spec) = manifest.get_mut("spec").and_then(Value::as_object_mut) else { return };

    for (field, default) in DEFAULTS {
        // The API server treats null as absent.
        if spec.get(field).is_none_or(Value::is_null) {
            spec.insert(field.to_owned(), default.into());
        }
    }
}

/// Returns this version's entry of the CRD, given that of the stored version.
pub(crate) fn derive_from(stored: &Value) -> Value {
    let mut version = stored.clone();
    version["name"] = "v1".into();
    version["storage"] = false.into();

    let fields = &mut version["schema"]["openAPIV3Schema"]["properties"]["spec"]["properties"];
    for (field, default) in DEFAULTS {
        fields[field]["default"] = default.into();
    }
    version
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn versions_differ_only_in_defaults_that_both_have() {
        let definition: Value = serde_saphyr::from_str(&crate::yaml()).unwrap();
        let [stored, served] = &definition["spec"]["versions"].as_array().unwrap()[..] else { panic!("two versions") };
        let mut served = served.clone();
        assert_eq!((&stored["name"], &stored["storage"]), (&json!("v1alpha1"), &json!(true)));
        assert_eq!((served["name"].take(), served["storage"].take()), (json!("v1"), json!(false)));

        for (field, released, new) in
            [("profile", "Lictor", "Kubernetes"), ("membership", "Listed", "Label"), ("sourceAddress", "Pod", "Caller")]
        {
            let pointer = format!("/schema/openAPIV3Schema/properties/spec/properties/{field}/default");
            let default = served.pointer_mut(&pointer).unwrap();
            assert_eq!(std::mem::replace(default, released.into()), new);
        }

        served["name"] = stored["name"].clone();
        served["storage"] = true.into();
        assert!(served == *stored, "the versions differ in more than those defaults");
    }

    #[test]
    fn manifest_gets_the_defaults_of_its_version() {
        let defaulted = |version: &str, spec: Value| {
            let mut manifest = json!({ "apiVersion": version, "spec": spec });
            apply_defaults(&mut manifest);
            manifest["spec"].take()
        };

        assert_eq!(defaulted("lictor.dev/v1alpha1", json!({})), json!({}));
        assert_eq!(
            defaulted(API_VERSION, json!({ "profile": "ConsulK8s", "membership": null })),
            json!({ "profile": "ConsulK8s", "membership": "Label", "sourceAddress": "Caller" })
        );
    }
}
