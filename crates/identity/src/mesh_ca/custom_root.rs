//! An operator-supplied root for the mesh CA, in place of a generated one.
//!
//! The root may be shared with systems outside the mesh. It only has to issue certificates that verify.

use std::error::Error;
use std::fmt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use lictor_runtime::Rng;
use rcgen::{DistinguishedName, KeyIdMethod};
use rustls::pki_types::UnixTime;
use time::OffsetDateTime;
use x509_parser::certificate::X509Certificate;

use super::{CERTIFICATE_END, CaShape, MIN_LEAF_LIFETIME, Maker, MeshCa};
use crate::ca_error::CaError;
use crate::cert_info::certificate_facts;
use crate::csr::SigningRequest;
use crate::material::{KeyedChain, Roots, trust_domain_of};
use crate::pki::{self, SigningPair};
use crate::spiffe::{SpiffeId, TrustDomain};

pub(super) const CERTIFICATE_BEGIN: &str = "-----BEGIN CERTIFICATE-----";
/// The root's name in error messages.
const WHAT: &str = "given root";

/// An operator-supplied root certificate and key, verified to match and to be able to sign an intermediate.
pub struct RootPair {
    pair: SigningPair,
    subject: DistinguishedName,
    key_id: Option<Vec<u8>>,
    /// The trust domain in the root's URI SAN. Peers that trust the root accept services of that domain.
    trust_domain: Option<TrustDomain>,
}

impl fmt::Debug for RootPair {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("RootPair").field("subject", &self.subject).finish_non_exhaustive()
    }
}

impl RootPair {
    /// Parses the certificate and key. Text around the certificate's PEM block is discarded.
    ///
    /// # Errors
    /// One of them is unreadable, they do not belong together, or the certificate may not sign what the mesh needs.
    pub fn from_pem(certificate_pem: &str, key_pem: &str) -> Result<Self, CaError> {
        let pem = only_certificate(certificate_pem)?;
        let der = pki::certificate_from_pem(WHAT, &pem)?;
        let certificate = pki::parse_certificate(WHAT, &der)?;
        let facts = certificate_facts(&pem)?;
        if !matches!((facts.key_type, facts.key_bits), ("ec", 256 | 384 | 521) | ("rsa", 2048..=8192)) {
            return Err(unfit(
                "its key must be of an elliptic curve (P-256, P-384 or P-521), or RSA of 2048 to 8192 bits",
            ));
        }
        let subject = pki::name_of(certificate.subject()).ok_or_else(|| {
            unfit(
                "its subject must have each attribute once, as UTF8String, PrintableString or IA5String, and no other",
            )
        })?;
        let pair = SigningPair::from_pem(WHAT, &pem, key_pem)?;
        check_purpose(&certificate)?;
        let key_id = pki::key_id_of(&certificate).map(<[u8]>::to_vec);
        Ok(Self { pair, subject, key_id, trust_domain: trust_domain_of(&der) })
    }

    /// The certificate alone.
    pub fn certificate_pem(&self) -> &str {
        &self.pair.certificate_pem
    }

    /// Rejects a root that expires before an intermediate issued at `now` with the given lifetime.
    ///
    /// # Errors
    /// The root expires too soon. The error states its expiry and the required lifetime.
    pub fn check_life(&self, now: SystemTime, intermediate: Duration) -> Result<(), CaError> {
        if self.pair.not_after >= now + intermediate {
            return Ok(());
        }
        let (end, hours) = (OffsetDateTime::from(self.pair.not_after), intermediate.as_secs() / 3600);
        Err(CaError::UnfitRoot(format!(
            "it ends at {end}, and must be valid for the {hours}h of an intermediate (IntermediateCertTTL) at least"
        )))
    }
}

impl MeshCa {
    /// Creates a mesh CA under a custom root.
    ///
    /// # Errors
    /// The root is not valid at `now`, names another trust domain, or issues certificates that do not verify.
    pub fn create_under(
        root: RootPair,
        shape: CaShape,
        trust_domain: TrustDomain,
        datacenter: &str,
        now: SystemTime,
        rng: &dyn Rng,
    ) -> Result<Self, CaError> {
        Maker { shape, trust_domain: &trust_domain, datacenter, now, rng }.under_given(root, None)
    }

    /// Rotates to a custom root. The current root cross-signs it, as in [`MeshCa::with_new_root`].
    ///
    /// # Errors
    /// The root is not valid at `now`, names another trust domain, or issues certificates that do not verify.
    pub fn with_given_root(
        &self,
        root: RootPair,
        shape: CaShape,
        datacenter: &str,
        now: SystemTime,
        rng: &dyn Rng,
    ) -> Result<Self, CaError> {
        let maker = Maker { shape, trust_domain: &self.trust_domain, datacenter, now, rng };
        maker.under_given(root, self.own_root().ok())
    }
}

impl Maker<'_> {
    fn under_given(&self, given: RootPair, before: Option<&SigningPair>) -> Result<MeshCa, CaError> {
        if let Some(other) = given.trust_domain.filter(|named| named != self.trust_domain) {
            return Err(CaError::UnfitRoot(format!(
                "it names the trust domain {other}; one that names {}, which is that of the mesh, or none is needed",
                self.trust_domain
            )));
        }
        // The cross-signed copy has the same subject and key ID, so any chain to one also leads to the other.
        let mut params = self.params("pri", 2)?;
        params.distinguished_name = given.subject;
        if let Some(id) = given.key_id {
            params.key_identifier_method = KeyIdMethod::PreSpecified(id);
        }
        let ca = self.under(given.pair, params, before)?;
        self.try_out(&ca).map_err(|error| {
            CaError::UnfitRoot(format!(
                "certificates that it issues fail verification ({error}); its name constraints must permit spiffe:// URIs"
            ))
        })?;
        Ok(ca)
    }

    /// Signs a test leaf and verifies it against the root alone.
    pub(super) fn try_out(&self, ca: &MeshCa) -> Result<(), Box<dyn Error>> {
        let id = SpiffeId::service(self.trust_domain, "dc1", "web")?;
        let request = SigningRequest::create(&id)?;
        let leaf = ca.sign_leaf(&request.csr_pem, &id, MIN_LEAF_LIFETIME, self.now, self.rng)?;
        let chain = KeyedChain::from_pem(&leaf.chain_pem, &request.key_pem)?;
        let now = UnixTime::since_unix_epoch(self.now.duration_since(UNIX_EPOCH)?);
        Ok(Roots::from_pem(ca.root_pem())?.verify_client(chain.certificates(), now)?)
    }
}

fn unfit(reason: &str) -> CaError {
    CaError::UnfitRoot(reason.to_owned())
}

/// Extracts the certificate block. The root's PEM is public, so a key in the same file must not be included.
fn only_certificate(pem: &str) -> Result<String, CaError> {
    match pem.matches(CERTIFICATE_BEGIN).count() {
        0 | 1 => {}
        several => {
            return Err(CaError::UnfitRoot(format!("there are {several} certificates; give the root alone")));
        }
    }
    let body = pem.split_once(CERTIFICATE_BEGIN).and_then(|(_, rest)| rest.split_once(CERTIFICATE_END));
    let (body, _) = body.ok_or_else(|| unfit("there is no certificate; a PEM block `CERTIFICATE` is needed"))?;
    Ok(format!("{CERTIFICATE_BEGIN}{body}{CERTIFICATE_END}\n"))
}

fn check_purpose(certificate: &X509Certificate<'_>) -> Result<(), CaError> {
    // Without a key usage extension, all usages are allowed.
    let may_sign = certificate.key_usage().is_ok_and(|usage| usage.is_none_or(|it| it.value.key_cert_sign()));
    if !may_sign {
        return Err(unfit("it may not sign certificates; a key usage with keyCertSign is needed"));
    }
    let below = certificate.basic_constraints().ok().flatten().and_then(|it| it.value.path_len_constraint);
    if below == Some(0) {
        return Err(unfit(
            "no authority may be below it (pathlen:0), and the mesh has an intermediate; 1 at least is needed",
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use lictor_runtime::SystemRng;
    use rcgen::{CertificateParams, DnType, DnValue, IsCa, Issuer, KeyPair, KeyUsagePurpose, RsaKeySize, SanType};

    use super::super::{INTERMEDIATE_LIFETIME, LEAF_LIFETIME};
    use super::*;

    const YEAR: Duration = Duration::from_secs(365 * 24 * 3600);

    fn now() -> SystemTime {
        UNIX_EPOCH + Duration::from_secs(1_900_000_000)
    }

    fn domain() -> TrustDomain {
        "11111111-2222-3333-4444-555555555555.consul".parse().unwrap()
    }

    /// A corporate root with no mesh-specific fields, as certificate and key.
    fn corporate(key: &KeyPair, change: impl FnOnce(&mut CertificateParams)) -> (String, String) {
        let mut params = pki::ca_params("Corporate Root", 3);
        params.distinguished_name.push(DnType::CountryName, DnValue::PrintableString("DE".try_into().unwrap()));
        params.distinguished_name.push(DnType::OrganizationName, "Müller & Söhne");
        pki::set_validity(&mut params, now(), YEAR * 5, None);
        change(&mut params);
        (params.self_signed(key).unwrap().pem(), key.serialize_pem())
    }

    fn read((certificate, key): &(String, String)) -> Result<RootPair, CaError> {
        RootPair::from_pem(certificate, key)
    }

    /// Whether a new leaf of `ca` verifies against `root` alone.
    fn is_taken(ca: &MeshCa, root: &str) -> bool {
        let id = SpiffeId::service(&domain(), "dc1", "web").unwrap();
        let request = SigningRequest::create(&id).unwrap();
        let leaf = ca.sign_leaf(&request.csr_pem, &id, LEAF_LIFETIME, now(), &SystemRng).unwrap();
        let chain = KeyedChain::from_pem(&leaf.chain_pem, &request.key_pem).unwrap();
        let at = UnixTime::since_unix_epoch(now().duration_since(UNIX_EPOCH).unwrap());
        Roots::from_pem(root).unwrap().verify_client(chain.certificates(), at).is_ok()
    }

    #[test]
    fn leaves_verify_against_custom_and_previous_root() {
        let shape = CaShape { key_bits: 384, ..CaShape::default() };
        let before = MeshCa::create(domain(), "dc1", now(), &SystemRng).unwrap();
        let company = Issuer::new(pki::ca_params("Company", 4), pki::new_key().unwrap());
        let (curve, rsa) =
            (pki::new_key().unwrap(), KeyPair::generate_rsa_for(&rcgen::PKCS_RSA_SHA256, RsaKeySize::_2048));
        let mut below = pki::ca_params("Mesh of the company", 3);
        pki::set_validity(&mut below, now(), YEAR * 5, None);
        for given in [
            (below.signed_by(&curve, &company).unwrap().pem(), curve.serialize_pem()),
            corporate(&curve, |_| {}),
            corporate(&rsa.unwrap(), |_| {}),
        ] {
            let next = before.with_given_root(read(&given).unwrap(), shape, "dc1", now(), &SystemRng).unwrap();
            let next = MeshCa::from_parts(&next.to_parts()).unwrap();
            assert_eq!(next.root_pem(), given.0);
            assert!(is_taken(&next, &given.0) && is_taken(&next, before.root_pem()));
            let later = next.with_new_intermediate(shape, "dc1", now(), &SystemRng).unwrap();
            assert!(
                is_taken(&later, &given.0) && !is_taken(&later, before.root_pem()),
                "the previous root no longer verifies new leaves"
            );
            let own = next.with_new_root(shape, "dc1", now(), &SystemRng).unwrap();
            assert!(is_taken(&own, own.root_pem()) && is_taken(&own, &given.0));
            let first = MeshCa::create_under(read(&given).unwrap(), shape, domain(), "dc1", now(), &SystemRng).unwrap();
            assert!(is_taken(&first, &given.0));
        }
    }

    #[test]
    fn text_around_certificate_is_discarded() {
        let (certificate, key) = corporate(&pki::new_key().unwrap(), |_| {});
        let file = format!("Subject: CN=Corporate Root\n{certificate}{key}");
        assert_eq!(RootPair::from_pem(&file, &file).unwrap().certificate_pem(), certificate);
    }

    #[test]
    fn unsuitable_root_is_rejected_with_fix() {
        let key = pki::new_key().unwrap();
        let good = corporate(&key, |_| {});
        let other_key = pki::new_key().unwrap().serialize_pem();
        let edwards = KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
        let uri = |uri: &str| vec![SanType::URI(uri.try_into().unwrap())];
        for (given, message) in [
            ((good.0.clone(), other_key), "give the key that the certificate was made with"),
            ((good.0.clone(), String::new()), "a PEM block `PRIVATE KEY`"),
            ((String::new(), good.1.clone()), "a PEM block `CERTIFICATE` is needed"),
            ((good.0.repeat(2), good.1.clone()), "there are 2 certificates; give the root alone"),
            (corporate(&key, |it| it.is_ca = IsCa::ExplicitNoCa), "CA:TRUE is needed"),
            (corporate(&key, |it| it.key_usages = vec![KeyUsagePurpose::CrlSign]), "keyCertSign is needed"),
            (corporate(&key, |it| it.is_ca = pki::ca_params("", 0).is_ca), "1 at least is needed"),
            (corporate(&edwards, |_| {}), "must be of an elliptic curve (P-256, P-384 or P-521), or RSA"),
            (
                corporate(&key, |it| {
                    let text = DnValue::TeletexString("Corporate".try_into().unwrap());
                    it.distinguished_name.push(DnType::OrganizationName, text);
                }),
                "its subject must have each attribute once, as UTF8String",
            ),
        ] {
            let error = read(&given).unwrap_err().to_string();
            assert!(error.contains(message), "{message}: {error}");
        }
        let adopt = |given: &(String, String), at| {
            let shape = CaShape::default();
            MeshCa::create_under(read(given).unwrap(), shape, domain(), "dc1", at, &SystemRng).map(|_| ())
        };
        let other_domain = corporate(&key, |it| it.subject_alt_names = uri("spiffe://other.consul"));
        let error = adopt(&other_domain, now()).unwrap_err().to_string();
        assert!(error.contains("names the trust domain other.consul; one that names 11111111-"), "{error}");
        let ours = corporate(&key, |it| it.subject_alt_names = uri(&format!("spiffe://{}", domain())));
        assert!(adopt(&ours, now()).is_ok());
        assert!(matches!(adopt(&good, now() + YEAR * 5), Err(CaError::OutsideValidity { .. })));
    }

    #[test]
    fn custom_root_must_outlive_first_intermediate() {
        let root = read(&corporate(&pki::new_key().unwrap(), |_| {})).unwrap();
        assert!(root.check_life(now() + YEAR * 4, INTERMEDIATE_LIFETIME).is_ok());
        let error = root.check_life(now() + YEAR * 4 + Duration::from_secs(1), INTERMEDIATE_LIFETIME).unwrap_err();
        assert!(error.to_string().contains("must be valid for the 8760h of an intermediate"), "{error}");
    }
}
