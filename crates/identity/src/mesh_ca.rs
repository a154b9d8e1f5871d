//! The mesh CA: a root that signs an intermediate, and the intermediate that signs clients, sidecars and workloads.
//!
//! The first leader creates it, and it lives in replicated state. The caller encrypts the keys before storing them.
//! The intermediate rotates under the same root. The root rotates to a cross-signed successor, either generated here
//! or supplied by the operator ([`RootPair`]).
//!
//! Federated datacenters share one root. One of them holds its key and signs the others' intermediates, whose keys
//! never leave their datacenter.
//!
//! Invariants
//! - An intermediate has path length 0 and only its trust domain's URI SAN, whatever its CSR requested.
//! - An intermediate never outlives the root. `leaf` has the rules for leaves.

mod custom_root;
mod issued;
mod issuer_chain;
mod leaf;
mod peering;

use std::fmt;
use std::time::{Duration, SystemTime};

use lictor_runtime::Rng;
use rcgen::{CertificateParams, KeyPair, PublicKeyData, SanType, SerialNumber, SignatureAlgorithm};
use zeroize::Zeroizing;

use crate::ca_error::CaError;
use crate::csr::{self, RequestError};
use crate::pki::{self, SigningPair};
use crate::spiffe::{SpiffeId, TrustDomain};

pub use custom_root::RootPair;
#[doc(hidden)]
pub use issued::{is_same_anchor, issuance_of};

/// Default root lifetime (Consul's `RootCertTTL`).
const ROOT_LIFETIME: Duration = Duration::from_secs(87_600 * 60 * 60);
/// Default intermediate lifetime (Consul's `IntermediateCertTTL`).
pub const INTERMEDIATE_LIFETIME: Duration = Duration::from_secs(8_760 * 60 * 60);
/// The line that ends a certificate in PEM text.
pub const CERTIFICATE_END: &str = "-----END CERTIFICATE-----";
/// Default leaf lifetime (Consul's `LeafCertTTL`).
pub const LEAF_LIFETIME: Duration = Duration::from_secs(72 * 60 * 60);
/// Minimum leaf lifetime.
pub const MIN_LEAF_LIFETIME: Duration = Duration::from_secs(60);

/// Bytes of a serial number: 126 random bits, so two are never the same.
const SERIAL_BYTES: usize = 16;

/// Key size and lifetimes of a new CA.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CaShape {
    /// EC key size: 256, 384 or 521.
    pub key_bits: u32,
    /// How long the CA's root is valid.
    pub root_lifetime: Duration,
    /// Intermediate lifetime, capped at the root's expiry.
    pub intermediate_lifetime: Duration,
}

impl Default for CaShape {
    fn default() -> Self {
        Self { key_bits: 256, root_lifetime: ROOT_LIFETIME, intermediate_lifetime: INTERMEDIATE_LIFETIME }
    }
}

/// Why the mesh CA does not sign.
#[derive(Debug, thiserror::Error)]
pub enum SignError {
    /// The CSR is rejected.
    #[error(transparent)]
    Request(#[from] RequestError),
    /// The CA cannot sign.
    #[error(transparent)]
    Authority(#[from] CaError),
    /// This CA does not sign the requested identity.
    #[error("the mesh authority signs services and clients of {trust_domain} only, not {id}")]
    NotOurs {
        /// The CA's trust domain.
        trust_domain: String,
        /// The requested identity.
        id: String,
    },
}

/// The parts of a [`MeshCa`] as they are stored. The keys are secrets: seal them.
#[derive(Clone)]
pub struct MeshCaParts {
    /// The trust domain's text.
    pub trust_domain: String,
    /// The root's certificate: public.
    pub root_certificate_pem: String,
    /// The root's key; empty where another datacenter has it.
    pub root_key_pem: Zeroizing<String>,
    /// The intermediate's certificate and, after a root rotation, the cross-signed root. Public.
    pub intermediate_certificate_pem: String,
    /// The intermediate's key.
    pub intermediate_key_pem: Zeroizing<String>,
}

impl fmt::Debug for MeshCaParts {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("MeshAuthorityParts").field("trust_domain", &self.trust_domain).finish_non_exhaustive()
    }
}

/// A signed leaf.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeafChain {
    /// The leaf alone.
    pub leaf_pem: String,
    /// The chain to present in TLS: the leaf, the intermediate and any cross-signed root.
    pub chain_pem: String,
    /// The serial number, as Consul writes it: hexadecimal with colons.
    pub serial: String,
    /// Start of validity.
    pub valid_after: SystemTime,
    /// End of validity.
    pub valid_before: SystemTime,
    /// The identity in the leaf.
    pub uri: String,
}

/// The mesh's trust anchor.
enum Root {
    /// The root certificate with its key.
    Own(Box<SigningPair>),
    /// Only the certificate; another datacenter holds the key.
    Elsewhere(String),
}

/// The mesh CA with its keys.
pub struct MeshCa {
    trust_domain: TrustDomain,
    root: Root,
    intermediate: SigningPair,
}

impl fmt::Debug for MeshCa {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("MeshAuthority").field("trust_domain", &self.trust_domain).finish_non_exhaustive()
    }
}

impl MeshCa {
    /// Makes a new root and an intermediate of `datacenter` under it, valid from `now`.
    ///
    /// # Errors
    /// Key generation or signing failed.
    pub fn create(
        trust_domain: TrustDomain,
        datacenter: &str,
        now: SystemTime,
        rng: &dyn Rng,
    ) -> Result<Self, CaError> {
        Self::create_as(CaShape::default(), trust_domain, datacenter, now, rng)
    }

    /// Like [`MeshCa::create`], with custom key size and lifetimes.
    ///
    /// # Errors
    /// The key size is unsupported, or key generation or signing failed.
    pub fn create_as(
        shape: CaShape,
        trust_domain: TrustDomain,
        datacenter: &str,
        now: SystemTime,
        rng: &dyn Rng,
    ) -> Result<Self, CaError> {
        Maker { shape, trust_domain: &trust_domain, datacenter, now, rng }.ca(None)
    }

    /// Rotates the intermediate under the same root. Existing leaves stay valid.
    ///
    /// # Errors
    /// Key generation or signing failed, the root is not valid at `now`, or another datacenter holds its key.
    pub fn with_new_intermediate(
        &self,
        shape: CaShape,
        datacenter: &str,
        now: SystemTime,
        rng: &dyn Rng,
    ) -> Result<Self, CaError> {
        let maker = Maker { shape, trust_domain: &self.trust_domain, datacenter, now, rng };
        let root = self.own_root()?;
        let root = SigningPair::from_pem("mesh root", &root.certificate_pem, &root.key_pem)?;
        let intermediate = maker.intermediate(&root, "")?;
        Ok(Self { trust_domain: self.trust_domain.clone(), root: Root::Own(Box::new(root)), intermediate })
    }

    /// Signs another datacenter's intermediate CSR. The result includes our cross-signed root, if any.
    ///
    /// # Errors
    /// The CSR is invalid or not for this mesh's CA, the root is not valid at `now`, or another datacenter holds its
    /// key.
    pub fn sign_intermediate(
        &self,
        shape: CaShape,
        csr_pem: &str,
        datacenter: &str,
        now: SystemTime,
        rng: &dyn Rng,
    ) -> Result<String, SignError> {
        let ca = SpiffeId::Authority { trust_domain: self.trust_domain.clone() };
        let key = csr::verified_key(csr_pem, &ca)?;
        let maker = Maker { shape, trust_domain: &self.trust_domain, datacenter, now, rng };
        let pem = maker.signed_intermediate(self.own_root()?, &key)?;

        // Under an outside issuer, the other datacenter needs our complete chain to reach the trust anchor.
        if self.is_issued() {
            return Ok(format!("{pem}{}", self.intermediate.certificate_pem));
        }

        let ours = self.intermediate.certificate_pem.split_once(CERTIFICATE_END);
        let cross_signed = ours.map_or("", |(_, rest)| rest.trim_start());
        Ok(format!("{pem}{cross_signed}"))
    }

    /// Rotates the root and the intermediate. Leaf chains include the new root cross-signed by the current one, so
    /// peers that trust either root verify them. There is no cross-signing if another datacenter holds the current
    /// key.
    ///
    /// # Errors
    /// The key size is unsupported, or key generation or signing failed.
    pub fn with_new_root(
        &self,
        shape: CaShape,
        datacenter: &str,
        now: SystemTime,
        rng: &dyn Rng,
    ) -> Result<Self, CaError> {
        let maker = Maker { shape, trust_domain: &self.trust_domain, datacenter, now, rng };
        maker.ca(self.own_root().ok())
    }

    /// Loads a stored CA.
    ///
    /// # Errors
    /// A certificate or key is unreadable, or they do not belong together.
    pub fn from_parts(parts: &MeshCaParts) -> Result<Self, CaError> {
        let trust_domain = parts.trust_domain.parse().map_err(|_| CaError::InvalidName {
            name: parts.trust_domain.clone(),
            reason: "it is not a trust domain",
        })?;

        let root = match parts.root_key_pem.as_str() {
            "" => Root::Elsewhere(parts.root_certificate_pem.clone()),
            key_pem => Root::Own(Box::new(SigningPair::from_pem("mesh root", &parts.root_certificate_pem, key_pem)?)),
        };
        let intermediate = SigningPair::from_pem(
            "mesh intermediate",
            &parts.intermediate_certificate_pem,
            &parts.intermediate_key_pem,
        )?;

        Ok(Self { trust_domain, root, intermediate })
    }

    /// Everything that must be stored to read it back.
    pub fn to_parts(&self) -> MeshCaParts {
        MeshCaParts {
            trust_domain: self.trust_domain.to_string(),
            root_certificate_pem: self.root_pem().to_owned(),
            root_key_pem: self.own_root().map(|root| root.key_pem.clone()).unwrap_or_default(),
            intermediate_certificate_pem: self.intermediate.certificate_pem.clone(),
            intermediate_key_pem: self.intermediate.key_pem.clone(),
        }
    }

    /// The CA's trust domain.
    pub fn trust_domain(&self) -> &TrustDomain {
        &self.trust_domain
    }

    /// The root's certificate, which everyone in the mesh trusts.
    pub fn root_pem(&self) -> &str {
        match &self.root {
            Root::Own(root) => &root.certificate_pem,
            Root::Elsewhere(certificate_pem) => certificate_pem,
        }
    }

    fn own_root(&self) -> Result<&SigningPair, CaError> {
        match &self.root {
            Root::Own(root) => Ok(root),
            Root::Elsewhere(_) => Err(CaError::RootElsewhere),
        }
    }

    /// The intermediate's certificate, followed by the cross-signed root, if any.
    pub fn intermediate_pem(&self) -> &str {
        &self.intermediate.certificate_pem
    }
}

/// Inputs for generating the CA certificates of one trust domain.
struct Maker<'a> {
    shape: CaShape,
    trust_domain: &'a TrustDomain,
    datacenter: &'a str,
    now: SystemTime,
    rng: &'a dyn Rng,
}

impl Maker<'_> {
    /// Generates a root and an intermediate. `before` cross-signs the root if it is still valid.
    fn ca(&self, before: Option<&SigningPair>) -> Result<MeshCa, CaError> {
        let key = KeyPair::generate_for(algorithm(self.shape.key_bits)?)?;
        // Path length 2: the intermediate, and eventually a cross-signed successor root.
        let mut params = self.params("pri", 2)?;
        pki::set_validity(&mut params, self.now, self.shape.root_lifetime, None);
        let root = SigningPair::from_pem("mesh root", &params.self_signed(&key)?.pem(), &pki::key_to_pem(&key))?;
        self.under(root, params, before)
    }

    /// Generates an intermediate under `root`. If `before` is still valid, it cross-signs `root` using `params`.
    fn under(
        &self,
        root: SigningPair,
        params: CertificateParams,
        before: Option<&SigningPair>,
    ) -> Result<MeshCa, CaError> {
        let cross_signed = self.cross_signed(&root, params, before)?;
        let intermediate = self.intermediate(&root, &cross_signed)?;
        Ok(MeshCa { trust_domain: self.trust_domain.clone(), root: Root::Own(Box::new(root)), intermediate })
    }

    /// `root` as signed by `before`, or nothing unless that is valid.
    fn cross_signed(
        &self,
        root: &SigningPair,
        mut params: CertificateParams,
        before: Option<&SigningPair>,
    ) -> Result<String, CaError> {
        let Some(before) = before else { return Ok(String::new()) };
        // No peer trusts an expired root, so its signature would help none.
        let Ok(issuer) = before.issuer_at(self.now) else { return Ok(String::new()) };

        params.serial_number = Some(new_serial(self.rng));
        let end = root.not_after.min(before.not_after);
        pki::set_validity(&mut params, self.now, self.shape.root_lifetime, Some(end));

        Ok(params.signed_by(root.issuer_at(self.now)?.key(), issuer)?.pem())
    }

    /// Generates an intermediate under `root` and appends the cross-signed certificate `cross_signed`.
    fn intermediate(&self, root: &SigningPair, cross_signed: &str) -> Result<SigningPair, CaError> {
        let key = KeyPair::generate_for(algorithm(self.shape.key_bits)?)?;
        let pem = self.signed_intermediate(root, &key)?;
        SigningPair::from_pem("mesh intermediate", &format!("{pem}{cross_signed}"), &pki::key_to_pem(&key))
    }

    /// The certificate of an intermediate with this key.
    fn signed_intermediate(&self, root: &SigningPair, key: &impl PublicKeyData) -> Result<String, CaError> {
        let datacenter: String = self.datacenter.chars().take(16).collect();
        let mut params = self.params(&datacenter, 0)?;
        pki::set_validity(&mut params, self.now, self.shape.intermediate_lifetime, Some(root.not_after));
        Ok(params.signed_by(key, root.issuer_at(self.now)?)?.pem())
    }

    fn params(&self, kind: &str, path_length: u8) -> Result<CertificateParams, CaError> {
        let mut tag = [0; 4];
        self.rng.fill(&mut tag);
        let name = format!("{kind}-{}.consul.ca.{}.consul", pki::hex(&tag), self.trust_domain.short());

        let mut params = pki::ca_params(&name, path_length);
        let identity = SpiffeId::Authority { trust_domain: self.trust_domain.clone() }.to_string();
        params.subject_alt_names = vec![SanType::URI(identity.try_into()?)];
        params.serial_number = Some(new_serial(self.rng));

        Ok(params)
    }
}

/// The ECDSA algorithm for a key size.
fn algorithm(key_bits: u32) -> Result<&'static SignatureAlgorithm, CaError> {
    match key_bits {
        256 => Ok(&rcgen::PKCS_ECDSA_P256_SHA256),
        384 => Ok(&rcgen::PKCS_ECDSA_P384_SHA384),
        521 => Ok(&rcgen::PKCS_ECDSA_P521_SHA512),
        other => Err(CaError::KeyBits(other)),
    }
}

/// A random serial number: positive, never with a leading zero byte, so that its bytes and its encoding agree.
fn new_serial(rng: &dyn Rng) -> SerialNumber {
    let mut bytes = [0; SERIAL_BYTES];
    rng.fill(&mut bytes);
    bytes[0] = (bytes[0] & 0x3f) | 0x40;
    SerialNumber::from_slice(&bytes)
}

#[cfg(test)]
mod tests {
    use lictor_runtime::SystemRng;

    use super::leaf::MAX_LEAF_LIFETIME;
    use super::*;
    use crate::csr::SigningRequest;

    fn now() -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(1_900_000_000)
    }

    fn domain() -> TrustDomain {
        "11111111-2222-3333-4444-555555555555.consul".parse().unwrap()
    }

    fn ca() -> MeshCa {
        MeshCa::create(domain(), "dc1", now(), &SystemRng).unwrap()
    }

    fn sign(ca: &MeshCa, id: &SpiffeId, at: SystemTime) -> Result<LeafChain, SignError> {
        let request = SigningRequest::create(id).unwrap();
        ca.sign_leaf(&request.csr_pem, id, LEAF_LIFETIME, at, &SystemRng)
    }

    #[test]
    fn leaf_has_one_uri_and_is_not_a_ca() {
        let id = SpiffeId::service(&domain(), "dc1", "web").unwrap();
        let leaf = sign(&ca(), &id, now()).unwrap();
        let der = pki::certificate_from_pem("leaf", &leaf.leaf_pem).unwrap();
        let certificate = pki::parse_certificate("leaf", &der).unwrap();
        assert_eq!(pki::uri_names(&certificate).unwrap(), [id.to_string()]);
        assert_eq!(certificate.subject_alternative_name().unwrap().unwrap().value.general_names.len(), 1);
        assert!(!certificate.is_ca());
        assert_eq!(pki::validity_of(&certificate), (leaf.valid_after, leaf.valid_before));
        assert_eq!(leaf.valid_before, now() + LEAF_LIFETIME);
        assert_eq!(certificate.raw_serial_as_string(), leaf.serial);
        assert_eq!(leaf.chain_pem.matches("BEGIN CERTIFICATE").count(), 2);
    }

    #[test]
    fn csr_names_and_ca_flag_are_not_copied_to_leaf() {
        let id = SpiffeId::service(&domain(), "dc1", "web").unwrap();
        let mut params = pki::ca_params("server.dc1.consul", 3);
        params.use_authority_key_identifier_extension = false;
        params.subject_alt_names = vec![
            SanType::DnsName("server.dc1.consul".try_into().unwrap()),
            SanType::URI(id.to_string().try_into().unwrap()),
        ];
        let csr = params.serialize_request(&pki::new_key().unwrap()).unwrap().pem().unwrap();
        let leaf = ca().sign_leaf(&csr, &id, LEAF_LIFETIME, now(), &SystemRng).unwrap();
        let der = pki::certificate_from_pem("leaf", &leaf.leaf_pem).unwrap();
        let certificate = pki::parse_certificate("leaf", &der).unwrap();
        assert!(!certificate.is_ca());
        assert_eq!(certificate.subject_alternative_name().unwrap().unwrap().value.general_names.len(), 1);
        assert!(!certificate.subject().to_string().contains("server.dc1"));
    }

    #[test]
    fn hosts_become_dns_names_unless_they_belong_to_the_trust_domain() {
        let id = SpiffeId::service(&domain(), "dc1", "edge").unwrap();
        let (csr, domain) = (SigningRequest::create(&id).unwrap().csr_pem, domain().to_string());
        let allowed = ["shop.example.com", "*.ingress.consul"].map(String::from);
        let of_mesh = ["", "*.", "web.default.dc1.internal."].map(|prefix| format!("{prefix}{domain}").to_uppercase());
        let others = ["*.consul".to_owned(), format!("{domain}."), "*".into(), "a b".into(), "10.0.0.1".into()];
        let hosts = [&of_mesh[..], &allowed[..], &others[..]].concat();
        let leaf = ca().sign_leaf_for_hosts(&csr, &id, &hosts, LEAF_LIFETIME, now(), &SystemRng).unwrap();
        let der = pki::certificate_from_pem("leaf", &leaf.leaf_pem).unwrap();
        let certificate = pki::parse_certificate("leaf", &der).unwrap();
        let names = &certificate.subject_alternative_name().unwrap().unwrap().value.general_names;
        let expected = allowed.each_ref().map(|host| x509_parser::extensions::GeneralName::DNSName(host));
        assert_eq!(names[1..], expected);
    }

    #[test]
    fn leaf_never_outlives_issuer_and_expired_issuer_cannot_sign() {
        let ca = ca();
        let id = SpiffeId::client(&domain(), "dc1", "node-1").unwrap();
        let end = ca.intermediate.not_after;
        let leaf = sign(&ca, &id, end - Duration::from_secs(3600)).unwrap();
        assert_eq!(leaf.valid_before, end);
        assert!(matches!(sign(&ca, &id, end), Err(SignError::Authority(CaError::OutsideValidity { .. }))));
    }

    #[test]
    fn server_ca_and_foreign_identities_are_not_signed() {
        let ca = ca();
        let other: TrustDomain = "99999999-2222-3333-4444-555555555555.consul".parse().unwrap();
        for id in [
            SpiffeId::Server { trust_domain: domain(), datacenter: "dc1".parse().unwrap() },
            SpiffeId::Authority { trust_domain: domain() },
            SpiffeId::service(&other, "dc1", "web").unwrap(),
        ] {
            assert!(matches!(sign(&ca, &id, now()), Err(SignError::NotOurs { .. })), "{id}");
        }
    }

    #[test]
    fn reloaded_ca_keeps_root_and_uses_fresh_serials() {
        let first = ca();
        let again = MeshCa::from_parts(&first.to_parts()).unwrap();
        assert_eq!(first.root_pem(), again.root_pem());
        let id = SpiffeId::service(&domain(), "dc1", "web").unwrap();
        assert_ne!(sign(&first, &id, now()).unwrap().serial, sign(&again, &id, now()).unwrap().serial);
        assert!(!format!("{first:?}{:?}", first.to_parts()).contains("PRIVATE"));
    }

    #[test]
    fn ca_uses_requested_key_size_and_lifetimes() {
        let day = Duration::from_secs(24 * 3600);
        let create = |key_bits| {
            let shape = CaShape { key_bits, root_lifetime: day * 30, intermediate_lifetime: day * 20 };
            MeshCa::create_as(shape, domain(), "dc1", now(), &SystemRng)
        };
        let ca = create(384).unwrap();
        for pair in [ca.own_root().unwrap(), &ca.intermediate] {
            assert_eq!(pair.issuer_at(now()).unwrap().key().algorithm(), &rcgen::PKCS_ECDSA_P384_SHA384);
        }
        assert_eq!(ca.own_root().unwrap().not_after, now() + day * 30);
        assert_eq!(ca.intermediate.not_after, now() + day * 20);
        let later = ca.with_new_intermediate(CaShape::default(), "dc1", now() + day, &SystemRng).unwrap();
        assert_eq!(later.intermediate.not_after, now() + day * 30, "it ends with its root");
        assert!(matches!(create(224), Err(CaError::KeyBits(224))));
    }

    #[test]
    fn secondary_intermediate_signs_only_leaves() {
        let (ours, ca_id) = (ca(), SpiffeId::Authority { trust_domain: domain() });
        let mut params = pki::ca_params("server.dc1.consul", 3);
        params.use_authority_key_identifier_extension = false;
        params.subject_alt_names = vec![
            SanType::DnsName("server.dc1.consul".try_into().unwrap()),
            SanType::URI(ca_id.to_string().try_into().unwrap()),
        ];
        let key = pki::new_key().unwrap();
        let csr = params.serialize_request(&key).unwrap().pem().unwrap();
        let chain = ours.sign_intermediate(CaShape::default(), &csr, "dc2", now(), &SystemRng).unwrap();
        let der = pki::certificate_from_pem("intermediate", &chain).unwrap();
        let certificate = pki::parse_certificate("intermediate", &der).unwrap();
        let constraints = certificate.basic_constraints().unwrap().unwrap().value;
        assert_eq!((constraints.ca, constraints.path_len_constraint), (true, Some(0)));
        assert_eq!(pki::uri_names(&certificate).unwrap(), [ca_id.to_string()]);
        assert_eq!(certificate.subject_alternative_name().unwrap().unwrap().value.general_names.len(), 1);
        assert!(certificate.subject().to_string().contains("CN=dc2-"), "{}", certificate.subject());

        let theirs = MeshCa::from_parts(&MeshCaParts {
            root_key_pem: Zeroizing::default(),
            intermediate_certificate_pem: chain,
            intermediate_key_pem: pki::key_to_pem(&key),
            ..ours.to_parts()
        });
        let theirs = MeshCa::from_parts(&theirs.unwrap().to_parts()).unwrap();
        assert_eq!(theirs.root_pem(), ours.root_pem());
        assert!(sign(&theirs, &SpiffeId::service(&domain(), "dc2", "web").unwrap(), now()).is_ok());
        let renewed = theirs.with_new_intermediate(CaShape::default(), "dc2", now(), &SystemRng);
        assert!(matches!(renewed, Err(CaError::RootElsewhere)));
        let passed_on = theirs.sign_intermediate(CaShape::default(), &csr, "dc3", now(), &SystemRng);
        assert!(matches!(passed_on, Err(SignError::Authority(CaError::RootElsewhere))));
        let leaf = SigningRequest::create(&SpiffeId::service(&domain(), "dc2", "web").unwrap()).unwrap();
        let refused = ours.sign_intermediate(CaShape::default(), &leaf.csr_pem, "dc2", now(), &SystemRng);
        assert!(matches!(refused, Err(SignError::Request(RequestError::OtherIdentity { .. }))));
    }

    #[test]
    fn out_of_range_lifetime_is_rejected() {
        let id = SpiffeId::service(&domain(), "dc1", "web").unwrap();
        let request = SigningRequest::create(&id).unwrap();
        for lifetime in [Duration::from_secs(1), MAX_LEAF_LIFETIME + Duration::from_secs(1)] {
            let refused = ca().sign_leaf(&request.csr_pem, &id, lifetime, now(), &SystemRng);
            assert!(matches!(refused, Err(SignError::Authority(CaError::InvalidLifetime { .. }))));
        }
    }
}
