//! Encoding of Serf tags as memberlist metadata.

use std::collections::BTreeMap;

use super::msgpack::{Reader, Writer};
use super::{MAX_META, WireError};

/// Marks encoded tags. Without it, the metadata is a bare role, as in protocol 2.
const MAGIC: u8 = 255;

/// Names and values, by name. Consul's are `role`, `dc`, `id`, `vsn`, `port`, `build` and more.
pub type Tags = BTreeMap<String, String>;

/// Encodes tags as metadata.
///
/// # Errors
/// They are longer than [`MAX_META`] when encoded.
pub fn encode(tags: &Tags) -> Result<Vec<u8>, WireError> {
    let mut out = vec![MAGIC];
    let mut writer = Writer::new(&mut out);
    writer.map(tags.len());
    for (name, value) in tags {
        writer.text(name).text(value);
    }
    if out.len() > MAX_META {
        return Err(WireError::TooLarge { what: "the encoded tags", limit: MAX_META });
    }
    Ok(out)
}

/// Decodes tags. Malformed entries are dropped, because bad tags must not exclude a member.
pub fn decode(meta: &[u8]) -> Tags {
    if !meta.starts_with(&[MAGIC]) {
        return Tags::from([("role".to_owned(), String::from_utf8_lossy(meta).into_owned())]);
    }
    each(meta).map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

/// Looks up one tag in encoded metadata.
pub(crate) fn value_of<'a>(meta: &'a [u8], key: &str) -> Option<&'a str> {
    each(meta).find(|(name, _)| *name == key).map(|(_, value)| value)
}

/// Iterates over encoded tags, stopping at the first malformed one.
fn each(meta: &[u8]) -> impl Iterator<Item = (&str, &str)> {
    let mut reader = Reader::new(meta.strip_prefix(&[MAGIC]).unwrap_or_default());
    let count = reader.map().unwrap_or_default();
    (0..count).map_while(move |_| reader.text().ok().zip(reader.text().ok()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tags_round_trip_and_bare_role_decodes() {
        let tags = Tags::from([("role".into(), "consul".into()), ("dc".into(), "dc1".into())]);
        let meta = encode(&tags).unwrap();
        assert_eq!((decode(&meta), value_of(&meta, "dc"), value_of(&meta, "id")), (tags, Some("dc1"), None));
        assert_eq!(decode(b"web"), Tags::from([("role".into(), "web".into())]));
        assert_eq!(decode(&[MAGIC, 0xdf, 0xff, 0xff, 0xff, 0xff]), Tags::new());
    }

    #[test]
    fn oversized_tags_are_rejected() {
        let tags = Tags::from([("x".into(), "y".repeat(MAX_META))]);
        assert!(encode(&tags).unwrap_err().to_string().contains("512"));
    }
}
