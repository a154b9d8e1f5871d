//! The part of a Kubernetes object that the history records.

use kube::api::DynamicObject;
use lictor_crds::policy::CONSUL_GROUP;
use lictor_types::history::difference::Fields;
use serde_json::{Map, Value, json};

pub(super) fn of_object(kind: &str, object: &DynamicObject) -> Value {
    let annotations = ours(&json!(object.metadata.annotations));
    match kind {
        // Any label may make it a member, or admit its routes to a Gateway.
        "Namespace" => json!({ "labels": object.metadata.labels, "annotations": annotations }),
        "Deployment" | "StatefulSet" | "DaemonSet" => {
            let pod = &object.data["spec"]["template"]["metadata"];
            json!({ "pod": { "labels": ours(&pod["labels"]), "annotations": ours(&pod["annotations"]) } })
        }
        _ => json!({ "annotations": annotations, "spec": object.data["spec"] }),
    }
}

/// The labels or annotations that Lictor reads.
fn ours(all: &Value) -> Option<Map<String, Value>> {
    let mut ours = all.as_object()?.clone();
    ours.retain(|key, _| key.split_once('/').is_some_and(|(prefix, _)| ["lictor.dev", CONSUL_GROUP].contains(&prefix)));
    Some(ours).filter(|ours| !ours.is_empty())
}

/// Also hides what only these objects may hold: the values of variables, and an agent's tokens and keys.
pub(super) fn fields(settings: &Value) -> Fields {
    let mut fields = Fields::default();
    for (key, value) in settings.as_object().into_iter().flatten() {
        let mut value = value.clone();
        move_secrets(key, &mut value, &mut fields);
        fields.add(key, &value);
    }

    fields
}

fn move_secrets(path: &str, value: &mut Value, fields: &mut Fields) {
    if path.ends_with(".extraConfig")
        && let Some(text) = value.as_str()
    {
        match serde_json::from_str(text).or_else(|_| lictor_config::hcl::parse(text)) {
            Ok(parsed) => *value = parsed,
            Err(_) => return fields.add_secret(path, value.take().to_string().as_bytes()),
        }
    }

    let is_variable = path.contains(".env[") && path.ends_with("].value");
    let is_of_agent = path.contains(".extraConfig") && (path.ends_with(".tokens") || path.ends_with(".encrypt"));
    if is_variable || is_of_agent {
        return fields.add_secret(path, value.take().to_string().as_bytes());
    }

    match value {
        Value::Object(object) => {
            for (key, value) in object {
                move_secrets(&format!("{path}.{key}"), value, fields);
            }
        }
        Value::Array(items) => {
            for (at, value) in items.iter_mut().enumerate() {
                move_secrets(&format!("{path}[{at}]"), value, fields);
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use lictor_types::history::difference::between;

    use super::*;

    #[test]
    fn agent_configuration_is_shown_without_its_secrets() {
        let config = r#"encrypt = "hunter2" acl { default_policy = "allow" tokens { agent = "hunter2" } }"#;
        let template = json!({"spec": {"containers": [{"env": [{"name": "HTTPS_PROXY", "value": "hunter2"}]}]}});
        let spec = json!({
            "servers": {"extraConfig": config, "podTemplate": template},
            "nodeAgents": {"extraConfig": "{{ hunter2"},
        });

        let shown = json!(between(None, Some(&fields(&json!({"spec": spec}))))).to_string();

        assert!(shown.contains("default_policy") && shown.contains("HTTPS_PROXY"), "{shown}");
        assert!(!shown.contains("hunter2") && shown.matches("(hidden)").count() == 4, "{shown}");
    }
}
