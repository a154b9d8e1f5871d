//! Assembles a client agent: enrollment, RPC to the servers, local services and checks, and the listeners.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use lictor_agent_core::agent::{Agent, AgentIdentity, node_id};
use lictor_agent_core::control::ControlChannel;
use lictor_agent_core::events::Ring;
use lictor_agent_core::listener_tls::OwnCertificate;
use lictor_agent_core::local::{Local, LocalSettings, unsynced};
use lictor_agent_core::metrics::{self, AgentMetrics};
use lictor_agent_core::serf::{KeysError, Pools};
use lictor_agent_core::tls_reload::{FilesInForce, LOOK_INTERVAL, follow_authorities, follow_certificate};
use lictor_config::Config;
use lictor_identity::{
    FileError, KeyedChain, Roots, RpcMaterial, RpcTrust, SpiffeError, SpiffeId, Tls, TlsTransport, files,
    peer_spiffe_id,
};
use lictor_rpc::SharedDatacenter;
use lictor_rpc::enrollment::{Proof, Session};
use lictor_rpc::forward::Forwarder;
use lictor_runtime::fs::{Fs, RealFs};
use lictor_runtime::transport::{ALPN_RPC, SharedTransport};
use lictor_runtime::{Clock, Resolver, Rng, Tasks};
use lictor_types::Credential;
use tokio::sync::watch;

use crate::listeners::{self, Listeners};
use crate::{duplicate, last_cluster};

/// The file in the data directory that holds a client's certificate and key.
const CERTIFICATE_FILE: &str = "agent-certificate.pem";

/// The external dependencies of a client agent.
#[derive(Clone)]
pub struct ClientDeps {
    /// Wall time.
    pub clock: Arc<dyn Clock>,
    /// Randomness.
    pub rng: Arc<dyn Rng>,
    /// The DNS resolver.
    pub resolver: Resolver,
}

/// How a client agent obtains its certificate.
pub enum ClientIdentity {
    /// By logging in with this credential.
    Login(Proof),
    /// From a pre-signed certificate.
    Signed(KeyedChain),
}

/// Why a client agent did not start.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// No server address is configured and gossip is disabled.
    #[error("a client without gossip needs the address of a server: set -retry-join=HOST or -server-address=HOST:PORT")]
    NoServers,
    /// There is neither a gossip key nor a server to fetch it from.
    #[error(
        "a client beyond loopback fetches the gossip key from a server, so it cannot discover servers through \
         gossip: set -retry-join=HOST or -server-address=HOST:PORT, or pass the key with -encrypt"
    )]
    NoKeys,
    /// There is no CA to verify servers with.
    #[error(
        "a client beyond loopback needs a CA to verify servers: set tls.defaults.ca_file to the server CA's \
         certificate"
    )]
    NoAuthority,
    /// There is no login credential.
    #[error(
        "a client beyond loopback needs a login token for its first certificate, even if it has an HTTPS \
         certificate: create one with `lictor join-token create` on a server and pass its file with \
         -login-token-file"
    )]
    NoProof,
    /// A file cannot be used.
    #[error(transparent)]
    File(#[from] FileError),
    /// Its datacenter or domain cannot be part of a certificate.
    #[error("the datacenter name is not valid in a certificate: {0}")]
    Name(#[from] SpiffeError),
    /// Gossip did not start.
    #[error(transparent)]
    Gossip(#[from] lictor_gossip::StartError),
    /// The gossip keys cannot be loaded.
    #[error(transparent)]
    GossipKeys(#[from] KeysError),
    /// An address, a file or a definition cannot be used.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// A running client agent.
pub struct ClientAgent {
    /// The state that its handlers share.
    pub agent: Arc<Agent>,
    /// The agent's listeners.
    pub doors: Listeners,
    forwarder: Arc<Forwarder>,
    /// The token of the last login, by which the servers distinguish this process from a successor.
    login_token: watch::Receiver<Credential>,
    /// Whether another agent has this one's name and ID.
    is_duplicate: Arc<AtomicBool>,
    /// The active TLS files for RPC to the servers.
    rpc_files: Arc<FilesInForce>,
    fatal: watch::Sender<Option<String>>,
    /// Reports the failures that the agent cannot sync.
    reporter: Tasks,
    tasks: Tasks,
}

impl ClientAgent {
    /// Starts a client. `roots` is the server CA. The listeners open immediately; requests wait for the login.
    ///
    /// # Errors
    /// The error names what is unusable and how to fix it. No tasks are left running.
    pub async fn start(
        config: Config,
        roots: Roots,
        identity: ClientIdentity,
        deps: ClientDeps,
    ) -> Result<Self, ClientError> {
        let tasks = Tasks::new();
        let started = start(config, roots, identity, deps, &tasks).await;
        if started.is_err() {
            tasks.stop(Duration::from_secs(1)).await;
        }
        started
    }

    /// Returns a channel that receives the reason if the agent must exit.
    pub fn fatal(&self) -> watch::Receiver<Option<String>> {
        self.fatal.subscribe()
    }

    /// Leaves the cluster gracefully. The servers remove the node from the member list and the catalog.
    pub async fn leave(&self) {
        // The node is the other agent's.
        if self.is_duplicate.load(Ordering::Relaxed) {
            return;
        }

        // A new gossip tag would announce the member as alive again.
        self.reporter.stop(Duration::from_secs(1)).await;
        self.agent.pools.leave().await;
        let login_token = self.login_token.borrow().clone();
        if let Err(error) = self.forwarder.leave_as(&login_token, self.agent.identity.member(), None).await {
            tracing::warn!(%error, "graceful leave failed; the node will be marked as failed");
        }
    }

    /// Applies the RPC settings, at startup and after a reload.
    pub fn reconfigure(&self) {
        let config = self.agent.config.load();
        self.rpc_files.store(Arc::new(config.rpc_tls.clone()));
        let limits = config.limits;
        self.forwarder.limit_rate(limits.rpc_rate, limits.rpc_max_burst);
        self.forwarder.limit_answers(limits.rpc_client_timeout);
    }

    /// Stops everything within `limit`.
    pub async fn stop(self, limit: Duration) {
        self.tasks.stop(limit).await;
    }
}

/// Loads the server CA and the client's identity from `config`. Each is `None` if not configured, as on loopback, where
/// agents share them. An HTTPS certificate is not an identity, although Consul clients present it to servers too.
///
/// # Errors
/// A file cannot be used.
pub fn configured_identity(
    config: &Config,
    clock: &dyn Clock,
) -> Result<(Option<Roots>, Option<ClientIdentity>), ClientError> {
    let tls = &config.rpc_tls;
    let roots = tls.ca.as_deref().map(files::read_roots).transpose()?;
    if let Some(file) = &config.login_token_file {
        return Ok((roots, Some(ClientIdentity::Login(Proof::File(file.clone())))));
    }
    let (Some(cert), Some(key), Some(initial_roots)) = (&tls.cert_file, &tls.key_file, roots.clone()) else {
        return Ok((roots, None));
    };
    let chain = files::read_keyed_chain(cert, key, clock.now())?;
    let trust = RpcTrust::new(initial_roots, &config.datacenter, config.dns.domain.trim_end_matches('.'))?;
    // The clients' CA is unknown until a server reports it, so rely on the certificate's SPIFFE ID.
    let is_client = matches!(peer_spiffe_id(chain.certificates()), Ok(SpiffeId::Client { .. }));
    let speaks_rpc =
        is_client || trust.classify(Some(chain.certificates()), Some(ALPN_RPC.as_bytes()), clock.now()).is_ok();
    Ok((roots, speaks_rpc.then_some(ClientIdentity::Signed(chain))))
}

/// Reloads the RPC CA and certificate when their files change. A certificate from a login is renewed by its session
/// instead.
fn follow_files(
    files: &Arc<FilesInForce>,
    signed: bool,
    trust: Arc<RpcTrust>,
    material: &Arc<RpcMaterial>,
    clock: &Arc<dyn Clock>,
    tasks: &Tasks,
) {
    const WHAT: &str = "internal RPC";
    if files.load().ca.is_some() {
        let apply = move |roots| trust.set_server_roots(roots);
        tasks.spawn(follow_authorities(Arc::clone(files), WHAT, LOOK_INTERVAL, apply));
    }
    if signed {
        let material = Arc::clone(material);
        let apply = move |chain| material.set_own(chain);
        tasks.spawn(follow_certificate(Arc::clone(files), WHAT, Arc::clone(clock), LOOK_INTERVAL, apply));
    }
}

/// Builds a stateless agent and its forwarder. It does not send keepalives, sync to the catalog or listen yet.
///
/// # Errors
/// The persisted services and checks cannot be loaded or written.
pub fn compose(
    config: Config,
    identity: AgentIdentity,
    fs: Arc<dyn Fs>,
    transport: SharedTransport,
    pools: Arc<Pools>,
    deps: &ClientDeps,
    tasks: &Tasks,
) -> io::Result<(Arc<Agent>, Arc<Forwarder>)> {
    let ClientDeps { clock, rng, resolver } = deps.clone();
    let hold = config.performance.rpc_hold_timeout;
    let forwarder = Forwarder::new(transport, config.join.servers.clone(), hold, Arc::clone(&rng), tasks);
    forwarder.write_together();
    let settings = LocalSettings::new(
        identity.clone(),
        &config,
        fs,
        resolver,
        Arc::clone(&clock),
        Arc::clone(&rng),
        tasks.clone(),
    );
    let local = Local::start(settings)?;
    let agent = Agent {
        identity,
        datacenter: Arc::clone(&forwarder) as SharedDatacenter,
        tokens: local.tokens(),
        events: Arc::new(Ring::new(rng.uuid())),
        clock,
        rng,
        figures: AgentMetrics::new(forwarder.metrics(), &local),
        local,
        config: Arc::new(config).into(),
        orders: ControlChannel::default(),
        pools,
        tasks: tasks.child(),
    };
    Ok((Arc::new(agent), forwarder))
}

/// How long an agent that was down delays its first keepalive for its first sync.
const FIRST_SYNC_LIMIT: std::time::Duration = std::time::Duration::from_secs(10);

/// Starts keepalives and anti-entropy.
pub fn enter(agent: &Agent, forwarder: &Arc<Forwarder>) {
    let keep_alive = {
        let forwarder = Arc::clone(forwarder);
        let (token, member) = (agent.tokens.agent(), agent.identity.member());
        move || forwarder.keep_alive(token, member)
    };

    match agent.local.outdated_checks_synced() {
        // A keepalive makes the node healthy, so it would revive the check results from before the downtime.
        Some(synced) => agent.tasks.spawn(async move {
            let _late = tokio::time::timeout(FIRST_SYNC_LIMIT, synced).await;
            keep_alive();
        }),
        None => keep_alive(),
    }

    agent.local.keep_in_sync_through(forwarder);
}

/// Starts gossip with the local keys, or in the background with keys fetched from the servers.
async fn open_pools(
    agent: &Arc<Agent>,
    fatal: &watch::Sender<Option<String>>,
    tasks: &Tasks,
) -> Result<(), ClientError> {
    if let Some(keys) = agent.pools.own_keys(None)? {
        return Ok(agent.pools.start(&keys).await?);
    }
    if agent.config.load().join.servers.is_empty() {
        return Err(ClientError::NoKeys);
    }
    let (agent, fatal) = (Arc::clone(agent), fatal.clone());
    tasks.spawn(async move {
        if let Err(error) = agent.pools.start_with_the_servers_keys(&agent).await {
            fatal.send_replace(Some(error.to_string()));
        }
    });
    Ok(())
}

/// Whether a client has a TLS listener without files, which the configuration opens only for `auto_encrypt`.
#[doc(hidden)]
pub fn serves_login_certificate(config: &Config) -> bool {
    let listeners = [(config.ports.https, &config.https_tls), (config.ports.grpc_tls, &config.grpc_tls)];
    !config.server && listeners.iter().any(|(port, files)| port.is_some() && files.cert_file.is_none())
}

/// Offers the login's certificate to the TLS listeners, if one needs it.
fn own_certificate(config: &Config, material: &Arc<RpcMaterial>) -> Option<OwnCertificate> {
    if !serves_login_certificate(config) {
        return None;
    }

    material.request_loopback_names();
    Some(OwnCertificate { material: Arc::clone(material), told: Box::new(|_, _| ()) })
}

/// Whether the agent follows servers that have lost their state. Only a mesh would lose something by that.
fn joins_empty_cluster(agent: &Agent) -> bool {
    agent.config.load().insecure
        && agent.local.services().values().all(|service| service.kind.is_empty() && !service.connect.native)
}

/// The steps by which a client that has started enters its cluster.
struct Entry {
    agent: Arc<Agent>,
    forwarder: Arc<Forwarder>,
    is_duplicate: Arc<AtomicBool>,
}

impl Entry {
    /// Logs in, enters, and renews the certificate until dropped. Sends the token of each login to `logins`.
    async fn log_in(self, session: Session, logins: watch::Sender<Credential>) {
        let agent = &self.agent;
        let checked = duplicate::wait_before_login(agent, &session, &self.is_duplicate).await;

        let material = Arc::clone(&session.material);
        let record_login = |token| {
            last_cluster::store(agent, &material);
            logins.send_replace(token);
        };
        let (chain, token) =
            session.login_or_resume_with_token(last_cluster::load(agent), || agent.tokens.agent()).await;
        record_login(token);
        self.begin(checked);

        let joins = || joins_empty_cluster(agent);
        let forwarder = Arc::clone(&self.forwarder);
        session.run_joining(joins, (chain, None), forwarder, || agent.tokens.agent(), record_login).await;
    }

    /// Enters in the background, once no other agent has this one's identity. None has it at `checked`.
    fn begin(&self, checked: Option<SocketAddr>) {
        let agent = Arc::clone(&self.agent);
        let forwarder = Arc::clone(&self.forwarder);
        let is_duplicate = Arc::clone(&self.is_duplicate);

        self.agent.tasks.spawn(async move {
            duplicate::wait_until_unique(&agent, checked, &is_duplicate).await;
            enter(&agent, &forwarder);
        });
    }
}

async fn start(
    config: Config,
    roots: Roots,
    identity: ClientIdentity,
    deps: ClientDeps,
    tasks: &Tasks,
) -> Result<ClientAgent, ClientError> {
    let ClientDeps { clock, rng, resolver } = deps.clone();
    // With gossip, a member that joins this agent reveals the servers.
    if config.join.servers.is_empty() && config.gossip.lan.is_none() {
        return Err(ClientError::NoServers);
    }
    config.warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
    let fs: Arc<dyn Fs> = Arc::new(RealFs);
    let domain = config.dns.domain.trim_end_matches('.');
    let trust = Arc::new(RpcTrust::new(roots, &config.datacenter, domain)?);
    let (own, login_credential) = match identity {
        ClientIdentity::Signed(chain) => (Some(chain), None),
        ClientIdentity::Login(login_credential) => (None, Some(login_credential)),
    };
    let material = RpcMaterial::new(Tls::new(Arc::clone(&clock)), Arc::clone(&trust), own);
    let rpc_files = Arc::new(FilesInForce::from_pointee(config.rpc_tls.clone()));
    let certificate_path = config.data_dir.as_ref().map(|directory| directory.join(CERTIFICATE_FILE));
    follow_files(&rpc_files, login_credential.is_none(), trust, &material, &clock, tasks);
    let transport = TlsTransport::dialling(Arc::clone(&material), resolver.clone()).with_source(config.addresses.bind);
    let transport: SharedTransport = Arc::new(transport);
    let identity = AgentIdentity::new(&config, node_id(&config, &*fs, &*rng)?);
    let pools = Pools::new(&config, &identity, resolver, Arc::clone(&rng), tasks);
    let (agent, forwarder) = compose(config, identity, fs, Arc::clone(&transport), Arc::clone(&pools), &deps, tasks)?;
    metrics::show_certificate_end(&agent.figures.metrics, Arc::clone(&material), Arc::clone(&clock));
    let fatal = watch::Sender::new(None);
    pools.follow(&agent, Some(&forwarder), &fatal);
    open_pools(&agent, &fatal, tasks).await?;
    agent.local.expect_catalog();
    let listeners = listeners::open(&agent, own_certificate(&agent.config.load(), &material), tasks).await?;
    let is_duplicate = Arc::new(AtomicBool::new(false));
    let entry =
        Entry { agent: Arc::clone(&agent), forwarder: Arc::clone(&forwarder), is_duplicate: Arc::clone(&is_duplicate) };
    let (logins, login_token) = watch::channel(Credential::anonymous());
    match login_credential {
        None => entry.begin(None),
        Some(login_credential) => {
            let session = Session {
                transport,
                material,
                servers: Box::new({
                    let forwarder = Arc::clone(&forwarder);
                    move || forwarder.servers()
                }),
                // The credential shared by loopback agents is reusable, so their certificate is not persisted.
                kept: certificate_path.filter(|_| matches!(login_credential, Proof::File(_))),
                proof: login_credential,
                node: agent.identity.node_name.clone(),
                node_id: agent.identity.node_id.clone(),
                // A plain client uses its configured ACL tokens, not the token from its login.
                watches_token: false,
                services: Vec::new(),
                clock,
                rng,
            };
            tasks.spawn(entry.log_in(session, logins));
        }
    }

    // It does not wait for the login, because an agent that cannot log in may still be alive by its gossip.
    let reporter = tasks.child();
    reporter.spawn(unsynced::report(Arc::clone(&agent), Arc::clone(&forwarder)));

    let client = ClientAgent {
        agent,
        doors: listeners,
        forwarder,
        login_token,
        is_duplicate,
        rpc_files,
        fatal,
        reporter,
        tasks: tasks.clone(),
    };
    client.reconfigure();
    Ok(client)
}

#[cfg(test)]
mod tests {
    use lictor_config::{Flags, Host};
    use lictor_identity::{HttpsCertificate, IssuedCertificate, ServerCa, ServerCertificateRequest};
    use lictor_runtime::SystemClock;

    use super::*;

    /// A typical Consul client has one certificate for all its listeners, which Lictor servers do not accept as an
    /// identity.
    #[test]
    fn https_certificate_does_not_replace_login() {
        let (directory, now) = (tempfile::tempdir().unwrap(), SystemClock.now());
        let path = |name: &str| directory.path().join(name);
        let ca = ServerCa::create("dc1", "consul", now).unwrap();
        let identity = |issued: IssuedCertificate, more: &str| {
            std::fs::write(path("ca"), ca.certificate_pem()).unwrap();
            std::fs::write(path("cert"), &issued.chain_pem).unwrap();
            std::fs::write(path("key"), issued.key_pem.as_bytes()).unwrap();
            let files = format!(
                "tls {{ defaults {{ ca_file = {:?} cert_file = {:?} key_file = {:?} }} }}",
                path("ca"),
                path("cert"),
                path("key")
            );
            let base = "bind_addr = \"127.0.0.1\"\ndata_dir = \"/data\"".to_owned();
            let flags = Flags { fragments: vec![base, files, more.to_owned()], ..Flags::default() };
            let config = Config::load(&flags, &Host { name: "n1".into(), ..Host::default() }).unwrap();
            configured_identity(&config, &SystemClock).unwrap().1
        };
        let request = ServerCertificateRequest::new("dc1", "consul");
        let https = || ca.sign_https(HttpsCertificate::Client, &request, now).unwrap();
        let server = || ca.sign_server(&request, now).unwrap();
        assert!(identity(https(), "").is_none());
        assert!(matches!(identity(server(), ""), Some(ClientIdentity::Signed(_))));
        let token = "login_token_file = \"/token\"";
        for issued in [https(), server()] {
            assert!(matches!(identity(issued, token), Some(ClientIdentity::Login(Proof::File(_)))));
        }
    }
}
