//! Reaches a server through an HTTP or SOCKS5 proxy, which the environment selects as it does for Go's programs.

use std::io;
use std::net::IpAddr;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use futures_util::TryFutureExt;
use http::{HeaderValue, Uri};
use hyper::rt::{Read, Write};
use hyper_util::client::legacy::connect::proxy::{SocksV5, Tunnel};
use ipnet::IpNet;
use lictor_runtime::error_chain;
use lictor_runtime::transport::Boxed;
use percent_encoding::percent_decode_str;
use tower::ServiceExt;

/// A proxy. It has no `Debug`, because it may hold a password.
#[derive(Clone)]
#[non_exhaustive]
pub struct Proxy {
    /// Without the credentials. Its scheme is `https` if the proxy itself needs TLS, and otherwise `http`.
    pub address: Uri,
    pub is_socks: bool,
    credentials: Option<(String, String)>,
}

/// The URL of the proxy for `server`, from `HTTPS_PROXY` or `HTTP_PROXY` and `NO_PROXY`.
pub fn from_environment(server: &Uri, read: impl Fn(&str) -> Option<String>) -> Option<String> {
    let either = |name: &str| [name, &name.to_lowercase()].into_iter().filter_map(&read).find(|it| !it.is_empty());
    let host = server.host()?.trim_matches(['[', ']']).to_lowercase();
    let is_local = host == "localhost" || host.parse().is_ok_and(|address: IpAddr| address.is_loopback());
    let exceptions = either("NO_PROXY").unwrap_or_default().to_lowercase();
    if is_local || exceptions.split(',').any(|entry| is_excepted(entry.trim(), &host, port(server))) {
        return None;
    }
    either(if server.scheme_str() == Some("http") { "HTTP_PROXY" } else { "HTTPS_PROXY" })
}

/// `entry` is `*`, a CIDR block, or an address or domain with an optional port. A leading dot means only subdomains.
fn is_excepted(entry: &str, host: &str, port: u16) -> bool {
    let entry = entry.strip_suffix(&format!(":{port}")).unwrap_or(entry).trim_matches(['[', ']']);
    if let Ok(address) = host.parse::<IpAddr>() {
        return entry == "*"
            || entry.parse() == Ok(address)
            || entry.parse().is_ok_and(|it: IpNet| it.contains(&address));
    }
    let domain = entry.trim_start_matches(['*', '.']);
    entry == "*" || entry == host || (!domain.is_empty() && host.ends_with(&format!(".{domain}")))
}

/// The port of `uri`, or that of its scheme.
pub fn port(uri: &Uri) -> u16 {
    uri.port_u16().unwrap_or(if uri.scheme_str() == Some("http") { 80 } else { 443 })
}

impl Proxy {
    /// Returns `None` for a scheme other than `http`, `https` and `socks5`.
    ///
    /// # Errors
    /// `url` is invalid.
    pub fn parse(url: &str) -> Result<Option<Self>, &'static str> {
        let (scheme, rest) = url.split_once("://").unwrap_or(("http", url));
        let (scheme, is_socks, default_port) = match scheme {
            "http" => ("http", false, 80),
            "https" => ("https", false, 443),
            "socks5" | "socks5h" => ("http", true, 1080),
            _ => return Ok(None),
        };

        let (credentials, authority) = rest.rsplit_once('@').map_or((None, rest), |(user, host)| (Some(user), host));
        let decode = |part: &str| percent_decode_str(part).decode_utf8_lossy().into_owned();
        let credentials = credentials.map(|pair| pair.split_once(':').unwrap_or((pair, "")));
        let credentials = credentials.map(|(user, password)| (decode(user), decode(password)));

        let with_port =
            |uri: Uri| format!("{scheme}://{}:{}", uri.host()?, uri.port_u16().unwrap_or(default_port)).parse().ok();
        let address = format!("http://{authority}").parse().ok().and_then(with_port).ok_or("invalid proxy URL")?;
        Ok(Some(Self { address, is_socks, credentials }))
    }

    /// The value of `Proxy-Authorization`, if the proxy's URL has credentials.
    pub fn authorization(&self) -> Option<HeaderValue> {
        let (user, password) = self.credentials.as_ref()?;
        HeaderValue::try_from(format!("Basic {}", STANDARD.encode(format!("{user}:{password}")))).ok()
    }

    /// Opens a tunnel to `server`, whose name the proxy resolves. `stream` is connected to the proxy.
    ///
    /// # Errors
    /// The proxy has refused or closed the tunnel.
    pub fn tunnel<S>(&self, stream: S, server: Uri) -> Boxed<'static, Result<S, String>>
    where
        S: Read + Write + Unpin + Send + 'static,
    {
        let mut stream = Some(stream);
        let dialer = tower::service_fn(move |_| std::future::ready(stream.take().ok_or(io::Error::other("closed"))));
        if self.is_socks {
            let mut socks = SocksV5::new(self.address.clone(), dialer);
            if let Some((user, password)) = self.credentials.clone() {
                socks = socks.with_auth(user, password);
            }
            return Box::pin(socks.oneshot(server).map_err(|error| error.to_string()));
        }

        let mut tunnel = Tunnel::new(self.address.clone(), dialer);
        if let Some(authorization) = self.authorization() {
            tunnel = tunnel.with_auth(authorization);
        }
        Box::pin(tunnel.oneshot(server).map_err(|error| error_chain::format(&error)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn environment_selects_the_proxy_unless_the_server_is_excepted() {
        for (server, no_proxy, is_proxied) in [
            ("https://api.corp.example", "", true),
            ("https://api.corp.example", "other.example, Corp.example", false),
            ("https://api.corp.example", "orp.example,.api.corp.example", true),
            ("https://api.corp.example", "*.corp.example", false),
            ("https://api.corp.example:6443", "api.corp.example:6443", false),
            ("https://api.corp.example:6443", "api.corp.example:443", true),
            ("https://192.0.2.7", "192.0.2.0/24", false),
            ("https://192.0.2.7", "2.7,192.0.3.0/24", true),
            ("https://[2001:db8::1]", "2001:db8::1", false),
            ("https://192.0.2.7", "*", false),
            ("https://127.0.0.1:6443", "", false),
            ("http://api.corp.example", "", false),
        ] {
            let variables = [("https_proxy", "proxy"), ("NO_PROXY", no_proxy)];
            let read = |name: &str| variables.iter().find(|it| it.0 == name).map(|it| it.1.to_owned());
            assert_eq!(from_environment(&server.parse().unwrap(), read).is_some(), is_proxied, "{server} {no_proxy}");
        }
    }

    #[test]
    fn url_gets_the_defaults_of_its_scheme_and_errors_hide_its_password() {
        let parse = |url| Proxy::parse(url).unwrap().map(|it| (it.address.port_u16().unwrap(), it.is_socks));
        let parsed = ["proxy:3128", "http://proxy/", "socks5://a:b@[::1]", "https://proxy", "ftp://proxy"].map(parse);
        assert_eq!(parsed, [Some((3128, false)), Some((80, false)), Some((1080, true)), Some((443, false)), None]);
        assert!(Proxy::parse("http://a:secret@in valid").is_err_and(|error| !error.contains("secret")));
    }
}
