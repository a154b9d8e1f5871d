//! The mesh's own ALPN protocols.
//!
//! - A caller names a port of a service by `lictor-port/<number>`.
//! - An HTTP/2 caller also offers its protocol with the suffix `+scarce`. A service's proxy selects that one to report
//!   that it can spare no connections for keeping clients apart.

const PROTOCOL_PREFIX: &str = "lictor-port/";
const SCARCE_SUFFIX: &[u8] = b"+scarce";

/// The ALPN protocol that names `port`.
pub(crate) fn port_protocol(port: u16) -> Vec<u8> {
    format!("{PROTOCOL_PREFIX}{port}").into_bytes()
}

/// The port that the ALPN `protocol` names.
pub(crate) fn named_port(protocol: &[u8]) -> Option<u16> {
    std::str::from_utf8(protocol).ok()?.strip_prefix(PROTOCOL_PREFIX)?.parse().ok()
}

/// The variant of `protocol` for a service whose connections are scarce.
pub(crate) fn scarce_protocol(protocol: &[u8]) -> Vec<u8> {
    [protocol, SCARCE_SUFFIX].concat()
}

pub(crate) fn is_scarce(protocol: &[u8]) -> bool {
    protocol.ends_with(SCARCE_SUFFIX)
}
