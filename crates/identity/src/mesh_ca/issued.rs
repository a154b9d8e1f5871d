//! A mesh CA whose certificate an outside issuer has signed.
//!
//! The mesh's root is a self-signed copy of that certificate, with the same subject, key and expiry. A leaf therefore
//! verifies against the company's root, while no other certificate of that root verifies in the mesh.

use std::error::Error;
use std::time::{Duration, SystemTime};

use lictor_runtime::Rng;
use rcgen::{KeyIdMethod, KeyPair};
use time::OffsetDateTime;

use super::issuer_chain::{self, IssuerChain};
use super::{CaShape, Maker, MeshCa, Root, algorithm};
use crate::ca_error::CaError;
use crate::cert_info::certificate_facts;
use crate::csr::SigningRequest;
use crate::pki::{self, SigningPair};

const WHAT: &str = "mesh CA";
/// Vault backdates by 1 or 30 seconds, so a new certificate may begin a little before its predecessor.
const BACKDATING_MAX: Duration = Duration::from_secs(30);

impl MeshCa {
    /// Whether an outside issuer has signed it.
    #[doc(hidden)]
    pub fn is_issued(&self) -> bool {
        self.own_root().is_ok_and(|root| root.key_pem == self.intermediate.key_pem)
    }

    /// Creates a request for an issuer: for a new key of `key_bits`, or else to renew the current certificate.
    #[doc(hidden)]
    pub fn issuer_request(
        &self,
        key_bits: Option<u32>,
        now: SystemTime,
        rng: &dyn Rng,
    ) -> Result<SigningRequest, CaError> {
        // Path length 1 leaves room for the CA of a secondary datacenter.
        let mut params = self.maker(now, rng).params("pri", 1)?;
        params.serial_number = None;
        params.use_authority_key_identifier_extension = false;
        let key = match key_bits {
            Some(bits) => KeyPair::generate_for(algorithm(bits)?)?,
            None => {
                let der = pki::certificate_from_pem(WHAT, self.root_pem())?;
                let subject = pki::name_of(pki::parse_certificate(WHAT, &der)?.subject());
                params.distinguished_name = subject.unwrap_or(params.distinguished_name);
                pki::key_from_pem(WHAT, &self.intermediate.key_pem)?
            }
        };
        Ok(SigningRequest { csr_pem: params.serialize_request(&key)?.pem()?, key_pem: pki::key_to_pem(&key) })
    }

    /// The successor of this CA, from an issuer's response for `key_pem`, and the warnings about it. It must stay valid
    /// for `leaf_lifetime`.
    #[doc(hidden)]
    pub fn with_issued(
        &self,
        chain_pem: &str,
        key_pem: &str,
        leaf_lifetime: Duration,
        now: SystemTime,
        rng: &dyn Rng,
    ) -> Result<(Self, Vec<String>), Box<dyn Error>> {
        let key = pki::key_from_pem(WHAT, key_pem)?;
        let mut chain = IssuerChain::verify(chain_pem, &key, &self.trust_domain, now..now + leaf_lifetime)?;
        chain.warnings.extend(self.check_is_newer(&chain)?);

        let maker = self.maker(now, rng);
        let mut params = maker.params("pri", 2)?;
        params.distinguished_name = chain.subject;
        params.key_identifier_method = KeyIdMethod::PreSpecified(chain.key_id);
        pki::set_validity(&mut params, now, chain.not_after.duration_since(now)?, None);
        let root = SigningPair::from_pem(WHAT, &params.self_signed(&key)?.pem(), key_pem)?;
        // It helps a proxy that has missed the new root. It comes last, because OpenSSL tries only the first issuer.
        let before = self.own_root().ok().filter(|it| !is_same_anchor(&it.certificate_pem, &root.certificate_pem));
        let presented = chain.pem + &maker.cross_signed(&root, params, before)?;
        let intermediate = SigningPair::from_pem(WHAT, &presented, key_pem)?;
        let next = Self { trust_domain: self.trust_domain.clone(), root: Root::Own(Box::new(root)), intermediate };
        maker.try_out(&next)?;
        Ok((next, chain.warnings))
    }

    /// A renewal retains the key, so an earlier certificate fits its request too. Warns of a new one that expires sooner.
    fn check_is_newer(&self, chain: &IssuerChain) -> Result<Option<String>, Box<dyn Error>> {
        if !self.is_issued() {
            return Ok(None);
        }

        let active_until = self.own_root()?.not_after;
        let lasts_longer = chain.not_after > active_until;
        let active = pki::certificate_from_pem(WHAT, self.intermediate_pem())?;
        let active = pki::parse_certificate(WHAT, &active)?;
        let offered = pki::certificate_from_pem(WHAT, &chain.pem)?;
        let offered = pki::parse_certificate(WHAT, &offered)?;
        // With a reissued root, the same certificate may last longer.
        if offered.as_raw() == active.as_raw() && !lasts_longer {
            return Err("it is the active certificate: have the issuer sign the open request".into());
        }

        let is_renewal = offered.issuer() == active.issuer() && offered.public_key() == active.public_key();
        let older_by = pki::validity_of(&active).0.duration_since(pki::validity_of(&offered).0).unwrap_or_default();
        if is_renewal && !older_by.is_zero() {
            if lasts_longer && older_by <= BACKDATING_MAX {
                return Ok(Some("the certificate is slightly older than the one that it replaces".into()));
            }
            return Err("it is older than the active certificate: have the issuer sign the open request".into());
        }
        if lasts_longer {
            return Ok(None);
        }

        let expiry = OffsetDateTime::from(active_until);
        Ok(Some(format!("the chain lasts no longer than the one that it replaces, which expires at {expiry}")))
    }

    /// Fails if the issuer's path length leaves no room for the CA of a secondary datacenter.
    #[doc(hidden)]
    pub fn check_room_for_secondaries(&self) -> Result<(), Box<dyn Error>> {
        if !self.is_issued() {
            return Ok(());
        }
        issuer_chain::check_room_below(self.intermediate_pem(), &pki::key_from_pem(WHAT, &self.intermediate.key_pem)?)
    }

    fn maker<'a>(&'a self, now: SystemTime, rng: &'a dyn Rng) -> Maker<'a> {
        Maker { shape: CaShape::default(), trust_domain: &self.trust_domain, datacenter: "", now, rng }
    }
}

/// The issuer, serial number and expiry of the mesh's certificate, which `pem` begins with.
#[doc(hidden)]
pub fn issuance_of(pem: &str) -> Option<[String; 3]> {
    let der = pki::certificate_from_pem(WHAT, pem).ok()?;
    let certificate = pki::parse_certificate(WHAT, &der).ok()?;
    let expiry = OffsetDateTime::from(pki::validity_of(&certificate).1);
    Some([certificate.issuer().to_string(), certificate.raw_serial_as_string(), expiry.to_string()])
}

/// Whether two roots verify the same certificates while both are valid.
#[doc(hidden)]
pub fn is_same_anchor(one: &str, other: &str) -> bool {
    let anchor = |pem: &str| {
        let der = pki::certificate_from_pem(WHAT, pem).ok()?;
        let root = pki::parse_certificate(WHAT, &der).ok()?;
        Some((root.subject().as_raw().to_vec(), root.public_key().raw.to_vec(), certificate_facts(pem).ok()?.key_id))
    };
    anchor(one).is_some_and(|one| Some(one) == anchor(other))
}
