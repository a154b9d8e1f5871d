//! A view together with the JSON that it was read from.

use std::ops::Deref;

use serde::{Deserialize, Serialize, Serializer};
use serde_json::{Value, json};

use super::{DecodeError, Object, View};
use crate::json::Opaque;

/// A part of an entry that is passed on or written back as it is, with the fields that this release does not know.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct Verbatim<V>(V, Opaque);

impl<V> Verbatim<V> {
    /// The JSON as it was read, with the edits since.
    pub fn json(&self) -> &Opaque {
        &self.1
    }

    pub fn to_value(&self) -> Value {
        Value::Object(self.1.to_map())
    }
}

impl<V: Default + Serialize> Verbatim<V> {
    /// A new part, whose JSON has only the fields that `fill` sets.
    pub fn with(fill: impl FnOnce(&mut V)) -> Self {
        let mut part = Self::default();
        part.edit(fill);
        part
    }

    /// Changes the view, and the same fields of the JSON. A field that returns to its default is removed.
    pub fn edit<R>(&mut self, change: impl FnOnce(&mut V) -> R) -> R {
        let before = json!(self.0);
        let result = change(&mut self.0);

        let mut object = self.1.to_map();
        apply_difference(&mut object, &before, &json!(self.0), &json!(V::default()));
        self.1 = object.into();
        result
    }
}

impl<V: View> View for Verbatim<V> {
    fn from_object(object: &Object) -> Result<Self, DecodeError> {
        Ok(Self(V::from_object(object)?, object.clone().into()))
    }
}

impl<V> Deref for Verbatim<V> {
    type Target = V;

    fn deref(&self) -> &V {
        &self.0
    }
}

impl<V> Serialize for Verbatim<V> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.1.serialize(serializer)
    }
}

/// Changes the members of `object` that differ between `before` and `after`.
fn apply_difference(object: &mut Object, before: &Value, after: &Value, defaults: &Value) {
    for key in before.as_object().into_iter().flat_map(Object::keys).filter(|key| after.get(key).is_none()) {
        object.remove(key);
    }

    for (key, new) in after.as_object().into_iter().flatten().filter(|(key, new)| before[key] != **new) {
        match (object.get_mut(key), new) {
            // A map or another `Verbatim`: the view has all of it, and its empty values are no defaults.
            (Some(old), Value::Object(_)) if *old == before[key] => old.clone_from(new),
            (Some(Value::Object(inner)), Value::Object(_)) => {
                apply_difference(inner, &before[key], new, &defaults[key])
            }
            // The zero of an optional number is not its default.
            _ if defaults.get(key).map_or(is_empty(new), |default| default == new) => drop(object.remove(key)),
            _ => drop(object.insert(key.clone(), new.clone())),
        }
    }
}

/// Whether `value` is Go's zero value. An object never is, like a pointer that is not nil.
fn is_empty(value: &Value) -> bool {
    value.is_null() || *value == false || *value == 0 || *value == "" || value.as_array().is_some_and(Vec::is_empty)
}
