//! Validates a spec against its kind's table of fields, and translates it to the field names of the HTTP API. Pure.

use lictor_crds::policy::{Field, Fields, Handling, Kind, Shape};
use lictor_types::duration;
use serde_json::{Map, Value};

use super::resource::{Desired, Problem, Reason};

/// The key that marks an object with a [`Handling::Withheld`] field. Its value is that field's name.
pub(super) const WITHHELD: &str = "Withheld";

/// Returns the translated spec, and what was noted about its fields. An absent spec is an empty one.
pub(super) fn translate(kind: Kind, spec: &Value) -> Result<(Value, Desired), Problem> {
    let mut notes = Desired::default();
    let empty = Value::Object(Map::new());
    let body = shaped(if spec.is_null() { &empty } else { spec }, Shape::Object(kind.fields()), "spec", &mut notes)?;
    Ok((body, notes))
}

fn shaped(value: &Value, shape: Shape, path: &str, notes: &mut Desired) -> Result<Value, Problem> {
    let expected = |what: &str| Err(Problem::invalid(format!("{path}: must be {what}")));
    match (shape, value) {
        (Shape::OneOf(values), Value::String(string)) if !string.is_empty() && !values.contains(&string.as_str()) => {
            expected(&format!("one of {}, not {string:?}", values.join(", ")))
        }
        (Shape::Duration, Value::String(string))
            if !string.is_empty() && duration::parse(string.strip_prefix('-').unwrap_or(string)).is_err() =>
        {
            expected(&format!("a duration with a unit, such as \"5s\", not {string:?}"))
        }
        (Shape::Integer, Value::Number(number)) if number.is_f64() => expected("an integer"),
        (Shape::Text | Shape::OneOf(_) | Shape::Duration, Value::String(_))
        | (Shape::Integer | Shape::Number, Value::Number(_))
        | (Shape::Boolean, Value::Bool(_))
        | (Shape::Free, Value::Object(_)) => Ok(value.clone()),
        (Shape::Object(fields), Value::Object(written)) => object(written, fields, path, notes),
        (Shape::List(item), Value::Array(items)) => {
            items.iter().enumerate().map(|(at, value)| shaped(value, *item, &format!("{path}[{at}]"), notes)).collect()
        }
        (Shape::Map(item), Value::Object(entries)) => {
            let mut map = Map::new();
            for (key, value) in entries.iter().filter(|(_, value)| !value.is_null()) {
                map.insert(key.clone(), shaped(value, *item, &format!("{path}[{key}]"), notes)?);
            }
            Ok(Value::Object(map))
        }
        (Shape::Text | Shape::OneOf(_), _) => expected("a string"),
        (Shape::Duration, _) => expected("a duration with a unit, such as \"5s\""),
        (Shape::Integer, _) => expected("an integer"),
        (Shape::Number, _) => expected("a number"),
        (Shape::Boolean, _) => expected("true or false"),
        (Shape::List(_), _) => expected("a list"),
        (Shape::Free | Shape::Object(_) | Shape::Map(_), _) => expected("an object"),
    }
}

fn object(written: &Map<String, Value>, fields: Fields, path: &str, notes: &mut Desired) -> Result<Value, Problem> {
    if let Some(key) = written.keys().find(|key| fields.iter().all(|field| field.name != *key)) {
        let names: Vec<_> = fields.iter().map(|field| field.name).collect();
        return Err(Problem::invalid(format!("{path}.{key}: unknown field; expected one of {}", names.join(", "))));
    }
    let mut translated = Map::new();
    for field in fields {
        let path = format!("{path}.{}", field.name);
        let written = written.get(field.name).filter(|value| !value.is_null());
        let stringified = written.filter(|_| field.takes_integers).map(with_integers_as_strings);
        let value =
            stringified.as_ref().or(written).map(|value| shaped(value, field.shape, &path, notes)).transpose()?;
        let is_set = written.is_some_and(|value| !is_empty(value));
        if field.is_required && !is_set {
            return Err(Problem::invalid(format!("{path}: required, and must not be empty")));
        }
        if is_set {
            check_use(field, written.unwrap_or(&Value::Null), path, notes)?;
        }
        let capitalized = || format!("{}{}", field.name[..1].to_ascii_uppercase(), &field.name[1..]);
        let (name, value) = match (field.handling, value) {
            (Handling::Stored | Handling::Unenforced, Some(value)) => (capitalized(), value),
            (Handling::Renamed(name), Some(value)) => (name.to_owned(), value),
            (Handling::Defaulted(default), value) => (capitalized(), value.unwrap_or_else(|| default.into())),
            (Handling::Withheld, _) if is_set => (WITHHELD.to_owned(), field.name.into()),
            _ => continue,
        };
        translated.insert(name, value);
    }
    Ok(Value::Object(translated))
}

fn with_integers_as_strings(list: &Value) -> Value {
    let stringify = |item: &Value| if item.is_i64() { item.to_string().into() } else { item.clone() };

    list.as_array().map_or_else(|| list.clone(), |items| items.iter().map(stringify).collect())
}

/// Rejects or notes the use of a field that is set.
fn check_use(field: &Field, value: &Value, path: String, notes: &mut Desired) -> Result<(), Problem> {
    if field.is_admin_only {
        notes.admin_field.get_or_insert_with(|| path.clone());
    }
    match field.handling {
        Handling::Tenancy if value != "default" && value != "*" => {
            let or = if field.name == "namespace" { " or inject.naming: Namespaced" } else { "" };
            Err(Problem::invalid(format!("{path}: {value} needs Consul Enterprise{or}; remove the field")))
        }
        Handling::Forbidden(advice) => Err(Problem::invalid(format!("{path}: cannot be set here; {advice}"))),
        Handling::Enterprise => {
            Err(Problem::new(Reason::Unsupported, format!("{path}: needs Consul Enterprise; remove the field")))
        }
        Handling::Unenforced | Handling::Dropped | Handling::Withheld => {
            notes.unenforced.push(path);
            Ok(())
        }
        Handling::Stored | Handling::Renamed(_) | Handling::Defaulted(_) | Handling::Tenancy => Ok(()),
    }
}

/// Whether `value` is Go's zero value. consul-k8s writes those back into specs, so they count as absent.
pub(super) fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(set) => !set,
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::String(string) => string.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.values().all(is_empty),
    }
}
