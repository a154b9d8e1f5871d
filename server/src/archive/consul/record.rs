//! The state stream of a Consul snapshot: a header, then records of one type byte and one MessagePack value each.
//!
//! Strings and byte arrays share one encoding, and timestamps are bytes in Go's binary format.
//!
//! Invariants
//! - One record is in memory at a time, of [`RECORD_BYTES_MAX`] at most, and no deeper than [`DEPTH_MAX`].

use std::fmt;
use std::io::{self, Read};

use lictor_types::Timestamp;
use rmp_serde::Deserializer;
use rmp_serde::decode::{Error, ReadReader};
use serde::Deserialize;
use serde::de::{DeserializeOwned, Error as _, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};

use crate::archive::container::damaged;

/// The maximum record size, which matches Lictor's maximum row size.
const RECORD_BYTES_MAX: u64 = 64 * 1024 * 1024;
/// The maximum nesting depth. API input is not that deep either.
const DEPTH_MAX: usize = 64;
/// Seconds from the year 1, from which Go counts, to 1970.
const SECONDS_TO_1970: u64 = 62_135_596_800;

/// A reader with a byte limit.
struct Bounded<R> {
    from: R,
    left: u64,
}

impl<R: Read> Read for Bounded<R> {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        let room = usize::try_from(self.left).unwrap_or(usize::MAX).min(to.len());
        if room == 0 && !to.is_empty() {
            return Err(damaged(format!("a record has more than {RECORD_BYTES_MAX} bytes")));
        }
        let read = self.from.read(&mut to[..room])?;
        self.left -= read as u64;
        Ok(read)
    }
}

/// The records of a stream, one after the other.
pub(super) struct Records<R: Read> {
    from: Deserializer<ReadReader<Bounded<R>>>,
    number: u64,
}

impl<R: Read> Records<R> {
    /// Reads records from `from`, in small reads. The header comes first and has no type byte.
    pub(super) fn new(from: R) -> Self {
        let mut from = Deserializer::new(Bounded { from, left: RECORD_BYTES_MAX });
        from.set_max_depth(DEPTH_MAX);
        Self { from, number: 0 }
    }

    /// The type of the next record; none at the end.
    pub(super) fn next_type(&mut self) -> io::Result<Option<u8>> {
        self.number += 1;
        let from = self.from.get_mut();
        from.left = RECORD_BYTES_MAX;
        let mut kind = [0];
        loop {
            match from.read(&mut kind) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                read => return Ok((read? > 0).then_some(kind[0])),
            }
        }
    }

    /// Decodes the current record.
    pub(super) fn read<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        T::deserialize(&mut self.from).map_err(|error| unreadable(self.number, &error))
    }

    /// Bytes of the record that was read last.
    pub(super) fn bytes(&self) -> u64 {
        RECORD_BYTES_MAX - self.from.get_ref().left
    }

    /// The kind of a config entry and its fields.
    pub(super) fn read_config_entry(&mut self) -> io::Result<(String, Value)> {
        let Raw(packed) = self.read()?;
        config_entry(&packed).map_err(|error| unreadable(self.number, &error))
    }
}

fn unreadable(number: u64, error: &Error) -> io::Error {
    damaged(format!("its record {number} cannot be read: {error}"))
}

/// Consul encodes a config entry as nested bytes that start with its kind. The entry inside may be nested once more.
fn config_entry(packed: &[u8]) -> Result<(String, Value), Error> {
    #[derive(Deserialize)]
    #[serde(rename_all = "PascalCase")]
    struct Request {
        entry: Packed,
    }
    let mut from = Deserializer::from_read_ref(packed);
    from.set_max_depth(DEPTH_MAX);
    let kind = String::deserialize(&mut from)?;
    let Request { entry: Packed(entry) } = Request::deserialize(&mut from)?;
    Ok((kind, entry))
}

/// Bytes, or a string as bytes.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Raw(pub(super) Vec<u8>);

/// A value in the form of Consul's JSON, except that times are milliseconds as in [`Timestamp`]. Null fields are
/// dropped.
#[derive(Debug, PartialEq)]
pub(super) struct Json(pub(super) Value);

/// A `Json` value, or bytes that encode one.
struct Packed(Value);

macro_rules! visited {
    ($type:ident, $visitor:ident, $what:literal, { $($method:item)* }) => {
        struct $visitor;

        impl<'de> Visitor<'de> for $visitor {
            type Value = $type;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str($what)
            }
            $($method)*
        }

        impl<'de> Deserialize<'de> for $type {
            fn deserialize<D: serde::Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
                from.deserialize_any($visitor)
            }
        }
    };
}

visited!(Raw, RawVisitor, "bytes or a text", {
    fn visit_str<E>(self, text: &str) -> Result<Raw, E> {
        Ok(Raw(text.as_bytes().to_vec()))
    }
    fn visit_bytes<E>(self, bytes: &[u8]) -> Result<Raw, E> {
        Ok(Raw(bytes.to_vec()))
    }
    fn visit_unit<E>(self) -> Result<Raw, E> {
        Ok(Raw::default())
    }
});

visited!(Json, JsonVisitor, "a value", {
    fn visit_unit<E>(self) -> Result<Json, E> {
        Ok(Json(Value::Null))
    }
    fn visit_bool<E>(self, it: bool) -> Result<Json, E> {
        Ok(Json(it.into()))
    }
    fn visit_i64<E>(self, it: i64) -> Result<Json, E> {
        Ok(Json(it.into()))
    }
    fn visit_u64<E>(self, it: u64) -> Result<Json, E> {
        Ok(Json(it.into()))
    }
    fn visit_f64<E>(self, it: f64) -> Result<Json, E> {
        // Go decodes every number in user-supplied JSON as a float.
        let is_integer = it.fract() == 0.0 && it.abs() < 9e15;
        Ok(Json(if is_integer { (it as i64).into() } else { it.into() }))
    }
    fn visit_str<E: serde::de::Error>(self, text: &str) -> Result<Json, E> {
        self.visit_bytes(text.as_bytes())
    }
    fn visit_bytes<E>(self, bytes: &[u8]) -> Result<Json, E> {
        let text = || String::from_utf8_lossy(bytes).into_owned().into();
        Ok(Json(moment(bytes).map_or_else(text, |time| time.0.into())))
    }
    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Json, A::Error> {
        let mut list = Vec::new();
        while let Some(Json(item)) = items.next_element()? {
            list.push(item);
        }
        Ok(Json(list.into()))
    }
    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<Json, A::Error> {
        let mut map = Map::new();
        while let Some((Json(name), Json(value))) = fields.next_entry()? {
            let name = match name {
                Value::String(name) => name,
                // Stringifying nested keys would double their size at each level.
                Value::Array(_) | Value::Object(_) => return Err(A::Error::custom("a map key is not a scalar")),
                other => other.to_string(),
            };
            if !value.is_null() {
                map.insert(name, value);
            }
        }
        Ok(Json(map.into()))
    }
});

visited!(Packed, PackedVisitor, "fields, or bytes with fields in them", {
    fn visit_map<A: MapAccess<'de>>(self, fields: A) -> Result<Packed, A::Error> {
        JsonVisitor.visit_map(fields).map(|Json(value)| Packed(value))
    }
    fn visit_str<E: serde::de::Error>(self, text: &str) -> Result<Packed, E> {
        self.visit_bytes(text.as_bytes())
    }
    fn visit_bytes<E: serde::de::Error>(self, bytes: &[u8]) -> Result<Packed, E> {
        let mut from = Deserializer::from_read_ref(bytes);
        from.set_max_depth(DEPTH_MAX);
        Json::deserialize(&mut from).map(|Json(value)| Packed(value)).map_err(E::custom)
    }
});

/// Decodes Go's binary time: version, seconds since year 1, nanoseconds and UTC offset. No real string starts with a
/// control character and three zero bytes.
fn moment(bytes: &[u8]) -> Option<Timestamp> {
    if !matches!((bytes, bytes.len()), ([1, 0, 0, 0, ..], 15) | ([2, 0, 0, 0, ..], 16)) {
        return None;
    }
    let seconds = u64::from_be_bytes(*bytes[1..].first_chunk()?);
    let nanos = u32::from_be_bytes(*bytes[9..].first_chunk()?);
    // A time before 1970 is Go's zero time.
    let since = seconds.checked_sub(SECONDS_TO_1970).map_or(0, |since| since * 1000 + u64::from(nanos / 1_000_000));
    Some(Timestamp(since))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Decodes MessagePack bytes.
    fn read(bytes: &[u8]) -> io::Result<Value> {
        Records::new(bytes).read().map(|Json(value)| value)
    }

    #[test]
    fn values_decode_like_consuls_json() {
        let map = b"\x84\xa1a\xcb\x40\x14\0\0\0\0\0\0\xa1b\xca\x3f\0\0\0\xa1c\xc0\xa1d\x92\xa2hi\xc4\x02\xff!";
        assert_eq!(read(map).unwrap(), json!({"a": 5, "b": 0.5, "d": ["hi", "\u{fffd}!"]}));
        assert_eq!(read(b"\x81\x05\xc3").unwrap(), json!({"5": true}));
    }

    #[test]
    fn timestamps_are_distinguished_from_strings() {
        // 2026-12-22T12:53:52.413877126Z, as Consul 1.8.7 wrote it.
        let time = b"\x01\0\0\0\x0e\xe2\xbc\x69\xe0\x18\xab\x43\x86\xff\xff";
        let packed = [&[0xaf][..], time].concat();
        assert_eq!(read(&packed).unwrap(), json!(1_797_944_032_413_u64));
        assert_eq!(moment(&[&[1][..], &[0; 14]].concat()), Some(Timestamp(0)), "Go's zero time");
        assert_eq!(read(b"\xafexactly fifteen").unwrap(), json!("exactly fifteen"));
    }

    #[test]
    fn depth_and_length_have_limits() {
        let deep = vec![0x91; 100_000];
        assert!(read(&deep).unwrap_err().to_string().contains("depth limit"));
        let names_in_names = [&[0x81; 50][..], b"\xa1a", &[0xc3; 50]].concat();
        assert!(read(&names_in_names).unwrap_err().to_string().contains("key is not a scalar"));
        // A string that declares four gigabytes and has no content.
        assert!(read(b"\xdb\xff\xff\xff\xff").is_err());
        let endless = io::repeat(b'a');
        let error = Records::new(b"\xdb\xff\xff\xff\xff"[..].chain(endless)).read::<Raw>().unwrap_err();
        assert!(error.to_string().contains("more than 67108864 bytes"), "{error}");
    }
}
