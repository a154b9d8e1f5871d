//! TLS configuration of the HTTPS client.

use std::sync::Arc;

use lictor_identity::insecure::anybody;
use lictor_identity::{KeyedChain, trust};
use rustls::crypto::aws_lc_rs;
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use zeroize::Zeroizing;

/// A client certificate and its key.
#[derive(Clone)]
pub struct ClientCertificate {
    /// The chain, PEM.
    pub chain_pem: String,
    /// The key, PEM.
    pub key_pem: Zeroizing<String>,
}

/// Builds a configuration that trusts `ca_pem` or else the system's CAs, or skips verification if `is_unverified`.
#[doc(hidden)]
pub fn config(
    ca_pem: Option<&str>,
    is_unverified: bool,
    own: Option<&ClientCertificate>,
) -> Result<ClientConfig, String> {
    let builder = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?;
    let verifier = match ca_pem {
        _ if is_unverified => anybody(),
        Some(pem) => trust::verifier(roots(pem)?)?,
        None => trust::verifier(trust::system_roots().map_err(|error| format!("{error}: specify -ca-file"))?)?,
    };
    let builder = builder.dangerous().with_custom_certificate_verifier(verifier);
    let Some(own) = own else { return Ok(builder.with_no_client_auth()) };
    let chain = KeyedChain::from_pem(&own.chain_pem, &own.key_pem)
        .map_err(|error| format!("invalid client certificate or key: {error}"))?;
    Ok(builder.with_client_cert_resolver(chain.as_client_certificate()))
}

fn roots(ca_pem: &str) -> Result<RootCertStore, String> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(ca_pem.as_bytes()) {
        let certificate = certificate.map_err(|error| format!("failed to parse the CA certificate: {error}"))?;
        roots.add(certificate).map_err(|error| format!("invalid CA certificate: {error}"))?;
    }
    if roots.is_empty() { Err("the CA file holds no certificate".into()) } else { Ok(roots) }
}
