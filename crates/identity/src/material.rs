//! Parsed and validated certificate chains, keys and roots.
//!
//! Invariants
//! - A [`KeyedChain`] has at least one certificate, and its key is the key of the first.
//! - A [`Roots`] is never empty.

use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::SystemTime;

use lictor_runtime::Bug;
use rustls::client::ResolvesClientCert;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{Error as TlsError, RootCertStore};
use rustls_pki_types::pem::PemObject;
use time::OffsetDateTime;
use x509_parser::extensions::ParsedExtension;

use crate::chain_cache::ChainCache;
use crate::pki;
use crate::spiffe::{SpiffeError, SpiffeId, TrustDomain};

/// The most certificates that a chain or a file of roots may hold.
const MAX_CERTIFICATES: usize = 64;

/// An invalid certificate, key or set of roots.
#[derive(Debug, thiserror::Error)]
pub enum MaterialError {
    /// The input exceeds the size or certificate limit.
    #[error("it has more than {} bytes or more than {MAX_CERTIFICATES} certificates", pki::MAX_PEM_BYTES)]
    TooLong,
    /// The PEM contains no certificate.
    #[error("there is no certificate in it; a PEM block `CERTIFICATE` is needed")]
    NoCertificate,
    /// A certificate cannot be parsed.
    #[error("a certificate in it cannot be read: {0}")]
    UnreadableCertificate(String),
    /// The PEM contains no key.
    #[error("there is no private key in it; a PEM block `PRIVATE KEY` is needed")]
    NoKey,
    /// The key is corrupt or of an unsupported type.
    #[error("the private key in it cannot be read: {0}")]
    UnreadableKey(String),
    /// The key belongs to another certificate.
    #[error("the private key does not match the certificate; give the key that the certificate was made with")]
    KeyMismatch,
    /// The certificate has expired.
    #[error("the certificate has expired at {0}; make or fetch a new one")]
    Expired(String),
    /// The certificate is not yet valid.
    #[error("the certificate is not valid until {0}; check this machine's clock")]
    NotYetValid(String),
    /// A credential's certificate needs one identity.
    #[error("the certificate names {0} URIs; exactly one, a SPIFFE id, is needed")]
    UriCount(usize),
    /// The identity is malformed.
    #[error("the certificate has an invalid identity: {0}")]
    Identity(#[from] SpiffeError),
}

/// The one cryptography provider of the process.
pub fn provider() -> Arc<CryptoProvider> {
    static PROVIDER: OnceLock<Arc<CryptoProvider>> = OnceLock::new();
    Arc::clone(PROVIDER.get_or_init(|| Arc::new(rustls::crypto::aws_lc_rs::default_provider())))
}

/// A certificate chain with its private key, ready for handshakes.
#[derive(Clone)]
pub struct KeyedChain {
    certified: Arc<CertifiedKey>,
    not_before: SystemTime,
    not_after: SystemTime,
}

impl fmt::Debug for KeyedChain {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("KeyedChain").field("not_after", &self.not_after).finish_non_exhaustive()
    }
}

impl KeyedChain {
    /// Parses a chain, leaf first, and its key.
    ///
    /// # Errors
    /// Either is missing or unreadable, or they do not belong together.
    pub fn from_pem(chain_pem: &str, key_pem: &str) -> Result<Self, MaterialError> {
        let chain = certificates(chain_pem)?;
        let ((not_before, not_after), public_key) = {
            let first = pki::parse_certificate("own", &chain[0])
                .map_err(|error| MaterialError::UnreadableCertificate(error.to_string()))?;
            (pki::validity_of(&first), first.public_key().raw.to_vec())
        };
        if key_pem.len() > pki::MAX_PEM_BYTES {
            return Err(MaterialError::TooLong);
        }
        let key = PrivateKeyDer::from_pem_slice(key_pem.as_bytes()).map_err(|error| match error {
            rustls_pki_types::pem::Error::NoItemsFound => MaterialError::NoKey,
            other => MaterialError::UnreadableKey(other.to_string()),
        })?;
        let key = provider().key_provider.load_private_key(key).map_err(|_| {
            MaterialError::UnreadableKey("use an RSA key of 2048 to 8192 bits, or an ECDSA or Ed25519 key".into())
        })?;
        // rustls has its own comparison, but that rejects X.509 version 1 certificates.
        if key.public_key().is_some_and(|own| *own != *public_key) {
            return Err(MaterialError::KeyMismatch);
        }
        Ok(Self { certified: Arc::new(CertifiedKey::new(chain, key)), not_before, not_after })
    }

    /// Refuses a certificate that is not valid at `now`.
    ///
    /// # Errors
    /// The certificate is expired or not yet valid.
    pub fn check_validity(&self, now: SystemTime) -> Result<(), MaterialError> {
        if now >= self.not_after && !Bug::ExpiredCertificateUsed.is_injected() {
            return Err(MaterialError::Expired(OffsetDateTime::from(self.not_after).to_string()));
        }
        if now < self.not_before {
            return Err(MaterialError::NotYetValid(OffsetDateTime::from(self.not_before).to_string()));
        }
        Ok(())
    }

    /// Start of validity.
    pub fn not_before(&self) -> SystemTime {
        self.not_before
    }

    /// End of validity.
    pub fn not_after(&self) -> SystemTime {
        self.not_after
    }

    /// The chain's certificates, leaf first.
    pub fn certificates(&self) -> &[CertificateDer<'static>] {
        &self.certified.cert
    }

    /// Presents this chain to servers that request a client certificate.
    pub fn as_client_certificate(&self) -> Arc<dyn ResolvesClientCert> {
        Arc::new(SingleCertAndKey::from(self.certified()))
    }

    /// The chain and its key as rustls takes them.
    pub fn certified(&self) -> Arc<CertifiedKey> {
        Arc::clone(&self.certified)
    }
}

/// A set of trust anchors.
#[derive(Clone, Debug)]
pub struct Roots {
    store: Arc<RootCertStore>,
    clients: Arc<dyn ClientCertVerifier>,
    /// The trust domains in the roots' URI SANs.
    trust_domains: Arc<[TrustDomain]>,
    authorities: Arc<[Authority]>,
    /// Separate, because a certificate may be valid for only one of the two uses.
    verified_clients: Arc<ChainCache>,
    verified_servers: Arc<ChainCache>,
}

/// What a trust anchor omits of its certificate.
#[derive(Debug)]
struct Authority {
    subject: Vec<u8>,
    key_id: Option<Vec<u8>>,
    validity: (SystemTime, SystemTime),
}

impl Authority {
    fn from_certificate(certificate: &CertificateDer<'_>) -> Option<Self> {
        let parsed = pki::parse_certificate("root", certificate).ok()?;
        let key_id = pki::key_id_of(&parsed).map(<[u8]>::to_vec);

        Some(Self { subject: parsed.subject().as_raw().to_vec(), key_id, validity: pki::validity_of(&parsed) })
    }
}

impl Roots {
    /// Reads every certificate of PEM text.
    ///
    /// # Errors
    /// There is none in it, or one is unreadable.
    pub fn from_pem(pem: &str) -> Result<Self, MaterialError> {
        let mut store = RootCertStore::empty();
        let found = certificates(pem)?;
        let trust_domains = found.iter().filter_map(trust_domain_of).collect();
        let authorities = found.iter().filter_map(Authority::from_certificate).collect();
        for certificate in found {
            store.add(certificate).map_err(|error| MaterialError::UnreadableCertificate(error.to_string()))?;
        }
        let store = Arc::new(store);
        // Send no CA hints, so that a client presents its certificate regardless of its issuer.
        let clients = WebPkiClientVerifier::builder_with_provider(Arc::clone(&store), provider())
            .clear_root_hint_subjects()
            .build()
            .map_err(|error| MaterialError::UnreadableCertificate(error.to_string()))?;
        Ok(Self {
            store,
            clients,
            trust_domains,
            authorities,
            verified_clients: Arc::default(),
            verified_servers: Arc::default(),
        })
    }

    /// The start and end of the validity of the root that `chain` names as its issuer. Verifies nothing.
    pub(crate) fn validity_of_issuer(&self, chain: &KeyedChain) -> Option<(SystemTime, SystemTime)> {
        let last = pki::parse_certificate("own", chain.certificates().last()?).ok()?;
        let key_id = last.iter_extensions().find_map(|extension| match extension.parsed_extension() {
            ParsedExtension::AuthorityKeyIdentifier(authority) => authority.key_identifier.as_ref().map(|id| id.0),
            _ => None,
        });

        // A replacement often has the name of the old root, so the key decides where both certificates name one.
        let is_issuer = |root: &&Authority| {
            let has_key = key_id.zip(root.key_id.as_deref()).is_none_or(|(named, actual)| named == actual);
            has_key && root.subject == last.issuer().as_raw()
        };
        self.authorities.iter().filter(is_issuer).map(|root| root.validity).max_by_key(|(_, end)| *end)
    }

    /// Whether any root belongs to `trust_domain`. During a trust domain change there are roots of both domains.
    pub(crate) fn are_of(&self, trust_domain: &TrustDomain) -> bool {
        self.trust_domains.contains(trust_domain)
    }

    pub(crate) fn store(&self) -> Arc<RootCertStore> {
        Arc::clone(&self.store)
    }

    /// A verifier that requires a client certificate under these roots. It does not check names.
    pub(crate) fn clients(&self) -> Arc<dyn ClientCertVerifier> {
        Arc::clone(&self.clients)
    }

    /// Verifies a client's chain against these roots. Does not check names.
    pub(crate) fn verify_client(&self, chain: &[CertificateDer<'_>], now: UnixTime) -> Result<(), TlsError> {
        let (first, rest) = chain.split_first().ok_or(TlsError::NoCertificatesPresented)?;
        self.verified_clients.verify((first, rest), now, || self.clients.verify_client_cert(first, rest, now).map(drop))
    }

    /// Verifies a server's chain against these roots. Does not check names.
    pub(crate) fn verify_server(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), TlsError> {
        self.verified_servers.verify((end_entity, intermediates), now, || {
            rustls::client::verify_server_cert_signed_by_trust_anchor(
                &rustls::server::ParsedCertificate::try_from(end_entity)?,
                &self.store,
                intermediates,
                now,
                provider().signature_verification_algorithms.all,
            )
        })
    }
}

/// The trust domain in a root's URI SAN, if it has one.
pub(crate) fn trust_domain_of(root: &CertificateDer<'_>) -> Option<TrustDomain> {
    let root = pki::parse_certificate("root", root).ok()?;
    pki::uri_names(&root)?.into_iter().find_map(|uri| match uri.parse() {
        Ok(SpiffeId::Authority { trust_domain }) => Some(trust_domain),
        _ => None,
    })
}

/// Every certificate of PEM text; never empty.
pub(crate) fn certificates(pem: &str) -> Result<Vec<CertificateDer<'static>>, MaterialError> {
    if pem.len() > pki::MAX_PEM_BYTES {
        return Err(MaterialError::TooLong);
    }
    let mut found = Vec::new();
    for certificate in CertificateDer::pem_slice_iter(pem.as_bytes()) {
        let certificate = certificate.map_err(|error| MaterialError::UnreadableCertificate(error.to_string()))?;
        if found.len() == MAX_CERTIFICATES {
            return Err(MaterialError::TooLong);
        }
        found.push(certificate);
    }
    if found.is_empty() { Err(MaterialError::NoCertificate) } else { Ok(found) }
}
