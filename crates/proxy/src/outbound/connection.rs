//! An application's connection to an upstream: decides between bytes and HTTP, and finds an instance.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::pending;
use hyper::header::HeaderValue;
use lictor_peering::mesh::target_peer;
use lictor_route_table::Reach;
use lictor_runtime::transport::Boxed;
use lictor_types::namespaced;
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

use super::affinity::Affinity;
use super::balance::Backend;
use super::connector::{Connected, Connector, Destination};
use super::dialer::{ConnectError, Dialer};
use super::upstream::{CompiledPlan, Upstream};
use crate::http::detect::{Detected, detect};
use crate::http::exchange::{Client, Outcome};
use crate::http::server::{HEAD_MAX, Handler, Server};
use crate::io::copy::Turn;
use crate::io::stream::Stream;
use crate::io::wake_filter::when_woken;
use crate::telemetry::{EdgeMetrics, count};

/// One connection of the application.
pub(crate) struct OutboundConnection {
    pub(crate) upstream: Arc<Upstream>,
    pub(crate) dialer: Dialer,
    /// The application's port on the instance, unless it is the main port. Other ports carry TCP.
    pub(crate) port: Option<u16>,
    /// The instances that the dialled address selects.
    pub(crate) selection: Option<Mutex<Selection>>,
    /// The address of a redirected connection.
    pub(crate) dialled: Option<SocketAddr>,
    pub(crate) affinity: Option<Arc<Affinity>>,
    /// How long a connection or request waits for a healthy instance.
    pub(crate) instance_wait: Duration,
    /// See [`Dialled::rerouted`].
    pub(crate) rerouted: Mutex<Option<Boxed<'static, ()>>>,
    /// The services that the plan may lead to, for a backend of a Gateway.
    pub(crate) reach: Option<Arc<Reach>>,
    /// Set at a mesh gateway.
    pub(crate) transit: Option<Transit>,
}

/// What a mesh gateway does with the TLS of a connection.
pub(crate) enum Transit {
    /// It reaches the instance unchanged, beginning with this ClientHello.
    Passthrough(Box<[u8]>),
    /// The gateway has verified the caller.
    Terminated {
        /// Its `x-forwarded-client-cert`.
        caller: HeaderValue,
        /// Authenticates a request that is [handed back](super::peer_failover).
        secret: Arc<str>,
    },
}

/// The mTLS addresses of the instances that a dialled address selects, as a Kubernetes Service does.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Selected {
    /// The instances that are ready.
    pub ready: Vec<SocketAddr>,
    /// Used only if no ready instance is healthy: the catalog may learn of a change before the selection does.
    pub unready: Vec<SocketAddr>,
    /// Whether the address selects every instance. The lists then serve only until the upstream has its plan.
    pub is_all: bool,
    /// The instances that get all calls while one of them is healthy, such as those in the caller's zone.
    #[doc(hidden)]
    pub preferred: Vec<SocketAddr>,
}

/// The current [`Selected`] instances. An HTTP connection outlives them, so they are looked up again.
pub(crate) struct Selection {
    /// The sorted addresses of the ready instances, of the others, and of the preferred ones.
    addresses: [Arc<[SocketAddr]>; 3],
    is_all: bool,
    reselect: Reselect,
}

/// Returns the selected instances if they may have changed since the last call.
pub type Reselect = Box<dyn FnMut() -> Option<Selected> + Send>;

/// The address that a redirected connection was made to.
#[non_exhaustive]
pub struct Dialled {
    /// The address.
    pub address: SocketAddr,
    /// Follows the instances that it selects.
    pub reselect: Reselect,
    /// The application's session, if the address has session affinity.
    pub affinity: Option<Arc<Affinity>>,
    /// Completes when routes begin to apply to the address. An HTTP connection then closes between two requests.
    pub rerouted: Option<Boxed<'static, ()>>,
}

impl Dialled {
    /// An address without session affinity.
    pub fn new(address: SocketAddr, reselect: Reselect) -> Self {
        Self { address, reselect, affinity: None, rerouted: None }
    }
}

impl Selection {
    pub(crate) fn new(selected: Selected, reselect: Reselect) -> Self {
        Self { is_all: selected.is_all, addresses: sorted(selected), reselect }
    }

    /// Looks the instances up again. Returns whether they may have changed.
    pub(crate) fn refresh(&mut self) -> bool {
        (self.reselect)().map(|selected| (self.is_all, self.addresses) = (selected.is_all, sorted(selected))).is_some()
    }

    /// The ready instances at the last lookup.
    pub(crate) fn ready(&self) -> Arc<[SocketAddr]> {
        Arc::clone(&self.addresses[0])
    }

    /// The instances of `backend` that a call is confined to, and those that it prefers.
    fn among(&mut self, backend: Arc<Backend>) -> Destination {
        self.refresh();
        let [ready, unready, preferred] = &self.addresses;
        let within =
            (!self.is_all).then(|| Arc::clone(if backend.has_endpoint(Some(ready)) { ready } else { unready }));
        Destination { backend, within, preferred: (!preferred.is_empty()).then(|| Arc::clone(preferred)) }
    }
}

fn sorted(Selected { ready, unready, preferred, .. }: Selected) -> [Arc<[SocketAddr]>; 3] {
    [ready, unready, preferred].map(|mut addresses| {
        addresses.sort_unstable();
        addresses.into()
    })
}

impl OutboundConnection {
    /// A connection through an upstream's own listener.
    pub(crate) fn explicit(upstream: Arc<Upstream>, dialer: Dialer) -> Self {
        Self {
            upstream,
            dialer,
            port: None,
            selection: None,
            dialled: None,
            affinity: None,
            instance_wait: Duration::ZERO,
            rerouted: Mutex::default(),
            reach: None,
            transit: None,
        }
    }

    /// Proxies a connection that [`Dialer::admit`] has accepted, until it ends or the proxy stops.
    pub(crate) async fn proxy(self, application: TcpStream, caller: SocketAddr) {
        let (outbound, mut application, began) = (Arc::new(self), Stream::from(application), Instant::now());
        let dialer = &outbound.dialer;
        let client = Client::of(&application, caller, dialer.tls.clock(), &dialer.rng);
        let (is_http, needs_http) = {
            let plan = outbound.upstream.plan();
            (outbound.port.is_none() && plan.protocol.is_http(), plan.needs_http)
        };
        let detecting = async {
            let connect = Box::pin(outbound.connect_bytes(caller));
            match is_http {
                true if needs_http => Detected::Http,
                true => Box::pin(detect(&mut application, connect)).await,
                false => Detected::Bytes(connect.await),
            }
        };
        let detected = tokio::select! {
            biased;
            () = dialer.tasks.stopping() => return,
            detected = detecting => detected,
        };
        let instance = match detected {
            Detected::Bytes(Some(connected)) => connected,
            Detected::Bytes(None) => return,
            Detected::Http => {
                return Box::pin(outbound.serve_http(Arc::clone(&outbound) as Arc<dyn Handler>, application, client))
                    .await;
            }
        };
        if is_http {
            count(&dialer.counters.not_http);
        }
        let target = Arc::clone(&instance.1.2);
        let cut = async {
            outbound
                .upstream
                .until(|plan| plan.needs_http && outbound.port.is_none() || plan.has_lost_peer(&target))
                .await;
            tracing::info!(%target, "closed TCP connection: a router or splitter now applies, or the peering was deleted");
        };
        outbound.relay((application, client, began), instance, None, cut).await;
    }

    /// Copies bytes until both sides have closed, `cut` completes or the proxy stops.
    pub(crate) async fn relay(
        &self,
        (mut application, client, began): (Stream, Client, Instant),
        (mut instance, (load, _permit, name, edge)): (Stream, Connected),
        turn: Option<&Turn>,
        cut: impl Future<Output = ()>,
    ) {
        count(&self.dialer.counters.carried);
        let cut = async {
            tokio::select! {
                () = self.dialer.tasks.stopping() => {}
                () = cut => {}
            }
        };
        let (received, sent) = self.dialer.relay(&mut application, &mut instance, edge, turn, cut).await;
        if let Some(log) = &self.upstream.plan().access_log {
            let outcome = Outcome::of_bytes(received, sent, (name, load.endpoint().address().into()));
            log.write(&outcome.record(&client, None, began.elapsed()));
        }
    }

    /// Passes the application's requests to `handler`.
    pub(crate) async fn serve_http(&self, handler: Arc<dyn Handler>, application: Stream, client: Client) {
        let rerouted = self.rerouted.lock().take();
        self.dialer.serve_http(handler, (application, client), self.upstream_edge(), rerouted).await;
    }

    /// Connects to an instance for a TCP connection. Counts and logs a failure.
    pub(crate) async fn connect_bytes(&self, caller: SocketAddr) -> Option<(Stream, Connected)> {
        let connecting = async {
            let plan = self.upstream.plan();
            let rule = plan.router.candidates().last().ok_or(ConnectError::NoInstance)?.rule();
            let name = rule.draw(&*self.dialer.rng).and_then(|at| rule.splits[at].backend.as_deref());
            let destination = self.destination(&plan, name.ok_or(ConnectError::NoInstance)?).await;
            self.connector().connect_bytes(&destination.ok_or(ConnectError::NoInstance)?).await
        };

        let error = match connecting.await {
            Ok(connected) => return Some(connected),
            Err(ConnectError::NoInstance) => self.upstream.no_instance(),
            Err(error) => error,
        };
        self.dialer.report(caller, Some(self.upstream.service()), self.dialled, &error);
        None
    }

    /// How this connection reaches instances.
    pub(super) fn connector(&self) -> Connector<'_> {
        let client_hello = match &self.transit {
            Some(Transit::Passthrough(client_hello)) => Some(&**client_hello),
            _ => None,
        };
        Connector { dialer: &self.dialer, port: self.port, affinity: self.affinity.as_deref(), client_hello }
    }

    /// The backend `name`, after waiting for it to have an instance if this connection does.
    pub(crate) async fn destination(&self, plan: &CompiledPlan, name: &str) -> Option<Destination> {
        let find = |plan: &CompiledPlan| {
            let backend = Arc::clone(plan.backends.get(name).filter(|it| self.may_reach(it))?);
            // A resolver, router or splitter overrides the selection.
            Some(match self.selection.as_ref().filter(|_| plan.is_direct) {
                Some(selection) => selection.lock().among(backend),
                None => Destination::any_of(backend),
            })
        };
        let is_reachable = |it: &Destination| it.backend.has_endpoint(it.within.as_deref());
        let destination = find(plan)?;
        if self.instance_wait.is_zero() || is_reachable(&destination) {
            return Some(destination);
        }
        let waiting = self.upstream.until(|plan| find(plan).is_some_and(|it| is_reachable(&it)));
        // After the timeout, the connect reports that there is no instance.
        let _ = Box::pin(timeout(self.instance_wait, waiting)).await;
        find(&self.upstream.plan())
    }

    /// Whether every target of `backend` is permitted, also those of a failover.
    pub(super) fn may_reach(&self, backend: &Backend) -> bool {
        let Some(reach) = &self.reach else { return true };
        backend.targets.iter().map(|target| &target.id).all(|id| {
            // No namespace can grant a peer's service that has none.
            let has_grantor = target_peer(&id.datacenter).is_none() || namespaced::split(&id.service).is_some();
            has_grantor && reach.permits(&id.service)
        })
    }

    /// The metrics of the calls that have no target.
    pub(crate) fn upstream_edge(&self) -> Arc<EdgeMetrics> {
        let name = self.upstream.service().as_str();
        self.dialer.edge(name, name, true)
    }
}

impl Dialer {
    /// Passes the application's requests to `handler`, until the connection ends or the proxy stops. After `closing`,
    /// no further request begins.
    pub(super) async fn serve_http(
        &self,
        handler: Arc<dyn Handler>,
        (application, client): (Stream, Client),
        edge: Arc<EdgeMetrics>,
        closing: Option<Boxed<'static, ()>>,
    ) {
        let (counters, tasks) = (Arc::clone(&self.counters), self.tasks.clone());
        count(&counters.carried);
        let _connection = edge.open_http();
        let server = Server { handler, client: Arc::new(client), counters, tasks: tasks.clone(), head_max: HEAD_MAX };
        let closing: Boxed<'static, ()> = match closing {
            Some(closing) => Box::pin(when_woken(closing)),
            None => Box::pin(pending()),
        };
        let stopping = pin!(tasks.stopping());
        tokio::select! {
            biased;
            () = when_woken(stopping) => {}
            () = server.serve(application, closing) => {}
        }
    }
}
