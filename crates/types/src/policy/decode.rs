//! The deserializer of views. Unlike `serde_json`'s, it reads a null field as absent, and quotes no value in an error.

use std::fmt;

use serde::de::value::{BorrowedStrDeserializer, SeqDeserializer};
use serde::de::{self, DeserializeOwned, DeserializeSeed, IntoDeserializer, MapAccess, Visitor};
use serde::{Deserializer, forward_to_deserialize_any};
use serde_json::Value;

use super::Object;

/// A field has the wrong type.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DecodeError {
    /// The keys that lead to the field, the innermost first.
    keys: Vec<String>,
    problem: String,
}

#[derive(Clone, Copy)]
enum Json<'a> {
    Object(&'a Object),
    Value(&'a Value),
}

/// The members of an object.
struct Members<'a> {
    rest: serde_json::map::Iter<'a>,
    current: Option<(&'a String, &'a Value)>,
    skips_null: bool,
}

pub(super) fn object<T: DeserializeOwned>(object: &Object) -> Result<T, DecodeError> {
    T::deserialize(Json::Object(object))
}

impl DecodeError {
    pub(super) fn expected(what: &str) -> Self {
        de::Error::custom(format_args!("{what} is expected"))
    }
}

impl fmt::Display for DecodeError {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let path = Vec::from_iter(self.keys.iter().rev().map(String::as_str)).join(".");

        if path.is_empty() { out.write_str(&self.problem) } else { write!(out, "{path}: {}", self.problem) }
    }
}

impl std::error::Error for DecodeError {}

impl de::Error for DecodeError {
    fn custom<T: fmt::Display>(problem: T) -> Self {
        Self { keys: Vec::new(), problem: problem.to_string() }
    }

    fn invalid_type(_: de::Unexpected<'_>, expected: &dyn de::Expected) -> Self {
        Self::expected(&expected.to_string())
    }
}

impl<'de> Deserializer<'de> for Json<'de> {
    type Error = DecodeError;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        match self {
            Self::Object(object) | Self::Value(Value::Object(object)) => {
                visitor.visit_map(Members { rest: object.iter(), current: None, skips_null: false })
            }
            Self::Value(Value::Array(items)) => visitor.visit_seq(SeqDeserializer::new(items.iter().map(Json::Value))),
            Self::Value(Value::Null) => visitor.visit_unit(),
            Self::Value(Value::Bool(is_set)) => visitor.visit_bool(*is_set),
            Self::Value(Value::String(string)) => visitor.visit_borrowed_str(string),
            Self::Value(Value::Number(number)) => match (number.as_u64(), number.as_i64()) {
                (Some(unsigned), _) => visitor.visit_u64(unsigned),
                (None, Some(signed)) => visitor.visit_i64(signed),
                (None, None) => visitor.visit_f64(number.as_f64().unwrap_or_default()),
            },
        }
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, DecodeError> {
        match self {
            Self::Object(object) | Self::Value(Value::Object(object)) => {
                visitor.visit_map(Members { rest: object.iter(), current: None, skips_null: true })
            }
            Self::Value(_) => Err(DecodeError::expected("an object")),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        if matches!(self, Self::Value(Value::Null)) { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    /// Each field of a tuple struct reads the same JSON, which is how a [`super::Verbatim`] gets its two parts.
    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: usize,
        visitor: V,
    ) -> Result<V::Value, DecodeError> {
        visitor.visit_seq(SeqDeserializer::new(std::iter::repeat_n(self, fields)))
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        visitor.visit_unit()
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf unit unit_struct
        newtype_struct seq tuple map enum identifier
    }
}

impl<'de> IntoDeserializer<'de, DecodeError> for Json<'de> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl<'de> MapAccess<'de> for Members<'de> {
    type Error = DecodeError;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, DecodeError> {
        self.advance().map(|key| seed.deserialize(BorrowedStrDeserializer::new(key))).transpose()
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, DecodeError> {
        let Some((key, value)) = self.current.take() else { return Err(DecodeError::expected("a key")) };

        seed.deserialize(Json::Value(value)).map_err(|mut error| {
            error.keys.push(key.clone());
            error
        })
    }
}

impl<'a> Members<'a> {
    /// Moves to the next member, and returns its key.
    fn advance(&mut self) -> Option<&'a str> {
        self.current = self.rest.find(|(_, value)| !(self.skips_null && value.is_null()));
        self.current.map(|(key, _)| key.as_str())
    }
}
