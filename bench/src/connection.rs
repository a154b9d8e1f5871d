//! A keep-alive connection: HTTP/1.1, or gRPC directly on HTTP/2 to avoid a framework's CPU overhead.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, bail};
use bytes::{BufMut, Bytes, BytesMut};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http2;
use hyper::{HeaderMap, Request, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioIo};
use lictor_runtime::Tasks;
use tokio::net::TcpStream;
use tokio::runtime::{Builder, Runtime};

use crate::http1::Http1;

/// Request timeout, after which the connection is dropped.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// A complete or streaming request body.
pub(crate) type Body = UnsyncBoxBody<Bytes, std::convert::Infallible>;

/// A server's client protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Protocol {
    /// Consul's HTTP API.
    Http,
    /// etcd's gRPC.
    Grpc,
}

/// An open connection.
pub(crate) enum Connection {
    Http(Http1<TcpStream>),
    Grpc(http2::SendRequest<Body>),
}

impl Connection {
    /// Dials `address`, which is `host:port`.
    pub(crate) async fn open(protocol: Protocol, address: &str, tasks: &Tasks) -> anyhow::Result<Self> {
        let stream = TcpStream::connect(address.parse::<SocketAddr>()?).await?;
        stream.set_nodelay(true)?;
        Ok(match protocol {
            Protocol::Http => Self::Http(Http1::new(stream)),
            Protocol::Grpc => {
                let (sender, connection) = http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
                // Connection errors surface in the requests.
                tasks.spawn(async move { drop(connection.await) });
                Self::Grpc(sender)
            }
        })
    }

    /// Sends a request and reads the full response. For gRPC, returns the message and treats a non-zero status as an
    /// error.
    pub(crate) async fn send(&mut self, request: Request<Bytes>) -> anyhow::Result<(StatusCode, Bytes)> {
        match self {
            Self::Http(connection) => {
                connection.send(&request).await?;
                connection.response().await
            }
            Self::Grpc(sender) => {
                sender.ready().await?;
                let response = sender.send_request(request.map(|body| Full::new(body).boxed_unsync())).await?;
                let (head, body) = response.into_parts();
                let body = body.collect().await?;
                grpc_status(body.trailers().unwrap_or(&head.headers))?;
                let framed = body.to_bytes();
                // Strip the gRPC prefix: a compression flag and a 4-byte length.
                Ok((head.status, framed.slice(framed.len().min(GRPC_PREFIX)..)))
            }
        }
    }
}

/// Length of the gRPC message prefix.
pub(crate) const GRPC_PREFIX: usize = 5;

/// Fails unless `grpc-status` is 0.
pub(crate) fn grpc_status(headers: &HeaderMap) -> anyhow::Result<()> {
    let text = |name: &str| headers.get(name).and_then(|it| it.to_str().ok()).unwrap_or_default();
    let status = text("grpc-status");
    if status != "0" {
        bail!("grpc-status {status:?}: {}", text("grpc-message"));
    }
    Ok(())
}

/// A message as gRPC frames it.
pub(crate) fn grpc_frame(message: &impl prost::Message) -> Bytes {
    let mut framed = BytesMut::with_capacity(GRPC_PREFIX + message.encoded_len());
    framed.put_u8(0);
    framed.put_u32(message.encoded_len() as u32);
    framed.put_slice(&message.encode_to_vec());
    framed.freeze()
}

/// Builds a gRPC request.
pub(crate) fn grpc_request<B>(address: &str, method: &str, body: B) -> anyhow::Result<Request<B>> {
    let request = Request::builder().method("POST").uri(format!("http://{address}/{method}"));
    let request = request.header("content-type", "application/grpc").header("te", "trailers");
    request.body(body).context("failed to build gRPC request")
}

/// A single-threaded runtime for driving connections.
pub(crate) fn runtime() -> anyhow::Result<Runtime> {
    Ok(Builder::new_current_thread().enable_all().build()?)
}

/// Sends one request on a new connection and returns the body of a successful response.
pub(crate) fn once(address: &str, method: &str, path: &str, body: Vec<u8>) -> anyhow::Result<Vec<u8>> {
    let request = Request::builder().method(method).uri(path).header("Host", address);
    let (status, body) = alone(Protocol::Http, address, request.body(body.into())?)?;
    if !status.is_success() {
        bail!("{method} {path}: {status}: {}", String::from_utf8_lossy(&body));
    }
    Ok(body.to_vec())
}

/// Sends one request on a new connection.
pub(crate) fn alone(protocol: Protocol, address: &str, request: Request<Bytes>) -> anyhow::Result<(StatusCode, Bytes)> {
    runtime()?.block_on(async {
        let tasks = Tasks::new();
        let exchange = async { Connection::open(protocol, address, &tasks).await?.send(request).await };
        let response = tokio::time::timeout(REQUEST_TIMEOUT, exchange).await.context("request timed out");
        tasks.cancel();
        response?
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_or_nonzero_grpc_status_is_an_error() {
        let mut headers = HeaderMap::new();
        assert!(grpc_status(&headers).is_err());
        headers.insert("grpc-status", "14".parse().expect("a value"));
        assert!(grpc_status(&headers).is_err());
        headers.insert("grpc-status", "0".parse().expect("a value"));
        assert!(grpc_status(&headers).is_ok());
    }
}
