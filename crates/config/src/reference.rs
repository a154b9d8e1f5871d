//! Generates `docs/reference/configuration.md` from the schema and `reference/keys.txt`, and fails when the committed
//! page is stale.

use std::collections::BTreeMap;

use lictor_reference::{Page, header, row};

use crate::ignored_keys::{IgnoredKeyRule, Notice, WITHOUT_EFFECT};
use crate::keys::{KEYS, Kind, RENAMED, SINGULAR};

const INTRODUCTION: &str = include_str!("reference/introduction.txt");
const DESCRIPTIONS: &str = include_str!("reference/keys.txt");

const RENAMED_INTRODUCTION: &str = "
## Alternative names

The agent reads each of these keys as the key beside it. `check` and `service` hold one definition or several blocks;
the other names are deprecated.

";

const IGNORED_INTRODUCTION: &str = "
## Keys without effect

The agent accepts these Consul keys, and all keys nested under them, so that existing files load unchanged.
`lictor validate` lists those that a configuration sets. For keys marked `yes`, the agent also logs a warning at every
start. A value that matches Lictor's behavior is not reported.

";

#[test]
fn configuration_page_is_current() {
    Page {
        path: "docs/reference/configuration.md",
        source: "crates/config/src/{keys.rs,ignored_keys.rs,reference}",
        test: "config reference",
    }
    .check(&format!("{INTRODUCTION}{}{}{}", key_sections(), renamed_section(), ignored_section()));
}

/// One table for the top-level keys, then one for each block.
fn key_sections() -> String {
    let mut descriptions = descriptions();
    let mut tables: BTreeMap<String, String> = BTreeMap::new();
    for (path, kind) in leaves("", KEYS) {
        let (default, description) =
            descriptions.remove(path.as_str()).unwrap_or_else(|| panic!("reference/keys.txt does not describe {path}"));
        let block = path.split_once('.').map_or("", |(block, _)| block);
        let table =
            tables.entry(block.to_owned()).or_insert_with(|| header(&["key", "type", "default", "description"]));
        table.push_str(&row(&[&format!("`{path}`"), type_name(kind), default, description]));
    }
    let unknown: Vec<&str> = descriptions.into_keys().collect();
    assert!(unknown.is_empty(), "reference/keys.txt describes keys that do not exist: {}", unknown.join(", "));

    let mut text = String::new();
    for (block, table) in &tables {
        let title = if block.is_empty() { "Top-level keys" } else { block.as_str() };
        text.push_str(&format!("\n## {title}\n\n{table}"));
    }
    text
}

fn renamed_section() -> String {
    let mut text = format!("{RENAMED_INTRODUCTION}{}", header(&["key", "read as"]));
    for (alias, key) in RENAMED.iter().chain(SINGULAR) {
        text.push_str(&row(&[&format!("`{alias}`"), &format!("`{key}`")]));
    }
    text
}

/// Keys that are treated alike, for the same reason, share a row.
fn ignored_section() -> String {
    let mut groups: Vec<(&IgnoredKeyRule, Vec<String>)> = Vec::new();
    for rule in WITHOUT_EFFECT {
        let is_alike = |first: &IgnoredKeyRule| {
            (first.notice, first.anyway, first.reason) == (rule.notice, rule.anyway, rule.reason)
        };
        let key = format!("`{}`", rule.key);
        match groups.iter_mut().find(|(first, _)| is_alike(first)) {
            Some((_, keys)) => keys.push(key),
            None => groups.push((rule, vec![key])),
        }
    }

    let mut text = format!("{IGNORED_INTRODUCTION}{}", header(&["keys", "warns", "matching value", "reason"]));
    for (rule, keys) in groups {
        let warns = if rule.notice == Notice::Warn { "yes" } else { "" };
        let matching = if rule.anyway.is_empty() { String::new() } else { format!("`{}`", rule.anyway) };
        text.push_str(&row(&[&keys.join(", "), warns, &matching, rule.reason]));
    }
    text
}

/// Parses `keys.txt` into the default and the description of each key.
fn descriptions() -> BTreeMap<&'static str, (&'static str, &'static str)> {
    let mut found = BTreeMap::new();
    for line in DESCRIPTIONS.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let cells: Vec<&str> = line.splitn(3, '|').map(str::trim).collect();
        let [key, default, description] = cells[..] else {
            panic!("reference/keys.txt: expected `key | default | description`: {line}");
        };
        assert!(!description.is_empty(), "reference/keys.txt does not describe {key}");
        assert!(found.insert(key, (default, description)).is_none(), "reference/keys.txt describes {key} twice");
    }
    found
}

/// Lists the dotted path and type of every key that is not a block, sorted by path.
fn leaves(prefix: &str, keys: &[(&str, Kind)]) -> Vec<(String, Kind)> {
    let mut found = Vec::new();
    for &(name, kind) in keys {
        match kind {
            Kind::Object(children) => found.extend(leaves(&format!("{prefix}{name}."), children)),
            _ => found.push((format!("{prefix}{name}"), kind)),
        }
    }
    found.sort_by(|left, right| left.0.cmp(&right.0));
    found
}

fn type_name(kind: Kind) -> &'static str {
    match kind {
        Kind::Text => "string",
        Kind::Flag => "boolean",
        Kind::Count | Kind::Integer => "integer",
        Kind::Number => "number",
        Kind::Port => "port",
        Kind::Duration => "duration",
        Kind::Texts => "list of strings",
        Kind::TextMap => "map of strings",
        Kind::DurationMap => "map of durations",
        Kind::Map | Kind::Object(_) => "object",
        Kind::Definitions => "list of objects",
    }
}
