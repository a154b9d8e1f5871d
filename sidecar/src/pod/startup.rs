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
//!
//! This file validates the settings and binds the ports. `boot` continues with the login, and `shutdown` has the stop.
//! A restarted sidecar takes the same steps with its saved state in place of the servers, and `restarting` has its stop.

mod boot;
mod checks;
pub(crate) mod gateway;
mod restarting;
mod shutdown;
pub(crate) mod simulated;

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use lictor_agent::client::ClientDeps;
use lictor_agent_core::Agent;
use lictor_agent_core::tls_reload::{FilesInForce, LOOK_INTERVAL, follow_authorities};
use lictor_config::TlsFiles;
use lictor_identity::{
    Credentials, CredentialsPublisher, MaterialError, Roots, RpcMaterial, RpcTrust, SpiffeError, Tls, TlsTransport,
};
use lictor_proxy::SettingsError;
use lictor_proxy::inbound::{self, ApplicationAddresses, Drain};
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

use super::admin::endpoints::PodEndpoints;
use super::admin::{Health, Listener, Step};
use super::client_agent;
use super::port_health::ListeningPorts;
use super::probe::Prober;
use super::register::Registrations;
use super::restart::Restart;
use super::settings::PodSettings;
use super::shutdown_switches::ShutdownSwitches;
use crate::saved_state::SavedState;
use crate::settings::SidecarSettings;
use crate::transparent::{Egress, Transparent};
use gateway::{GatewayStatus, ServeGateway};
use simulated::Simulation;

/// The domain of the servers' names, as in `server.<datacenter>.consul`.
const DOMAIN: &str = "consul";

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
    listening: Arc<ListeningPorts>,
    egress: Arc<OnceLock<Arc<Egress>>>,
    node_id: String,
    deps: ClientDeps,
    tls: Tls,
    drain: Drain,
    /// The start of the pod's termination grace period.
    drain_began: OnceLock<tokio::time::Instant>,
    /// Set once the drain may close the listeners. In a pod, that is when the application has exited.
    may_close: watch::Sender<bool>,
    step: watch::Sender<Step>,
    metrics: Metrics,
    /// Tasks that are safe to cancel: certificate renewal, intention and endpoint watches, and boot.
    background_tasks: Tasks,
    inbound_tasks: Tasks,
    outbound_tasks: Tasks,
    agent_tasks: Tasks,
    /// The listeners of the HTTP API and DNS.
    api_tasks: Tasks,
    shutdown_switches: Arc<ShutdownSwitches>,
    /// Set when the drain begins to deregister the services.
    is_withdrawing: Arc<AtomicBool>,
    restart: Arc<Restart>,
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

/// The proxy's ports, which are bound but do not listen yet. A gateway and a simulated sidecar bind none.
#[derive(Default)]
struct BoundPorts {
    /// One per service.
    inbound: Vec<BoundPort>,
    /// One per upstream.
    upstreams: Vec<BoundPort>,
    transparent: Option<Transparent>,
}

/// An open listener of the admin server.
struct AdminListener {
    kind: Listener,
    /// With the actual port.
    address: SocketAddr,
    socket: TcpListener,
}

/// What the boot task takes over.
struct BootInputs {
    ports: BoundPorts,
    /// One per service, as are `credentials`.
    publishers: Vec<CredentialsPublisher>,
    credentials: Vec<Credentials>,
    transport: SharedTransport,
    material: Arc<RpcMaterial>,
    gateway: Option<ServeGateway>,
}

/// What follows from valid settings.
struct Prepared {
    application: ApplicationAddresses,
    tls: Tls,
    trust: Arc<RpcTrust>,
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
        // Only to fail now: the agent starts after the login, with its token.
        client_agent::configure(settings, lictor_types::Credential::anonymous())
            .map_err(|errors| StartError::Agent(errors.to_string()))?;

        let tls = Tls::new(Arc::clone(&deps.clock));
        let trust = Arc::new(RpcTrust::new(Roots::from_pem(&settings.ca_pem)?, &settings.datacenter, DOMAIN)?);
        let material = RpcMaterial::new(tls.clone(), Arc::clone(&trust), None);
        let transport = TlsTransport::dialling(Arc::clone(&material), deps.resolver.clone());

        Ok(Self { application, tls, trust, material, transport, simulation: None, gateway: None })
    }
}

impl BoundPorts {
    /// Binds the ports, and updates the upstreams and the DNS address of `settings` to match.
    fn bind(settings: &mut SidecarSettings, pod: &PodSettings) -> Result<Self, StartError> {
        let mut ports = Self::default();
        for service in &settings.services {
            ports.inbound.push(bind(&format!("the service {}", service.name), service.inbound_address)?);
        }

        for upstream in &mut settings.upstreams {
            let port = bind(&format!("the upstream {upstream}"), upstream.local)?;
            // Advertise the actual port where the kernel chose one.
            upstream.local = port.address();
            ports.upstreams.push(port);
        }

        if let Some(rules) = &pod.redirect {
            ports.transparent = Some(Transparent::bind(rules, settings)?);
        }

        Ok(ports)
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

            let ports = BoundPorts::bind(&mut settings, &pod)?;
            let admin = listen_admin(&settings, &pod)?;
            let addresses = SidecarAddresses {
                inbound: ports.inbound.iter().map(BoundPort::address).collect(),
                upstreams: ports.upstreams.iter().map(BoundPort::address).collect(),
                health: health_address(&admin),
            };

            // Callers must not reach these ports either, if the kernel chose them.
            settings.health_address = addresses.health;
            for (service, address) in settings.services.iter_mut().zip(&addresses.inbound) {
                service.inbound_address = *address;
            }

            let (shared, credentials) = Shared::start(settings, pod, deps, prepared, ports);
            Ok(Self::serving(shared, credentials, addresses, admin))
        })
    }

    /// Starts the admin server and the memory guard.
    fn serving(
        shared: Arc<Shared>,
        credentials: Vec<Credentials>,
        addresses: SidecarAddresses,
        admin: Vec<AdminListener>,
    ) -> Self {
        let health_tasks = Tasks::new();
        let health = shared.health(credentials, &health_tasks);
        for AdminListener { kind, socket, .. } in admin {
            health_tasks.spawn(health.clone().serve(socket, kind));
        }

        shared.background_tasks.spawn(follow_memory_limit());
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
        let mut step = self.shared.step.subscribe();
        let mut broken = self.shared.broken.subscribe();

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
}

/// Opens the admin server's listeners.
fn listen_admin(settings: &SidecarSettings, pod: &PodSettings) -> Result<Vec<AdminListener>, StartError> {
    let metrics = pod.config.metrics.as_ref().zip(settings.health_address);
    let metrics = metrics.map(|(metrics, health)| SocketAddr::new(health.ip(), metrics.port));
    let graceful = pod.config.graceful.as_ref().map(|graceful| SocketAddr::from((Ipv4Addr::LOCALHOST, graceful.port)));
    let liveness = pod.config.liveness_port.zip(settings.health_address);
    let liveness = liveness.map(|(port, health)| SocketAddr::new(health.ip(), port));

    let mut opened = Vec::new();
    for (kind, what, address) in [
        (Listener::Health, "health", settings.health_address),
        (Listener::Metrics, "metrics", metrics),
        (Listener::Graceful, "the graceful endpoints", graceful),
        (Listener::Liveness, "liveness probes", liveness),
    ] {
        let Some(address) = address else { continue };
        let port = bind(what, address)?;
        let bound = port.address();
        let socket = port.listen().map_err(|source| StartError::Bind { what: what.into(), address, source })?;
        opened.push(AdminListener { kind, address: bound, socket });
    }

    Ok(opened)
}

/// `None` for a sidecar that saves no state.
fn open_state(pod: &PodSettings, deps: &ClientDeps) -> Option<Arc<SavedState>> {
    let config = pod.config.state.as_ref()?;
    match SavedState::open(config.clone(), &*deps.rng) {
        Ok(state) => Some(state),
        Err(error) => {
            tracing::warn!(directory = %config.directory.display(), %error,
                "failed to open the sidecar's state; a restart will need the servers");
            // This process updates nothing, so the next must not find what the previous one has saved.
            let _may_be_absent = std::fs::remove_dir_all(&config.directory);
            None
        }
    }
}

fn health_address(admin: &[AdminListener]) -> Option<SocketAddr> {
    admin.iter().find(|listener| listener.kind == Listener::Health).map(|listener| listener.address)
}

impl Shared {
    /// Spawns the boot task, which takes over the bound ports. Also returns each service's credentials.
    fn start(
        settings: SidecarSettings,
        pod: PodSettings,
        deps: ClientDeps,
        prepared: Prepared,
        ports: BoundPorts,
    ) -> (Arc<Self>, Vec<Credentials>) {
        let Prepared { application, tls, trust, material, transport, simulation, gateway } = prepared;
        let metrics = match pod.gateway {
            // Its own connections and the memory guard bound those to its backends.
            Some(role) => Metrics::new(role.connection_limit, usize::MAX),
            None => Metrics::new(inbound::MAX_CONNECTIONS, outbound::MAX_CONNECTIONS),
        };
        // Closed until the first certificate is published, so no handshake succeeds before.
        let (publishers, credentials): (Vec<_>, Vec<_>) =
            settings.services.iter().map(|_| Credentials::closed()).unzip();

        let listening = match &simulation {
            Some(simulation) => Arc::clone(&simulation.listening),
            None => ListeningPorts::new(application.clone()),
        };

        let shared = Arc::new(Shared {
            node_id: client_agent::node_id(&settings, &*deps.rng),
            shutdown_switches: Arc::default(),
            is_withdrawing: Arc::default(),
            restart: Arc::new(Restart::new(open_state(&pod, &deps))),
            settings,
            pod,
            application,
            listening,
            egress: Arc::default(),
            deps,
            tls,
            drain: Drain::new(),
            drain_began: OnceLock::new(),
            may_close: watch::Sender::new(false),
            step: watch::Sender::new(Step::LoggingIn),
            metrics,
            background_tasks: Tasks::new(),
            inbound_tasks: Tasks::new(),
            outbound_tasks: Tasks::new(),
            agent_tasks: Tasks::new(),
            api_tasks: Tasks::new(),
            upstreams: OnceLock::new(),
            member: OnceLock::new(),
            simulation,
            gateway_status: watch::Sender::new(Err("waiting for its listeners".into())),
            broken: watch::Sender::new(None),
        });

        if let Some(file) = &shared.pod.ca_file {
            let files =
                Arc::new(FilesInForce::from_pointee(TlsFiles { ca: Some(file.clone()), ..TlsFiles::default() }));
            let apply = move |roots| trust.set_server_roots(roots);
            shared.background_tasks.spawn(follow_authorities(files, "internal RPC", LOOK_INTERVAL, apply));
        }

        // The drain may be requested at any time, also before the login.
        shared.background_tasks.spawn(Arc::clone(&shared).leave());
        if let Some(state) = &shared.restart.state {
            shared.background_tasks.spawn(Arc::clone(state).follow_key_files());
        }

        let transport: SharedTransport = Arc::new(transport);
        let inputs = BootInputs { ports, publishers, credentials: credentials.clone(), transport, material, gateway };
        shared.background_tasks.spawn(Arc::clone(&shared).boot(inputs));

        (shared, credentials)
    }

    fn health(&self, credentials: Vec<Credentials>, tasks: &Tasks) -> Health {
        let added_hold = self.pod.config.hold_seconds.map(|seconds| Duration::from_secs(seconds.into()));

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
                listening: Arc::clone(&self.listening),
                egress: Arc::clone(&self.egress),
                hold_limit: added_hold.unwrap_or(self.settings.drain_limit / 2),
                shutdown_switches: Arc::clone(&self.shutdown_switches),
                is_withdrawing: Arc::clone(&self.is_withdrawing),
                restart: Arc::clone(&self.restart),
                workers: self.pod.workers.clone(),
            }),
            tasks: tasks.clone(),
        }
    }

    fn prober(&self) -> Prober {
        Prober { address: self.settings.address, resolver: self.deps.resolver.clone() }
    }
}
