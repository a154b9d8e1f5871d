//! The inbound proxy: terminates mTLS from the mesh and forwards plain TCP to the application.
//!
//! Invariants
//! - Fails closed: no connection is accepted without a certificate and intentions.
//! - The application sees a connection only after the peer is authenticated and intentions authorize it.
//! - A new denial closes open connections as soon as the sidecar receives it.
//! - Concurrent handshakes and connections are limited, and handshakes time out.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use lictor_identity::{Credentials, SpiffeId, Tls, peer_spiffe_id};
use lictor_runtime::{AcceptFailures, Tasks};
use lictor_types::ServiceName;
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;

use crate::connections::Connections;
use crate::copy::{self, End};
use crate::drain::{Drain, Phase};
use crate::intention::Intentions;
use crate::mesh_ports::{MeshPorts, named_port, port_protocol};
use crate::metrics::{Counters, count};
use crate::socket;

/// TLS handshake timeout.
pub(crate) const HANDSHAKE_LIMIT: Duration = Duration::from_secs(5);
/// Maximum concurrent handshakes across all services. Bounds the memory and CPU that unauthenticated peers can use.
pub(crate) const MAX_HANDSHAKES: usize = 512;
/// Maximum open connections across all services. Each costs two file descriptors and about 60 kB.
pub(crate) const MAX_CONNECTIONS: usize = 8192;
/// Connect timeout for the local application.
const APPLICATION_LIMIT: Duration = Duration::from_secs(5);
/// Limit of the per-connection TLS send buffer: one record.
pub(crate) const TLS_BUFFER: usize = 16 * 1024;

/// The inbound side of one service.
#[derive(Clone)]
pub(crate) struct Inbound {
    pub(crate) service: ServiceName,
    /// Where the application listens.
    pub(crate) application: SocketAddr,
    /// Its other ports.
    pub(crate) ports: MeshPorts,
    pub(crate) tls: Tls,
    pub(crate) credentials: Credentials,
    pub(crate) intentions: Intentions,
    /// Limits shared by all services.
    pub(crate) handshakes: Connections,
    pub(crate) connections: Connections,
    pub(crate) counters: Arc<Counters>,
    pub(crate) drain: Drain,
    pub(crate) tasks: Tasks,
}

impl Inbound {
    /// Waits for a certificate and intentions. The port must not be listened on before then.
    pub(crate) async fn ready(&self) {
        let (mut credentials, mut intentions) = (self.credentials.clone(), self.intentions.clone());
        if credentials.ready().await.is_none() {
            // The publisher is gone, so stay closed.
            std::future::pending::<()>().await;
        }
        intentions.ready().await;
    }

    /// Accepts until the drain reaches [`Phase::Refusing`], then closes the listener. Open connections continue.
    pub(crate) async fn serve(self, listener: TcpListener) {
        let refusing = self.drain.clone();
        let refusing = refusing.reached(Phase::Refusing);
        tokio::pin!(refusing);
        let mut failures = AcceptFailures::new(format!("a connection for {}", self.service));
        loop {
            let accepted = tokio::select! {
                biased;
                () = &mut refusing => return,
                accepted = listener.accept() => accepted,
            };
            match accepted {
                Ok((stream, caller)) => {
                    let inbound = self.clone();
                    // Not cancelled at shutdown: an interrupted connection must be reset, which only its own task can
                    // do.
                    self.tasks.spawn_to_end(async move { inbound.take(stream, caller).await });
                }
                Err(error) => failures.rest(&error).await,
            }
        }
    }

    /// Authenticates, authorizes and proxies one connection.
    async fn take(mut self, stream: TcpStream, caller: SocketAddr) {
        // Any early return is a failure, which the peer must see as a reset.
        socket::reset_on_drop(&stream);
        let Some((mut stream, peer, _permit)) = self.admit(stream, caller).await else { return };
        if let Err(reason) = self.intentions.authorize(&peer) {
            count(&self.counters.denied);
            tracing::info!(service = %self.service, %peer, %caller, reason, "inbound connection denied");
            return;
        }
        if let Some(port) = stream.get_ref().1.alpn_protocol().and_then(named_port) {
            self.application.set_port(port);
        }
        let mut application = match socket::dial(self.application, APPLICATION_LIMIT).await {
            Ok(application) => application,
            Err(error) => {
                count(&self.counters.unreachable);
                tracing::warn!(service = %self.service, address = %self.application, %error,
                    "failed to connect to the application");
                return;
            }
        };
        count(&self.counters.carried);
        let counters = Arc::clone(&self.counters);
        let end = copy::copy(&mut stream, &mut application, &counters.traffic, self.cut(&peer, caller)).await;
        match end {
            End::Finished => socket::end_on_drop(stream.get_ref().0),
            End::Broken(error) => {
                tracing::debug!(service = %self.service, %peer, %error, "inbound connection failed");
                socket::reset_on_drop(&application);
            }
            End::Cancelled => socket::reset_on_drop(&application),
        }
    }

    /// Checks the limits and performs the mTLS handshake. Logs the reason and returns `None` on rejection.
    async fn admit(
        &self,
        stream: TcpStream,
        caller: SocketAddr,
    ) -> Option<(TlsStream<TcpStream>, SpiffeId, crate::connections::ConnectionGuard)> {
        let (Some(credential), true) = (self.credentials.current(), self.intentions.known()) else {
            count(&self.counters.closed);
            tracing::debug!(service = %self.service, %caller, "rejected connection: no certificate or intentions yet");
            return None;
        };
        let (Some(_handshaking), Some(permit)) = (self.handshakes.enter(), self.connections.enter()) else {
            count(&self.counters.full);
            tracing::debug!(service = %self.service, %caller, "rejected connection: inbound limit reached");
            return None;
        };
        let handshake = async {
            socket::prepare(&stream)?;
            let start = LazyConfigAcceptor::new(rustls::server::Acceptor::default(), stream).await?;
            let mut config = self.tls.mesh_server(&credential).map_err(std::io::Error::other)?;
            let agreed = self.ports.agree(&start.client_hello());
            if let Some(port) = agreed.await {
                Arc::make_mut(&mut config).alpn_protocols = vec![port_protocol(port)];
            }
            let limit_buffer = |session: &mut rustls::ServerConnection| session.set_buffer_limit(Some(TLS_BUFFER));
            let stream = start.into_stream_with(config, limit_buffer).await?;
            let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
            let peer = peer_spiffe_id(chain).map_err(std::io::Error::other)?;
            std::io::Result::Ok((stream, peer))
        };
        // Boxed: the handshake future is large and would otherwise occupy memory for the connection's lifetime.
        let handshake = Box::pin(tokio::time::timeout(HANDSHAKE_LIMIT, handshake));
        let outcome = tokio::select! {
            biased;
            () = self.tasks.stopping() => return None,
            outcome = handshake => outcome.unwrap_or_else(|_| Err(std::io::ErrorKind::TimedOut.into())),
        };
        match outcome {
            Ok((stream, peer)) => Some((stream, peer, permit)),
            Err(error) => {
                count(&self.counters.handshake_failed);
                if error.kind() == std::io::ErrorKind::UnexpectedEof {
                    // TCP health checks do this every few seconds.
                    tracing::debug!(service = %self.service, %caller, "peer disconnected during mTLS handshake");
                } else {
                    tracing::info!(service = %self.service, %caller, %error, "inbound mTLS handshake failed");
                }
                None
            }
        }
    }

    /// Completes when `peer` is denied, the drain finishes, or the sidecar stops.
    async fn cut(&mut self, peer: &SpiffeId, caller: SocketAddr) {
        tokio::select! {
            reason = self.intentions.until_denied(peer) => {
                count(&self.counters.denied);
                tracing::info!(service = %self.service, %peer, %caller, reason, "closed connection that is now denied");
            }
            () = self.drain.reached(Phase::Drained) => {}
            () = self.tasks.stopping() => {}
        }
    }
}
