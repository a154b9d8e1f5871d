//! Serde adapters for the shapes of Consul's JSON.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Bytes as base64 text; empty bytes are `null`, as Go writes a nil slice.
pub mod base64_or_null {
    use base64::Engine;
    use base64::engine::general_purpose::STANDARD;
    use serde::{Deserialize, Deserializer, Serializer};

    /// Writes base64.
    ///
    /// # Errors
    /// The serializer fails.
    pub fn serialize<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
        if bytes.is_empty() { serializer.serialize_none() } else { serializer.serialize_str(&STANDARD.encode(bytes)) }
    }

    /// Reads base64 or null. As in Go, line breaks are skipped.
    ///
    /// # Errors
    /// The text is not base64.
    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
        let mut text = Option::<String>::deserialize(deserializer)?.unwrap_or_default().into_bytes();
        text.retain(|byte| !matches!(byte, b'\r' | b'\n'));
        STANDARD.decode(text).map_err(serde::de::Error::custom)
    }
}

/// Reads null as the default, as Go does.
///
/// # Errors
/// The value fails to deserialize.
pub fn null_is_default<'de, D, T>(deserializer: D) -> Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: Default + Deserialize<'de>,
{
    Ok(Option::<T>::deserialize(deserializer)?.unwrap_or_default())
}

/// Writes an empty map as null, as Consul does for one that a registration has left out.
#[doc(hidden)]
pub fn null_if_empty<S: serde::Serializer>(
    map: &std::collections::BTreeMap<String, String>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    if map.is_empty() { serializer.serialize_none() } else { serializer.collect_map(map) }
}

/// Deserializes a string, mapping `""` and null to `None`.
///
/// # Errors
/// The value is not a string.
pub fn filled_text<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    Ok(Option::<String>::deserialize(deserializer)?.filter(|text| !text.is_empty()))
}

/// Deserializes a list, mapping `[]` and null to `None`.
///
/// # Errors
/// An item fails to deserialize.
pub fn filled_list<'de, D, T>(deserializer: D) -> Result<Option<Vec<T>>, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de>,
{
    Ok(Option::<Vec<T>>::deserialize(deserializer)?.filter(|list| !list.is_empty()))
}

/// An optional string that is serialized as `""` when absent.
pub mod optional_text {
    use serde::{Deserialize, Deserializer, Serializer};

    /// Writes the text, `""` for none.
    ///
    /// # Errors
    /// The serializer fails.
    pub fn serialize<S: Serializer, T: AsRef<str>>(text: &Option<T>, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(text.as_ref().map_or("", AsRef::as_ref))
    }

    /// Reads a text; `""` and null are none.
    ///
    /// # Errors
    /// The text is not a `T`.
    pub fn deserialize<'de, D, T>(deserializer: D) -> Result<Option<T>, D::Error>
    where
        D: Deserializer<'de>,
        T: TryFrom<String>,
        T::Error: std::fmt::Display,
    {
        match Option::<String>::deserialize(deserializer)? {
            None => Ok(None),
            Some(text) if text.is_empty() => Ok(None),
            Some(text) => T::try_from(text).map(Some).map_err(serde::de::Error::custom),
        }
    }
}

/// A JSON object that is stored and returned without interpretation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Opaque(serde_json::Map<String, serde_json::Value>);

impl Opaque {
    /// Whether it has no keys.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Copies the object into a map.
    pub fn to_map(&self) -> serde_json::Map<String, serde_json::Value> {
        self.0.clone()
    }

    /// Borrows the object.
    #[doc(hidden)]
    pub fn as_map(&self) -> &serde_json::Map<String, serde_json::Value> {
        &self.0
    }

    /// Iterates over the entries in key order.
    pub fn iter(&self) -> impl Iterator<Item = (&String, &serde_json::Value)> {
        self.0.iter()
    }

    /// Inserts or replaces the value of `name`.
    pub fn set(&mut self, name: &str, value: serde_json::Value) {
        self.0.insert(name.to_owned(), value);
    }

    /// Removes `name`.
    pub fn remove(&mut self, name: &str) {
        self.0.remove(name);
    }

    /// The value of `name`.
    pub fn get(&self, name: &str) -> Option<&serde_json::Value> {
        self.0.get(name)
    }

    /// The text under `name`; empty when there is none.
    pub fn text(&self, name: &str) -> &str {
        self.get(name).and_then(serde_json::Value::as_str).unwrap_or_default()
    }
}

impl From<serde_json::Map<String, serde_json::Value>> for Opaque {
    fn from(map: serde_json::Map<String, serde_json::Value>) -> Self {
        Self(map)
    }
}

impl Serialize for Opaque {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Opaque {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(Self(Option::deserialize(deserializer)?.unwrap_or_default()))
    }
}

impl<C> minicbor::Encode<C> for Opaque {
    fn encode<W: minicbor::encode::Write>(
        &self,
        encoder: &mut minicbor::Encoder<W>,
        _: &mut C,
    ) -> Result<(), minicbor::encode::Error<W::Error>> {
        encoder.str(&serde_json::Value::Object(self.0.clone()).to_string())?.ok()
    }
}

impl<'b, C> minicbor::Decode<'b, C> for Opaque {
    fn decode(decoder: &mut minicbor::Decoder<'b>, _: &mut C) -> Result<Self, minicbor::decode::Error> {
        serde_json::from_str(decoder.str()?)
            .map(Self)
            .map_err(|_| minicbor::decode::Error::message("not a JSON object"))
    }
}

/// A JSON array that is stored and returned without interpretation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct OpaqueList(pub Vec<serde_json::Value>);

impl<C> minicbor::Encode<C> for OpaqueList {
    fn encode<W: minicbor::encode::Write>(
        &self,
        encoder: &mut minicbor::Encoder<W>,
        _: &mut C,
    ) -> Result<(), minicbor::encode::Error<W::Error>> {
        encoder.str(&serde_json::Value::Array(self.0.clone()).to_string())?.ok()
    }
}

impl<'b, C> minicbor::Decode<'b, C> for OpaqueList {
    fn decode(decoder: &mut minicbor::Decoder<'b>, _: &mut C) -> Result<Self, minicbor::decode::Error> {
        serde_json::from_str(decoder.str()?)
            .map(Self)
            .map_err(|_| minicbor::decode::Error::message("not a list of JSON values"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn float_round_trips_bit_for_bit() {
        // Servers compare state hashes, so a state restored from a snapshot must be identical.
        let parts = (1..1000).map(|it| (it.to_string(), (1.0 / f64::from(it)).into()));
        let retained = Opaque(parts.collect());
        let again: Opaque = minicbor::decode(&minicbor::to_vec(&retained).unwrap()).unwrap();
        assert_eq!(again, retained);
    }
}
