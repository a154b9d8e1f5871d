//! The inbound listener of a service. Each connection that it accepts goes through [`super::handshake`], and then
//! [`super::connection`].
//!
//! Invariants
//! - Fails closed: no connection is accepted without a certificate and intentions.
//! - Concurrent handshakes and connections are limited. A burst of handshakes waits.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use lictor_identity::{Credentials, Tls};
use lictor_proxy_config::ChecksPlan;
use lictor_runtime::transport::Boxed;
use lictor_runtime::{AcceptFailures, Rng, Tasks};
use lictor_types::ServiceName;
use lictor_types::intention_ports::DeclaredPorts;
use lictor_types::traffic::CalledPort;
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::sync::watch;

use super::addresses::ApplicationAddresses;
use super::application::Application;
use super::direct::Entrance;
use super::drain::{Drain, Phase};
use super::intention::{Intentions, Rules};
use super::mesh_ports::MeshPorts;
use super::opening::Opening;
use super::terminating::External;
use super::{exposed, reuse};
use crate::io::connections::Connections;
use crate::io::wind_down::Stage;
use crate::settings::ProxyDeps;
use crate::telemetry::metrics::{Counters, DirectionMetrics, Metrics};
use crate::telemetry::span::spawn_connection;

/// Maximum concurrent handshakes across all services. Bounds the memory and CPU that unauthenticated peers can use.
const MAX_HANDSHAKES: usize = 512;
/// Maximum connections of one listener that have not completed a handshake. Further ones wait in the listen backlog.
pub(crate) const MAX_UNAUTHENTICATED: usize = 2048;
/// Maximum open connections across all services. Each costs two file descriptors. The memory guard may refuse earlier.
pub const MAX_CONNECTIONS: usize = 8192;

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
    /// Its other HTTP ports that have had a connection.
    other_ports: Mutex<BTreeMap<u16, Arc<Application>>>,
    /// Counts the service's connections for `MaxInboundConnections`.
    pub(super) open: Connections,
    /// Counts the mTLS connections that wait for a further TCP connection.
    pub(super) idle: Connections,
}

impl Acceptor {
    /// An acceptor whose connections count in `metrics`, follow `drain` and run in `tasks`.
    pub fn new(tls: Tls, deps: &ProxyDeps, metrics: &Metrics, drain: Drain, tasks: Tasks) -> Self {
        let rng = Arc::clone(&deps.rng);
        let handshakes = Connections::limited_to(MAX_HANDSHAKES);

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
        if self.credentials.clone().ready().await.is_none() {
            // The publisher is gone, so stay closed.
            std::future::pending::<()>().await;
        }

        self.intentions.clone().ready().await;
    }

    /// Waits until the intentions allow the connections of `caller`, or until they deny them.
    pub async fn until_decision(&self, caller: &lictor_identity::SpiffeId, is_allowed: bool) {
        let mut intentions = self.intentions.clone();
        while intentions.authorize(caller, CalledPort::main(self.main_port)).is_ok() != is_allowed {
            intentions.next().await;
        }
    }

    /// Replaces the names and protocols of the service's ports, also for open connections.
    #[doc(hidden)]
    pub fn declare_ports(&self, ports: DeclaredPorts) {
        self.intentions.declare_ports(ports);
    }

    /// Accepts until the drain reaches [`Phase::Refusing`], then closes the listener. Open connections continue.
    pub fn serve(self, listener: TcpListener) -> Boxed<'static, ()> {
        Entrance::new(self).serve(listener)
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

    pub(super) async fn accept(self, listener: TcpListener, shared: Arc<Listener>) {
        let mut refusing = std::pin::pin!(self.drain.reached(Phase::Refusing));
        let mut restarting = std::pin::pin!(self.counters.wind_down.reached(Stage::NotAdmitting));
        let unauthenticated = Connections::limited_to(MAX_UNAUTHENTICATED);
        let mut failures = AcceptFailures::new(format!("a connection for {}", self.service));

        loop {
            // The permit comes first, so that excess connections wait in the kernel's backlog.
            let accepting = async { (unauthenticated.acquire().await, listener.accept().await) };
            let (permit, accepted) = tokio::select! {
                biased;
                () = &mut refusing => return,
                () = &mut restarting => return,
                accepted = accepting => accepted,
            };

            match accepted {
                Ok((stream, caller)) => {
                    let mut inbound = self.clone();
                    let shared = Arc::clone(&shared);
                    let task = async move { inbound.proxy(Opening::new(stream), caller, &shared, permit).await };
                    spawn_connection(&self.tasks, "inbound", caller, task);
                }
                Err(error) => failures.rest(&error).await,
            }
        }
    }

    pub(crate) fn listener(&self) -> Listener {
        let application = Application::at(self, self.main_port, &self.tasks);
        Listener {
            application,
            other_ports: Mutex::default(),
            open: Connections::limited_to(usize::MAX),
            idle: Connections::limited_to(reuse::MAX_IDLE),
        }
    }

    /// The pooled connections to an HTTP `port`.
    pub(super) fn application_at(&self, port: CalledPort, rules: &Rules, shared: &Listener) -> Arc<Application> {
        if port.is_main {
            return Arc::clone(&shared.application);
        }

        let mut applications = shared.other_ports.lock();
        applications.retain(|number, _| rules.is_http(CalledPort::other(*number)));
        Arc::clone(applications.entry(port.number).or_insert_with(|| Application::at(self, port.number, &self.tasks)))
    }

    /// The application's address at `port`, for logs.
    pub(crate) fn application_name(&self, port: u16) -> String {
        self.external.as_ref().map_or_else(|| self.application.first(port), |external| external.name())
    }
}
