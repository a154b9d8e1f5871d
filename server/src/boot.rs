//! Agent startup and shutdown. A server starts its certificates, data directory, core, local services and listeners in
//! that order, and stops them in reverse.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use lictor_agent::client::{self, ClientAgent, ClientDeps, ClientError, ClientIdentity};
use lictor_agent::listeners::Listeners;
use lictor_agent_core::control::ControlChannel;
use lictor_agent_core::events::Ring;
use lictor_agent_core::listener_tls::OwnCertificate;
use lictor_agent_core::local::{Local, LocalSettings};
use lictor_agent_core::metrics::AgentMetrics;
use lictor_agent_core::serf::{KeysError, Pools};
use lictor_agent_core::tls_reload::{FilesInForce, LOOK_INTERVAL, follow_authorities, follow_certificate};
use lictor_agent_core::{Agent, AgentIdentity};
use lictor_config::Config;
use lictor_identity::key_exchange::GROUP_LABELS;
use lictor_identity::mesh_ca::LEAF_LIFETIME;
use lictor_identity::{RpcMaterial, RpcTrust, SpiffeError, Tls, TlsTransport};
use lictor_rpc::enrollment::Proof;
use lictor_runtime::fs::{Fs, MemoryFs, RealFs};
use lictor_runtime::metrics::Metrics;
use lictor_runtime::transport::{Boxed, SharedTransport};
use lictor_runtime::{Clock, Resolver, Rng, Tasks};
use lictor_state::access::Authorizer;
use lictor_types::Command;
use lictor_types::autopilot::AutopilotConfig;
use lictor_types::rpc::ServerAddress;
use tokio::sync::watch;

use crate::cert_expiry::{self, Expiries, ServerCaLife};
use crate::consul_data;
use crate::core::{Core, CoreDeps, CoreSettings};
use crate::datacenter::ServerSettings;
use crate::leader::Founding;
use crate::login::{KubernetesLogin, LoginMethods};
use crate::material::{self, MaterialError, ServerMaterial};
use crate::options::ServerOptions;
use crate::quarantine;
use crate::raft::{self, DataDirectory, DataDirectoryError, LogOptions, ServerId};
use crate::recover::{self, RecoveryError};
use crate::state_hash::StateHashSettings;
use crate::wan::dialer::WanDialer;

/// How long a client agent's certificate is valid.
const AGENT_LIFETIME: Duration = Duration::from_secs(72 * 3600);
/// How long a failed start may take to release the ports that the next attempt needs. Gossip waits for the disk first.
const UNDO_LIMIT: Duration = Duration::from_secs(10);
/// The in-memory data directory of `-dev`.
const MEMORY_DIRECTORY: &str = "/memory";

/// A server's external dependencies.
#[derive(Clone)]
pub struct ServerDeps {
    /// Wall time.
    pub clock: Arc<dyn Clock>,
    /// Randomness.
    pub rng: Arc<dyn Rng>,
    /// The host name resolver.
    pub resolver: Resolver,
    /// `$XDG_STATE_HOME` or `~/.local/state`: where agents on loopback share certificates.
    pub state_base: Option<PathBuf>,
}

/// Why a server did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// Its certificates or seal key cannot be loaded.
    #[error(transparent)]
    Material(#[from] MaterialError),
    /// Its datacenter or domain cannot be part of a certificate.
    #[error("the datacenter name or domain is not valid in a certificate: {0}")]
    Name(#[from] SpiffeError),
    /// Its data directory cannot be used.
    #[error(transparent)]
    DataDirectory(#[from] DataDirectoryError),
    /// Consensus did not start.
    #[error(transparent)]
    Raft(#[from] raft::StartError),
    /// Recovery from `peers.json` failed.
    #[error(transparent)]
    Recovery(#[from] RecoveryError),
    /// Gossip did not start.
    #[error(transparent)]
    Gossip(#[from] lictor_gossip::StartError),
    /// The gossip keyring cannot be used.
    #[error(transparent)]
    GossipKeys(#[from] KeysError),
    /// A client did not start.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// An address, a file or a definition cannot be used.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// A running agent, in server or client mode.
pub struct RunningAgent {
    /// State shared by its handlers.
    pub agent: Arc<Agent>,
    /// Its listeners.
    pub doors: Listeners,
    mode: Mode,
}

enum Mode {
    Server(Box<Server>),
    Client(Box<ClientAgent>),
}

impl RunningAgent {
    /// Receives the reason when the agent must stop.
    pub fn fatal(&self) -> watch::Receiver<Option<String>> {
        match &self.mode {
            Mode::Server(server) => server.fatal(),
            Mode::Client(client) => client.fatal(),
        }
    }

    /// Whether restarting the process repairs the error that [`Self::fatal`] reported: a server whose log went back in
    /// time then quarantines it and rejoins with a new ID.
    pub fn needs_restart(&self) -> bool {
        matches!(&self.mode, Mode::Server(server) if server.core.datacenter.consensus.is_reverted())
    }

    /// Applies the settings that [`Config`] has no field for, after the start and after a reload.
    pub fn set_extensions(&self, extensions: lictor_config::Extensions) {
        self.agent.local.limit_services(extensions.max_services);
        if let Mode::Server(server) = &self.mode {
            *server.core.datacenter.options.extensions.write() = extensions;
            server.core.datacenter.options.reloaded.notify_one();
            server.core.datacenter.options.audit_reloaded.notify_one();
        }
    }

    /// Applies the reloaded settings that the agent does not read on each use.
    pub fn reconfigure(&self) {
        match &self.mode {
            Mode::Client(client) => client.reconfigure(),
            Mode::Server(server) => server.reconfigure(),
        }
    }

    /// Leaves the cluster gracefully within `limit`; a server then keeps serving for `leave_drain_time`. The agent
    /// rejoins when it restarts.
    pub async fn leave(&self, limit: Duration) {
        // Anti-entropy would register the node again.
        self.agent.local.stop(limit / 4).await;
        match &self.mode {
            Mode::Server(server) => {
                self.agent.pools.leave().await;
                if server.core.leave(limit).await {
                    tokio::time::sleep(self.agent.config.load().performance.leave_drain_time).await;
                }
            }
            Mode::Client(client) => client.leave().await,
        }
    }

    /// Stops the agent within `limit` without leaving, so its peers expect it back.
    pub async fn stop(self, limit: Duration) {
        match self.mode {
            Mode::Server(server) => server.stop(limit).await,
            Mode::Client(client) => client.stop(limit).await,
        }
    }

    /// Like `stop`, for a shutdown of the entire cluster: a server does not transfer leadership.
    pub async fn stop_with_the_cluster(self, limit: Duration) {
        match self.mode {
            Mode::Server(server) => server.end(limit).await,
            Mode::Client(_) => self.stop(limit).await,
        }
    }
}

/// Starts an agent in the configured mode.
///
/// # Errors
/// Names what cannot be used and how to fix it. Nothing is left running.
pub fn run_agent(config: Config, deps: ServerDeps) -> Boxed<'static, Result<RunningAgent, StartError>> {
    Box::pin(async move {
        if config.server {
            return run_server_through(config, deps, Arc::new(std::convert::identity)).await;
        }
        let client = start_client(config, deps).await?;
        let (agent, listeners) = (Arc::clone(&client.agent), client.doors.clone());
        Ok(RunningAgent { agent, doors: listeners, mode: Mode::Client(Box::new(client)) })
    })
}

/// Wraps a server's transport within its datacenter.
pub type WrapTransport = Arc<dyn Fn(SharedTransport) -> SharedTransport + Send + Sync>;

/// Starts a server whose transport passes through `wrap`, with which `lictor dev` cuts it off from its peers.
///
/// # Errors
/// As for [`run_agent`].
pub fn run_server_through(
    config: Config,
    deps: ServerDeps,
    wrap: WrapTransport,
) -> Boxed<'static, Result<RunningAgent, StartError>> {
    Box::pin(async move {
        let server = Server::start_through(config, deps, &wrap).await?;
        let (agent, listeners) = (Arc::clone(&server.agent), server.doors.clone());
        Ok(RunningAgent { agent, doors: listeners, mode: Mode::Server(Box::new(server)) })
    })
}

/// Starts a client agent. A trial agent falls back to the current user's shared loopback credentials.
async fn start_client(config: Config, deps: ServerDeps) -> Result<ClientAgent, StartError> {
    let ServerDeps { clock, rng, resolver, state_base } = deps;
    if let Some(data_dir) = &config.data_dir {
        consul_data::warn_if_present(data_dir);
    }

    let (roots, identity) = client::configured_identity(&config, &*clock)?;
    let shared = if config.is_trial() && (roots.is_none() || identity.is_none()) {
        Some(material::loopback(&config, state_base.as_deref(), clock.now(), &*rng)?)
    } else {
        None
    };
    let join_token = shared.as_ref().map(|it| ClientIdentity::Login(Proof::Secret(it.join_token.to_string())));
    let roots = roots.or(shared.map(|it| it.server_roots)).ok_or(ClientError::NoAuthority)?;
    let identity = identity.or(join_token).ok_or(ClientError::NoProof)?;
    Ok(ClientAgent::start(config, roots, identity, ClientDeps { clock, rng, resolver }).await?)
}

/// A running server.
pub struct Server {
    /// State shared by its handlers.
    pub agent: Arc<Agent>,
    /// Its listeners.
    pub doors: Listeners,
    /// The address of its RPC listener.
    pub rpc: SocketAddr,
    material: Arc<RpcMaterial>,
    /// The files that `material` is loaded from, if any.
    rpc_files: Arc<FilesInForce>,
    /// Bootstrap config entries, which the leader creates if they are missing.
    config_entries: watch::Sender<Vec<Command>>,
    core: Core,
    tasks: Tasks,
}

impl Server {
    /// Starts a server with this configuration.
    ///
    /// # Errors
    /// Names what cannot be used and how to fix it. Nothing is left running.
    pub async fn start(config: Config, deps: ServerDeps) -> Result<Self, StartError> {
        Self::start_through(config, deps, &(Arc::new(std::convert::identity) as WrapTransport)).await
    }

    async fn start_through(config: Config, deps: ServerDeps, wrap: &WrapTransport) -> Result<Self, StartError> {
        match Self::attempt(config.clone(), deps.clone(), wrap).await {
            Err(error) if quarantine::put_aside(&config, &error) => Self::attempt(config, deps, wrap).await,
            attempted => attempted,
        }
    }

    async fn attempt(config: Config, deps: ServerDeps, wrap: &WrapTransport) -> Result<Self, StartError> {
        let tasks = Tasks::new();
        let started = start(config, deps, wrap, &tasks).await;
        if let Ok(server) = &started {
            server.reconfigure();
        } else {
            tasks.stop(UNDO_LIMIT).await;
        }
        started
    }

    /// Applies the server-only settings, at startup and after a reload.
    fn reconfigure(&self) {
        let config = self.agent.config.load();
        self.config_entries.send_if_modified(|entries| {
            let is_other = *entries != config.config_entries;
            entries.clone_from(&config.config_entries);
            is_other
        });
        let limits = config.limits;
        self.core.datacenter.limit_requests(&limits.requests);
        self.core.datacenter.consensus.keep_log_short(config.raft);
        self.rpc_files.store(Arc::new(config.rpc_tls.clone()));
        self.material.limit_accepted(limits.rpc_handshake_timeout, limits.rpc_max_conns_per_client);
    }

    /// Receives the reason when the server must stop.
    pub fn fatal(&self) -> watch::Receiver<Option<String>> {
        self.core.fatal.subscribe()
    }

    /// Sends the sidecars away within `limit`, or 5 s more in a large datacenter. Then transfers leadership, closes the
    /// listeners and stops all tasks within `limit`.
    pub async fn stop(self, limit: Duration) {
        self.core.hand_over_sidecars(limit).await;
        // Transfer leadership first, so that in-flight requests complete on the new leader instead of failing.
        self.core.hand_on_the_lead(limit / 2).await;
        self.end(limit).await;
    }

    /// Closes the listeners and stops all tasks without transferring leadership.
    async fn end(self, limit: Duration) {
        self.tasks.stop(limit / 4).await;
        self.core.stop(limit).await;
    }
}

fn report_key_exchanges(metrics: &Metrics, material: Arc<RpcMaterial>) {
    let counters = GROUP_LABELS.map(|group| metrics.counter("rpc.key_exchanges", &[("group", group)]));

    metrics.collect(move |_| {
        for (counter, handshakes) in counters.iter().zip(material.key_exchanges().take()) {
            counter.add(handshakes);
        }
    });
}

async fn start(config: Config, deps: ServerDeps, wrap: &WrapTransport, tasks: &Tasks) -> Result<Server, StartError> {
    let ServerDeps { clock, rng, resolver, state_base } = deps;
    config.warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
    let material = ServerMaterial::load(&config, state_base.as_deref(), clock.now(), &*rng)?;
    let (fs, data) = data_location(&config);
    let directory = open_data_directory(&config, &fs, &data, &*rng)?;
    recover::at_the_start(&directory, &*fs, &data, &*clock, &*rng)?;
    let trust = Arc::new(RpcTrust::new(material.roots, &config.datacenter, config.dns.domain.trim_end_matches('.'))?);
    let expiries = Expiries::default();
    expiries.track(cert_expiry::RPC, &material.own);
    let rpc_material = RpcMaterial::new(Tls::new(Arc::clone(&clock)), Arc::clone(&trust), Some(material.own));
    if directory.cluster_id().is_some() {
        rpc_material.expect_mesh_roots();
    }
    let server_ca = ServerCaLife::new(Arc::clone(&trust), Arc::clone(&rpc_material));
    let rpc_files = Arc::new(FilesInForce::from_pointee(config.rpc_tls.clone()));
    if material.is_of_files {
        follow_server_roots(Arc::clone(&rpc_files), Arc::clone(&trust), tasks);
        let (rpc_material, expiries) = (Arc::clone(&rpc_material), expiries.clone());
        let install_roots = move |chain| {
            expiries.track(cert_expiry::RPC, &chain);
            rpc_material.set_own(chain);
        };
        let files = Arc::clone(&rpc_files);
        tasks.spawn(follow_certificate(files, cert_expiry::RPC, Arc::clone(&clock), LOOK_INTERVAL, install_roots));
    }
    let listen = SocketAddr::new(config.addresses.bind, config.ports.server);
    let transport = TlsTransport::listening(listen, Arc::clone(&rpc_material), resolver.clone(), tasks).await?;
    let rpc = transport.local_address().unwrap_or(listen);
    let identity =
        AgentIdentity { server_port: rpc.port(), ..AgentIdentity::new(&config, directory.server_id().to_string()) };
    let (founding, config_entries) = founding(&config, material.loopback_join_token);
    let pools = Pools::new(&config, &identity, resolver.clone(), Arc::clone(&rng), tasks);
    // Raft does not depend on gossip: it dials peers by address.
    let keys = pools.own_keys(Some(&material.seal.gossip_key()))?;
    pools.start(&keys.unwrap_or_default()).await?;
    let wan_dialer = WanDialer::new(&config.datacenter, &pools, &rpc_material, &resolver, &rng);
    let core = Core::start_with(
        core_settings(&config, &identity, rpc, founding),
        ServerOptions { memory_bytes: lictor_runtime::memory_limit::detect(), ..ServerOptions::of(&config) },
        CoreDeps {
            clock: Arc::clone(&clock),
            rng: Arc::clone(&rng),
            directory,
            transport: wrap(Arc::new(transport)),
            seal: material.seal,
            logins: login_methods(&config, &resolver),
            pools: Arc::clone(&pools),
            dial_elsewhere: Arc::clone(&wan_dialer).transports(),
            trust: Some(trust),
        },
    )
    .await?;
    crate::wan::gateways::start(&core.datacenter, wan_dialer, identity.member(), tasks);
    cert_expiry::watch(&core.datacenter, expiries.clone(), server_ca, tasks);
    tasks.spawn(sweep_query_caches(Arc::clone(&core.datacenter.published)));
    report_key_exchanges(&core.datacenter.metrics(), Arc::clone(&rpc_material));
    if let Some(data) = config.data_dir.clone() {
        tasks.spawn(quarantine::note_others(Arc::clone(&core.datacenter), identity.node_name.clone(), data));
    }
    let settings =
        LocalSettings::new(identity.clone(), &config, fs, resolver.clone(), clock.clone(), rng.clone(), tasks.clone());
    let local = Local::start(settings)?;
    core.datacenter.ask_primary_with(local.tokens());
    core.datacenter.registrations.local.get_or_init(|| Arc::downgrade(&local));
    let agent = Arc::new(Agent {
        identity,
        datacenter: core.datacenter.clone(),
        local: Arc::clone(&local),
        tokens: local.tokens(),
        events: Arc::new(Ring::new(rng.uuid())),
        clock,
        rng,
        figures: AgentMetrics::new(core.datacenter.metrics(), &local),
        config: Arc::new(config).into(),
        orders: ControlChannel::default(),
        pools: Arc::clone(&pools),
        tasks: tasks.child(),
    });
    pools.follow(&agent, None, &core.fatal);
    // There are few servers, so they use the shortest anti-entropy interval at any cluster size.
    local.keep_in_sync(agent.datacenter.clone(), core.elections(tasks), tokio::sync::watch::channel(0).1);
    let own = OwnCertificate {
        material: Arc::clone(&rpc_material),
        told: Box::new(move |listener, chain| expiries.track(listener, chain)),
    };
    let listeners = crate::peering::open_listeners(&core.datacenter, &agent, own, resolver, tasks).await?;
    let tasks = tasks.clone();
    Ok(Server { agent, doors: listeners, rpc, material: rpc_material, rpc_files, config_entries, core, tasks })
}

fn open_data_directory(
    config: &Config,
    fs: &Arc<dyn Fs>,
    data: &Path,
    rng: &dyn Rng,
) -> Result<Arc<DataDirectory>, StartError> {
    let directory = DataDirectory::open_as(Arc::clone(fs), &data.join("raft"), server_id(config)?, rng)?;

    if let Some(data_dir) = &config.data_dir {
        consul_data::warn_if_present(data_dir);
        consul_data::publish_server_id(data_dir, &directory.server_id().to_string());
    }
    Ok(Arc::new(directory))
}

async fn sweep_query_caches(published: Arc<lictor_state::published::Published>) {
    const INTERVAL: Duration = Duration::from_secs(30);

    loop {
        tokio::time::sleep(INTERVAL).await;
        published.sweep_caches();
    }
}

fn follow_server_roots(files: Arc<FilesInForce>, trust: Arc<RpcTrust>, tasks: &Tasks) {
    let install_roots = move |roots| trust.set_server_roots(roots);
    tasks.spawn(follow_authorities(files, cert_expiry::RPC, LOOK_INTERVAL, install_roots));
}

fn login_methods(config: &Config, resolver: &Resolver) -> LoginMethods {
    let kubernetes = config.kubernetes_login_file.clone().map(|file| KubernetesLogin::new(file, resolver.clone()));
    LoginMethods { resolver: Some(resolver.clone()), kubernetes, ..LoginMethods::default() }
}

/// Returns the data directory, which is in memory if none is configured.
fn data_location(config: &Config) -> (Arc<dyn Fs>, PathBuf) {
    match &config.data_dir {
        Some(directory) => (Arc::new(RealFs), directory.clone()),
        None => (Arc::new(MemoryFs::new()), MEMORY_DIRECTORY.into()),
    }
}

/// Returns the configured server id, if it is safe to use. Otherwise the data directory generates and persists one.
fn server_id(config: &Config) -> Result<Option<ServerId>, StartError> {
    let Some(text) = &config.node_id else { return Ok(None) };
    // A server that joins with an empty log cannot know whether its id has already voted or acknowledged entries.
    let begins_alone = config.bootstrap_expect == 1 && config.join.servers.is_empty();
    if !begins_alone || config.data_dir.as_deref().is_some_and(quarantine::was_damaged) {
        tracing::warn!(
            node_id = text,
            "node_id has no effect: a server that joins a cluster generates its id with its Raft log"
        );
        return Ok(None);
    }
    if config.data_dir.is_some() {
        tracing::warn!(
            node_id = text,
            "node_id is also this server's Raft id; if the data directory is lost after other servers have joined, \
             start the replacement with retry_join"
        );
    }
    let id = text.parse().map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, format!("node_id: {error}")))?;
    Ok(Some(id))
}

/// Returns the initial state that a leader creates if it is missing, and the sender for reloaded config entries.
fn founding(config: &Config, loopback_join_token: Option<String>) -> (Founding, watch::Sender<Vec<Command>>) {
    let (sender, config_entries) = watch::channel(config.config_entries.clone());
    let initial_management = config.acl.initial_management.as_ref().map(|token| token.secret.clone());
    let mesh_settings = config.mesh_authority.clone();
    let founding =
        Founding { initial_management, loopback_join_token, config_entries, mesh_authority: None, mesh_settings };
    (founding, sender)
}

fn core_settings(config: &Config, identity: &AgentIdentity, rpc: SocketAddr, founding: Founding) -> CoreSettings {
    let damaged = config.data_dir.as_deref().filter(|data| quarantine::was_damaged(data));
    let address = config
        .addresses
        .advertise_server
        .clone()
        .unwrap_or_else(|| SocketAddr::new(config.addresses.advertise, rpc.port()).to_string());
    CoreSettings {
        own: ServerAddress { id: identity.node_id.clone(), name: identity.node_name.clone(), address },
        member: identity.member(),
        bootstrap_expect: if damaged.is_some() { 0 } else { config.bootstrap_expect },
        join: config
            .join
            .servers
            .iter()
            .cloned()
            .chain(damaged.into_iter().flat_map(quarantine::last_others))
            .collect(),
        raft: raft::Settings {
            datacenter: config.datacenter.clone(),
            raft_multiplier: config.performance.raft_multiplier,
            kept_short: config.raft,
            log: if config.data_dir.is_some() { LogOptions::default() } else { LogOptions::in_memory() },
            ..raft::Settings::default()
        },
        server: ServerSettings {
            datacenter: config.datacenter.clone(),
            primary: config.primary_datacenter.clone(),
            hold: config.performance.rpc_hold_timeout,
            leaf_lifetime: LEAF_LIFETIME,
            agent_lifetime: AGENT_LIFETIME,
            autopilot: autopilot(config),
            default_intention_allow: config.default_intention_allow,
            equality: StateHashSettings::default(),
            session_ttl_min: config.session_ttl_min,
            reconnect_timeout: config.gossip.reconnect_timeout,
            requests: config.limits.requests,
            acl_reset_file: config.data_dir.as_ref().map(|directory| directory.join("acl-bootstrap-reset")),
        },
        authorizer: Authorizer {
            acl_enabled: config.acl.enabled,
            default_allow: config.acl.default_allow,
            key_list_policy: config.acl.key_list_policy,
            datacenter: config.datacenter.as_str().into(),
        },
        founding,
    }
}

/// The initial autopilot configuration. The first leader stores it, and operators change the stored copy.
fn autopilot(config: &Config) -> AutopilotConfig {
    let autopilot = &config.autopilot;
    AutopilotConfig {
        cleanup_dead_servers: autopilot.cleanup_dead_servers,
        last_contact_threshold_millis: autopilot.last_contact_threshold.as_millis() as u64,
        max_trailing_logs: autopilot.max_trailing_logs,
        min_quorum: autopilot.min_quorum,
        server_stabilization_millis: autopilot.server_stabilization_time.as_millis() as u64,
        redundancy_zone_tag: autopilot.redundancy_zone_tag.clone(),
        ..AutopilotConfig::default()
    }
}

/// The directory in which loopback agents share certificates, from the process environment.
pub fn state_base() -> Option<PathBuf> {
    let variable = |name: &str| std::env::var(name).ok();
    lictor_identity::loopback::state_base(variable("XDG_STATE_HOME").as_deref(), variable("HOME").as_deref())
        .map(|base| Path::new(&base).to_owned())
}
