//! Finds the paths from the mesh's certificate towards a root.

use std::time::SystemTime;

use rcgen::{KeyPair, PublicKeyData};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::ParsedExtension;
use x509_parser::x509::{AttributeTypeAndValue, X509Name};

use super::Checked;
use super::signature::{self, SignatureError};
use crate::pki;

/// Every handshake carries the chain.
const LENGTH_MAX: usize = 6;
/// Cross-signed certificates multiply the paths.
const STEPS_MAX: usize = 200;

/// The mesh's certificate, then each one's issuer.
pub(super) struct Path<'a> {
    pub(super) certificates: Vec<&'a X509Certificate<'a>>,
    /// Whether the last one is self-signed.
    pub(super) has_root: bool,
}

impl Path<'_> {
    /// The earliest expiry.
    pub(super) fn not_after(&self) -> SystemTime {
        let expiries = self.certificates.iter().map(|certificate| pki::validity_of(certificate).1);
        expiries.min().unwrap_or(SystemTime::UNIX_EPOCH)
    }
}

pub(super) fn has_key(certificate: &X509Certificate<'_>, key: &KeyPair) -> bool {
    certificate.public_key().raw == key.subject_public_key_info()
}

/// The paths to a root. Only if there is none, and no link has failed, the paths that end earlier.
pub(super) fn find<'a>(all: &'a [X509Certificate<'a>], key: &KeyPair) -> Checked<Vec<Path<'a>>> {
    let mut pending = Vec::from_iter(all.iter().filter(|own| has_key(own, key)).map(|own| vec![own]));
    if pending.is_empty() {
        return Err("no certificate in it has the key of the open signing request".into());
    }

    let mut complete = Vec::new();
    let mut partial = Vec::new();
    let mut failure = None;
    let mut steps = 0;
    while let Some(certificates) = pending.pop() {
        let last = certificates[certificates.len() - 1];
        if is_root(last) {
            complete.push(Path { certificates, has_root: true });
            continue;
        }

        let is_unused = |issuer: &&X509Certificate<'_>| !certificates.iter().any(|used| std::ptr::eq(*used, *issuer));
        let issuers = all.iter().filter(|issuer| is_same_name(issuer.subject(), last.issuer())).filter(is_unused);
        let issuers = Vec::from_iter(issuers);
        steps += issuers.len();
        if steps > STEPS_MAX {
            return Err("it has too many paths: include only the certificates of one".into());
        }

        for issuer in &issuers {
            match check_link(issuer, last, certificates.len()) {
                Ok(()) => pending.push([&certificates[..], &[issuer]].concat()),
                Err(cause) => failure = Some(cause),
            }
        }
        if issuers.is_empty() {
            partial.push(Path { certificates, has_root: false });
        }
    }

    match failure {
        _ if !complete.is_empty() => Ok(complete),
        Some(cause) => Err(cause.into()),
        None => Ok(partial),
    }
}

/// `length` is that of the path up to `subject`.
fn check_link(issuer: &X509Certificate<'_>, subject: &X509Certificate<'_>, length: usize) -> Result<(), String> {
    let link = format!("the signature of \"{}\" on \"{}\"", issuer.subject(), subject.subject());
    signature::verify(issuer, subject).map_err(|error| format!("{link} {error}"))?;

    if !is_named_key(issuer, subject) {
        return Err(format!("{link} is for another key identifier: use the issuer's certificate of that time"));
    }
    if length == LENGTH_MAX {
        return Err(format!("it has more than {LENGTH_MAX} levels: use an issuer nearer to the root"));
    }

    Ok(())
}

/// No verifier relies on a root's own signature, so any algorithm will do for that.
fn is_root(certificate: &X509Certificate<'_>) -> bool {
    is_same_name(certificate.subject(), certificate.issuer())
        && match signature::verify(certificate, certificate) {
            Ok(()) => true,
            Err(SignatureError::Unsupported(_)) => is_named_key(certificate, certificate),
            // A new root that its predecessor of the same name has signed.
            Err(SignatureError::Mismatch) => false,
        }
}

/// Whether the key identifiers agree, if both certificates have one.
fn is_named_key(issuer: &X509Certificate<'_>, subject: &X509Certificate<'_>) -> bool {
    let named = subject.iter_extensions().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::AuthorityKeyIdentifier(authority) => authority.key_identifier.as_ref(),
        _ => None,
    });
    named.zip(pki::key_id_of(issuer)).is_none_or(|(named, own)| named.0 == own)
}

/// RFC 5280, 7.1: the type of a string, its case and its spacing do not matter.
fn is_same_name(one: &X509Name<'_>, other: &X509Name<'_>) -> bool {
    let folded = |attribute: &AttributeTypeAndValue<'_>| {
        let value = match attribute.as_str() {
            Ok(text) => Vec::from_iter(text.split_whitespace()).join(" ").to_ascii_lowercase().into_bytes(),
            Err(_) => attribute.as_slice().to_vec(),
        };
        (attribute.attr_type().to_id_string(), value)
    };
    one.iter_attributes().map(folded).eq(other.iter_attributes().map(folded))
}
