//! The login credential of an agent whose certificate has expired: its ACL token, and proof that it has the old key.
//!
//! The credential is `lictor-return:TOKEN:SIGNATURE:CERTIFICATE...`, with each part in base64. The old key signs the
//! request for the new certificate, so a recorded credential is useless for another key.

use std::fmt;
use std::time::{Duration, SystemTime};

use aws_lc_rs::signature::{ECDSA_P256_SHA256_ASN1, UnparsedPublicKey};
use data_encoding::BASE64;
use rustls::pki_types::CertificateDer;
use rustls::{CertificateError, SignatureScheme};
use zeroize::Zeroizing;

use crate::material::{KeyedChain, Roots};
use crate::peers::{PeerError, earliest_expiry, peer_spiffe_id, unix_time};
use crate::pki;
use crate::spiffe::SpiffeId;

/// It has no dots, so no release takes the credential for a Kubernetes token and sends it to the API server.
const PREFIX: &str = "lictor-return:";
/// Distinguishes the signature from those that the same key makes in TLS handshakes.
const CONTEXT: &[u8] = b"lictor returning agent\0";

/// A decoded credential, which is not verified yet.
#[non_exhaustive]
pub struct ReturnCredential {
    /// The secret of the agent's ACL token. Empty for the anonymous token.
    pub token: Zeroizing<String>,
    signature: Vec<u8>,
    chain: Vec<CertificateDer<'static>>,
}

impl fmt::Debug for ReturnCredential {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("ReturnCredential").finish_non_exhaustive()
    }
}

/// The certificate whose key an agent has shown.
#[derive(Debug)]
#[non_exhaustive]
pub struct EarlierCertificate {
    /// The identity in it.
    pub id: SpiffeId,
    /// When it has expired, or will.
    pub not_after: SystemTime,
}

impl ReturnCredential {
    /// The credential for a login that requests `csr`. `None` if the key is not of the kind that agents generate.
    pub fn encode(earlier: &KeyedChain, token: &str, csr: &[u8]) -> Option<String> {
        let signer = earlier.certified().key.choose_scheme(&[SignatureScheme::ECDSA_NISTP256_SHA256])?;
        let signature = signer.sign(&[CONTEXT, csr].concat()).ok()?;

        let mut parts = vec![BASE64.encode(token.as_bytes()), BASE64.encode(&signature)];
        parts.extend(earlier.certificates().iter().map(|certificate| BASE64.encode(certificate)));
        Some(format!("{PREFIX}{}", parts.join(":")))
    }

    /// `None` if `credential` is of another kind, or malformed.
    pub fn decode(credential: &str) -> Option<Self> {
        let mut parts = credential.strip_prefix(PREFIX)?.split(':').map(|part| BASE64.decode(part.as_bytes()).ok());

        let token = Zeroizing::new(String::from_utf8(parts.next()??).ok()?);
        let signature = parts.next()??;
        let chain = parts.map(|der| der.map(CertificateDer::from)).collect::<Option<_>>()?;
        Some(Self { token, signature, chain })
    }

    /// Checks that `roots` have issued the old certificate, and that its key has signed `csr`. The certificate need
    /// not be valid now.
    ///
    /// # Errors
    /// The chain is unreadable or untrusted, or the signature is wrong.
    pub fn verify(&self, roots: &Roots, csr: &[u8]) -> Result<EarlierCertificate, PeerError> {
        let (leaf, intermediates) = self.chain.split_first().ok_or(PeerError::Unreadable)?;
        let not_after = earliest_expiry(&self.chain).ok_or(PeerError::Unreadable)?;

        // The verifier is called directly, because the roots' cache must not learn of a chain at another time than now.
        let last_valid = unix_time(not_after.checked_sub(Duration::from_secs(1)).ok_or(PeerError::Unreadable)?);
        roots.clients().verify_client_cert(leaf, intermediates, last_valid).map_err(PeerError::Untrusted)?;

        let parsed = pki::parse_certificate("earlier", leaf).map_err(|_| PeerError::Unreadable)?;
        let key = UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, &parsed.public_key().subject_public_key.data);
        if key.verify(&[CONTEXT, csr].concat(), &self.signature).is_err() {
            return Err(PeerError::Untrusted(CertificateError::BadSignature.into()));
        }

        Ok(EarlierCertificate { id: peer_spiffe_id(&self.chain)?, not_after })
    }
}
