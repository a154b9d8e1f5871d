//! Header lines, as requests and responses share them.

use bytes::Bytes;
use hyper::header::{EXPECT, HeaderMap, HeaderName, HeaderValue};
use hyper::http::Extensions;

/// The most header lines of a message.
pub(super) const HEADERS_MAX: usize = 400;

/// The names of a head that have capital letters, as they arrived, each behind its length in two bytes. Some
/// applications read names case-sensitively.
#[derive(Clone)]
pub(super) struct Spellings(Vec<u8>);

/// A head whose parts can be shared. It lives as long as its exchange, so it is a copy that pins no body's buffer.
pub(super) struct Shared {
    head: Bytes,
    /// The address of the bytes that were parsed.
    origin: usize,
}

impl Shared {
    /// The first `length` bytes of `input`.
    pub(super) fn new(input: &[u8], length: usize) -> Self {
        Self { head: Bytes::copy_from_slice(&input[..length]), origin: input.as_ptr().addr() }
    }

    /// The copy of `part`, which lies in the parsed bytes unless it is empty.
    pub(super) fn slice(&self, part: &[u8]) -> Bytes {
        if part.is_empty() {
            return Bytes::new();
        }
        let start = part.as_ptr().addr() - self.origin;
        self.head.slice(start..start + part.len())
    }
}

impl Spellings {
    /// Returns a function that spells a name as it arrived. It is fastest for names in their original order.
    pub(super) fn speller<'a>(extensions: &'a Extensions) -> impl FnMut(&'a HeaderName) -> &'a [u8] {
        let all = extensions.get::<Self>().map_or(&[][..], |it| &it.0);
        let mut next = all;
        move |name| {
            let name = name.as_str().as_bytes();
            let is_it = |(spelling, _): &(&[u8], &[u8])| spelling.eq_ignore_ascii_case(name);
            let each = || std::iter::successors(Self::split(all), |(_, rest)| Self::split(rest));
            let Some((spelling, rest)) = Self::split(next).filter(is_it).or_else(|| each().find(is_it)) else {
                return name;
            };
            next = rest;
            spelling
        }
    }

    /// The first name, and the rest.
    fn split(names: &[u8]) -> Option<(&[u8], &[u8])> {
        let (length, rest) = names.split_first_chunk()?;
        rest.split_at_checked(u16::from_ne_bytes(*length).into())
    }
}

/// The `lines` of `head` as a map with room for `spare` more. Values share the memory of `head`.
pub(super) fn collect(
    head: &Shared,
    lines: &[httparse::Header<'_>],
    spare: usize,
    extensions: Option<&mut Extensions>,
) -> Option<HeaderMap> {
    let (mut headers, mut spellings) = (HeaderMap::with_capacity(lines.len() + spare), Vec::new());
    for httparse::Header { name, value } in lines {
        let parsed = HeaderName::from_bytes(name.as_bytes()).ok()?;
        if parsed.as_str() != *name {
            spellings.reserve(if spellings.is_empty() { 16 * lines.len() } else { 0 });
            spellings.extend_from_slice(&u16::try_from(name.len()).ok()?.to_ne_bytes());
            spellings.extend_from_slice(name.as_bytes());
        }
        let value = HeaderValue::from_maybe_shared(head.slice(value)).or_else(|_| unfold(value)).ok()?;
        headers.try_append(parsed, value).ok()?;
    }
    if let Some(extensions) = extensions.filter(|_| !spellings.is_empty()) {
        extensions.insert(Spellings(spellings));
    }
    Some(headers)
}

/// Replaces each line break with one space (RFC 9112, section 5.2).
fn unfold(value: &[u8]) -> Result<HeaderValue, hyper::header::InvalidHeaderValue> {
    let lines: Vec<_> = value.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii).collect();
    HeaderValue::from_bytes(lines.join(&b' ').trim_ascii())
}

/// The position behind the first empty line, searching from `start`.
pub(super) fn end_of_head(bytes: &[u8], start: usize) -> Option<usize> {
    (start..bytes.len()).find_map(|at| match bytes[at..] {
        [b'\n', b'\n', ..] => Some(at + 2),
        [b'\n', b'\r', b'\n', ..] => Some(at + 3),
        _ => None,
    })
}

/// A `Content-Length`: digits alone, and below 2^63, where some servers overflow.
pub(super) fn length(value: &[u8]) -> Option<u64> {
    let append = |sum: i64, byte: &u8| sum.checked_mul(10)?.checked_add(char::from(*byte).to_digit(10)?.into());
    value.iter().try_fold(0, append).filter(|_| !value.is_empty()).map(i64::unsigned_abs)
}

/// The elements of a comma-separated value.
pub(super) fn elements(value: &[u8]) -> impl DoubleEndedIterator<Item = &[u8]> {
    value.split(|byte| *byte == b',').map(<[u8]>::trim_ascii)
}

/// Whether a comma-separated `value` has the element `token`.
pub(crate) fn has_token(value: &[u8], token: &str) -> bool {
    elements(value).any(|it| it.eq_ignore_ascii_case(token.as_bytes()))
}

/// Whether the sender of a request waits for `100 Continue`.
pub(crate) fn expects_continue(headers: &HeaderMap) -> bool {
    headers.get(EXPECT).is_some_and(|it| it.as_bytes().eq_ignore_ascii_case(b"100-continue"))
}

/// Whether the connection stays open after a message with these `lines` (RFC 9112, section 9.3).
pub(super) fn is_persistent(lines: &[httparse::Header<'_>], is_http11: bool) -> bool {
    let has = |token| lines.iter().any(|it| it.name.eq_ignore_ascii_case("connection") && has_token(it.value, token));
    !has("close") && (is_http11 || has("keep-alive"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_spelled_as_they_arrived_in_any_order() {
        let lines = ["X-AB", "host", "X-A", "x-A"].map(|name| httparse::Header { name, value: b"" });
        let mut extensions = Extensions::new();
        collect(&Shared::new(b"", 0), &lines, 0, Some(&mut extensions)).unwrap();
        let names = ["x-a", "x-a", "host", "x-ab", "x-abc"].map(HeaderName::from_static);
        let spelled = Vec::from_iter(names.iter().map(Spellings::speller(&extensions)));
        assert_eq!(spelled, ["X-A", "x-A", "host", "X-AB", "x-abc"].map(str::as_bytes));
    }
}
