//! Finds the ACL rules that treat Lictor's servers unlike Consul's, whose names they do not keep. Pure.

use std::collections::BTreeMap;

use lictor_config::flat;
use serde_json::Value;

use super::plan::Findings;

/// The resources that a rule selects by a node's name.
const RESOURCES: [&str; 3] = ["agent", "node", "session"];

/// `policies` has the rules by name, and `renamed` each old name with its successor's.
pub(super) fn review(
    policies: &BTreeMap<String, String>,
    renamed: &[(String, String)],
    allows_by_default: bool,
    findings: &mut Findings,
) {
    // A deny also overrides the token's other policies.
    let rank = |level: Option<&str>| match level {
        Some("deny") => 0,
        None if !allows_by_default => 1,
        Some("read") => 2,
        _ => 3,
    };

    for (policy, rules) in policies {
        // The import rejects rules that cannot be parsed.
        let rules = Value::from(flat::parse(rules).unwrap_or_default());

        for (resource, (old, new)) in
            RESOURCES.into_iter().flat_map(|resource| renamed.iter().map(move |names| (resource, names)))
        {
            let [before, after] = [old, new].map(|node| rank(level(&rules, resource, node)));
            let line = |more: &str| {
                format!("the policy {policy} grants {more} on {resource} {new} than on {old}: give both the same rule")
            };

            if after > before {
                findings.obstacles.insert(line("more"));
            } else if after < before {
                findings.differences.insert(line("less"));
            }
        }
    }
}

/// An exact rule wins, and then the longest prefix.
fn level<'a>(rules: &'a Value, resource: &str, node: &str) -> Option<&'a str> {
    let exact = entries(&rules[resource]).into_iter().find(|(name, _)| *name == node);
    let prefixes =
        entries(&rules[format!("{resource}_prefix")]).into_iter().filter(|(prefix, _)| node.starts_with(*prefix));

    let (_, rule) = exact.or_else(|| prefixes.max_by_key(|(prefix, _)| prefix.len()))?;
    entries(rule).into_iter().find(|(key, _)| *key == "policy")?.1.as_str()
}

/// A repeated block is a list.
fn entries(block: &Value) -> Vec<(&String, &Value)> {
    match block {
        Value::Array(blocks) => blocks.iter().flat_map(entries).collect(),
        Value::Object(fields) => fields.iter().collect(),
        _ => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_grant_is_named_and_lost_restriction_is_an_obstacle() {
        for (rules, expected) in [
            (r#"session_prefix "" { policy = "write" } session "n1" { policy = "deny" }"#, [0, 0]),
            (r#"session_prefix "consul-" { policy = "write" }"#, [1, 0]),
            (r#"agent_prefix "" { policy = "write" } agent_prefix "consul-" { policy = "read" }"#, [0, 1]),
            (r#"{"node": {"consul-server-0": {"policy": "deny"}}}"#, [0, 1]),
        ] {
            let mut findings = Findings::default();
            let renamed = [("consul-server-0".into(), "dc1-server-0".into())];
            review(&[("p".into(), rules.into())].into(), &renamed, false, &mut findings);

            assert_eq!([findings.differences.len(), findings.obstacles.len()], expected, "{rules}");
        }
    }
}
