//! Rewrites the `:authority` and `:path` values that h2 would reset with `PROTOCOL_ERROR`, before h2 reads them.
//!
//! gRPC makes an authority of any target, such as `10.0.0.1:80%2C10.0.0.2:80`, and `http::Uri` cannot hold that.
//!
//! Invariant
//! - Both ends evict the same entries of HPACK's dynamic table. A value that enters it keeps its length, unless the value
//!   and its replacement are both too long for the table.

use std::borrow::Cow;
use std::sync::Arc;

use hyper::http::uri::Authority;

use super::HTTP2_PREFACE;
use super::downstream::Step;
use super::header_block::{HeaderBlock, PAYLOAD_MAX, Unread};
use super::path_aliases::{PathAliases, too_long_alias};
use crate::http::frame_headers::{FrameHeader, HEADER, HEADERS};
use crate::http::target;

/// The longest path and query that `http::Uri` holds.
const PATH_MAX: usize = u16::MAX as usize - 1;
/// The default of `SETTINGS_HEADER_TABLE_SIZE`. A longer entry empties the dynamic table, whatever its length.
const TABLE_SIZE: usize = 4096;
/// The frames of a header block under a sidecar's default limit. No more are held back, because each read copies them.
const HELD_FRAMES_MAX: usize = 22;
/// What a block's frames hold besides a rewritten path and the other fields: a priority, and the path's length.
const BLOCK_OVERHEAD: usize = 9;
/// The symbols of HPACK's Huffman code by the length of their codes (RFC 7541, appendix B). The code is canonical.
const SYMBOLS: [&[u8]; 30] = [
    b"",
    b"",
    b"",
    b"",
    b"012aceiost",
    b" %-./3456789=A_bdfghlmnpru",
    b":BCDEFGHIJKLMNOPQRSTUVWYjkqvwxyz",
    b"&*,;XZ",
    b"",
    b"!\"()?",
    b"'+|",
    b"#>",
    b"\0$@[]~",
    b"^}",
    b"<`{",
    b"",
    b"",
    b"",
    b"\\\xc3\xd0",
    b"\x80\x82\x83\xa2\xb8\xc2\xe0\xe2",
    b"\x99\xa1\xa7\xac\xb0\xb1\xb3\xd1\xd8\xd9\xe3\xe5\xe6",
    b"\x81\x84\x85\x86\x88\x92\x9a\x9c\xa0\xa3\xa4\xa9\xaa\xad\xb2\xb5\xb9\xba\xbb\xbd\xbe\xc4\xc6\xe4\xe8\xe9",
    b"\x01\x87\x89\x8a\x8b\x8c\x8d\x8f\x93\x95\x96\x97\x98\x9b\x9d\x9e\xa5\xa6\xa8\xae\xaf\xb4\xb6\xb7\xbc\xbf\
      \xc5\xe7\xef",
    b"\x09\x8e\x90\x91\x94\x9f\xab\xce\xd7\xe1\xec\xed",
    b"\xc7\xcf\xea\xeb",
    b"\xc0\xc1\xc8\xc9\xca\xcd\xd2\xd5\xda\xdb\xee\xf0\xf2\xf3\xff",
    b"\xcb\xcc\xd3\xd4\xd6\xdd\xde\xdf\xf1\xf4\xf5\xf6\xf7\xf8\xfa\xfb\xfc\xfd\xfe",
    b"\x02\x03\x04\x05\x06\x07\x08\x0b\x0c\x0e\x0f\x10\x11\x12\x13\x14\x15\x17\x18\x19\x1a\x1b\x1c\x1d\x1e\x1f\
      \x7f\xdc\xf9",
    b"",
    b"\x0a\x0d\x16",
];

/// For each byte that begins with a complete code, its symbol and length. The others have the length 0.
const SHORT_CODES: [(u8, u8); 256] = {
    let mut table = [(0, 0); 256];
    let mut byte = 0;
    let mut length = 1;
    while length <= 8 {
        let symbols = SYMBOLS[length - 1];
        let first = byte;
        while (byte - first) >> (8 - length) < symbols.len() {
            table[byte] = (symbols[(byte - first) >> (8 - length)], length as u8);
            byte += 1;
        }
        length += 1;
    }
    table
};

/// Follows the frames of one connection.
pub(super) struct PseudoHeaders {
    /// The bytes up to the next frame.
    remaining: usize,
    aliases: Arc<PathAliases>,
    /// How many frames of a header block are held back to be examined together.
    frames_max: usize,
    /// The encoded fields of a larger block need so many frames that h2 closes the connection.
    fields_max: usize,
}

impl PseudoHeaders {
    /// For a connection on which h2 accepts header lists of `header_list_max` bytes.
    pub(super) fn new(aliases: Arc<PathAliases>, header_list_max: usize) -> Self {
        // h2 accepts this many frames between a block's first and its last, however little they hold.
        let full_frames = header_list_max / PAYLOAD_MAX;
        let middle_frames = (full_frames + full_frames / 4).max(5);
        let frames = middle_frames + 2;

        Self {
            remaining: HTTP2_PREFACE.len(),
            aliases,
            frames_max: frames.min(HELD_FRAMES_MAX),
            fields_max: frames * PAYLOAD_MAX - BLOCK_OVERHEAD,
        }
    }

    /// Decides on the start of `bytes`, which are not empty.
    pub(super) fn step(&mut self, bytes: &[u8]) -> Step {
        let mut at = self.remaining;

        while let Some(frame) = bytes.get(at..).and_then(FrameHeader::first_in) {
            if frame.kind() == HEADERS {
                match HeaderBlock::read(&bytes[at..], self.frames_max) {
                    Ok(block) => match rewrite(&block.fields, &self.aliases, self.fields_max) {
                        None => {}
                        Some(fields) if at == 0 => return Step::Replace(block.length, block.frames_with(&fields)),
                        // The frames before it pass first, and the next step replaces it.
                        Some(_) => break,
                    },
                    Err(Unread::Incomplete) => break,
                    Err(Unread::Malformed) => {}
                }
            }
            at += HEADER + frame.length();
        }

        self.remaining = at.saturating_sub(bytes.len());
        if at == 0 { Step::Wait } else { Step::Pass(at.min(bytes.len())) }
    }
}

/// The encoded `fields` with values that h2 accepts, if any had to change.
fn rewrite(fields: &[u8], aliases: &PathAliases, fields_max: usize) -> Option<Vec<u8>> {
    let growth_max = fields_max.saturating_sub(fields.len());
    let mut rest = fields;
    let mut rewritten = Vec::new();
    let mut copied = 0;

    while let Some((length, replacement)) = next_field(&mut rest, aliases, growth_max) {
        let Some(value) = replacement else { continue };
        let after = fields.len() - rest.len();
        rewritten.extend(&fields[copied..after - length]);
        write_string(&mut rewritten, &value);
        copied = after;
    }
    if copied == 0 {
        return None;
    }

    rewritten.extend(&fields[copied..]);
    Some(rewritten)
}

/// Consumes a field. Returns the encoded length of its value and any replacement, or `None` behind the pseudo-headers.
fn next_field(block: &mut &[u8], aliases: &PathAliases, growth_max: usize) -> Option<(usize, Option<Vec<u8>>)> {
    let (is_indexed, index) = match block.first()? {
        0x80.. => return integer(block, 7).map(|_| (0, None)),
        0x40.. => (true, integer(block, 6)?),
        0x20.. => return integer(block, 5).map(|_| (0, None)),
        _ => (false, integer(block, 4)?),
    };
    let name = match index {
        0 => decode(string(block)?).filter(|name| name.starts_with(b":"))?,
        1 => Cow::from(&b":authority"[..]),
        4 | 5 => Cow::from(&b":path"[..]),
        15..=61 => return None,
        _ => Cow::default(),
    };
    let before = block.len();
    let value = string(block)?;
    let length = before - block.len();

    let replacement = match &*name {
        b":authority" => decode(value).and_then(|it| valid_authority(&it)),
        b":path" => decode(value).and_then(|path| valid_path(&path, is_indexed, aliases, length + growth_max)),
        _ => None,
    };
    Some((length, replacement))
}

/// What h2 gets for a `path` that it would reject or cut. `is_indexed` says whether the path enters the dynamic table,
/// and `space` how many bytes its block can spare for it.
fn valid_path(path: &[u8], is_indexed: bool, aliases: &PathAliases, space: usize) -> Option<Vec<u8>> {
    // Such a request gets 431, as in HTTP/1.1. After h2's `PROTOCOL_ERROR`, Go's client would retry it until its timeout.
    let too_long = || Some(too_long_alias(if is_indexed { TABLE_SIZE } else { 0 }));
    if path.len() > PATH_MAX {
        return too_long();
    }

    let (encoded, _) = target::encode(path)?;
    let must_keep_length = is_indexed && path.len().min(encoded.len()) < TABLE_SIZE;
    if must_keep_length {
        return aliases.insert(encoded, path.len());
    }

    if encoded.len() > PATH_MAX.min(space) { too_long() } else { Some(encoded) }
}

/// An invalid authority with `_` for each percent sign, each bracket, and each colon but the last.
fn valid_authority(value: &[u8]) -> Option<Vec<u8>> {
    Authority::try_from(value).err()?;
    let port = value.iter().rposition(|byte| *byte == b':');
    let replace = |(at, byte): (usize, &u8)| if b"%[]:".contains(byte) && Some(at) != port { b'_' } else { *byte };
    Some(value.iter().enumerate().map(replace).collect())
}

/// RFC 7541, section 5.1.
fn integer(block: &mut &[u8], prefix_bits: u8) -> Option<usize> {
    let mask = (1 << prefix_bits) - 1;
    let mut value = usize::from(*block.split_off_first()?) & mask;
    if value < mask {
        return Some(value);
    }
    for shift in [0, 7, 14, 21] {
        let byte = *block.split_off_first()?;
        value += usize::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}

/// Consumes a string. Returns whether it is in Huffman code, and its bytes.
fn string<'a>(block: &mut &'a [u8]) -> Option<(bool, &'a [u8])> {
    let is_huffman = *block.first()? >= 0x80;
    let length = integer(block, 7)?;
    Some((is_huffman, block.split_off(..length)?))
}

fn decode((is_huffman, bytes): (bool, &[u8])) -> Option<Cow<'_, [u8]>> {
    if !is_huffman {
        return Some(bytes.into());
    }
    decode_short_codes(bytes).or_else(|| decode_by_bit(bytes)).map(Cow::Owned)
}

/// Decodes a string whose codes all have at most 8 bits, as those of letters, digits and the usual punctuation do.
fn decode_short_codes(bytes: &[u8]) -> Option<Vec<u8>> {
    let mut decoded = Vec::with_capacity(bytes.len() * 8 / 5);
    let mut bytes = bytes.iter();
    // The next `count` bits are its highest. Ones follow them, as in the padding.
    let mut window = u16::MAX;
    let mut count = 0;
    loop {
        if count < 8
            && let Some(byte) = bytes.next()
        {
            window ^= u16::from(!byte) << (8 - count);
            count += 8;
        }
        let (symbol, length) = SHORT_CODES[usize::from(window >> 8)];
        if length == 0 || length > count {
            return (count < 8 && window == u16::MAX).then_some(decoded);
        }
        decoded.push(symbol);
        window = !(!window << length);
        count -= length;
    }
}

fn decode_by_bit(bytes: &[u8]) -> Option<Vec<u8>> {
    let mut decoded = Vec::with_capacity(bytes.len() * 8 / 5);
    // The bits of the current symbol, their number, and the first code of that length.
    let (mut code, mut length, mut first) = (0, 0, 0);
    for bit in bytes.iter().flat_map(|byte| (0..8).rev().map(move |at| usize::from(byte >> at & 1))) {
        let symbols = SYMBOLS.get(length)?;
        (code, length) = (code << 1 | bit, length + 1);
        if let Some(symbol) = symbols.get(code - first) {
            decoded.push(*symbol);
            (code, length, first) = (0, 0, 0);
        } else {
            first = (first + symbols.len()) << 1;
        }
    }
    (length < 8 && code == (1 << length) - 1).then_some(decoded)
}

fn write_string(out: &mut Vec<u8>, value: &[u8]) {
    let mut length = value.len();
    if length >= 0x7f {
        out.push(0x7f);
        length -= 0x7f;
        while length >= 0x80 {
            out.push(length as u8 | 0x80);
            length >>= 7;
        }
    }
    out.push(length as u8);
    out.extend(value);
}

#[cfg(test)]
mod tests {
    use lictor_fuzz::{Target, outcome};

    use super::*;

    #[test]
    fn huffman_code_is_decoded() {
        for (hex, text) in [("f1e3c2e5f23a6ba0ab90f4ff", "www.example.com"), ("fff9ff7f", "<>")] {
            let bytes = data_encoding::HEXLOWER.decode(hex.as_bytes()).unwrap();
            assert_eq!(decode((true, &bytes)).unwrap(), text.as_bytes());
        }
    }

    #[test]
    fn huffman_code_is_complete() {
        let mut symbols = SYMBOLS.concat();
        symbols.sort_unstable();
        assert_eq!(symbols, Vec::from_iter(0..=u8::MAX));

        // Only the code of EOS is left, which no string may contain.
        let used = SYMBOLS.iter().fold(0, |codes, symbols| codes * 2 + symbols.len());
        assert_eq!(used, (1 << 30) - 1);
        assert_eq!(decode((true, &[0xff; 4])), None);
    }

    #[test]
    fn both_decoders_agree_on_every_string_of_two_bytes_and_its_extensions() {
        let mut agreed = 0;
        for [first, second] in (0..=u16::MAX).map(u16::to_be_bytes) {
            for bytes in [&[first, second][..], &[first, second, first ^ second, 0x7f]] {
                let Some(decoded) = decode_short_codes(bytes) else { continue };
                assert_eq!(Some(decoded), decode_by_bit(bytes), "{bytes:x?}");
                agreed += 1;
            }
        }
        assert!(agreed > 10_000, "{agreed}");
    }

    #[test]
    fn path_within_the_limit_is_encoded_although_huffman_code_has_lengthened_it() {
        // `/?` takes two bytes, and eight times `<` takes 15.
        let start = b"\x63\xfc";
        let eight = b"\xff\xf9\xff\xf3\xff\xe7\xff\xcf\xff\x9f\xff\x3f\xfe\x7f\xfc";
        let mut fields = vec![0x04];
        write_string(&mut fields, &[start, &eight.repeat(2_250)[..]].concat());
        fields[1] |= 0x80;

        let filter = PseudoHeaders::new(Arc::default(), 64 * 1024);
        let rewritten = rewrite(&fields, &filter.aliases, filter.fields_max).unwrap();

        assert!(rewritten.ends_with("%3C".repeat(18_000).as_bytes()), "{} bytes", rewritten.len());
    }

    #[test]
    fn fuzz_rewritten_frames_have_their_length_and_need_no_second_rewrite() {
        let first = b"\0\0\x10\x01\x28\0\0\0\x01\x01\0\0\0\0\0\x41\x03a%b\x04\x7f\0/\0";
        let long = [&first[..], b"\0\0\x7e\x09\x04\0\0\0\x01", &[b'<'; 126]].concat();
        let words: &[&[u8]] = &[b"%", b"<", b":", b"\x41", b"\x04", b"\x44", b"\x7f", b"\xff"];

        Target { name: "header-blocks", seeds: vec![long], words, cases: 3000 }.run(|bytes| {
            let aliases = PathAliases::default();
            let block = HeaderBlock::read(bytes, 2).ok();

            outcome(block.and_then(|block| {
                let fields = rewrite(&block.fields, &aliases, PATH_MAX)?;
                let frames = block.frames_with(&fields);
                let divided = HeaderBlock::read(&frames, fields.len().div_ceil(PAYLOAD_MAX));

                assert!(divided.is_ok_and(|divided| divided.length == frames.len() && *divided.fields == fields));
                assert!(rewrite(&fields, &aliases, PATH_MAX).is_none_or(|again| again == fields));
                Some(frames.len() / 64)
            }))
        });
    }
}
