//! A config entry as either side's HTTP API has it. It stays JSON, because it may have fields that Lictor does not know.
//!
//! Invariant: every entry has passed [`check`], so its view decodes.

use lictor_types::policy::{Body, DecodeError, Header, SourceList, Verbatim, View};
use serde::Serialize;
use serde_json::Value;

/// Decodes an entry of `kind`, and returns its header.
pub(super) fn check(kind: &str, entry: &Value) -> Result<Header, DecodeError> {
    let header = Header::from_json(entry)?;

    match (kind.parse(), entry.as_object()) {
        (Ok(kind), Some(fields)) => Body::decode(kind, fields).map(|_| header),
        // Intentions are no `ConfigKind`.
        _ => SourceList::from_json(entry).map(|_| header),
    }
}

pub(super) fn view<V: View>(entry: &Value) -> V {
    V::from_json(entry).unwrap_or_default()
}

/// Changes `entry` through its view.
pub(super) fn edit<V: View + Serialize, R>(entry: &mut Value, change: impl FnOnce(&mut V) -> R) -> R {
    let mut edited: Verbatim<V> = view(entry);
    let result = edited.edit(change);

    *entry = edited.to_value();
    result
}

/// Removes what the servers compute, and reject in a write.
pub(super) fn writable(mut entry: Value) -> Value {
    let remove = |object: &mut Value| {
        let is_computed = |key: &str| {
            key.starts_with("Legacy") || ["CreateIndex", "ModifyIndex", "Hash", "Precedence", "Type"].contains(&key)
        };
        object
            .as_object_mut()
            .into_iter()
            .for_each(|fields| fields.retain(|key, value| !is_computed(key) && !value.is_null()));
    };
    remove(&mut entry);
    entry.get_mut("Sources").and_then(Value::as_array_mut).into_iter().flatten().for_each(remove);
    entry
}

/// Whether writing one entry over the other would change no setting. The servers sort the sources of intentions.
pub(super) fn is_same(one: Option<&Value>, other: Option<&Value>) -> bool {
    let settings = |entry: &Value| {
        let mut entry = entry.clone();
        entry.sort_all_objects();
        edit(&mut entry, |list: &mut SourceList| {
            list.sources.sort_by_cached_key(|source| source.to_value().to_string())
        });
        entry["Meta"].take();
        entry.as_object_mut().into_iter().for_each(|fields| fields.retain(|_, value| value != "0s"));
        entry
    };
    one.map(settings) == other.map(settings)
}

/// Whether `entry` has only a header.
pub(super) fn has_no_setting(entry: &Value) -> bool {
    let mut fields = entry.as_object().into_iter().flatten();

    fields.all(|(key, value)| ["Kind", "Name", "Meta"].contains(&key.as_str()) || value == "0s")
}

pub(super) fn without_unset(value: &Value) -> Value {
    match value {
        Value::Array(items) => items.iter().map(without_unset).collect(),
        Value::Object(fields) => {
            let set = fields.iter().filter(|(_, field)| is_set(field) && *field != "0s");
            set.map(|(name, field)| (name, without_unset(field))).collect()
        }
        value => value.clone(),
    }
}

/// Consul returns some fields with their zero value.
pub(super) fn is_set(field: &Value) -> bool {
    match field {
        Value::Null => false,
        Value::Bool(is_on) => *is_on,
        Value::Number(number) => number.as_f64() != Some(0.0),
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        Value::Object(fields) => fields.values().any(is_set),
    }
}
