//! Normalizes, type-checks and merges configuration sources.

use serde_json::{Map, Value};

use crate::ignored_keys::{Notice, WITHOUT_EFFECT};
use crate::keys::{KEYS, Kind, RENAMED, SINGULAR};
use crate::source::Source;
use crate::{ConfigProblem, IgnoredKey};

/// Minimum similarity, from 0 to 1, for suggesting a key in an error.
const NEAR: f64 = 0.7;

/// Lowercases keys, renames deprecated ones, and moves singular keys into their lists.
pub(crate) fn rename(source: &mut Source, warnings: &mut Vec<String>) {
    lower_keys(&mut source.root, KEYS);
    join_blocks(&mut source.root, KEYS);
    for (old, new) in RENAMED {
        if let Some(value) = take(&mut source.root, old) {
            warnings.push(format!("{}: {old} is deprecated; use {new}", source.name));
            put(&mut source.root, new, value);
            // The deprecated key predates client certificates for gRPC and never applied to it.
            if *old == "verify_incoming" {
                put(&mut source.root, "tls.grpc.verify_incoming", false.into());
            }
        }
    }
    for (singular, plural) in SINGULAR {
        if let Some(value) = source.root.remove(*singular) {
            put(&mut source.root, plural, value);
        }
    }
}

/// Keys are case-insensitive, as in Consul: `Service` becomes `service` unless both exist. User-defined names keep
/// their case.
fn lower_keys(object: &mut Map<String, Value>, known: &[(&str, Kind)]) {
    let written: Vec<String> =
        object.keys().filter(|key| key.bytes().any(|byte| byte.is_ascii_uppercase())).cloned().collect();
    for key in written {
        let lower = key.to_ascii_lowercase();
        if !object.contains_key(&lower)
            && let Some(value) = object.remove(&key)
        {
            object.insert(lower, value);
        }
    }
    for (name, kind) in known {
        let Kind::Object(below) = kind else { continue };
        match object.get_mut(*name) {
            Some(Value::Object(one)) => lower_keys(one, below),
            Some(Value::Array(blocks)) => {
                blocks.iter_mut().filter_map(Value::as_object_mut).for_each(|block| lower_keys(block, below));
            }
            _ => {}
        }
    }
}

/// Merges a list of blocks into one object. HCL 1 represents every block as a list, and many generated files follow it.
fn join_blocks(object: &mut Map<String, Value>, known: &[(&str, Kind)]) {
    for (name, kind) in known {
        let below = match kind {
            Kind::Object(below) => *below,
            Kind::Map | Kind::TextMap | Kind::DurationMap => &[],
            _ => continue,
        };
        match object.get_mut(*name) {
            Some(Value::Object(there)) => join_blocks(there, below),
            Some(Value::Array(blocks)) if blocks.iter().all(Value::is_object) => {
                let mut joined = Map::new();
                for mut block in std::mem::take(blocks) {
                    if let Some(block) = block.as_object_mut() {
                        join_blocks(block, below);
                        merge(&mut joined, std::mem::take(block));
                    }
                }
                object.insert((*name).to_owned(), Value::Object(joined));
            }
            _ => {}
        }
    }
}

fn take(root: &mut Map<String, Value>, path: &str) -> Option<Value> {
    match path.split_once('.') {
        None => root.remove(path),
        Some((head, rest)) => take(root.get_mut(head)?.as_object_mut()?, rest),
    }
}

/// Sets `path` unless it is already set. Lists are appended to.
pub(crate) fn put(root: &mut Map<String, Value>, path: &str, value: Value) {
    if let Some((head, rest)) = path.split_once('.') {
        let below = root.entry(head).or_insert_with(|| Value::Object(Map::new()));
        if let Value::Object(below) = below {
            put(below, rest, value);
        }
        return;
    }
    let is_list = matches!(path, "services" | "checks" | "retry_join" | "retry_join_wan");
    if is_list {
        let all = root.remove(path).into_iter().chain([value]).flat_map(items).collect();
        root.insert(path.into(), Value::Array(all));
    } else {
        root.entry(path).or_insert(value);
    }
}

/// Returns the items of a list, treating a single value as a list of one.
fn items(value: Value) -> Vec<Value> {
    match value {
        Value::Array(items) => items,
        Value::Null => Vec::new(),
        one => vec![one],
    }
}

/// Reports and removes unknown keys, values of the wrong type, and ignored keys.
pub(crate) fn check(
    source: &mut Source,
    warnings: &mut Vec<String>,
    ignored: &mut Vec<IgnoredKey>,
    problems: &mut Vec<ConfigProblem>,
) {
    let mut checker = Checker { file: &source.name, warnings, ignored, problems };
    checker.object("", &mut source.root, KEYS);
}

struct Checker<'a> {
    file: &'a str,
    warnings: &'a mut Vec<String>,
    ignored: &'a mut Vec<IgnoredKey>,
    problems: &'a mut Vec<ConfigProblem>,
}

impl Checker<'_> {
    fn object(&mut self, above: &str, object: &mut Map<String, Value>, known: &'static [(&'static str, Kind)]) {
        object.retain(|key, value| {
            let path = if above.is_empty() { key.clone() } else { format!("{above}.{key}") };
            if let Some((_, kind)) = known.iter().find(|(name, _)| name == key) {
                return !value.is_null() && self.value(&path, value, *kind);
            }
            if let Some(entry) = WITHOUT_EFFECT.iter().find(|entry| entry.key == path) {
                let written = value.to_string();
                if value.is_null() || written == entry.anyway {
                    return false;
                }
                self.ignored.push(IgnoredKey { file: self.file.into(), key: path.clone(), reason: entry.reason });
                if entry.notice == Notice::Warn {
                    self.warnings.push(format!("{}: {path} has no effect: {}", self.file, entry.reason));
                }
                return false;
            }
            self.problems.push(ConfigProblem::UnknownKey {
                file: self.file.into(),
                nearest: nearest(above, key, known),
                key: path,
            });
            false
        });
    }

    /// Coerces `value` to `kind`. Returns false if that is impossible.
    fn value(&mut self, path: &str, value: &mut Value, kind: Kind) -> bool {
        // Templates write null for an unset variable. As in Consul, it is an empty string in a map.
        match (kind, &mut *value) {
            (Kind::TextMap, Value::Object(texts)) => {
                texts.values_mut().filter(|text| text.is_null()).for_each(|text| *text = "".into());
            }
            (Kind::Texts | Kind::Definitions, Value::Array(items)) => items.retain(|item| !item.is_null()),
            _ => {}
        }
        match (kind, &mut *value) {
            (Kind::Text, Value::String(_)) | (Kind::Flag, Value::Bool(_)) | (Kind::Map, Value::Object(_)) => true,
            (Kind::Flag, Value::String(text)) if text == "true" || text == "false" => {
                *value = Value::Bool(text == "true");
                true
            }
            (Kind::Count, Value::Number(number)) if number.as_u64().is_some_and(|number| number <= u32::MAX.into()) => {
                true
            }
            (Kind::Integer, Value::Number(number)) if number.is_i64() => true,
            (Kind::Number, Value::Number(_)) => true,
            (Kind::Port, Value::Number(number)) if number.as_i64().is_some_and(|port| port <= u16::MAX.into()) => true,
            (Kind::Duration, Value::String(text)) => match lictor_types::duration::parse(text) {
                Ok(_) => true,
                Err(_) => self.wrong(path, "a duration with a unit, for example \"10s\"", value),
            },
            (Kind::Texts, Value::String(_)) => {
                *value = items(value.take()).into();
                true
            }
            (Kind::Texts, Value::Array(texts)) if texts.iter().all(Value::is_string) => true,
            (Kind::TextMap, Value::Object(texts)) => match texts.iter().find(|(_, text)| !text.is_string()) {
                None => true,
                Some((name, other)) => {
                    let (path, other) = (format!("{path}.{name}"), other.clone());
                    self.wrong(&path, "a string", &other)
                }
            },
            (Kind::DurationMap, Value::Object(durations)) => {
                let file = self.file;
                let problems = &mut *self.problems;
                durations.retain(|name, duration| {
                    let valid = duration.as_str().is_some_and(|text| lictor_types::duration::parse(text).is_ok());
                    if !valid {
                        problems.push(ConfigProblem::WrongKind {
                            file: file.into(),
                            key: format!("{path}.{name}"),
                            expected: "a duration with a unit, for example \"10s\"".into(),
                            found: duration.to_string(),
                        });
                    }
                    valid
                });
                true
            }
            (Kind::Object(known), Value::Object(object)) => {
                self.object(path, object, known);
                true
            }
            (Kind::Definitions, Value::Object(_)) => {
                *value = items(value.take()).into();
                true
            }
            (Kind::Definitions, Value::Array(definitions)) if definitions.iter().all(Value::is_object) => true,
            (kind, _) => self.wrong(path, expected(kind), value),
        }
    }

    fn wrong(&mut self, path: &str, expected: &str, found: &Value) -> bool {
        self.problems.push(ConfigProblem::WrongKind {
            file: self.file.into(),
            key: path.into(),
            expected: expected.into(),
            // A secret of the wrong type must not appear in the log.
            found: match found {
                Value::Array(_) => "a list".into(),
                Value::Object(_) => "an object".into(),
                Value::String(_) if path.contains("token") => "a string".into(),
                other => other.to_string(),
            },
        });
        false
    }
}

fn expected(kind: Kind) -> &'static str {
    match kind {
        Kind::Text => "a string",
        Kind::Flag => "true or false",
        Kind::Count => "a non-negative integer",
        Kind::Integer => "an integer",
        Kind::Number => "a number, or -1 for no limit",
        Kind::Port => "a port from 1 to 65535, or -1 to disable",
        Kind::Duration => "a duration with a unit, for example \"10s\"",
        Kind::Texts => "a list of strings",
        Kind::TextMap => "an object of strings",
        Kind::DurationMap => "an object of durations",
        Kind::Map | Kind::Object(_) => "an object",
        Kind::Definitions => "a list of objects",
    }
}

/// Returns the dotted path of the known sibling key most similar to `key`.
fn nearest(above: &str, key: &str, known: &[(&str, Kind)]) -> Option<String> {
    let accepted = WITHOUT_EFFECT.iter().filter_map(|entry| match entry.key.rsplit_once('.') {
        Some((parent, name)) => (parent == above).then_some(name),
        None => above.is_empty().then_some(entry.key),
    });
    known
        .iter()
        .map(|(name, _)| *name)
        .chain(accepted)
        .chain(SINGULAR.iter().map(|(name, _)| *name).filter(|_| above.is_empty()))
        .map(|name| (strsim::normalized_damerau_levenshtein(name, key), name))
        .filter(|(likeness, _)| *likeness >= NEAR)
        .max_by(|left, right| left.0.total_cmp(&right.0))
        .map(|(_, name)| if above.is_empty() { name.to_owned() } else { format!("{above}.{name}") })
}

/// Merges `later` into `root`: scalars are replaced, lists appended, objects merged.
pub(crate) fn merge(root: &mut Map<String, Value>, later: Map<String, Value>) {
    for (key, value) in later {
        match (root.get_mut(&key), value) {
            (Some(Value::Object(there)), Value::Object(more)) => merge(there, more),
            (Some(Value::Array(there)), Value::Array(more)) => there.extend(more),
            (_, value) => {
                root.insert(key, value);
            }
        }
    }
}
