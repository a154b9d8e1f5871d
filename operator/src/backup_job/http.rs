//! One HTTP/1.1 request on a connection of its own, for S3 and STS.
//!
//! No error contains the URL's query or more of a response than its code and message: both can hold credentials.

use std::io::Write;
use std::path::Path;
use std::time::Duration;

use http::{Request, StatusCode, Uri, header};
use http_body_util::{BodyExt, Limited};
use lictor_client::outside::{Route, Tls};
use lictor_client::stream::SentBody;
use lictor_client::{forward_proxy, one_shot};
use lictor_identity::trust;
use lictor_runtime::{Resolver, Stream, error_chain};
use rustls::RootCertStore;
use tokio::time::timeout;

/// Timeout of the DNS lookup, the TCP connects and the TLS handshake together.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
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
    let mut tls = None;
    if uri.scheme_str() == Some("https") {
        tls = Some(Tls::trusting(roots(ca_file)?, "caSecretName")?);
    }

    let route = Route::for_uploads(uri)?;
    let connected = timeout(CONNECT_TIMEOUT, route.connect(&Resolver::from_system(), tls, uri)).await;
    let connected = connected.unwrap_or_else(|_| Err(format!("timed out after {CONNECT_TIMEOUT:?}")));

    let host = uri.host().unwrap_or_default();
    connected.map_err(|error| format!("failed to connect to {host} port {}: {error}", forward_proxy::port(uri)))
}

fn roots(ca_file: Option<&Path>) -> Result<RootCertStore, String> {
    let Some(file) = ca_file else {
        return trust::system_roots().map_err(|error| format!("{error}: set caSecretName"));
    };

    let mut roots = RootCertStore::empty();
    trust::add_file(&mut roots, file).map_err(|error| format!("failed to read the CA: {error}"))?;
    Ok(roots)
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
