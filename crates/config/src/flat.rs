//! Merges configuration without validating it as a whole, for the tools that move it from Consul to Lictor.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value};

use crate::keys::{KEYS, Kind};
use crate::source::Source;
use crate::{ConfigProblem, IgnoredKey, merge};

/// Values by their dotted keys, under today's names. A map or a list is one value.
pub type Values = BTreeMap<String, Value>;

/// Every key of the sources is in one of the fields, or has the value with which Lictor behaves anyway.
#[derive(Default)]
#[non_exhaustive]
pub struct Flat {
    /// They may be secret.
    pub values: Values,
    /// The keys that have no effect in Lictor.
    pub ignored: Vec<IgnoredKey>,
    /// The keys that Lictor does not know, or not with a value of that type.
    pub unknown: BTreeSet<String>,
}

/// Parses JSON or HCL. There is no error message, because it could quote a secret.
pub fn parse(content: &str) -> Option<Map<String, Value>> {
    match serde_json::from_str(content).or_else(|_| crate::hcl::parse(content)) {
        Ok(Value::Object(root)) => Some(root),
        _ => None,
    }
}

/// Later sources win, as in an agent.
pub fn merge(sources: impl IntoIterator<Item = Map<String, Value>>) -> Flat {
    let mut flat = Flat::default();
    let mut merged = Map::new();
    let mut problems = Vec::new();

    for root in sources {
        let mut source = Source { name: String::new(), root };
        merge::rename(&mut source, &mut Vec::new());
        merge::check(&mut source, &mut Vec::new(), &mut flat.ignored, &mut problems);
        merge::merge(&mut merged, source.root);
    }

    for problem in problems {
        if let ConfigProblem::UnknownKey { key, .. } | ConfigProblem::WrongKind { key, .. } = problem {
            flat.unknown.insert(key);
        }
    }

    flatten("", merged, KEYS, &mut flat.values);
    flat
}

/// The JSON configuration that has `values`.
pub fn nest(values: &Values) -> Value {
    let mut root = Map::new();
    for (key, value) in values {
        merge::put(&mut root, key, value.clone());
    }
    root.into()
}

fn flatten(prefix: &str, mut block: Map<String, Value>, schema: &[(&str, Kind)], values: &mut Values) {
    for (name, kind) in schema {
        match (kind, block.remove(*name)) {
            (Kind::Object(below), Some(Value::Object(inner))) => {
                flatten(&format!("{prefix}{name}."), inner, below, values);
            }
            (_, Some(value)) => drop(values.insert(format!("{prefix}{name}"), value)),
            (_, None) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn every_key_is_merged_ignored_or_unknown() {
        let sources = [
            r#"acl_token = "a" node_meta { "a.b" = "c" } cloud { id = 1 } limits { new = 1 }"#,
            r#"{"ACL": {"tokens": {"default": "b"}}, "log_json": 7}"#,
        ];
        let flat = merge(sources.map(|source| parse(source).unwrap()));

        assert_eq!(nest(&flat.values), json!({"acl": {"tokens": {"default": "b"}}, "node_meta": {"a.b": "c"}}));
        assert_eq!(flat.ignored[0].key, "cloud");
        assert_eq!(Vec::from_iter(flat.unknown), ["limits.new", "log_json"]);
    }
}
