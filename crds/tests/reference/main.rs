//! Generates the reference pages of the CRD and of the chart's values, and fails when a committed page is stale.
//!
//! `LICTOR_BLESS=1 cargo xtask unit crds --test reference` rewrites the pages.

mod crd;
mod helm_values;
mod policy;
mod tables;

use lictor_reference::Page;
use serde_json::Value;

/// The JSON Schema keywords that the pages show, with their labels.
const CONSTRAINTS: [(&str, &str); 9] = [
    ("minimum", "minimum"),
    ("maximum", "maximum"),
    ("minLength", "min length"),
    ("maxLength", "max length"),
    ("minItems", "min items"),
    ("maxItems", "max items"),
    ("maxProperties", "max entries"),
    ("pattern", "pattern"),
    ("enum", "one of"),
];

#[test]
fn crd_page_is_current() {
    check("docs/reference/crd.md", "crds/src", &crd::page());
}

#[test]
fn backup_page_is_current() {
    check("docs/reference/backup-resources.md", "crds/src/backups", &crd::backup_page());
}

#[test]
fn policy_page_is_current() {
    check("docs/reference/policy-fields.md", "crds/src/policy", &policy::page());
}

#[test]
fn gateway_page_is_current() {
    check("docs/reference/gateway-fields.md", "crds/src/gateways", &policy::gateway_page());
}

#[test]
fn helm_values_page_is_current() {
    check("docs/reference/helm-values.md", "charts/lictor", &helm_values::page());
}

fn check(path: &str, source: &str, body: &str) {
    Page { path, source, test: "crds --test reference" }.check(body);
}

/// Formats a value as inline code. A list becomes its items, without the `null` of a nullable enum.
fn code(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) if !text.is_empty() => format!("`{text}`"),
        Value::Array(items) if !items.is_empty() => {
            items.iter().filter(|item| !item.is_null()).map(code).collect::<Vec<_>>().join(", ")
        }
        other => format!("`{other}`"),
    }
}

/// Describes a schema's type and constraints, such as ``integer; minimum `1` ``.
fn type_of(schema: &Value) -> String {
    // The chart's schema gives no type for an enum of strings.
    let name = match schema["type"].as_str().unwrap_or("string") {
        "array" => format!("list of {}", schema["items"]["type"].as_str().unwrap_or("any")),
        "object" if schema["additionalProperties"].is_object() => "map".to_owned(),
        other => other.to_owned(),
    };
    let constraints =
        CONSTRAINTS.iter().filter_map(|(keyword, label)| Some(format!("{label} {}", code(schema.get(*keyword)?))));
    std::iter::once(name).chain(constraints).collect::<Vec<_>>().join("; ")
}

/// Returns the properties of an object's schema, sorted by name.
fn properties(schema: &Value) -> Vec<(&String, &Value)> {
    let mut properties: Vec<_> = schema["properties"].as_object().into_iter().flatten().collect();
    properties.sort_by_key(|(name, _)| *name);
    properties
}
