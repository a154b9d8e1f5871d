//! The binary form of log, snapshot and RPC: CBOR maps keyed by field number.
//!
//! Decoding skips unknown fields and defaults missing ones, so servers of different releases interoperate. An unknown
//! variant is an error: an unknown command is rejected before it is proposed. Field numbers are permanent: append,
//! never reuse. The crate's `golden/` directory pins the bytes.

use minicbor::{Decode, Encode};

/// Initial buffer size, enough for most commands. Growing a buffer to this size costs more than encoding them.
const CAPACITY: usize = 512;

/// The number of the field that [`encode_with`] adds. It comes first, so a reader finds it without parsing the rest.
const EXTRA_FIELD: u8 = 23;
/// The headers of the maps with 1 to 23 fields.
const SHORT_MAPS: std::ops::RangeInclusive<u8> = 0xa1..=0xb7;

/// Input that cannot be decoded.
#[derive(Debug, thiserror::Error)]
#[error("cannot read {what}: {reason}")]
pub struct DecodeError {
    what: &'static str,
    reason: String,
}

/// Encodes `value` as CBOR.
pub fn encode<T: Encode<()>>(value: &T) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(CAPACITY);
    match minicbor::encode(value, &mut bytes) {
        Ok(()) => bytes,
        // Writing to a Vec cannot fail, and none of our encoders returns an error.
        Err(error) => unreachable!("encoding to memory cannot fail: {error}"),
    }
}

/// Encodes the map `value` with one more field, which its own decoder skips. A released struct cannot grow.
#[doc(hidden)]
pub fn encode_with<T: Encode<()>, E: Encode<()>>(value: &T, extra: Option<&E>) -> Vec<u8> {
    let Some(extra) = extra else { return encode(value) };
    let mut bytes = Vec::with_capacity(CAPACITY);
    // The first byte will be the map's header.
    bytes.extend([0, EXTRA_FIELD]);
    let mut append = |encode: &dyn Fn(&mut Vec<u8>) -> bool| {
        assert!(encode(&mut bytes), "encoding to memory cannot fail");
        bytes.len()
    };
    let header_at = append(&|to| minicbor::encode(extra, to).is_ok());
    append(&|to| minicbor::encode(value, to).is_ok());
    bytes[0] = bytes.remove(header_at) + 1;
    assert!(SHORT_MAPS.contains(&bytes[0]), "only a map of few fields can be extended");
    bytes
}

/// Decodes the field that [`encode_with`] has added, if any.
#[doc(hidden)]
pub fn decode_extra<'b, E: Decode<'b, ()>>(bytes: &'b [u8]) -> Option<E> {
    match bytes {
        [header, EXTRA_FIELD, rest @ ..] if SHORT_MAPS.contains(header) => minicbor::decode(rest).ok(),
        _ => None,
    }
}

/// Decodes a value. Trailing bytes are an error.
///
/// # Errors
/// The input is truncated, is not CBOR, or contains a variant that this release does not know.
pub fn decode<'b, T: Decode<'b, ()>>(bytes: &'b [u8]) -> Result<T, DecodeError> {
    let what = std::any::type_name::<T>();
    let mut decoder = minicbor::Decoder::new(bytes);
    let value = decoder.decode().map_err(|error| DecodeError { what, reason: error.to_string() })?;
    if decoder.position() == bytes.len() {
        Ok(value)
    } else {
        Err(DecodeError { what, reason: format!("{} bytes follow its end", bytes.len() - decoder.position()) })
    }
}
