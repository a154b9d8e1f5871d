//! The layout of a ClientHello, for listeners that decide by it before any TLS session exists.

use std::net::IpAddr;

/// The type of a TLS record.
pub(crate) const HANDSHAKE: u8 = 22;
/// The type of a handshake message.
pub(crate) const CLIENT_HELLO: u8 = 1;
const SERVER_NAME: [u8; 2] = [0, 0];
const ALPN: [u8; 2] = [0, 16];

/// What the start of a stream offers by ALPN.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Offer<T> {
    /// The first record is a complete ClientHello.
    Protocols(T),
    /// Further bytes may make it one.
    Incomplete,
    NoClientHello,
}

/// Returns the first result of `select` for the ALPN protocols of the ClientHello at the start of `bytes`.
pub(crate) fn offer<T>(bytes: &[u8], select: impl Fn(&[u8]) -> Option<T>) -> Offer<Option<T>> {
    // The record's type and major version, and the type of its message.
    let expected = [(0, HANDSHAKE), (1, 3), (5, CLIENT_HELLO)];
    if expected.iter().any(|(offset, byte)| bytes.get(*offset).is_some_and(|actual| actual != byte)) {
        return Offer::NoClientHello;
    }
    let Some(record) = bytes.get(3..).and_then(|mut rest| vector(&mut rest, 2)) else { return Offer::Incomplete };

    let body = record.get(1..).and_then(|mut rest| vector(&mut rest, 3));
    let Some(extensions) = body.and_then(extensions) else { return Offer::NoClientHello };

    let mut protocols = alpn_protocols(extensions).unwrap_or_default();
    Offer::Protocols(std::iter::from_fn(|| vector(&mut protocols, 1)).find_map(select))
}

/// The name in the body of a ClientHello, which is empty without one. `None` if it is malformed or has several.
pub(crate) fn server_name(body: &[u8]) -> Option<&[u8]> {
    let mut extensions = extensions(body)?;
    let mut name = None;
    while let Some(kind) = extensions.split_off(..2) {
        let mut extension = vector(&mut extensions, 2)?;
        if kind == SERVER_NAME {
            let mut names = vector(&mut extension, 2)?.strip_prefix(&[0])?;
            if name.replace(vector(&mut names, 2)?).is_some() || !names.is_empty() {
                return None;
            }
        }
    }
    Some(name.unwrap_or_default())
}

/// The name in lower case, without the port that some clients add. An IP address counts as no name (RFC 6066).
pub(crate) fn hostname(name: &[u8]) -> Option<String> {
    let is_address = |name: &str| name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
    let name = str::from_utf8(name).ok()?;
    let host = name.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok()).map_or(name, |(host, _)| host);
    if is_address(name) || is_address(host) {
        return Some(String::new());
    }
    let is_valid = host.len() <= 254
        && !host.contains("..")
        && host.bytes().all(|it| it.is_ascii_alphanumeric() || b"-._".contains(&it));
    is_valid.then(|| host.to_ascii_lowercase())
}

/// The encoded extensions in the body of a ClientHello. `None` if it is malformed.
fn extensions(body: &[u8]) -> Option<&[u8]> {
    // The version and the random bytes; then the session, the cipher suites and the compression methods.
    let mut rest = body.get(2 + 32..)?;
    [1, 2, 1].into_iter().try_for_each(|width| vector(&mut rest, width).map(drop))?;

    if rest.is_empty() { Some(rest) } else { vector(&mut rest, 2) }
}

/// Consumes a vector whose length takes `width` bytes.
pub(crate) fn vector<'a>(input: &mut &'a [u8], width: usize) -> Option<&'a [u8]> {
    let length = input.split_off(..width)?.iter().fold(0, |length, byte| length << 8 | usize::from(*byte));
    input.split_off(..length)
}

fn alpn_protocols(mut extensions: &[u8]) -> Option<&[u8]> {
    loop {
        let kind = extensions.split_off(..2)?;
        let mut extension = vector(&mut extensions, 2)?;
        if kind == ALPN {
            return vector(&mut extension, 2);
        }
    }
}
