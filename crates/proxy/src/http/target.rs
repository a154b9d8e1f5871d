//! Request targets with bytes that `http::Uri` rejects, although clients send them and servers accept them.
//!
//! Inside the proxy they are percent-encoded, and the request's [`Original`] remembers how they arrived. Routes,
//! intentions and an HTTP/1.1 next hop get the original. HTTP/2 can carry only the encoded form.

use hyper::http::Extensions;

use crate::head::Head;

/// The path and the query of a request, each encoded and as received.
#[derive(Clone, Debug)]
pub(crate) struct Original {
    path: (Vec<u8>, Vec<u8>),
    query: (Vec<u8>, Vec<u8>),
}

/// Percent-encodes what `Uri` rejects or would drop in `target`, and removes a fragment that follows its path. `None` if
/// it has no such byte.
pub(super) fn encode(target: &[u8]) -> Option<(Vec<u8>, Original)> {
    if str::from_utf8(target).is_ok() && !target.iter().any(|byte| b"\"#<>`".contains(byte)) {
        return None;
    }

    // Servers disagree on a path with `#`, which intentions must read as they do. In a query, it is the application's data.
    let (before, rest) = target.split_at(target.iter().position(|byte| b"?#".contains(byte)).unwrap_or(target.len()));
    let query = if rest.starts_with(b"?") { rest } else { &[] };

    // In a URL, the path begins at the third slash.
    let mut slashes = (0..before.len()).filter(|at| before[*at] == b'/');
    let start = if before.starts_with(b"/") { 0 } else { slashes.nth(2).unwrap_or(before.len()) };
    let (origin, path) = before.split_at(start);

    let pair = |part: &[u8], rejected: &[u8]| {
        let (mut encoded, is_part_utf8) = (Vec::new(), str::from_utf8(part).is_ok());
        for byte in part {
            if rejected.contains(byte) || !is_part_utf8 && !byte.is_ascii() {
                encoded.extend(format!("%{byte:02X}").bytes());
            } else {
                encoded.push(*byte);
            }
        }
        (encoded, part.to_vec())
    };
    let original = Original { path: pair(path, b"<>`"), query: pair(query.get(1..).unwrap_or_default(), b"\"#<>") };
    let encoded = [origin, &original.path.0, query.get(..1).unwrap_or_default(), &original.query.0].concat();
    Some((encoded, original))
}

/// Leaves a query with `#` encoded. Some servers drop the rest of such a query, and would then act on another one than an
/// authorizer has seen.
pub(super) fn leave_ambiguous_query_encoded(head: &mut Head) {
    if let Some(Original { query: (encoded, received), .. }) = head.extensions.get_mut()
        && received.contains(&b'#')
    {
        received.clone_from(encoded);
    }
}

/// The path as the next hop gets it.
pub(crate) fn path(head: &Head) -> &[u8] {
    restored(head.uri.path(), &head.extensions, |it| &it.path)
}

/// The query as the next hop gets it.
pub(crate) fn query(head: &Head) -> Option<&[u8]> {
    Some(restored(head.uri.query()?, &head.extensions, |it| &it.query))
}

/// A part that was normalized or rewritten stays encoded.
fn restored<'a>(part: &'a str, extensions: &'a Extensions, select: fn(&Original) -> &(Vec<u8>, Vec<u8>)) -> &'a [u8] {
    match extensions.get().map(select) {
        Some((encoded, original)) if encoded == part.as_bytes() => original,
        _ => part.as_bytes(),
    }
}
