//! The sidecar's embedded client agent: the same as `lictor agent`, configured from the sidecar settings.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use lictor_agent::client::{ClientDeps, compose, enter};
use lictor_agent_core::serf::Pools;
use lictor_agent_core::{Agent, AgentIdentity};
use lictor_config::{Config, ConfigErrors, Flags, Host};
use lictor_pod::PodConfig;
use lictor_rpc::forward::Forwarder;
use lictor_rpc::login::LoginConnection;
use lictor_runtime::fs::{Fs, RealFs};
use lictor_runtime::transport::SharedTransport;
use lictor_runtime::{Rng, Tasks};
use lictor_types::Credential;
use lictor_types::address_table::GATEWAY_META;

use crate::saved_state::{AgentFiles, SavedState};
use crate::settings::SidecarSettings;

/// Node meta key for the pod UID.
const POD_UID: &str = "pod-uid";

/// Starts the agent with its RPC client, keepalives, checks and anti-entropy. Does not open its listeners.
pub(crate) fn start(
    mut config: Config,
    (pod, state): (&PodConfig, Option<&Arc<SavedState>>),
    node_id: String,
    transport: SharedTransport,
    connection: Option<LoginConnection>,
    deps: &ClientDeps,
    tasks: &Tasks,
) -> Result<(Arc<Agent>, Arc<Forwarder>), AgentError> {
    let fs: Arc<dyn Fs> = match state {
        Some(state) => {
            config.data_dir = pod.state.as_ref().map(|state| state.directory.clone());
            Arc::new(AgentFiles(Arc::clone(state)))
        }
        None => Arc::new(RealFs),
    };

    let identity = AgentIdentity::new(&config, node_id);
    let composed = compose(config, identity, fs, transport, Pools::none(), deps, tasks);
    let (agent, forwarder) = composed.map_err(AgentError::Local)?;

    // Reusing the connection of the login saves a handshake.
    if let Some(connection) = connection {
        forwarder.adopt(connection);
    }
    agent.local.combine_writes();
    if pod.postpones_syncs {
        agent.local.postpone_syncs();
    }

    enter(&agent, &forwarder);
    Ok((agent, forwarder))
}

/// The embedded agent failed to start.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AgentError {
    /// The settings yield an invalid agent configuration.
    #[error("invalid agent configuration: {0}")]
    Config(#[from] ConfigErrors),
    /// The local state of services and checks could not be initialized.
    #[error("failed to initialize the agent's local state: {0}")]
    Local(io::Error),
    /// The HTTP or DNS listener could not be bound.
    #[error(transparent)]
    Listeners(io::Error),
}

/// Builds the agent configuration. `token` is used for every request that carries none.
pub(crate) fn configure(settings: &SidecarSettings, token: Credential) -> Result<Config, ConfigErrors> {
    let flags = Flags {
        server: Some(false),
        datacenter: Some(settings.datacenter.clone()),
        node: Some(settings.node.to_string()),
        node_meta: settings.node_meta.iter().map(|(key, value)| format!("{key}:{value}")).collect(),
        bind: Some("127.0.0.1".into()),
        // The sidecar does not gossip; it only dials servers.
        serf_lan_port: Some(-1),
        advertise: Some(settings.address.to_string()),
        server_addresses: settings.server_addresses.clone(),
        // Validation requires a data directory, but a sidecar writes nothing to a disk. Cleared below.
        data_dir: Some("none".into()),
        ..Flags::default()
    };

    let mut config = Config::load(&flags, &Host::default())?;
    config.data_dir = None;

    config.addresses.http = settings.http_address.into_iter().collect();
    config.ports.http = settings.http_address.map(|address| address.port());
    config.addresses.https = Vec::new();
    config.ports.https = None;
    config.addresses.dns = settings.dns_address.into_iter().collect();
    config.ports.dns = settings.dns_address.map(|address| address.port());

    // The operator waits for the revision in the output of a gateway's check, so a new output cannot wait for minutes.
    if settings.node_meta.contains_key(GATEWAY_META) {
        config.check_settings.update_interval = Duration::ZERO;
    }

    config.acl.enabled = true;
    config.acl.default_allow = false;
    config.acl.agent_token = token.clone();
    config.acl.dns_token = token.clone();
    config.acl.default_token = token;

    Ok(config)
}

/// The configured node ID, else the pod UID so that a restarted container is the same node, else a random UUID.
pub(crate) fn node_id(settings: &SidecarSettings, rng: &dyn Rng) -> String {
    if let Some(id) = &settings.node_id {
        return id.to_ascii_lowercase();
    }

    match settings.node_meta.get(POD_UID) {
        Some(uid) if is_uuid(uid) => uid.to_ascii_lowercase(),
        _ => rng.uuid(),
    }
}

fn is_uuid(string: &str) -> bool {
    string.len() == 36 && string.chars().all(|character| character.is_ascii_hexdigit() || character == '-')
}
