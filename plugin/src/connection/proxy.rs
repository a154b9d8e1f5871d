//! Reaches the API server through an HTTP or SOCKS5 proxy, which is chosen as kubectl chooses it.

use std::io;
use std::net::IpAddr;

use http::{HeaderValue, Uri};
use hyper_util::client::legacy::connect::proxy::{SocksV5, Tunnel};
use hyper_util::rt::TokioIo;
use ipnet::IpNet;
use lictor_runtime::{Resolver, error_chain};
use percent_encoding::percent_decode_str;
use tokio::net::TcpStream;
use tower::ServiceExt;

use super::{dial, port};
use crate::{Error, Result};

/// A proxy. It has no `Debug`, because it may hold a password.
#[derive(Clone)]
pub(super) struct Proxy {
    /// Without the credentials.
    address: Uri,
    is_socks: bool,
    credentials: Option<(String, String)>,
}

/// The URL of the proxy for `server`, from `HTTPS_PROXY` or `HTTP_PROXY` and `NO_PROXY`.
pub(super) fn from_environment(server: &Uri, read: impl Fn(&str) -> Option<String>) -> Option<String> {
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

impl Proxy {
    /// Returns `None` for a scheme other than `http` and `socks5`.
    pub(super) fn parse(url: &str) -> Result<Option<Self>> {
        let (scheme, rest) = url.split_once("://").unwrap_or(("http", url));
        let (is_socks, default_port) = match scheme {
            "http" => (false, 80),
            "socks5" | "socks5h" => (true, 1080),
            _ => return Ok(None),
        };
        let (credentials, authority) = rest.rsplit_once('@').map_or((None, rest), |(user, host)| (Some(user), host));
        let decode = |part: &str| percent_decode_str(part).decode_utf8_lossy().into_owned();
        let credentials = credentials.map(|it| it.split_once(':').unwrap_or((it, "")));
        let address = format!("http://{authority}")
            .parse::<Uri>()
            .ok()
            .and_then(|uri| format!("http://{}:{}", uri.host()?, uri.port_u16().unwrap_or(default_port)).parse().ok());
        let address = address.ok_or_else(|| Error::new("invalid proxy URL: check proxy-url and HTTPS_PROXY"))?;
        let credentials = credentials.map(|(user, password)| (decode(user), decode(password)));
        Ok(Some(Self { address, is_socks, credentials }))
    }

    /// Opens a tunnel to `server`, whose name the proxy resolves.
    pub(super) async fn connect(self, resolver: Resolver, server: Uri) -> io::Result<TokioIo<TcpStream>> {
        let Self { address, is_socks, credentials } = self;
        let dialer = tower::service_fn(move |uri: Uri| dial(resolver.clone(), uri, "the proxy"));
        let tunnel = if is_socks {
            let mut socks = SocksV5::new(address.clone(), dialer);
            if let Some((user, password)) = credentials {
                socks = socks.with_auth(user, password);
            }
            socks.oneshot(server).await.map_err(|error| error.to_string())
        } else {
            let mut tunnel = Tunnel::new(address.clone(), dialer);
            if let Some((user, password)) = credentials {
                let encoded = data_encoding::BASE64.encode(format!("{user}:{password}").as_bytes());
                tunnel = tunnel.with_auth(HeaderValue::try_from(format!("Basic {encoded}")).map_err(io::Error::other)?);
            }
            tunnel.oneshot(server).await.map_err(|error| error_chain::format(&error))
        };
        let proxy = address.authority().map(ToString::to_string).unwrap_or_default();
        tunnel.map_err(|cause| io::Error::other(format!("cannot reach the API server through {proxy}: {cause}")))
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
        let parsed = ["proxy:3128", "http://proxy/", "socks5://a:b@[::1]", "https://proxy"].map(parse);
        assert_eq!(parsed, [Some((3128, false)), Some((80, false)), Some((1080, true)), None]);
        assert!(Proxy::parse("http://a:secret@in valid").is_err_and(|error| !error.to_string().contains("secret")));
    }
}
