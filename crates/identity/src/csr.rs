//! Certificate signing requests (CSRs): created by agents and sidecars, verified by the leader.
//!
//! Only the public key, proven by the self-signature, the single URI SAN and an agent's request for `localhost` are used.
//! All other fields are ignored, because the signer sets policy.

use std::fmt;
use std::net::{Ipv4Addr, Ipv6Addr};

use rcgen::{CertificateParams, DistinguishedName, SanType, SubjectPublicKeyInfo};
use rustls_pki_types::CertificateSigningRequestDer;
use rustls_pki_types::pem::PemObject;
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::cri_attributes::ParsedCriAttribute;
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::oid_registry::{
    OID_EC_P256, OID_KEY_TYPE_EC_PUBLIC_KEY, OID_NIST_EC_P384, OID_X509_EXT_SUBJECT_ALT_NAME,
};
use x509_parser::prelude::FromDer;
use zeroize::Zeroizing;

use crate::ca_error::CaError;
use crate::pki;
use crate::spiffe::{SpiffeError, SpiffeId};

/// Maximum size of a PEM-encoded CSR.
const MAX_REQUEST_BYTES: usize = 16 * 1024;
const LOCALHOST: &str = "localhost";

/// Why a CSR is rejected.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    /// The CSR exceeds the size limit.
    #[error("the signing request has more than {MAX_REQUEST_BYTES} bytes")]
    TooLong,
    /// The CSR cannot be parsed.
    #[error("the signing request cannot be read: {0}; a PEM block `CERTIFICATE REQUEST` is needed")]
    Unreadable(String),
    /// The self-signature is invalid, so the sender may not hold the key.
    #[error("the signature of the signing request does not verify with its own public key")]
    Signature,
    /// The key type is unsupported.
    #[error("the signing request has an unsupported key type: use an EC key on P-256 or P-384")]
    KeyKind,
    /// The CSR has no URI SAN, or several (CVE-2022-40716).
    #[error("the signing request names {0} URIs; exactly one, a SPIFFE id, is needed")]
    UriCount(usize),
    /// The requested identity is malformed.
    #[error("the signing request has an invalid URI: {0}")]
    Identity(#[from] SpiffeError),
    /// The requested identity is not the authorized one.
    #[error("the signing request is for {asked}, but {authorised} was authorised")]
    OtherIdentity {
        /// The requested identity.
        asked: String,
        /// The authorized identity.
        authorised: String,
    },
}

/// A new private key and its CSR.
pub struct SigningRequest {
    /// The request (PKCS#10 PEM), to be sent.
    pub csr_pem: String,
    /// The private key (PKCS#8 PEM), to be kept; wiped when dropped.
    pub key_pem: Zeroizing<String>,
}

impl fmt::Debug for SigningRequest {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("SigningRequest").field("csr_pem", &self.csr_pem).finish_non_exhaustive()
    }
}

impl SigningRequest {
    /// Makes a P-256 key pair and a request for a certificate of `id`.
    ///
    /// # Errors
    /// Key generation or signing failed.
    pub fn create(id: &SpiffeId) -> Result<Self, CaError> {
        Self::with_loopback_names(id, false)
    }

    pub(crate) fn with_loopback_names(id: &SpiffeId, has_them: bool) -> Result<Self, CaError> {
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params.subject_alt_names = vec![SanType::URI(id.to_string().try_into()?)];
        if has_them {
            params.subject_alt_names.extend(loopback_names()?);
        }

        let key = pki::new_key()?;
        let csr_pem = params.serialize_request(&key)?.pem()?;

        Ok(Self { csr_pem, key_pem: pki::key_to_pem(&key) })
    }
}

/// The names by which a program reaches an agent on its own machine.
pub(crate) fn loopback_names() -> Result<[SanType; 3], CaError> {
    Ok([
        SanType::DnsName(LOCALHOST.try_into()?),
        SanType::IpAddress(Ipv4Addr::LOCALHOST.into()),
        SanType::IpAddress(Ipv6Addr::LOCALHOST.into()),
    ])
}

/// Whether a CSR names `localhost`.
pub(crate) fn requests_loopback_names(csr_pem: &str) -> bool {
    let Ok(der) = CertificateSigningRequestDer::from_pem_slice(csr_pem.as_bytes()) else { return false };
    let Ok((_, request)) = X509CertificationRequest::from_der(&der) else { return false };

    request.requested_extensions().into_iter().flatten().any(|extension| {
        matches!(extension, ParsedExtension::SubjectAlternativeName(names)
            if names.general_names.contains(&GeneralName::DNSName(LOCALHOST)))
    })
}

/// The identity that a CSR requests, for the caller to authorize.
///
/// # Errors
/// The request is unreadable, not signed by its own key, or does not name exactly one SPIFFE id.
pub fn requested_id(csr_pem: &str) -> Result<SpiffeId, RequestError> {
    Ok(read(csr_pem)?.0)
}

/// The public key of a CSR for `authorised`. Ignores the trust domain, which may have changed since the caller saw it.
pub(crate) fn verified_key(csr_pem: &str, authorised: &SpiffeId) -> Result<SubjectPublicKeyInfo, RequestError> {
    let (requested, key) = read(csr_pem)?;
    if requested.clone().in_domain(authorised.trust_domain()) != *authorised {
        return Err(RequestError::OtherIdentity { asked: requested.to_string(), authorised: authorised.to_string() });
    }
    Ok(key)
}

fn read(csr_pem: &str) -> Result<(SpiffeId, SubjectPublicKeyInfo), RequestError> {
    if csr_pem.len() > MAX_REQUEST_BYTES {
        return Err(RequestError::TooLong);
    }

    let der = CertificateSigningRequestDer::from_pem_slice(csr_pem.as_bytes())
        .map_err(|error| RequestError::Unreadable(error.to_string()))?;
    let (rest, request) =
        X509CertificationRequest::from_der(&der).map_err(|error| RequestError::Unreadable(error.to_string()))?;
    if !rest.is_empty() {
        return Err(RequestError::Unreadable("bytes follow the request".into()));
    }

    let public_key = &request.certification_request_info.subject_pki;
    let curve = public_key.algorithm.parameters.as_ref().and_then(|curve| curve.as_oid().ok());
    let is_supported_curve = curve.is_some_and(|curve| curve == OID_EC_P256 || curve == OID_NIST_EC_P384);
    if public_key.algorithm.algorithm != OID_KEY_TYPE_EC_PUBLIC_KEY || !is_supported_curve {
        return Err(RequestError::KeyKind);
    }

    // The self-signature proves that the sender has the private key.
    request.verify_signature().map_err(|_| RequestError::Signature)?;

    let uris = uris_of(&request)?;
    let [uri] = uris.as_slice() else { return Err(RequestError::UriCount(uris.len())) };
    let key = SubjectPublicKeyInfo::from_der(public_key.raw).map_err(|_| RequestError::KeyKind)?;

    Ok((uri.parse()?, key))
}

/// Every URI SAN, over all attributes and all extensions: a second one must not hide behind the first.
fn uris_of<'a>(request: &'a X509CertificationRequest<'_>) -> Result<Vec<&'a str>, RequestError> {
    let mut uris = Vec::new();
    for attribute in request.certification_request_info.iter_attributes() {
        let ParsedCriAttribute::ExtensionRequest(requested) = attribute.parsed_attribute() else { continue };
        for extension in &requested.extensions {
            match extension.parsed_extension() {
                ParsedExtension::SubjectAlternativeName(names) => {
                    for name in &names.general_names {
                        if let GeneralName::URI(uri) = name {
                            uris.push(*uri);
                        }
                    }
                }
                // Names that this parser cannot read may hold a URI for another parser.
                _ if extension.oid == OID_X509_EXT_SUBJECT_ALT_NAME => {
                    return Err(RequestError::Unreadable("its subject alternative names are damaged".into()));
                }
                _ => {}
            }
        }
    }

    Ok(uris)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spiffe::TrustDomain;

    fn web() -> SpiffeId {
        let domain: TrustDomain = "11111111-2222-3333-4444-555555555555.consul".parse().unwrap();
        SpiffeId::service(&domain, "dc1", "web").unwrap()
    }

    fn request_for(names: Vec<SanType>) -> String {
        let mut params = CertificateParams::default();
        params.subject_alt_names = names;
        params.serialize_request(&pki::new_key().unwrap()).unwrap().pem().unwrap()
    }

    fn uri(text: &str) -> SanType {
        SanType::URI(text.try_into().unwrap())
    }

    #[test]
    fn csr_names_its_identity() {
        let request = SigningRequest::create(&web()).unwrap();
        assert_eq!(requested_id(&request.csr_pem).unwrap(), web());
        assert!(verified_key(&request.csr_pem, &web()).is_ok());
        assert!(!format!("{request:?}").contains("PRIVATE"));
    }

    #[test]
    fn cve_2022_40716_a_request_with_two_uris_is_refused() {
        let first = web().to_string();
        let second = first.replace("/svc/web", "/svc/admin");
        for names in [vec![uri(&first), uri(&second)], vec![uri(&second), uri(&first)], vec![uri(&first), uri(&first)]]
        {
            assert!(matches!(verified_key(&request_for(names), &web()), Err(RequestError::UriCount(2))));
        }
    }

    #[test]
    fn csr_without_uri_or_for_other_identity_is_rejected() {
        let none = request_for(vec![SanType::DnsName("server.dc1.consul".try_into().unwrap())]);
        assert!(matches!(requested_id(&none), Err(RequestError::UriCount(0))));
        let other = request_for(vec![uri(&web().to_string().replace("web", "admin"))]);
        assert!(matches!(verified_key(&other, &web()), Err(RequestError::OtherIdentity { .. })));
        let of_before = request_for(vec![uri(&web().to_string().replace("11111111", "99999999"))]);
        assert!(verified_key(&of_before, &web()).is_ok(), "an agent that logged in before the mesh got another domain");
        let foreign = request_for(vec![uri("https://example.com/")]);
        assert!(matches!(requested_id(&foreign), Err(RequestError::Identity(_))));
    }

    #[test]
    fn csr_with_invalid_signature_is_rejected() {
        let request = SigningRequest::create(&web()).unwrap();
        let der = CertificateSigningRequestDer::from_pem_slice(request.csr_pem.as_bytes()).unwrap();
        let mut bytes = der.to_vec();
        // Another identity of the same length, under the old signature.
        let at = bytes.windows(7).position(|window| window == b"svc/web").unwrap();
        bytes[at + 4..at + 7].copy_from_slice(b"adm");
        let encoded = base64::Engine::encode(&base64::engine::general_purpose::STANDARD, &bytes);
        let forged = format!("-----BEGIN CERTIFICATE REQUEST-----\n{encoded}\n-----END CERTIFICATE REQUEST-----\n");
        assert!(matches!(requested_id(&forged), Err(RequestError::Signature)));
    }

    #[test]
    fn malformed_oversized_and_ed25519_csrs_are_rejected() {
        assert!(matches!(requested_id("hello"), Err(RequestError::Unreadable(_))));
        assert!(matches!(requested_id(&"x".repeat(MAX_REQUEST_BYTES + 1)), Err(RequestError::TooLong)));
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
        let mut params = CertificateParams::default();
        params.subject_alt_names = vec![uri(&web().to_string())];
        let edwards = params.serialize_request(&key).unwrap().pem().unwrap();
        assert!(matches!(requested_id(&edwards), Err(RequestError::KeyKind)));
    }
}
