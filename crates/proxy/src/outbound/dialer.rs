//! Admits the application's connections, and originates mTLS to upstream instances.
//!
//! Invariants
//! - No application data is sent before the peer has authenticated as the expected service.
//! - A failed or slow connect is retried on other instances, a bounded number of times. An established TCP connection
//!   is never retried, because the instance may have acted on its data.
//! - If no instance is reachable, the application's connection fails fast.

use std::fmt::Display;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use lictor_identity::tls::peering::PeerTrust;
use lictor_identity::{Credential, Credentials, PeerError, SpiffeId, Tls, mesh_server_name, peer_spiffe_id};
use lictor_rpc::blocking_query::QueryWatcher;
use lictor_runtime::transport::Boxed;
use lictor_runtime::{Resolver, Rng, Tasks};
use lictor_types::traffic::{Direction, Edge};
use lictor_types::{Locality, ServiceName};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio_rustls::{TlsConnector, TlsStream};

use super::balance::TargetId;
use super::dials;
use super::hedge::{Attempt, TRY_LIMIT};
use super::rejections::{Rejections, Symptom};
use crate::head::Head;
use crate::http::exchange::{Client, Exchange, RequestPolicy};
use crate::http::message;
use crate::http::message::Hop;
use crate::io::alpn::{http_port_protocol, is_reuse, port_protocol, reuse_protocol, scarce_protocol};
use crate::io::connections::{ConnectionGuard, Connections};
use crate::io::copy::{End, Turn};
use crate::io::stream::{ReadAhead, Stream, TLS_BUFFER};
use crate::io::{memory, socket};
use crate::settings::ProxyDeps;
use crate::telemetry::metrics::{Counters, Metrics, count};
use crate::telemetry::{EdgeMetrics, FailureCause, Rejection};

/// Maximum open connections across all upstreams.
pub const MAX_CONNECTIONS: usize = 8192;

/// Why an outbound connection failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// The proxy has no client certificate.
    #[error("no leaf certificate yet")]
    NoCertificate,
    /// The service name is not valid as SNI.
    #[error(transparent)]
    Name(#[from] PeerError),
    /// The upstream has no endpoints.
    #[error("no healthy instances in the catalog")]
    NoInstance,
    /// The upstream has no endpoints, for this reason.
    #[error("{0}")]
    #[doc(hidden)]
    Missing(String),
    /// The upstream has `MaxConnections` open.
    #[error("the upstream's MaxConnections limit is reached")]
    Overflow,
    /// The listener's policy does not let the connection leave.
    #[error("{0}")]
    Refused(&'static str),
    /// The dialled address leads nowhere.
    #[error("{0}")]
    NoRoute(&'static str),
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

/// An instance responded, and did not take a call for a port other than its main one. Its other ports may work.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PortRefusal {
    #[error("{0} is not a mesh port of the instance; only transparent pods serve every port")]
    NotAgreed(u16),
    #[error("the instance reset the handshake for port {0}; check that the application listens on it")]
    Reset(u16),
}

impl From<PortRefusal> for io::Error {
    fn from(refusal: PortRefusal) -> Self {
        Self::other(refusal)
    }
}

/// Whether `error` is a [`PortRefusal`].
pub(crate) fn is_port_refusal(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|source| source.is::<PortRefusal>())
}

/// What all outbound connections share.
#[derive(Clone)]
pub struct Dialer {
    pub(crate) tls: Tls,
    /// The application's mesh identity.
    pub(crate) credentials: Credentials,
    pub(crate) resolver: Resolver,
    /// Randomness, for load balancing.
    pub rng: Arc<dyn Rng>,
    /// The application's region and zone, for resolvers that prefer near instances.
    pub locality: Option<Arc<Locality>>,
    /// Limit shared by all upstreams.
    pub(crate) connections: Connections,
    /// Limits the mTLS connections that wait for a further TCP connection.
    pub(crate) idle: Connections,
    /// The outbound counters.
    pub counters: Arc<Counters>,
    /// Owns the tasks of connections.
    pub tasks: Tasks,
    pub(crate) rejections: Arc<Rejections>,
}

/// The far end of an outbound connection.
#[non_exhaustive]
pub enum Remote {
    /// An authenticated instance.
    Mesh(Stream),
    /// A destination outside the mesh.
    Plain(TcpStream),
}

/// The client side of one mTLS handshake.
pub(crate) struct Hello {
    config: Arc<ClientConfig>,
    name: ServerName<'static>,
    /// The port that the instance must agree to deliver to, instead of its main one.
    port: Option<u16>,
    own: Arc<Credential>,
}

impl Hello {
    pub(super) fn offering_reuse(mut self) -> Self {
        Arc::make_mut(&mut self.config).alpn_protocols.insert(0, reuse_protocol(self.port));
        self
    }
}

impl Dialer {
    /// A dialer without a locality, whose connections present `credentials`, count in `metrics` and run in `tasks`.
    pub fn new(tls: Tls, credentials: Credentials, deps: &ProxyDeps, metrics: &Metrics, tasks: Tasks) -> Self {
        Self {
            tls,
            credentials,
            resolver: deps.resolver.clone(),
            rng: Arc::clone(&deps.rng),
            locality: None,
            connections: metrics.outbound.connections.clone(),
            idle: metrics.idle_outbound.clone(),
            counters: Arc::clone(&metrics.outbound.counters),
            tasks,
            rejections: Arc::default(),
        }
    }

    /// Makes the log name the intention behind a rejected call. `default_allow` returns the current default policy.
    #[doc(hidden)]
    pub fn explain_rejections(
        &mut self,
        queries: QueryWatcher,
        default_allow: impl Fn() -> bool + Send + Sync + 'static,
    ) {
        self.rejections = Arc::new(Rejections::with_servers(queries, Box::new(default_allow)));
    }

    /// Checks the limits for a new connection of the application, and prepares its socket.
    pub(crate) fn admit(&self, application: &TcpStream, service: Option<&ServiceName>) -> Option<ConnectionGuard> {
        // A failure must not look like an empty response.
        socket::reset_on_drop(application);
        let Some(permit) = self.connections.enter().filter(|_| memory::has_room()) else {
            count(&self.counters.full);
            self.reject(service, None, Rejection::Full);
            let service = service.map(ServiceName::as_str);
            tracing::warn!(service, "rejected connection: outbound connection or memory limit reached");
            return None;
        };
        // Keepalive on the application's socket is best-effort.
        let _ = socket::prepare(application);
        Some(permit)
    }

    /// Proxies the application's connection for `dialled` as TCP to the far end that `connect` yields.
    pub fn proxy<'a>(
        &'a self,
        application: TcpStream,
        caller: SocketAddr,
        dialled: SocketAddr,
        connect: Boxed<'a, Result<Remote, ConnectError>>,
    ) -> Boxed<'a, ()> {
        Box::pin(async move {
            let Some(_permit) = self.admit(&application, None) else { return };
            let connected = tokio::select! {
                biased;
                () = self.tasks.stopping() => return,
                connected = connect => connected,
            };
            let (mut remote, counter) = match connected {
                Ok(Remote::Mesh(stream)) => (stream, &self.counters.carried),
                Ok(Remote::Plain(stream)) => (stream.into(), &self.counters.plaintext),
                Err(error) => return self.report(caller, None, Some(dialled), &error),
            };
            count(counter);
            let edge = match peer_spiffe_id(remote.peer_certificates()) {
                Ok(SpiffeId::Service { service, .. }) => self.edge(service.as_str(), service.as_str(), true),
                _ => self.edge("", "", false),
            };
            self.relay(&mut application.into(), &mut remote, edge, None, pin!(self.tasks.stopping())).await;
        })
    }

    /// Begins the exchange of a request, and its span if it is sampled.
    pub(super) fn begin(&self, mut head: Head, client: Arc<Client>, policy: RequestPolicy) -> Arc<Exchange> {
        let span = self.counters.tracer.start(&mut head.headers, &*client.clock, &*client.rng);
        let exchange = Exchange::begin(head, client, policy);
        if let Some(mut span) = span {
            let client = &exchange.client;
            if client.is_at_edge() {
                span.add_server_span(message::client_address(&exchange.head, client), &*client.rng);
            }
            exchange.outcome().span = Some(span);
        }
        exchange
    }

    /// Copies bytes until both sides have closed or `cut` completes. Returns whether both have closed, and the bytes
    /// carried forth and back.
    pub(crate) async fn relay(
        &self,
        application: &mut Stream,
        remote: &mut Stream,
        edge: Arc<EdgeMetrics>,
        turn: Option<&Turn>,
        cut: Pin<&mut impl Future<Output = ()>>,
    ) -> (bool, (u64, u64)) {
        let mut connection = Arc::clone(&edge).open_tcp(remote.socket().peer_addr().ok());
        let (end, bytes) = connection.copy_counted((application, remote), &self.counters.traffic, turn, cut).await;
        let is_clean = matches!(end, End::Finished);

        match end {
            End::Finished => socket::end_on_drop(application.socket()),
            End::Broken(error) => {
                if error.kind() == io::ErrorKind::OutOfMemory {
                    count(&self.counters.full);
                }
                tracing::debug!(service = edge.peer(), %error, "outbound connection failed");
                // A socket loses its peer by a reset, which shows that the reset was not the application's.
                if bytes.1 == 0 && remote.socket().peer_addr().is_err() {
                    self.log_reset(remote);
                }
                socket::reset_on_drop(remote.socket());
            }
            End::Cancelled => socket::reset_on_drop(remote.socket()),
        }
        (is_clean, bytes)
    }

    /// Logs a connection that a destination's proxy has reset before any response.
    fn log_reset(&self, remote: &Stream) {
        let Ok(destination) = peer_spiffe_id(remote.peer_certificates()) else { return };
        let SpiffeId::Service { service, .. } = &destination else { return };

        let own = self.credentials.current();
        let is_local = own.is_some_and(|own| own.id().trust_domain() == destination.trust_domain());
        self.log_rejection(service.as_str(), is_local, Symptom::Reset);
    }

    /// Counts, records and logs a connection that found no far end. `dialled` is the address of a redirected one.
    pub(crate) fn report(
        &self,
        caller: SocketAddr,
        service: Option<&ServiceName>,
        dialled: Option<SocketAddr>,
        error: &ConnectError,
    ) {
        let (counter, rejection) = match error {
            ConnectError::NoCertificate => (&self.counters.closed, Rejection::Closed),
            ConnectError::Overflow => (&self.counters.full, Rejection::Full),
            ConnectError::Refused(_) | ConnectError::NoRoute(_) => (&self.counters.denied, Rejection::Denied),
            _ => (&self.counters.unreachable, Rejection::Unreachable),
        };
        count(counter);
        self.reject(service, dialled, rejection);
        let cause = match error {
            ConnectError::NoInstance | ConnectError::Missing(_) | ConnectError::NoRoute(_) => FailureCause::NoEndpoint,
            ConnectError::Unreachable { .. } => FailureCause::Unreachable,
            _ => FailureCause::Other,
        };
        self.record(service, dialled, cause, error);
        let service = service.map(ToString::to_string).or(dialled.map(|it| it.to_string())).unwrap_or_default();
        tracing::warn!(%service, %caller, %error, "failed to connect to upstream");
    }

    /// The metrics of the application's calls to `peer`, whose series have the peer `label`.
    pub(crate) fn edge(&self, peer: &str, label: &str, is_mtls: bool) -> Arc<EdgeMetrics> {
        let own = self.credentials.current();
        let service = match own.as_ref().map(|credential| credential.id()) {
            Some(SpiffeId::Service { service, .. }) => service.as_str(),
            _ => "",
        };
        self.counters.edges.get(Edge::new(service, Direction::Outbound, peer, is_mtls), label)
    }

    /// Counts a connection that is not carried for `service`, or else for the peer without a name.
    fn reject(&self, service: Option<&ServiceName>, dialled: Option<SocketAddr>, rejection: Rejection) {
        let name = service.map_or("", ServiceName::as_str);
        let address = dialled.map(|it| it.to_string()).unwrap_or_default();
        self.edge(name, name, service.is_some()).reject(rejection, &address);
    }

    /// Adds a failed connection or request to the recent failures.
    pub(crate) fn record(
        &self,
        service: Option<&ServiceName>,
        dialled: Option<SocketAddr>,
        cause: FailureCause,
        error: &dyn Display,
    ) {
        let (address, port) = (dialled.map(|it| it.ip()), dialled.map_or(0, |it| it.port()));
        self.counters.failures.record(service.map_or("", ServiceName::as_str), address, port, cause, error);
    }

    /// One mTLS attempt. With `port`, the instance must agree to deliver to that port instead of its main one.
    pub fn handshake<'a>(
        &'a self,
        address: &'a str,
        expected: &'a SpiffeId,
        port: Option<u16>,
    ) -> Boxed<'a, Attempt<Stream>> {
        Box::pin(async move {
            let SpiffeId::Service { service, datacenter, .. } = expected else { return Err(ConnectError::NoInstance) };
            let (service, datacenter) = (service.to_string(), datacenter.to_string());
            let hello = self.hello_to(&TargetId { service, datacenter, ..TargetId::default() }, port, None)?;
            Ok(dials::queued(address, TRY_LIMIT, self.dial(address, hello, TRY_LIMIT)).await)
        })
    }

    /// Prepares a handshake with an instance of `target`. Offers `port` by ALPN if there is one, else `alpn`.
    pub(crate) fn hello_to(
        &self,
        target: &TargetId,
        port: Option<u16>,
        alpn: Option<&[u8]>,
    ) -> Result<Hello, ConnectError> {
        let credential = self.credentials.current().ok_or(ConnectError::NoCertificate)?;
        // The trust domain may have changed since startup.
        let expected = SpiffeId::service(credential.id().trust_domain(), &target.datacenter, &target.service);
        let expected = expected.map_err(PeerError::Identity)?;
        let config = match &target.peer {
            None => self.tls.mesh_client(&credential, &expected),
            Some(_) if port.is_some() => {
                return Err(ConnectError::Refused("only a service's main port crosses a peering"));
            }
            Some(peer) => {
                let trust =
                    PeerTrust::new(&peer.bundle.trust_domain, &peer.bundle.roots, peer.bundle.tls12_suites.as_deref());
                let trust = trust.map_err(|_| ConnectError::Refused("the peer has no valid trust bundle"))?;
                self.tls.client_for_peer(&credential, trust, &peer.identities)
            }
        };
        let mut config = config.map_err(PeerError::Untrusted)?;
        if let Some(protocol) = port.map(port_protocol).or_else(|| alpn.map(<[u8]>::to_vec)) {
            let scarce = (alpn == Some(Hop::Http2.alpn())).then(|| scarce_protocol(&protocol));
            let http_port = port.filter(|_| alpn == Some(Hop::Http1.alpn())).map(http_port_protocol);
            Arc::make_mut(&mut config).alpn_protocols =
                std::iter::once(protocol).chain(scarce).chain(http_port).collect();
        }
        let name = ServerName::try_from(target.sni.clone()).or_else(|_| mesh_server_name(&expected))?;
        Ok(Hello { config, name, port, own: credential })
    }

    /// Succeeds if `address` responds to a ClientHello. Abandons the handshake.
    pub(crate) async fn probe(&self, address: &str, hello: Hello, limit: Duration) -> io::Result<()> {
        let mut record = Vec::new();
        rustls::ClientConnection::new(hello.config, hello.name).map_err(io::Error::other)?.write_tls(&mut record)?;
        let mut socket = self.send_hello(address, &record, limit).await?;

        // Closing with unread bytes would be a reset, which the peer logs.
        if socket.shutdown().await.is_ok() {
            // It has responded, even if it resets the connection now.
            let _either = tokio::io::copy(&mut socket, &mut tokio::io::sink()).await;
        }
        Ok(())
    }

    /// Connects to `address`, sends a ClientHello, and waits for the first byte of the response. The kernel of a frozen
    /// instance still accepts connections, as does a load balancer, and until that byte the hello can go to another.
    pub(super) async fn send_hello(&self, address: &str, hello: &[u8], limit: Duration) -> io::Result<TcpStream> {
        let attempt = |address| async move {
            let mut socket = socket::dial(address, limit).await?;
            socket.write_all(hello).await?;

            if socket.peek(&mut [0]).await? == 0 {
                let cause = "it closed the connection before the handshake";
                return Err(io::Error::new(io::ErrorKind::UnexpectedEof, cause));
            }
            Ok(socket)
        };
        socket::first_of(&self.resolver.resolve(address).await?, attempt).await
    }

    /// Connects to `address` within `limit`, and performs the handshake. Of a name's addresses, the first to complete
    /// it is used.
    pub(crate) async fn dial(&self, address: &str, hello: Hello, limit: Duration) -> io::Result<Stream> {
        let addresses = self.resolver.resolve(address).await?;
        socket::first_of(&addresses, |address| self.dial_one(address, &hello, limit)).await
    }

    async fn dial_one(&self, address: SocketAddr, hello: &Hello, limit: Duration) -> io::Result<Stream> {
        let socket = ReadAhead::from(socket::dial(address, limit).await?);
        let limit_buffer = |session: &mut rustls::ClientConnection| session.set_buffer_limit(Some(TLS_BUFFER));
        let connector = TlsConnector::from(Arc::clone(&hello.config));
        let stream = connector.connect_with(hello.name.clone(), socket, limit_buffer).await;
        self.counters.count_handshake(stream.as_ref().ok().map(|stream| &***stream.get_ref().1));

        let is_reset =
            |error: &io::Error| matches!(error.kind(), io::ErrorKind::ConnectionReset | io::ErrorKind::UnexpectedEof);
        match (stream, hello.port) {
            (Ok(stream), Some(port)) if stream.get_ref().1.alpn_protocol().is_none() => {
                Err(PortRefusal::NotAgreed(port).into())
            }
            (Err(error), Some(port)) if is_reset(&error) => Err(PortRefusal::Reset(port).into()),
            (stream, _) => {
                let mut stream = Stream::from(TlsStream::Client(stream?));
                if stream.alpn_protocol().is_some_and(is_reuse) {
                    stream.start_frames(&hello.own, self.tls.clock().now());
                }
                Ok(stream)
            }
        }
    }
}
