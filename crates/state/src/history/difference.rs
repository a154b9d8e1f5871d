//! Compares two versions of an object field by field, without revealing secrets.

use std::collections::{BTreeMap, BTreeSet};

use lictor_types::history::Difference;
use serde_json::Value;

const HIDDEN: &str = "(hidden)";
/// Computed by the servers.
const IGNORED: [&str; 3] = ["CreateIndex", "ModifyIndex", "Precedence"];
/// A field or header with one of these in its name may hold a secret. Envoy's escape hatches end in `_json`.
const SENSITIVE: [&str; 11] = [
    "privatekey",
    "secret",
    "password",
    "-token",
    "_token",
    "authorization]",
    "cookie",
    "api-key",
    "apikey",
    "local.jwks",
    "_json",
];
const VALUE_BYTES_MAX: usize = 2048;
/// Of all differences of one change.
const BYTES_MAX: usize = 64 * 1024;

#[derive(PartialEq)]
struct Field {
    value: String,
    is_secret: bool,
}

/// An object's scalars by path.
#[derive(Default)]
pub(super) struct Fields(BTreeMap<String, Field>);

fn is_sensitive(name: &str) -> bool {
    let name = format!("{}]", name.to_ascii_lowercase());
    name.ends_with(".token]") || SENSITIVE.iter().any(|word| name.contains(word))
}

impl Fields {
    pub(super) fn of(object: &Value) -> Self {
        let mut fields = Self::default();
        fields.add("", object);
        fields
    }

    pub(super) fn add(&mut self, path: &str, value: &Value) {
        self.flatten(path, value, false);
    }

    /// Adds a field of which only the fact of a change is recorded. An empty one is absent.
    pub(super) fn add_secret(&mut self, path: &str, value: &[u8]) {
        if !value.is_empty() {
            self.0.insert(path.to_owned(), Field { value: format!("{value:?}"), is_secret: true });
        }
    }

    fn flatten(&mut self, path: &str, value: &Value, is_secret: bool) {
        let value = match value {
            // A nested empty object can have a meaning, as a subset without a filter has.
            Value::Object(fields) if fields.is_empty() && path.contains('.') => value.to_string(),
            Value::Object(fields) => {
                // A header, gRPC metadata or a query parameter, as a name beside a value.
                let is_name = |key: &str| key.eq_ignore_ascii_case("name") || key.eq_ignore_ascii_case("key");
                let is_header =
                    ["header", "metadata", "queryparam"].iter().any(|it| path.to_ascii_lowercase().contains(it));
                let hides = is_header
                    && fields
                        .iter()
                        .any(|(key, it)| is_name(key) && it.as_str().is_some_and(|it| is_sensitive(&format!(".{it}"))));
                for (key, field) in fields.iter().filter(|(key, _)| !IGNORED.contains(&key.as_str())) {
                    let path = if path.is_empty() { key.clone() } else { format!("{path}.{key}") };
                    self.flatten(&path, field, is_secret || hides && !is_name(key));
                }
                return;
            }
            Value::Array(items) if items.iter().all(|it| it.is_object() || it.is_array()) => {
                return items
                    .iter()
                    .enumerate()
                    .for_each(|(at, it)| self.flatten(&format!("{path}[{at}]"), it, is_secret));
            }
            Value::Null => return,
            Value::String(string) if string.is_empty() => return,
            Value::String(string) => string.clone(),
            _ => value.to_string(),
        };
        // The name of a source is a service's, which may have any word in it.
        let name = path.strip_prefix("Sources[").and_then(|it| it.split_once(']')).map_or(path, |(_, rest)| rest);
        let is_secret = is_secret || is_sensitive(name) || value.contains("PRIVATE KEY");
        self.0.insert(path.to_owned(), Field { value, is_secret });
    }
}

/// `None` is an object that does not exist.
pub(super) fn between(old: Option<&Fields>, new: Option<&Fields>) -> Vec<Difference> {
    let paths: BTreeSet<&String> = old.into_iter().chain(new).flat_map(|it| it.0.keys()).collect();
    let pairs = paths.into_iter().map(|path| (path, [old, new].map(|it| it?.0.get(path))));
    let mut changed = pairs.filter(|(_, [old, new])| old != new);
    let mut differences = Vec::new();
    let mut bytes = 0;
    for (path, fields) in changed.by_ref() {
        let mut difference = Difference::default();
        difference.field = shortened(path);
        [difference.old, difference.new] = shown(fields);
        bytes += difference.field.len() + difference.old.iter().chain(&difference.new).map(String::len).sum::<usize>();
        differences.push(difference);
        if bytes > BYTES_MAX {
            break;
        }
    }
    let omitted = changed.count();
    if omitted > 0 {
        let mut rest = Difference::default();
        rest.field = format!("({omitted} more fields)");
        differences.push(rest);
    }
    differences
}

fn shown(fields: [Option<&Field>; 2]) -> [Option<String>; 2] {
    match fields {
        _ if fields.iter().flatten().any(|it| it.is_secret) => fields.map(|it| it.map(|_| HIDDEN.to_owned())),
        [Some(old), Some(new)] if old.value.contains('\n') => {
            changed_lines(&old.value, &new.value).map(|it| Some(shortened(&it)))
        }
        _ => fields.map(|it| it.map(|it| shortened(&it.value))),
    }
}

/// Without the lines that both begin and end with, except one of each as context. A policy may have many rules.
fn changed_lines(old: &str, new: &str) -> [String; 2] {
    let [old, new] = [old, new].map(|it| Vec::from_iter(it.split('\n')));
    let head = old.iter().zip(&new).take_while(|(old, new)| old == new).count();
    let tail = old[head..].iter().rev().zip(new[head..].iter().rev()).take_while(|(old, new)| old == new).count();
    [old, new].map(|lines| lines[head.saturating_sub(1)..lines.len() - tail.saturating_sub(1)].join("\n"))
}

fn shortened(value: &str) -> String {
    let end = value.floor_char_boundary(VALUE_BYTES_MAX);
    format!("{}{}", &value[..end], if end < value.len() { "..." } else { "" })
}
