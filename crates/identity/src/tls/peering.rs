//! TLS between peered clusters. Internal.
//!
//! Invariants
//! - A peer's roots are never mixed with ours or another peer's, and vouch only for names of its trust domain.
//! - Only these configurations allow TLS 1.2 in the mesh, because Consul's Envoys offer no more by default.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::crypto::{verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::sign::SingleCertAndKey;
use rustls::version::{TLS12, TLS13};
use rustls::{
    ClientConfig, DigitallySignedStruct, DistinguishedName, Error as TlsError, ServerConfig, SignatureScheme,
};

use super::{Tls, forget_sessions, joined, with_tls12_suites};
use crate::credentials::Credential;
use crate::material::{MaterialError, Roots, provider};
use crate::peers::{PeerError, only_uri};
use crate::spiffe::{SpiffeId, TrustDomain};

/// A peer's roots and trust domain.
#[derive(Clone, Debug)]
pub struct PeerTrust {
    roots: Roots,
    trust_domain: TrustDomain,
    tls12_suites: Option<Arc<[String]>>,
}

impl PeerTrust {
    /// Reads roots in PEM. `tls12_suites` is as for [`with_tls12_suites`].
    pub fn new(trust_domain: &str, roots: &[String], tls12_suites: Option<&[String]>) -> Result<Self, MaterialError> {
        Ok(Self {
            roots: Roots::from_pem(&roots.join("\n"))?,
            trust_domain: trust_domain.parse()?,
            tls12_suites: tls12_suites.map(Arc::from),
        })
    }

    /// The identity in `uri`, if it is a service of this peer.
    pub fn service(&self, uri: &str) -> Option<SpiffeId> {
        uri.parse().ok().filter(|id| self.has(id))
    }

    /// Whether `id` is a service of this peer.
    pub fn has(&self, id: &SpiffeId) -> bool {
        matches!(id, SpiffeId::Service { trust_domain, .. } if *trust_domain == self.trust_domain)
    }
}

/// Whether a verified chain is that of a mesh gateway in the datacenter of `own`.
pub fn is_own_gateway(own: &Credential, chain: &[CertificateDer<'_>]) -> bool {
    chain.first().and_then(|first| only_uri(first).ok()).is_some_and(|uri| Some(uri) == own.id().mesh_gateway())
}

#[doc(hidden)]
impl Tls {
    /// Inbound mTLS for the services of `peer`, and for our mesh gateways, which call on their behalf.
    pub fn server_for_peer(&self, own: &Arc<Credential>, peer: &PeerTrust) -> Result<Arc<ServerConfig>, TlsError> {
        let mut config = ServerConfig::builder_with_details(
            with_tls12_suites(self.provider(), peer.tls12_suites.as_deref()),
            self.time(),
        )
        .with_protocol_versions(&[&TLS13, &TLS12])?
        .with_client_cert_verifier(Arc::new(CallerVerifier { own: Arc::clone(own), peer: peer.clone() }))
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(own.chain().certified())));
        forget_sessions(&mut config);
        Ok(Arc::new(config))
    }

    /// Outbound mTLS to one of the `identities` of `peer`.
    pub fn client_for_peer(
        &self,
        own: &Credential,
        peer: PeerTrust,
        identities: &[String],
    ) -> Result<Arc<ClientConfig>, TlsError> {
        let mut config = ClientConfig::builder_with_details(
            with_tls12_suites(self.mesh_provider(), peer.tls12_suites.as_deref()),
            self.time(),
        )
        .with_protocol_versions(&[&TLS13, &TLS12])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(TargetVerifier { peer, identities: identities.to_vec() }))
        .with_client_cert_resolver(own.chain().as_client_certificate());
        config.resumption = Resumption::disabled();
        Ok(Arc::new(config))
    }

    /// For gRPC to a peer's servers. Their certificates have the dialled name under a root in `anchors`, or a public key
    /// in `anchors`. Each anchor is PEM.
    pub fn peering_client(&self, anchors: &[String]) -> Result<Arc<ClientConfig>, TlsError> {
        let anchors = anchors.join("\n");
        let roots = Roots::from_pem(&anchors).map_err(|error| TlsError::General(error.to_string()))?;
        let by_roots = WebPkiServerVerifier::builder_with_provider(roots.store(), provider()).build();
        let verifier = PeerServerVerifier {
            by_roots: by_roots.map_err(|error| TlsError::General(error.to_string()))?,
            keys: SubjectPublicKeyInfoDer::pem_slice_iter(anchors.as_bytes()).flatten().collect(),
        };

        let mut config = ClientConfig::builder_with_details(self.provider(), self.time())
            .with_protocol_versions(&[&TLS13, &TLS12])?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_no_client_auth();
        config.alpn_protocols = vec![b"h2".to_vec()];
        config.resumption = Resumption::disabled();
        Ok(Arc::new(config))
    }
}

/// The signature half of both verifier traits, for both versions of TLS.
macro_rules! verify_both_versions {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            cert: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, TlsError> {
            verify_tls12_signature(message, cert, signed, &provider().signature_verification_algorithms)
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

fn other_identity(found: &str, wanted: String) -> TlsError {
    PeerError::OtherIdentity { found: found.escape_debug().take(256).collect(), wanted }.into()
}

#[derive(Debug)]
struct CallerVerifier {
    own: Arc<Credential>,
    peer: PeerTrust,
}

impl ClientCertVerifier for CallerVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, TlsError> {
        let chain = joined(end_entity, intermediates);
        let uri = only_uri(end_entity)?;
        // The name selects the roots, so a peer cannot sign one of our gateways.
        let roots = match self.peer.service(&uri) {
            Some(_) => &self.peer.roots,
            None if is_own_gateway(&self.own, &chain) => self.own.roots(),
            None => return Err(other_identity(&uri, format!("a service of {}", self.peer.trust_domain))),
        };
        roots.verify_client(&chain, now).map(|()| ClientCertVerified::assertion())
    }

    verify_both_versions!();
}

#[derive(Debug)]
struct TargetVerifier {
    peer: PeerTrust,
    identities: Vec<String>,
}

impl ServerCertVerifier for TargetVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, TlsError> {
        self.peer.roots.verify_server(end_entity, intermediates, now)?;
        let uri = only_uri(end_entity)?;
        if !self.identities.iter().any(|expected| expected.eq_ignore_ascii_case(&uri)) {
            return Err(other_identity(&uri, "the service that the peer has exported".into()));
        }
        Ok(ServerCertVerified::assertion())
    }

    verify_both_versions!();
}

#[derive(Debug)]
struct PeerServerVerifier {
    by_roots: Arc<WebPkiServerVerifier>,
    keys: Vec<SubjectPublicKeyInfoDer<'static>>,
}

impl ServerCertVerifier for PeerServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, TlsError> {
        // The handshake's signature proves that the server has this key, whatever root it has by now.
        if self.keys.contains(&ParsedCertificate::try_from(end_entity)?.subject_public_key_info()) {
            return Ok(ServerCertVerified::assertion());
        }

        self.by_roots.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now)
    }

    verify_both_versions!();
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use lictor_runtime::SeededRng;

    use super::*;
    use crate::material::certificates;
    use crate::mesh_ca::LEAF_LIFETIME;
    use crate::peers::unix_time;
    use crate::{MeshCa, SigningRequest};

    #[test]
    fn dialer_accepts_an_unknown_root_only_with_the_key_that_it_knows() {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000);
        let rng = SeededRng::new(1);
        let [known, unknown] =
            [(); 2].map(|()| MeshCa::create("peer.consul".parse().unwrap(), "dc1", now, &rng).unwrap());
        let [seal, other_seal] = [(); 2].map(|()| crate::SealKey::generate(&rng).unwrap());
        let key = seal.peering_public_key().unwrap();
        let roots = Roots::from_pem(known.root_pem()).unwrap().store();
        let verifier = PeerServerVerifier {
            by_roots: WebPkiServerVerifier::builder_with_provider(roots, provider()).build().unwrap(),
            keys: vec![SubjectPublicKeyInfoDer::from_pem_slice(key.as_bytes()).unwrap()],
        };

        let accepts = |ca: &MeshCa, seal| {
            let (leaf, _) = ca.issue_for_peering("dc1".parse().unwrap(), "server.test", seal, now, &rng).unwrap();
            let chain = certificates(&leaf.chain_pem).unwrap();
            let name = "server.test".try_into().unwrap();
            verifier.verify_server_cert(&chain[0], &chain[1..], &name, &[], unix_time(now)).is_ok()
        };

        assert!(accepts(&known, &other_seal) && accepts(&unknown, &seal));
        assert!(!accepts(&unknown, &other_seal));
    }

    #[test]
    fn peers_roots_vouch_only_for_its_own_services() {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000);
        let rng = SeededRng::new(1);
        let [ours, theirs, forged, stranger] = ["own.consul", "peer.consul", "own.consul", "peer.consul"]
            .map(|domain| MeshCa::create(domain.parse().unwrap(), "dc1", now, &rng).unwrap());
        let sign = |ca: &MeshCa, is_gateway: bool| {
            let id = SpiffeId::service(ca.trust_domain(), "dc1", "web").unwrap();
            let request = SigningRequest::create(&id).unwrap();
            let sign = if is_gateway { MeshCa::sign_mesh_gateway } else { MeshCa::sign_leaf };
            (sign(ca, &request.csr_pem, &id, LEAF_LIFETIME, now, &rng).unwrap().chain_pem, request.key_pem)
        };
        let (chain, key) = sign(&ours, false);
        let own = Arc::new(Credential::from_pem(&chain, &key, ours.root_pem(), now).unwrap());
        // The peer's bundle also has a root that names our trust domain.
        let peer = PeerTrust::new("peer.consul", &[theirs.root_pem().into(), forged.root_pem().into()], None).unwrap();
        let verifier = CallerVerifier { own, peer };
        let accepts = |ca, is_gateway| {
            let chain = certificates(&sign(ca, is_gateway).0).unwrap();
            verifier.verify_client_cert(&chain[0], &chain[1..], unix_time(now)).is_ok()
        };
        assert_eq!([&ours, &theirs, &forged, &stranger].map(|ca| accepts(ca, false)), [false, true, false, false]);
        assert_eq!([&ours, &theirs, &forged, &stranger].map(|ca| accepts(ca, true)), [true, false, false, false]);
    }
}
