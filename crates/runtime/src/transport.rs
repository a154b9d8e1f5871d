//! The RPC transport abstraction: byte streams with an authenticated peer.
//!
//! In production a stream is mTLS over TCP. In simulation it is in memory, with an asserted identity. Both run the same
//! code above this trait.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use tokio::io::{AsyncRead, AsyncWrite};

use crate::conn_limit::ConnPermit;

/// Raft's own framed stream, between servers only.
pub const ALPN_RAFT: &str = "raft/1";
/// RPC over HTTP/2.
pub const ALPN_RPC: &str = "h2";
/// The one protocol that takes no client certificate: it hands out the first one.
pub const ALPN_LOGIN: &str = "login/1";

/// A peer's identity, as authenticated by its certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerIdentity {
    /// A server of this datacenter: its chain ends at the server CA.
    Server,
    /// A server of another datacenter, whose chain ends at the same server CA. It speaks [`ALPN_RPC`] alone.
    ServerElsewhere {
        /// The datacenter in its certificate.
        datacenter: String,
    },
    /// A client agent or a sidecar's agent: `node` is its node name.
    Client {
        /// The node name in its certificate.
        node: String,
    },
    /// A workload: `service` is its service name.
    Workload {
        /// The service name in its certificate.
        service: String,
    },
    /// An unauthenticated peer, which may use only [`ALPN_LOGIN`].
    Anonymous,
}

/// A duplex byte stream.
pub trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

/// An owned duplex byte stream.
pub type Stream = Box<dyn Duplex>;

/// An in-process connector that needs no socket, certificate or port.
#[derive(Clone)]
pub struct Within(Arc<dyn Fn() -> Stream + Send + Sync>);

impl Within {
    /// `connect` returns a stream whose other end is being served.
    pub fn new(connect: impl Fn() -> Stream + Send + Sync + 'static) -> Self {
        Self(Arc::new(connect))
    }

    /// Opens a new stream.
    pub fn connect(&self) -> Stream {
        (self.0)()
    }
}

impl Default for Within {
    /// A connector whose streams are already closed.
    fn default() -> Self {
        Self::new(|| Box::new(tokio::io::empty()))
    }
}

impl fmt::Debug for Within {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Within")
    }
}

/// An accepted stream.
pub struct Accepted {
    /// The peer's identity.
    pub peer: PeerIdentity,
    /// The protocol that both ends chose: one of the `ALPN_` constants.
    pub protocol: String,
    /// The remote address, for logs and errors.
    pub address: String,
    /// The connection.
    pub stream: Stream,
    /// The per-address connection permit, held while the stream is served. `None` for servers.
    pub place: Option<ConnPermit>,
    /// Remaining validity of the peer's certificate, after which the stream must close. `None` for servers and
    /// anonymous peers.
    pub valid_for: Option<Duration>,
}

/// A future owned on the heap.
///
/// A boxed future is compiled once, in the crate that creates it, while an `async fn` is compiled in every binary that
/// awaits it. Large entry points therefore return this type.
pub type Boxed<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Dials and accepts streams of the server port.
pub trait Transport: Send + Sync + 'static {
    /// Connects to the server at `address` (`host:port`), authenticates it and negotiates `protocol`.
    ///
    /// # Errors
    /// Resolution or the connect fails, or the handshake fails or times out.
    fn dial<'a>(&'a self, address: &'a str, protocol: &'static str) -> Boxed<'a, io::Result<Stream>>;

    /// Expands `address` to one address per server that it currently resolves to.
    fn all_behind<'a>(&'a self, address: &'a str) -> Boxed<'a, Vec<String>> {
        Box::pin(async move { vec![address.to_owned()] })
    }

    /// Whether the listener delays or turns away the handshakes of agents.
    #[doc(hidden)]
    fn is_busy(&self) -> bool {
        false
    }

    /// Sets whether the listener delays the handshakes of logins.
    #[doc(hidden)]
    fn hold_logins(&self, _is_held: bool) {}

    /// Waits for the next incoming stream whose handshake succeeded. Failed handshakes are logged and skipped.
    ///
    /// # Errors
    /// Only when the listener itself is broken.
    fn accept(&self) -> Boxed<'_, io::Result<Accepted>>;
}

/// A transport shared by its users.
pub type SharedTransport = Arc<dyn Transport>;
