//! Helpers shared by both CAs: PEM parsing, validity periods and certificate fields.

use std::time::{Duration, SystemTime};

use data_encoding::HEXLOWER;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, DnValue, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, PublicKeyData,
};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use time::OffsetDateTime;
use x509_parser::asn1_rs::Tag;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::prelude::FromDer;
use x509_parser::x509::X509Name;
use zeroize::Zeroizing;

use crate::ca_error::CaError;

/// How far `NotBefore` is backdated, so that a host with a slightly slow clock accepts a new certificate.
pub(crate) const CLOCK_SKEW: Duration = Duration::from_secs(60);

/// The longest PEM text that is parsed: a chain of a few certificates is a few kilobytes.
pub(crate) const MAX_PEM_BYTES: usize = 64 * 1024;

/// A CA certificate with its key.
pub(crate) struct SigningPair {
    pub(crate) certificate_pem: String,
    pub(crate) key_pem: Zeroizing<String>,
    pub(crate) not_after: SystemTime,
    pub(crate) not_before: SystemTime,
    issuer: Issuer<'static, KeyPair>,
    what: &'static str,
}

impl SigningPair {
    /// Reads a signing certificate and its key, and checks that they belong together and may sign.
    pub(crate) fn from_pem(what: &'static str, certificate_pem: &str, key_pem: &str) -> Result<Self, CaError> {
        let der = certificate_from_pem(what, certificate_pem)?;
        let certificate = parse_certificate(what, &der)?;
        if !certificate.is_ca() {
            return Err(CaError::NotAnAuthority { what });
        }
        let key = key_from_pem(what, key_pem)?;
        if key.subject_public_key_info() != certificate.public_key().raw {
            return Err(CaError::KeyMismatch { what });
        }
        let (not_before, not_after) = validity_of(&certificate);
        Ok(Self {
            certificate_pem: certificate_pem.to_owned(),
            key_pem: Zeroizing::new(key_pem.to_owned()),
            not_before,
            not_after,
            issuer: Issuer::from_ca_cert_der(&der, key)?,
            what,
        })
    }

    /// The issuer, if its certificate is valid at `now`.
    pub(crate) fn issuer_at(&self, now: SystemTime) -> Result<&Issuer<'static, KeyPair>, CaError> {
        if now < self.not_before || now >= self.not_after {
            return Err(CaError::OutsideValidity {
                what: self.what,
                not_before: OffsetDateTime::from(self.not_before).to_string(),
                not_after: OffsetDateTime::from(self.not_after).to_string(),
            });
        }
        Ok(&self.issuer)
    }
}

/// A new P-256 key pair.
pub(crate) fn new_key() -> Result<KeyPair, CaError> {
    Ok(KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?)
}

/// The key's PEM text, wiped when dropped.
pub(crate) fn key_to_pem(key: &KeyPair) -> Zeroizing<String> {
    Zeroizing::new(key.serialize_pem())
}

/// Reads a private key from PEM text.
pub(crate) fn key_from_pem(what: &'static str, pem: &str) -> Result<KeyPair, CaError> {
    if pem.len() > MAX_PEM_BYTES {
        return Err(CaError::UnreadableKey { what, reason: format!("longer than {MAX_PEM_BYTES} bytes") });
    }
    // Discard the parser's error, which may quote a line of the key.
    let unreadable = || CaError::UnreadableKey { what, reason: "it is damaged, encrypted or of another kind".into() };
    let der = PrivateKeyDer::from_pem_slice(pem.as_bytes()).map_err(|_| unreadable())?;
    KeyPair::try_from(&der).map_err(|_| unreadable())
}

/// The first certificate in PEM text.
pub(crate) fn certificate_from_pem(what: &'static str, pem: &str) -> Result<CertificateDer<'static>, CaError> {
    let unreadable = |reason: String| CaError::UnreadableCertificate { what, reason };
    if pem.len() > MAX_PEM_BYTES {
        return Err(unreadable(format!("longer than {MAX_PEM_BYTES} bytes")));
    }
    CertificateDer::from_pem_slice(pem.as_bytes()).map_err(|error| unreadable(error.to_string()))
}

/// Parses DER; nothing may follow the certificate.
pub(crate) fn parse_certificate<'a>(what: &'static str, der: &'a [u8]) -> Result<X509Certificate<'a>, CaError> {
    match X509Certificate::from_der(der) {
        Ok(([], certificate)) => Ok(certificate),
        Ok(_) => Err(CaError::UnreadableCertificate { what, reason: "bytes follow the certificate".into() }),
        Err(error) => Err(CaError::UnreadableCertificate { what, reason: error.to_string() }),
    }
}

/// A certificate's `NotBefore` and `NotAfter`.
pub(crate) fn validity_of(certificate: &X509Certificate<'_>) -> (SystemTime, SystemTime) {
    let at = |timestamp: i64| match u64::try_from(timestamp) {
        Ok(after) => SystemTime::UNIX_EPOCH + Duration::from_secs(after),
        Err(_) => SystemTime::UNIX_EPOCH,
    };
    (at(certificate.validity().not_before.timestamp()), at(certificate.validity().not_after.timestamp()))
}

/// The subject key identifier.
pub(crate) fn key_id_of<'a>(certificate: &X509Certificate<'a>) -> Option<&'a [u8]> {
    certificate.iter_extensions().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::SubjectKeyIdentifier(id) => Some(id.0),
        _ => None,
    })
}

/// All URI SANs. `None` if the extension is malformed or duplicated.
pub(crate) fn uri_names<'a>(certificate: &'a X509Certificate<'_>) -> Option<Vec<&'a str>> {
    let Some(names) = certificate.subject_alternative_name().ok()? else { return Some(Vec::new()) };
    Some(
        names
            .value
            .general_names
            .iter()
            .filter_map(|name| match name {
                GeneralName::URI(uri) => Some(*uri),
                _ => None,
            })
            .collect(),
    )
}

/// Converts the subject for use as an issuer name. Returns `None` if it would not round-trip exactly.
pub(crate) fn name_of(subject: &X509Name<'_>) -> Option<DistinguishedName> {
    let mut name = DistinguishedName::new();
    for part in subject.iter_rdn() {
        let mut attributes = part.iter();
        let (attribute, None) = (attributes.next()?, attributes.next()) else { return None };
        let kind = DnType::from_oid(&attribute.attr_type().iter()?.collect::<Vec<u64>>());
        let text = attribute.as_str().ok()?;
        let value = match attribute.attr_value().tag() {
            Tag::Utf8String => DnValue::Utf8String(text.to_owned()),
            Tag::PrintableString => DnValue::PrintableString(text.try_into().ok()?),
            Tag::Ia5String => DnValue::Ia5String(text.try_into().ok()?),
            _ => return None,
        };
        if name.get(&kind).is_some() {
            return None;
        }
        name.push(kind, value);
    }
    Some(name)
}

/// Parameters of a CA certificate with the given path length constraint.
pub(crate) fn ca_params(common_name: &str, path_length: u8) -> CertificateParams {
    let mut params = named_params(common_name);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(path_length));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign, KeyUsagePurpose::DigitalSignature];
    params
}

/// Parameters of an end-entity certificate, for both client and server authentication.
pub(crate) fn end_entity_params(common_name: &str) -> CertificateParams {
    let mut params = named_params(common_name);
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    params
}

fn named_params(common_name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, common_name);
    params.use_authority_key_identifier_extension = true;
    params
}

/// Sets and returns the validity: from `now` minus the clock skew to `now + valid_for`, capped at `limit`, in seconds.
pub(crate) fn set_validity(
    params: &mut CertificateParams,
    now: SystemTime,
    valid_for: Duration,
    limit: Option<SystemTime>,
) -> (SystemTime, SystemTime) {
    let requested = now + valid_for;
    let not_after = whole_seconds(limit.map_or(requested, |limit| requested.min(limit)));
    let not_before = whole_seconds(now.checked_sub(CLOCK_SKEW).unwrap_or(SystemTime::UNIX_EPOCH));
    params.not_before = OffsetDateTime::from(not_before);
    params.not_after = OffsetDateTime::from(not_after);
    (not_before, not_after)
}

fn whole_seconds(moment: SystemTime) -> SystemTime {
    let since = moment.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    SystemTime::UNIX_EPOCH + Duration::from_secs(since.as_secs())
}

/// Bytes as lower case hexadecimal text.
pub(crate) fn hex(bytes: &[u8]) -> String {
    HEXLOWER.encode(bytes)
}

/// Bytes as lower case hexadecimal pairs with colons between, as Consul writes serial numbers and fingerprints.
pub(crate) fn colon_hex(bytes: &[u8]) -> String {
    bytes.chunks(1).map(hex).collect::<Vec<_>>().join(":")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_error_does_not_quote_key() {
        let key = "-----BEGIN PRIVATE KEY-----\nc2VjcmV0\n\nc2VjcmV0\n-----END PRIVATE KEY-----\n";
        let error = key_from_pem("given", key).err().unwrap().to_string();
        assert!(error.contains("the given key cannot be read") && !error.contains("c2Vj"), "{error}");
    }
}
