//! One HTTP/1.1 request on a connection of its own, for S3 and STS.
//!
//! No error contains the URL's query or more of a response than its code and message: both can hold credentials.

use std::io::Write;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use http::{Request, StatusCode, Uri, header};
use http_body_util::{BodyExt, Limited};
use hyper_util::rt::TokioIo;
use lictor_client::stream::SentBody;
use lictor_identity::trust;
use lictor_runtime::{Resolver, error_chain};
use rustls_pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

/// Timeout of one TCP connect, and of the TLS handshake.
const DIAL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a server may send nothing.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The slowest upload that does not time out.
const BYTES_PER_SECOND_MIN: u64 = 256 * 1024;
/// The most that is read of an error response.
const ERROR_BYTES_MAX: usize = 64 * 1024;

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("{0}")]
    Transport(String),
    #[error("status {status}: {code}: {message}")]
    Status { status: u16, code: String, message: String },
}

impl Error {
    pub(super) fn is_transient(&self) -> bool {
        matches!(self, Self::Transport(_) | Self::Status { status: 408 | 429 | 500.., .. })
    }
}

/// Sends a request with an absolute URL and a body of `length` bytes, and writes the body of a successful response to
/// `sink`. Without `ca_file`, the system's CAs verify the server.
pub(super) async fn send(
    request: http::request::Builder,
    (body, length): (SentBody, u64),
    ca_file: Option<&Path>,
    sink: &mut impl Write,
) -> Result<(), Error> {
    let uri = request.uri_ref().cloned().ok_or_else(|| Error::Transport("the endpoint is not a URL".to_owned()))?;
    let stream = connect(&uri, ca_file).await.map_err(Error::Transport)?;
    let request: Request<SentBody> = request
        .uri(uri.path_and_query().map_or("/", |path| path.as_str()))
        .header(header::HOST, uri.authority().map_or("", |authority| authority.as_str()))
        .header(header::CONTENT_LENGTH, length)
        .body(body)
        .map_err(|error| transport(&error))?;
    let handshake = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await;
    let (mut sender, connection) = handshake.map_err(|error| transport(&error))?;
    let exchange = async {
        let limit = IDLE_TIMEOUT + Duration::from_secs(length / BYTES_PER_SECOND_MIN);
        let response = timeout(limit, sender.send_request(request)).await.map_err(|_| silent(limit))?;
        let (head, mut body) = response.map_err(|error| transport(&error))?.into_parts();
        if !head.status.is_success() {
            let text = timeout(IDLE_TIMEOUT, Limited::new(body, ERROR_BYTES_MAX).collect()).await;
            // Without the body, the status alone describes the error.
            let text = text.ok().and_then(Result::ok).map(|body| body.to_bytes()).unwrap_or_default();
            return Err(refused(head.status, &String::from_utf8_lossy(&text)));
        }
        while let Some(frame) = timeout(IDLE_TIMEOUT, body.frame()).await.map_err(|_| silent(IDLE_TIMEOUT))? {
            if let Some(bytes) = frame.map_err(|error| transport(&error))?.data_ref() {
                sink.write_all(bytes).map_err(|error| transport(&error))?;
            }
        }
        Ok(())
    };
    let drive = async {
        // The request or its response reports the connection's error.
        let _ = connection.await;
        std::future::pending().await
    };
    tokio::select! {
        result = exchange => result,
        result = drive => result,
    }
}

/// A body that is in memory, with its length.
pub(super) fn text(text: String) -> (SentBody, u64) {
    let length = text.len() as u64;
    (http_body_util::Full::new(text.into()).map_err(|never| match never {}).boxed_unsync(), length)
}

/// The text of the first XML element of this name. The elements that are read have no attributes and no children.
pub(super) fn element<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    Some(xml.split_once(&format!("<{name}>"))?.1.split_once('<')?.0.trim())
}

async fn connect(uri: &Uri, ca_file: Option<&Path>) -> Result<Box<dyn Stream>, String> {
    let is_tls = uri.scheme_str() == Some("https");
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    let port = uri.port_u16().unwrap_or(if is_tls { 443 } else { 80 });
    let addresses = match host.parse() {
        Ok(address) => vec![address],
        Err(_) => Resolver::from_system().resolve_host(host).await.map_err(|error| error.to_string())?,
    };
    let mut connected = Err(format!("{host} has no address"));
    for address in addresses.into_iter().take(3) {
        let dialed = timeout(DIAL_TIMEOUT, TcpStream::connect((address, port))).await;
        let dialed = dialed.unwrap_or_else(|_| Err(std::io::ErrorKind::TimedOut.into()));
        connected = dialed.map_err(|error| format!("failed to connect to {address} port {port}: {error}"));
        if connected.is_ok() {
            break;
        }
    }
    let stream = connected?;
    if !is_tls {
        return Ok(Box::new(stream));
    }
    let name = ServerName::try_from(host.to_owned()).map_err(|error| format!("{host:?}: {error}"))?;
    match timeout(DIAL_TIMEOUT, tls(ca_file)?.connect(name, stream)).await {
        Ok(Ok(stream)) => Ok(Box::new(stream)),
        Ok(Err(error)) => Err(format!("TLS handshake failed: {error} (for a private CA, set caSecretName)")),
        Err(_) => Err(format!("TLS handshake timed out after {DIAL_TIMEOUT:?}")),
    }
}

fn tls(ca_file: Option<&Path>) -> Result<TlsConnector, String> {
    let mut roots = rustls::RootCertStore::empty();
    match ca_file {
        Some(file) => trust::add_file(&mut roots, file).map_err(|error| format!("failed to read the CA: {error}"))?,
        None => roots = trust::system_roots().map_err(|error| format!("{error}: set caSecretName"))?,
    }
    let config = rustls::ClientConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?
        .dangerous()
        .with_custom_certificate_verifier(trust::verifier(roots)?)
        .with_no_client_auth();
    Ok(TlsConnector::from(Arc::new(config)))
}

fn transport(error: &dyn std::error::Error) -> Error {
    Error::Transport(error_chain::format(error))
}

fn silent(limit: Duration) -> Error {
    Error::Transport(format!("no response within {limit:?}"))
}

fn refused(status: StatusCode, body: &str) -> Error {
    let code = element(body, "Code").or(status.canonical_reason()).unwrap_or_default().chars().take(64).collect();
    let message = element(body, "Message").unwrap_or("no message").chars().take(300).collect();
    Error::Status { status: status.as_u16(), code, message }
}
