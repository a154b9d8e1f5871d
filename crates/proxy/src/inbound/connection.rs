//! Proxies an inbound connection to the application, as bytes or as HTTP requests.
//!
//! Invariants
//! - The application sees a connection or request only after the peer is authenticated and intentions authorize it.
//! - A new denial ends open connections and requests as soon as the proxy receives it.

use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use lictor_identity::SpiffeId;
use lictor_types::traffic::CalledPort;
use tokio::time::Instant;

use super::addresses::{ApplicationAddresses, Reach};
use super::application::Application;
use super::drain::Phase;
use super::failures::{InboundCall, edge_of};
use super::guard::Guarding;
use super::handshake::Accepted;
use super::http::Authorizer;
use super::intention::{Access, Opaque, Rules};
use super::listener::{Inbound, Listener};
use super::mesh_ports::Port;
use super::opening::Opening;
use super::screen::Screened;
use crate::http::detect::{Detected, detect, is_tunnel};
use crate::http::exchange::{Client, Outcome};
use crate::http::hand_back::session_secret;
use crate::http::server::{HEAD_MAX, Server};
use crate::io::connections::ConnectionGuard;
use crate::io::copy::End;
use crate::io::socket;
use crate::io::stream::Stream;
use crate::io::wake_filter::when_woken;
use crate::telemetry::metrics::count;
use crate::telemetry::{EdgeMetrics, FailureCause, Rejection};

const UNNAMED_PORT_CLOSED: &str =
    "the application does not listen on the port, or only on loopback, which needs a Service that names the port";
const PORT_REFUSED: &str = "the port is the proxy's, another service's, or not declared as a mesh port";

impl Inbound {
    /// Authenticates one mTLS connection, and authorizes and proxies each connection in it. `unauthenticated` counts it
    /// until its handshake ends.
    ///
    /// Each step is boxed, so that a connection holds only the memory of the one that it is in.
    pub(crate) async fn proxy(
        &mut self,
        opening: Opening,
        caller: SocketAddr,
        shared: &Listener,
        unauthenticated: ConnectionGuard,
    ) {
        let Some((mut accepted, mut permits)) = Box::pin(self.admit(opening, caller, shared)).await else { return };
        drop(unauthenticated);

        if accepted.is_tap {
            // Sessions have a limit of their own, and must not prolong a drain.
            drop(permits);
            return Box::pin(self.serve_tap(accepted)).await;
        }

        self.intentions.peer = accepted.cluster.take();
        loop {
            let verdict = self.intentions.authorize(&accepted.peer, self.called(accepted.port));
            // A clone, so that `self.intentions` still reports any change since the verdict.
            let rules = self.intentions.clone().current().unwrap_or_default();
            let is_audited = verdict == Ok(Access::Audited);
            let is_http_port = self.is_http(accepted.port, &rules);

            let detecting = Box::pin(async {
                tokio::select! {
                    biased;
                    () = self.ended() => Detected::Bytes(None),
                    detected = self.detect(&mut accepted, caller, &rules, verdict, is_http_port) => detected,
                }
            });
            let mut application = match detecting.await {
                Detected::Http => return Box::pin(self.serve_http(accepted, caller, rules, shared)).await,
                Detected::Bytes(Some((application, ()))) => application,
                // The failure is reported, and dropping the connection resets it.
                Detected::Bytes(None) => return,
            };

            drop(rules);
            let relaying = Box::pin(self.relay(&mut accepted, &mut application, &caller, is_http_port, is_audited));
            let is_clean = relaying.await;
            drop((application, permits));
            if !is_clean || !accepted.stream.become_idle() {
                return;
            }

            let Some(next) = Box::pin(self.admit_next(&mut accepted, shared)).await else { return };
            permits = next;
        }
    }

    /// Decides between HTTP and bytes. For bytes it applies the connection's `verdict`, and connects to the application.
    async fn detect(
        &self,
        accepted: &mut Accepted,
        caller: SocketAddr,
        rules: &Rules,
        verdict: Result<Access, String>,
        is_http_port: bool,
    ) -> Detected<()> {
        let port = self.called(accepted.port);
        // Each request gets its own verdict, and a denied one a response.
        let needs_http = is_http_port && (rules.needs_http(port) || verdict.is_err());
        // A rate limit counts the requests at an HTTP main port, and the connections at any other.
        let is_counted = !(is_http_port && port.is_main)
            && (verdict.is_ok() || is_http_port && rules.has_permissions(&accepted.peer, port));

        let call = self.call(caller, Some(&accepted.peer), accepted.port);
        let denial = match &rules.guarding {
            Guarding::By(guard) if is_counted && !guard.admits_connection() => {
                Some("the service's rate limit is exceeded".into())
            }
            _ if needs_http => return Detected::Http,
            _ => verdict.err(),
        };
        if let Some(reason) = denial {
            count(&self.counters.denied);
            tracing::info!(service = %self.service, peer = %accepted.peer, %caller, reason, "inbound connection denied");
            call.record(FailureCause::Denied, &reason);
            self.reject(call, accepted.port, Rejection::Denied);
            return Detected::Bytes(None);
        }

        let connect = |port| Box::pin(self.connect(call, port, rules.settings.connect_timeout));
        if !is_http_port {
            return Detected::Bytes(connect(accepted.port).await);
        }

        match detect(&mut accepted.stream, connect(accepted.port)).await {
            // The port of a forward proxy is often named like HTTP.
            Detected::Http if !port.is_main && is_tunnel(&accepted.stream) => {
                Detected::Bytes(connect(accepted.port).await)
            }
            detected => detected,
        }
    }

    /// Connects to the application for a TCP connection. Counts and logs a failure.
    async fn connect(&self, call: InboundCall<'_>, port: Port, limit: Duration) -> Option<(Stream, ())> {
        let own = self.application.for_caller(call.caller.ip());
        let application = own.as_ref().unwrap_or(&self.application);

        let connected = match port {
            Port::Main | Port::Named(_) => match &self.external {
                Some(external) if port == Port::Main => Box::pin(external.dial(None, limit)).await,
                _ => application.dial(call.port, Reach::All, limit).await.map(Stream::from),
            },
            Port::Unnamed(number) => self.connect_unnamed(application, number, limit).await,
            Port::Refused(number) => {
                count(&self.counters.denied);
                tracing::info!(service = %self.service, caller = %call.caller, port = number,
                    "rejected connection: not a mesh port of the service");
                call.record(FailureCause::Other, &PORT_REFUSED);
                // The handshake did not agree to the port, so the caller counts the edge's failure.
                return None;
            }
        };

        match connected {
            Ok(application) => Some((application, ())),
            Err(error) => {
                self.report_unreachable(call, port, &error);
                None
            }
        }
    }

    /// Connects to a port that no Service names. A listener on loopback is private to the pod until one does.
    async fn connect_unnamed(
        &self,
        application: &ApplicationAddresses,
        port: u16,
        limit: Duration,
    ) -> io::Result<Stream> {
        match application.dial(port, Reach::External, limit).await {
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {}
            connected => return connected.map(Stream::from),
        }

        // The caller may have learnt of a new Service before this proxy has.
        if !self.ports.is_published_soon(port).await {
            return Err(io::Error::new(io::ErrorKind::ConnectionRefused, UNNAMED_PORT_CLOSED));
        }
        application.dial(port, Reach::All, limit).await.map(Stream::from)
    }

    pub(super) fn report_unreachable(&self, call: InboundCall<'_>, port: Port, error: &io::Error) {
        count(&self.counters.unreachable);
        call.report_unreachable(error);
        self.reject(call, port, Rejection::Unreachable);
    }

    /// Counts a connection that is not carried for its caller. One that has not authenticated counts at its own proxy.
    fn reject(&self, call: InboundCall<'_>, port: Port, rejection: Rejection) {
        if let Some(identity) = call.identity {
            self.edge(identity, port).reject(rejection, &call.caller);
        }
    }

    fn edge(&self, caller: &SpiffeId, port: Port) -> Arc<EdgeMetrics> {
        // A caller that tries every port must not get a series for each.
        let declared = matches!(port, Port::Main | Port::Named(_)).then(|| self.called(port));

        edge_of(&self.counters, self.service.as_str(), declared, caller, self.intentions.peer.as_deref())
    }

    pub(super) fn call<'a>(
        &'a self,
        caller: SocketAddr,
        identity: Option<&'a SpiffeId>,
        port: Port,
    ) -> InboundCall<'a> {
        InboundCall { counters: &self.counters, caller, identity, port: self.number(port) }
    }

    pub(super) fn number(&self, port: Port) -> u16 {
        match port {
            Port::Main => self.main_port,
            Port::Named(number) | Port::Unnamed(number) | Port::Refused(number) => number,
        }
    }

    fn called(&self, port: Port) -> CalledPort {
        match port {
            // A service behind a terminating gateway has no port that an intention could name.
            Port::Main if self.external.is_some() => CalledPort::main(0),
            Port::Main => CalledPort::main(self.main_port),
            _ => CalledPort::other(self.number(port)),
        }
    }

    pub(super) fn is_http(&self, port: Port, rules: &Rules) -> bool {
        matches!(port, Port::Main | Port::Named(_)) && rules.is_http(self.called(port))
    }

    /// Copies bytes until both sides have closed, the peer is denied, or the proxy ends its connections. Returns whether
    /// both have closed.
    ///
    /// The arguments are references, because an `async fn` holds each twice for as long as the connection is open.
    async fn relay(
        &self,
        accepted: &mut Accepted,
        application: &mut Stream,
        caller: &SocketAddr,
        is_http_port: bool,
        is_audited: bool,
    ) -> bool {
        let Accepted { ref mut stream, ref peer, port, .. } = *accepted;
        let mut intentions = self.intentions.clone();
        let began = Instant::now();

        count(&self.counters.carried);
        if is_http_port {
            count(&self.counters.not_http);
        }
        let mut connection = self.edge(peer, port).open_tcp(Some(*caller));
        if is_audited {
            connection.mark_audited();
        }

        let opaque = if is_http_port { Opaque::Undetected } else { Opaque::TcpPort };
        let mut is_denied = false;
        let cut = async {
            tokio::select! {
                reason = intentions.until_denied(peer, self.called(port), opaque) => {
                    is_denied = true;
                    tracing::info!(service = %self.service, %peer, %caller, reason, "closed connection that is now denied");
                    self.call(*caller, Some(peer), port).record(FailureCause::Denied, &reason);
                }
                () = self.ended() => {}
            }
        };

        // An HTTP application would trust a certificate header in these bytes, which no proxy has checked.
        let mut screened = Screened::new(stream, is_http_port);
        let tracked = self.counters.byte_streams.track();
        let (end, (received, sent)) = connection
            .copy_counted((&mut screened, application), &self.counters.traffic, Some(tracked.turn()), pin!(cut))
            .await;

        if let Some(reason) = screened.denial() {
            is_denied = true;
            tracing::info!(service = %self.service, %peer, %caller, reason, "closed connection that could forge its identity");
            self.call(*caller, Some(peer), port).record(FailureCause::Denied, &reason);
        }
        if is_denied {
            count(&self.counters.denied);
            connection.cut(Rejection::Denied);
        }

        // Only a clean end is passed on as one. Everything else resets both sides.
        let is_clean = matches!(end, End::Finished);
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
            let client = self.client(stream, *caller, peer.clone());
            log.write(&outcome.record(&client, None, began.elapsed()));
        }
        is_clean
    }

    async fn serve_http(&self, accepted: Accepted, caller: SocketAddr, rules: Arc<Rules>, shared: &Listener) {
        let Accepted { stream, own, peer, port, .. } = accepted;
        count(&self.counters.carried);
        let edge = self.edge(&peer, port);
        let port = self.called(port);
        let _connection = Arc::clone(&edge).open_http();

        let handler = Authorizer::new(
            self.application_at(port, &rules, shared).for_caller(caller.ip()),
            port,
            self.intentions.clone(),
            self.drain.clone(),
            edge,
            (own.id(), &peer, stream.peer_certificates()),
            session_secret(&stream),
        );
        let max_headers_kb = rules.settings.max_headers_kb.filter(|_| port.is_main);
        let server = Server {
            handler: Arc::new(handler),
            client: Arc::new(self.client(&stream, caller, peer)),
            counters: Arc::clone(&self.counters),
            tasks: self.tasks.clone(),
            head_max: max_headers_kb.map_or(HEAD_MAX, |limit| limit as usize * 1024),
        };

        let refusing = pin!(self.refusing_requests(port, max_headers_kb));
        let ended = pin!(self.ended());
        // The connection may outlive many rules and certificates.
        drop((rules, own));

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

    /// Completes when a caller should send its next requests to another instance.
    async fn refusing_requests(&self, port: CalledPort, max_headers_kb: Option<u32>) {
        // Callers pool a connection indefinitely. It retains its first limit, and would reach a port that no Service
        // names any more.
        let is_outdated = |rules: &Rules| {
            if port.is_main { rules.settings.max_headers_kb != max_headers_kb } else { !rules.is_http(port) }
        };

        tokio::select! {
            () = self.intentions.until(is_outdated) => {}
            () = self.drain.ends_requests() => {}
            () = self.ports.closed(port.number), if self.application.socket(port.number).is_none() => {}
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
