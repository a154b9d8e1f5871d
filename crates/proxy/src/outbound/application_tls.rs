//! TLS from the proxy to an application, as a BackendTLSPolicy describes it.

use std::fmt;
use std::io;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use lictor_identity::material::provider;
use lictor_identity::{KeyedChain, trust};
use lictor_route_table::{BackendTls, SubjectAltName};
use lictor_runtime::Clock;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, verify_server_name};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::{TlsConnector, TlsStream, client};
use x509_parser::extensions::GeneralName;

use crate::io::stream::{ReadAhead, Stream, TLS_BUFFER};

/// The system's CAs, which are read once and shared, as they take much memory.
static SYSTEM: LazyLock<Result<Anchors, String>> = LazyLock::new(|| trust::verifier(trust::system_roots()?));

/// The certificate that a gateway presents to its backends.
pub(super) type ClientCertificate = Arc<ArcSwapOption<KeyedChain>>;

/// The client side of TLS to one backend.
pub(super) struct ApplicationTls {
    pub(super) settings: BackendTls,
    name: ServerName<'static>,
    verifier: Arc<Verifier>,
    certificate: ClientCertificate,
}

/// Verifies a chain, and then its SNI.
type Anchors = Arc<dyn ServerCertVerifier>;

struct Verifier {
    anchors: Anchors,
    /// If there are any, they replace the SNI as the expected name.
    names: Vec<SubjectAltName>,
    clock: Arc<dyn Clock>,
}

impl ApplicationTls {
    /// Fails with the cause if the hostname or the CAs are unusable.
    pub(super) fn new(
        settings: BackendTls,
        certificate: ClientCertificate,
        clock: Arc<dyn Clock>,
    ) -> Result<Self, String> {
        let hostname = &settings.hostname;
        let name = ServerName::try_from(hostname.clone()).map_err(|_| format!("{hostname:?} is not a hostname"))?;
        let anchors = match &settings.roots {
            Some(pem) => {
                let mut roots = RootCertStore::empty();
                roots.add_parsable_certificates(CertificateDer::pem_slice_iter(pem.as_bytes()).flatten());
                trust::verifier(roots)?
            }
            None => SYSTEM.clone()?,
        };
        let verifier = Arc::new(Verifier { anchors, names: settings.subject_alt_names.clone(), clock });
        Ok(Self { settings, name, verifier, certificate })
    }

    /// Performs the handshake on a plain connection.
    pub(super) async fn over_socket(&self, socket: TcpStream, alpn: Option<&[u8]>) -> io::Result<Stream> {
        Ok(TlsStream::Client(self.handshake(ReadAhead::from(socket), alpn).await?).into())
    }

    /// Performs the handshake through the endpoint's sidecar.
    pub(super) async fn inside(&self, mtls: Stream, alpn: Option<&[u8]>) -> io::Result<Stream> {
        Ok(self.handshake(mtls, alpn).await?.into())
    }

    async fn handshake<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
        alpn: Option<&[u8]>,
    ) -> io::Result<client::TlsStream<S>> {
        let builder = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
        let builder = builder.map_err(io::Error::other)?.dangerous();
        let builder =
            builder.with_custom_certificate_verifier(Arc::clone(&self.verifier) as Arc<dyn ServerCertVerifier>);
        let mut config = match self.certificate.load_full() {
            Some(own) => builder.with_client_cert_resolver(own.as_client_certificate()),
            None => builder.with_no_client_auth(),
        };
        config.resumption = Resumption::disabled();
        config.alpn_protocols.extend(alpn.map(<[u8]>::to_vec));
        let limit_buffer = |session: &mut rustls::ClientConnection| session.set_buffer_limit(Some(TLS_BUFFER));
        let connected =
            TlsConnector::from(Arc::new(config)).connect_with(self.name.clone(), stream, limit_buffer).await;
        connected.map_err(|error| {
            let cause = trust::explain_for(&error, "caCertificateRefs of the BackendTLSPolicy");
            io::Error::new(error.kind(), format!("TLS to {}: {cause}", self.settings.hostname))
        })
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        sni: &ServerName<'_>,
        ocsp: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let now = UnixTime::since_unix_epoch(Duration::from_millis(self.clock.unix_millis()));
        match self.anchors.verify_server_cert(certificate, intermediates, sni, ocsp, now) {
            verified if self.names.is_empty() => return verified,
            // The name is checked last, so the chain is valid.
            Ok(_)
            | Err(rustls::Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
            )) => {}
            Err(error) => return Err(error),
        }
        let parsed = ParsedCertificate::try_from(certificate)?;
        let (_, x509) = x509_parser::parse_x509_certificate(certificate).map_err(|_| CertificateError::BadEncoding)?;
        let extension = x509.subject_alternative_name().map_err(|_| CertificateError::BadEncoding)?;
        let listed = extension.as_ref().map_or(&[][..], |it| &it.value.general_names);
        let is_in_certificate = |name: &SubjectAltName| match name {
            // A wildcard is no server name, and matches only the same wildcard.
            SubjectAltName::Hostname(name) => match ServerName::try_from(name.as_str()) {
                Ok(name) => verify_server_name(&parsed, &name).is_ok(),
                Err(_) => {
                    listed.iter().any(|it| matches!(it, GeneralName::DNSName(it) if it.eq_ignore_ascii_case(name)))
                }
            },
            SubjectAltName::Uri(uri) => listed.iter().any(|it| matches!(it, GeneralName::URI(it) if it == uri)),
            _ => false,
        };
        if !self.names.iter().any(is_in_certificate) {
            return Err(CertificateError::NotValidForName.into());
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.anchors.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.anchors.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.anchors.supported_verify_schemes()
    }
}

impl fmt::Debug for Verifier {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Verifier").field("names", &self.names).finish_non_exhaustive()
    }
}
