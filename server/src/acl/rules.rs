//! Parses ACL rules from HCL or JSON into the form that the authorizer evaluates.

use lictor_config::hcl;
use lictor_types::Resource;
use lictor_types::access::{Level, Rule};
use serde_json::{Map, Value};

/// The maximum size of a policy's rules. A policy with a thousand keys needs a tenth of this.
const RULES_BYTES_MAX: usize = 512 * 1024;

/// Resources whose rules take a name, by Consul keyword.
const NAMED: [(&str, Resource); 7] = [
    ("agent", Resource::Agent),
    ("event", Resource::Event),
    ("key", Resource::Key),
    ("node", Resource::Node),
    ("query", Resource::Query),
    ("service", Resource::Service),
    ("session", Resource::Session),
];
/// Resources whose rules take no name.
const SINGLE: [(&str, Resource); 4] = [
    ("acl", Resource::Acl),
    ("keyring", Resource::Keyring),
    ("mesh", Resource::Mesh),
    ("operator", Resource::Operator),
];
/// Consul resources that Lictor does not have. Their rules are ignored.
const UNSUPPORTED: [&str; 6] =
    ["identity", "identity_prefix", "namespace", "namespace_prefix", "partition", "partition_prefix"];

/// The fields of a rule's block.
const FIELDS: [&str; 2] = ["policy", "intentions"];

/// A word in a policy that has no effect.
struct UnknownKeyword {
    keyword: String,
    /// Whether the word may be a misspelled rule that denies something.
    hides_deny: bool,
}

#[derive(Default)]
struct Parsed {
    rules: Vec<Rule>,
    strays: Vec<UnknownKeyword>,
    peering: Option<Level>,
    mesh_gateway: Option<Level>,
}

/// Parses the rules in `text`. As in Consul, keywords ignore case and unknown words are skipped.
///
/// # Errors
/// Describes the invalid rule and the expected form.
pub(crate) fn parse(text: &str) -> Result<Vec<Rule>, String> {
    Ok(read(text)?.rules)
}

/// The `peering` rule in `text`. It is not stored with the others, because an earlier release could not decode it.
pub(crate) fn peering(text: &str) -> Option<Level> {
    text.to_ascii_lowercase().contains("peering").then(|| read(text).ok()?.peering).flatten()
}

/// Like [`peering`], for the rule that grants a mesh gateway its identity without the rest of `mesh`.
pub(crate) fn mesh_gateway(text: &str) -> Option<Level> {
    text.to_ascii_lowercase().contains("mesh_gateway").then(|| read(text).ok()?.mesh_gateway).flatten()
}

/// Returns one warning for each word in the rules `text` that has no effect.
///
/// # Errors
/// The rules are invalid, or skipping a word could drop a `deny`.
pub fn warnings(text: &str) -> Result<Vec<String>, String> {
    let strays = read(text)?.strays;
    if let Some(UnknownKeyword { keyword, .. }) = strays.iter().find(|stray| stray.hides_deny) {
        return Err(format!("Failed to parse ACL rules: unknown word {keyword:?} holds a \"deny\": {}", keywords()));
    }
    Ok(strays.iter().map(|stray| format!("{:?} in the ACL rules has no effect", stray.keyword)).collect())
}

fn read(text: &str) -> Result<Parsed, String> {
    let wrong = |error: &dyn std::fmt::Display| format!("Failed to parse ACL rules: {error}");
    if text.len() > RULES_BYTES_MAX {
        return Err(wrong(&format_args!("{} bytes exceed the limit of {RULES_BYTES_MAX}", text.len())));
    }
    let Value::Object(items) = hcl::parse(text).map_err(|error| wrong(&error))? else {
        return Err(wrong(&"expected blocks such as key \"a\" { policy = \"read\" }"));
    };
    let mut parsed = Parsed::default();
    for (written, value) in &items {
        let keyword = written.to_ascii_lowercase();
        let (stem, is_prefix) = keyword.strip_suffix("_prefix").map_or((keyword.as_str(), false), |stem| (stem, true));
        if let Some((_, resource)) = SINGLE.iter().find(|(known, _)| *known == keyword) {
            if value != "" {
                parsed.rules.push(Rule::exact(*resource, "", level(&keyword, "", value, false)?));
            }
        } else if keyword == "peering" || keyword == "mesh_gateway" {
            let rule = if keyword == "peering" { &mut parsed.peering } else { &mut parsed.mesh_gateway };
            // Earlier releases stored any value here, so an invalid one cannot fail the policy.
            *rule = (value != "").then(|| level(&keyword, "", value, false).unwrap_or(Level::Deny));
        } else if let Some((_, resource)) = NAMED.iter().find(|(known, _)| *known == stem) {
            for (name, body) in bodies(&keyword, value)? {
                add(&mut parsed, *resource, (&keyword, name, is_prefix), body)?;
            }
        } else {
            let hides_deny = !UNSUPPORTED.contains(&keyword.as_str()) && holds_deny(value);
            parsed.strays.push(UnknownKeyword { keyword: written.clone(), hides_deny });
        }
    }
    Ok(parsed)
}

fn holds_deny(value: &Value) -> bool {
    match value {
        Value::String(text) => text.trim().eq_ignore_ascii_case("deny"),
        Value::Array(items) => items.iter().any(holds_deny),
        Value::Object(fields) => fields.values().any(holds_deny),
        _ => false,
    }
}

fn keywords() -> String {
    let single: Vec<&str> = SINGLE.iter().map(|(keyword, _)| *keyword).collect();
    let named: Vec<String> = NAMED.iter().map(|(keyword, _)| format!("{keyword}, {keyword}_prefix")).collect();
    format!("expected one of {}, {}", single.join(", "), named.join(", "))
}

/// A block, by field.
type Body = Map<String, Value>;

/// Returns each name with its block. HCL represents repeated blocks as a list.
fn bodies<'a>(keyword: &str, value: &'a Value) -> Result<Vec<(&'a str, &'a Body)>, String> {
    let no_block = || {
        format!(
            "Failed to parse ACL rules: {keyword} takes a name and a block: {keyword} \"NAME\" {{ policy = \"read\" }}"
        )
    };
    let mut found = Vec::new();
    for by_name in objects(value).ok_or_else(no_block)? {
        for (name, body) in by_name {
            found.extend(objects(body).ok_or_else(no_block)?.into_iter().map(|body| (name.as_str(), body)));
        }
    }
    Ok(found)
}

fn objects(value: &Value) -> Option<Vec<&Body>> {
    match value {
        Value::Object(one) => Some(vec![one]),
        Value::Array(several) => several.iter().map(Value::as_object).collect(),
        _ => None,
    }
}

fn add(
    Parsed { rules, strays, .. }: &mut Parsed,
    resource: Resource,
    (keyword, name, is_prefix): (&str, &str, bool),
    body: &Body,
) -> Result<(), String> {
    let rule = |resource, level| Rule { resource, name: name.to_owned(), is_prefix, level };
    let keys = FIELDS.map(|field| body.keys().rev().find(|key| key.eq_ignore_ascii_case(field)));
    let [policy, intentions] = keys.map(|key| body.get(key?));
    let is_read = |key: &String| Some(key) == keys[0] || (resource == Resource::Service && Some(key) == keys[1]);
    let unread = body.iter().filter(|(key, _)| !is_read(key));
    strays.extend(unread.map(|(key, value)| UnknownKeyword { keyword: key.clone(), hides_deny: holds_deny(value) }));
    let policy = policy.unwrap_or(&Value::Null);
    let granted = level(keyword, name, policy, resource == Resource::Key)?;
    rules.push(rule(resource, granted));
    if resource == Resource::Service {
        // As in Consul, read or write access to a service implies read access to its intentions.
        let intentions = match intentions.filter(|value| *value != "") {
            None | Some(Value::Null) if granted == Level::Deny => Level::Deny,
            None | Some(Value::Null) => Level::Read,
            Some(value) => level("service intentions", name, value, false)?,
        };
        rules.push(rule(Resource::Intention, intentions));
    }
    Ok(())
}

fn level(keyword: &str, name: &str, value: &Value, may_list: bool) -> Result<Level, String> {
    Ok(match value.as_str().map(str::to_ascii_lowercase).as_deref() {
        Some("read") => Level::Read,
        Some("write") => Level::Write,
        Some("deny") => Level::Deny,
        Some("list") if may_list => Level::List,
        _ => {
            let of = if name.is_empty() { String::new() } else { format!(" for {name:?}") };
            return Err(format!("Invalid {keyword} policy{of}: {value} is none of \"read\", \"write\" and \"deny\""));
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hcl_and_json_parse_to_the_same_rules() {
        let hcl = r#"
            # who reads
            key_prefix "app/" { policy = "list" }
            key "app/secret" { policy = "deny" }
            key_prefix "" { policy = "read" }
            service "web" { policy = "write" intentions = "write" }
            service_prefix "" { policy = "read" }
            operator = "read"
            namespace_prefix "" { policy = "read" }
        "#;
        let json = r#"{"key_prefix": {"app/": {"policy": "list"}, "": {"policy": "read"}}, "key": {"app/secret": {"policy": "deny"}},
            "service": {"web": {"policy": "write", "intentions": "write"}}, "service_prefix": {"": {"policy": "read"}},
            "operator": "read"}"#;
        let sorted = |text: &str| {
            let mut rules: Vec<String> = parse(text).unwrap().iter().map(|rule| format!("{rule:?}")).collect();
            rules.sort();
            rules
        };
        assert_eq!(sorted(hcl), sorted(json));
        let rules = parse(hcl).unwrap();
        assert!(rules.contains(&Rule::exact(Resource::Intention, "web", Level::Write)));
        assert!(rules.contains(&Rule::prefix(Resource::Intention, "", Level::Read)));
        assert!(rules.contains(&Rule::exact(Resource::Operator, "", Level::Read)));
        assert_eq!(parse("").unwrap(), []);
    }

    #[test]
    fn parse_errors_name_the_expected_form() {
        for (text, message) in [
            ("key \"a\" { policy = \"bad\" }", "Invalid key policy for \"a\": \"bad\" is none of"),
            ("key \"a\" { }", "Invalid key policy for \"a\": null"),
            ("service \"a\" { policy = \"list\" }", "Invalid service policy"),
            ("key \"a\" { ", "Failed to parse ACL rules: line 1"),
            ("key = \"read\"", "takes a name and a block"),
            ("operator = \"all\"", "Invalid operator policy: \"all\""),
            ("{\"key\": ", "Failed to parse ACL rules"),
        ] {
            let problem = parse(text).unwrap_err();
            assert!(problem.contains(message), "{text}: {problem}");
        }
    }

    #[test]
    fn keywords_ignore_case_and_an_unknown_one_is_a_warning() {
        let text = r#"Key "a" { Policy = "DENY" note = "x" } agents_prefix "" { policy = "read" } acl = """#;
        assert_eq!(parse(text).unwrap(), [Rule::exact(Resource::Key, "a", Level::Deny)]);
        let expected = ["note", "agents_prefix"].map(|keyword| format!("{keyword:?} in the ACL rules has no effect"));
        assert_eq!(warnings(text).unwrap(), expected);
    }

    #[test]
    fn unknown_keyword_that_could_drop_a_deny_is_an_error() {
        for (text, keyword) in [
            (r#"keyprefix "a" { policy = "deny" }"#, "keyprefix"),
            (r#"stray key "a" { policy = "Deny" }"#, "stray"),
            (r#"service "a" { policy = "read" intention = "deny" }"#, "intention"),
            (r#"key "a" { policy = "read" Policy = "deny" }"#, "Policy"),
        ] {
            let error = warnings(text).unwrap_err();
            assert!(error.contains(&format!("unknown word {keyword:?} holds a \"deny\"")), "{error}");
        }
    }
}
