//! The production RPC transport: TLS over TCP, as client and listener.
//!
//! Invariants
//! - Every dial and accept uses the current certificates and roots.
//! - A stream comes out of [`Transport::accept`] only after its peer was classified for the protocol it chose.
//! - Handshakes are limited in duration and number. Per-address limits on handshakes and connections keep one client
//!   from starving others; authenticated servers do not count.
//! - A stalled peer does not delay others, before or after its ClientHello.
//! - A handshake that is turned away, or whose peer has hung up, costs no cryptography.

use std::fmt;
use std::io;
use std::mem::MaybeUninit;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use arc_swap::ArcSwapOption;
use lictor_runtime::handshake_queue::{HandshakeQueue, Priority};
use lictor_runtime::transport::{ALPN_LOGIN, ALPN_RAFT, ALPN_RPC, Accepted, Boxed, Stream};
use lictor_runtime::{
    AcceptFailures, ConnLimit, ConnPermit, PeerIdentity, Resolver, Rng, SystemRng, Tasks, Transport, shuffle,
};
use rustls::pki_types::ServerName;
use rustls::server::{Acceptor, ClientHello};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::{Mutex, Semaphore, mpsc};
use tokio::time::{Instant, timeout};
use tokio_rustls::{LazyConfigAcceptor, TlsConnector};

use crate::gateway_path::{ALPN_GOSSIP, without_id};
use crate::key_exchange::KeyExchanges;
use crate::material::KeyedChain;
use crate::peers::{PeerError, RpcTrust, authorize_protocol, valid_until};
use crate::tls::Tls;

/// Default timeout for inbound TLS handshakes.
pub const HANDSHAKE_LIMIT: Duration = Duration::from_secs(5);
/// Timeout for outbound TLS handshakes, which may queue in the server's backlog. Callers that need a shorter timeout
/// apply their own.
const DIALLED_HANDSHAKE_LIMIT: Duration = Duration::from_secs(20);
/// TCP connect timeout per address.
pub const CONNECT_LIMIT: Duration = Duration::from_secs(3);
/// Maximum handshakes that are computed at once, on the largest machines. Others wait for a permit after their ClientHello.
pub const MAX_HANDSHAKES: usize = 256;
const HANDSHAKES_PER_WORKER: usize = 2;
/// A server offers this beside [`ALPN_RPC`], for the priority of its handshake. No listener selects it.
pub(crate) const ALPN_SERVER: &str = "server/1";
/// How long a restarted server closes agents' connections while it lacks the mesh roots. Released servers look like
/// agents, and it may need their RPC to get the roots.
const MESH_ROOTS_LIMIT: Duration = Duration::from_secs(30);
/// Maximum connections that have not completed a handshake, including silent ones, which cost no CPU. Further
/// connections wait in the listen backlog.
const MAX_UNAUTHENTICATED: usize = 4_096;
/// Maximum pending handshakes per address. Excess connections are closed immediately, and the client redials.
const MAX_HANDSHAKES_PER_ADDRESS: usize = MAX_HANDSHAKES / 4;
/// Maximum ClientHello size, which is buffered until complete. Lictor's own are under 2,000 bytes.
const HELLO_BYTES: u64 = 8 * 1024;
/// Capacity of the queue of accepted streams.
const MAX_WAITING: usize = 64;
/// The most addresses of one name that are tried.
const MAX_ADDRESSES: usize = 8;
/// Idle time before the first TCP keepalive, and between two.
const KEEPALIVE: (Duration, Duration) = (Duration::from_secs(15), Duration::from_secs(5));

/// Certificates, roots and limits for RPC handshakes. Shared with the task that renews them.
#[derive(Debug)]
pub struct RpcMaterial {
    tls: Tls,
    trust: Arc<RpcTrust>,
    own: ArcSwapOption<KeyedChain>,
    accept_limit_millis: AtomicU64,
    connections_of_one: AtomicUsize,
    mesh_roots_due: OnceLock<Instant>,
    key_exchanges: KeyExchanges,
    needs_loopback_names: AtomicBool,
}

impl RpcMaterial {
    /// Without a certificate in `own`, only `login/1` can be dialled.
    pub fn new(tls: Tls, trust: Arc<RpcTrust>, own: Option<KeyedChain>) -> Arc<Self> {
        let accept_limit_millis = AtomicU64::new(HANDSHAKE_LIMIT.as_millis() as u64);
        let connections_of_one = AtomicUsize::new(0);
        Arc::new(Self {
            tls,
            trust,
            own: ArcSwapOption::from(own.map(Arc::new)),
            accept_limit_millis,
            connections_of_one,
            mesh_roots_due: OnceLock::new(),
            key_exchanges: KeyExchanges::default(),
            needs_loopback_names: AtomicBool::new(false),
        })
    }

    /// Sets the handshake timeout and the per-address connection limit (0 for none) for future inbound connections.
    pub fn limit_accepted(&self, handshake: Duration, connections: usize) {
        self.accept_limit_millis.store(u64::try_from(handshake.as_millis()).unwrap_or(u64::MAX), Ordering::Relaxed);
        self.connections_of_one.store(connections, Ordering::Relaxed);
    }

    /// Closes agents' connections until the stored mesh roots are loaded. An agent would follow the rejection of its
    /// certificate with further handshakes.
    #[doc(hidden)]
    pub fn expect_mesh_roots(&self) {
        self.mesh_roots_due.get_or_init(|| Instant::now() + MESH_ROOTS_LIMIT);
    }

    /// Has the agent's future certificates name `localhost` and its addresses, so that they can serve HTTPS.
    #[doc(hidden)]
    pub fn request_loopback_names(&self) {
        self.needs_loopback_names.store(true, Ordering::Relaxed);
    }

    /// Makes a key and the request for the agent's next certificate.
    ///
    /// # Errors
    /// Key generation or signing failed.
    #[doc(hidden)]
    pub fn signing_request(&self, id: &crate::SpiffeId) -> Result<crate::SigningRequest, crate::CaError> {
        crate::SigningRequest::with_loopback_names(id, self.needs_loopback_names.load(Ordering::Relaxed))
    }

    /// The handshakes of accepted connections.
    #[doc(hidden)]
    pub fn key_exchanges(&self) -> &KeyExchanges {
        &self.key_exchanges
    }

    fn is_loading_mesh_roots(&self) -> bool {
        !self.trust.has_mesh_roots() && self.mesh_roots_due.get().is_some_and(|due| Instant::now() < *due)
    }

    /// Activates a certificate for all future handshakes.
    pub fn set_own(&self, own: KeyedChain) {
        self.own.store(Some(Arc::new(own)));
    }

    /// The current certificate, if any.
    pub fn own(&self) -> Option<Arc<KeyedChain>> {
        self.own.load_full()
    }

    /// The expiry of the current certificate, if any.
    pub fn own_not_after(&self) -> Option<SystemTime> {
        self.own.load().as_ref().map(|own| own.not_after())
    }
}

/// TCP and TLS.
pub struct TlsTransport {
    material: Arc<RpcMaterial>,
    /// The name that dialled servers must present.
    name: ServerName<'static>,
    resolver: Resolver,
    /// Source address of outbound connections; `None` lets the kernel choose.
    source: Option<IpAddr>,
    incoming: Option<Mutex<mpsc::Receiver<Accepted>>>,
    local_address: Option<SocketAddr>,
    handshakes: Option<HandshakeQueue>,
    is_server: bool,
}

impl fmt::Debug for TlsTransport {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("TlsTransport").field("local_address", &self.local_address).finish_non_exhaustive()
    }
}

impl TlsTransport {
    /// A dial-only transport, for client agents and sidecars.
    pub fn dialling(material: Arc<RpcMaterial>, resolver: Resolver) -> Self {
        let name = material.trust.server_name().clone();
        Self {
            material,
            name,
            resolver,
            source: None,
            incoming: None,
            local_address: None,
            handshakes: None,
            is_server: false,
        }
    }

    /// Dials from `bound`, the agent's `bind_addr`, as Consul does: firewalls and the servers' per-address limits key
    /// on
    /// it. An unspecified address is ignored.
    #[must_use]
    pub fn with_source(self, bound: IpAddr) -> Self {
        Self { source: Some(bound).filter(|it| !it.is_unspecified()), ..self }
    }

    /// A transport to another datacenter's servers; `None` if `datacenter` does not form a valid server name.
    pub fn toward(datacenter: &str, material: Arc<RpcMaterial>, resolver: Resolver) -> Option<Self> {
        let name = material.trust.server_name_in(datacenter)?;
        Some(Self { name, is_server: true, ..Self::dialling(material, resolver) })
    }

    /// Dials mesh gateways, which select the server by `id`. `None` if that is no DNS label.
    #[doc(hidden)]
    pub fn through_gateways(self, id: &str) -> Option<Self> {
        Some(Self { name: ServerName::try_from(format!("{id}.{}", self.name.to_str())).ok()?, ..self })
    }

    /// A server's transport: listens on and dials from `address`. Stopping `tasks` closes the listener.
    ///
    /// # Errors
    /// The address cannot be listened on.
    pub async fn listening(
        address: SocketAddr,
        material: Arc<RpcMaterial>,
        resolver: Resolver,
        tasks: &Tasks,
    ) -> io::Result<Self> {
        let listener = lictor_runtime::listen(address)
            .map_err(|error| io::Error::new(error.kind(), format!("cannot listen for RPC on {address}: {error}")))?;
        let local_address = Some(listener.local_addr()?);
        let (ready, incoming) = mpsc::channel(MAX_WAITING);
        let workers = tokio::runtime::Handle::current().metrics().num_workers();
        let queue = HandshakeQueue::new(MAX_HANDSHAKES.min(HANDSHAKES_PER_WORKER * workers));
        tasks.spawn(accept_loop(listener, Arc::clone(&material), queue.clone(), ready, tasks.clone()));
        let dialling = Self::dialling(material, resolver).with_source(address.ip());
        Ok(Self {
            incoming: Some(Mutex::new(incoming)),
            local_address,
            handshakes: Some(queue),
            is_server: true,
            ..dialling
        })
    }

    /// The listen address, with port 0 resolved to the actual port.
    pub fn local_address(&self) -> Option<SocketAddr> {
        self.local_address
    }

    async fn dial(&self, address: &str, protocol: &'static str) -> io::Result<Stream> {
        let own = if protocol == ALPN_LOGIN { None } else { self.material.own.load_full() };
        if own.is_none() && protocol != ALPN_LOGIN {
            let message = format!("no client certificate for {protocol}: this agent has not logged in to a server yet");
            return Err(io::Error::new(io::ErrorKind::NotConnected, message));
        }
        let stream = self.connect(address).await?;
        let failed = |error: io::Error| io::Error::new(error.kind(), format!("TLS with {address}: {error}"));
        let mut config = self
            .material
            .tls
            .rpc_client(own.as_deref(), &self.material.trust, protocol)
            .map_err(|error| failed(io::Error::other(error)))?;
        if self.is_server && protocol == ALPN_RPC {
            Arc::make_mut(&mut config).alpn_protocols.push(ALPN_SERVER.into());
        }
        let stream = timeout(DIALLED_HANDSHAKE_LIMIT, TlsConnector::from(config).connect(self.name.clone(), stream))
            .await
            .map_err(|_| failed(io::ErrorKind::TimedOut.into()))?
            .map_err(failed)?;
        if stream.get_ref().1.alpn_protocol() != Some(protocol.as_bytes()) {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                format!("{address} did not negotiate {protocol}: check that it is the server RPC port"),
            ));
        }
        Ok(Box::new(stream))
    }

    async fn connect(&self, address: &str) -> io::Result<TcpStream> {
        let mut last = io::Error::new(io::ErrorKind::NotFound, format!("{address} has no addresses"));
        let mut addresses = self.resolver.resolve(address).await?;
        spread(&mut addresses, &SystemRng);
        for resolved in addresses.into_iter().take(MAX_ADDRESSES) {
            match timeout(CONNECT_LIMIT, connect_from(self.source, resolved)).await {
                Ok(Ok(stream)) => {
                    prepare(&stream)?;
                    return Ok(stream);
                }
                Ok(Err(error)) => {
                    last = io::Error::new(error.kind(), format!("cannot connect to {address} ({resolved}): {error}"));
                }
                Err(_) => {
                    let message =
                        format!("connection to {address} ({resolved}) timed out after {}s", CONNECT_LIMIT.as_secs());
                    last = io::Error::new(io::ErrorKind::TimedOut, message);
                }
            }
        }
        Err(last)
    }
}

impl Transport for TlsTransport {
    fn dial<'a>(&'a self, address: &'a str, protocol: &'static str) -> Boxed<'a, io::Result<Stream>> {
        Box::pin(self.dial(address, protocol))
    }

    fn all_behind<'a>(&'a self, address: &'a str) -> Boxed<'a, Vec<String>> {
        Box::pin(async move {
            match self.resolver.resolve(address).await {
                Ok(found) if found.len() > 1 => found.iter().map(SocketAddr::to_string).collect(),
                // Keep the name if there is one address, for readable logs, or none, so that dialling reports the
                // error.
                _ => vec![address.to_owned()],
            }
        })
    }

    fn hold_logins(&self, is_held: bool) {
        self.handshakes.iter().for_each(|queue| queue.hold_logins(is_held));
    }

    fn is_busy(&self) -> bool {
        self.handshakes.as_ref().is_some_and(HandshakeQueue::is_busy)
    }

    fn accept(&self) -> Boxed<'_, io::Result<Accepted>> {
        Box::pin(async move {
            let Some(incoming) = &self.incoming else {
                return Err(io::Error::new(io::ErrorKind::Unsupported, "this agent does not listen on a server port"));
            };
            incoming
                .lock()
                .await
                .recv()
                .await
                .ok_or_else(|| io::Error::new(io::ErrorKind::BrokenPipe, "the server port was closed"))
        })
    }
}

/// Shuffles the addresses of one name within each IP version. Every sidecar dials the servers by one name, and a name
/// server may give all of them the same order.
fn spread(addresses: &mut [SocketAddr], rng: &dyn Rng) {
    let prefers_ipv4 = addresses.first().is_some_and(SocketAddr::is_ipv4);
    shuffle(addresses, rng);
    addresses.sort_by_key(|address| address.is_ipv4() != prefers_ipv4);
}

/// Connects from `source` where `to` can be reached from there.
async fn connect_from(source: Option<IpAddr>, to: SocketAddr) -> io::Result<TcpStream> {
    let socket = if to.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    let reaches =
        |source: &IpAddr| source.is_ipv4() == to.is_ipv4() && (!source.is_loopback() || to.ip().is_loopback());
    if let Some(source) = source.filter(reaches) {
        socket.bind(SocketAddr::new(source, 0))?;
    }
    socket.connect(to).await
}

async fn accept_loop(
    listener: TcpListener,
    material: Arc<RpcMaterial>,
    queue: HandshakeQueue,
    ready: mpsc::Sender<Accepted>,
    tasks: Tasks,
) {
    let strangers = Arc::new(Semaphore::new(MAX_UNAUTHENTICATED));
    let (open, under_way) = (Arc::new(ConnLimit::default()), Arc::new(ConnLimit::default()));
    let mut failures = AcceptFailures::new("a connection on the server port");
    loop {
        let Ok(stranger) = Arc::clone(&strangers).acquire_owned().await else { return };
        match listener.accept().await {
            Ok((stream, address)) => {
                let at_most = material.connections_of_one.load(Ordering::Relaxed);
                let Some(permit) = open.take(address.ip(), at_most) else {
                    tracing::info!(%address, at_most, "one address has too many connections (limits.rpc_max_conns_per_client)");
                    continue;
                };
                let Some(share) = under_way.take(address.ip(), MAX_HANDSHAKES_PER_ADDRESS) else { continue };
                let material = Arc::clone(&material);
                let ready = ready.clone();
                let queue = queue.clone();
                let owner = tasks.clone();
                tasks.spawn(async move {
                    let _held = (stranger, share);
                    match handshake(stream, address, permit, &material, &queue, &owner).await {
                        Ok(None) => tracing::debug!(%address, "closed a connection before its handshake"),
                        Ok(Some(accepted)) => {
                            // The receiver is dropped only at shutdown.
                            let _ = ready.send(accepted).await;
                        }
                        Err(error) => tracing::info!(%address, %error, "refused a connection to the server port"),
                    }
                });
            }
            Err(error) => failures.rest(&error).await,
        }
    }
}

/// Returns `None` if the handshake was not admitted.
async fn handshake(
    stream: TcpStream,
    address: SocketAddr,
    slot: ConnPermit,
    material: &RpcMaterial,
    queue: &HandshakeQueue,
    tasks: &Tasks,
) -> io::Result<Option<Accepted>> {
    prepare(&stream)?;
    let limit = Duration::from_millis(material.accept_limit_millis.load(Ordering::Relaxed));
    let (incoming, outgoing) = stream.into_split();
    let stream = tokio::io::join(incoming.take(HELLO_BYTES), outgoing);

    // Take no permit before the ClientHello, so that silent connections cannot delay others.
    let mut hello = timeout(limit, LazyConfigAcceptor::new(Acceptor::default(), stream)).await??;
    hello.io.reader_mut().set_limit(u64::MAX);
    let is_through_gateway = hello.client_hello().server_name().and_then(without_id).is_some();
    // Strangers reach a gateway, and their handshakes must not delay those of servers and agents.
    let priority = if is_through_gateway { Priority::Login } else { priority(&hello.client_hello()) };
    if priority == Priority::Agent && material.is_loading_mesh_roots() {
        return Ok(None);
    }

    let mut next_byte = [0];
    let permit = tokio::select! {
        biased;
        Ok(0) | Err(_) = hello.io.reader_mut().get_mut().peek(&mut next_byte) => None,
        permit = queue.admit(priority) => permit,
    };
    let Some(permit) = permit.filter(|_| !has_hung_up(hello.io.reader().get_ref().as_ref())) else { return Ok(None) };

    let own = material
        .own
        .load_full()
        .ok_or_else(|| io::Error::new(io::ErrorKind::NotConnected, "this server has no certificate yet"))?;
    let (config, verified) = material.tls.rpc_connection(&own, &material.trust).map_err(io::Error::other)?;

    // This call computes the key exchange and the signature.
    let shaking = hello.into_stream(config);
    tasks.spawn(permit.rest());
    let stream = timeout(limit, shaking).await??;

    let session = stream.get_ref().1;
    material.key_exchanges.count(session);
    let protocol = session.alpn_protocol();
    let (chain, now) = (session.peer_certificates(), material.tls.clock().now());
    let refused = |error: PeerError| io::Error::new(io::ErrorKind::PermissionDenied, error);
    let peer = authorize_protocol(protocol, || Ok(verified.get().cloned())).map_err(refused)?;
    if is_through_gateway && !matches!(peer, PeerIdentity::ServerElsewhere { .. }) {
        let message = "only the servers of other datacenters may connect through a mesh gateway";
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, message));
    }

    let valid_for = match (&peer, chain) {
        (PeerIdentity::Server | PeerIdentity::Anonymous, _) | (_, None) => None,
        (_, Some(chain)) => Some(valid_until(chain).map_err(refused)?.duration_since(now).unwrap_or_default()),
    };
    let protocol = String::from_utf8_lossy(protocol.unwrap_or_default()).into_owned();
    // All remote servers share a gateway's address.
    let slot = Some(slot).filter(|_| peer != PeerIdentity::Server && !is_through_gateway);
    Ok(Some(Accepted {
        peer,
        protocol,
        address: address.to_string(),
        stream: Box::new(stream),
        place: slot,
        valid_for,
    }))
}

/// Reads the socket itself, since the runtime learns of a hang-up only at its next poll.
fn has_hung_up(stream: &TcpStream) -> bool {
    matches!(SockRef::from(stream).peek(&mut [MaybeUninit::uninit()]), Ok(0))
}

fn priority(hello: &ClientHello<'_>) -> Priority {
    let offers = |protocol: &str| hello.alpn().into_iter().flatten().any(|offered| offered == protocol.as_bytes());
    if offers(ALPN_RAFT) || offers(ALPN_SERVER) || offers(ALPN_GOSSIP) {
        Priority::Server
    } else if offers(ALPN_RPC) {
        Priority::Agent
    } else {
        Priority::Login
    }
}

/// Enables `TCP_NODELAY`, and keepalive to detect dead peers.
fn prepare(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let (idle, interval) = KEEPALIVE;
    SockRef::from(stream).set_tcp_keepalive(&TcpKeepalive::new().with_time(idle).with_interval(interval))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_address_of_the_preferred_ip_version_is_dialled_first() {
        let resolved: [SocketAddr; 3] = ["10.0.0.1:1", "[::1]:1", "10.0.0.2:1"].map(|it| it.parse().unwrap());
        let rng = lictor_runtime::SeededRng::new(1);
        let first = |_| {
            let mut addresses = resolved;
            spread(&mut addresses, &rng);
            addresses[0]
        };
        assert_eq!((0..32).map(first).collect::<std::collections::BTreeSet<_>>(), [resolved[0], resolved[2]].into());
    }
}
