//! Product code reads config entries and intentions through `lictor_types::policy` and `intention_rule`, not by strings.

use std::collections::BTreeSet;

use lictor_types::ConfigKind;
use lictor_types::config_entry::stored_fields;

use crate::source::{PRODUCT, assert_exists, must_be_absent, production_code};

/// The code that parses or validates entries and intentions, in the spellings of users or of Consul.
const PARSERS: &[&str] = &[
    "crates/types/src/config_entry",
    "crates/types/src/policy/proxy_config.rs",
    "crates/config/src/config_entry.rs",
    "operator/src/controllers/policy/entry.rs",
    "operator/src/controllers/policy/external_auth.rs",
    "server/src/archive/consul",
    "cli/src/commands/config.rs",
    "cli/src/commands/migrate/json.rs",
    // The selectors of filter expressions, which users write as strings.
    "crates/filter/src",
];

/// The code that parses a proxy's registration, or an extension's free-form arguments. Those have fields of the same names.
const OTHER_PARSERS: &[&str] = &[
    "crates/types/src/service/validate.rs",
    "crates/config/src/registration",
    "crates/agent-core/src/local/exposed.rs",
    "crates/proxy-config/src/access_log.rs",
    "crates/proxy-config/src/exposed_path.rs",
    "crates/proxy-config/src/guards/",
    "crates/proxy-config/src/transparent.rs",
    "cli/src/commands/connect/redirect_traffic.rs",
    "cli/src/commands/connect/proxy/agent.rs",
];

/// The code that reads or writes other documents, in which such a name occurs too.
const OTHER_DOCUMENTS: &[&str] = &[
    "crates/gossip/src/wire/serf.rs",
    "crates/types/src/discovery_chain.rs",
    "plugin/src/adopt/registrations.rs",
    "cli/src/commands/connect/envoy.rs",
    "cli/src/commands/snapshot/decode.rs",
];

/// Fields of intentions, which have no schema.
const OF_INTENTIONS: [&str; 8] =
    ["Sources", "Action", "Permissions", "PortPermissions", "Precedence", "JWT", "Providers", "SourceName"];

/// Fields that the catalog or other routes have too. They count only after a variable of [`ENTRIES`].
const AMBIGUOUS: &[&str] = &[
    "Config",
    "Datacenter",
    "Datacenters",
    "Kind",
    "Meta",
    "Mode",
    "Name",
    "Peer",
    "Port",
    "Rules",
    "Service",
    "Services",
    "Type",
];
/// What the code calls an entry, an intention, or a part of one.
const ENTRIES: &[&str] = &[
    "entry",
    "defaults",
    "resolver",
    "router",
    "splitter",
    "mesh",
    "provider",
    "intention",
    "permission",
    "source",
    "route",
    "split",
    "failover",
    "listener",
];
/// What precedes the string in a read.
const ACCESSORS: &[&str] = &[
    ".get(",
    ".get_mut(",
    ".remove(",
    ".pointer(",
    ".pointer_mut(",
    ".text(",
    ".texts(",
    ".truth(",
    ".number(",
    ".positive(",
    ".port(",
    ".within(",
    ".rows(",
    ".contains(r#\"",
    ": &str = ",
];

#[test]
fn no_field_of_a_config_entry_is_read_by_a_string() {
    let paths = ConfigKind::ALL.into_iter().flat_map(stored_fields).map(|(path, _)| path);
    let mut names = BTreeSet::from_iter(OF_INTENTIONS.map(str::to_owned));
    for path in paths {
        names.extend(
            path.split(['.', '[', ']']).filter(|name| !name.is_empty() && !AMBIGUOUS.contains(name)).map(str::to_owned),
        );
    }
    let parsers = [PARSERS, OTHER_PARSERS, OTHER_DOCUMENTS].concat();
    parsers.iter().for_each(|path| assert_exists(path));

    let mut reads = Vec::new();
    for (path, code) in PRODUCT.iter().flat_map(|directory| production_code(directory)) {
        if !parsers.iter().any(|parser| path.starts_with(parser)) {
            let lines = code.lines().filter(|line| reads_by_string(line, &names));
            reads.extend(lines.map(|line| format!("{path}: {}", line.trim())));
        }
    }

    assert!(reads.is_empty(), "read a view of lictor_types::policy instead:\n{}", reads.join("\n"));
}

#[test]
fn one_module_knows_the_encodings_of_intentions() {
    must_be_absent(
        PRODUCT,
        &[
            "AUDIT_SOURCE",
            "\"lictor.audit\"",
            "x-lictor-jwt",
            "JWT_HEADER",
            "intention_jwt::split",
            "lictor-ports",
            "PORTS_META_KEY",
        ],
        // The second has only the released declaration of the constant.
        &["crates/types/src/intention_rule.rs", "crates/types/src/intention.rs"],
        "use SourceIntention::rule, or another function of lictor_types::intention_rule",
    );
}

#[test]
fn reads_are_recognized_in_each_form() {
    let names = BTreeSet::from(["Routes".to_owned()]);

    for line in [
        r#"json["Routes"]"#,
        r#"json.get("Routes")"#,
        r#"json.pointer("/Routes/0")"#,
        r#"const FIELD: &str = "Routes";"#,
        r##"json.contains(r#""Routes":["#)"##,
        r#"entry["Rotes"]"#,
        r#"text_field(json, "Routes")"#,
        "entry.field(name)",
        "stored.body.get(name)",
    ] {
        assert!(reads_by_string(line, &names), "{line}");
    }
    for line in [
        r#"json!({ "Routes": routes })"#,
        r#"#[serde(rename = "Routes")]"#,
        r#"node["Address"]"#,
        r#"let headings = ["Routes"];"#,
    ] {
        assert!(!reads_by_string(line, &names), "{line}");
    }
}

fn reads_by_string(line: &str, names: &BTreeSet<String>) -> bool {
    let reads_body =
        ["entry.field(", ".body.get(", ".body.text(", ".body.iter("].iter().any(|call| line.contains(call));

    reads_body || line.match_indices('"').any(|(quote, _)| is_read(&line[..quote], &line[quote + 1..], names))
}

/// Whether the string that begins between `before` and `after` reads a field.
fn is_read(before: &str, after: &str, names: &BTreeSet<String>) -> bool {
    // A JSON pointer counts by its first step.
    let name = after.trim_start_matches('/').split(['"', '/']).next().unwrap_or_default();
    if !name.starts_with(char::is_uppercase) {
        return false;
    }

    // This finds a misspelt field too.
    let indexed = before.strip_suffix('[');
    let is_of_entry = indexed.is_some_and(|variable| ENTRIES.iter().any(|entry| variable.ends_with(entry)));
    if is_of_entry || before.ends_with(".field(") && !after.contains("\", ") {
        return true;
    }

    let is_index =
        indexed.is_some_and(|variable| !variable.is_empty() && !variable.ends_with([' ', '(', '&', '[', '!']));
    let is_argument = ACCESSORS.iter().any(|accessor| before.ends_with(accessor)) || before.contains("text_field(");
    names.contains(name) && (is_index || is_argument)
}
