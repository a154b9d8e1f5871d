//! Normalizes config entry input. Accepts CamelCase or snake_case keys, a single block for a one-element list, numbers
//! as strings, and durations as strings or nanoseconds.

use std::collections::BTreeMap;

use serde_json::{Map, Number, Value};

use crate::duration;

/// The type of a field.
#[derive(Clone, Copy)]
pub(super) enum Shape {
    /// A string.
    Text,
    /// A string, normalized to lower case.
    Lower,
    /// A string, normalized to upper case.
    Upper,
    /// An integer.
    Integer,
    /// A percentage with two decimal places.
    Share,
    /// A boolean.
    Boolean,
    /// A duration, serialized in Go's format.
    Duration,
    /// A duration, serialized as nanoseconds.
    Nanoseconds,
    /// A list of strings.
    Texts,
    /// A list of strings, normalized to upper case.
    Uppers,
    /// A list of integers.
    Integers,
    /// A map of strings.
    TextMap,
    /// Arbitrary JSON, which is not interpreted.
    Free,
    /// An object.
    Object(Fields),
    /// A list of objects.
    List(Fields),
    /// A map of objects.
    Map(Fields),
    /// Accepted and discarded: a field that clients echo back from a read, or one that has no effect.
    Dropped,
}

/// When a field is serialized.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Presence {
    /// The field is present when it is not empty.
    Filled,
    /// The field is present when it was given, even if it is empty.
    Given,
    /// Always.
    Always,
}

/// A field of a kind of entry.
pub(super) struct Field {
    pub(super) name: &'static str,
    pub(super) shape: Shape,
    pub(super) presence: Presence,
}

/// The fields of an object.
pub(super) type Fields = &'static [Field];

/// A body that does not match its kind's schema.
#[derive(Debug, thiserror::Error)]
pub(super) enum Problem {
    /// Unknown fields, reported with Consul's message.
    #[error("{} error{} occurred:\n{}\n", .0.len(), if .0.len() == 1 { "" } else { "s" }, listed(.0))]
    Unknown(Vec<String>),
    /// A value of the wrong type.
    #[error("{path}: {expected} is expected, not {found}")]
    Shape { path: String, expected: &'static str, found: String },
}

fn listed(keys: &[String]) -> String {
    keys.iter().map(|key| format!("\t* {key}\n")).collect()
}

/// Folds case and strips `_` and `-`, so that all spellings of a name compare equal.
pub fn fold(name: &str) -> String {
    name.chars().filter(|c| !matches!(c, '_' | '-')).map(|c| c.to_ascii_lowercase()).collect()
}

/// Normalizes the body of an entry.
pub(super) fn body(written: &Map<String, Value>, fields: Fields) -> Result<Map<String, Value>, Problem> {
    let mut unknown = Vec::new();
    let canonical = object(written, fields, "", &mut unknown)?;
    if unknown.is_empty() { Ok(canonical) } else { Err(Problem::Unknown(unknown)) }
}

fn object(
    written: &Map<String, Value>,
    fields: Fields,
    path: &str,
    unknown: &mut Vec<String>,
) -> Result<Map<String, Value>, Problem> {
    let mut result = Map::new();
    for (key, value) in written {
        let folded = fold(key);
        let child_path = if path.is_empty() { key.clone() } else { format!("{path}.{key}") };
        let Some(field) = fields.iter().find(|field| fold(field.name) == folded) else {
            unknown.push(match folded.as_str() {
                "namespace" => format!("{child_path:?} - namespaces are a Consul Enterprise feature"),
                "partition" => format!("{child_path:?} - partitions are a Consul Enterprise feature"),
                _ => format!("invalid config key {child_path:?}"),
            });
            continue;
        };
        if value.is_null() || matches!(field.shape, Shape::Dropped) {
            continue;
        }
        let value = shaped(value, field.shape, &child_path, unknown)?;
        if field.presence != Presence::Filled || !is_empty(&value) {
            result.insert(field.name.into(), value);
        }
    }
    for field in fields.iter().filter(|field| field.presence == Presence::Always) {
        if !result.contains_key(field.name) {
            result.insert(field.name.into(), zero(field.shape)?);
        }
    }
    Ok(result)
}

fn shaped(value: &Value, shape: Shape, path: &str, unknown: &mut Vec<String>) -> Result<Value, Problem> {
    let wrong = |expected| Problem::Shape { path: path.to_owned(), expected, found: brief(value) };
    // HCL 1, and files made from it, put a lone block in a list.
    let lone = |value: &Value| match value {
        Value::Array(blocks) if blocks.len() == 1 => blocks[0].as_object().cloned(),
        Value::Object(object) => Some(object.clone()),
        _ => None,
    };
    Ok(match shape {
        Shape::Text => text(value).ok_or_else(|| wrong("a text"))?.into(),
        Shape::Lower => text(value).ok_or_else(|| wrong("a text"))?.to_lowercase().into(),
        Shape::Upper => text(value).ok_or_else(|| wrong("a text"))?.to_uppercase().into(),
        Shape::Integer => integer(value).ok_or_else(|| wrong("a whole number"))?,
        Shape::Share => share(value).ok_or_else(|| wrong("a number from 0 to 100"))?,
        Shape::Boolean => boolean(value).ok_or_else(|| wrong("true or false"))?.into(),
        Shape::Duration => duration_text(value).ok_or_else(|| wrong("a duration, as \"10s\""))?.into(),
        Shape::Nanoseconds => nanoseconds(value).ok_or_else(|| wrong("a duration, as \"10s\""))?,
        Shape::Texts => texts(value).ok_or_else(|| wrong("a list of texts"))?.into(),
        Shape::Uppers => {
            let texts = texts(value).ok_or_else(|| wrong("a list of texts"))?;
            texts.into_iter().map(|text| text.to_uppercase()).collect::<Vec<_>>().into()
        }
        Shape::Integers => {
            let numbers = value.as_array().ok_or_else(|| wrong("a list of whole numbers"))?;
            let numbers: Option<Vec<Value>> = numbers.iter().map(integer).collect();
            numbers.ok_or_else(|| wrong("a list of whole numbers"))?.into()
        }
        Shape::TextMap => {
            let map = text_map(value).ok_or_else(|| wrong("an object of texts"))?;
            Value::Object(map.into_iter().map(|(key, text)| (key, Value::from(text))).collect())
        }
        Shape::Free => free(value),
        Shape::Object(fields) => {
            let written = lone(value).ok_or_else(|| wrong("an object"))?;
            Value::Object(object(&written, fields, path, unknown)?)
        }
        Shape::List(fields) => {
            let items = match value {
                Value::Array(items) => items.clone(),
                Value::Object(_) => vec![value.clone()],
                _ => return Err(wrong("a list")),
            };
            let mut rows = Vec::with_capacity(items.len());
            for (at, item) in items.iter().enumerate() {
                let child_path = format!("{path}[{at}]");
                let Some(written) = item.as_object() else {
                    return Err(Problem::Shape { path: child_path, expected: "an object", found: brief(item) });
                };
                rows.push(Value::Object(object(written, fields, &child_path, unknown)?));
            }
            Value::Array(rows)
        }
        Shape::Map(fields) => {
            let entries = lone(value).ok_or_else(|| wrong("an object"))?;
            let mut rows = Map::new();
            for (key, entry) in entries {
                let child_path = format!("{path}[{key}]");
                let Some(written) = lone(&entry) else {
                    return Err(Problem::Shape { path: child_path, expected: "an object", found: brief(&entry) });
                };
                rows.insert(key, Value::Object(object(&written, fields, &child_path, unknown)?));
            }
            Value::Object(rows)
        }
        Shape::Dropped => Value::Null,
    })
}

/// Go's zero value for an omitted field.
fn zero(shape: Shape) -> Result<Value, Problem> {
    Ok(match shape {
        Shape::Text | Shape::Lower | Shape::Upper | Shape::Duration => "".into(),
        Shape::Integer | Shape::Share | Shape::Nanoseconds => 0.into(),
        Shape::Boolean => false.into(),
        Shape::Object(fields) => Value::Object(object(&Map::new(), fields, "", &mut Vec::new())?),
        _ => Value::Null,
    })
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(it) => !it,
        Value::Number(it) => it.as_f64() == Some(0.0),
        Value::String(it) => it.is_empty(),
        Value::Array(it) => it.is_empty(),
        // An explicit object is never empty, like a non-nil pointer in Go.
        Value::Object(_) => false,
    }
}

fn brief(value: &Value) -> String {
    match value {
        Value::Null => "null".into(),
        Value::Bool(_) => "a boolean".into(),
        Value::Number(it) => format!("the number {it}"),
        Value::String(it) if it.len() <= 64 => format!("the text {it:?}"),
        Value::String(_) => "a long text".into(),
        Value::Array(_) => "a list".into(),
        Value::Object(_) => "an object".into(),
    }
}

/// Reads a string, coercing numbers and booleans.
pub(super) fn text(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(number) => Some(number.to_string()),
        Value::Bool(it) => Some(if *it { "1" } else { "0" }.into()),
        Value::Null => Some(String::new()),
        _ => None,
    }
}

fn texts(value: &Value) -> Option<Vec<String>> {
    match value {
        Value::Array(items) => items.iter().map(text).collect(),
        Value::String(_) => Some(vec![text(value)?]),
        _ => None,
    }
}

/// Reads a map of strings.
pub(super) fn text_map(value: &Value) -> Option<BTreeMap<String, String>> {
    match value {
        Value::Null => Some(BTreeMap::new()),
        Value::Array(blocks) if blocks.len() == 1 => text_map(&blocks[0]),
        Value::Object(entries) => entries.iter().map(|(key, value)| Some((key.clone(), text(value)?))).collect(),
        _ => None,
    }
}

fn integer(value: &Value) -> Option<Value> {
    let number = match value {
        Value::Number(number) => number.clone(),
        Value::String(text) => text.parse::<Number>().ok()?,
        Value::Bool(it) => u64::from(*it).into(),
        _ => return None,
    };
    if number.is_i64() || number.is_u64() {
        return Some(Value::Number(number));
    }
    let float = number.as_f64().filter(|it| it.fract() == 0.0 && it.abs() < 9e15)?;
    Some((float as i64).into())
}

fn share(value: &Value) -> Option<Value> {
    let number = match value {
        Value::Number(number) => number.as_f64()?,
        Value::String(text) => text.parse().ok()?,
        _ => return None,
    };
    let hundredths = (number * 100.0).round();
    if !hundredths.is_finite() || hundredths.abs() > 1e9 {
        return None;
    }
    if hundredths % 100.0 == 0.0 {
        return Some(((hundredths / 100.0) as i64).into());
    }
    Number::from_f64(hundredths / 100.0).map(Value::Number)
}

fn boolean(value: &Value) -> Option<bool> {
    match value {
        Value::Bool(it) => Some(*it),
        Value::Number(number) => Some(number.as_f64() != Some(0.0)),
        Value::String(text) => match text.as_str() {
            "" | "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
            "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
            _ => None,
        },
        _ => None,
    }
}

/// Reads nanoseconds. Negative values pass, so that validation can reject them with the field's name.
pub(super) fn nanoseconds(value: &Value) -> Option<Value> {
    match value {
        Value::Number(_) => integer(value),
        Value::String(text) if text.is_empty() => Some(0.into()),
        Value::String(text) => {
            let (sign, rest) = text.strip_prefix('-').map_or((1, text.as_str()), |rest| (-1, rest));
            let nanos = i64::try_from(duration::parse(rest).ok()?.as_nanos()).ok()?;
            Some((sign * nanos).into())
        }
        _ => None,
    }
}

fn duration_text(value: &Value) -> Option<String> {
    let nanos = nanoseconds(value)?.as_i64()?;
    let text = duration::format(std::time::Duration::from_nanos(nanos.unsigned_abs()));
    Some(match nanos {
        0 => String::new(),
        1.. => text,
        _ => format!("-{text}"),
    })
}

/// Normalizes integral floats to integers, so that equal settings compare equal.
fn free(value: &Value) -> Value {
    match value {
        Value::Number(number) if number.is_f64() => integer(value).unwrap_or_else(|| value.clone()),
        Value::Array(items) => items.iter().map(free).collect(),
        Value::Object(entries) => {
            Value::Object(entries.iter().map(|(key, value)| (key.clone(), free(value))).collect())
        }
        other => other.clone(),
    }
}
