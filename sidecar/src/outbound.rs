//! The outbound proxy: accepts plain TCP from the application and originates mTLS to an upstream instance.
//!
//! Invariants
//! - No application data is sent before the peer has authenticated as the expected service.
//! - A failed or slow connect is retried on other instances, a bounded number of times. An established connection is
//!   never retried, because the instance may have acted on its data.
//! - If no instance is reachable, the application's connection fails fast.

use std::fmt::Display;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use lictor_identity::{Credentials, PeerError, SpiffeId, Tls, mesh_server_name};
use lictor_runtime::{AcceptFailures, Resolver, Rng, Tasks};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::Instant;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::balance::{self, Endpoint, Load};
use crate::connections::Connections;
use crate::copy::{self, End};
use crate::inbound::TLS_BUFFER;
use crate::mesh_ports::port_protocol;
use crate::metrics::{Counters, count};
use crate::race::{Attempt, TRY_LIMIT, race};
use crate::socket;
use crate::upstream::Upstream;

/// Maximum open connections across all upstreams.
pub(crate) const MAX_CONNECTIONS: usize = 8192;

/// Why an outbound connection failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CallError {
    /// The sidecar has no client certificate.
    #[error("no leaf certificate yet")]
    NoCertificate,
    /// The service name is not valid as SNI.
    #[error(transparent)]
    Name(#[from] PeerError),
    /// The upstream has no endpoints.
    #[error("no healthy instances in the catalog")]
    NoInstance,
    /// Transparent mode does not let the connection leave.
    #[error("{0}")]
    Refused(&'static str),
    /// Every attempt failed.
    #[error("failed to connect after {tries} attempts; last instance {address}: {source}")]
    Unreachable {
        /// Number of attempts.
        tries: usize,
        /// Address of the last attempt.
        address: String,
        /// Error of the last attempt.
        source: io::Error,
    },
}

/// The outbound side to one upstream.
#[derive(Clone)]
pub(crate) struct Outbound {
    pub(crate) upstream: Arc<Upstream>,
    pub(crate) dialer: Dialer,
}

/// What all outbound connections share.
#[derive(Clone)]
pub(crate) struct Dialer {
    pub(crate) tls: Tls,
    /// The application's mesh identity.
    pub(crate) credentials: Credentials,
    pub(crate) resolver: Resolver,
    pub(crate) rng: Arc<dyn Rng>,
    /// Limit shared by all upstreams.
    pub(crate) connections: Connections,
    pub(crate) counters: Arc<Counters>,
    pub(crate) tasks: Tasks,
}

/// The far end of an outbound connection.
pub(crate) enum Remote {
    /// An authenticated instance, and the load that the connection puts on it.
    Mesh(Box<TlsStream<TcpStream>>, Option<Load>),
    /// A destination outside the mesh.
    Plain(TcpStream),
}

impl Outbound {
    /// Accepts connections from the application until cancelled.
    pub(crate) async fn serve(self, listener: TcpListener) {
        let mut failures = AcceptFailures::new(format!("a connection to {}", self.upstream.service()));
        loop {
            match listener.accept().await {
                Ok((stream, caller)) => {
                    let Self { upstream, dialer } = self.clone();
                    // Not cancelled at shutdown: an interrupted connection must be reset, which only its own task can
                    // do.
                    self.dialer.tasks.spawn_to_end(async move {
                        let connect = Box::pin(dialer.connect(|| upstream.endpoints(), upstream.expected(), None));
                        dialer.carry(stream, caller, upstream.service(), connect).await;
                    });
                }
                Err(error) => failures.rest(&error).await,
            }
        }
    }
}

impl Dialer {
    /// Proxies the application's connection to the far end that `connect` yields. Box `connect`: it is large, and would
    /// occupy memory for the connection's lifetime.
    pub(crate) async fn carry(
        &self,
        mut application: TcpStream,
        caller: SocketAddr,
        service: &(dyn Display + Sync),
        connect: impl Future<Output = Result<Remote, CallError>>,
    ) {
        // A failure must not look like an empty response.
        socket::reset_on_drop(&application);
        let Some(_permit) = self.connections.enter() else {
            count(&self.counters.full);
            tracing::warn!(%service, "rejected connection: outbound limit reached");
            return;
        };
        // Keepalive on the application's socket is best-effort.
        let _ = socket::prepare(&application);
        let connected = tokio::select! {
            biased;
            () = self.tasks.stopping() => return,
            connected = connect => connected,
        };
        let mut remote = match connected {
            Ok(remote) => remote,
            Err(error) => return self.report(caller, service, &error),
        };
        let (traffic, stopping) = (&self.counters.traffic, self.tasks.stopping());
        let (end, socket) = match &mut remote {
            Remote::Mesh(stream, _load) => {
                count(&self.counters.carried);
                (copy::copy(&mut application, &mut **stream, traffic, stopping).await, stream.get_ref().0)
            }
            Remote::Plain(stream) => {
                count(&self.counters.plaintext);
                (copy::copy(&mut application, stream, traffic, stopping).await, &*stream)
            }
        };
        match end {
            End::Finished => socket::end_on_drop(&application),
            End::Broken(error) => {
                tracing::debug!(%service, %error, "outbound connection failed");
                socket::reset_on_drop(socket);
            }
            End::Cancelled => socket::reset_on_drop(socket),
        }
    }

    /// Counts and logs a connection that found no far end.
    pub(crate) fn report(&self, caller: SocketAddr, service: &dyn Display, error: &CallError) {
        count(match error {
            CallError::NoCertificate => &self.counters.closed,
            CallError::Refused(_) => &self.counters.denied,
            _ => &self.counters.unreachable,
        });
        tracing::warn!(%service, %caller, %error, "failed to connect to upstream");
    }

    /// Connects to one of `endpoints`, retrying on others.
    pub(crate) async fn connect(
        &self,
        endpoints: impl Fn() -> Arc<Vec<Arc<Endpoint>>>,
        expected: &SpiffeId,
        port: Option<u16>,
    ) -> Result<Remote, CallError> {
        let (stream, load) = race(
            |tried| balance::choose(&endpoints(), tried, Instant::now(), &*self.rng).cloned(),
            |endpoint| async move { self.handshake(endpoint.address(), expected, port).await },
        )
        .await?;
        Ok(Remote::Mesh(Box::new(stream), Some(load)))
    }

    /// One mTLS attempt. With `port`, the instance must agree to deliver to that port instead of its main one.
    pub(crate) async fn handshake(
        &self,
        address: &str,
        expected: &SpiffeId,
        port: Option<u16>,
    ) -> Attempt<TlsStream<TcpStream>> {
        let credential = self.credentials.current().ok_or(CallError::NoCertificate)?;
        // The trust domain may have changed since startup.
        let expected = expected.clone().in_domain(credential.id().trust_domain());
        let mut config = self.tls.mesh_client(&credential, &expected).map_err(PeerError::Untrusted)?;
        if let Some(port) = port {
            Arc::make_mut(&mut config).alpn_protocols = vec![port_protocol(port)];
        }
        let name = mesh_server_name(&expected)?;
        let connect = async {
            let addresses = self.resolver.resolve(address).await?;
            let stream = socket::dial(addresses[0], TRY_LIMIT).await?;
            let limit_buffer = |session: &mut rustls::ClientConnection| session.set_buffer_limit(Some(TLS_BUFFER));
            let stream = TlsConnector::from(config).connect_with(name, stream, limit_buffer).await?;
            match port {
                Some(port) if stream.get_ref().1.alpn_protocol().is_none() => Err(io::Error::other(format!(
                    "{port} is not a mesh port of the instance; only transparent pods serve every target port"
                ))),
                _ => Ok(stream),
            }
        };
        Ok(connect.await)
    }
}
