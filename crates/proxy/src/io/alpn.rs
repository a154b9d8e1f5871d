//! The ALPN protocol by which a caller names a port of a service: `lictor-port/<number>`.

const PROTOCOL_PREFIX: &str = "lictor-port/";

/// The ALPN protocol that names `port`.
pub(crate) fn port_protocol(port: u16) -> Vec<u8> {
    format!("{PROTOCOL_PREFIX}{port}").into_bytes()
}

/// The port that the ALPN `protocol` names.
pub(crate) fn named_port(protocol: &[u8]) -> Option<u16> {
    std::str::from_utf8(protocol).ok()?.strip_prefix(PROTOCOL_PREFIX)?.parse().ok()
}
