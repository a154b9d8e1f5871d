//! Removes the fields of the wrong type from a stored body. Only a body that was never parsed can have one.

use serde_json::{Map, Value};

use super::canonical::{Fields, Shape, nanoseconds};

pub(super) fn remove(object: &mut Map<String, Value>, fields: Fields) {
    object.retain(|name, value| {
        let field = fields.iter().find(|field| field.name == name);
        field.is_none_or(|field| clean(value, field.shape))
    });
}

/// Removes what is mistyped within `value`, and returns whether `value` itself has the type.
fn clean(value: &mut Value, shape: Shape) -> bool {
    let is_integer = |number: &Value| number.is_i64() || number.is_u64();

    match (shape, value) {
        (Shape::Free | Shape::Dropped, _) => {}
        (Shape::Text | Shape::Lower | Shape::Upper, value) => return value.is_string(),
        (Shape::Integer, value) => return is_integer(value),
        (Shape::Share, value) => return value.is_number(),
        (Shape::Boolean, value) => return value.is_boolean(),
        (Shape::Duration | Shape::Nanoseconds, value) => return nanoseconds(value).is_some(),
        (Shape::Texts | Shape::Uppers, Value::Array(items)) => items.retain(Value::is_string),
        (Shape::Integers, Value::Array(items)) => items.retain(is_integer),
        (Shape::TextMap, Value::Object(entries)) => entries.retain(|_, value| value.is_string()),
        (Shape::Object(fields), Value::Object(object)) => remove(object, fields),
        (Shape::List(fields), Value::Array(items)) => items.iter_mut().for_each(|item| clean_element(item, fields)),
        (Shape::Map(fields), Value::Object(entries)) => {
            entries.values_mut().for_each(|item| clean_element(item, fields));
        }
        _ => return false,
    }
    true
}

/// An element that is no object counts as one without fields.
fn clean_element(element: &mut Value, fields: Fields) {
    if !clean(element, Shape::Object(fields)) {
        *element = Value::Object(Map::new());
    }
}
