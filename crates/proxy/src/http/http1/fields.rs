//! Header lines, as requests and responses share them.

use hyper::header::{CONNECTION, EXPECT};

use crate::head::Headers;

/// The most header lines of a message.
pub(super) const HEADERS_MAX: usize = 400;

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
pub(crate) fn expects_continue(headers: &Headers) -> bool {
    headers.get(EXPECT).is_some_and(|it| it.as_bytes().eq_ignore_ascii_case(b"100-continue"))
}

/// Whether the connection stays open after a message with these `headers` (RFC 9112, section 9.3).
pub(super) fn is_persistent(headers: &Headers, is_http11: bool) -> bool {
    let has = |token| headers.get_all(&CONNECTION).any(|line| has_token(line.as_bytes(), token));
    !has("close") && (is_http11 || has("keep-alive"))
}
