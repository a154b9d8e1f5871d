//! Compares two versions of an object field by field, without revealing secrets.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use imara_diff::{Algorithm, Diff, InternedInput};
use serde_json::{Map, Value};

use super::Difference;
use super::secrets::{self, HIDDEN};

/// Computed by the servers.
const IGNORED: [&str; 3] = ["CreateIndex", "ModifyIndex", "Precedence"];
/// A longer value or line is compared in pieces.
const LINE_BYTES_MAX: usize = 256;
/// The most pieces before a change that are searched for the beginning of its block.
const CONTEXT_MAX: usize = 500;
const VALUE_BYTES_MAX: usize = 32 * 1024;
/// Of all differences of one change.
const BYTES_MAX: usize = 64 * 1024;

#[derive(PartialEq)]
struct Field {
    value: String,
    is_secret: bool,
}

/// An object's scalars by path.
#[derive(Default)]
#[non_exhaustive]
pub struct Fields(BTreeMap<String, Field>);

impl Fields {
    pub fn of(object: &Value) -> Self {
        let mut fields = Self::default();
        fields.add("", object);
        fields
    }

    pub fn add(&mut self, path: &str, value: &Value) {
        self.flatten(path, value, false);
    }

    /// Adds a field of which only the fact of a change is recorded. An empty one is absent.
    pub fn add_secret(&mut self, path: &str, value: &[u8]) {
        if !value.is_empty() {
            self.0.insert(path.to_owned(), Field { value: format!("{value:?}"), is_secret: true });
        }
    }

    fn flatten(&mut self, path: &str, value: &Value, is_secret: bool) {
        let field = match value {
            // A nested empty object can have a meaning, as a subset without a filter has.
            Value::Object(fields) if fields.is_empty() && path.contains('.') => {
                Field { value: value.to_string(), is_secret: false }
            }
            Value::Object(fields) => return self.flatten_object(path, fields, is_secret),
            Value::Array(items) if items.iter().any(|item| item.is_object() || item.is_array()) || items.is_empty() => {
                for (at, item) in items.iter().enumerate() {
                    self.flatten(&format!("{path}[{at}]"), item, is_secret);
                }
                return;
            }
            Value::Null => return,
            Value::String(string) if string.is_empty() && !secrets::is_set_header(path) => return,
            Value::Bool(_) => Field { value: value.to_string(), is_secret: false },
            _ => Field {
                value: value.as_str().map_or_else(|| value.to_string(), str::to_owned),
                is_secret: is_secret || secrets::is_secret(path),
            },
        };

        self.0.insert(path.to_owned(), field);
    }

    fn flatten_object(&mut self, path: &str, fields: &Map<String, Value>, is_secret: bool) {
        // A header, gRPC metadata or a query parameter: a name beside a value, or a map from names to values.
        let lowercase = path.to_ascii_lowercase();
        let is_header = ["header", "metadata", "query"].iter().any(|word| lowercase.contains(word));
        let is_name = |key: &str| key.eq_ignore_ascii_case("name") || key.eq_ignore_ascii_case("key");
        let name = fields.iter().find(|(key, _)| is_name(key)).and_then(|(_, name)| name.as_str());

        // Users choose the keys of these maps.
        let has_own_keys = is_header || path.ends_with("Meta");
        for (key, field) in fields.iter().filter(|(key, _)| has_own_keys || !IGNORED.contains(&key.as_str())) {
            let is_credential = is_header && !is_name(key) && secrets::is_credential(name.unwrap_or(key));
            let path = if path.is_empty() { key.clone() } else { format!("{path}.{key}") };
            self.flatten(&path, field, is_secret || is_credential);
        }
    }
}

/// `None` is an object that does not exist. A field has one difference for each place in which it has changed.
pub fn between(old: Option<&Fields>, new: Option<&Fields>) -> Vec<Difference> {
    let paths: BTreeSet<&String> = old.into_iter().chain(new).flat_map(|fields| fields.0.keys()).collect();
    let pairs = paths.into_iter().map(|path| (path, [old, new].map(|fields| fields?.0.get(path))));
    let changed = pairs.filter(|(_, [old, new])| old != new);
    let mut places = changed.flat_map(|(path, fields)| shown(fields).into_iter().map(move |values| (path, values)));

    let mut differences = Vec::new();
    let mut bytes = 0;
    for (path, values) in places.by_ref() {
        let [old, new] = values.map(|value| value.as_deref().map(shortened));
        let difference = Difference { field: shortened(path), old, new };
        bytes += difference.bytes();
        differences.push(difference);
        if bytes > BYTES_MAX {
            break;
        }
    }

    let omitted = places.count();
    if omitted > 0 {
        differences.push(Difference { field: format!("({omitted} more differences)"), ..Difference::default() });
    }
    differences
}

fn shown(fields: [Option<&Field>; 2]) -> Vec<[Option<String>; 2]> {
    let hidden = vec![fields.map(|field| field.map(|_| HIDDEN.to_owned()))];
    if fields.iter().flatten().any(|field| field.is_secret) {
        return hidden;
    }

    let is_long = |value: &String| value.contains('\n') || value.len() > LINE_BYTES_MAX;
    match fields.map(|field| field.map(|field| secrets::redacted(&field.value))) {
        // Only a secret within the value has changed.
        [old, new] if old == new => hidden,
        [Some(old), Some(new)] if is_long(&old) || is_long(&new) => changed_places(&old, &new),
        values => vec![values],
    }
}

/// Each changed place, with its context. A policy may have many rules.
fn changed_places(old: &str, new: &str) -> Vec<[Option<String>; 2]> {
    let [old, new] = [old, new].map(pieces);
    let mut input = InternedInput::default();
    input.update_before(old.iter().copied());
    input.update_after(new.iter().copied());

    let diff = Diff::compute(Algorithm::Myers, &input);
    diff.hunks().map(|hunk| [Some(in_context(&old, hunk.before)), Some(in_context(&new, hunk.after))]).collect()
}

/// The lines of `value`. A long one is split at the ends of blocks and list items.
fn pieces(value: &str) -> Vec<&str> {
    let mut pieces = Vec::new();
    for line in value.split_inclusive('\n') {
        if line.len() > LINE_BYTES_MAX {
            pieces.extend(line.split_inclusive(['}', ',']));
        } else {
            pieces.push(line);
        }
    }

    pieces
}

/// The changed pieces, with one piece on each side and the beginning of their block.
fn in_context(pieces: &[&str], changed: Range<u32>) -> String {
    let (start, end) = (changed.start as usize, changed.end as usize);
    let from = start.saturating_sub(1);
    let shown = pieces[from..pieces.len().min(end + 1)].concat();
    let shown = shown.trim_end_matches('\n');

    let is_boundary = |piece: &str| piece.contains(['{', '}']) && !piece.trim_start().starts_with(['#', '/']);
    let boundary = (start.saturating_sub(CONTEXT_MAX)..start).rev().find(|at| is_boundary(pieces[*at]));
    match boundary.filter(|at| *at < from && !pieces[*at].contains('}')) {
        Some(at) if at + 1 == from => format!("{}{shown}", pieces[at]),
        Some(at) => format!("{}...\n{shown}", pieces[at]),
        None => shown.to_owned(),
    }
}

fn shortened(value: &str) -> String {
    let (shown, rest) = value.split_at(value.floor_char_boundary(VALUE_BYTES_MAX));
    if rest.is_empty() { shown.to_owned() } else { format!("{shown}... ({} more bytes)", rest.len()) }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn differences(old: &Value, new: &Value) -> Vec<Difference> {
        between(Some(&Fields::of(old)), Some(&Fields::of(new)))
    }

    #[test]
    fn distant_changes_of_a_policy_are_both_shown() {
        for separator in [",", "\n"] {
            let rules = Vec::from_iter((0..2_000).map(|n| format!(r#""team-{n}/": {{"policy": "read"}}"#)));
            let old = rules.join(separator);
            let new = old.replace(r#"-7/": {"policy": "read"#, r#"-7/": {"policy": "write"#) + r#", "acl": "write""#;

            let shown = differences(&json!({"Rules": old}), &json!({"Rules": new}));

            let places = Vec::from_iter(shown.iter().filter_map(|difference| difference.new.as_deref()));
            assert!(places.len() == 2 && places.iter().all(|place| place.len() < 200), "{places:?}");
            assert!(places[0].contains(r#""team-7/": {"policy": "write""#) && places[1].ends_with(r#""acl": "write""#));
        }
    }

    #[test]
    fn change_names_its_block_and_is_not_hidden_without_cause() {
        let policy = |access: &str| format!("service \"db\" {{\n# a\n# b }}\n# c\nintentions = \"{access}\"\n}}");
        let set = |headers: Value| json!({"RequestHeaders": {"Set": headers}});
        let author = |value: &str| json!({"Header": [{"Name": "x-author", "Exact": value}]});

        for (old, new, expected) in [
            (json!({"Rules": policy("read")}), json!({"Rules": policy("write")}), "db"),
            (set(json!({"a": "b"})), set(json!({"a": "b", "x-user": ""})), "x-user"),
            (set(json!({"a": "b"})), set(json!({"a": "b", "Precedence": "c"})), "Precedence"),
            (author("ann"), author("bob"), "bob"),
        ] {
            let shown = json!(differences(&old, &new)).to_string();

            assert!(shown.contains(expected), "{expected}: {shown}");
        }
    }

    #[test]
    fn private_key_hides_only_itself() {
        let key = format!("-----BEGIN EC PRIVATE KEY-----\n{}\nhunter2=\n-----END EC PRIVATE KEY-----", "K".repeat(64));
        let open = "# -----BEGIN PRIVATE KEY-----\nacl = \"write\"\n# -----END PRIVATE KEY-----".to_owned();
        let escaped = format!("{}\nacl = \"write\"", json!(key));

        for rules in ["# PRIVATE KEY\nacl = \"write\"".to_owned(), format!("{key}\nacl = \"write\""), open, escaped] {
            let shown = differences(&json!({}), &json!({"Rules": rules})).remove(0).new.unwrap();

            assert!(
                shown.contains("acl = \"write\"") && !shown.contains("KKK") && !shown.contains("hunter2"),
                "{shown}"
            );
        }
    }

    #[test]
    fn credentials_are_hidden_in_any_spelling() {
        for name in ["api_key", "AccessToken", "Ocp-Apim-Subscription-Key", "X-Auth"] {
            let object = json!({
                "Destination": {"RequestHeaders": {"Set": {name: "hunter2", "x-any": "hunter2"}, "Remove": ["shown"]}},
                "Match": {"Header": [{"Name": name, "Exact": "hunter2"}, {"Name": "canary", "Exact": "shown"}]},
                "filters": [{"requestHeaderModifier": {"add": [{"name": "shown", "value": "hunter2"}]}}],
                "Meta": {name: "hunter2", "jwt": "hunter2", "api_keys": ["hunter2"]},
                "Script": format!("provider=aws {name}=hunter2 add('Bearer hunter2')"),
                "URI": format!("https://ann:hunter2&x@shown/keys?{name}=hunter2&version=shown"),
            });

            let shown = json!(differences(&json!({}), &object)).to_string();

            assert!(!shown.contains("hunter2") && shown.matches("shown").count() == 5, "{shown}");
        }
    }
}
