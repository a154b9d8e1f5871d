//! The kubectl command for a change that belongs in a Kubernetes resource, whose operator would undo a direct write.

use lictor_types::intention::AUDIT_SOURCE;
use lictor_types::namespace_wildcard::OWNER_META;
use serde_json::{Value, json};

use super::plan::{EXPORTS, INTENTIONS};

pub(super) fn is_managed(entry: &Value) -> bool {
    entry["Meta"]["external-source"] == "kubernetes" || entry["Meta"][OWNER_META].is_string()
}

/// Changes the resource of the entry `stored` to give `desired`. consul-k8s does not record which one that is.
pub(super) fn change(stored: &Value, desired: Option<&Value>) -> String {
    let (kind, field) = match stored["Kind"].as_str() {
        Some(INTENTIONS) => ("serviceintentions", "Sources"),
        Some(EXPORTS) => ("exportedservices", "Services"),
        _ => ("serviceresolver", "Failover"),
    };
    let owner = stored["Meta"][OWNER_META].as_str().and_then(|it| it.split_once('/'));
    let (namespace, name) = owner.unwrap_or(("NAMESPACE", stored["Name"].as_str().unwrap_or_default()));
    let object = format!("-n {} {kind} {}", quote(namespace), quote(name));
    let Some(desired) = desired else { return format!("kubectl delete {object}") };
    let patch =
        json!([{"op": "add", "path": format!("/spec/{}", field.to_lowercase()), "value": spec(&desired[field])}]);
    format!("kubectl patch {object} --type=json -p {}", quote(&patch.to_string()))
}

/// Only a resource makes the ClusterIP of a Service lead to its resolver.
pub(super) fn create_resolver(namespace: &str, entry: &Value) -> String {
    let resource = json!({
        "apiVersion": "consul.hashicorp.com/v1alpha1",
        "kind": "ServiceResolver",
        "metadata": {"name": entry["Name"], "namespace": namespace},
        "spec": {"failover": spec(&entry["Failover"])},
    });
    format!("echo {} | kubectl apply -f -", quote(&resource.to_string()))
}

/// A field of an entry as a resource spells it.
fn spec(value: &Value) -> Value {
    let key = |key: &str| {
        let (capitals, rest) = key.split_at(key.find(|it: char| !it.is_ascii_uppercase()).unwrap_or(key.len()));
        capitals.to_lowercase() + rest
    };
    match value {
        Value::Array(items) => items.iter().filter(|it| it["Name"] != AUDIT_SOURCE).map(spec).collect(),
        Value::Object(fields) => fields.iter().map(|(name, field)| (key(name), spec(field))).collect(),
        scalar => scalar.clone(),
    }
}

fn quote(argument: &str) -> String {
    format!("'{}'", argument.replace('\'', r"'\''"))
}
