//! Checks that an issuer's chain permits what the mesh will sign. rustls cannot: it rejects every URI constraint.

use std::error::Error;
use std::ops::Range;
use std::time::SystemTime;

use data_encoding::BASE64;
use rcgen::{DistinguishedName, KeyPair, PublicKeyData};
use rustls_pki_types::CertificateDer;
use time::OffsetDateTime;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::{GeneralName, GeneralSubtree};

use super::CERTIFICATE_END;
use super::custom_root::CERTIFICATE_BEGIN;
use crate::spiffe::TrustDomain;
use crate::{material, pki};

/// Every handshake carries the chain.
const LENGTH_MAX: usize = 6;
/// The bytes of one line of PEM.
const LINE_BYTES: usize = 48;

type Checked<T = ()> = Result<T, Box<dyn Error>>;

/// A verified chain.
pub(super) struct IssuerChain {
    /// Our certificate and its issuers in order, without a self-signed root.
    pub(super) pem: String,
    pub(super) subject: DistinguishedName,
    pub(super) key_id: Vec<u8>,
    /// The earliest expiry.
    pub(super) not_after: SystemTime,
}

impl IssuerChain {
    /// `pem` may have any order, repetitions and unrelated certificates.
    pub(super) fn verify(pem: &str, key: &KeyPair, domain: &TrustDomain, needed: Range<SystemTime>) -> Checked<Self> {
        let certificates = material::certificates(pem)?;
        let path = path(&certificates, key)?;
        let own = &path[0];
        if path.len() == 1 {
            return Err(
                format!("no certificate in it has signed the mesh's: append that of \"{}\"", own.issuer()).into()
            );
        }
        for (below, certificate) in path.iter().enumerate() {
            check_purpose(certificate)
                .and_then(|()| check_path_length(certificate, below))
                .and_then(|()| check_validity(certificate, &needed))
                .and_then(|()| check_names(certificate, &domain.to_string()))
                .map_err(|cause| format!("\"{}\" {cause}", certificate.subject()))?;
        }
        Ok(Self {
            // A root stays only if its path length rules out a secondary datacenter, which is checked later.
            pem: path
                .iter()
                .filter(|it| !has_signed(it, it) || check_path_length(it, path.len()).is_err())
                .map(to_pem)
                .collect(),
            subject: pki::name_of(own.subject())
                .ok_or("the mesh's subject must have each attribute once: sign it as requested")?,
            key_id: pki::key_id_of(own).ok_or("the mesh's certificate needs a subjectKeyIdentifier")?.to_vec(),
            not_after: path.iter().map(|it| pki::validity_of(it).1).min().unwrap_or(needed.end),
        })
    }
}

/// Checks that one more CA fits below the certificate of `key`.
pub(super) fn check_room_below(pem: &str, key: &KeyPair) -> Checked {
    for (below, certificate) in path(&material::certificates(pem)?, key)?.iter().enumerate() {
        check_path_length(certificate, below + 1)
            .map_err(|cause| format!("\"{}\" {cause} for the CA of a secondary datacenter", certificate.subject()))?;
    }
    Ok(())
}

/// The certificate of `key`, then each one's issuer.
fn path<'a>(certificates: &'a [CertificateDer<'_>], key: &KeyPair) -> Checked<Vec<X509Certificate<'a>>> {
    let mut rest =
        certificates.iter().map(|der| pki::parse_certificate("issuer's", der)).collect::<Result<Vec<_>, _>>()?;
    let own = rest.iter().position(|it| it.public_key().raw == key.subject_public_key_info());
    let mut path = vec![rest.remove(own.ok_or("no certificate in it has the key of the open signing request")?)];
    while let Some(last) = path.last().filter(|it| !has_signed(it, it))
        && let Some(issuer) = rest.iter().position(|it| has_signed(it, last))
    {
        path.push(rest.remove(issuer));
    }
    if path.len() > LENGTH_MAX {
        return Err(format!("it has more than {LENGTH_MAX} levels: use an issuer nearer to the root").into());
    }
    Ok(path)
}

fn has_signed(issuer: &X509Certificate<'_>, subject: &X509Certificate<'_>) -> bool {
    issuer.subject().as_raw() == subject.issuer().as_raw()
        && subject.verify_signature(Some(issuer.public_key())).is_ok()
}

fn check_purpose(certificate: &X509Certificate<'_>) -> Checked {
    if !certificate.is_ca() || certificate.key_usage()?.is_some_and(|it| !it.value.key_cert_sign()) {
        return Err("is no CA: it needs CA:TRUE and the key usage keyCertSign".into());
    }
    match certificate.extended_key_usage()?.map(|it| it.value) {
        Some(usage) if !(usage.any || usage.server_auth && usage.client_auth) => {
            Err("has an extended key usage: it must include serverAuth and clientAuth".into())
        }
        _ => Ok(()),
    }
}

fn check_path_length(certificate: &X509Certificate<'_>, below: usize) -> Checked {
    match certificate.basic_constraints()?.and_then(|it| it.value.path_len_constraint) {
        Some(limit) if (limit as usize) < below => {
            Err(format!("has the path length {limit}, and needs {below}").into())
        }
        _ => Ok(()),
    }
}

fn check_validity(certificate: &X509Certificate<'_>, needed: &Range<SystemTime>) -> Checked {
    let (not_before, not_after) = pki::validity_of(certificate);
    if not_before > needed.start {
        return Err(format!("is not valid before {}: check the clocks", OffsetDateTime::from(not_before)).into());
    }
    if not_after < needed.end {
        let expiry = OffsetDateTime::from(not_after);
        return Err(format!("expires at {expiry}: it must stay valid for at least LeafCertTTL").into());
    }
    Ok(())
}

/// RFC 5280, 4.2.1.10: a URI constraint names one host, or with a leading dot the hosts below a domain.
fn check_names(certificate: &X509Certificate<'_>, domain: &str) -> Checked {
    let Some(constraints) = certificate.name_constraints()?.map(|it| it.value) else { return Ok(()) };
    let covers = |subtree: &GeneralSubtree<'_>| match subtree.base {
        GeneralName::URI(host) if host.starts_with('.') => Some(domain.ends_with(&host.to_ascii_lowercase())),
        GeneralName::URI(host) => Some(host.is_empty() || host.eq_ignore_ascii_case(domain)),
        _ => None,
    };
    let permitted = || constraints.permitted_subtrees.iter().flatten();
    let is_excluded = constraints.excluded_subtrees.iter().flatten().any(|it| covers(it) == Some(true));
    if is_excluded || permitted().filter_map(covers).max() == Some(false) {
        return Err(format!("has name constraints that do not permit URIs of {domain}: permit that URI domain").into());
    }
    if permitted().any(|it| matches!(it.base, GeneralName::DirectoryName(_))) {
        return Err("has name constraints on subjects, and a leaf's subject is only its service".into());
    }
    Ok(())
}

fn to_pem(certificate: &X509Certificate<'_>) -> String {
    let lines: String = certificate.as_raw().chunks(LINE_BYTES).map(|line| BASE64.encode(line) + "\n").collect();
    format!("{CERTIFICATE_BEGIN}\n{lines}{CERTIFICATE_END}\n")
}
