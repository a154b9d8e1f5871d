//! Verifies the certificates of a gateway's clients.
//!
//! Beyond what webpki accepts, two kinds pass as they do with OpenSSL: a certificate of X.509 version 1 that a listed
//! CA has signed directly, and a self-signed certificate that is listed itself.

use std::error::Error;
use std::sync::Arc;

use lictor_identity::material::provider;
use lictor_route_table::ClientValidation;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::verify_tls13_signature_with_raw_key;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, SignatureVerificationAlgorithm, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::time_provider::TimeProvider;
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, RootCertStore, SignatureScheme};
use x509_parser::asn1_rs::{Any, FromDer};
use x509_parser::certificate::X509Certificate;
use x509_parser::x509::{SubjectPublicKeyInfo, X509Version};

use crate::http::failure::Failure;

/// An optional check lets every handshake pass, but vouches only for valid chains.
#[derive(Debug)]
pub(super) struct ClientCheck {
    pub(super) settings: ClientValidation,
    roots: Vec<CertificateDer<'static>>,
    /// It names the CAs to the client, so that a browser offers the right certificate.
    verifier: Arc<dyn ClientCertVerifier>,
    time: Arc<dyn TimeProvider>,
}

impl ClientCheck {
    pub(super) fn new(settings: ClientValidation, time: Arc<dyn TimeProvider>) -> Result<Self, Box<dyn Error>> {
        let roots: Vec<_> = CertificateDer::pem_slice_iter(settings.roots.as_bytes()).collect::<Result<_, _>>()?;
        let mut store = RootCertStore::empty();
        roots.iter().try_for_each(|root| store.add(root.clone()))?;
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(store), provider()).build()?;
        Ok(Self { settings, roots, verifier, time })
    }

    /// Whether a client without a valid certificate is accepted too.
    pub(super) fn is_optional(&self) -> bool {
        self.settings.is_optional
    }

    /// Whether `chain` is valid now.
    pub(super) fn is_valid(&self, chain: &[CertificateDer<'_>]) -> bool {
        let input = chain.split_first().zip(self.time.current_time());
        input.is_some_and(|((leaf, rest), now)| self.verify(leaf, rest, now).is_ok())
    }

    /// Logs why a chain is invalid.
    fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        rest: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), rustls::Error> {
        const CAUSE: Failure = Failure::Unauthenticated("the client's certificate is invalid");
        let Err(error) = self.verifier.verify_client_cert(leaf, rest, now) else { return Ok(()) };
        let parsed = parse(leaf);
        let verified = match &parsed {
            Some(it) if it.subject() == it.issuer() && self.roots.contains(leaf) => check_validity(it, now),
            // Extensions could restrict the certificate, and are not read here.
            Some(it) if it.version() == X509Version::V1 && it.extensions().is_empty() => {
                self.check_issuer(it).and_then(|()| check_validity(it, now))
            }
            _ => Err(error),
        };
        if let Err(error) = &verified
            && let Some(suppressed) = CAUSE.take_turn()
        {
            let subject = parsed.as_ref().map(|it| format!("{:.256}", it.subject().to_string()));
            let issuer = parsed.as_ref().map(|it| format!("{:.256}", it.issuer().to_string()));
            tracing::warn!(subject, issuer, %error, is_served = self.is_optional(), suppressed, "{CAUSE}");
        }
        verified
    }

    fn check_issuer(&self, leaf: &X509Certificate<'_>) -> Result<(), rustls::Error> {
        let is_issuer = |root: X509Certificate<'_>| {
            let mut algorithms = provider().signature_verification_algorithms.all.iter();
            root.subject().as_raw() == leaf.issuer().as_raw()
                && matches!(root.name_constraints(), Ok(None))
                && algorithms.any(|it| {
                    has_signed(root.public_key(), *it, leaf.tbs_certificate.as_ref(), &leaf.signature_value.data)
                })
        };
        let mut roots = self.roots.iter().filter_map(|root| parse(root));
        if roots.any(is_issuer) { Ok(()) } else { Err(CertificateError::UnknownIssuer.into()) }
    }
}

impl PartialEq for ClientCheck {
    fn eq(&self, other: &Self) -> bool {
        self.settings == other.settings
    }
}

/// Makes the comparison of two `Arc`s start with their addresses.
impl Eq for ClientCheck {}

impl ClientCertVerifier for ClientCheck {
    fn client_auth_mandatory(&self) -> bool {
        !self.is_optional()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.verifier.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        if self.is_optional() {
            return Ok(ClientCertVerified::assertion());
        }
        self.verify(leaf, intermediates, now).map(|()| ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let Some(parsed) = unusual(certificate) else {
            return self.verifier.verify_tls12_signature(message, certificate, signature);
        };
        let mut schemes = provider().signature_verification_algorithms.mapping.iter();
        let algorithms = schemes.find(|(scheme, _)| *scheme == signature.scheme).map_or(&[][..], |it| it.1);
        let is_valid = algorithms.iter().any(|it| has_signed(parsed.public_key(), *it, message, signature.signature()));
        if is_valid { Ok(HandshakeSignatureValid::assertion()) } else { Err(CertificateError::BadSignature.into()) }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let Some(parsed) = unusual(certificate) else {
            return self.verifier.verify_tls13_signature(message, certificate, signature);
        };
        let algorithms = provider().signature_verification_algorithms;
        verify_tls13_signature_with_raw_key(message, &parsed.public_key().raw.into(), signature, &algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.verifier.supported_verify_schemes()
    }
}

fn parse(certificate: &[u8]) -> Option<X509Certificate<'_>> {
    X509Certificate::from_der(certificate).ok().filter(|(rest, _)| rest.is_empty()).map(|(_, parsed)| parsed)
}

/// A certificate from which webpki cannot even take the key.
fn unusual<'a>(certificate: &'a CertificateDer<'a>) -> Option<X509Certificate<'a>> {
    ParsedCertificate::try_from(certificate).err().and_then(|_| parse(certificate))
}

fn check_validity(certificate: &X509Certificate<'_>, now: UnixTime) -> Result<(), rustls::Error> {
    match i64::try_from(now.as_secs()).unwrap_or(i64::MAX) {
        now if now < certificate.validity().not_before.timestamp() => Err(CertificateError::NotValidYet.into()),
        now if now > certificate.validity().not_after.timestamp() => Err(CertificateError::Expired.into()),
        _ => Ok(()),
    }
}

fn has_signed(
    key: &SubjectPublicKeyInfo<'_>,
    algorithm: &dyn SignatureVerificationAlgorithm,
    message: &[u8],
    signature: &[u8],
) -> bool {
    let content = |element| Any::from_der(element).ok().map(|(_, it)| it.data);
    content(key.raw).and_then(content) == Some(algorithm.public_key_alg_id().as_ref())
        && algorithm.verify_signature(&key.subject_public_key.data, message, signature).is_ok()
}
