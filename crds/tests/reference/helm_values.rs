//! `docs/reference/helm-values.md`: descriptions and defaults from `values.yaml`, types from `values.schema.json`.

use lictor_reference::{header, read, row};
use serde_json::Value;

use crate::{code, properties, type_of};

const INTRODUCTION: &str = "\
# Helm values

The chart `charts/lictor` installs the operator and its sidecar injector. The servers are configured by a
[ConsulDatacenter](crd.md), which `datacenter` can create. Helm rejects a value that is not listed here.

";

/// Helm adds this value for subcharts. The schema must accept it, but the chart does not read it.
const GLOBAL: &str = "global";

pub(crate) fn page() -> String {
    let yaml = read("charts/lictor/values.yaml");
    let defaults: Value = serde_saphyr::from_str(&yaml).expect("values.yaml parses");
    let schema: Value = serde_json::from_str(&read("charts/lictor/values.schema.json")).expect("the schema parses");
    let comments = comments(&yaml);
    for (name, property) in properties(&schema) {
        if name != GLOBAL {
            assert_documented(name, property, &comments);
        }
    }

    let mut page = format!("{INTRODUCTION}{}", header(&["value", "type", "default", "description"]));
    for (path, comment) in &comments {
        let property = path.split('.').fold(&schema, |parent, key| &parent["properties"][key]);
        assert!(property.is_object(), "values.schema.json does not define {path}");
        let default = path.split('.').fold(&defaults, |parent, key| &parent[key]);
        page.push_str(&row(&[&format!("`{path}`"), &type_of(property), &code(default), comment]));
    }
    page
}

/// Returns the dotted path of each key that has a comment directly above it, and that comment.
fn comments(yaml: &str) -> Vec<(String, String)> {
    let mut found = Vec::new();
    let (mut keys, mut comment): (Vec<&str>, Vec<&str>) = (Vec::new(), Vec::new());
    for line in yaml.lines() {
        let content = line.trim_start();
        if let Some(text) = content.strip_prefix('#') {
            comment.push(text.trim());
            continue;
        }
        if let Some((key, _)) = content.split_once(':') {
            // The file indents by two spaces.
            keys.truncate((line.len() - content.len()) / 2);
            keys.push(key);
            if !comment.is_empty() {
                found.push((keys.join("."), comment.join(" ")));
            }
        }
        comment.clear();
    }
    found
}

/// Every value needs a comment, either on its own key or on each of its children.
fn assert_documented(path: &str, schema: &Value, comments: &[(String, String)]) {
    if comments.iter().any(|(documented, _)| documented == path) {
        return;
    }
    let children = properties(schema);
    assert!(!children.is_empty(), "values.yaml has no comment above {path}");
    for (name, child) in children {
        assert_documented(&format!("{path}.{name}"), child, comments);
    }
}
