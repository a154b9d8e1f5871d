//! Protobuf wrapper types and raw encoding.

use envoy_types::pb::google::protobuf::value::Kind;
use envoy_types::pb::google::protobuf::{BoolValue, Duration, UInt32Value, Value as Dynamic};
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};
use serde_json::{Map, Value};

pub(crate) fn truth(value: bool) -> BoolValue {
    BoolValue { value }
}

pub(crate) fn number(value: u32) -> UInt32Value {
    UInt32Value { value }
}

/// Converts a duration, saturating at protobuf's maximum.
pub(crate) fn duration(value: std::time::Duration) -> Duration {
    Duration { seconds: value.as_secs().try_into().unwrap_or(i64::MAX), nanos: value.subsec_nanos().cast_signed() }
}

/// Encodes a length-delimited field.
pub(crate) fn field(tag: u32, held: &[u8]) -> Vec<u8> {
    let mut written = Vec::new();
    encode_key(tag, WireType::LengthDelimited, &mut written);
    encode_varint(held.len() as u64, &mut written);
    written.extend(held);
    written
}

/// Encodes a `google.protobuf.Struct` in key order. The generated type's order is not deterministic.
pub(crate) fn object(fields: &Map<String, Value>) -> Vec<u8> {
    let entry = |(name, value): (&String, &Value)| [field(1, name.as_bytes()), field(2, &dynamic(value))].concat();
    fields.iter().flat_map(|it| field(1, &entry(it))).collect()
}

/// The bytes of a `google.protobuf.Value`.
pub(crate) fn dynamic(value: &Value) -> Vec<u8> {
    let kind = match value {
        Value::Object(fields) => return field(5, &object(fields)),
        Value::Array(values) => {
            return field(6, &values.iter().flat_map(|it| field(1, &dynamic(it))).collect::<Vec<u8>>());
        }
        Value::Null => Kind::NullValue(0),
        Value::Bool(it) => Kind::BoolValue(*it),
        Value::Number(it) => Kind::NumberValue(it.as_f64().unwrap_or_default()),
        Value::String(it) => Kind::StringValue(it.clone()),
    };
    Dynamic { kind: Some(kind) }.encode_to_vec()
}

#[cfg(test)]
mod tests {
    use envoy_types::pb::google::protobuf::{ListValue, Struct};
    use serde_json::json;

    use super::*;

    /// Converts `value` through the generated protobuf type, as the reference.
    fn typed(value: &Value) -> Dynamic {
        let kind = match value {
            Value::Object(it) => {
                Kind::StructValue(Struct { fields: it.iter().map(|(name, it)| (name.clone(), typed(it))).collect() })
            }
            Value::Array(it) => Kind::ListValue(ListValue { values: it.iter().map(typed).collect() }),
            other => return Dynamic::decode(&*dynamic(other)).unwrap(),
        };
        Dynamic { kind: Some(kind) }
    }

    #[test]
    fn struct_encoding_is_correct_and_deterministic() {
        let value =
            json!({"text": "a", "truth": true, "number": 1.5, "none": null, "list": [1, {"b": []}], "empty": {}});
        assert_eq!(Dynamic::decode(&*dynamic(&value)).unwrap(), typed(&value));
        assert_eq!(dynamic(&value), dynamic(&value.clone()));
    }
}
