//! Builds the CustomResourceDefinition of a kind from its fields.
//!
//! The schema checks types and required fields. The operator checks values, so that the result is the same with
//! consul-k8s' CRDs. Those have no `EgressPolicy`, so its schema checks values too.

use serde_json::{Map, Value, json};

use super::{CONSUL_GROUP, Fields, Kind, Shape, VERSION, egress};

/// The annotation that distinguishes Lictor's CRDs from consul-k8s' CRDs of the same names.
pub const REVISION_ANNOTATION: &str = "lictor.dev/crd-revision";
/// Its value in a CRD of ServiceIntentions that has `ports`.
#[doc(hidden)]
pub const REVISION_WITH_PORTS: u32 = 2;

impl Kind {
    /// The CustomResourceDefinition.
    pub fn definition(self) -> Value {
        let mut names = json!({
            "kind": self.name(),
            "listKind": format!("{}List", self.name()),
            "plural": self.plural(),
            "singular": self.name().to_ascii_lowercase(),
            "categories": ["lictor"],
        });
        if let Some(short) = self.entry_kind().filter(|_| !matches!(self, Self::Mesh | Self::JwtProvider)) {
            names["shortNames"] = json!([short]);
        }
        let revision = if self == Self::ServiceIntentions { REVISION_WITH_PORTS } else { 1 };

        json!({
            "apiVersion": "apiextensions.k8s.io/v1",
            "kind": "CustomResourceDefinition",
            "metadata": { "name": self.definition_name(), "annotations": { REVISION_ANNOTATION: revision.to_string() } },
            "spec": {
                "group": self.group(),
                "names": names,
                "scope": if self.is_namespaced() { "Namespaced" } else { "Cluster" },
                "versions": [{
                    "name": VERSION,
                    "served": true,
                    "storage": true,
                    "subresources": { "status": {} },
                    "additionalPrinterColumns": self.columns(),
                    "schema": { "openAPIV3Schema": self.schema() },
                }],
            },
        })
    }

    fn columns(self) -> Vec<Value> {
        let column = |name: &str, kind: &str, path: &str| json!({ "name": name, "type": kind, "jsonPath": path });
        let condition = |name: &str, field: &str| format!(".status.conditions[?(@.type==\"{name}\")].{field}");
        // A column shows the first match of its path.
        let first_false = |field: &str| format!(".status.conditions[?(@.status==\"False\")].{field}");
        let mut columns = vec![column("Synced", "string", &condition("Synced", "status"))];
        if self.entry_kind().is_some() || self == Self::EgressPolicy {
            columns.push(column("Enforced", "string", &condition("Enforced", "status")));
        }
        if self.is_peering() {
            columns.push(column("Active", "string", &condition("Active", "status")));
        }
        columns.push(column("Reason", "string", &first_false("reason")));
        columns.push(column("Last Synced", "date", ".status.lastSyncedTime"));
        columns.push(column("Age", "date", ".metadata.creationTimestamp"));
        let mut message = column("Message", "string", &first_false("message"));
        message["priority"] = json!(1);
        columns.push(message);
        columns
    }

    fn schema(self) -> Value {
        let mut spec = object(self.fields());
        if self == Self::ServiceIntentions {
            spec["properties"]["destination"]["properties"]["name"]["x-kubernetes-validations"] = json!([{
                "rule": "self == oldSelf",
                "message": "the destination is immutable: create another ServiceIntentions",
            }]);
        }
        if self == Self::EgressPolicy {
            egress::add_rules(&mut spec["properties"]);
        }
        let mut schema = json!({
            "type": "object",
            "description": self.description(),
            "properties": { "spec": spec, "status": status() },
        });
        if self.is_peering() {
            let status = &mut schema["properties"]["status"]["properties"];
            status["conditions"] =
                conditions("`Synced`: the servers have this peering. `Active`: the peer is connected.");
            status["latestPeeringVersion"] =
                json!({ "type": "integer", "description": "The last synced `peering-version`." });
            status["secret"] = json!({ "type": "object", "additionalProperties": { "type": "string" }, "description": "The last synced Secret." });
        }
        // consul-k8s accepts a resource without a spec, such as an empty ServiceDefaults.
        if self.group() != CONSUL_GROUP {
            schema["required"] = json!(["spec"]);
        }
        schema
    }
}

pub(crate) fn object(fields: Fields) -> Value {
    let mut properties = Map::new();
    for field in fields {
        let mut property = schema(field.shape);
        if field.takes_integers {
            property["items"] = json!({ "x-kubernetes-int-or-string": true });
        }
        property["description"] = field.documentation().into();
        properties.insert(field.name.to_owned(), property);
    }
    let mut object = json!({ "type": "object", "properties": properties });
    let required: Vec<_> = fields.iter().filter(|field| field.is_required).map(|field| field.name).collect();
    if !required.is_empty() {
        object["required"] = json!(required);
    }
    object
}

fn schema(shape: Shape) -> Value {
    match shape {
        Shape::Text | Shape::OneOf(_) | Shape::Duration => json!({ "type": "string" }),
        Shape::Integer => json!({ "type": "integer" }),
        Shape::Number => json!({ "type": "number" }),
        Shape::Boolean => json!({ "type": "boolean" }),
        Shape::Free => json!({ "type": "object", "x-kubernetes-preserve-unknown-fields": true }),
        Shape::Object(fields) => object(fields),
        Shape::List(item) => json!({ "type": "array", "items": schema(*item) }),
        Shape::Map(value) => json!({ "type": "object", "additionalProperties": schema(*value) }),
    }
}

fn status() -> Value {
    json!({
        "type": "object",
        "properties": {
            "observedGeneration": { "type": "integer", "description": "The generation that this status describes." },
            "lastSyncedTime": { "type": "string", "format": "date-time", "description": "When a change last synced." },
            "conditions": conditions("`Synced`: the servers have this spec. `Enforced`: the sidecars act on all of it."),
        },
    })
}

pub(crate) fn conditions(description: &str) -> Value {
    let text = json!({ "type": "string" });
    json!({
        "type": "array",
        "description": description,
        "items": {
            "type": "object",
            "required": ["type", "status"],
            "properties": {
                "type": text,
                "status": text,
                "reason": text,
                "message": text,
                "observedGeneration": { "type": "integer" },
                "lastTransitionTime": { "type": "string", "format": "date-time" },
            },
        },
    })
}
