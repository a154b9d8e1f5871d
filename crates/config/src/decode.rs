//! Decodes request bodies as Go does: case-insensitive field names, snake_case where Consul accepts it, null as absent.
//!
//! The body, whose size is already limited, is parsed into a `serde_json::Value` and then passed through a deserializer
//! that knows each struct's field names. Unknown fields are errors, except those that Consul's own clients send and
//! Lictor ignores.

use std::convert::Infallible;
use std::fmt;

use lictor_types::ApiError;
use serde::de::value::StringDeserializer;
use serde::de::{
    Deserialize, DeserializeOwned, DeserializeSeed, Deserializer, Error as _, Expected, IntoDeserializer, MapAccess,
    SeqAccess, Visitor,
};
use serde_json::{Map, Value};

/// The accepted spellings of a field name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Names {
    /// `ServiceID`, case-insensitive.
    AnyCase,
    /// Snake-case names such as `service_id` match too.
    SnakeToo,
}

/// Structs that model a subset of a larger Consul type, so unknown fields are skipped.
const LENIENT: &[&str] = &["CheckDefinition", "ServiceConnect", "ConnectProxy", "Upstream"];

/// Fields that Consul clients send back and Lictor ignores.
const UNUSED: &[(&str, &[&str])] = &[
    // The token always comes from the request header, never from the body.
    ("Registration", &["Token"]),
    ("Deregistration", &["Token"]),
    ("NodeService", &["ContentHash", "Datacenter"]),
    ("ServiceIntentions", &["Hash"]),
    ("PreparedService", &["SamenessGroup"]),
    ("Policy", &["Hash"]),
    ("Role", &["Hash"]),
    ("TokenBody", &["CreateTime", "Hash", "CreateIndex", "ModifyIndex", "Legacy", "Rules", "ID"]),
    // A test-only id, and a field that Consul no longer reads.
    ("ConfigBody", &["ClusterID", "RotationPeriod"]),
    ("IntentionBody", &["ID", "Precedence", "CreatedAt", "UpdatedAt", "Hash", "CreateIndex", "ModifyIndex"]),
];

/// Consul's error for a registration that names a peer.
pub const PEERS: &str = "cannot register requests with PeerName in them";

/// Decodes a request body as a `T`.
///
/// # Errors
/// 400 `Request decode failed: …`: the body is not JSON, or has an unknown field or a value of the wrong type.
pub fn decode<T: DeserializeOwned>(body: &[u8], names: Names) -> Result<T, ApiError> {
    from_value(parse(body)?, names)
}

/// Parses a request body as JSON. As in Go, invalid UTF-8 and unpaired surrogates become U+FFFD, and whatever follows
/// the first value is ignored. A file's byte order mark or UTF-16 is accepted too.
///
/// # Errors
/// 400: it is not JSON.
pub fn parse(body: &[u8]) -> Result<Value, ApiError> {
    serde_json::from_slice(body).or_else(|_| {
        let text = lictor_runtime::text::decode(body).unwrap_or_else(|_| String::from_utf8_lossy(body).into_owned());
        let text = without_unpaired_surrogates(&text);
        Value::deserialize(&mut serde_json::Deserializer::from_str(&text)).map_err(|error| refused(&error))
    })
}

fn without_unpaired_surrogates(text: &str) -> String {
    let unit = |text: &str| u16::from_str_radix(text.strip_prefix("\\u")?.get(..4)?, 16).ok();
    let (mut repaired, mut rest) = (String::with_capacity(text.len()), text);
    while let Some(at) = rest.find('\\') {
        let (before, escape) = rest.split_at(at);
        repaired.push_str(before);
        let (length, is_valid) = match (unit(escape), escape.get(6..).and_then(unit)) {
            (Some(0xd800..0xdc00), Some(0xdc00..0xe000)) => (12, true),
            (Some(0xd800..0xe000), _) => (6, false),
            _ => (if escape.starts_with("\\\\") { 2 } else { 1 }, true),
        };
        repaired.push_str(if is_valid { &escape[..length] } else { "\u{fffd}" });
        rest = &escape[length..];
    }
    repaired + rest
}

/// Decodes `value` as a `T`.
///
/// # Errors
/// As [`decode`].
pub fn from_value<T: DeserializeOwned>(value: Value, names: Names) -> Result<T, ApiError> {
    let names = Matching { spelling: names, skips_unknown: false };
    T::deserialize(Loose { value, names }).map_err(|error| refused(&error))
}

/// Decodes `value` as a `T`, ignoring case and skipping unknown fields.
///
/// # Errors
/// A field has the wrong type. The message starts with its path.
pub fn known_fields<T: DeserializeOwned>(value: Value) -> Result<T, String> {
    let names = Matching { spelling: Names::SnakeToo, skips_unknown: true };
    T::deserialize(Loose { value, names }).map_err(|error| error.0)
}

/// Returns the string field `name` of the object `value`, or an empty string.
pub fn text_field<'a>(value: &'a Value, name: &str) -> &'a str {
    field(value, name).and_then(Value::as_str).unwrap_or_default()
}

/// Returns the field `name` of the object `value`, ignoring case.
pub fn field<'a>(value: &'a Value, name: &str) -> Option<&'a Value> {
    value.as_object()?.iter().find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value)
}

fn refused(error: &dyn fmt::Display) -> ApiError {
    ApiError::bad_request(format!("Request decode failed: {error}"))
}

/// A decoding error.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct DecodeError(String);

impl DecodeError {
    /// Prefixes the error with the name of the enclosing field.
    fn inside(self, field: &str) -> Self {
        if self.0.starts_with("json: ") { self } else { Self(format!("{field}: {}", self.0)) }
    }
}

impl serde::de::Error for DecodeError {
    fn custom<T: fmt::Display>(message: T) -> Self {
        Self(message.to_string())
    }

    fn unknown_field(field: &str, _: &'static [&'static str]) -> Self {
        let hint = absent(field).map(|feature| format!(" - {feature}")).unwrap_or_default();
        Self(format!("json: unknown field {field:?}{hint}"))
    }
}

impl From<serde_json::Error> for DecodeError {
    fn from(error: serde_json::Error) -> Self {
        Self(error.to_string())
    }
}

/// Returns a hint if `field` belongs to a Consul feature that Lictor lacks.
fn absent(field: &str) -> Option<&'static str> {
    match field.to_ascii_lowercase().as_str() {
        "namespace" => Some("Namespaces are a Consul Enterprise feature"),
        "partition" => Some("Partitions are a Consul Enterprise feature"),
        "peername" => Some(PEERS),
        "jwt" => Some("only a service-intentions config entry, or one of its permissions, can require a JWT"),
        _ => None,
    }
}

/// How an object's keys are matched with a struct's fields.
#[derive(Clone, Copy)]
struct Matching {
    spelling: Names,
    skips_unknown: bool,
}

struct Loose {
    value: Value,
    names: Matching,
}

macro_rules! plain {
    ($($method:ident)*) => {
        $(fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
            Ok(self.value.$method(visitor)?)
        })*
    };
}

/// As in Go, null in a list or map is the zero value.
macro_rules! zero_if_null {
    ($zero:expr => $($method:ident)*) => {
        $(fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
            Ok(if self.value.is_null() { Value::from($zero) } else { self.value }.$method(visitor)?)
        })*
    };
}

impl Loose {
    /// Returns the value as an object if it can be read as one: null, or the list in which HCL 1 puts blocks.
    fn into_object(self) -> Value {
        match self.value {
            Value::Null => Map::new().into(),
            Value::Array(blocks) if !blocks.is_empty() && blocks.iter().all(Value::is_object) => {
                let fields = |block| if let Value::Object(fields) = block { fields } else { Map::new() };
                Value::Object(blocks.into_iter().flat_map(fields).collect())
            }
            other => other,
        }
    }
}

impl<'de> Deserializer<'de> for Loose {
    type Error = DecodeError;

    plain! {
        deserialize_any deserialize_bool deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64 deserialize_u8
        deserialize_u32 deserialize_u64 deserialize_f32 deserialize_char deserialize_bytes
        deserialize_byte_buf deserialize_unit deserialize_identifier deserialize_ignored_any
    }
    zero_if_null!("" => deserialize_str deserialize_string);
    zero_if_null!(0.0 => deserialize_f64);

    /// Every `u16` is a port. Frameworks send -1 for an application without one, which is 0 here.
    fn deserialize_u16<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        let is_negative = self.value.as_i64().is_some_and(i64::is_negative);
        Ok(if is_negative { Value::from(0) } else { self.value }.deserialize_u16(visitor)?)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        if self.value.is_null() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &'static str, visitor: V) -> Result<V::Value, DecodeError> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(self, _: &'static str, visitor: V) -> Result<V::Value, DecodeError> {
        self.deserialize_unit(visitor)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        match if self.value.is_null() { Value::Array(Vec::new()) } else { self.value } {
            Value::Array(items) => visitor.visit_seq(Items { items: items.into_iter(), names: self.names, at: 0 }),
            other => match other.deserialize_seq(ExpectedType(&visitor))? {},
        }
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value, DecodeError> {
        self.deserialize_seq(visitor)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: usize,
        visitor: V,
    ) -> Result<V::Value, DecodeError> {
        self.deserialize_seq(visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        let names = self.names;
        match self.into_object() {
            Value::Object(entries) => visitor.visit_map(Entries::new(entries.into_iter().collect(), names)),
            other => match other.deserialize_map(ExpectedType(&visitor))? {},
        }
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, DecodeError> {
        match if self.value.is_null() { Map::new().into() } else { self.value } {
            Value::Object(entries) => {
                visitor.visit_map(Entries::new(known_entries(entries, name, fields, self.names)?, self.names))
            }
            other => match other.deserialize_map(ExpectedType(&visitor))? {},
        }
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, DecodeError> {
        match self.value {
            Value::String(variant) => visitor.visit_enum(variant.into_deserializer()),
            other => Err(DecodeError(format!("expected a string, found {other}"))),
        }
    }
}

/// A visitor that accepts nothing and only reports the expected type. Passing the real visitor would instantiate a
/// second decoder for its type and every nested type.
struct ExpectedType<'v>(&'v dyn Expected);

impl Visitor<'_> for ExpectedType<'_> {
    type Value = Infallible;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self.0, formatter)
    }
}

/// Maps an object's keys to the struct's own field names. Nulls are dropped, as in Go.
fn known_entries(
    entries: Map<String, Value>,
    name: &str,
    fields: &'static [&'static str],
    Matching { spelling: names, skips_unknown }: Matching,
) -> Result<Vec<(String, Value)>, DecodeError> {
    let mut known: Vec<(String, Value)> = Vec::with_capacity(entries.len());
    for (key, value) in entries {
        if let Some(field) = spelled(&key, fields, names) {
            if !value.is_null() {
                // Two spellings of one field are no error in Go.
                known.retain(|(other, _)| other != field);
                known.push((field.to_owned(), value));
            }
            continue;
        }
        // An empty or default value is a no-op in Consul too.
        if absent(&key).is_some() && matches!(value, Value::Null) | matches!(value.as_str(), Some("" | "default")) {
            continue;
        }
        let unused = UNUSED.iter().find(|(owner, _)| *owner == name).map_or(&[][..], |(_, unused)| unused);
        if !skips_unknown && !LENIENT.contains(&name) && spelled(&key, unused, names).is_none() {
            return Err(DecodeError::unknown_field(&key, fields));
        }
    }
    Ok(known)
}

/// Returns the field that `key` refers to.
fn spelled(key: &str, fields: &[&'static str], names: Names) -> Option<&'static str> {
    let same = |field: &&&'static str| {
        field.eq_ignore_ascii_case(key)
            || (names == Names::SnakeToo && key.contains('_') && field.eq_ignore_ascii_case(&key.replace('_', "")))
    };
    fields.iter().find(|field| **field == key).or_else(|| fields.iter().find(same)).copied()
}

struct Items {
    items: std::vec::IntoIter<Value>,
    names: Matching,
    at: usize,
}

impl<'de> SeqAccess<'de> for Items {
    type Error = DecodeError;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>, DecodeError> {
        let Some(value) = self.items.next() else { return Ok(None) };
        let at = self.at;
        self.at += 1;
        seed.deserialize(Loose { value, names: self.names }).map(Some).map_err(|error| error.inside(&format!("[{at}]")))
    }
}

struct Entries {
    entries: std::vec::IntoIter<(String, Value)>,
    names: Matching,
    value: Option<(String, Value)>,
}

impl Entries {
    fn new(entries: Vec<(String, Value)>, names: Matching) -> Self {
        Self { entries: entries.into_iter(), names, value: None }
    }
}

impl<'de> MapAccess<'de> for Entries {
    type Error = DecodeError;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, DecodeError> {
        let Some((key, value)) = self.entries.next() else { return Ok(None) };
        self.value = Some((key.clone(), value));
        let key: StringDeserializer<DecodeError> = key.into_deserializer();
        seed.deserialize(key).map(Some)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, DecodeError> {
        let Some((key, value)) = self.value.take() else { return Err(DecodeError::custom("map value without a key")) };
        seed.deserialize(Loose { value, names: self.names }).map_err(|error| error.inside(&key))
    }
}

#[cfg(test)]
mod tests {
    use lictor_types::Registration;

    use super::*;

    fn error_of(body: &str) -> String {
        decode::<Registration>(body.as_bytes(), Names::AnyCase).unwrap_err().text
    }

    #[test]
    fn field_names_ignore_case_and_nulls_are_absent() {
        let body =
            br#"{"node":"n1","ADDRESS":"10.0.0.1","Service":{"service":"web","Tags":null,"PORT":80},"Checks":null}"#;
        let registration: Registration = decode(body, Names::AnyCase).unwrap();
        assert_eq!(registration.address, "10.0.0.1");
        let service = registration.service.unwrap();
        assert_eq!((service.name.as_str(), service.port), ("web", 80));
        assert!(registration.checks.is_empty());
    }

    #[test]
    fn snake_case_is_accepted_only_where_enabled() {
        let body = br#"{"node":"n1","address":"a","skip_node_update":true}"#;
        assert!(decode::<Registration>(body, Names::SnakeToo).unwrap().skip_node_update);
        assert!(decode::<Registration>(body, Names::AnyCase).is_err());
    }

    #[test]
    fn errors_name_the_field() {
        assert_eq!(error_of(r#"{"Node":"n","Adress":"x"}"#), "Request decode failed: json: unknown field \"Adress\"");
        assert_eq!(
            error_of(r#"{"Node":"n","Namespace":"x"}"#),
            "Request decode failed: json: unknown field \"Namespace\" - Namespaces are a Consul Enterprise feature"
        );
        assert_eq!(
            error_of(r#"{"Node":"n","Service":{"Service":"web","Port":"80"}}"#),
            "Request decode failed: Service: Port: invalid type: string \"80\", expected u16"
        );
        assert_eq!(
            error_of(r#"{"Node":"n","Checks":[{"Name":"x","Status":"good"}]}"#),
            "Request decode failed: Checks: [0]: Status: Invalid check status: 'good'"
        );
        assert!(error_of("{").starts_with("Request decode failed: EOF while parsing"));
        assert!(error_of("[1]").starts_with("Request decode failed: invalid type: sequence"));
    }

    #[test]
    fn default_namespace_and_partition_are_accepted() {
        let body = br#"{"Node":"n","Partition":"default","Service":{"Service":"web","Namespace":""}}"#;
        assert!(decode::<Registration>(body, Names::AnyCase).is_ok());
        assert_eq!(
            error_of(r#"{"Node":"n","Service":{"Service":"web","Partition":"x"}}"#),
            "Request decode failed: json: unknown field \"Partition\" - Partitions are a Consul Enterprise feature"
        );
    }

    #[test]
    fn peer_name_is_rejected() {
        let body = br#"{"Node":"n","PeerName":"","Service":{"Service":"web","PeerName":""},"Check":{"Name":"c","PeerName":""}}"#;
        assert!(decode::<Registration>(body, Names::AnyCase).is_ok());
        for body in [r#"{"Node":"n","PeerName":"east"}"#, r#"{"Node":"n","Check":{"Name":"c","PeerName":"east"}}"#] {
            assert!(
                error_of(body)
                    .ends_with("json: unknown field \"PeerName\" - cannot register requests with PeerName in them")
            );
        }
    }

    #[test]
    fn echoed_read_only_fields_are_ignored() {
        let body = br#"{"Node":"n","Service":{"Service":"web","ContentHash":"x","Proxy":{"AccessLogs":{}}}}"#;
        assert!(decode::<Registration>(body, Names::AnyCase).is_ok());
    }

    #[test]
    fn bodies_that_go_accepts_are_decoded() {
        let body = b"\xef\xbb\xbf{\"Node\":\"n\",\"node\":\"n\",\"NodeMeta\":{\"a\":null},\"Service\":{\"Service\":\"web\",\"Tags\":[null]}}}";
        let registration: Registration = decode(body, Names::AnyCase).unwrap();
        assert_eq!(registration.service.unwrap().tags, [""]);
        let strings = parse(b"[\"caf\xe9\", \"\\ud83d\", \"\\ud83d\\ude00\", \"\\\\ud83d\"]").unwrap();
        assert_eq!(strings, serde_json::json!(["caf\u{fffd}", "\u{fffd}", "😀", "\\ud83d"]));
    }
}
