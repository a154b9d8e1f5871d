//! The inbound proxy: terminates mTLS from the mesh and forwards connections or requests to the application.
//!
//! Invariants
//! - Fails closed: no connection is accepted without a certificate and intentions.
//! - The application sees a connection or request only after the peer is authenticated and intentions authorize it.
//! - A new denial ends open connections and requests as soon as the proxy receives it.
//! - A port that is known to be closed fails the handshake, the last step after which callers try another instance.
//! - Concurrent handshakes and connections are limited, and handshakes time out. A burst of handshakes waits.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use lictor_identity::tls::peering::is_own_gateway;
use lictor_identity::{Credential, Credentials, SpiffeId, Tls, peer_spiffe_id};
use lictor_peering::names::ExportedName;
use lictor_proxy_config::ChecksPlan;
use lictor_proxy_config::Protocol;
use lictor_runtime::transport::Boxed;
use lictor_runtime::{AcceptFailures, Rng, Tasks};
use lictor_types::ServiceName;
use rustls::server::ClientHello;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tokio_rustls::TlsStream;

use super::addresses::{ApplicationAddresses, Reach};
use super::drain::{Drain, Phase};
use super::exposed;
use super::failures::{InboundCall, edge_of};
use super::guard::Guarding;
use super::http::{Application, Authorizer};
use super::intention::{Access, Intentions, Opaque, Rules};
use super::mesh_ports::{MeshPorts, Port};
use super::opening::Opening;
use super::screen::Screened;
use super::terminating::External;
use crate::http::detect::{Detected, detect};
use crate::http::exchange::{Client, Outcome};
use crate::http::message::Hop;
use crate::http::server::{HEAD_MAX, Server};
use crate::io::alpn::{named_port, port_protocol};
use crate::io::connections::{ConnectionGuard, Connections};
use crate::io::copy::End;
use crate::io::stream::{Stream, TLS_BUFFER};
use crate::io::wake_filter::when_woken;
use crate::io::{memory, socket};
use crate::settings::ProxyDeps;
use crate::telemetry::metrics::{Counters, DirectionMetrics, Metrics, count};
use crate::telemetry::span::spawn_connection;
use crate::telemetry::{EdgeMetrics, FailureCause, Rejection, tap};

/// TLS handshake timeout.
pub(crate) const HANDSHAKE_LIMIT: Duration = Duration::from_secs(5);
/// Maximum concurrent handshakes across all services. Bounds the memory and CPU that unauthenticated peers can use.
const MAX_HANDSHAKES: usize = 512;
/// How long a handshake holds its slot. A slower one continues without it, so stalled peers delay others only briefly.
const SLOT_LIMIT: Duration = Duration::from_secs(1);
/// Maximum connections of one listener that have not completed a handshake. Further ones wait in the listen backlog.
pub(crate) const MAX_UNAUTHENTICATED: usize = 2048;
/// Maximum open connections across all services. Each costs two file descriptors. The memory guard may refuse earlier.
pub const MAX_CONNECTIONS: usize = 8192;

const UNNAMED_PORT_CLOSED: &str =
    "the application does not listen on the port, or only on loopback, which needs a Service that names the port";
const PORT_REFUSED: &str = "the port is the proxy's, another service's, or not declared as a mesh port";

/// What the inbound listeners of one proxy share.
pub struct Acceptor {
    tls: Tls,
    rng: Arc<dyn Rng>,
    handshakes: Connections,
    pub(super) metrics: DirectionMetrics,
    pub(super) drain: Drain,
    pub(super) tasks: Tasks,
}

/// The inbound side of one service.
#[derive(Clone)]
pub struct Inbound {
    /// The service.
    pub service: ServiceName,
    /// Where the application listens.
    pub application: ApplicationAddresses,
    /// The application's main port; 0 if it has none.
    pub main_port: u16,
    /// The application's other ports.
    pub ports: MeshPorts,
    /// Whether the mTLS port serves tap sessions.
    pub serves_taps: bool,
    /// Replaces `application` at a terminating gateway.
    pub(crate) external: Option<Arc<External>>,
    pub(crate) tls: Tls,
    pub(crate) rng: Arc<dyn Rng>,
    pub(crate) credentials: Credentials,
    pub(crate) intentions: Intentions,
    /// Limits shared by all services.
    pub(crate) handshakes: Connections,
    pub(crate) connections: Connections,
    pub(crate) counters: Arc<Counters>,
    pub(crate) drain: Drain,
    pub(crate) tasks: Tasks,
}

/// What the connections of one listener share.
pub(crate) struct Listener {
    /// The application's main port.
    application: Arc<Application>,
    /// Counts the service's connections for `MaxInboundConnections`.
    open: Connections,
}

/// An authenticated connection.
struct Accepted {
    stream: Stream,
    own: Arc<Credential>,
    /// For a mesh gateway, the trust domain alone, which no rule allows.
    peer: SpiffeId,
    /// The peered cluster that the call comes from.
    cluster: Option<Arc<str>>,
    port: Port,
    /// Whether the peer has requested a tap session instead of the application.
    is_tap: bool,
}

impl Acceptor {
    /// An acceptor whose connections count in `metrics`, follow `drain` and run in `tasks`.
    pub fn new(tls: Tls, deps: &ProxyDeps, metrics: &Metrics, drain: Drain, tasks: Tasks) -> Self {
        let (rng, handshakes) = (Arc::clone(&deps.rng), Connections::limited_to(MAX_HANDSHAKES));
        Self { tls, rng, handshakes, metrics: metrics.inbound.clone(), drain, tasks }
    }

    /// The inbound side of `service`, with no port but the main one of `application`.
    pub fn inbound(
        &self,
        service: ServiceName,
        application: SocketAddr,
        credentials: Credentials,
        intentions: Intentions,
    ) -> Inbound {
        Inbound {
            service,
            application: application.ip().into(),
            main_port: application.port(),
            ports: MeshPorts::default(),
            serves_taps: true,
            external: None,
            tls: self.tls.clone(),
            rng: Arc::clone(&self.rng),
            credentials,
            intentions,
            handshakes: self.handshakes.clone(),
            connections: self.metrics.connections.clone(),
            counters: Arc::clone(&self.metrics.counters),
            drain: self.drain.clone(),
            tasks: self.tasks.clone(),
        }
    }
}

impl Inbound {
    /// Waits for a certificate and intentions. The port must not be listened on before then.
    pub async fn ready(&self) {
        let (mut credentials, mut intentions) = (self.credentials.clone(), self.intentions.clone());
        if credentials.ready().await.is_none() {
            // The publisher is gone, so stay closed.
            std::future::pending::<()>().await;
        }
        intentions.ready().await;
    }

    /// Waits until the intentions allow the connections of `caller`, or until they deny them.
    pub async fn until_decision(&self, caller: &lictor_identity::SpiffeId, is_allowed: bool) {
        let mut intentions = self.intentions.clone();
        while intentions.authorize(caller).is_ok() != is_allowed {
            intentions.next().await;
        }
    }

    /// Accepts until the drain reaches [`Phase::Refusing`], then closes the listener. Open connections continue.
    pub fn serve(self, listener: TcpListener) -> Boxed<'static, ()> {
        Box::pin(self.accept(listener))
    }

    /// Runs the listeners of the service's exposed paths on `host` until cancelled. With `metrics`, it also serves
    /// `envoy_prometheus_bind_addr`.
    pub fn serve_exposed(self, host: IpAddr, metrics: Option<Metrics>) -> Boxed<'static, ()> {
        self.serve_exposed_with(host, metrics, watch::channel(ChecksPlan::default()).1)
    }

    /// As [`Inbound::serve_exposed`], with the listeners of `checks` too.
    pub(crate) fn serve_exposed_with(
        self,
        host: IpAddr,
        metrics: Option<Metrics>,
        checks: watch::Receiver<ChecksPlan>,
    ) -> Boxed<'static, ()> {
        Box::pin(exposed::run(self, host, metrics, checks))
    }

    async fn accept(self, listener: TcpListener) {
        let refusing = self.drain.clone();
        let refusing = refusing.reached(Phase::Refusing);
        tokio::pin!(refusing);
        let shared = Arc::new(self.listener());
        let mut failures = AcceptFailures::new(format!("a connection for {}", self.service));
        let unauthenticated = Connections::limited_to(MAX_UNAUTHENTICATED);
        loop {
            let accepting = async { (unauthenticated.acquire().await, listener.accept().await) };
            let (place, accepted) = tokio::select! {
                biased;
                () = &mut refusing => return,
                accepted = accepting => accepted,
            };
            match accepted {
                Ok((stream, caller)) => {
                    let (inbound, shared) = (self.clone(), Arc::clone(&shared));
                    let task = async move { inbound.take(Opening::new(stream), caller, &shared, place).await };
                    spawn_connection(&self.tasks, "inbound", caller, task);
                }
                Err(error) => failures.rest(&error).await,
            }
        }
    }

    pub(crate) fn listener(&self) -> Listener {
        let application = Application::at(self, self.main_port, &self.tasks);
        Listener { application, open: Connections::limited_to(usize::MAX) }
    }

    /// The application's address at `port`, for logs.
    pub(crate) fn application_name(&self, port: u16) -> String {
        self.external.as_ref().map_or_else(|| self.application.first(port), |external| external.name())
    }

    /// Authenticates, authorizes and proxies one connection.
    pub(crate) async fn take(
        mut self,
        opening: Opening,
        caller: SocketAddr,
        shared: &Listener,
        place: ConnectionGuard,
    ) {
        // Boxed: the handshake future is large and would otherwise occupy memory for the connection's lifetime.
        let Some((mut accepted, permits)) = Box::pin(self.admit(opening, caller, shared)).await else { return };
        drop(place);
        if accepted.is_tap {
            // Sessions have a limit of their own, and must not prolong a drain.
            drop(permits);
            return Box::pin(self.serve_tap(accepted)).await;
        }
        self.intentions.peer = accepted.cluster.take();
        let mut verdict = self.intentions.authorize(&accepted.peer);
        // A clone, so that `self.intentions` still reports any change since the verdict.
        let rules = self.intentions.clone().current().unwrap_or_default();
        let is_http = accepted.port == Port::Main && rules.settings.protocol.is_http();
        if let Guarding::By(guard) = &rules.guarding
            && verdict.is_ok()
            && !is_http
            && !guard.admits_connection()
        {
            verdict = Err("the service's rate limit is exceeded".into());
        }
        let call = self.call(caller, Some(&accepted.peer), accepted.port);
        let connect = Box::pin(self.connect(call, accepted.port, rules.settings.connect_timeout));
        let is_audited = verdict == Ok(Access::Audited);
        let detecting = async {
            match verdict {
                // Each request gets its own verdict.
                _ if is_http && (rules.needs_http || verdict.is_err()) => Detected::Http,
                Ok(_) if is_http => Box::pin(detect(&mut accepted.stream, connect)).await,
                Ok(_) => Detected::Bytes(connect.await),
                Err(reason) => {
                    count(&self.counters.denied);
                    tracing::info!(service = %self.service, peer = %accepted.peer, %caller, reason, "inbound connection denied");
                    call.record(FailureCause::Denied, &reason);
                    self.reject(call, Rejection::Denied);
                    Detected::Bytes(None)
                }
            }
        };
        let detected = tokio::select! {
            biased;
            () = self.ended() => return,
            detected = detecting => detected,
        };
        match detected {
            Detected::Bytes(Some((application, ()))) => {
                drop(rules);
                self.relay(accepted, application, caller, is_http, is_audited).await;
            }
            Detected::Bytes(None) => {}
            Detected::Http => Box::pin(self.serve_http(accepted, caller, rules, shared)).await,
        }
    }

    async fn connect(&self, call: InboundCall<'_>, port: Port, limit: Duration) -> Option<(Stream, ())> {
        if let (Some(external), Port::Main) = (&self.external, port) {
            let connected = Box::pin(external.dial(None, limit)).await;
            return connected.inspect_err(|error| self.report_unreachable(call, error)).ok().map(|it| (it, ()));
        }
        let dial = |reach| self.application.dial(call.port, reach, limit);
        let connected = match port {
            Port::Main | Port::Named(_) => dial(Reach::All).await,
            Port::Unnamed(number) => match dial(Reach::External).await {
                Err(error) if error.kind() != io::ErrorKind::ConnectionRefused => Err(error),
                Err(_) if self.ports.is_published_soon(number).await => dial(Reach::All).await,
                Err(error) => Err(io::Error::new(error.kind(), UNNAMED_PORT_CLOSED)),
                Ok(application) => Ok(application),
            },
            Port::Refused(number) => {
                count(&self.counters.denied);
                tracing::info!(service = %self.service, caller = %call.caller, port = number,
                    "rejected connection: not a mesh port of the service");
                call.record(FailureCause::Other, &PORT_REFUSED);
                // The handshake did not agree to the port, so the caller counts the edge's failure.
                return None;
            }
        };
        let connected = connected.inspect_err(|error| self.report_unreachable(call, error));
        connected.ok().map(|application| (application.into(), ()))
    }

    fn report_unreachable(&self, call: InboundCall<'_>, error: &io::Error) {
        count(&self.counters.unreachable);
        call.report_unreachable(error);
        self.reject(call, Rejection::Unreachable);
    }

    /// Counts a connection that is not carried for its caller. One that has not authenticated counts at its own proxy.
    fn reject(&self, call: InboundCall<'_>, rejection: Rejection) {
        if let Some(identity) = call.identity {
            self.edge(identity).reject(rejection, &call.caller);
        }
    }

    fn edge(&self, caller: &SpiffeId) -> Arc<EdgeMetrics> {
        edge_of(&self.counters, self.service.as_str(), caller, self.intentions.peer.as_deref())
    }

    fn call<'a>(&'a self, caller: SocketAddr, identity: Option<&'a SpiffeId>, port: Port) -> InboundCall<'a> {
        InboundCall { counters: &self.counters, caller, identity, port: self.number(port) }
    }

    fn number(&self, port: Port) -> u16 {
        match port {
            Port::Main => self.main_port,
            Port::Named(number) | Port::Unnamed(number) | Port::Refused(number) => number,
        }
    }

    /// Copies bytes until both sides have closed, the peer is denied, or the proxy ends its connections.
    async fn relay(
        &self,
        accepted: Accepted,
        mut application: Stream,
        caller: SocketAddr,
        is_http_service: bool,
        is_audited: bool,
    ) {
        let Accepted { mut stream, peer, port, .. } = accepted;
        let (mut intentions, began) = (self.intentions.clone(), Instant::now());
        count(&self.counters.carried);
        if is_http_service {
            count(&self.counters.not_http);
        }
        let (mut connection, mut is_denied) = (self.edge(&peer).open_tcp(Some(caller)), false);
        if is_audited {
            connection.mark_audited();
        }
        let opaque = match port {
            Port::Main if is_http_service => Opaque::Undetected,
            Port::Main => Opaque::TcpService,
            _ => Opaque::OtherPort,
        };
        let cut = async {
            tokio::select! {
                reason = intentions.until_denied(&peer, opaque) => {
                    is_denied = true;
                    tracing::info!(service = %self.service, %peer, %caller, reason, "closed connection that is now denied");
                    self.call(caller, Some(&peer), port).record(FailureCause::Denied, &reason);
                }
                () = self.ended() => {}
            }
        };
        let mut screened = Screened::new(&mut stream, is_http_service);
        let (end, (received, sent)) =
            connection.copy_counted((&mut screened, &mut application), &self.counters.traffic, None, cut).await;
        if let Some(reason) = screened.denial() {
            is_denied = true;
            tracing::info!(service = %self.service, %peer, %caller, reason, "closed connection that could forge its identity");
            self.call(caller, Some(&peer), port).record(FailureCause::Denied, &reason);
        }
        if is_denied {
            count(&self.counters.denied);
            connection.cut(Rejection::Denied);
        }
        match end {
            End::Finished => socket::end_on_drop(stream.socket()),
            End::Broken(error) => {
                if error.kind() == io::ErrorKind::OutOfMemory {
                    count(&self.counters.full);
                }
                tracing::debug!(service = %self.service, %peer, %error, "inbound connection failed");
                socket::reset_on_drop(application.socket());
            }
            End::Cancelled => socket::reset_on_drop(application.socket()),
        }
        if let Some(log) = intentions.current().and_then(|rules| rules.access_log.clone()) {
            let address = self.application_name(self.number(port));
            let outcome = Outcome::of_bytes(received, sent, Application::names(address));
            let client = self.client(&stream, caller, peer);
            log.write(&outcome.record(&client, None, began.elapsed()));
        }
    }

    async fn serve_http(&self, accepted: Accepted, caller: SocketAddr, rules: Arc<Rules>, shared: &Listener) {
        let Accepted { stream, own, peer, .. } = accepted;
        count(&self.counters.carried);
        let edge = self.edge(&peer);
        let _connection = Arc::clone(&edge).open_http();
        let handler = Authorizer::new(
            Arc::clone(&shared.application),
            self.intentions.clone(),
            self.drain.clone(),
            edge,
            (own.id(), &peer, stream.peer_certificates()),
        );
        let server = Server {
            handler: Arc::new(handler),
            client: Arc::new(self.client(&stream, caller, peer)),
            counters: Arc::clone(&self.counters),
            tasks: self.tasks.clone(),
            head_max: rules.settings.max_headers_kb.map_or(HEAD_MAX, |limit| limit as usize * 1024),
        };
        let refusing = pin!(self.refusing_requests(rules.settings.max_headers_kb));
        drop((rules, own));
        let ended = pin!(self.ended());
        tokio::select! {
            biased;
            () = when_woken(ended) => {}
            () = server.serve(stream, Box::pin(when_woken(refusing))) => {}
        }
    }

    async fn serve_tap(&self, Accepted { stream, own, peer, .. }: Accepted) {
        socket::end_on_drop(stream.socket());
        tokio::select! {
            () = self.ended() => {}
            () = super::tap::serve(self, stream, own.id(), &peer) => {}
        }
    }

    fn client(&self, stream: &Stream, caller: SocketAddr, peer: SpiffeId) -> Client {
        let mut client = Client::of(stream, caller, self.tls.clock(), &self.rng);
        client.identity = Some(peer);
        client
    }

    /// Checks the limits and performs the mTLS handshake. Logs the reason and returns `None` on rejection.
    async fn admit(
        &self,
        opening: Opening,
        caller: SocketAddr,
        shared: &Listener,
    ) -> Option<(Accepted, [ConnectionGuard; 2])> {
        let (Some(own), Some(rules)) = (self.credentials.current(), self.intentions.clone().current()) else {
            count(&self.counters.closed);
            tracing::debug!(service = %self.service, %caller, "rejected connection: no certificate or intentions yet");
            return None;
        };
        let has_room = rules.settings.max_connections.is_none_or(|limit| shared.open.open() < limit as usize);
        let (Some(permit), Some(of_service), true) =
            (self.connections.enter(), shared.open.enter(), has_room && memory::has_room())
        else {
            count(&self.counters.full);
            tracing::debug!(service = %self.service, %caller, "rejected connection: inbound or memory limit reached");
            return None;
        };
        let handshake = self.queued_handshake(opening, caller, own, &rules);
        let outcome = tokio::select! {
            biased;
            () = self.tasks.stopping() => return None,
            outcome = handshake => outcome.transpose()?,
        };
        self.counters.count_handshake(outcome.is_ok());
        match outcome {
            Ok(accepted) => Some((accepted, [permit, of_service])),
            Err(error) => {
                count(&self.counters.handshake_failed);
                if error.kind() == io::ErrorKind::UnexpectedEof {
                    // TCP health checks do this every few seconds.
                    tracing::debug!(service = %self.service, %caller, "peer disconnected during mTLS handshake");
                } else {
                    tracing::info!(service = %self.service, %caller, %error, "inbound mTLS handshake failed");
                    let error = format_args!("the mTLS handshake failed: {error}");
                    self.counters.failures.record("", Some(caller.ip()), 0, FailureCause::Other, &error);
                }
                None
            }
        }
    }

    /// Performs the handshake once the peer has sent something and a slot is free. The wait for a slot is at most
    /// [`SLOT_LIMIT`] for each [`MAX_HANDSHAKES`] that are ahead, and is not the peer's time.
    async fn queued_handshake(
        &self,
        opening: Opening,
        caller: SocketAddr,
        own: Arc<Credential>,
        rules: &Rules,
    ) -> io::Result<Option<Accepted>> {
        let began = Instant::now();
        timeout(HANDSHAKE_LIMIT, opening.readable()).await??;
        let remaining = HANDSHAKE_LIMIT.saturating_sub(began.elapsed());
        let slot = self.handshakes.acquire().await;
        if !memory::has_room() {
            count(&self.counters.full);
            tracing::debug!(service = %self.service, %caller, "rejected connection: memory limit reached while it waited");
            return Ok(None);
        }
        // Boxed, so that a connection in the queue does not occupy its memory.
        let mut handshake = Box::pin(timeout(remaining, self.handshake(opening, caller, own, rules)));
        if let Ok(outcome) = timeout(SLOT_LIMIT, &mut handshake).await {
            return outcome?;
        }
        drop(slot);
        handshake.await?
    }

    /// `None` if the caller's port is closed, which is reported here.
    async fn handshake(
        &self,
        opening: Opening,
        caller: SocketAddr,
        own: Arc<Credential>,
        rules: &Rules,
    ) -> io::Result<Option<Accepted>> {
        let start = opening.hello().await?;
        let cluster =
            start.client_hello().server_name().and_then(ExportedName::parse).map(|name| Arc::<str>::from(name.peer));
        let config = match &cluster {
            None => self.tls.mesh_server(&own),
            Some(name) => {
                let unknown = || io::Error::other(format!("the service is not exported to a peer {name:?}"));
                self.tls.server_for_peer(&own, &self.intentions.trust_of(name).await.ok_or_else(unknown)?)
            }
        };
        let mut config = config.map_err(io::Error::other)?;
        let requested = start.client_hello().alpn().and_then(|mut offered| offered.find_map(named_port));
        let port = match requested.filter(|number| *number != self.main_port) {
            None => Port::Main,
            Some(number) if cluster.is_some() || exposed::has_port(rules, number) => Port::Refused(number),
            Some(number) => self.ports.classify(number).await,
        };
        let is_tap = cluster.is_none()
            && start.client_hello().alpn().is_some_and(|mut offered| offered.any(|it| it == tap::ALPN));
        let is_tcp = !is_tap && self.application.socket(self.number(port)).is_none();
        if is_tcp && matches!(port, Port::Main | Port::Named(_)) && self.ports.is_closed(self.number(port)) {
            let error = io::Error::new(io::ErrorKind::ConnectionRefused, "the application does not listen on the port");
            self.report_unreachable(self.call(caller, None, port), &error);
            return Ok(None);
        }
        let agreed = requested.filter(|_| !matches!(port, Port::Refused(_))).map(port_protocol);
        let agreed = if is_tap { Some(tap::ALPN.to_vec()) } else { agreed };
        if let Some(alpn) = agreed.or_else(|| http_protocol(&start.client_hello(), rules.settings.protocol)) {
            Arc::make_mut(&mut config).alpn_protocols = vec![alpn];
        }
        let limit_buffer = |session: &mut rustls::ServerConnection| session.set_buffer_limit(Some(TLS_BUFFER));
        let stream = Stream::from(TlsStream::Server(start.into_stream_with(config, limit_buffer).await?));
        let peer = if cluster.is_some() && is_own_gateway(&own, stream.peer_certificates()) {
            SpiffeId::Authority { trust_domain: own.id().trust_domain().clone() }
        } else {
            peer_spiffe_id(stream.peer_certificates()).map_err(io::Error::other)?
        };
        Ok(Some(Accepted { stream, own, peer, cluster, port, is_tap }))
    }

    /// Completes when a caller should send its next requests to another instance.
    async fn refusing_requests(&self, max_headers_kb: Option<u32>) {
        tokio::select! {
            // A connection retains its first limit, and callers pool it indefinitely.
            () = self.intentions.until_head_limit_changes(max_headers_kb) => {}
            () = self.drain.reached(Phase::Refusing) => {}
            () = self.ports.closed(self.main_port), if self.application.socket(self.main_port).is_none() => {}
        }
    }

    /// Completes when the drain finishes or the proxy stops.
    async fn ended(&self) {
        tokio::select! {
            () = self.drain.reached(Phase::Drained) => {}
            () = self.tasks.stopping() => {}
        }
    }
}

/// The ALPN protocol to select among those offered. Selecting none never fails a handshake, and the first bytes decide
/// the HTTP version anyway: Consul's own proxy offers `h2` whatever it carries.
pub(crate) fn http_protocol(hello: &ClientHello<'_>, protocol: Protocol) -> Option<Vec<u8>> {
    let preferred: &[Hop] = match protocol {
        Protocol::Tcp => &[],
        Protocol::Http => &[Hop::Http1],
        Protocol::Http2 | Protocol::Grpc => &[Hop::Http2, Hop::Http1],
    };
    let is_offered = |alpn: &&[u8]| hello.alpn().is_some_and(|mut offered| offered.any(|it| it == *alpn));
    preferred.iter().map(|hop| hop.alpn()).find(is_offered).map(<[u8]>::to_vec)
}
