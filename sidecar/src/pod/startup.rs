//! Sidecar startup and shutdown order.
//!
//! ```text
//! start   bind ports ─ serve health ─> log in ─> agent, HTTP, DNS ─> certificates, intentions, endpoints
//!         ─> upstream listeners ─> inbound listeners ─> register ─> started
//! stop    handover ─> deregister ─> grace ─> close inbound ─> drain connections ─> SIGTERM: plain inbound
//!         ─> outbound ─> leave ─> HTTP, DNS ─> health
//! ```
//!
//! Ports are bound first, so a conflict fails immediately and not after login. The HTTP API starts as early as
//! possible, for init containers. Upstream listeners open before registration, because an application that receives
//! requests also makes them. An inbound port is never advertised before it is open.

mod boot;
mod checks;
pub(crate) mod gateway;
pub(crate) mod simulated;

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use lictor_agent::client::ClientDeps;
use lictor_agent_core::Agent;
use lictor_identity::{
    Credentials, CredentialsPublisher, MaterialError, Roots, RpcMaterial, RpcTrust, SpiffeError, Tls, TlsTransport,
};
use lictor_proxy::SettingsError;
use lictor_proxy::inbound::{self, ApplicationAddresses, Drain, Phase};
use lictor_proxy::io::follow_memory_limit;
use lictor_proxy::io::socket::{BindError, BoundPort, bind};
use lictor_proxy::outbound::{self, Upstream};
use lictor_proxy::telemetry::Metrics;
use lictor_rpc::blocking_query::QueryWatcher;
use lictor_rpc::forward::Forwarder;
use lictor_runtime::Tasks;
use lictor_runtime::transport::{Boxed, SharedTransport};
use lictor_types::ApiError;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

use super::admin::endpoints::PodEndpoints;
use super::admin::{Health, Listener, Step};
use super::handover::{self, HANDOVER_LIMIT};
use super::probe::Prober;
use super::register::Registrations;
use super::settings::PodSettings;
use super::{client_agent, drain};
use crate::settings::SidecarSettings;
use crate::transparent::Transparent;
use gateway::{GatewayStatus, ServeGateway};
use simulated::Simulation;

/// The domain of the servers' names, as in `server.<datacenter>.consul`.
const DOMAIN: &str = "consul";
/// How much longer a pod accepts connections if its application is held. It also covers callers outside the mesh,
/// which follow the Service's endpoints.
const HELD_GRACE: Duration = Duration::from_millis(1500);
/// Timeout for each group of tasks to stop.
const STOP_LIMIT: Duration = Duration::from_secs(2);

/// Why a sidecar cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The settings are invalid.
    #[error("invalid settings:{}", .0.iter().map(|error| format!("\n  {error}")).collect::<String>())]
    Settings(Vec<SettingsError>),
    /// The settings yield an invalid agent configuration.
    #[error("invalid agent configuration: {0}")]
    Agent(String),
    /// The server CA certificate is invalid.
    #[error("invalid server CA: {0}")]
    ServerCa(#[from] MaterialError),
    /// The datacenter name is not valid in a server name.
    #[error("invalid datacenter name: {0}")]
    Datacenter(#[from] SpiffeError),
    /// An upstream's remote datacenter cannot be queried.
    #[error("failed to query remote datacenter: {0}")]
    Elsewhere(#[from] ApiError),
    /// A port could not be bound.
    #[error("cannot listen on {address} for {what}: {source}")]
    Bind {
        /// The listener's purpose.
        what: String,
        /// The listen address.
        address: SocketAddr,
        /// The bind error.
        source: io::Error,
    },
}

impl From<BindError> for StartError {
    fn from(BindError { what, address, source }: BindError) -> Self {
        Self::Bind { what, address, source }
    }
}

/// A running sidecar's listen addresses, with port 0 resolved to the actual port.
#[derive(Clone, Debug)]
pub struct SidecarAddresses {
    /// One per service, in the order of the settings.
    pub inbound: Vec<SocketAddr>,
    /// One per upstream, in the order of the settings.
    pub upstreams: Vec<SocketAddr>,
    /// The listener for probes and `preStop`.
    pub health: Option<SocketAddr>,
}

/// A running sidecar.
pub struct Sidecar {
    shared: Arc<Shared>,
    addresses: SidecarAddresses,
    health_tasks: Tasks,
}

/// What all parts of one sidecar share.
struct Shared {
    settings: SidecarSettings,
    pod: PodSettings,
    application: ApplicationAddresses,
    node_id: String,
    deps: ClientDeps,
    tls: Tls,
    drain: Drain,
    step: watch::Sender<Step>,
    metrics: Metrics,
    /// Tasks that are safe to cancel: certificate renewal, intention and endpoint watches, and boot.
    upkeep_tasks: Tasks,
    inbound_tasks: Tasks,
    outbound_tasks: Tasks,
    agent_tasks: Tasks,
    /// Set just before the upstream listeners open.
    upstreams: OnceLock<Vec<Arc<Upstream>>>,
    /// Set after login, when there is something to deregister and leave.
    member: OnceLock<Member>,
    /// Only in a simulated sidecar.
    simulation: Option<Arc<Simulation>>,
    /// Only a gateway sets and reads it.
    gateway_status: watch::Sender<GatewayStatus>,
    /// The first fatal error.
    broken: watch::Sender<Option<String>>,
}

/// The sidecar's state as a member of the datacenter.
struct Member {
    agent: Arc<Agent>,
    forwarder: Arc<Forwarder>,
    watcher: QueryWatcher,
    registrations: Registrations,
}

/// Ports and TLS material that `start` hands to the boot task.
struct Ports {
    inbound: Vec<BoundPort>,
    upstreams: Vec<BoundPort>,
    publishers: Vec<CredentialsPublisher>,
    credentials: Vec<Credentials>,
    transport: SharedTransport,
    material: Arc<RpcMaterial>,
    transparent: Option<Transparent>,
    gateway: Option<ServeGateway>,
}

/// What follows from valid settings.
struct Prepared {
    application: ApplicationAddresses,
    tls: Tls,
    material: Arc<RpcMaterial>,
    transport: TlsTransport,
    simulation: Option<Arc<Simulation>>,
    gateway: Option<ServeGateway>,
}

impl Prepared {
    /// Completes and validates `settings`.
    fn new(settings: &mut SidecarSettings, pod: &PodSettings, deps: &ClientDeps) -> Result<Self, StartError> {
        pod.apply(settings);
        settings.validate().map_err(StartError::Settings)?;
        let application = pod.application(settings).map_err(|error| StartError::Settings(vec![error]))?;
        // Lowercase it as agents do: certificates are issued only for that spelling.
        settings.datacenter.make_ascii_lowercase();
        client_agent::configure(settings, lictor_types::Credential::anonymous())
            .map_err(|errors| StartError::Agent(errors.to_string()))?;
        let tls = Tls::new(Arc::clone(&deps.clock));
        let trust = RpcTrust::new(Roots::from_pem(&settings.ca_pem)?, &settings.datacenter, DOMAIN)?;
        let material = RpcMaterial::new(tls.clone(), Arc::new(trust), None);
        let transport = TlsTransport::dialling(Arc::clone(&material), deps.resolver.clone());
        Ok(Self { application, tls, material, transport, simulation: None, gateway: None })
    }
}

impl Sidecar {
    /// Validates the settings and binds all ports. Steps that need the servers continue in the background and retry
    /// until they succeed; [`Sidecar::started`] waits for them.
    ///
    /// # Errors
    /// The settings are invalid or a port cannot be bound. Neither is retryable.
    pub fn start(settings: SidecarSettings, deps: ClientDeps) -> Boxed<'static, Result<Self, StartError>> {
        Self::start_in_pod(settings, PodSettings::default(), deps)
    }

    /// Like [`Sidecar::start`], for a sidecar in a Kubernetes pod. The caller has verified its redirection rules.
    ///
    /// # Errors
    /// As for [`Sidecar::start`].
    pub fn start_in_pod(
        mut settings: SidecarSettings,
        pod: PodSettings,
        deps: ClientDeps,
    ) -> Boxed<'static, Result<Self, StartError>> {
        Box::pin(async move {
            let prepared = Prepared::new(&mut settings, &pod, &deps)?;
            let inbound = settings
                .services
                .iter()
                .map(|service| bind(&format!("the service {}", service.name), service.inbound_address))
                .collect::<Result<Vec<_>, _>>()?;
            let upstreams = settings
                .upstreams
                .iter()
                .map(|upstream| bind(&format!("the upstream {upstream}"), upstream.local))
                .collect::<Result<Vec<_>, _>>()?;
            // Advertise the actual port where the kernel chose one.
            for (upstream, port) in settings.upstreams.iter_mut().zip(&upstreams) {
                upstream.local = port.address();
            }
            let transparent = pod.redirect.as_ref().map(|rules| Transparent::bind(rules, &mut settings)).transpose()?;
            let admin = listen_admin(&settings, &pod)?;
            let addresses = SidecarAddresses {
                inbound: inbound.iter().map(BoundPort::address).collect(),
                upstreams: upstreams.iter().map(BoundPort::address).collect(),
                health: admin.iter().find(|(kind, ..)| *kind == Listener::Health).map(|(_, address, _)| *address),
            };
            // Callers must not reach these ports either, if the kernel chose them.
            settings.health_address = addresses.health;
            for (service, address) in settings.services.iter_mut().zip(&addresses.inbound) {
                service.inbound_address = *address;
            }
            let (shared, credentials) = Shared::start(settings, pod, deps, prepared, (inbound, upstreams, transparent));
            Ok(Self::serving(shared, credentials, addresses, admin))
        })
    }

    /// Starts the admin server and the memory guard.
    fn serving(
        shared: Arc<Shared>,
        credentials: Vec<Credentials>,
        addresses: SidecarAddresses,
        admin: Vec<(Listener, SocketAddr, TcpListener)>,
    ) -> Self {
        let health_tasks = Tasks::new();
        let health = shared.health(credentials, &health_tasks);
        for (kind, _, listener) in admin {
            health_tasks.spawn(health.clone().serve(listener, kind));
        }
        shared.upkeep_tasks.spawn(follow_memory_limit());
        Self { shared, addresses, health_tasks }
    }

    /// The listen addresses.
    pub fn addresses(&self) -> &SidecarAddresses {
        &self.addresses
    }

    /// Waits until the sidecar has logged in, obtained its certificates, opened its listeners and registered.
    ///
    /// # Errors
    /// Startup failed permanently, for example because the HTTP or DNS listener could not be bound.
    pub async fn started(&self) -> Result<(), String> {
        let (mut step, mut broken) = (self.shared.step.subscribe(), self.shared.broken.subscribe());
        tokio::select! {
            // Both senders live in `self`, so neither wait ends early.
            _ = step.wait_for(|step| *step == Step::Started) => Ok(()),
            fatal = broken.wait_for(Option::is_some) => {
                Err(fatal.ok().and_then(|fatal| fatal.clone()).unwrap_or_default())
            }
        }
    }

    /// Waits until every upstream has an endpoint. Call it after [`Sidecar::started`].
    pub async fn reachable(&self) {
        for upstream in self.shared.upstreams.get().into_iter().flatten() {
            upstream.reachable().await;
        }
    }

    /// Waits for a fatal error and returns it. The process should then exit.
    pub async fn broken(&self) -> String {
        let mut broken = self.shared.broken.subscribe();
        // The sender lives in `self`, so the wait ends only with a reason.
        let fatal = broken.wait_for(Option::is_some).await;
        fatal.ok().and_then(|fatal| fatal.clone()).unwrap_or_default()
    }

    /// Deregisters, stops accepting inbound connections, and returns once open ones have closed or the drain timeout
    /// expires. Outbound connections are still proxied. A second call waits for the first.
    pub async fn drain(&self) {
        self.shared.drain.begin();
        self.shared.drain.reached(Phase::Drained).await;
    }

    /// Drains, then stops everything in the reverse order of the start, within `limit` and a few seconds for the rest.
    pub async fn stop(self, limit: Duration) {
        let Self { shared, health_tasks, .. } = self;
        let deadline = Instant::now() + limit;
        shared.drain.begin();
        if timeout_at(deadline, shared.drain.reached(Phase::Drained)).await.is_err() {
            tracing::warn!("shutdown deadline reached while draining; closing open connections");
        }
        let mut clean = shared.inbound_tasks.stop(STOP_LIMIT).await;
        clean &= shared.outbound_tasks.stop(STOP_LIMIT).await;
        clean &= shared.upkeep_tasks.stop(STOP_LIMIT).await;
        if let Some(member) = shared.member.get() {
            // Stop anti-entropy first, or it would register the node again.
            member.agent.local.stop(STOP_LIMIT).await;
            let token = member.watcher.token();
            let leaving = member.forwarder.leave(&token, shared.settings.node.clone());
            match timeout(STOP_LIMIT, leaving).await {
                Ok(Ok(())) => tracing::info!("left the datacenter"),
                Ok(Err(error)) => tracing::warn!(%error, "graceful leave failed"),
                Err(_) => tracing::warn!("graceful leave timed out"),
            }
        }
        clean &= shared.agent_tasks.stop(STOP_LIMIT).await;
        clean &= health_tasks.stop(STOP_LIMIT).await;
        if !clean {
            tracing::warn!("timed out waiting for tasks to stop");
        }
    }
}

/// Opens the admin server's listeners.
fn listen_admin(
    settings: &SidecarSettings,
    pod: &PodSettings,
) -> Result<Vec<(Listener, SocketAddr, TcpListener)>, StartError> {
    let metrics = pod.config.metrics.as_ref().zip(settings.health_address);
    let metrics = metrics.map(|(metrics, health)| SocketAddr::new(health.ip(), metrics.port));
    let graceful = pod.config.graceful.as_ref().map(|graceful| SocketAddr::from((Ipv4Addr::LOCALHOST, graceful.port)));
    let mut opened = Vec::new();
    for (kind, what, address) in [
        (Listener::Health, "health", settings.health_address),
        (Listener::Metrics, "metrics", metrics),
        (Listener::Graceful, "the graceful endpoints", graceful),
    ] {
        let Some(address) = address else { continue };
        let (address, listener) = listen(what, address)?;
        opened.push((kind, address, listener));
    }
    Ok(opened)
}

fn listen(what: &str, address: SocketAddr) -> Result<(SocketAddr, TcpListener), StartError> {
    let port = bind(what, address)?;
    let bound = port.address();
    let listener = port.listen().map_err(|source| StartError::Bind { what: what.into(), address, source })?;
    Ok((bound, listener))
}

impl Shared {
    /// Spawns the boot task, which takes over the bound ports. Also returns each service's credentials.
    fn start(
        settings: SidecarSettings,
        pod: PodSettings,
        deps: ClientDeps,
        prepared: Prepared,
        (inbound, upstreams, transparent): (Vec<BoundPort>, Vec<BoundPort>, Option<Transparent>),
    ) -> (Arc<Self>, Vec<Credentials>) {
        let Prepared { application, tls, material, transport, simulation, gateway } = prepared;
        let metrics = match pod.gateway {
            // Its own connections and the memory guard bound those to its backends.
            Some(role) => Metrics::new(role.connection_limit, usize::MAX),
            None => Metrics::new(inbound::MAX_CONNECTIONS, outbound::MAX_CONNECTIONS),
        };
        let (publishers, credentials): (Vec<_>, Vec<_>) =
            settings.services.iter().map(|_| Credentials::closed()).unzip();
        let shared = Arc::new(Shared {
            node_id: client_agent::node_id(&settings, &*deps.rng),
            settings,
            pod,
            application,
            deps,
            tls,
            drain: Drain::new(),
            step: watch::Sender::new(Step::LoggingIn),
            metrics,
            upkeep_tasks: Tasks::new(),
            inbound_tasks: Tasks::new(),
            outbound_tasks: Tasks::new(),
            agent_tasks: Tasks::new(),
            upstreams: OnceLock::new(),
            member: OnceLock::new(),
            simulation,
            gateway_status: watch::Sender::new(Err("waiting for its listeners".into())),
            broken: watch::Sender::new(None),
        });
        shared.upkeep_tasks.spawn(Arc::clone(&shared).leave());
        let (transport, for_health): (SharedTransport, _) = (Arc::new(transport), credentials.clone());
        let ports = Ports { inbound, upstreams, publishers, credentials, transport, material, transparent, gateway };
        shared.upkeep_tasks.spawn(Arc::clone(&shared).boot(ports));
        (shared, for_health)
    }

    fn health(&self, credentials: Vec<Credentials>, tasks: &Tasks) -> Health {
        Health {
            step: self.step.subscribe(),
            drain: self.drain.clone(),
            credentials,
            gateway: self.pod.gateway.map(|_| self.gateway_status.subscribe()),
            metrics: self.metrics.clone(),
            clock: Arc::clone(&self.deps.clock),
            pod: Arc::new(PodEndpoints {
                config: self.pod.config.clone(),
                prober: self.prober(),
                application: self.application.clone(),
                hold_limit: self.settings.drain_limit / 2,
            }),
            tasks: tasks.clone(),
        }
    }

    fn prober(&self) -> Prober {
        Prober { address: self.settings.address, resolver: self.deps.resolver.clone() }
    }

    /// Runs the drain once it is requested.
    async fn leave(self: Arc<Self>) {
        self.drain.reached(Phase::Leaving).await;
        let (began, limit, is_held) = (Instant::now(), self.settings.drain_limit, self.pod.config.holds_application);
        let member = self.member.get();
        // Only a pod has a controller that starts a successor.
        if let Some(member) = member.filter(|_| self.pod.config.readiness.is_some()) {
            let deadline = began + HANDOVER_LIMIT.min(limit / 5);
            for service in self.settings.services.iter().filter(|service| member.registrations.has_proxy(service)) {
                let successor = handover::wait(&member.watcher, &service.name, &self.settings.node, is_held);
                if timeout_at(deadline, successor).await.is_err() {
                    tracing::info!(service = %service.name, "no newer instance is healthy; deregistering anyway");
                }
            }
        }
        let withdraw = async {
            let earliest = Instant::now() + if is_held { HELD_GRACE.min(limit / 10) } else { Duration::ZERO };
            if let Some(member) = member {
                member.registrations.withdraw(&member.agent.local).await;
            }
            tokio::time::sleep_until(earliest).await;
        };
        let inbound = self.metrics.inbound.connections.clone();
        // Load balancers follow a gateway's readiness, and are slower than the catalog.
        let gateway = self.pod.gateway.filter(|_| self.gateway_status.borrow().is_ok());
        let grace = gateway.map_or(drain::GRACE, |role| role.accept_limit);
        drain::run(self.drain.clone(), withdraw, inbound, grace, limit.saturating_sub(began.elapsed())).await;
    }
}
