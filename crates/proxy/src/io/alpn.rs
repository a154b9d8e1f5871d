//! The mesh's own ALPN protocols.
//!
//! - A caller names a port of a service by `lictor-port/<number>`.
//! - An HTTP/2 caller also offers its protocol with the suffix `+scarce`. A service's proxy selects that one to report
//!   that it can spare no connections for keeping clients apart.
//! - An HTTP/1.1 caller also offers its port's protocol with the suffix `+http`. A service's proxy selects that one to
//!   report that it reads the requests, so that the application's idle timeout does not close the connection.
//! - A TCP caller also offers `lictor-tcp+reuse`, or its port's protocol with that suffix, for [frames](super::frames).
//! - A caller that dials the application's own port also offers `lictor-inbound/<number>`, with the inbound port that it
//!   replaces. No proxy selects that one.

const PROTOCOL_PREFIX: &str = "lictor-port/";
const INBOUND_PREFIX: &str = "lictor-inbound/";
const SCARCE_SUFFIX: &[u8] = b"+scarce";
const HTTP_SUFFIX: &[u8] = b"+http";
const MAIN_PORT_PROTOCOL: &[u8] = b"lictor-tcp";
const REUSE_SUFFIX: &[u8] = b"+reuse";

/// The ALPN protocol that names `port`.
pub(crate) fn port_protocol(port: u16) -> Vec<u8> {
    format!("{PROTOCOL_PREFIX}{port}").into_bytes()
}

/// The port that the ALPN `protocol` names.
pub(crate) fn named_port(protocol: &[u8]) -> Option<u16> {
    std::str::from_utf8(protocol).ok()?.strip_prefix(PROTOCOL_PREFIX)?.parse().ok()
}

/// The ALPN protocol that marks a handshake in place of one at `inbound_port`.
pub(crate) fn inbound_protocol(inbound_port: u16) -> Vec<u8> {
    format!("{INBOUND_PREFIX}{inbound_port}").into_bytes()
}

/// The inbound port that the ALPN `protocol` names.
pub(crate) fn replaced_inbound_port(protocol: &[u8]) -> Option<u16> {
    std::str::from_utf8(protocol).ok()?.strip_prefix(INBOUND_PREFIX)?.parse().ok()
}

/// The variant of `protocol` for a service whose connections are scarce.
pub(crate) fn scarce_protocol(protocol: &[u8]) -> Vec<u8> {
    [protocol, SCARCE_SUFFIX].concat()
}

pub(crate) fn is_scarce(protocol: &[u8]) -> bool {
    protocol.ends_with(SCARCE_SUFFIX)
}

/// The protocol for a `port` at which the service's proxy reads HTTP.
pub(crate) fn http_port_protocol(port: u16) -> Vec<u8> {
    [&port_protocol(port), HTTP_SUFFIX].concat()
}

pub(crate) fn is_http_port(protocol: &[u8]) -> bool {
    protocol.ends_with(HTTP_SUFFIX)
}

/// The protocol for one TCP connection after another to `port`, or else to the main port.
pub(crate) fn reuse_protocol(port: Option<u16>) -> Vec<u8> {
    let mut protocol = port.map_or_else(|| MAIN_PORT_PROTOCOL.to_vec(), port_protocol);
    protocol.extend(REUSE_SUFFIX);
    protocol
}

pub(crate) fn is_reuse(protocol: &[u8]) -> bool {
    protocol.ends_with(REUSE_SUFFIX)
}
