//! What the server port accepts through a mesh gateway, which may face the internet. Internal.
//!
//! Invariant
//! - Only a server of another datacenter completes such a connection, and only for RPC or gossip.

use lictor_runtime::transport::ALPN_RPC;
use rustls::server::ClientHello;

use crate::transport::ALPN_SERVER;

/// WAN gossip on the server port, for servers only.
pub const ALPN_GOSSIP: &str = "gossip/1";

/// Whether `hello` offers only what may pass a gateway.
pub fn may_pass(hello: &ClientHello<'_>) -> bool {
    let allowed = [ALPN_RPC, ALPN_SERVER, ALPN_GOSSIP].map(str::as_bytes);
    hello.alpn().is_some_and(|mut offered| offered.all(|protocol| allowed.contains(&protocol)))
}

/// The name in a server's certificate, if `name` is the `ID.server.DATACENTER.DOMAIN` that a gateway routes by.
pub(crate) fn without_id(name: &str) -> Option<&str> {
    name.split_once('.').filter(|(id, rest)| id.len() == 16 && rest.starts_with("server.")).map(|(_, rest)| rest)
}
