//! The listeners of a mesh gateway, which route by the server name. Internal.
//!
//! ```text
//! peers' port ─┬─ an exported TCP service, or our servers ─> passed through
//!              ├─ for our federation, any mesh service or one server ─> passed through
//!              └─ an exported HTTP service ─> terminated ─> its chain, with the caller in x-forwarded-client-cert
//! egress port ─── an imported service ─> passed to its peer's gateways
//! ```
//!
//! Invariants
//! - A name only selects among the routes. Any other is closed.
//! - The peers' port never leads to an address that a peer has chosen, or to another cluster.
//! - Removing a route closes its connections.

mod exports;
mod routes;

use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;

use lictor_identity::tls::peering::PeerTrust;
use lictor_identity::{gateway_path, peer_spiffe_id};
use lictor_peering::mesh::GatewayRoutes;
use lictor_rpc::blocking_query::QueryWatcher;
use lictor_runtime::transport::Boxed;
use lictor_runtime::{AcceptFailures, ConnLimit};
use lictor_types::ServiceName;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, timeout};
use tokio_rustls::{StartHandshake, TlsStream};

use super::client_hello::{self, ClientHello};
use crate::http::exchange::Client;
use crate::http::hand_back::session_secret;
use crate::inbound::{Drain, HANDSHAKE_LIMIT, MAX_UNAUTHENTICATED, Phase, client_cert, http_protocol};
use crate::io::connections::{ConnectionGuard, Connections};
use crate::io::stream::{ReadAhead, Stream, TLS_BUFFER};
use crate::io::wake_filter::when_woken;
use crate::io::{memory, socket};
use crate::outbound::{Caller, Dialer, OutboundConnection, Transit};
use crate::plans::PlanSource;
use crate::telemetry::span::spawn_connection;
use crate::telemetry::{DirectionMetrics, FailureCause, count};
use routes::{Route, Routes};

/// The connections that one source opens to one server within [`HANDSHAKE_LIMIT`]. It is half of the handshakes that a
/// server allows the gateway.
const NEW_CONNECTIONS_MAX: usize = 32;

/// Whom a listener serves.
#[derive(Clone, Copy, PartialEq, Eq)]
#[doc(hidden)]
#[non_exhaustive]
pub enum Side {
    /// Other clusters.
    Peers,
    /// Our own proxies, in the mode `local`.
    Egress,
}

/// A mesh gateway.
pub struct MeshGateway {
    routes: Routes,
    dialer: Dialer,
    metrics: DirectionMetrics,
    drain: Drain,
}

impl MeshGateway {
    /// The gateway `service`, without routes. `dialer` presents the identity of mesh gateways.
    pub fn new(
        service: ServiceName,
        dialer: Dialer,
        plans: Arc<dyn PlanSource>,
        queries: QueryWatcher,
        metrics: DirectionMetrics,
        drain: Drain,
    ) -> Arc<Self> {
        Arc::new(Self { routes: Routes::new(service, dialer.clone(), plans, queries), dialer, metrics, drain })
    }

    /// Replaces the routes.
    pub fn apply(&self, routes: GatewayRoutes) {
        self.routes.apply(routes);
    }

    /// Loads the routes of the services that are exported by name. It needs the gateway's certificate.
    #[doc(hidden)]
    pub fn preload(&self) {
        self.routes.preload();
    }

    /// Accepts until the drain reaches [`Phase::Refusing`]. Open connections continue.
    pub fn serve(self: Arc<Self>, listener: TcpListener, side: Side) -> Boxed<'static, ()> {
        Box::pin(async move {
            let mut failures = AcceptFailures::new("a connection for the mesh gateway");
            let opening = Connections::limited_to(MAX_UNAUTHENTICATED);
            let mut refusing = pin!(self.drain.reached(Phase::Refusing));
            loop {
                let (permit, accepted) = tokio::select! {
                    biased;
                    () = &mut refusing => return,
                    accepted = async { (opening.acquire().await, listener.accept().await) } => accepted,
                };
                match accepted {
                    Ok((socket, caller)) => {
                        let task = Arc::clone(&self).take(socket, caller, side, permit);
                        spawn_connection(&self.dialer.tasks, "mesh-gateway", caller, task);
                    }
                    Err(error) => failures.rest(&error).await,
                }
            }
        })
    }

    async fn take(self: Arc<Self>, socket: TcpStream, caller: SocketAddr, side: Side, opening: ConnectionGuard) {
        let counters = &self.metrics.counters;
        socket::reset_on_drop(&socket);
        let Some(_permit) = self.metrics.connections.enter().filter(|_| memory::has_room()) else {
            return count(&counters.full);
        };
        let opened = Box::pin(timeout(HANDSHAKE_LIMIT, self.open(socket, caller, side))).await;
        drop(opening);
        let (stream, transit, route) = match opened.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok(Some(opened)) => opened,
            // Health checks of load balancers do this all the time.
            Ok(None) => return,
            Err(error) => {
                let is_denied = error.kind() == io::ErrorKind::NotFound;
                count(if is_denied { &counters.denied } else { &counters.handshake_failed });
                tracing::info!(%caller, %error, "mesh gateway rejected a connection");
                return counters.failures.record("", Some(caller.ip()), 0, FailureCause::Other, &error);
            }
        };
        let Some(_of_peer) = route.connections.enter() else { return count(&counters.full) };
        count(&counters.carried);
        let outbound =
            OutboundConnection { transit: Some(transit), ..OutboundConnection::explicit(route.upstream, route.dialer) };
        let drained = pin!(self.drain.reached(Phase::Drained));
        tokio::select! {
            biased;
            () = when_woken(drained) => {}
            () = self.proxy(outbound, stream, caller) => {}
        }
    }

    /// `None` without a ClientHello.
    async fn open(
        &self,
        socket: TcpStream,
        caller: SocketAddr,
        side: Side,
    ) -> io::Result<Option<(Stream, Transit, Route)>> {
        socket::prepare(&socket)?;
        let mut io = ReadAhead::from(socket);
        let Ok(hello) = client_hello::read(&mut io).await else { return Ok(None) };
        let name = hello.server_name().unwrap_or_default();
        let unknown = || io::Error::new(io::ErrorKind::NotFound, format!("no route has the server name {name:?}"));
        let (route, trust) = self.routes.select(name, side).ok_or_else(unknown)?;
        if let Some(sources) = &route.sources {
            self.admit_to_server(hello.clone(), caller, sources)?;
        }
        route.upstream.loaded().await;
        let (stream, transit) = match trust.filter(|_| route.upstream.plan().protocol.is_http()) {
            // A failed connection lets the caller fail over, and a 503 does not.
            Some(_) if !route.upstream.plan().has_endpoints() => {
                return Err(io::Error::other(format!(
                    "{}: {}",
                    route.upstream.service(),
                    route.upstream.no_instance()
                )));
            }
            Some(trust) => Box::pin(self.terminate(hello, io, &route, &trust)).await?,
            None => (io.into_plain(&[]), Transit::Passthrough(hello.bytes.into())),
        };
        Ok(Some((stream, transit, route)))
    }

    fn admit_to_server(&self, hello: ClientHello, caller: SocketAddr, sources: &Arc<ConnLimit>) -> io::Result<()> {
        if !gateway_path::may_pass(&hello.accept().map_err(io::Error::other)?.client_hello()) {
            return Err(io::Error::new(io::ErrorKind::NotFound, "only RPC and gossip may reach a server"));
        }
        let permit = sources.take(caller.ip(), NEW_CONNECTIONS_MAX);
        let permit = permit.ok_or_else(|| io::Error::other("this source opens too many connections to a server"))?;
        // The gateway cannot see when the server has authenticated the caller.
        self.dialer.tasks.spawn(async move {
            tokio::time::sleep(HANDSHAKE_LIMIT).await;
            drop(permit);
        });
        Ok(())
    }

    async fn terminate(
        &self,
        hello: ClientHello,
        io: ReadAhead,
        route: &Route,
        trust: &PeerTrust,
    ) -> io::Result<(Stream, Transit)> {
        let own =
            self.dialer.credentials.current().ok_or_else(|| io::Error::other("the gateway has no certificate"))?;
        let start = StartHandshake::from_parts(hello.accept().map_err(io::Error::other)?, io);
        let mut config = self.dialer.tls.server_for_peer(&own, trust).map_err(io::Error::other)?;
        Arc::make_mut(&mut config)
            .alpn_protocols
            .extend(http_protocol(&start.client_hello(), route.upstream.plan().protocol));
        let session = start.into_stream_with(config, |session| session.set_buffer_limit(Some(TLS_BUFFER))).await;
        self.metrics.counters.count_handshake(session.as_ref().ok().map(|stream| &***stream.get_ref().1));
        let stream = Stream::from(TlsStream::Server(session?));
        let caller = peer_spiffe_id(stream.peer_certificates()).map_err(io::Error::other)?;
        let element = client_cert::element(own.id(), &caller, stream.peer_certificates());
        let caller = element.ok_or_else(|| io::Error::other("the certificate does not fit a header"))?;
        let secret = session_secret(&stream).ok_or_else(|| io::Error::other("the handshake has not completed"))?;

        Ok((stream, Transit::Terminated { caller, secret }))
    }

    async fn proxy(&self, outbound: OutboundConnection, stream: Stream, caller: SocketAddr) {
        let began = Instant::now();
        let client = Client::of(&stream, caller, self.dialer.tls.clock(), &self.dialer.rng);
        let mut application = Caller { stream, client: Arc::new(client), began };

        if matches!(outbound.transit, Some(Transit::Terminated { .. })) {
            let (drain, upstream) = (self.drain.clone(), Arc::clone(&outbound.upstream));
            // The caller pools this connection, and fails over only when it cannot open the next.
            *outbound.rerouted.lock() = Some(Box::pin(async move {
                tokio::select! {
                    () = drain.reached(Phase::Refusing) => {}
                    () = upstream.until(|plan| !plan.has_endpoints()) => {}
                }
            }));

            let outbound = Arc::new(outbound);
            Box::pin(outbound.serve_http(outbound.clone(), application)).await;
        } else if let Some(instance) = Box::pin(outbound.connect_bytes(caller)).await {
            outbound.relay(&mut application, instance, None, pin!(std::future::pending())).await;
        }
    }
}
