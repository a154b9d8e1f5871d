//! One HTTP/1.1 request on a connection of its own, for S3 and STS.
//!
//! No error contains the URL's query or more of a response than its code and message: both can hold credentials.

use std::io::Write;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use http::{Request, StatusCode, Uri, header};
use http_body_util::{BodyExt, Limited};
use lictor_client::one_shot::{self, ConnectError, TlsError};
use lictor_client::stream::SentBody;
use lictor_identity::trust;
use lictor_runtime::{Resolver, Stream, error_chain};
use tokio::time::timeout;

/// Timeout of one TCP connect, and of the TLS handshake.
const DIAL_TIMEOUT: Duration = Duration::from_secs(10);
/// How many of a host's addresses are tried.
const ADDRESSES_MAX: usize = 3;
/// How long a server may send nothing.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The slowest upload that does not time out.
const BYTES_PER_SECOND_MIN: u64 = 256 * 1024;
/// The most that is read of an error response.
const ERROR_BYTES_MAX: usize = 64 * 1024;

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
    let (mut sender, connection) = one_shot::handshake(stream).await.map_err(|error| transport(&error))?;
    let exchange = async {
        let limit = IDLE_TIMEOUT + Duration::from_secs(length / BYTES_PER_SECOND_MIN);
        let response = timeout(limit, sender.send_request(request)).await.map_err(|_| silent(limit))?;
        let (head, mut body) = response.map_err(|error| transport(&error))?.into_parts();
        if !head.status.is_success() {
            let string = timeout(IDLE_TIMEOUT, Limited::new(body, ERROR_BYTES_MAX).collect()).await;
            // Without the body, the status alone describes the error.
            let string = string.ok().and_then(Result::ok).map(|body| body.to_bytes()).unwrap_or_default();
            return Err(refused(head.status, &String::from_utf8_lossy(&string)));
        }
        while let Some(frame) = timeout(IDLE_TIMEOUT, body.frame()).await.map_err(|_| silent(IDLE_TIMEOUT))? {
            if let Some(bytes) = frame.map_err(|error| transport(&error))?.data_ref() {
                sink.write_all(bytes).map_err(|error| transport(&error))?;
            }
        }
        Ok(())
    };
    connection.drive(exchange).await.map_err(|failed| failed.error)
}

/// A body that is in memory, with its length.
pub(super) fn string(string: String) -> (SentBody, u64) {
    let length = string.len() as u64;
    (http_body_util::Full::new(string.into()).map_err(|never| match never {}).boxed_unsync(), length)
}

/// The text of the first XML element of this name. The elements that are read have no attributes and no children.
pub(super) fn element<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    Some(xml.split_once(&format!("<{name}>"))?.1.split_once('<')?.0.trim())
}

async fn connect(uri: &Uri, ca_file: Option<&Path>) -> Result<Stream, String> {
    let is_tls = uri.scheme_str() == Some("https");
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    let port = uri.port_u16().unwrap_or(if is_tls { 443 } else { 80 });
    let mut addresses =
        one_shot::resolve(&Resolver::from_system(), host, port).await.map_err(|error| error.to_string())?;
    addresses.truncate(ADDRESSES_MAX);
    let stream = one_shot::connect(&addresses, Some(DIAL_TIMEOUT)).await.map_err(
        |ConnectError { address, cause, .. }| match address {
            Some(address) => format!("failed to connect to {} port {port}: {cause}", address.ip()),
            None => format!("{host} has no address"),
        },
    )?;
    if !is_tls {
        return Ok(Box::new(stream));
    }
    match timeout(DIAL_TIMEOUT, one_shot::tls(stream, tls(ca_file)?, host)).await {
        Ok(Ok(stream)) => Ok(stream),
        Ok(Err(TlsError::Name(error))) => Err(format!("{host:?}: {error}")),
        Ok(Err(error)) => Err(format!("TLS handshake failed: {error} (for a private CA, set caSecretName)")),
        Err(_) => Err(format!("TLS handshake timed out after {DIAL_TIMEOUT:?}")),
    }
}

fn tls(ca_file: Option<&Path>) -> Result<Arc<rustls::ClientConfig>, String> {
    let mut roots = rustls::RootCertStore::empty();
    match ca_file {
        Some(file) => trust::add_file(&mut roots, file).map_err(|error| format!("failed to read the CA: {error}"))?,
        None => roots = trust::system_roots().map_err(|error| format!("{error}: set caSecretName"))?,
    }
    one_shot::tls_config(roots)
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
