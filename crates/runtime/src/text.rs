//! Decodes text files as editors and shells save them: with a byte order mark, as UTF-16, or with CR line ends.

use std::borrow::Cow;
use std::io;
use std::path::Path;

/// Reads a file and decodes it with [`decode`]. The caller limits its size.
///
/// # Errors
/// The file cannot be read or is not text.
pub fn read(path: &Path) -> io::Result<String> {
    decode(&std::fs::read(path)?)
}

/// Decodes UTF-8 or UTF-16, then applies [`normalize`].
///
/// # Errors
/// `InvalidData` for any other encoding. The message never quotes the content, which may be secret.
pub fn decode(bytes: &[u8]) -> io::Result<String> {
    let invalid = |reason: String| io::Error::new(io::ErrorKind::InvalidData, format!("{reason}; save it as UTF-8"));
    // Without a byte order mark, the zero half of a leading ASCII character shows the byte order.
    let unit: fn([u8; 2]) -> u16 = match bytes {
        [0xff, 0xfe, ..] | [1..0x80, 0, ..] => u16::from_le_bytes,
        [0xfe, 0xff, ..] | [0, 1..0x80, ..] => u16::from_be_bytes,
        _ => {
            return match std::str::from_utf8(bytes) {
                Ok(text) => Ok(normalize(text).into_owned()),
                Err(error) => {
                    let line = bytes[..error.valid_up_to()].split(|byte| *byte == b'\n').count();
                    Err(invalid(format!("line {line} is neither UTF-8 nor UTF-16")))
                }
            };
        }
    };
    let (pairs, rest) = bytes.as_chunks::<2>();
    let text: Result<String, _> = char::decode_utf16(pairs.iter().copied().map(unit)).collect();
    let text = text.ok().filter(|_| rest.is_empty()).ok_or_else(|| invalid("it is not valid UTF-16".into()))?;
    Ok(normalize(&text).into_owned())
}

/// Removes a leading byte order mark and replaces each CR that no LF follows with LF.
pub fn normalize(text: &str) -> Cow<'_, str> {
    let text = text.trim_start_matches('\u{feff}');
    if !text.contains('\r') {
        return text.into();
    }
    text.split("\r\n").map(|part| part.replace('\r', "\n")).collect::<Vec<_>>().join("\r\n").into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_encoding_gives_the_same_text() {
        let wide = |text: &str, bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(bytes).collect::<Vec<u8>>();
        for text in ["a\rü😀\r\n", "\u{feff}a\rü😀\r\n"] {
            for bytes in [text.as_bytes().to_vec(), wide(text, u16::to_le_bytes), wide(text, u16::to_be_bytes)] {
                assert_eq!(decode(&bytes).unwrap(), "a\nü😀\r\n", "{bytes:?}");
            }
        }
        assert_eq!(decode(b"").unwrap(), "");
    }

    #[test]
    fn other_encodings_are_named_without_quoting_the_content() {
        let error = |bytes: &[u8]| decode(bytes).unwrap_err().to_string();
        assert_eq!(error(b"secret\n# caf\xe9\n"), "line 2 is neither UTF-8 nor UTF-16; save it as UTF-8");
        assert_eq!(error(b"\xff\xfea\0b"), "it is not valid UTF-16; save it as UTF-8");
    }
}
