//! The kubectl command for a change that belongs in a Kubernetes resource, whose operator would undo a direct write.

use lictor_types::intention_rule::is_reserved_name;
use lictor_types::namespace_wildcard::OWNER_META;
use lictor_types::policy::{ExportedServices, Header, Listed, ServiceResolver, SourceList};
use serde_json::{Value, json};

use super::json::view;
use super::plan::{EXPORTS, INTENTIONS};

pub(super) fn is_managed(entry: &Value) -> bool {
    let header: Header = view(entry);

    header.is_from_kubernetes() || header.meta.contains_key(OWNER_META)
}

/// Changes the resource of the entry `stored` to give `desired`. consul-k8s does not record which one that is.
pub(super) fn change(stored: &Value, desired: Option<&Value>) -> String {
    let header: Header = view(stored);
    let entry = desired.unwrap_or(&Value::Null);
    let (kind, field, value) = match header.kind.as_str() {
        INTENTIONS => {
            // A resource turns on audit mode by an annotation.
            let mut list: SourceList = view(entry);
            list.sources.retain(|source| !is_reserved_name(&source.name));
            ("serviceintentions", "sources", json!(list.sources))
        }
        EXPORTS => ("exportedservices", "services", json!(view::<ExportedServices>(entry).services)),
        _ => ("serviceresolver", "failover", json!(view::<ServiceResolver>(entry).failover)),
    };

    let owner = header.meta.get(OWNER_META).and_then(|owner| owner.split_once('/'));
    let (namespace, name) = owner.unwrap_or(("NAMESPACE", &header.name));
    let object = format!("-n {} {kind} {}", quote(namespace), quote(name));
    if desired.is_none() {
        return format!("kubectl delete {object}");
    }

    let patch = json!([{"op": "add", "path": format!("/spec/{field}"), "value": spec(&value)}]);
    format!("kubectl patch {object} --type=json -p {}", quote(&patch.to_string()))
}

/// Only a resource makes the ClusterIP of a Service lead to its resolver.
pub(super) fn create_resolver(namespace: &str, entry: &Value) -> String {
    let resolver: Listed<ServiceResolver> = view(entry);
    let resource = json!({
        "apiVersion": "consul.hashicorp.com/v1alpha1",
        "kind": "ServiceResolver",
        "metadata": {"name": resolver.header.name, "namespace": namespace},
        "spec": {"failover": spec(&json!(resolver.failover))},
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
        Value::Array(items) => items.iter().map(spec).collect(),
        Value::Object(fields) => fields.iter().map(|(name, field)| (key(name), spec(field))).collect(),
        scalar => scalar.clone(),
    }
}

fn quote(argument: &str) -> String {
    format!("'{}'", argument.replace('\'', r"'\''"))
}
