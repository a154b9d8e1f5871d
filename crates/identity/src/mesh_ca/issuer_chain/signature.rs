//! Verifies the signature of one certificate on another.

use aws_lc_rs::digest::{self, Digest};
use aws_lc_rs::signature::{self, UnparsedPublicKey, VerificationAlgorithm};
use x509_parser::asn1_rs::Oid;
use x509_parser::certificate::X509Certificate;
use x509_parser::objects::{oid_registry, oid2sn};
use x509_parser::public_key::PublicKey;
use x509_parser::signature_algorithm::RsaSsaPssParams;

const RSA_SHA1: &str = "1.2.840.113549.1.1.5";
const RSA_PSS: &str = "1.2.840.113549.1.1.10";
const ECDSA_SHA1: &str = "1.2.840.10045.4.1";
const ECDSA_SHA224: &str = "1.2.840.10045.4.3.1";
const ECDSA_SHA256: &str = "1.2.840.10045.4.3.2";
const ECDSA_SHA384: &str = "1.2.840.10045.4.3.3";
const ECDSA_SHA512: &str = "1.2.840.10045.4.3.4";
const P256: &str = "1.2.840.10045.3.1.7";
const P384: &str = "1.3.132.0.34";
const P521: &str = "1.3.132.0.35";
const SECP256K1: &str = "1.3.132.0.10";
const RSA_BITS: std::ops::RangeInclusive<usize> = 2048..=8192;

#[derive(Debug, thiserror::Error)]
pub(super) enum SignatureError {
    #[error("uses {0}, which is not supported: use RSA or ECDSA with SHA-256, SHA-384 or SHA-512, or Ed25519")]
    Unsupported(String),
    #[error("does not match its key: use the certificate of the key that has signed")]
    Mismatch,
}

pub(super) fn verify(issuer: &X509Certificate<'_>, subject: &X509Certificate<'_>) -> Result<(), SignatureError> {
    let key = UnparsedPublicKey::new(algorithm(issuer, subject)?, &issuer.public_key().subject_public_key.data);
    let message = subject.tbs_certificate.as_ref();
    let signature = &subject.signature_value.data;

    let verified = if subject.signature_algorithm.algorithm.to_id_string() == ECDSA_SHA224 {
        // The library has SHA-224 for only one curve. ECDSA reads a digest as a number, so leading zeros change nothing.
        let padded = [&[0; 4], digest::digest(&digest::SHA224, message).as_ref()].concat();
        Digest::import_less_safe(&padded, &digest::SHA256).and_then(|digest| key.verify_digest(&digest, signature))
    } else {
        key.verify(message, signature)
    };
    verified.map_err(|_| SignatureError::Mismatch)
}

/// Whether `certificate` is signed with SHA-1.
pub(super) fn has_sha1(certificate: &X509Certificate<'_>) -> bool {
    [RSA_SHA1, ECDSA_SHA1].contains(&&*certificate.signature_algorithm.algorithm.to_id_string())
}

fn algorithm(
    issuer: &X509Certificate<'_>,
    subject: &X509Certificate<'_>,
) -> Result<&'static dyn VerificationAlgorithm, SignatureError> {
    let scheme = &subject.signature_algorithm.algorithm;
    let curve = issuer.public_key().algorithm.parameters().and_then(|parameters| parameters.as_oid().ok());
    let curve_id = curve.as_ref().map(Oid::to_id_string).unwrap_or_default();

    // SHA-1 gets a warning, whatever the key.
    if let Ok(PublicKey::RSA(key)) = issuer.public_key().parsed()
        && !RSA_BITS.contains(&key.key_size())
        && !has_sha1(subject)
    {
        return Err(SignatureError::Unsupported(format!("an RSA key of {} bits", key.key_size())));
    }

    Ok(match (&*scheme.to_id_string(), &*curve_id) {
        (RSA_SHA1 | "1.3.14.3.2.29", _) => &signature::RSA_PKCS1_1024_8192_SHA1_FOR_LEGACY_USE_ONLY,
        ("1.2.840.113549.1.1.11", _) => &signature::RSA_PKCS1_2048_8192_SHA256,
        ("1.2.840.113549.1.1.12", _) => &signature::RSA_PKCS1_2048_8192_SHA384,
        ("1.2.840.113549.1.1.13", _) => &signature::RSA_PKCS1_2048_8192_SHA512,
        (RSA_PSS, _) => pss_algorithm(subject)?,
        (ECDSA_SHA224 | ECDSA_SHA256, P256) => &signature::ECDSA_P256_SHA256_ASN1,
        (ECDSA_SHA384, P256) => &signature::ECDSA_P256_SHA384_ASN1,
        (ECDSA_SHA512, P256) => &signature::ECDSA_P256_SHA512_ASN1,
        (ECDSA_SHA224 | ECDSA_SHA256, P384) => &signature::ECDSA_P384_SHA256_ASN1,
        (ECDSA_SHA384, P384) => &signature::ECDSA_P384_SHA384_ASN1,
        (ECDSA_SHA512, P384) => &signature::ECDSA_P384_SHA512_ASN1,
        (ECDSA_SHA224 | ECDSA_SHA256, P521) => &signature::ECDSA_P521_SHA256_ASN1,
        (ECDSA_SHA384, P521) => &signature::ECDSA_P521_SHA384_ASN1,
        (ECDSA_SHA512, P521) => &signature::ECDSA_P521_SHA512_ASN1,
        (ECDSA_SHA224 | ECDSA_SHA256, SECP256K1) => &signature::ECDSA_P256K1_SHA256_ASN1,
        ("1.3.101.112", _) => &signature::ED25519,
        _ => {
            let curve = curve.map(|curve| format!(" on the curve {}", name_of(&curve))).unwrap_or_default();
            return Err(SignatureError::Unsupported(format!("the algorithm {}{curve}", name_of(scheme))));
        }
    })
}

/// As in TLS and in Go, the salt must be as long as the digest.
fn pss_algorithm(subject: &X509Certificate<'_>) -> Result<&'static dyn VerificationAlgorithm, SignatureError> {
    let parameters = subject.signature_algorithm.parameters().and_then(|any| RsaSsaPssParams::try_from(any).ok());
    let parameters = parameters.ok_or_else(|| SignatureError::Unsupported("RSA-PSS without parameters".into()))?;
    let (hash, salt) = (parameters.hash_algorithm_oid(), parameters.salt_length());

    match (&*hash.to_id_string(), salt) {
        ("2.16.840.1.101.3.4.2.1", 32) => Ok(&signature::RSA_PSS_2048_8192_SHA256),
        ("2.16.840.1.101.3.4.2.2", 48) => Ok(&signature::RSA_PSS_2048_8192_SHA384),
        ("2.16.840.1.101.3.4.2.3", 64) => Ok(&signature::RSA_PSS_2048_8192_SHA512),
        _ => Err(SignatureError::Unsupported(format!("RSA-PSS with {} and a salt of {salt} bytes", name_of(hash)))),
    }
}

pub(super) fn name_of(oid: &Oid<'_>) -> String {
    oid2sn(oid, oid_registry()).map_or_else(|_| oid.to_id_string(), str::to_owned)
}
