//! The requests of one client connection: validate, normalize, select a listener, and hand over to its routes.

use std::borrow::Cow;
use std::sync::Arc;

use futures_util::TryFutureExt;
use hyper::Version;
use hyper::header::{CONNECTION, HOST, HeaderValue};
use rustls::pki_types::CertificateDer;

use super::client_check::ClientCheck;
use super::forwarded::Peer;
use super::listeners::{Listener, Listeners, Mode};
use super::port::Port;
use crate::head::Head;
use crate::http::exchange::{Client, Exchange, RequestPolicy};
use crate::http::failure::Failure;
use crate::http::message::{self, CLIENT_CERT, INVALID_HOST, Principal};
use crate::http::response;
use crate::http::server::{Handler, Incoming, Responding};
use crate::inbound::{Phase, client_cert, normalize};
use crate::io::memory;

/// Serves the requests of one connection.
pub(super) struct Requests {
    port: Arc<Port>,
    peer: Peer,
    /// Set for HTTPS.
    session: Option<Session>,
}

/// What a TLS handshake has established.
pub(super) struct Session {
    listener: Arc<Listener>,
    /// The client's certificates.
    chain: Vec<CertificateDer<'static>>,
    /// `x-forwarded-client-cert` and the client's name, if the chain is valid.
    certificate: Option<(HeaderValue, Principal)>,
}

impl Session {
    /// For a client that has presented `chain` to `listener`.
    pub(super) fn new(listener: Arc<Listener>, chain: &[CertificateDer<'static>]) -> Self {
        // The handshake has enforced a check that is not optional.
        let is_valid = listener.client_check().is_some_and(|check| !check.is_optional() || check.is_valid(chain));
        let certificate = is_valid.then(|| client_cert::of_external(chain)).flatten();
        Self { listener, chain: chain.to_vec(), certificate }
    }

    /// The client's certificate header under `check`. While a connection drains, that may differ from its handshake's.
    fn certificate(&self, check: Option<&Arc<ClientCheck>>) -> Result<Option<(HeaderValue, Principal)>, Failure> {
        match check {
            _ if check == self.listener.client_check() => Ok(self.certificate.clone()),
            Some(check) if check.is_valid(&self.chain) => Ok(client_cert::of_external(&self.chain)),
            Some(check) if !check.is_optional() => Err(Failure::Misdirected),
            _ => Ok(None),
        }
    }
}

impl Handler for Requests {
    fn handle(self: Arc<Self>, mut head: Head, body: Incoming, client: Arc<Client>) -> Responding {
        let (shared, listeners) = (&*self.port.shared, self.port.listeners.load());
        let (is_http1, log) = (head.version != Version::HTTP_2, listeners.settings.log.clone());
        let responding: Responding = match self.admit(&mut head, &client, &listeners) {
            Ok(listener) => shared.table.respond(&listener.name, head, body, client, log),
            Err(failure) => {
                let exchange = Exchange::begin(head, client, RequestPolicy { log, ..RequestPolicy::default() });
                exchange.count_for(&shared.dialer.edge("", "", false));
                Box::pin(std::future::ready(Ok(response::local_reply(exchange, failure))))
            }
        };
        if !is_http1 || shared.drain.phase() < Phase::Leaving {
            return responding;
        }
        // The client moves on before the connection closes under its next request.
        Box::pin(responding.map_ok(|mut response| {
            response.head.headers.insert_default(CONNECTION, || HeaderValue::from_static("close"));
            response
        }))
    }
}

impl Requests {
    pub(super) fn new(port: Arc<Port>, session: Option<Session>, client: &Client) -> Self {
        Self { port, peer: Peer::new(client, session.is_some()), session }
    }

    /// Brings a request into the form that routes and backends see, and returns its listener.
    fn admit<'a>(&self, head: &mut Head, client: &Client, listeners: &'a Listeners) -> Result<&'a Listener, Failure> {
        self.peer.accept(head, client, &listeners.settings.trusted_proxies)?;
        let listener = listeners.select(&normalize(head, &listeners.settings.upgrades)?).ok_or(Failure::NoRoute)?;
        let by_sni = || listeners.select(client.server_name.as_deref().unwrap_or_default());
        match (&self.session, &listener.mode) {
            (None, Mode::Http) => {}
            (None, Mode::Broken) => return Err(Failure::NoRoute),
            (Some(session), Mode::Https(_)) if by_sni().is_some_and(|it| Arc::ptr_eq(it, listener)) => {
                if let Some((certificate, principal)) = session.certificate(listener.client_check())? {
                    head.headers.insert(CLIENT_CERT, certificate);
                    head.extensions.insert(principal);
                }
            }
            _ => return Err(Failure::Misdirected),
        }
        if memory::has_room() { Ok(listener) } else { Err(Failure::Overloaded) }
    }
}

/// Restricts an accepted request to what routes can check, and normalizes its path. Returns its hostname.
pub(super) fn normalize<'a>(head: &'a mut Head, upgrades: &[String]) -> Result<Cow<'a, str>, Failure> {
    message::restrict(head, upgrades)?;
    normalize::at_gateway(head)?;
    head.headers.get(HOST).and_then(|it| hostname(it.as_bytes())).ok_or(INVALID_HOST)
}

/// The name in a `Host` header, in lower case. `None` if a backend could read another name out of it.
fn hostname(host: &[u8]) -> Option<Cow<'_, str>> {
    /// The longest DNS name, its final dot and a port.
    const HOST_MAX: usize = 253 + 1 + 6;
    let host = str::from_utf8(host).ok().filter(|it| it.len() <= HOST_MAX)?;
    let (name, port) = host.rsplit_once(':').filter(|_| !host.ends_with(']')).unwrap_or((host, ""));
    let is_name = match name.strip_prefix('[').and_then(|it| it.strip_suffix(']')) {
        Some(address) => address.parse::<std::net::Ipv6Addr>().is_ok(),
        None => !name.ends_with("..") && name.bytes().all(|it| it.is_ascii_alphanumeric() || b"-._~".contains(&it)),
    };
    let has_uppercase = name.bytes().any(|it| it.is_ascii_uppercase());
    (is_name && port.bytes().all(|it| it.is_ascii_digit()))
        .then(|| if has_uppercase { name.to_ascii_lowercase().into() } else { name.into() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_is_one_unambiguous_name() {
        for (host, expected) in [
            ("Shop.Example:8443", Some("shop.example")),
            ("shop.example.", Some("shop.example.")),
            ("192.0.2.1:", Some("192.0.2.1")),
            ("[::1]", Some("[::1]")),
            ("[::1]:80", Some("[::1]")),
            ("", Some("")),
            ("admin.example..", None),
            ("shop.example:80@admin.example", None),
            ("shop.example:80:80", None),
            ("admin.example,shop.example", None),
            ("admin.example/.shop.example", None),
            ("[admin.example]", None),
        ] {
            assert_eq!(hostname(host.as_bytes()).as_deref(), expected, "{host}");
        }
    }
}
