//! TLS configurations. Internal traffic uses only TLS 1.3, with an explicit crypto provider and no resumption.
//!
//! Keys are parsed in advance, so a configuration is cheap enough to build for each handshake from the current
//! material. Certificates and roots therefore rotate without a restart.

#[doc(hidden)]
pub mod peering;

use std::fmt;
use std::sync::{Arc, OnceLock};

use lictor_runtime::transport::{ALPN_LOGIN, ALPN_RAFT, ALPN_RPC};
use lictor_runtime::{Bug, Clock, PeerIdentity};
use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::NoServerSessionStorage;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::sign::SingleCertAndKey;
use rustls::time_provider::TimeProvider;
use rustls::version::{TLS12, TLS13};
use rustls::{
    CipherSuite, ClientConfig, DigitallySignedStruct, DistinguishedName, Error as TlsError, ServerConfig,
    SignatureScheme, SupportedCipherSuite, SupportedProtocolVersion,
};

use crate::credentials::Credential;
use crate::gateway_path::ALPN_GOSSIP;
use crate::key_exchange::Providers;
use crate::material::{KeyedChain, Roots, provider};
use crate::peers::{PeerError, RpcTrust, peer_spiffe_id, unix_time};
use crate::spiffe::{SpiffeId, TrustDomain};

/// Maximum length of a DNS label.
const LABEL_BYTES_MAX: usize = 63;

/// Builds TLS configurations, and holds the clock for certificate validation.
#[derive(Clone)]
pub struct Tls {
    clock: Arc<dyn Clock>,
    providers: &'static Providers,
}

impl fmt::Debug for Tls {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Tls").finish_non_exhaustive()
    }
}

impl Tls {
    /// Validates certificates against `clock`.
    pub fn new(clock: Arc<dyn Clock>) -> Self {
        Self { clock, providers: Providers::of_process() }
    }

    /// Neither offers nor accepts X25519MLKEM768, whatever the process's setting is.
    #[doc(hidden)]
    #[must_use]
    pub fn without_post_quantum(self) -> Self {
        Self { providers: Providers::get(false), ..self }
    }

    /// The clock for certificate validation.
    pub fn clock(&self) -> &Arc<dyn Clock> {
        &self.clock
    }

    /// The clock as rustls takes it.
    pub fn time(&self) -> Arc<dyn TimeProvider> {
        Arc::new(ClockTime(Arc::clone(&self.clock)))
    }

    /// The server port: a client certificate is optional here, and [`RpcTrust::classify`] decides after the handshake.
    ///
    /// # Errors
    /// The provider lacks TLS 1.3, which aws-lc-rs does not.
    pub fn rpc_server(&self, own: &KeyedChain, trust: &Arc<RpcTrust>) -> Result<Arc<ServerConfig>, TlsError> {
        self.rpc_server_with(own, RpcClientVerifier { trust: Arc::clone(trust), verified: None })
    }

    /// Like [`Self::rpc_server`], for a single connection, whose verification is then available to the caller.
    pub(crate) fn rpc_connection(
        &self,
        own: &KeyedChain,
        trust: &Arc<RpcTrust>,
    ) -> Result<(Arc<ServerConfig>, VerifiedPeer), TlsError> {
        let verified = VerifiedPeer::default();
        let verifier = RpcClientVerifier { trust: Arc::clone(trust), verified: Some(Arc::clone(&verified)) };

        Ok((self.rpc_server_with(own, verifier)?, verified))
    }

    fn rpc_server_with(&self, own: &KeyedChain, verifier: RpcClientVerifier) -> Result<Arc<ServerConfig>, TlsError> {
        let mut config = ServerConfig::builder_with_details(self.provider(), self.time())
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(Arc::new(verifier))
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(own.certified())));
        config.alpn_protocols =
            [ALPN_RAFT, ALPN_RPC, ALPN_LOGIN, ALPN_GOSSIP].map(|protocol| protocol.as_bytes().to_vec()).into();
        forget_sessions(&mut config);
        Ok(Arc::new(config))
    }

    /// RPC client configuration for `protocol`, with an optional client certificate. Use [`RpcTrust::server_name`].
    ///
    /// # Errors
    /// The provider lacks TLS 1.3, which aws-lc-rs does not.
    pub fn rpc_client(
        &self,
        own: Option<&KeyedChain>,
        trust: &Arc<RpcTrust>,
        protocol: &str,
    ) -> Result<Arc<ClientConfig>, TlsError> {
        let verifier = RpcServerVerifier { trust: Arc::clone(trust) };
        let mut config = self.client(self.provider(), Arc::new(verifier), own)?;
        config.alpn_protocols = vec![protocol.as_bytes().to_vec()];
        Ok(Arc::new(config))
    }

    /// Inbound mTLS for a sidecar. Accepts only services of its own trust domain or of one that its roots name.
    /// [`peer_spiffe_id`] returns the peer's identity, which intentions then authorize.
    ///
    /// # Errors
    /// The provider lacks TLS 1.3, which aws-lc-rs does not.
    pub fn mesh_server(&self, credential: &Credential) -> Result<Arc<ServerConfig>, TlsError> {
        let verifier = MeshClientVerifier {
            roots: credential.roots().clone(),
            trust_domain: credential.id().trust_domain().clone(),
        };
        let mut config = ServerConfig::builder_with_details(self.provider(), self.time())
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(Arc::new(verifier))
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(credential.chain().certified())));
        forget_sessions(&mut config);
        Ok(Arc::new(config))
    }

    /// Outbound mTLS for a sidecar. The peer must be `expected`, or the same service in a trust domain that the roots
    /// name. Use [`mesh_server_name`].
    ///
    /// # Errors
    /// The provider lacks TLS 1.3, which aws-lc-rs does not.
    pub fn mesh_client(&self, credential: &Credential, expected: &SpiffeId) -> Result<Arc<ClientConfig>, TlsError> {
        let verifier = MeshServerVerifier { roots: credential.roots().clone(), expected: expected.clone() };
        Ok(Arc::new(self.client(self.mesh_provider(), Arc::new(verifier), Some(credential.chain()))?))
    }

    /// An HTTPS listener for HTTP/2 and HTTP/1.1. Requires a client certificate under `clients`, if given.
    ///
    /// # Errors
    /// The provider lacks TLS, which aws-lc-rs does not.
    pub fn https_server(
        &self,
        own: &KeyedChain,
        clients: Option<&Roots>,
        spoken: &SpokenTls,
    ) -> Result<Arc<ServerConfig>, TlsError> {
        let versions: &[&SupportedProtocolVersion] = if spoken.newest_only { &[&TLS13] } else { &[&TLS13, &TLS12] };
        let mut crypto = CryptoProvider::clone(&provider());
        if !spoken.cipher_suites.is_empty() {
            let is_spoken = |suite: &SupportedCipherSuite| spoken.cipher_suites.contains(&suite.suite());
            crypto.cipher_suites.retain(|suite| suite.tls13().is_some() || is_spoken(suite));
        }
        let builder =
            ServerConfig::builder_with_details(Arc::new(crypto), self.time()).with_protocol_versions(versions)?;
        let builder = match clients {
            Some(roots) => builder.with_client_cert_verifier(roots.clients()),
            None => builder.with_no_client_auth(),
        };
        let mut config = builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(own.certified())));
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        Ok(Arc::new(config))
    }

    /// A listener that fails every handshake, for the time until it has a certificate.
    ///
    /// # Errors
    /// As for [`Self::https_server`].
    #[doc(hidden)]
    pub fn server_without_certificate(&self) -> Result<Arc<ServerConfig>, TlsError> {
        let builder = ServerConfig::builder_with_details(self.provider(), self.time());
        let builder = builder.with_safe_default_protocol_versions()?.with_no_client_auth();

        Ok(Arc::new(builder.with_cert_resolver(Arc::new(rustls::server::ResolvesServerCertUsingSni::new()))))
    }

    fn provider(&self) -> Arc<CryptoProvider> {
        Arc::clone(&self.providers.general)
    }

    fn mesh_provider(&self) -> Arc<CryptoProvider> {
        Arc::clone(&self.providers.mesh_client)
    }

    fn client(
        &self,
        provider: Arc<CryptoProvider>,
        verifier: Arc<dyn ServerCertVerifier>,
        own: Option<&KeyedChain>,
    ) -> Result<ClientConfig, TlsError> {
        let builder = ClientConfig::builder_with_details(provider, self.time())
            .with_protocol_versions(&[&TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(verifier);
        let mut config = match own {
            Some(own) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(own.certified()))),
            None => builder.with_no_client_auth(),
        };
        config.resumption = Resumption::disabled();
        Ok(config)
    }
}

/// TLS versions and cipher suites of external listeners. The default allows TLS 1.2 and 1.3.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SpokenTls {
    /// Requires TLS 1.3.
    pub newest_only: bool,
    /// The allowed subset of [`cipher_suites`]; empty allows all.
    pub cipher_suites: Vec<CipherSuite>,
}

/// The supported TLS 1.2 cipher suites. TLS 1.3 suites are not configurable.
pub fn cipher_suites() -> Vec<CipherSuite> {
    let provider = provider();
    provider.cipher_suites.iter().filter(|suite| suite.tls13().is_none()).map(SupportedCipherSuite::suite).collect()
}

/// `all` with only those TLS 1.2 suites that `names` has, in Consul's spelling. `None` allows all.
#[doc(hidden)]
pub fn with_tls12_suites(all: Arc<CryptoProvider>, names: Option<&[String]>) -> Arc<CryptoProvider> {
    let Some(names) = names else { return all };
    let mut crypto = CryptoProvider::clone(&all);
    crypto
        .cipher_suites
        .retain(|it| it.tls13().is_some() || names.iter().any(|name| it.suite().as_str() == Some(name)));
    Arc::new(crypto)
}

/// The SNI that a sidecar sends for a service, as Consul's proxies do: `<service>.default.<dc>.internal.<trust domain>`.
/// A `NAMESPACE_NAME` that is too long for one label gives `<name>.<namespace>.<dc>.internal.<trust domain>`.
///
/// # Errors
/// The identity is no service, or its names do not fit into a DNS name.
pub fn mesh_server_name(expected: &SpiffeId) -> Result<ServerName<'static>, PeerError> {
    let other_identity = || PeerError::OtherIdentity {
        found: expected.to_string(),
        wanted: "a service whose names fit into a DNS name".into(),
    };
    let SpiffeId::Service { trust_domain, datacenter, service } = expected else { return Err(other_identity()) };
    let scoped = service.as_str().split_once('_').filter(|_| service.as_str().len() > LABEL_BYTES_MAX);
    let (namespace, name) = scoped.unwrap_or(("default", service.as_str()));
    let name = format!("{name}.{namespace}.{datacenter}.internal.{trust_domain}");
    ServerName::try_from(name).map_err(|_| other_identity())
}

/// Disables session storage and tickets, because resumption skips certificate verification.
fn forget_sessions(config: &mut ServerConfig) {
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
}

struct ClockTime(Arc<dyn Clock>);

impl fmt::Debug for ClockTime {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("ClockTime")
    }
}

impl TimeProvider for ClockTime {
    fn current_time(&self) -> Option<UnixTime> {
        Some(unix_time(self.0.now()))
    }
}

/// The signature half of both verifier traits: the same for all of ours.
macro_rules! verify_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            _message: &[u8],
            _cert: &CertificateDer<'_>,
            _signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, TlsError> {
            Err(TlsError::General("TLS 1.2 is not supported between agents".into()))
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            cert: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, TlsError> {
            verify_tls13_signature(message, cert, signed, &provider().signature_verification_algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            provider().signature_verification_algorithms.supported_schemes()
        }
    };
}

/// The whole chain as one list.
fn joined<'a>(end_entity: &CertificateDer<'a>, intermediates: &[CertificateDer<'a>]) -> Vec<CertificateDer<'a>> {
    std::iter::once(end_entity).chain(intermediates).cloned().collect()
}

/// The identity in a client's certificate, once its chain is verified. It is the client's own only after the complete
/// handshake, which proves that the client has the key.
pub(crate) type VerifiedPeer = Arc<OnceLock<PeerIdentity>>;

/// RPC listener: accepts no certificate, or a trusted one.
#[derive(Debug)]
struct RpcClientVerifier {
    trust: Arc<RpcTrust>,
    /// `None` if the configuration serves several connections.
    verified: Option<VerifiedPeer>,
}

impl ClientCertVerifier for RpcClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, TlsError> {
        let peer = self.trust.identify(&joined(end_entity, intermediates), now)?;
        if let Some(verified) = &self.verified {
            verified.set(peer).map_err(|_| TlsError::General("the client sent a second certificate".into()))?;
        }

        Ok(ClientCertVerified::assertion())
    }

    verify_signatures!();
}

/// RPC client: requires a server of the dialled datacenter.
#[derive(Debug)]
struct RpcServerVerifier {
    trust: Arc<RpcTrust>,
}

impl ServerCertVerifier for RpcServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, TlsError> {
        self.trust.verify_server(end_entity, intermediates, server_name, now)?;
        Ok(ServerCertVerified::assertion())
    }

    verify_signatures!();
}

/// Sidecar inbound: requires a service of our trust domain.
#[derive(Debug)]
struct MeshClientVerifier {
    roots: Roots,
    trust_domain: TrustDomain,
}

impl ClientCertVerifier for MeshClientVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, TlsError> {
        self.roots.verify_client(&joined(end_entity, intermediates), now)?;
        match peer_spiffe_id(std::slice::from_ref(end_entity))? {
            SpiffeId::Service { trust_domain, .. }
                if trust_domain == self.trust_domain || self.roots.are_of(&trust_domain) =>
            {
                Ok(ClientCertVerified::assertion())
            }
            other => Err(PeerError::OtherIdentity {
                found: other.to_string(),
                wanted: format!("a service of {}", self.trust_domain),
            }
            .into()),
        }
    }

    verify_signatures!();
}

/// Sidecar outbound: requires exactly the expected service. Other SAN types are ignored.
#[derive(Debug)]
struct MeshServerVerifier {
    roots: Roots,
    expected: SpiffeId,
}

impl ServerCertVerifier for MeshServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, TlsError> {
        self.roots.verify_server(end_entity, intermediates, now)?;
        let found = peer_spiffe_id(std::slice::from_ref(end_entity))?;
        let domain = self.expected.trust_domain();
        let is_of_ours = found.trust_domain() == domain || self.roots.are_of(found.trust_domain());
        // Service names are case-insensitive in the catalog and in ACLs, so compare them that way.
        let in_our_domain = found.clone().in_domain(domain).to_string();
        let is_expected =
            in_our_domain.eq_ignore_ascii_case(&self.expected.to_string()) || Bug::AnyServiceIsMeant.is_injected();
        if is_of_ours && is_expected {
            Ok(ServerCertVerified::assertion())
        } else {
            Err(PeerError::OtherIdentity { found: found.to_string(), wanted: self.expected.to_string() }.into())
        }
    }

    verify_signatures!();
}
