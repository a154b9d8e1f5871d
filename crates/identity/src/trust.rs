//! Verification of HTTPS servers outside the mesh: the system's CAs, self-signed certificates, and handshake errors in
//! plain words.

use std::error::Error;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use lictor_runtime::{error_chain, text};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{
    AlertDescription, CertificateError, DigitallySignedStruct, Error as TlsError, RootCertStore, SignatureScheme,
};

use crate::material::provider;
use crate::pki;

/// Locations of the system CA bundle. The first that exists is used.
const BUNDLES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// Loads the CAs that this machine trusts. As in Go and OpenSSL, `SSL_CERT_FILE` names a file, `SSL_CERT_DIR` lists
/// directories, and the system's bundle is left out only if both are set.
///
/// # Errors
/// A variable names something unreadable, or there is no CA.
pub fn system_roots() -> Result<RootCertStore, String> {
    let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
    roots_from(variable("SSL_CERT_FILE").as_deref(), variable("SSL_CERT_DIR").as_deref(), &BUNDLES)
}

fn roots_from(file: Option<&str>, directories: Option<&str>, bundles: &[&str]) -> Result<RootCertStore, String> {
    let mut roots = RootCertStore::empty();
    if let Some(file) = file {
        add_file(&mut roots, Path::new(file)).map_err(|error| format!("SSL_CERT_FILE: cannot read {file}: {error}"))?;
    }
    for directory in directories.into_iter().flat_map(|list| list.split(':')) {
        // Such lists often name directories of other distributions, and the directories hold more than certificates.
        let files = std::fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
        files.filter(|file| file.is_file()).for_each(|file| drop(add_file(&mut roots, &file)));
    }
    let bundle = bundles.iter().map(PathBuf::from).find(|path| path.exists());
    if let Some(bundle) = bundle.filter(|_| file.is_none() || directories.is_none()) {
        add_file(&mut roots, &bundle).map_err(|error| format!("cannot read {}: {error}", bundle.display()))?;
    }
    if roots.is_empty() {
        return Err(format!("this machine has no CA certificates in {}, SSL_CERT_FILE or SSL_CERT_DIR", BUNDLES[0]));
    }
    Ok(roots)
}

/// Adds the certificates of a PEM file, skipping those that rustls cannot parse.
///
/// # Errors
/// The file cannot be read.
pub fn add_file(roots: &mut RootCertStore, file: &Path) -> io::Result<()> {
    roots.add_parsable_certificates(CertificateDer::pem_slice_iter(text::read(file)?.as_bytes()).flatten());
    Ok(())
}

/// Verifies servers against `roots`. As in Go, a server may also present one of the roots itself, which is how a
/// self-signed certificate is trusted.
///
/// # Errors
/// `roots` is empty.
pub fn verifier(roots: RootCertStore) -> Result<Arc<dyn ServerCertVerifier>, String> {
    let roots = Arc::new(roots);
    let chains = WebPkiServerVerifier::builder_with_provider(Arc::clone(&roots), provider()).build();
    Ok(Arc::new(RootOrChain { roots, chains: chains.map_err(|_| "no CA certificate is trusted")? }))
}

#[derive(Debug)]
struct RootOrChain {
    roots: Arc<RootCertStore>,
    chains: Arc<WebPkiServerVerifier>,
}

impl RootOrChain {
    /// Whether the certificate has the subject and key of a root. The handshake proves that the server holds that key,
    /// with which it could sign any name, unless the root has name constraints.
    fn is_root(&self, certificate: &CertificateDer<'_>) -> bool {
        let mut own = RootCertStore::empty();
        own.add(certificate.clone()).is_ok()
            && own.roots.iter().any(|root| root.name_constraints.is_none() && self.roots.roots.contains(root))
    }
}

impl ServerCertVerifier for RootOrChain {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, TlsError> {
        if !self.is_root(certificate) {
            return self.chains.verify_server_cert(certificate, intermediates, name, ocsp, now);
        }
        let parsed = pki::parse_certificate("server", certificate).map_err(|_| CertificateError::BadEncoding)?;
        let (not_before, not_after) = pki::validity_of(&parsed);
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(now.as_secs());
        if now < not_before {
            return Err(CertificateError::NotValidYet.into());
        }
        if now > not_after {
            return Err(CertificateError::Expired.into());
        }
        verify_server_name(&ParsedCertificate::try_from(certificate)?, name)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, TlsError> {
        self.chains.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, TlsError> {
        self.chains.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chains.supported_verify_schemes()
    }
}

/// Formats an error of a TLS client with its causes. A TLS error among them is described in plain words.
pub fn explain(error: &(dyn Error + 'static)) -> String {
    explain_for(error, "a CA file (-ca-file on the command line) or SSL_CERT_FILE")
}

/// Like [`explain`], for a client whose CAs come from `ca_setting`.
#[doc(hidden)]
pub fn explain_for(error: &(dyn Error + 'static), ca_setting: &str) -> String {
    let tls = tls_cause(error);
    if let Some(problem) = tls.and_then(missing_trust) {
        return format!("the server's certificate {problem} with {ca_setting}");
    }

    tls.and_then(explanation).map_or_else(|| error_chain::format(error), str::to_owned)
}

/// Describes the error of a TLS server, if it has rejected a client's certificate.
#[doc(hidden)]
pub fn explain_client_certificate(error: &(dyn Error + 'static)) -> Option<String> {
    let TlsError::InvalidCertificate(cause) = tls_cause(error)? else { return None };

    Some(match cause {
        // rustls exposes this error of its verifier only by name.
        CertificateError::Other(other) if other.to_string() == "UnsupportedCertVersion" => {
            "it is X.509 version 1, and version 3 is required: issue it again, and add \
             -extfile <(echo extendedKeyUsage=clientAuth) to openssl x509 -req"
                .to_owned()
        }
        CertificateError::UnknownIssuer => "it is not signed by the CA in ca_file or ca_path".to_owned(),
        other => other.to_string(),
    })
}

fn tls_cause<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a TlsError> {
    error_chain::causes(error).find_map(|mut cause| {
        // An `io::Error` does not report the error that it wraps as its source.
        while let Some(inner) = cause.downcast_ref::<io::Error>().and_then(io::Error::get_ref) {
            cause = inner;
        }
        cause.downcast_ref::<TlsError>()
    })
}

/// Describes an error that another trusted CA would fix.
fn missing_trust(error: &TlsError) -> Option<&'static str> {
    match error {
        TlsError::InvalidCertificate(CertificateError::UnknownIssuer) => {
            Some("is signed by an unknown authority; trust its CA")
        }
        // rustls exposes this error of its verifier only by name.
        TlsError::InvalidCertificate(CertificateError::Other(other)) if other.to_string() == "CaUsedAsEndEntity" => {
            Some("is self-signed or a CA, and is not trusted; trust it")
        }
        _ => None,
    }
}

fn explanation(error: &TlsError) -> Option<&'static str> {
    use AlertDescription as Alert;
    Some(match error {
        TlsError::InvalidCertificate(CertificateError::Expired) => "the server's certificate has expired",
        TlsError::InvalidCertificate(CertificateError::NotValidYet) => "the server's certificate is not valid yet",
        TlsError::InvalidCertificate(
            CertificateError::BadSignature
            | CertificateError::UnsupportedSignatureAlgorithmContext { .. }
            | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. },
        ) => {
            "the server's certificate has a signature that is invalid, uses SHA-1, or is from an RSA key under 2048 bits"
        }
        // rustls exposes this error of its verifier only by name.
        TlsError::InvalidCertificate(CertificateError::Other(other))
            if other.to_string() == "UnsupportedCertVersion" =>
        {
            "the server's certificate is X.509 version 1 and names no host; issue one with a subjectAltName"
        }
        TlsError::AlertReceived(Alert::HandshakeFailure | Alert::InsufficientSecurity) => {
            "the server ended the handshake: it requires a client certificate, or offers only old cipher suites (CBC, \
             or RSA key exchange); enable ECDHE with AES-GCM or ChaCha20 on it"
        }
        TlsError::AlertReceived(Alert::ProtocolVersion) | TlsError::PeerIncompatible(_) => {
            "the server offers no supported TLS version or cipher suite; enable TLS 1.2 or 1.3 with ECDHE on it"
        }
        TlsError::AlertReceived(Alert::CertificateRequired) => "the server requires a client certificate",
        TlsError::AlertReceived(Alert::UnknownCA | Alert::BadCertificate) => {
            "the server rejected the client certificate"
        }
        TlsError::InvalidMessage(_) => "the server did not respond with TLS; check whether the port serves plain HTTP",
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ServerCa;

    const DAY: u64 = 24 * 3600;
    const NOW: u64 = 1_900_000_000;

    fn at(seconds: u64) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)
    }

    /// A certificate as `openssl req -x509` makes it: self-signed and marked as a CA.
    fn self_signed() -> CertificateDer<'static> {
        let mut params = pki::ca_params("localhost", 0);
        params.subject_alt_names = vec![rcgen::SanType::DnsName("localhost".try_into().unwrap())];
        pki::set_validity(&mut params, at(NOW), Duration::from_secs(DAY), None);
        params.self_signed(&pki::new_key().unwrap()).unwrap().der().clone()
    }

    #[test]
    fn trusted_self_signed_certificate_is_checked_for_name_and_validity() {
        let (trusted, other) = (self_signed(), self_signed());
        let mut roots = RootCertStore::empty();
        roots.add(trusted.clone()).unwrap();
        let verifier = verifier(roots).unwrap();
        let verify = |certificate, name: &'static str, now| {
            let now = UnixTime::since_unix_epoch(Duration::from_secs(now));
            let verified = verifier.verify_server_cert(certificate, &[], &name.try_into().unwrap(), &[], now);
            verified.map(drop).map_err(|error| explain(&io::Error::other(io::Error::other(error))))
        };
        assert_eq!(verify(&trusted, "localhost", NOW), Ok(()));
        for (certificate, name, now, expected) in [
            (&trusted, "elsewhere", NOW, "not valid for name"),
            (&trusted, "localhost", NOW + 2 * DAY, "has expired"),
            (&trusted, "localhost", NOW - DAY, "not valid yet"),
            (&other, "localhost", NOW, "self-signed or a CA, and is not trusted"),
        ] {
            let error = verify(certificate, name, now).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn variables_add_to_the_bundle_or_together_replace_it() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name).display().to_string();
        std::fs::create_dir(path("certs")).unwrap();
        for name in ["bundle", "file", "certs/a", "certs/b"] {
            std::fs::write(path(name), ServerCa::create("dc1", "consul", at(NOW)).unwrap().certificate_pem()).unwrap();
        }
        let (bundle, file, list) = (path("bundle"), path("file"), format!("{}:{}", path("none"), path("certs")));
        let count = |file, list| roots_from(file, list, &[bundle.as_str()]).map(|roots| roots.len());
        let (file, list) = (Some(file.as_str()), Some(list.as_str()));
        assert_eq!([count(None, None), count(file, None), count(None, list), count(file, list)], [1, 2, 3, 3].map(Ok));
        assert!(count(Some("/nowhere"), None).unwrap_err().starts_with("SSL_CERT_FILE: cannot read /nowhere"));
        assert!(roots_from(None, None, &[]).unwrap_err().contains("no CA certificates"));
    }
}
