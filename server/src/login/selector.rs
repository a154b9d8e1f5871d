//! Kubernetes label selectors.

use std::collections::BTreeMap;

use serde::Deserialize;

/// A label selector. The empty one matches everything.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct Selector {
    match_labels: BTreeMap<String, String>,
    match_expressions: Vec<Requirement>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Requirement {
    key: String,
    operator: Operator,
    #[serde(default)]
    values: Vec<String>,
}

#[derive(Debug, Deserialize)]
enum Operator {
    In,
    NotIn,
    Exists,
    DoesNotExist,
}

impl Selector {
    /// Whether `labels` meet every requirement.
    pub(super) fn matches(&self, labels: &BTreeMap<String, String>) -> bool {
        let meets = |Requirement { key, operator, values }: &Requirement| {
            let is_listed = labels.get(key).is_some_and(|value| values.contains(value));
            match operator {
                Operator::In => is_listed,
                // Kubernetes rejects an empty list. Here it selects nothing, so that a mistake admits nobody.
                Operator::NotIn => !is_listed && !values.is_empty(),
                Operator::Exists => labels.contains_key(key),
                Operator::DoesNotExist => !labels.contains_key(key),
            }
        };
        self.match_labels.iter().all(|(key, value)| labels.get(key) == Some(value))
            && self.match_expressions.iter().all(meets)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn selector_matches_as_in_kubernetes() {
        let labels = [("team".to_owned(), "shop".to_owned())].into();
        let requires = |key: &str, operator: &str, values: &[&str]| json!({ "matchExpressions": [{ "key": key, "operator": operator, "values": values }] });
        for (selector, expected) in [
            (json!({}), true),
            (json!({ "matchLabels": { "team": "shop" } }), true),
            (json!({ "matchLabels": { "team": "shop", "mesh": "on" } }), false),
            (requires("team", "In", &["bank", "shop"]), true),
            (requires("tier", "In", &["shop"]), false),
            (requires("team", "NotIn", &["shop"]), false),
            (requires("tier", "NotIn", &["shop"]), true),
            (requires("team", "Exists", &[]), true),
            (requires("team", "DoesNotExist", &[]), false),
        ] {
            let parsed: Selector = serde_json::from_value(selector.clone()).unwrap();
            assert_eq!(parsed.matches(&labels), expected, "{selector}");
        }
    }
}
