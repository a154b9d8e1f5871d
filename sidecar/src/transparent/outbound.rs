//! The outbound listener of transparent mode.
//!
//! Invariants
//! - A ClusterIP is dialled as such only if the address table says that it cannot lead into the mesh.
//! - Any other address is dialled in plain text only after the catalog was consulted about it.
//! - After an mTLS attempt has started, no plain one does.

use std::future::pending;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use lictor_identity::SpiffeId;
use lictor_proxy::io::{Connections, socket};
use lictor_proxy::outbound::egress::EgressCall;
use lictor_proxy::outbound::{
    AddressFacts, Affinity, Attempt, Catalog, ConnectError, Dialer, Dialled, Endpoint, Evidence, FallbackLog, OnDemand,
    Pacing, Remote, Reselect, RouteContext, RoutedPort, ServiceCall, TRY_LIMIT, Transport, Upstream, race,
};
use lictor_proxy::telemetry::count;
use lictor_rpc::blocking_query::QueryWatcher;
use lictor_runtime::shuffle;
use lictor_runtime::transport::Boxed;
use lictor_types::address_table::{MeshPod, PodService, Row};
use lictor_types::route_table::Scope;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

use super::destinations::Destinations;
use super::egress::{Egress, PodNetwork};
use super::policy::Policy;
use super::route::{NO_RESPONSE, NO_VIRTUAL_OWNER, Peer, Route, callee, fallback_reason, is_redirected, route};
use super::scopes::{Followed, Scopes};
use super::sessions::Sessions;
use super::usage::{InUse, Usage};
use super::{Table, dns};

/// How long a connection waits for its destination to appear in the address table: twice the table's usual worst lag.
const HOLD_LIMIT: Duration = Duration::from_secs(2);
/// Maximum connections that wait for their route.
const MAX_HELD: usize = 1024;
/// Connect timeout outside the mesh. The application's own does not apply, because its connect has succeeded.
pub(super) const PLAIN_CONNECT_LIMIT: Duration = Duration::from_secs(15);

const MESH_ONLY: &str = "the destination is outside the mesh, and the mesh config entry sets meshDestinationsOnly";

/// Routes the application's redirected connections.
pub(crate) struct Redirected {
    dialer: Dialer,
    pub(super) on_demand: Arc<OnDemand>,
    scopes: Scopes,
    destinations: Arc<Destinations>,
    egress: Arc<Egress>,
    catalog: Arc<Catalog>,
    table: watch::Receiver<Table>,
    usage: Arc<Usage>,
    policy: watch::Receiver<Policy>,
    held: Connections,
    origin: Arc<Origin>,
    sessions: Sessions,
    pub(super) fallbacks: FallbackLog,
}

/// The calling pod.
#[derive(Clone)]
pub(super) struct Origin {
    pub(super) address: IpAddr,
    /// Its Kubernetes node.
    pub(super) node: Option<String>,
    /// Its Kubernetes namespace.
    pub(super) namespace: String,
    /// Whether its DNS is redirected. `meshDestinationsOnly` then spares DNS over TCP, whichever server it is for.
    pub(super) redirects_dns: bool,
}

/// What decides where a connection goes.
enum Resolved {
    Table(Route),
    /// The routes on the Service's port.
    Routes(RoutedPort, Arc<Followed>),
}

/// How to reach one address.
#[derive(Clone, PartialEq, Eq)]
enum Way {
    /// To this service at its pod's primary address: the inbound port may not listen on the other family.
    Mesh(IpAddr, PodService),
    /// With evidence if the catalog has just listed no pod there.
    Plain(Option<Evidence>),
}

impl Way {
    /// The way to one of the mesh ports that `pod` lists.
    fn to(pod: &MeshPod, port: u16) -> Option<Self> {
        Some(Self::Mesh(pod.address, pod.service_at(port)?.clone()))
    }
}

impl Redirected {
    pub(super) fn start(
        dialer: Dialer,
        watcher: QueryWatcher,
        own: SpiffeId,
        origin: Origin,
        (table, usage): (watch::Receiver<Table>, Arc<Usage>),
        policy: watch::Receiver<Policy>,
        (destinations, egress): (Arc<Destinations>, Arc<Egress>),
    ) -> Arc<Self> {
        let (on_demand, current) = (Arc::new(OnDemand::new(dialer.clone(), watcher.clone(), own)), policy.clone());
        let allows_plain = Box::new(move || !current.borrow().is_mesh_only());
        let context = RouteContext::with(Arc::clone(&on_demand), watcher.clone(), allows_plain);
        let redirected = Arc::new(Self {
            scopes: Scopes::new(context, origin.namespace.clone(), dialer.tasks.clone()),
            dialer,
            on_demand,
            destinations,
            egress,
            catalog: Arc::new(Catalog::new(watcher)),
            table,
            usage,
            policy,
            held: Connections::limited_to(MAX_HELD),
            origin: Arc::new(origin),
            sessions: Sessions::default(),
            fallbacks: FallbackLog::default(),
        });
        let upkeep = Arc::clone(&redirected);
        redirected.dialer.tasks.spawn(async move {
            tokio::join!(
                upkeep.on_demand.drop_idle(),
                upkeep.catalog.watch_virtual_addresses(),
                upkeep.scopes.run(),
                upkeep.follow_defaults(),
            );
        });
        redirected
    }

    /// Applies `inbound_port_only` and the access log now and after each change.
    async fn follow_defaults(&self) {
        let mut policy = self.policy.clone();
        loop {
            self.dialer.set_inbound_port_only(policy.borrow_and_update().is_inbound_port_only());
            self.egress.guard.set_access_log(policy.borrow().access_log());
            if policy.changed().await.is_err() {
                return;
            }
        }
    }

    /// Accepts connections until cancelled.
    pub(super) async fn serve(self: Arc<Self>, listener: TcpListener) {
        let proxy = |stream, caller, dialled| Arc::clone(&self).proxy(stream, caller, dialled);
        self.dialer.serve_redirected(listener, proxy).await;
    }

    /// Proxies one connection that the application made to `dialled`.
    pub(super) async fn proxy(self: Arc<Self>, application: TcpStream, caller: SocketAddr, dialled: SocketAddr) {
        socket::reset_on_drop(&application);
        if let Some(destination) = self.destinations.at(dialled) {
            return Box::pin(destination.proxy(application, caller, dialled)).await;
        }
        let _in_use = self.enter(dialled.ip());
        // Connections that wait must not keep out those whose route is known.
        let held = self.held.enter();
        let must_wait = || match route(&self.table.borrow(), dialled, &self.origin) {
            Route::Unknown(_) => true,
            Route::Virtual => self.catalog.owner_of(dialled.ip()).now_or_never().is_none(),
            _ => false,
        };
        if held.is_none() && must_wait() {
            count(&self.dialer.counters.full);
            tracing::warn!(%dialled, "rejected connection: too many are waiting for the address table");
            return;
        }
        let resolved = tokio::select! {
            biased;
            () = self.dialer.tasks.stopping() => return,
            resolved = Box::pin(self.resolve(dialled)) => resolved,
        };
        drop(held);
        let route = match resolved {
            Resolved::Table(route) => route,
            Resolved::Routes(port, followed) => {
                let withdrawn = self.until_scope_is_not(dialled.ip(), Some(followed.scope.clone()));
                return port.proxy(application, (caller, dialled), Box::pin(withdrawn.map(drop))).await;
            }
        };
        let affinity_seconds = self.table.borrow().options(dialled.ip()).affinity_seconds;
        let affinity = affinity_seconds.map(|seconds| self.sessions.join(dialled, Duration::from_secs(seconds.into())));
        match route {
            Route::Service(call) => {
                let mut dialled = Dialled::new(dialled, self.reselect(dialled));
                (dialled.affinity, dialled.rerouted) =
                    (affinity, Some(Arc::clone(&self).until_routed(dialled.address)));
                self.on_demand.proxy(application, caller, call, dialled).await;
            }
            route => {
                let connect = Box::pin(self.connect(route, dialled, affinity.as_deref()));
                let callee = || callee(&self.table.borrow(), dialled);
                self.dialer.proxy_to(application, (caller, dialled), connect, &callee).await;
            }
        }
    }

    /// Does what a connection to `dialled` does before it dials. Returns its upstream, if it leads to a mesh service.
    pub(crate) async fn upstream_at(&self, dialled: SocketAddr) -> Option<Arc<Upstream>> {
        let _in_use = self.enter(dialled.ip());
        let Resolved::Table(Route::Service(call)) = self.resolve(dialled).await else { return None };
        self.on_demand.upstream(&call.service).ok()
    }

    fn enter(&self, address: IpAddr) -> InUse {
        self.usage.enter(address, &self.table.borrow())
    }

    /// Follows the pods of the Service at `dialled`, for the later requests of an HTTP connection.
    fn reselect(&self, dialled: SocketAddr) -> Reselect {
        let mut table = self.table.clone();
        let origin = Arc::clone(&self.origin);
        Box::new(move || {
            table.has_changed().ok().filter(|has_changed| *has_changed)?;
            match route(&table.borrow_and_update(), dialled, &origin) {
                Route::Service(call) => call.selected,
                _ => None,
            }
        })
    }

    /// Waits until the row of `address` names another scope than `current`, and returns that.
    fn until_scope_is_not(
        &self,
        address: IpAddr,
        current: Option<Scope>,
    ) -> impl Future<Output = Option<Scope>> + use<> {
        let mut table = self.table.clone();
        async move {
            loop {
                let scope = table.borrow_and_update().options(address).route_scope;
                if scope != current {
                    return scope;
                }
                if table.changed().await.is_err() {
                    return pending().await;
                }
            }
        }
    }

    /// Completes when the port at `dialled` has routes.
    fn until_routed(self: Arc<Self>, dialled: SocketAddr) -> Boxed<'static, ()> {
        Box::pin(async move {
            let Some(scope) = self.until_scope_is_not(dialled.ip(), None).await else { return pending().await };
            let followed = self.scopes.follow(scope);
            followed.routes.until_routed(dialled.port()).await;
        })
    }

    /// What decides about `dialled`, after waiting for the table if it has no route.
    async fn resolve(&self, dialled: SocketAddr) -> Resolved {
        let (mut table, deadline) = (self.table.clone(), Instant::now() + HOLD_LIMIT);
        loop {
            let (route, scope) = {
                let table = table.borrow_and_update();
                (route(&table, dialled, &self.origin), table.options(dialled.ip()).route_scope)
            };
            // A Service with routes needs no endpoints of its own.
            if let Some(followed) = scope.map(|it| self.scopes.follow(it))
                && let Some(port) = followed.port(dialled.port()).await
            {
                return Resolved::Routes(port, followed);
            }
            match route {
                Route::Unknown(_) if matches!(timeout_at(deadline, table.changed()).await, Ok(Ok(()))) => {}
                Route::Virtual => {
                    let owner = timeout_at(deadline, self.catalog.owner_of(dialled.ip())).await.ok().flatten();
                    return Resolved::Table(owner.map_or(route, |service| Route::Service(ServiceCall::to(service))));
                }
                route => return Resolved::Table(route),
            }
        }
    }

    async fn connect(
        &self,
        route: Route,
        dialled: SocketAddr,
        affinity: Option<&Affinity>,
    ) -> Result<Remote, ConnectError> {
        let way = match route {
            Route::Endpoints(peers) => return self.connect_any(dialled, peers, affinity).await,
            Route::Unknown(reason) => return Err(ConnectError::NoRoute(reason)),
            Route::Virtual | Route::Service(_) => return Err(ConnectError::NoRoute(NO_VIRTUAL_OWNER)),
            Route::PlainService => Way::Plain(None),
            Route::Direct => match self.catalog.successor(dialled.ip()).and_then(|pod| Way::to(&pod, dialled.port())) {
                Some(way) => way,
                None => self.way_to(dialled, false).await?,
            },
        };
        if let Some(call) = self.egress_call(dialled, &way) {
            return Ok(Remote::Egress(call));
        }

        let dial = |way: Way| async move {
            let limit = if matches!(way, Way::Mesh(..)) { TRY_LIMIT } else { PLAIN_CONNECT_LIMIT };
            let attempt = timeout(limit, self.dial(dialled, dialled, way)).await;
            attempt.unwrap_or_else(|_| Ok(Err(io::ErrorKind::TimedOut.into())))
        };
        let (mut attempt, mut tries) = (dial(way.clone()).await?, 1);
        // A rejected certificate: a pod of another service may have got the address while the table is out of date.
        if attempt.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::InvalidData)
            && let Some(pod) = self.catalog.find_successor(dialled.ip()).await
            && let Some(other) = Way::to(&pod, dialled.port()).filter(|other| *other != way)
        {
            (attempt, tries) = (dial(other).await?, 2);
        }
        attempt.map_err(|source| ConnectError::Unreachable { tries, address: dialled.to_string(), source })
    }

    /// The call to `dialled`, if that leaves the cluster and `meshDestinationsOnly` does not reject it outright.
    fn egress_call(&self, dialled: SocketAddr, way: &Way) -> Option<EgressCall> {
        let Way::Plain(evidence) = way else { return None };
        let needs_admin = self.is_closed_by_mesh(dialled);
        if !self.egress.governs(dialled) || needs_admin && !self.egress.guard.policies().is_enforced_by_admin() {
            return None;
        }

        let network = PodNetwork {
            table: self.table.clone(),
            resolver: self.dialer.resolver().clone(),
            catalog: Arc::clone(&self.catalog),
            evidence: evidence.map(|evidence| (dialled.ip(), evidence)),
        };
        Some(EgressCall::new(Arc::clone(&self.egress.guard), dialled, Box::new(network), needs_admin))
    }

    /// Whether `meshDestinationsOnly` applies to a plain connection for `dialled`.
    fn is_closed_by_mesh(&self, dialled: SocketAddr) -> bool {
        let is_dns = self.origin.redirects_dns && dialled.port() == dns::PORT;

        !is_dns && self.policy.borrow().is_mesh_only()
    }

    /// Connects to the session's one of `peers`, or a random one, retrying on others.
    async fn connect_any(
        &self,
        dialled: SocketAddr,
        mut peers: Vec<Peer>,
        affinity: Option<&Affinity>,
    ) -> Result<Remote, ConnectError> {
        if self.policy.borrow().is_mesh_only() && peers.iter().any(|peer| peer.is_mesh_pod) {
            peers.retain(|peer| peer.is_mesh_pod);
        }
        // These are reached as their own rows say, also while the servers are down.
        peers
            .iter()
            .filter(|it| it.is_mesh_pod && it.service.is_none())
            .for_each(|it| drop(self.enter(it.address.ip())));
        shuffle(&mut peers, &*self.dialer.rng);
        // Endpoints of the first one's kind come first, so that plain ones can be retried before mTLS begins.
        let is_first_in_mesh = peers.first().is_some_and(|peer| peer.is_mesh_pod);
        peers.sort_by_key(|peer| peer.is_mesh_pod != is_first_in_mesh);
        let (peers, has_tried_mtls) = (&peers, &AtomicBool::new(false));
        let is_tried = |peer: &Peer, endpoint: &Endpoint| endpoint.address() == peer.address.to_string();
        let choose = |tried: &[Arc<Endpoint>]| {
            let pick = |host: Option<IpAddr>| {
                let allowed = peers.iter().filter(|peer| host.is_none_or(|host| peer.address.ip() == host));
                let mut untried = allowed.filter(|peer| !tried.iter().any(|endpoint| is_tried(peer, endpoint)));
                let peer = untried.find(|peer| peer.is_mesh_pod || !has_tried_mtls.load(Ordering::Relaxed))?;
                Some((Some(peer.address.ip()), Arc::new(Endpoint::new(peer.address.to_string()))))
            };
            affinity.map_or_else(|| pick(None).map(|(_, endpoint)| endpoint), |affinity| affinity.choose(pick))
        };
        let attempt = |endpoint: Arc<Endpoint>| async move {
            let peer = peers.iter().find(|peer| is_tried(peer, &endpoint)).ok_or(ConnectError::NoInstance)?;
            let way = match &peer.service {
                Some(service) => Way::Mesh(peer.address.ip(), service.clone()),
                None => {
                    let _in_use = self.enter(peer.address.ip());
                    self.way_to(peer.address, !peer.is_mesh_pod).await?
                }
            };
            let is_mtls = matches!(way, Way::Mesh(..));
            if has_tried_mtls.fetch_or(is_mtls, Ordering::Relaxed) && !is_mtls {
                return Ok(Err(io::Error::other("not sending plain text after an mTLS attempt")));
            }
            self.dial(dialled, peer.address, way).await
        };
        race(Pacing::of(affinity), choose, attempt).await
    }

    /// Decides between mTLS and plain text for an address that is not a ClusterIP. `is_plain_endpoint` if a Service's
    /// row lists it as outside the mesh, which stands in for its own row until that arrives.
    async fn way_to(&self, dialled: SocketAddr, is_plain_endpoint: bool) -> Result<Way, ConnectError> {
        let (mut table, deadline) = (self.table.clone(), Instant::now() + HOLD_LIMIT);
        loop {
            let (row, options, [is_in_pod_range, is_pending, is_vacant]) = {
                let (table, address) = (table.borrow_and_update(), dialled.ip());
                let facts = [table.is_in_pod_range(address), table.is_pending(address), table.is_vacant(address)];
                (table.row(address).and_then(Result::ok), table.options(address), facts)
            };
            if is_pending && !is_plain_endpoint {
                wait(&mut table, deadline, NO_RESPONSE).await?;
                continue;
            }
            if is_vacant && self.catalog.was_outside_lately(dialled.ip()) {
                return Ok(Way::Plain(Some(Evidence::Subscription)));
            }
            let mut facts = AddressFacts::default();
            facts.listed = if let Some(Row::Pod(pod)) = &row { Some((pod, &options)) } else { None };
            facts.may_be_new_pod = row.is_none() && is_in_pod_range && !is_pending;
            let reason = loop {
                match facts.transport(dialled.port()) {
                    Transport::Mesh(pod, service) => return Ok(Way::Mesh(pod, service)),
                    Transport::Plain(evidence) => return Ok(Way::Plain(evidence)),
                    Transport::Wait(reason) => break reason,
                    Transport::NeedsAnyPort(pod, _) => {
                        facts.accepts_any_port = Some(self.catalog.accepts_any_port(pod).await);
                    }
                    Transport::NeedsCatalog => {
                        facts.registered = Some(self.catalog.at(dialled.ip(), facts.may_be_new_pod).await);
                    }
                    _ => break NO_RESPONSE,
                }
            };
            wait(&mut table, deadline, reason).await?;
        }
    }

    /// Connects to `address` for a call to `dialled`.
    async fn dial(&self, dialled: SocketAddr, address: SocketAddr, way: Way) -> Attempt<Remote> {
        match way {
            Way::Mesh(pod, service) => {
                let inbound = SocketAddr::new(pod, service.inbound_port).to_string();
                let expected = self.on_demand.identity_of(&service.name)?;
                let port = Some(address.port()).filter(|port| *port != service.port);
                let is_direct = is_redirected(&self.table.borrow(), dialled, address);
                let direct = is_direct.then_some(address.port());

                let stream = self.dialer.handshake_with_pod(&inbound, &expected, port, direct).await?;
                Ok(stream.map(Remote::Mesh))
            }
            Way::Plain(_) if self.is_closed_by_mesh(dialled) => Err(ConnectError::Refused(MESH_ONLY)),
            Way::Plain(evidence) => {
                let stream = socket::dial(address, PLAIN_CONNECT_LIMIT).await;
                if let (Some(evidence), Ok(_)) = (evidence, &stream) {
                    self.catalog.confirm_outside(address.ip(), evidence);
                }
                if stream.is_ok()
                    && let Some(reason) = fallback_reason(&self.table.borrow(), dialled, address)
                {
                    self.fallbacks.warn(dialled, address, reason);
                }
                Ok(stream.map(Remote::Plain))
            }
        }
    }
}

/// Waits for a change of the table, and fails with `reason` at the deadline.
async fn wait(table: &mut watch::Receiver<Table>, deadline: Instant, reason: &'static str) -> Result<(), ConnectError> {
    let has_changed = Instant::now() < deadline && matches!(timeout_at(deadline, table.changed()).await, Ok(Ok(())));
    if has_changed { Ok(()) } else { Err(ConnectError::NoRoute(reason)) }
}
