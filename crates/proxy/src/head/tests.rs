//! Lines against the map, which is an independent implementation of the same operations.

use hyper::HeaderMap;
use hyper::header::{HeaderName, HeaderValue};
use lictor_fuzz::{Target, outcome};

use super::*;

/// The last two have the same tag.
const NAMES: [&str; 6] = ["host", "x-a", "x_a", "cookie", "x-ab", "y-ab"];
const WORDS: &[&[u8]] = &[b"\r\n", b"\n", b" ", b"\t", b":", b"\xff", b"X-A: 1\r\n", b"y-AB:2\n", b"\r\n c"];

/// The head's headers as lines and as a map, and what follows the head.
fn parse(bytes: &[u8]) -> Option<(Headers, Headers, &[u8])> {
    let mut storage = [httparse::EMPTY_HEADER; 64];
    let mut response = httparse::Response::new(&mut storage);
    let mut config = httparse::ParserConfig::default();
    config.allow_spaces_after_header_name_in_responses(true).allow_obsolete_multiline_headers_in_responses(true);
    let httparse::Status::Complete(length) = config.parse_response(&mut response, bytes).ok()? else { return None };

    let mut map = HeaderMap::new();
    for header in &*response.headers {
        let parts = Vec::from_iter(header.value.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii));
        let value = HeaderValue::from_bytes(parts.join(&b' ').trim_ascii()).unwrap();
        map.append(header.name.parse::<HeaderName>().unwrap(), value);
    }
    Some((Headers::parsed(&bytes[..length], response.headers, 0)?, map.into(), &bytes[length..]))
}

fn written(headers: &Headers) -> Vec<u8> {
    let mut output = Vec::new();
    headers.write(&mut output, |_| false, |_, _| {});
    output
}

/// Applies the edit that `byte` stands for.
fn edit(headers: &mut Headers, byte: u8) -> Option<HeaderValue> {
    let name = HeaderName::from_static(NAMES[usize::from(byte) % NAMES.len()]);
    let value = HeaderValue::from(u16::from(byte));

    match usize::from(byte) / NAMES.len() % 6 {
        0 => headers.insert(name, value),
        1 => headers.append(name, value),
        2 => headers.insert_default(name, || value),
        3 => headers.remove(name),
        4 => headers.remove_if(|other| other.lowercase().len() == name.as_str().len()),
        _ => return headers.take(&name),
    }
    None
}

fn assert_same(lines: &Headers, map: &Headers) {
    assert_eq!(lines.to_map(), map.to_map());

    for name in map.to_map().keys().cloned().chain(NAMES.map(HeaderName::from_static)) {
        assert_eq!(lines.get(name.as_str().to_ascii_uppercase()), map.get(&name), "{name}");
        assert!(lines.get_all(&name).rev().eq(map.get_all(&name).rev()), "{name}");
        assert_eq!(lines.any(|other| other.is(&name)), map.any(|other| other.is(&name)), "{name}");
    }

    // The next hop gets what rules have seen, and nothing else.
    let expected = lines.iter().map(|(name, value)| [name.spelling(), b": ", value.as_bytes(), b"\r\n"].concat());
    assert_eq!(written(lines), Vec::from_iter(expected).concat());
}

#[test]
fn fuzz_lines_read_edit_and_write_as_the_map_does() {
    let heads = ["Host: a\r\nX-A: 1\r\nx-a: 2\r\nX-AB: 3\r\nY-AB: 4\r\n", "x_a :1 \nCookie:\r\nX-A: b\r\n c\r\n", ""];
    let edits = Vec::from_iter((0..36).map(|number: u8| number.wrapping_mul(7)));
    let seeds = heads.map(|head| [b"HTTP/1.1 200 OK\r\n", head.as_bytes(), b"\r\n", &edits].concat()).into();

    Target { name: "header-lines", seeds, words: WORDS, cases: 2000 }.run(|bytes| {
        let Some((mut lines, mut map, edits)) = parse(bytes) else { return outcome(()) };
        let received = lines.iter().count();
        assert_same(&lines, &map);

        for byte in edits.iter().take(40) {
            assert_eq!(edit(&mut lines, *byte), edit(&mut map, *byte));
            assert_same(&lines, &map);
        }
        outcome((received, lines.iter().count()))
    });
}

#[test]
fn lines_keep_their_order_and_spelling_through_edits() {
    let (mut headers, ..) =
        parse(b"HTTP/1.1 200 OK\r\nX-AB: 1\r\nhost:a\r\nX-A: 2\r\nTE: x\r\nx-A: 3\r\n\r\n").unwrap();
    assert_eq!(written(&headers), b"X-AB: 1\r\nhost: a\r\nX-A: 2\r\nTE: x\r\nx-A: 3\r\n");

    headers.remove("te");
    headers.append(HeaderName::from_static("te"), HeaderValue::from_static("trailers"));
    headers.insert(HeaderName::from_static("x-a"), HeaderValue::from_static("4"));
    assert_eq!(written(&headers), b"X-AB: 1\r\nhost: a\r\nX-A: 4\r\nTE: trailers\r\n");
}
