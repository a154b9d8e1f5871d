//! An application's connection to an upstream: decides between bytes and HTTP, and finds an instance.

use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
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
use super::selection::Selection;
use super::upstream::{CompiledPlan, Upstream};
use crate::http::detect::{Detected, detect, is_tunnel};
use crate::http::exchange::{Client, Outcome};
use crate::http::server::{HEAD_MAX, Handler, Server};
use crate::io::idle::Turn;
use crate::io::stream::Stream;
use crate::io::wake_filter::when_woken;
use crate::io::wind_down::Stage;
use crate::telemetry::{EdgeMetrics, count};

/// One connection of the application.
pub(crate) struct OutboundConnection {
    pub(crate) upstream: Arc<Upstream>,
    pub(crate) dialer: Dialer,
    /// The application's port on the instance, unless it is the main port.
    pub(crate) port: Option<u16>,
    /// Whether that other port is declared to have HTTP.
    pub(crate) is_http_port: bool,
    /// The instances that the dialled address selects.
    pub(crate) selection: Option<Mutex<Selection>>,
    /// The address of a redirected connection.
    pub(crate) dialled: Option<SocketAddr>,
    pub(crate) affinity: Option<Arc<Affinity>>,
    /// How long a connection or request waits for a healthy instance.
    pub(crate) instance_wait: Duration,
    /// See [`super::Dialled::rerouted`].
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
        /// Authenticates a request that is [handed back](crate::http::hand_back).
        secret: Arc<str>,
    },
}

/// An application's connection, with what its access log needs.
pub(crate) struct Caller {
    pub(crate) stream: Stream,
    pub(crate) client: Arc<Client>,
    pub(crate) began: Instant,
}

impl Caller {
    /// A connection that `dialer` has just admitted from `address`.
    pub(crate) fn new(application: TcpStream, address: SocketAddr, dialer: &Dialer) -> Self {
        let stream = Stream::from(application);
        let client = Client::of(&stream, address, dialer.tls.clock(), &dialer.rng);

        Self { stream, client: Arc::new(client), began: Instant::now() }
    }
}

impl OutboundConnection {
    /// A connection through an upstream's own listener.
    pub(crate) fn explicit(upstream: Arc<Upstream>, dialer: Dialer) -> Self {
        Self {
            upstream,
            dialer,
            port: None,
            is_http_port: false,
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
    pub(crate) fn proxy(self, application: TcpStream, address: SocketAddr) -> impl Future<Output = ()> + Send {
        let mut caller = Caller::new(application, address, &self.dialer);
        let outbound = Arc::new(self);

        // Each step is boxed, so that a connection holds only the memory of the one that it is in.
        async move {
            let plan = outbound.upstream.plan();
            let is_http_service = outbound.is_http(&plan);
            let needs_http = plan.needs_http && outbound.port.is_none();
            // The connection may outlive many plans.
            drop(plan);

            match Box::pin(outbound.detect(&mut caller, is_http_service, needs_http)).await {
                Detected::Http => Box::pin(outbound.serve_http(Arc::clone(&outbound) as _, caller)).await,
                Detected::Bytes(Some(instance)) => {
                    if is_http_service {
                        count(&outbound.dialer.counters.not_http);
                    }

                    let mut rerouted = Box::pin(outbound.until_rerouted(Arc::clone(&instance.1.target)));
                    Box::pin(outbound.relay(&mut caller, instance, None, rerouted.as_mut())).await;
                }
                // The failure is reported, and dropping the connection resets it.
                Detected::Bytes(None) => {}
            }
        }
    }

    /// Whether the called port is declared to have HTTP.
    pub(super) fn is_http(&self, plan: &CompiledPlan) -> bool {
        if self.port.is_none() { plan.protocol.is_http() } else { self.is_http_port }
    }

    /// Decides between HTTP and bytes, and connects to an instance for bytes.
    async fn detect(&self, caller: &mut Caller, is_http_service: bool, needs_http: bool) -> Detected<Connected> {
        let detecting = async {
            // Bytes would bypass the service's router or splitter.
            if is_http_service && needs_http {
                return Detected::Http;
            }

            let connect = || Box::pin(self.connect_bytes(caller.client.remote));
            if !is_http_service {
                return Detected::Bytes(connect().await);
            }

            match detect(&mut caller.stream, connect()).await {
                // The port of a forward proxy is often named like HTTP.
                Detected::Http if self.port.is_some() && is_tunnel(&caller.stream) => Detected::Bytes(connect().await),
                detected => detected,
            }
        };

        tokio::select! {
            biased;
            () = self.dialer.tasks.stopping() => Detected::Bytes(None),
            detected = detecting => detected,
        }
    }

    /// Completes when the plan no longer lets bytes reach `target`.
    async fn until_rerouted(&self, target: Arc<str>) {
        let is_main_port = self.port.is_none();
        self.upstream.until(|plan| (plan.needs_http && is_main_port) || plan.has_lost_peer(&target)).await;

        tracing::info!(%target, "closed TCP connection: a router or splitter now applies, or the peering was deleted");
    }

    /// Copies bytes until both sides have closed, `cut` completes or the proxy stops.
    ///
    /// An `async fn` would hold each argument twice for as long as the connection is open.
    pub(crate) fn relay(
        &self,
        caller: &mut Caller,
        (mut instance, connected): (Stream, Connected),
        turn: Option<&Turn>,
        cut: Pin<&mut (impl Future<Output = ()> + Send)>,
    ) -> impl Future<Output = ()> + Send {
        let Connected { load, permit, target, edge, port } = connected;
        count(&self.dialer.counters.carried);

        async move {
            let cut = pin!(async {
                tokio::select! {
                    () = self.dialer.tasks.stopping() => {}
                    () = cut => {}
                }
            });
            let (is_clean, (received, sent)) =
                self.dialer.relay(&mut caller.stream, &mut instance, edge, turn, cut).await;
            if is_clean {
                self.dialer.recycle(instance, received, load.endpoint(), port);
            }
            drop(permit);

            if let Some(log) = &self.upstream.plan().access_log {
                let outcome = Outcome::of_bytes(received, sent, (target, load.endpoint().address().into()));
                log.write(&outcome.record(&caller.client, None, caller.began.elapsed()));
            }
        }
    }

    /// Passes the application's requests to `handler`.
    pub(crate) fn serve_http(&self, handler: Arc<dyn Handler>, caller: Caller) -> impl Future<Output = ()> + Send {
        let rerouted = self.rerouted.lock().take();

        self.dialer.serve_http(handler, (caller.stream, caller.client), self.upstream_edge(), rerouted)
    }

    /// Connects to an instance for a TCP connection. Counts and logs a failure.
    pub(crate) async fn connect_bytes(&self, caller: SocketAddr) -> Option<(Stream, Connected)> {
        let connecting = async {
            let plan = self.upstream.plan();
            let name = self.default_backend(&plan).ok_or(ConnectError::NoInstance)?;

            let destination = self.destination(&plan, name).await;
            let may_reuse = plan.reuses_connections && self.transit.is_none();
            Connector { may_reuse, ..self.connector() }
                .connect_bytes(&destination.ok_or(ConnectError::NoInstance)?)
                .await
        };

        let error = match connecting.await {
            Ok(connected) => return Some(connected),
            Err(ConnectError::NoInstance) => self.upstream.no_instance(),
            Err(error) => error,
        };

        self.dialer.report(caller, Some(self.upstream.service()), self.dialled, &error);
        None
    }

    /// Draws a backend of the default route: the last rule, and the only one that needs no request to match.
    pub(super) fn default_backend<'p>(&self, plan: &'p CompiledPlan) -> Option<&'p str> {
        let rule = plan.router.candidates().last()?.rule();
        rule.splits[rule.draw(&*self.dialer.rng)?].backend.as_deref()
    }

    /// How this connection reaches instances.
    pub(super) fn connector(&self) -> Connector<'_> {
        let client_hello = match &self.transit {
            Some(Transit::Passthrough(client_hello)) => Some(&**client_hello),
            _ => None,
        };

        Connector { port: self.port, affinity: self.affinity.as_deref(), client_hello, ..Connector::new(&self.dialer) }
    }

    /// The backend `name`, after waiting for it to have an instance if this connection does.
    pub(crate) async fn destination(&self, plan: &CompiledPlan, name: &str) -> Option<Destination> {
        let destination = self.current_destination(plan, name)?;
        if self.instance_wait.is_zero() || destination.has_endpoint() {
            return Some(destination);
        }

        let has_endpoint =
            |plan: &CompiledPlan| self.current_destination(plan, name).as_ref().is_some_and(Destination::has_endpoint);
        // After the timeout, the connect reports that there is no instance.
        let _ = Box::pin(timeout(self.instance_wait, self.upstream.until(has_endpoint))).await;

        self.current_destination(&self.upstream.plan(), name)
    }

    fn current_destination(&self, plan: &CompiledPlan, name: &str) -> Option<Destination> {
        let backend = Arc::clone(plan.backends.get(name).filter(|backend| self.may_reach(backend))?);

        match &self.selection {
            Some(selection) if plan.is_direct => Some(selection.lock().among(backend)),
            // A resolver, router or splitter overrides the selection.
            _ => Some(Destination::any_of(backend)),
        }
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
        (application, client): (Stream, Arc<Client>),
        edge: Arc<EdgeMetrics>,
        closing: Option<Boxed<'static, ()>>,
    ) {
        count(&self.counters.carried);
        let _connection = edge.open_http();
        let _awaited_by_restart = self.counters.wind_down.http.enter();

        let counters = Arc::clone(&self.counters);
        let server = Server { handler, client, counters, tasks: self.tasks.clone(), head_max: HEAD_MAX };
        let closing = Box::pin(when_woken(Box::pin(async {
            tokio::select! {
                Some(()) = OptionFuture::from(closing) => {}
                () = self.counters.wind_down.reached(Stage::ClosingHttp) => {}
            }
        })));

        let stopping = pin!(self.tasks.stopping());
        tokio::select! {
            biased;
            () = when_woken(stopping) => {}
            () = server.serve(application, closing) => {}
        }
    }
}
