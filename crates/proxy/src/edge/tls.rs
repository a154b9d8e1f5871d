//! TLS termination: the choice of a certificate, and session tickets.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use lictor_identity::KeyedChain;
use lictor_identity::material::provider;
use lictor_route_table::{ClientValidation, Listener, ListenerProtocol};
use rustls::crypto::aws_lc_rs::Ticketer;
use rustls::pki_types::ServerName;
use rustls::server::{
    Accepted, ClientHello, NoServerSessionStorage, ParsedCertificate, ProducesTickets, ResolvesServerCert,
};
use rustls::sign::CertifiedKey;
use rustls::time_provider::TimeProvider;
use rustls::version::{TLS12, TLS13};
use rustls::{ServerConfig, SignatureAlgorithm, SupportedProtocolVersion};
use tokio_rustls::TlsStream;
use tokio_rustls::server::StartHandshake;

use super::client_check::ClientCheck;
use super::listeners::ListenerError;
use crate::io::stream::{ReadAhead, Stream, TLS_BUFFER};

/// Builds the TLS settings of listeners.
pub(super) struct Terminator {
    pub(super) certificates: BTreeMap<String, KeyedChain>,
    time: Arc<dyn TimeProvider>,
    /// Outlives changes, so that they do not invalidate tickets. It rotates its key by itself.
    ticketer: Option<Arc<dyn ProducesTickets>>,
}

/// The client checks of one header, so that listeners with the same CAs share one.
pub(super) type Verifiers = Vec<Arc<ClientCheck>>;

/// The TLS settings of one listener.
pub(super) struct Termination {
    config: Arc<ServerConfig>,
    pub(super) client_check: Option<Arc<ClientCheck>>,
}

/// The certificates of one listener, ECDSA and Ed25519 before the slower RSA.
#[derive(Debug)]
struct Certificates(Vec<Arc<CertifiedKey>>);

impl Terminator {
    pub(super) fn new(time: Arc<dyn TimeProvider>) -> Self {
        let ticketer = Ticketer::new().inspect_err(|error| tracing::warn!(%error, "TLS sessions cannot be resumed"));
        Self { certificates: BTreeMap::new(), time, ticketer: ticketer.ok() }
    }

    /// The settings of `listener`, with those of its certificates that are loaded.
    pub(super) fn termination(
        &self,
        listener: &Listener,
        requires_tls13: bool,
        verifiers: &mut Verifiers,
    ) -> Result<Termination, ListenerError> {
        let loaded = listener.certificates.iter().filter_map(|id| self.certificates.get(id));
        let mut keys: Vec<_> = loaded.map(KeyedChain::certified).collect();
        if keys.is_empty() {
            return Err(ListenerError::NoCertificate(listener.certificates.clone()));
        }
        keys.sort_by_key(|it| it.key.algorithm() == SignatureAlgorithm::RSA);
        let client_check =
            listener.client_validation.as_ref().map(|it| self.client_check(it, verifiers)).transpose()?;
        let versions: &[&SupportedProtocolVersion] =
            if requires_tls13 || listener.requires_tls13 { &[&TLS13] } else { &[&TLS13, &TLS12] };
        let crypto = lictor_identity::tls::with_tls12_suites(provider(), listener.cipher_suites.as_deref());
        let builder =
            ServerConfig::builder_with_details(crypto, Arc::clone(&self.time)).with_protocol_versions(versions)?;
        let builder = match &client_check {
            Some(check) => builder.with_client_cert_verifier(Arc::clone(check) as _),
            None => builder.with_no_client_auth(),
        };
        let mut config = builder.with_cert_resolver(Arc::new(Certificates(keys)));
        config.session_storage = Arc::new(NoServerSessionStorage {});
        // A resumed session would skip the check of the client's certificate.
        if let Some(ticketer) = self.ticketer.as_ref().filter(|_| client_check.is_none()) {
            config.ticketer = Arc::clone(ticketer);
        }
        if listener.protocol == ListenerProtocol::Https {
            config.alpn_protocols = ["h2", "http/1.1", "http/1.0"].map(Vec::from).into();
        }
        Ok(Termination { config: Arc::new(config), client_check })
    }

    fn client_check(
        &self,
        settings: &ClientValidation,
        verifiers: &mut Verifiers,
    ) -> Result<Arc<ClientCheck>, ListenerError> {
        if let Some(check) = verifiers.iter().find(|it| it.settings == *settings) {
            return Ok(Arc::clone(check));
        }
        let check = ClientCheck::new(settings.clone(), Arc::clone(&self.time));
        let check = Arc::new(check.map_err(|error| ListenerError::ClientRoots(error.to_string()))?);
        verifiers.push(Arc::clone(&check));
        Ok(check)
    }
}

impl Termination {
    /// Completes the handshake whose ClientHello was read from `io`.
    pub(super) async fn handshake(&self, hello: Accepted, io: ReadAhead) -> io::Result<Stream> {
        let limit_buffer = |session: &mut rustls::ServerConnection| session.set_buffer_limit(Some(TLS_BUFFER));
        let handshake = StartHandshake::from_parts(hello, io).into_stream_with(Arc::clone(&self.config), limit_buffer);
        Ok(TlsStream::Server(handshake.await?).into())
    }
}

impl ResolvesServerCert for Certificates {
    /// The first that the client can use and that has its name, or else the first that it can use.
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        if let [only] = &self.0[..] {
            return Some(Arc::clone(only));
        }
        let (provider, name) = (provider(), hello.server_name().and_then(|it| ServerName::try_from(it).ok()));
        let suites = provider.cipher_suites.iter().filter(|it| hello.cipher_suites().contains(&it.suite()));
        let mut usable = self.0.iter().filter(|it| {
            it.key.choose_scheme(hello.signature_schemes()).is_some()
                && suites.clone().any(|suite| suite.usable_for_signature_algorithm(it.key.algorithm()))
        });
        let named = usable.clone().find(|it| name.as_ref().is_some_and(|name| has_name(it, name)));
        named.or_else(|| usable.next()).cloned()
    }
}

fn has_name(certified: &CertifiedKey, name: &ServerName<'_>) -> bool {
    let leaf = certified.end_entity_cert().and_then(ParsedCertificate::try_from);
    leaf.is_ok_and(|leaf| rustls::client::verify_server_name(&leaf, name).is_ok())
}
