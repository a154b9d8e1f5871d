//! Connects to a check's target: DNS lookup, TCP and TLS.

use std::net::SocketAddr;

use lictor_client::one_shot::{self, ConnectError, TlsError};
use lictor_config::registration::target::forbidden;
use lictor_identity::trust::explain_for;
use lictor_runtime::transport::Boxed;
use lictor_runtime::{Resolver, Stream};
use tokio::net::TcpStream;

use crate::local::check_tls::Trust;

/// Opens a TCP connection to one of the addresses.
/// Where a check's trusted CAs come from.
const CA_SETTING: &str = "SSL_CERT_FILE, or the agent's CA file and enable_agent_tls_for_checks";

type Dial = fn(&[SocketAddr]) -> Boxed<'_, Result<TcpStream, ConnectError>>;

/// The resolver and TLS configuration of checks.
#[derive(Debug)]
pub(in crate::local) struct Dialler {
    resolver: Resolver,
    dial: Dial,
    pub(in crate::local) trust: Trust,
}

impl Dialler {
    pub(in crate::local) fn new(resolver: Resolver, trust: Trust) -> Self {
        Self { resolver, dial: |addresses| Box::pin(one_shot::connect(addresses, None)), trust }
    }

    /// Creates a dialler that does not use the agent's TLS files.
    pub(in crate::local) fn plain(resolver: Resolver) -> Self {
        Self::new(resolver, Trust::default())
    }

    /// Creates a dialler that panics instead of dialling beyond loopback, so a broken address guard reaches no host.
    #[cfg(test)]
    pub(super) fn loopback_only() -> Self {
        let dial: Dial = |addresses| {
            assert!(addresses.iter().all(|address| address.ip().is_loopback()), "refusing to dial {addresses:?}");
            Box::pin(one_shot::connect(addresses, None))
        };
        Self { dial, ..Self::plain(Resolver::from_system()) }
    }
}

/// A check's TLS settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::local) struct Tls {
    /// Whether to skip verifying the server's certificate.
    pub(super) skip_verify: bool,
    /// The expected server name; the host when empty.
    pub(super) server_name: String,
}

/// Resolves a host. Fails if any of its addresses is forbidden.
pub(super) async fn addresses(host: &str, port: u16, dialler: &Dialler) -> Result<Vec<SocketAddr>, String> {
    let addresses = one_shot::resolve(&dialler.resolver, host, port).await.map_err(|error| error.to_string())?;
    match addresses.iter().find_map(|address| forbidden(address.ip())) {
        Some(reason) => Err(reason),
        None => Ok(addresses),
    }
}

/// Connects to the first address that accepts.
pub(super) async fn connect(host: &str, port: u16, dialler: &Dialler) -> Result<TcpStream, String> {
    let addresses = addresses(host, port, dialler).await?;
    (dialler.dial)(&addresses).await.map_err(|error| match error.address {
        Some(address) => format!("dial tcp {address}: connect: {error}"),
        None => format!("{host} has no addresses"),
    })
}

/// Performs the TLS handshake. With `http2`, ALPN offers only `h2`.
async fn handshake(stream: TcpStream, tls: &Tls, host: &str, http2: bool, trust: &Trust) -> Result<Stream, String> {
    let name = if tls.server_name.is_empty() { host } else { &tls.server_name };
    one_shot::tls(stream, trust.config(tls.skip_verify, http2)?, name).await.map_err(|error| match error {
        TlsError::Name(error) => format!("TLS name {name:?}: {error}"),
        TlsError::Handshake(error) => format!("TLS handshake: {}", explain_for(&error, CA_SETTING)),
    })
}

/// The host and port at which a proxy exposes a check.
pub(in crate::local) type ProxyPort = (String, u16);

/// Connects to the proxy; `None` if there is none or it is not listening.
pub(super) async fn reach_proxy(port: Option<&ProxyPort>, dialler: &Dialler) -> Option<Stream> {
    let (host, port) = port?;
    Some(Box::new(connect(host, *port, dialler).await.ok()?))
}

/// Connects, with TLS if configured.
pub(super) async fn reach(
    host: &str,
    port: u16,
    tls: Option<&Tls>,
    http2: bool,
    dialler: &Dialler,
) -> Result<Stream, String> {
    let stream = connect(host, port, dialler).await?;
    match tls {
        Some(tls) => handshake(stream, tls, host, http2, &dialler.trust).await,
        None => Ok(Box::new(stream)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn link_local_addresses_are_rejected_on_resolution() {
        let dialler = Dialler::loopback_only();
        for host in ["169.254.0.9", "::ffff:169.254.0.9", "fe80::9", "[fe80::9]"] {
            let error = addresses(host, 80, &dialler).await.unwrap_err();
            assert!(error.contains("is link-local"), "{host}: {error}");
        }
        assert_eq!(addresses("localhost", 80, &dialler).await, Ok(vec![([127, 0, 0, 1], 80).into()]));
    }
}
