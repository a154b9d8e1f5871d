//! Authenticates and classifies peers by their certificates.
//!
//! Invariants
//! - A server needs a chain to the server CA *and* the exact name `server.<datacenter>.<domain>` (no wildcard). A
//!   server of another datacenter may use RPC, but never Raft.
//! - A chain to the mesh CA identifies a client agent or a workload, never a server, whatever its names.
//! - A mesh certificate without exactly one URI SAN is rejected.

use std::sync::Arc;
use std::time::SystemTime;

use arc_swap::{ArcSwap, ArcSwapOption};
use lictor_runtime::PeerIdentity;
use lictor_runtime::transport::{ALPN_LOGIN, ALPN_RAFT, ALPN_RPC};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{CertificateError, Error as TlsError, OtherError};
use x509_parser::extensions::GeneralName;

use crate::gateway_path::{ALPN_GOSSIP, without_id};
use crate::material::{KeyedChain, MaterialError, Roots};
use crate::pki;
use crate::server_ca::server_name;
use crate::spiffe::{SpiffeError, SpiffeId, TrustDomain};

/// Why a peer is refused.
#[derive(Debug, Clone, thiserror::Error)]
pub enum PeerError {
    /// The protocol requires a client certificate.
    #[error("{protocol} requires a client certificate; log in to obtain one")]
    NoCertificate {
        /// The protocol chosen.
        protocol: String,
    },
    /// The peer negotiated an unsupported ALPN protocol, or none.
    #[error("unsupported ALPN protocol {0:?}: expected raft/1, h2 or login/1")]
    Protocol(String),
    /// The peer's role may not use the protocol.
    #[error("{peer} may not use {protocol}: it is restricted to the servers of this datacenter")]
    Role {
        /// The peer's identity.
        peer: String,
        /// The negotiated protocol.
        protocol: String,
    },
    /// The chain does not end at a trusted root, or is not valid now.
    #[error("the peer's certificate is not trusted: {0}")]
    Untrusted(TlsError),
    /// The certificate cannot be parsed.
    #[error("the peer's certificate cannot be read")]
    Unreadable,
    /// The certificate is from the server CA but lacks the server name.
    #[error("the peer's certificate lacks the server name {0}")]
    NotAServer(String),
    /// None or several identities.
    #[error("the peer's certificate names {0} URIs; exactly one, a SPIFFE id, is needed")]
    UriCount(usize),
    /// The identity is malformed.
    #[error("the peer has an invalid identity: {0}")]
    Identity(#[from] SpiffeError),
    /// The identity has the wrong trust domain, datacenter or kind.
    #[error("unexpected peer identity {found}: expected {wanted}")]
    OtherIdentity {
        /// The peer's identity.
        found: String,
        /// The expected identity.
        wanted: String,
    },
}

impl From<PeerError> for TlsError {
    fn from(error: PeerError) -> Self {
        match error {
            PeerError::Untrusted(error) => error,
            other => Self::InvalidCertificate(CertificateError::Other(OtherError(Arc::new(other)))),
        }
    }
}

/// The one SPIFFE id in a certificate whose chain has been verified.
///
/// # Errors
/// The certificate is unreadable, or names not exactly one URI, or that is no SPIFFE id.
pub fn peer_spiffe_id(chain: &[CertificateDer<'_>]) -> Result<SpiffeId, PeerError> {
    Ok(only_uri(chain.first().ok_or(PeerError::UriCount(0))?)?.parse()?)
}

pub(crate) fn only_uri(first: &CertificateDer<'_>) -> Result<String, PeerError> {
    let certificate = pki::parse_certificate("peer", first).map_err(|_| PeerError::Unreadable)?;
    let uris = pki::uri_names(&certificate).ok_or(PeerError::Unreadable)?;
    let [uri] = uris.as_slice() else { return Err(PeerError::UriCount(uris.len())) };
    Ok((*uri).to_owned())
}

/// The expiry of the peer's leaf certificate.
pub(crate) fn valid_until(chain: &[CertificateDer<'_>]) -> Result<SystemTime, PeerError> {
    let first = chain.first().ok_or(PeerError::Unreadable)?;
    let certificate = pki::parse_certificate("peer", first).map_err(|_| PeerError::Unreadable)?;
    Ok(pki::validity_of(&certificate).1)
}

/// When the first of the certificates in `chain` expires, if all are readable.
#[doc(hidden)]
pub fn earliest_expiry(chain: &[CertificateDer<'_>]) -> Option<SystemTime> {
    // `None` is the least.
    chain.chunks(1).map(|certificate| valid_until(certificate).ok()).min()?
}

/// The expiry of the first certificate of a chain, if it is readable.
#[doc(hidden)]
pub fn expiry_of(chain_pem: &str) -> Option<SystemTime> {
    valid_until(&crate::material::certificates(chain_pem).ok()?).ok()
}

/// Whether a certificate has exactly this DNS SAN, ignoring case. Wildcards do not match.
pub(crate) fn has_dns_name(certificate: &CertificateDer<'_>, wanted: &str) -> Result<bool, PeerError> {
    find_dns_name(certificate, |name| name.eq_ignore_ascii_case(wanted).then_some(())).map(|found| found.is_some())
}

/// Applies `of` to each DNS SAN and returns the first `Some`.
fn find_dns_name<T>(certificate: &CertificateDer<'_>, of: impl Fn(&str) -> Option<T>) -> Result<Option<T>, PeerError> {
    let certificate = pki::parse_certificate("peer", certificate).map_err(|_| PeerError::Unreadable)?;
    let names = certificate.subject_alternative_name().map_err(|_| PeerError::Unreadable)?;
    Ok(names.and_then(|names| {
        names.value.general_names.iter().find_map(|name| match name {
            GeneralName::DNSName(name) => of(name),
            _ => None,
        })
    }))
}

/// The mesh roots from replicated state.
#[derive(Debug)]
struct MeshTrust {
    trust_domain: TrustDomain,
    roots: Roots,
}

/// Trust anchors of the RPC listener. They can be replaced at runtime, and each handshake reads the current ones.
#[derive(Debug)]
pub struct RpcTrust {
    server_roots: ArcSwap<Roots>,
    mesh: ArcSwapOption<MeshTrust>,
    datacenter: String,
    domain: String,
    role: String,
    name: ServerName<'static>,
}

impl RpcTrust {
    /// Trusts only the server CA. Mesh certificates are rejected until [`RpcTrust::set_mesh_roots`] is called.
    ///
    /// # Errors
    /// There is no readable certificate in the text, or datacenter and domain do not make a DNS name.
    pub fn new(server_roots: Roots, datacenter: &str, domain: &str) -> Result<Self, SpiffeError> {
        let role = server_name(datacenter, domain);
        let name = ServerName::try_from(role.clone()).map_err(|_| SpiffeError::Segment(role.clone()))?;
        Ok(Self {
            server_roots: ArcSwap::from_pointee(server_roots),
            mesh: ArcSwapOption::empty(),
            datacenter: datacenter.to_owned(),
            domain: domain.to_owned(),
            role,
            name,
        })
    }

    /// Replaces the server CA, when its file has changed.
    pub fn set_server_roots(&self, roots: Roots) {
        self.server_roots.store(Arc::new(roots));
    }

    /// The start and end of the validity of the server CA that has issued `chain`.
    #[doc(hidden)]
    pub fn validity_of_server_ca(&self, chain: &KeyedChain) -> Option<(SystemTime, SystemTime)> {
        self.server_roots.load().validity_of_issuer(chain)
    }

    /// Replaces the mesh's roots: the PEM texts of every root that is still to be trusted.
    ///
    /// # Errors
    /// The text holds no readable certificate.
    pub fn set_mesh_roots(&self, trust_domain: TrustDomain, roots_pem: &str) -> Result<(), MaterialError> {
        let roots = Roots::from_pem(roots_pem)?;
        self.mesh.store(Some(Arc::new(MeshTrust { trust_domain, roots })));
        Ok(())
    }

    pub(crate) fn has_mesh_roots(&self) -> bool {
        self.mesh.load().is_some()
    }

    /// The name `server.<datacenter>.<domain>` that servers are dialled by.
    pub fn server_name(&self) -> &ServerName<'static> {
        &self.name
    }

    /// The server name of another datacenter; `None` if it is not a valid DNS name.
    pub fn server_name_in(&self, datacenter: &str) -> Option<ServerName<'static>> {
        ServerName::try_from(server_name(datacenter, &self.domain)).ok()
    }

    /// Fully verifies `chain` and returns the peer's identity.
    ///
    /// # Errors
    /// The chain is untrusted, or its identity is not accepted on the RPC port.
    pub fn identify(&self, chain: &[CertificateDer<'_>], now: UnixTime) -> Result<PeerIdentity, PeerError> {
        let Some(first) = chain.first() else { return Err(PeerError::UriCount(0)) };
        let as_server = self.server_roots.load().verify_client(chain, now);
        let Err(not_a_server) = as_server else {
            return self.identify_server(first);
        };
        let Some(mesh) = self.mesh.load_full() else { return Err(PeerError::Untrusted(not_a_server)) };
        if let Err(not_of_the_mesh) = mesh.roots.verify_client(chain, now) {
            let stranger = TlsError::InvalidCertificate(CertificateError::UnknownIssuer);
            return Err(PeerError::Untrusted(if not_a_server == stranger { not_of_the_mesh } else { not_a_server }));
        }
        self.identify_member(&mesh, peer_spiffe_id(chain)?)
    }

    /// Identifies a server's datacenter from the name in its server CA certificate.
    fn identify_server(&self, certificate: &CertificateDer<'_>) -> Result<PeerIdentity, PeerError> {
        if has_dns_name(certificate, &self.role)? {
            return Ok(PeerIdentity::Server);
        }
        let remote_server = |name: &str| {
            let datacenter = name.strip_prefix("server.")?.split('.').next()?.to_ascii_lowercase();
            let is_exact =
                !datacenter.contains('*') && server_name(&datacenter, &self.domain).eq_ignore_ascii_case(name);
            is_exact.then_some(PeerIdentity::ServerElsewhere { datacenter })
        };
        find_dns_name(certificate, remote_server)?.ok_or_else(|| PeerError::NotAServer(self.role.clone()))
    }

    fn identify_member(&self, mesh: &MeshTrust, id: SpiffeId) -> Result<PeerIdentity, PeerError> {
        let ours = *id.trust_domain() == mesh.trust_domain || mesh.roots.are_of(id.trust_domain());
        match &id {
            SpiffeId::Client { datacenter, node, .. } if ours && datacenter.as_str() == self.datacenter => {
                Ok(PeerIdentity::Client { node: node.to_string() })
            }
            SpiffeId::Service { datacenter, service, .. } if ours && datacenter.as_str() == self.datacenter => {
                Ok(PeerIdentity::Workload { service: service.to_string() })
            }
            _ => Err(PeerError::OtherIdentity {
                found: id.to_string(),
                wanted: format!("a client or a service of {} in {}", mesh.trust_domain, self.datacenter),
            }),
        }
    }

    /// Authenticates a peer of the RPC listener and authorizes its ALPN protocol.
    ///
    /// # Errors
    /// A required certificate is missing, the peer is untrusted, or its role may not use the protocol.
    pub fn classify(
        &self,
        chain: Option<&[CertificateDer<'_>]>,
        protocol: Option<&[u8]>,
        now: SystemTime,
    ) -> Result<PeerIdentity, PeerError> {
        let chain = chain.filter(|chain| !chain.is_empty());

        authorize_protocol(protocol, || chain.map(|chain| self.identify(chain, unix_time(now))).transpose())
    }

    /// Verifies a server that was dialled by `name`: its chain and that name.
    pub(crate) fn verify_server(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), TlsError> {
        self.server_roots.load().verify_server(end_entity, intermediates, now)?;
        let name = name.to_str();
        let role = without_id(&name).unwrap_or(&name);
        if has_dns_name(end_entity, role)? { Ok(()) } else { Err(PeerError::NotAServer(role.to_owned()).into()) }
    }
}

/// Decides who a peer is on the ALPN `protocol`. `identify` returns `None` for a peer without a certificate.
pub(crate) fn authorize_protocol(
    protocol: Option<&[u8]>,
    identify: impl FnOnce() -> Result<Option<PeerIdentity>, PeerError>,
) -> Result<PeerIdentity, PeerError> {
    let protocol = String::from_utf8_lossy(protocol.unwrap_or_default()).into_owned();
    if protocol == ALPN_LOGIN {
        // Login authenticates only by the credential in its message. A certificate must grant nothing extra.
        return Ok(PeerIdentity::Anonymous);
    }
    if protocol != ALPN_RAFT && protocol != ALPN_RPC && protocol != ALPN_GOSSIP {
        return Err(PeerError::Protocol(protocol));
    }

    let Some(peer) = identify()? else { return Err(PeerError::NoCertificate { protocol }) };

    let is_allowed = match protocol.as_str() {
        ALPN_RAFT => peer == PeerIdentity::Server,
        ALPN_GOSSIP => matches!(peer, PeerIdentity::Server | PeerIdentity::ServerElsewhere { .. }),
        _ => true,
    };
    if !is_allowed {
        return Err(PeerError::Role { peer: describe(&peer), protocol });
    }

    Ok(peer)
}

pub(crate) fn unix_time(now: SystemTime) -> UnixTime {
    UnixTime::since_unix_epoch(now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default())
}

/// Names a peer in an error.
fn describe(peer: &PeerIdentity) -> String {
    match peer {
        PeerIdentity::Server => "a server".to_owned(),
        PeerIdentity::ServerElsewhere { datacenter } => format!("a server of datacenter {datacenter}"),
        PeerIdentity::Client { node } => format!("client agent {node}"),
        PeerIdentity::Workload { service } => format!("service {service}"),
        PeerIdentity::Anonymous => "an unauthenticated peer".to_owned(),
    }
}
