//! The headers by which proxies describe a request's client. Only trusted proxies may send them.

use std::net::{IpAddr, SocketAddr};

use hyper::header::{HOST, HeaderName, HeaderValue};
use lictor_runtime::Cidr;

use crate::head::{Head, Headers, Name, Value};
use crate::http::alias;
use crate::http::exchange::Client;
use crate::http::failure::Failure;
use crate::http::message::{self, FORWARDED_PORT, FORWARDED_PROTO, ForwardedFor, ForwardedScheme};
use crate::inbound::client_cert;

const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
const REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");
/// Removed from the requests of untrusted peers. A name that ends in a hyphen is a prefix. Envoy sidecars obey
/// `x-envoy-` headers.
const RESERVED: [&str; 5] = ["forwarded", "x-forwarded-", "x-real-ip", "x-request-id", "x-envoy-"];

/// The other end of a connection, after the PROXY protocol.
pub(super) struct Peer {
    address: IpAddr,
    /// `address`, formatted once for all requests.
    element: HeaderValue,
    scheme: &'static str,
    /// The listener's port.
    port: HeaderValue,
}

impl Peer {
    pub(super) fn new(client: &Client, is_https: bool) -> Self {
        let address = client.remote.ip().to_canonical();
        let scheme = if is_https { "https" } else { "http" };
        Self { address, element: value_of(address), scheme, port: client.local.port().into() }
    }

    /// Runs [`message::accept`], and replaces the forwarding headers, or extends them if the peer is `trusted`.
    pub(super) fn accept(&self, head: &mut Head, client: &Client, trusted: &[Cidr]) -> Result<(), Failure> {
        let is_trusted = |address| trusted.iter().any(|range| range.holds(address));
        let is_proxy = is_trusted(self.address);
        if is_proxy {
            client_cert::forward(&mut head.headers, None);
        } else {
            head.headers.remove_if(is_reserved);
        }
        let scheme = is_proxy.then(|| head.headers.get(FORWARDED_PROTO).map(Value::to_header_value)).flatten();
        // It removes the headers that `Connection` names, so ours are added afterwards.
        message::accept(head, client)?;
        if scheme.is_some() {
            head.extensions.insert(ForwardedScheme);
        }
        head.headers.insert(FORWARDED_PROTO, scheme.unwrap_or(HeaderValue::from_static(self.scheme)));
        let mut hops = self.element.clone();
        if is_proxy && head.headers.contains_key(FORWARDED_FOR) {
            head.extensions.insert(ForwardedFor(origin(&head.headers, self.address, is_trusted)));
            let lines = Vec::from_iter(head.headers.get_all(&FORWARDED_FOR).map(Value::as_bytes));
            let joined = [&lines[..], &[self.element.as_bytes()]].concat().join(&b", "[..]);
            hops = HeaderValue::try_from(joined).unwrap_or(hops);
        }
        head.headers.insert(FORWARDED_FOR, hops);
        self.describe(head, client, is_proxy);
        Ok(())
    }

    /// Adds the headers that ingress-nginx sends, unless a trusted proxy has.
    fn describe(&self, head: &mut Head, client: &Client, is_proxy: bool) {
        // A node port or a load balancer may have changed the port, and applications build links from this header.
        let port =
            is_proxy.then(|| message::forwarded_port(head, client)).flatten().or_else(|| message::host_port(head));
        let port = port.filter(|port| *port != client.local.port());
        head.headers.insert_default(FORWARDED_PORT, || port.map_or_else(|| self.port.clone(), HeaderValue::from));
        let origin = head.extensions.get().map(|ForwardedFor(origin)| *origin);
        head.headers.insert_default(REAL_IP, || origin.map_or_else(|| self.element.clone(), value_of));
        if let Some(host) = head.headers.get(HOST).map(Value::to_header_value) {
            head.headers.insert_default(FORWARDED_HOST, || host);
        }
    }
}

fn value_of(address: IpAddr) -> HeaderValue {
    HeaderValue::try_from(address.to_string()).expect("an IP address is a valid header value")
}

fn is_reserved(name: Name<'_>) -> bool {
    let matches = |reserved: &&str| {
        if reserved.ends_with('-') { alias::starts_with(name, reserved) } else { alias::is_same(name, reserved) }
    };
    matches!(name.lowercase().next(), Some(b'x' | b'f')) && RESERVED.iter().any(matches)
}

/// The last hop of `x-forwarded-for` that is no trusted proxy. What precedes it is that client's own claim.
fn origin(headers: &Headers, peer: IpAddr, is_trusted: impl Fn(IpAddr) -> bool) -> IpAddr {
    let parse = |hop: &[u8]| {
        let hop = str::from_utf8(hop).ok()?.trim();
        // Some load balancers add the port.
        hop.parse().or_else(|_| hop.parse::<SocketAddr>().map(|it| it.ip())).ok()
    };
    let name = FORWARDED_FOR;
    let lines = headers.get_all(&name).rev();
    let mut origin = peer;
    for hop in lines.flat_map(|line| line.as_bytes().rsplit(|byte| *byte == b',')).map_while(parse) {
        origin = IpAddr::to_canonical(&hop);
        if !is_trusted(origin) {
            break;
        }
    }
    origin
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::message::REQUEST_ID;
    use crate::testing::{client, head};

    /// The client's address and the headers, if 127.0.0.1 sends `lines` by HTTPS.
    fn accepted(lines: &str, trusted: &[&str]) -> String {
        let (mut head, client) = (head(&format!("GET /\nhost: x\n{lines}")), client());
        let trusted: Vec<Cidr> = trusted.iter().map(|it| it.parse().unwrap()).collect();
        Peer::new(&client, true).accept(&mut head, &client, &trusted).unwrap();
        let mut headers = head.headers.to_map().into_owned();
        assert_eq!(headers.remove(FORWARDED_HOST), headers.remove(HOST));
        assert_eq!(headers.remove(REAL_IP), Some(value_of(message::client_address(&head, &client))));
        headers.remove(FORWARDED_PORT);
        if headers[REQUEST_ID].len() == 36 {
            headers.remove(REQUEST_ID);
        }
        let mut lines: Vec<_> = headers.iter().map(|(name, it)| format!(" {name}={it:?}")).collect();
        lines.sort();
        format!("{}{}", message::client_address(&head, &client), lines.concat().replace('"', ""))
    }

    #[test]
    fn untrusted_peer_cannot_set_or_remove_a_forwarding_header() {
        for forged in [
            "x-forwarded-for: 10.0.0.1\nx-forwarded-for: 10.0.0.2",
            "x-forwarded-proto: http\nx-forwarded-host: admin\nx-forwarded-client-cert: URI=admin",
            "x_forwarded_for: 10.0.0.1\nx.forwarded.user: admin",
            "forwarded: for=10.0.0.1\nx-real-ip: 10.0.0.1\nx-request-id: 1\nx-envoy-internal: true",
            "connection: x-forwarded-for, x-forwarded-proto, x-request-id",
        ] {
            let expected = "127.0.0.1 x-forwarded-for=127.0.0.1 x-forwarded-proto=https";
            assert_eq!(accepted(forged, &["10.0.0.0/8"]), expected, "{forged}");
        }
        assert!(accepted("x-request-identity: 1", &[]).ends_with("x-request-identity=1"));
    }

    #[test]
    fn trusted_proxy_keeps_its_headers_but_not_a_client_certificate() {
        let lines = "x-forwarded-for: 192.0.2.7\nx-forwarded-proto: http\nx-request-id: 1\nx-forwarded-client-cert: a";
        assert_eq!(
            accepted(lines, &["127.0.0.0/8"]),
            "192.0.2.7 x-forwarded-for=192.0.2.7, 127.0.0.1 x-forwarded-proto=http x-request-id=1"
        );
    }

    #[test]
    fn client_is_the_last_hop_that_is_not_trusted() {
        for (hops, expected) in [
            ("10.9.9.9, 192.0.2.7, 10.0.0.1", "192.0.2.7"),
            ("192.0.2.1\nx-forwarded-for: 192.0.2.7:4711,10.0.0.1", "192.0.2.7"),
            ("[2001:db8::7]:4711", "2001:db8::7"),
            ("10.0.0.2, 10.0.0.1", "10.0.0.2"),
            ("192.0.2.7, unknown, 10.0.0.1", "10.0.0.1"),
        ] {
            let accepted = accepted(&format!("x-forwarded-for: {hops}"), &["127.0.0.0/8", "10.0.0.0/8"]);
            assert_eq!(accepted.split(' ').next(), Some(expected), "{hops}");
        }
    }
}
