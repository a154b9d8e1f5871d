//! Reads the host from a client's first bytes: the SNI of a ClientHello, or the `Host` of an HTTP/1 request. Pure.
//!
//! It accepts the sloppy requests that servers accept, because one that passed for another protocol would not be checked.

use lictor_route_table::egress::Greeting;
use lictor_types::traffic::is_host_name;

use crate::io::client_hello::{CLIENT_HELLO, HANDSHAKE, hostname, server_name, vector};

/// The most bytes that are examined.
const BYTES_MAX: usize = 64 * 1024;
const METHOD_BYTES_MAX: usize = 32;
const SCHEME_BYTES_MAX: usize = 16;

/// `None` if further bytes decide.
pub(super) fn parse(bytes: &[u8]) -> Option<Greeting> {
    let is_at_limit = bytes.len() >= BYTES_MAX;

    match *bytes.first()? {
        HANDSHAKE => parse_tls(bytes).or(is_at_limit.then_some(Greeting::Invalid)),
        _ => parse_http(bytes.trim_ascii_start(), is_at_limit),
    }
}

fn parse_tls(mut records: &[u8]) -> Option<Greeting> {
    let mut message = Vec::new();
    loop {
        // The record's type and major version.
        if records.iter().zip([HANDSHAKE, 3]).any(|(actual, expected)| *actual != expected) {
            return Some(if message.is_empty() { Greeting::Nameless } else { Greeting::Invalid });
        }
        if message.is_empty() && records.get(5).is_some_and(|kind| *kind != CLIENT_HELLO) && records[3..5] != [0, 0] {
            return Some(Greeting::Nameless);
        }

        records = records.get(3..)?;
        message.extend(vector(&mut records, 2)?);
        if let Some(body) = message.get(1..).and_then(|mut rest| vector(&mut rest, 3)) {
            return Some(match server_name(body).and_then(hostname) {
                Some(name) if name.is_empty() => Greeting::Nameless,
                name => named(name),
            });
        }
    }
}

fn parse_http(bytes: &[u8], is_at_limit: bool) -> Option<Greeting> {
    let is_of_method = |byte: &&u8| byte.is_ascii_alphabetic() || b"-_".contains(byte);
    let method_bytes = bytes.iter().take_while(is_of_method).count();
    if method_bytes > METHOD_BYTES_MAX || bytes.get(method_bytes).is_some_and(|next| *next != b' ') {
        return Some(Greeting::Nameless);
    }

    let mut lines = bytes.split_inclusive(|byte| *byte == b'\n');
    let request_line = lines.next().unwrap_or_default();
    let mut words = request_line.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty()).skip(1);
    let target = words.next().unwrap_or_default();
    let is_absolute = is_in_absolute_form(target);
    if !request_line.ends_with(b"\n") {
        let is_request = target.starts_with(b"/") || is_absolute;
        return is_at_limit.then_some(if is_request { Greeting::Invalid } else { Greeting::Nameless });
    }

    // A request for a forward proxy names another host than the one that it must go to.
    let is_for_proxy = is_absolute || bytes.starts_with(b"CONNECT ");
    if is_for_proxy && (bytes.starts_with(b"GET ") || has_version(request_line)) {
        return Some(Greeting::Invalid);
    }
    // HTTP/2 has its host in a compressed frame, which is not read.
    if !has_version(request_line) || request_line.starts_with(b"PRI * HTTP/2.0") {
        return Some(Greeting::Nameless);
    }

    for line in lines.take_while(|line| line.ends_with(b"\n")).map(<[u8]>::trim_ascii_end) {
        match line.split_at_checked(b"host:".len()) {
            Some((name, value)) if name.eq_ignore_ascii_case(b"host:") => {
                return Some(named(hostname(value.trim_ascii())));
            }
            _ if line.is_empty() => return Some(Greeting::Invalid),
            _ => {}
        }
    }
    is_at_limit.then_some(Greeting::Invalid)
}

fn has_version(request_line: &[u8]) -> bool {
    let last_word = request_line.trim_ascii_end().rsplit(u8::is_ascii_whitespace).next().unwrap_or_default();

    last_word.get(..5).is_some_and(|prefix| prefix.eq_ignore_ascii_case(b"HTTP/"))
}

fn is_in_absolute_form(target: &[u8]) -> bool {
    let scheme_bytes = target.iter().take(SCHEME_BYTES_MAX).take_while(|byte| byte.is_ascii_alphabetic()).count();

    target[scheme_bytes..].starts_with(b"://")
}

fn named(name: Option<String>) -> Greeting {
    let name = name.as_deref().map(|name| name.strip_suffix('.').unwrap_or(name));

    name.filter(|name| is_host_name(name)).map_or(Greeting::Invalid, |name| Greeting::Host(name.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::super::tests::client_hello;
    use super::*;

    fn host(name: &str) -> Greeting {
        Greeting::Host(name.into())
    }

    /// No prefix may give another result: the sidecar decides at the first one.
    fn assert_parses(bytes: &[u8], expected: &Greeting) {
        let first = (0..=bytes.len()).find_map(|length| parse(&bytes[..length]));

        assert_eq!(first.as_ref(), Some(expected), "{}", bytes.escape_ascii());
        assert_eq!(parse(bytes).as_ref(), Some(expected), "{}", bytes.escape_ascii());
    }

    #[test]
    fn request_names_the_host_that_a_server_would_select() {
        for (request, expected) in [
            ("GET / HTTP/1.1\r\nAccept: */*\r\nHost: API.example.com.:8080\r\n\r\n", host("api.example.com")),
            ("\r\n\r\nM-SEARCH  /a b  HTTP/1.0\nhOsT:a.example\t\n\n", host("a.example")),
            ("GET /?u=http://b.example HTTP/1.1\r\nX-Host: b.example\r\nHost: a.example\r\n\r\n", host("a.example")),
            ("GET http://b.example/ HTTP/1.1\r\nHost: a.example\r\n\r\n", Greeting::Invalid),
            ("GET http://b.example\r\n", Greeting::Invalid),
            ("CONNECT b.example:443 HTTP/1.1\r\nHost: b.example:443\r\n\r\n", Greeting::Invalid),
            ("GET / HTTP/1.0\r\n\r\nHost: a.example\r\n", Greeting::Invalid),
            ("GET / HTTP/1.1\r\nHost: 192.0.2.1\r\n\r\n", Greeting::Invalid),
            ("GET / HTTP/1.1\r\nHost: <b>.example\r\n\r\n", Greeting::Invalid),
        ] {
            assert_parses(request.as_bytes(), &expected);
        }
    }

    #[test]
    fn other_protocols_name_no_host() {
        for bytes in [
            &b"\0\0\0\x08\x04\xd2\x16\x2f"[..],
            b"*1\r\n$4\r\nPING\r\n",
            b"GET key\r\n",
            b"PUB http://a.example 5\r\n",
            b"CONNECT {\"verbose\":false}\r\n",
            b"SSH-2.0-OpenSSH_9.2\r\n",
            b"AMQP\0\0\x09\x01",
            b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
            b"0039git-upload-pack /a\0",
            b"\x16\0\0\0",
            b"\x16\x03\0\xff\xff\x07",
        ] {
            assert_parses(bytes, &Greeting::Nameless);
        }
    }

    #[test]
    fn client_hello_is_read_across_records() {
        let hello = client_hello("Api.Example.com");
        let record = |part: &[u8]| [&[HANDSHAKE, 3, 1], &(part.len() as u16).to_be_bytes()[..], part].concat();
        let fragmented = Vec::from_iter([&[][..]].into_iter().chain(hello[5..].chunks(7)).flat_map(record));

        assert_parses(&hello, &host("api.example.com"));
        assert_parses(&fragmented, &host("api.example.com"));
        assert_parses(&client_hello("192.0.2.1"), &Greeting::Nameless);
        assert_parses(&[&fragmented[..17], b"\x15\x03"].concat(), &Greeting::Invalid);
    }

    #[test]
    fn only_a_request_is_invalid_at_the_limit() {
        for (start, expected) in [
            ("GET /", Greeting::Invalid),
            ("GET / HTTP/1.1\r\nCookie: ", Greeting::Invalid),
            ("SET key ", Greeting::Nameless),
        ] {
            let bytes = [start.as_bytes(), &[b'a'; BYTES_MAX]].concat();
            assert_eq!((parse(&bytes[..BYTES_MAX - 1]), parse(&bytes)), (None, Some(expected)));
        }
    }
}
