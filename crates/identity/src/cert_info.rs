//! The CA certificate details that Consul's API reports.

use std::time::SystemTime;

use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use x509_parser::public_key::PublicKey;

use crate::ca_error::CaError;
use crate::pki;

/// The fields of `/v1/connect/ca/roots` that come from the certificate itself, in Consul's notation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertInfo {
    /// `ID`: the SHA-1 fingerprint in colon-separated hex. An identifier only; not used for verification.
    pub fingerprint: String,
    /// `SerialNumber`, truncated to its low 64 bits as in Consul.
    pub serial_number: u64,
    /// The subject key ID in colon-separated hex. `SigningKeyID` is that of the intermediate, which signs leaves.
    pub key_id: String,
    /// `PrivateKeyType`: `ec` or `rsa`; empty for another kind.
    pub key_type: &'static str,
    /// `PrivateKeyBits`.
    pub key_bits: u32,
    /// `NotBefore`.
    pub not_before: SystemTime,
    /// `NotAfter`.
    pub not_after: SystemTime,
}

/// Parses the details of the first certificate in `pem`.
///
/// # Errors
/// There is no readable certificate in it.
pub fn certificate_facts(pem: &str) -> Result<CertInfo, CaError> {
    let der = pki::certificate_from_pem("given", pem)?;
    let certificate = pki::parse_certificate("given", &der)?;
    let (not_before, not_after) = pki::validity_of(&certificate);
    let key_id = pki::key_id_of(&certificate).map(pki::colon_hex);
    let serial_number = certificate.raw_serial().iter().fold(0_u64, |number, byte| (number << 8) | u64::from(*byte));
    let (key_type, key_size) = match certificate.public_key().parsed() {
        // P-521 coordinates are padded to whole bytes.
        Ok(PublicKey::EC(point)) => ("ec", point.key_size().min(521)),
        Ok(PublicKey::RSA(key)) => ("rsa", key.key_size()),
        _ => ("", 0),
    };
    Ok(CertInfo {
        fingerprint: pki::colon_hex(digest(&SHA1_FOR_LEGACY_USE_ONLY, &der).as_ref()),
        serial_number,
        key_id: key_id.unwrap_or_default(),
        key_type,
        key_bits: u32::try_from(key_size).unwrap_or(u32::MAX),
        not_before,
        not_after,
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn cert_info_uses_consul_notation() {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(1_900_000_000);
        let ca = crate::ServerCa::create("dc1", "consul", now).unwrap();
        let facts = certificate_facts(ca.certificate_pem()).unwrap();
        for text in [&facts.fingerprint, &facts.key_id] {
            let pairs: Vec<&str> = text.split(':').collect();
            assert_eq!(pairs.len(), 20, "{text}");
            assert!(pairs.iter().all(|pair| pair.len() == 2 && u8::from_str_radix(pair, 16).is_ok()), "{text}");
        }
        assert_eq!(facts.not_after, ca.not_after());
        assert_ne!(facts.serial_number, 0);
        assert_eq!((facts.key_type, facts.key_bits), ("ec", 256));
    }
}
