//! Lists the fields of a view, by giving its `Deserialize` one of everything that it requests.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::iter::once;

use serde::de::value::{Error, MapDeserializer, SeqDeserializer};
use serde::de::{DeserializeOwned, IntoDeserializer, Visitor};
use serde::{Deserializer, forward_to_deserialize_any};

/// Paths and types, as `stored_fields` has them.
pub(super) type Fields = BTreeSet<(String, &'static str)>;

struct Tracer<'a> {
    path: String,
    fields: &'a RefCell<Fields>,
}

pub(super) fn fields<V: DeserializeOwned>() -> Fields {
    let fields = RefCell::default();

    V::deserialize(Tracer { path: String::new(), fields: &fields }).expect("a view accepts zero values");
    fields.into_inner()
}

impl Tracer<'_> {
    fn child(&self, step: &str) -> Self {
        Self { path: format!("{}{step}", self.path), fields: self.fields }
    }

    fn record(self, json_type: &'static str) {
        self.fields.borrow_mut().insert((self.path, json_type));
    }
}

impl<'de> Deserializer<'de> for Tracer<'_> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.record("any");
        visitor.visit_u64(0)
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.record("boolean");
        visitor.visit_bool(false)
    }

    fn deserialize_i128<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.record("integer");
        visitor.visit_u64(0)
    }

    fn deserialize_f64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.record("number");
        visitor.visit_u64(0)
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.record("string");
        visitor.visit_str("")
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_some(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_seq(SeqDeserializer::new(once(self.child("[]"))))
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_map(MapDeserializer::new(once(("key", self.child("[]")))))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        names: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_map(MapDeserializer::new(names.iter().map(|name| (*name, self.child(&format!(".{name}"))))))
    }

    /// A `Verbatim`: the view, and then its JSON, which is no field.
    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        let ignored = RefCell::default();
        let json = Tracer { path: String::new(), fields: &ignored };

        visitor.visit_seq(SeqDeserializer::new([self, json].into_iter()))
    }

    forward_to_deserialize_any! {
        i8 i16 i32 i64 u8 u16 u32 u64 u128 f32 char str bytes byte_buf unit unit_struct newtype_struct tuple enum
        identifier ignored_any
    }
}

impl IntoDeserializer<'_, Error> for Tracer<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}
