//! The application of a linked service: its addresses outside the mesh, and TLS to them.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use hyper::header::{HOST, HeaderValue};
use lictor_identity::material::provider;
use lictor_identity::{KeyedChain, trust};
use lictor_runtime::Resolver;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use tokio::time::timeout;
use tokio_rustls::{TlsConnector, TlsStream};

use crate::head::Head;
use crate::http::message::Hop;
use crate::http::pool::Pool;
use crate::io::socket;
use crate::io::stream::{ReadAhead, Stream, TLS_BUFFER};

/// How many addresses one connection tries. They share the connect timeout.
const TRIES_MAX: usize = 3;

/// Where the calls to a linked service go. The default has no address.
#[derive(Clone, Default, PartialEq)]
#[non_exhaustive]
pub struct ExternalPlan {
    /// Hostnames or IP addresses, with their ports. New connections rotate through them.
    pub addresses: Vec<(String, u16)>,
    /// TLS to those addresses.
    pub tls: Option<Origination>,
    /// Replaces the `Host` of requests.
    pub host: Option<String>,
}

/// TLS from the gateway to a linked service. Only clones are equal.
#[derive(Clone)]
pub struct Origination {
    config: Arc<ClientConfig>,
    server_name: Option<ServerName<'static>>,
}

/// The current addresses of one SNI.
pub(crate) struct External {
    /// Each plan has its own pool, so that no request uses a connection to an address that has been removed.
    current: ArcSwap<(ExternalPlan, Arc<Pool>)>,
    next: AtomicUsize,
    resolver: Resolver,
}

/// Verifies only the chain of a server that is dialled by IP address, as Consul does without an SNI.
#[derive(Debug)]
struct AnyAddress(Arc<dyn ServerCertVerifier>);

impl Origination {
    /// Trusts the CAs of `roots_pem`, and presents `client`. The server's certificate must name `sni`, or else the
    /// hostname that is dialled.
    ///
    /// # Errors
    /// There is no CA certificate, or `sni` is no DNS name.
    pub fn new(roots_pem: &str, client: Option<&KeyedChain>, sni: Option<&str>) -> Result<Self, String> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(CertificateDer::pem_slice_iter(roots_pem.as_bytes()).flatten());
        let verifier = trust::verifier(roots)?;
        let verifier: Arc<dyn ServerCertVerifier> =
            if sni.is_some() { verifier } else { Arc::new(AnyAddress(verifier)) };
        let builder = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
        let builder =
            builder.map_err(|error| error.to_string())?.dangerous().with_custom_certificate_verifier(verifier);
        let config = match client {
            Some(client) => builder.with_client_cert_resolver(client.as_client_certificate()),
            None => builder.with_no_client_auth(),
        };
        let name =
            |sni: &str| ServerName::try_from(sni.to_owned()).map_err(|_| format!("the SNI {sni:?} is no DNS name"));
        Ok(Self { config: Arc::new(config), server_name: sni.map(name).transpose()? })
    }

    async fn connect(&self, socket: ReadAhead, host: &str, hop: Option<Hop>) -> io::Result<Stream> {
        let of_host = || ServerName::try_from(host.to_owned()).map_err(io::Error::other);
        let name = self.server_name.clone().map_or_else(of_host, Ok)?;
        let mut config = Arc::clone(&self.config);
        if let Some(hop) = hop {
            Arc::make_mut(&mut config).alpn_protocols = vec![hop.alpn().to_vec()];
        }
        let limit_buffer = |session: &mut rustls::ClientConnection| session.set_buffer_limit(Some(TLS_BUFFER));
        match TlsConnector::from(config).connect_with(name, socket, limit_buffer).await {
            Ok(stream) => Ok(TlsStream::Client(stream).into()),
            Err(error) => Err(io::Error::new(error.kind(), trust::explain_for(&error, "CAFile of the linked service"))),
        }
    }
}

impl PartialEq for Origination {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.config, &other.config)
    }
}

impl External {
    pub(super) fn new(resolver: Resolver) -> Self {
        let current = ArcSwap::from_pointee((ExternalPlan::default(), Pool::per_caller()));
        Self { current, next: AtomicUsize::new(0), resolver }
    }

    pub(super) fn apply(&self, plan: ExternalPlan) {
        if self.current.load().0 != plan {
            self.current.store(Arc::new((plan, Pool::per_caller())));
        }
    }

    /// The HTTP connections to the current addresses.
    pub(crate) fn pool(&self) -> Arc<Pool> {
        Arc::clone(&self.current.load().1)
    }

    pub(crate) fn has_tls(&self) -> bool {
        self.current.load().0.tls.is_some()
    }

    /// The first address, for logs.
    pub(crate) fn name(&self) -> String {
        self.current.load().0.addresses.first().map(|(host, port)| joined(host, *port)).unwrap_or_default()
    }

    pub(crate) fn rewrite_host(&self, head: &mut Head) {
        if let Some(host) = self.current.load().0.host.as_deref().and_then(|it| HeaderValue::from_str(it).ok()) {
            head.headers.insert(HOST, host);
        }
    }

    /// Connects to the next address, or to a later one, within `limit`. TLS offers `hop` by ALPN.
    pub(crate) async fn dial(&self, hop: Option<Hop>, limit: Duration) -> io::Result<Stream> {
        let current = self.current.load_full();
        let (plan, first) = (&current.0, self.next.fetch_add(1, Ordering::Relaxed));
        let tries = plan.addresses.len().min(TRIES_MAX);
        let mut last = io::Error::new(io::ErrorKind::NotFound, "the linked service has no healthy instance");
        for offset in 0..tries {
            let (host, port) = &plan.addresses[first.wrapping_add(offset) % plan.addresses.len()];
            let limit = limit / tries as u32;
            let attempt = async {
                let socket = self.dial_host(host, *port, limit).await?;
                match &plan.tls {
                    Some(tls) => tls.connect(socket.into(), host, hop).await,
                    None => Ok(Stream::from(socket)),
                }
            };
            match timeout(limit, attempt).await.unwrap_or_else(|elapsed| Err(elapsed.into())) {
                Ok(stream) => return Ok(stream),
                Err(error) => last = io::Error::new(error.kind(), format!("{}: {error}", joined(host, *port))),
            }
        }
        Err(last)
    }

    /// Prefers IPv4, as Consul does.
    async fn dial_host(&self, host: &str, port: u16, limit: Duration) -> io::Result<tokio::net::TcpStream> {
        let mut addresses = self.resolver.resolve_host(host).await?;
        addresses.sort_by_key(IpAddr::is_ipv6);
        let mut last = io::Error::from(io::ErrorKind::NotFound);
        for address in addresses.into_iter().take(TRIES_MAX) {
            match socket::dial((address, port).into(), limit).await {
                Ok(socket) => return Ok(socket),
                Err(error) => last = error,
            }
        }
        Err(last)
    }
}

fn joined(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

impl ServerCertVerifier for AnyAddress {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        // The name is checked last, so this error implies a valid chain.
        match self.0.verify_server_cert(certificate, intermediates, name, ocsp, now) {
            Err(rustls::Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
            )) if matches!(name, ServerName::IpAddress(_)) => Ok(ServerCertVerified::assertion()),
            verdict => verdict,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.0.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.0.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}
