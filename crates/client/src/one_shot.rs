//! The steps of one HTTP/1.1 request on a connection of its own, to any server.
//!
//! ```text
//! resolve -> (the caller's address guard) -> connect -> tls -> handshake -> Connection::drive
//! ```
//!
//! The steps are separate because their callers differ in between: in the addresses that they refuse, their timeouts,
//! their redirect policies and their error messages.
//!
//! Invariants
//! - No task is spawned. Dropping the caller's future closes the connection.
//! - Only [`resolve`] and [`connect`] have a timeout. The caller limits the other steps and the response's size.

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use http_body::Body;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use lictor_identity::trust;
use lictor_runtime::{Resolver, Stream};
use rustls::crypto::aws_lc_rs;
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::{InvalidDnsNameError, ServerName};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Why [`connect`] failed. It displays as its cause, so the caller adds the context.
#[derive(Debug, thiserror::Error)]
#[error("{cause}")]
#[non_exhaustive]
pub struct ConnectError {
    /// The last address that was tried; `None` if there was none.
    pub address: Option<SocketAddr>,
    /// The error of that attempt.
    pub cause: io::Error,
}

/// Why [`tls`] failed. It displays as its cause, so the caller adds the context.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// The server name is neither a DNS name nor an IP address.
    #[error(transparent)]
    Name(InvalidDnsNameError),
    /// The handshake failed. [`trust::explain`] describes the common causes.
    #[error(transparent)]
    Handshake(io::Error),
}

/// Why [`Connection::drive`] failed.
#[derive(Debug)]
#[non_exhaustive]
pub struct ExchangeError<E> {
    /// The error that the exchange returned.
    pub error: E,
    /// The error that broke the connection, if hyper could not pass it to the request. It is then the root cause.
    pub connection: Option<hyper::Error>,
}

/// An HTTP/1.1 connection, which makes progress only in [`Connection::drive`].
#[must_use = "no request is sent until the connection is driven"]
pub struct Connection<B: Body + 'static>(http1::Connection<TokioIo<Stream>, B>);

/// Resolves a host name or an IP address, with or without brackets. The result is never empty.
///
/// # Errors
/// The name is unknown, or the lookup timed out.
pub async fn resolve(resolver: &Resolver, host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    Ok(resolver.resolve_host(host).await?.into_iter().map(|address| SocketAddr::new(address, port)).collect())
}

/// Connects to the first of `addresses` that accepts. `timeout` applies to each attempt.
///
/// # Errors
/// Every attempt failed.
pub async fn connect(addresses: &[SocketAddr], timeout: Option<Duration>) -> Result<TcpStream, ConnectError> {
    let mut last = ConnectError { address: None, cause: io::Error::new(io::ErrorKind::NotFound, "no address") };
    for &address in addresses {
        let attempt = TcpStream::connect(address);
        let result = match timeout {
            Some(timeout) => {
                tokio::time::timeout(timeout, attempt).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
            }
            None => attempt.await,
        };
        match result {
            Ok(stream) => return Ok(stream),
            Err(cause) => last = ConnectError { address: Some(address), cause },
        }
    }
    Err(last)
}

/// A TLS configuration that verifies the server against `roots` and presents no certificate.
///
/// # Errors
/// `roots` is empty.
pub fn tls_config(roots: RootCertStore) -> Result<Arc<ClientConfig>, String> {
    let config = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?
        .dangerous()
        .with_custom_certificate_verifier(trust::verifier(roots)?)
        .with_no_client_auth();
    Ok(Arc::new(config))
}

/// Performs the TLS handshake. `server_name` is a DNS name or an IP address, with or without brackets.
///
/// # Errors
/// The name is invalid, or the handshake failed.
pub async fn tls(stream: TcpStream, config: Arc<ClientConfig>, server_name: &str) -> Result<Stream, TlsError> {
    tls_over(stream, config, server_name).await
}

/// Like [`tls`], on any stream.
#[doc(hidden)]
pub async fn tls_over<S>(stream: S, config: Arc<ClientConfig>, server_name: &str) -> Result<Stream, TlsError>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let name = ServerName::try_from(server_name.trim_matches(['[', ']']).to_owned()).map_err(TlsError::Name)?;
    Ok(Box::new(TlsConnector::from(config).connect(name, stream).await.map_err(TlsError::Handshake)?))
}

/// Starts HTTP/1.1 on `stream` with hyper's default options.
///
/// # Errors
/// hyper rejected the connection.
pub async fn handshake<B>(stream: Stream) -> hyper::Result<(SendRequest<B>, Connection<B>)>
where
    B: Body<Data: Send, Error: Into<BoxError>> + 'static,
{
    handshake_with(&http1::Builder::new(), stream).await
}

/// Like [`handshake`], with the options of `builder`.
///
/// # Errors
/// hyper rejected the connection.
pub async fn handshake_with<B>(
    builder: &http1::Builder,
    stream: Stream,
) -> hyper::Result<(SendRequest<B>, Connection<B>)>
where
    B: Body<Data: Send, Error: Into<BoxError>> + 'static,
{
    let (sender, connection) = builder.handshake(TokioIo::new(stream)).await?;
    Ok((sender, Connection(connection)))
}

impl<B: Body<Data: Send, Error: Into<BoxError>> + 'static> Connection<B> {
    /// Drives the connection until it closes, for an exchange in another task.
    ///
    /// # Errors
    /// The connection failed. The exchange gets that error too.
    #[doc(hidden)]
    pub async fn run(self) -> hyper::Result<()> {
        self.0.await
    }

    /// Runs `exchange`, which sends the request and reads the response, while driving the connection. The connection
    /// closes when `exchange` completes.
    ///
    /// # Errors
    /// `exchange` failed.
    pub async fn drive<T, E>(self, exchange: impl Future<Output = Result<T, E>>) -> Result<T, ExchangeError<E>> {
        let mut exchange = pin!(exchange);
        let connection = tokio::select! {
            result = &mut exchange => return result.map_err(|error| ExchangeError { error, connection: None }),
            closed = self.0 => closed.err(),
        };
        // The server may have sent its complete response before it closed the connection.
        exchange.await.map_err(|error| ExchangeError { error, connection })
    }
}

#[cfg(test)]
mod tests {
    use http::Request;
    use http_body_util::BodyExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
    use tokio::net::{TcpListener, TcpSocket};

    use super::*;

    async fn get(stream: DuplexStream) -> Result<bytes::Bytes, ExchangeError<hyper::Error>> {
        let (mut sender, connection) = handshake(Box::new(stream)).await.unwrap();
        let exchange = async {
            let response = sender.send_request(Request::new(String::new())).await?;
            Ok(response.into_body().collect().await?.to_bytes())
        };
        connection.drive(exchange).await
    }

    /// Responds to one request and closes the connection.
    async fn respond(mut stream: DuplexStream, response: &str) {
        stream.read_u8().await.unwrap();
        stream.write_all(response.as_bytes()).await.unwrap();
    }

    #[tokio::test]
    async fn response_is_read_after_the_server_closes() {
        let (client, server) = tokio::io::duplex(1024);
        let (body, ()) = tokio::join!(get(client), respond(server, "HTTP/1.1 200 OK\r\n\r\nuntil close"));
        assert_eq!(body.unwrap(), "until close");
    }

    #[tokio::test]
    async fn truncated_response_fails_the_exchange() {
        let (client, server) = tokio::io::duplex(1024);
        let (body, ()) = tokio::join!(get(client), respond(server, "HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\ncut"));
        assert_eq!(body.unwrap_err().error.to_string(), "error reading a body from connection");
    }

    #[tokio::test]
    async fn connect_tries_each_address_and_reports_the_last() {
        // A socket that is bound and does not listen refuses connections, and no other test can take its port.
        let sockets = [(); 2].map(|()| TcpSocket::new_v4().unwrap());
        let [first, second] = sockets.each_ref().map(|socket| {
            socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
            socket.local_addr().unwrap()
        });
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let listening = listener.local_addr().unwrap();
        assert_eq!(connect(&[first, listening], None).await.unwrap().peer_addr().unwrap(), listening);
        let error = connect(&[first, second], None).await.unwrap_err();
        assert_eq!((error.address, error.cause.kind()), (Some(second), io::ErrorKind::ConnectionRefused));
    }
}
