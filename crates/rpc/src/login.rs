//! The `login/1` protocol for agents that have no certificate yet: server hello, request, reply.
//!
//! A frame is a four-byte big-endian length followed by that many bytes of CBOR. After a grant, a server may send
//! one more frame, `true`, and then serves RPC on the connection as it would for the new certificate. Clients and servers
//! of 0.3.0 and older close the connection instead.

use std::io;
use std::time::Duration;

use lictor_runtime::transport::ALPN_LOGIN;
use lictor_runtime::{Stream, Transport};
use lictor_types::rpc::{Login, LoginGrant, LoginHello, LoginReply};
use lictor_types::{ApiError, encoding};
use minicbor::{Decode, Encode};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::connection::invalid;

/// Maximum frame size. It is small because the peer is not authenticated yet.
const FRAME_BYTES_MAX: usize = 64 * 1024;
/// Timeout of a login, including the server's call to Kubernetes.
pub const LOGIN_LIMIT: Duration = Duration::from_secs(15);

/// Timeout of the frame that offers RPC, which follows the grant at once.
const OFFER_LIMIT: Duration = Duration::from_secs(1);

/// The connection of a granted login.
#[doc(hidden)]
#[non_exhaustive]
pub struct LoginConnection {
    pub(crate) address: String,
    pub(crate) stream: Stream,
}

impl LoginConnection {
    /// Returns the connection if the server serves RPC on it.
    pub(crate) async fn if_offered(mut self) -> Option<Self> {
        let offer = tokio::time::timeout(OFFER_LIMIT, read_frame::<bool, _>(&mut self.stream)).await;
        matches!(offer, Ok(Ok(true))).then_some(self)
    }
}

/// Why a login failed.
#[derive(Debug, thiserror::Error)]
pub enum LoginError {
    /// The server was unreachable or closed the connection.
    #[error("cannot log in at {address}: {source}")]
    Connection {
        /// The server's address.
        address: String,
        /// The cause.
        source: io::Error,
    },
    /// The servers have no cluster yet; try again.
    #[error("{address} is not part of a cluster yet; it accepts logins once the servers have elected a leader")]
    NotReady {
        /// The server's address.
        address: String,
    },
    /// The request could not be built.
    #[error("failed to build the login request: {0}")]
    Request(String),
    /// The server rejected the login.
    #[error("{address} rejected the login: {refusal}")]
    Refused {
        /// The server's address.
        address: String,
        /// The server's error.
        refusal: ApiError,
    },
}

/// Logs in at the server at `address`. The CSR in the result of `build_request` must name the trust domain from the
/// server's hello.
///
/// # Errors
/// The server was not reached in time, has no cluster yet, or rejected the login.
pub async fn login<A>(transport: &dyn Transport, address: &str, build_request: A) -> Result<LoginGrant, LoginError>
where
    A: FnOnce(&LoginHello) -> Result<Login, String> + Send,
{
    Ok(login_and_retain(transport, address, build_request).await?.0)
}

/// Like [`login`], and leaves the connection open.
pub(crate) async fn login_and_retain(
    transport: &dyn Transport,
    address: &str,
    build_request: impl FnOnce(&LoginHello) -> Result<Login, String> + Send,
) -> Result<(LoginGrant, LoginConnection), LoginError> {
    let broken = |source: io::Error| LoginError::Connection { address: address.into(), source };
    let exchange = async {
        let mut stream = transport.dial(address, ALPN_LOGIN).await.map_err(broken)?;
        let hello: LoginHello = read_frame(&mut stream).await.map_err(broken)?;
        if hello.trust_domain.is_empty() {
            return Err(LoginError::NotReady { address: address.into() });
        }
        let request = build_request(&hello).map_err(LoginError::Request)?;
        write_frame(&mut stream, &request).await.map_err(broken)?;
        match read_frame(&mut stream).await.map_err(broken)? {
            LoginReply::Granted(grant) => Ok((grant, LoginConnection { address: address.into(), stream })),
            LoginReply::Refused(error) => Err(LoginError::Refused { address: address.into(), refusal: error }),
        }
    };
    tokio::time::timeout(LOGIN_LIMIT, exchange).await.unwrap_or_else(|_| {
        let text = format!("timed out after {} s", LOGIN_LIMIT.as_secs());
        Err(broken(io::Error::new(io::ErrorKind::TimedOut, text)))
    })
}

/// Reads one frame.
///
/// # Errors
/// The stream closed, or the frame is too large or does not decode as a `T`.
pub async fn read_frame<T, R>(stream: &mut R) -> io::Result<T>
where
    T: for<'b> Decode<'b, ()>,
    R: AsyncRead + Unpin,
{
    let length = stream.read_u32().await? as usize;
    if length > FRAME_BYTES_MAX {
        return Err(invalid(format!("frame of {length} bytes is too large; at most {FRAME_BYTES_MAX} are allowed")));
    }
    let mut bytes = vec![0; length];
    stream.read_exact(&mut bytes).await?;
    encoding::decode(&bytes).map_err(invalid)
}

/// Writes one frame.
///
/// # Errors
/// The frame is too large, or the stream is broken.
pub async fn write_frame<T, W>(stream: &mut W, message: &T) -> io::Result<()>
where
    T: Encode<()>,
    W: AsyncWrite + Unpin,
{
    let bytes = encoding::encode(message);
    if bytes.len() > FRAME_BYTES_MAX {
        let length = bytes.len();
        return Err(invalid(format!("frame of {length} bytes is too large; at most {FRAME_BYTES_MAX} are allowed")));
    }
    let mut frame = (bytes.len() as u32).to_be_bytes().to_vec();
    frame.extend_from_slice(&bytes);
    stream.write_all(&frame).await?;
    stream.flush().await
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use lictor_runtime::Tasks;

    use super::*;
    use crate::testing::Network;

    #[tokio::test]
    async fn frame_round_trips_and_oversized_frame_is_not_read() {
        let (mut left, mut right) = tokio::io::duplex(256);
        write_frame(&mut left, &"hello".to_owned()).await.unwrap();
        assert_eq!(read_frame::<String, _>(&mut right).await.unwrap(), "hello");
        left.write_all(&u32::MAX.to_be_bytes()).await.unwrap();
        let error = read_frame::<String, _>(&mut right).await.unwrap_err();
        assert!(error.to_string().contains("at most 65536"), "{error}");
        let error = write_frame(&mut left, &"x".repeat(FRAME_BYTES_MAX)).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
    }

    fn request() -> Login {
        Login { proof: "p".into(), node: "n1".parse().unwrap(), services: Vec::new(), csr: Vec::new(), node_id: None }
    }

    /// Starts a server that sends this trust domain in its hello and rejects the login, quoting the node name.
    fn network(trust_domain: &'static str, tasks: &Tasks) -> Network {
        let (network, owner) = (Network::default(), tasks.clone());
        let listener = move |mut stream| {
            owner.spawn(async move {
                let hello =
                    LoginHello { trust_domain: trust_domain.into(), datacenter: "dc1".into(), cluster_id: None };
                write_frame(&mut stream, &hello).await.unwrap();
                if let Ok(request) = read_frame::<Login, _>(&mut stream).await {
                    let error = ApiError::permission_denied(format!("no {}", request.node));
                    write_frame(&mut stream, &LoginReply::Refused(error)).await.unwrap();
                }
            });
        };
        network.listen("server:1", Arc::new(listener));
        network
    }

    #[tokio::test(start_paused = true)]
    async fn request_is_built_from_hello_and_rejection_is_returned() {
        let tasks = Tasks::new();
        let network = network("t.consul", &tasks);
        let mut received = String::new();
        let build_request = |hello: &LoginHello| {
            received.clone_from(&hello.trust_domain);
            Ok(request())
        };
        let error = login(&network, "server:1", build_request).await.err().unwrap();
        assert_eq!(error.to_string(), "server:1 rejected the login: Permission denied: no n1");
        assert_eq!(received, "t.consul");
    }

    #[tokio::test(start_paused = true)]
    async fn credential_is_not_sent_to_server_without_cluster() {
        let tasks = Tasks::new();
        let network = network("", &tasks);
        let error = login(&network, "server:1", |_| panic!("no request may be built")).await.err().unwrap();
        assert!(matches!(error, LoginError::NotReady { .. }), "{error}");
    }
}
