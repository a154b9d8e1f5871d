//! Connects to the services outside Lictor: issuers of keys and tokens, Vault, Kubernetes' API, S3 and collectors. Internal.
//!
//! All of them share the choice of a proxy, the order of addresses and the errors. The caller limits the total time.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use http::Uri;
use hyper_util::rt::TokioIo;
use lictor_identity::trust;
use lictor_runtime::Resolver;
use lictor_runtime::transport::{Boxed, Stream};
use rustls::{ClientConfig, RootCertStore};
use tokio::net::TcpStream;

use crate::forward_proxy::{self, Proxy};
use crate::one_shot::{self, ConnectError, TlsError};

/// How long one address of a host may take to accept, if the host has another.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);

/// How to verify a server.
#[non_exhaustive]
pub struct Tls<'a> {
    config: Arc<ClientConfig>,
    /// Empty for the URL's host.
    server_name: &'a str,
    /// The setting that an error advises for an unknown CA.
    ca_setting: &'a str,
}

/// How to reach the host of a URL. The default is a direct connection.
#[derive(Default)]
#[non_exhaustive]
pub struct Route {
    proxy: Option<Proxy>,
    /// Whether another server has named the URL.
    is_redirected: bool,
}

impl<'a> Tls<'a> {
    pub fn new(config: Arc<ClientConfig>, server_name: &'a str, ca_setting: &'a str) -> Self {
        Self { config, server_name, ca_setting }
    }

    pub fn trusting(roots: RootCertStore, ca_setting: &'a str) -> Result<Self, String> {
        Ok(Self::new(one_shot::tls_config(roots)?, "", ca_setting))
    }
}

impl Route {
    /// Follows `HTTPS_PROXY`, `HTTP_PROXY` and `NO_PROXY`. The caller must heed [`Self::forwarding_proxy`].
    pub fn from_environment(uri: &Uri, is_redirected: bool) -> Result<Self, String> {
        let Some(url) = forward_proxy::from_environment(uri, |name| std::env::var(name).ok()) else {
            return Ok(Self { proxy: None, is_redirected });
        };

        // The URL may hold a password, so the error omits it.
        let proxy = Proxy::parse(&url).ok().flatten();
        let proxy = proxy.ok_or("HTTPS_PROXY or HTTP_PROXY is invalid: it must be an http, https or socks5 URL")?;
        Ok(Self { proxy: Some(proxy), is_redirected })
    }

    /// Like [`Self::from_environment`], but dials an `http://` URL directly. Such a store or collector usually runs in
    /// the cluster, where no proxy reaches it, and a proxy could read its data.
    pub fn for_uploads(uri: &Uri) -> Result<Self, String> {
        if uri.scheme_str() == Some("https") { Self::from_environment(uri, false) } else { Ok(Self::default()) }
    }

    /// The proxy that receives the request itself, with its absolute URI. Many allow tunnels only to port 443.
    pub fn forwarding_proxy(&self, uri: &Uri) -> Option<&Proxy> {
        self.proxy.as_ref().filter(|proxy| !proxy.is_socks && uri.scheme_str() == Some("http"))
    }

    /// Connects to the host of `uri`, which must be an `https://` URL if there is `tls`.
    ///
    /// # Errors
    /// The message names the step that failed, and no part of `uri`.
    pub async fn connect(&self, resolver: &Resolver, tls: Option<Tls<'_>>, uri: &Uri) -> Result<Stream, String> {
        let host = uri.host().filter(|_| tls.is_none() || uri.scheme_str() == Some("https"));
        let host = host.ok_or("invalid URL: must begin with https:// and a host")?;
        let port = forward_proxy::port(uri);

        let addresses = if self.proxy.is_some() {
            // The proxy resolves names.
            Vec::from_iter(host.trim_matches(['[', ']']).parse().map(|address| SocketAddr::new(address, port)))
        } else {
            one_shot::resolve(resolver, host, port).await.map_err(|error| format!("DNS lookup: {error}"))?
        };
        if self.is_redirected && addresses.iter().any(is_link_local) {
            return Err("refusing a redirect: the address is link-local".into());
        }

        let stream: Stream = match &self.proxy {
            Some(proxy) => {
                let failed =
                    |error| format!("through the proxy {}, which NO_PROXY would avoid: {error}", proxy.address);
                self.connect_through(resolver, proxy, uri).await.map_err(failed)?
            }
            None => Box::new(dial(&addresses).await.map_err(|error| format!("connecting: {error}"))?),
        };

        let Some(Tls { config, server_name, ca_setting }) = tls else { return Ok(stream) };
        let name = if server_name.is_empty() { host } else { server_name };
        one_shot::tls_over(stream, config, name).await.map_err(|error| match error {
            TlsError::Name(error) => format!("TLS: {error}"),
            TlsError::Handshake(error) => format!("TLS: {}", trust::explain_for(&error, ca_setting)),
        })
    }

    /// Connects to `proxy`, and opens a tunnel to the host of `uri` unless the proxy forwards the request itself.
    fn connect_through<'a>(
        &'a self,
        resolver: &'a Resolver,
        proxy: &'a Proxy,
        uri: &'a Uri,
    ) -> Boxed<'a, Result<Stream, String>> {
        Box::pin(async move {
            let mut tls = None;
            if proxy.address.scheme_str() == Some("https") {
                tls = Some(Tls::trusting(trust::system_roots()?, "SSL_CERT_FILE")?);
            }

            let stream = Self::default().connect(resolver, tls, &proxy.address).await?;
            if self.forwarding_proxy(uri).is_some() {
                return Ok(stream);
            }

            Ok(proxy.tunnel(TokioIo::new(stream), uri.clone()).await?.into_inner())
        })
    }
}

/// Connects to the first of `addresses` that accepts. The last one gets all the time that the caller has left.
async fn dial(addresses: &[SocketAddr]) -> Result<TcpStream, ConnectError> {
    let (earlier, last) = addresses.split_at(addresses.len().saturating_sub(1));

    match one_shot::connect(earlier, Some(ATTEMPT_TIMEOUT)).await {
        Ok(stream) => Ok(stream),
        Err(_) => one_shot::connect(last, None).await,
    }
}

/// Cloud metadata services listen on such addresses.
fn is_link_local(address: &SocketAddr) -> bool {
    match address.ip().to_canonical() {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::{TcpListener, TcpSocket};

    use super::*;

    #[tokio::test]
    async fn silent_address_does_not_hide_the_next_one() {
        // A listener whose queue is full drops further SYNs.
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let silent = socket.listen(0).unwrap();
        let _queued = TcpStream::connect(silent.local_addr().unwrap()).await.unwrap();
        let open = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addresses = [silent.local_addr().unwrap(), open.local_addr().unwrap()];

        let stream = tokio::time::timeout(10 * ATTEMPT_TIMEOUT, dial(&addresses)).await.unwrap().unwrap();

        assert_eq!(stream.peer_addr().unwrap(), addresses[1]);
    }

    #[test]
    fn link_local_addresses_are_recognized_in_both_families() {
        let addresses = ["169.254.0.9:80", "[::ffff:169.254.0.9]:80", "[fe80::9]:80", "127.0.0.1:80"];

        assert_eq!(addresses.map(|address| is_link_local(&address.parse().unwrap())), [true, true, true, false]);
    }
}
