//! Checks that an issuer's chain permits what the mesh will sign. rustls cannot: it rejects every URI constraint.
//!
//! Invariant
//! - A path ends only at a root, or at a certificate whose issuer the chain lacks. A link that fails is an error.

mod constraints;
mod paths;
mod signature;

use std::error::Error;
use std::ops::Range;
use std::time::SystemTime;

use rcgen::{DistinguishedName, KeyPair};
use x509_parser::certificate::X509Certificate;

use crate::spiffe::TrustDomain;
use crate::{bundle, material, pki};
use paths::Path;

type Checked<T = ()> = Result<T, Box<dyn Error>>;

/// A verified chain.
pub(super) struct IssuerChain {
    /// Our certificate and its issuers in order, without a self-signed root.
    pub(super) pem: String,
    pub(super) subject: DistinguishedName,
    pub(super) key_id: Vec<u8>,
    /// The earliest expiry.
    pub(super) not_after: SystemTime,
    /// What does not affect the mesh, but verifiers outside it.
    pub(super) warnings: Vec<String>,
}

impl IssuerChain {
    /// `pem` may have any order, repetitions and unrelated certificates. Of several valid paths, the one that lasts
    /// longest counts.
    pub(super) fn verify(pem: &str, key: &KeyPair, domain: &TrustDomain, needed: Range<SystemTime>) -> Checked<Self> {
        let encoded = material::certificates(&bundle::to_pem(pem.as_bytes())?)?;
        let certificates = parse(&encoded)?;
        let mut paths = paths::find(&certificates, key)?;
        paths.sort_by_key(|path| (std::cmp::Reverse(path.not_after()), path.certificates.len()));

        let mut first_error = None;
        for path in &paths {
            match Self::from_path(path, domain, &needed) {
                Ok(chain) => return Ok(chain),
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }

        Err(first_error.unwrap_or_else(|| "it has no path to a root".into()))
    }

    fn from_path(path: &Path<'_>, domain: &TrustDomain, needed: &Range<SystemTime>) -> Checked<Self> {
        let [own, .., top] = path.certificates[..] else {
            let issuer = path.certificates[0].issuer();
            return Err(format!("no certificate in it has signed the mesh's: append that of \"{issuer}\"").into());
        };

        let mut warnings = Vec::new();
        for (level, certificate) in path.certificates.iter().enumerate() {
            let is_root = path.has_root && level + 1 == path.certificates.len();
            let about = |message: &dyn std::fmt::Display| format!("\"{}\" {message}", certificate.subject());
            let checked = constraints::check(certificate, &path.certificates[..level], is_root, domain, needed);
            warnings.extend(checked.map_err(|cause| about(&cause))?.iter().map(|warning| about(warning)));
        }
        if !path.has_root {
            warnings.push(format!("the chain lacks \"{}\", so its limits and expiry are not checked", top.issuer()));
        }

        // A root stays only if its path length rules out a secondary datacenter, which is checked later.
        let mut presented = path.certificates.clone();
        if path.has_root && constraints::check_path_length(top, presented.len()).is_ok() {
            presented.pop();
        }

        Ok(Self {
            pem: presented.iter().map(|certificate| bundle::pem_of(certificate.as_raw())).collect(),
            subject: pki::name_of(own.subject())
                .ok_or("the mesh's subject must have each attribute once: sign it as requested")?,
            key_id: pki::key_id_of(own).ok_or("the mesh's certificate needs a subjectKeyIdentifier")?.to_vec(),
            not_after: path.not_after(),
            warnings,
        })
    }
}

/// Checks that one more CA fits below the first certificate of an [`IssuerChain::pem`] for `key`.
pub(super) fn check_room_below(pem: &str, key: &KeyPair) -> Checked {
    let encoded = material::certificates(pem)?;
    let certificates = parse(&encoded)?;

    // The mesh's previous root may have cross-signed the key. That certificate comes last, and belongs to no path.
    let issued = certificates.iter().skip(1).take_while(|certificate| !paths::has_key(certificate, key));
    for (below, certificate) in certificates.iter().take(1).chain(issued).enumerate() {
        constraints::check_path_length(certificate, below + 1)
            .map_err(|cause| format!("\"{}\" {cause} for the CA of a secondary datacenter", certificate.subject()))?;
    }

    Ok(())
}

fn parse(encoded: &[impl AsRef<[u8]>]) -> Checked<Vec<X509Certificate<'_>>> {
    let mut certificates: Vec<X509Certificate<'_>> = Vec::new();
    for der in encoded.iter().map(AsRef::as_ref) {
        if certificates.iter().all(|earlier| earlier.as_raw() != der) {
            certificates.push(pki::parse_certificate("issuer's", der)?);
        }
    }

    Ok(certificates)
}
