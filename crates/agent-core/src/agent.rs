//! The state shared by an agent's HTTP, DNS and local components.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use lictor_config::Config;
use lictor_peering::federation;
use lictor_rpc::SharedDatacenter;
use lictor_rpc::wan_addresses::AtWanAddresses;
use lictor_runtime::fs::{self, Fs, Open};
use lictor_runtime::{Clock, Rng, Tasks};
use lictor_types::member::{READ_REPLICA_TAG, RECONNECT_TIMEOUT_TAG};
use lictor_types::{ApiError, Member, MemberStatus, NodeName};

use crate::control::ControlChannel;
use crate::events::Ring;
use crate::local::Local;
use crate::metrics::AgentMetrics;
use crate::serf::Pools;
use crate::tokens::AgentTokens;

/// The Consul version whose APIs Lictor implements. Clients parse it.
pub const CONSUL_VERSION: &str = "1.21.4";
/// Lictor's own version.
pub const LICTOR_VERSION: &str = env!("CARGO_PKG_VERSION");
/// The file in the data directory that holds the node id.
const NODE_ID_FILE: &str = "node-id";

/// An agent, in server or client mode.
pub struct Agent {
    /// Its name, id and addresses.
    pub identity: AgentIdentity,
    /// The replicated state behind it.
    pub datacenter: SharedDatacenter,
    /// Its own services and checks.
    pub local: Arc<Local>,
    /// The ACL tokens used when a request carries none.
    pub tokens: Arc<AgentTokens>,
    /// Recent user events that match this agent.
    pub events: Arc<Ring>,
    /// The wall clock.
    pub clock: Arc<dyn Clock>,
    /// Randomness.
    pub rng: Arc<dyn Rng>,
    /// The active configuration; [`crate::reload`] replaces it.
    pub config: ArcSwap<Config>,
    /// The agent's gossip pools.
    pub pools: Arc<Pools>,
    /// The agent's metrics.
    pub figures: AgentMetrics,
    /// The channel for leave and reload requests.
    pub orders: ControlChannel,
    /// Owns background work that outlives its request.
    pub tasks: Tasks,
}

impl Agent {
    /// Returns the named datacenter, with WAN address translation if it is configured.
    ///
    /// # Errors
    /// As [`lictor_rpc::Datacenter::elsewhere`].
    pub fn datacenter_named(&self, datacenter: &str) -> Result<SharedDatacenter, ApiError> {
        if datacenter.eq_ignore_ascii_case(&self.identity.datacenter) {
            return Ok(Arc::clone(&self.datacenter));
        }
        let remote = Arc::clone(&self.datacenter).elsewhere(datacenter)?;
        let translated = self.config.load().translate_wan_addresses;
        Ok(if translated { Arc::new(AtWanAddresses(remote)) } else { remote })
    }
}

/// An agent's identity, as advertised to other members.
#[derive(Clone, Debug)]
pub struct AgentIdentity {
    /// Its name in the catalog.
    pub node_name: NodeName,
    /// The agent's node id, a UUID. On a server this is also the Raft node id.
    pub node_id: String,
    /// The agent's datacenter.
    pub datacenter: String,
    /// Whether the agent runs as a server.
    pub server: bool,
    /// Number of servers needed to bootstrap the cluster; 0 on a client.
    pub bootstrap_expect: u32,
    /// The advertised IP address.
    pub address: String,
    /// The node's tagged addresses, as Consul registers them.
    pub tagged_addresses: BTreeMap<String, String>,
    /// The server port.
    pub server_port: u16,
    /// The LAN gossip port, which Consul's API shows; 0 without gossip.
    pub serf_lan_port: u16,
    /// The WAN gossip port of a server, if it is on.
    pub serf_wan_port: Option<u16>,
    /// The DNS domain, with a trailing dot.
    pub domain: String,
    /// Whether ACLs are enforced.
    pub acl_enabled: bool,
    /// Whether requests that match no ACL rule are allowed.
    pub default_allow: bool,
    /// Whether this is the single in-memory agent of `-dev`.
    pub dev: bool,
    /// The port of plain HTTP, if it is on.
    pub http_port: Option<u16>,
    /// The port of HTTPS, if it is on.
    pub https_port: Option<u16>,
    /// The port of DNS, if it is on.
    pub dns_port: Option<u16>,
    /// How long other members retain the agent after it fails, overriding their own setting.
    pub reconnect_timeout: Option<Duration>,
    /// Whether the agent is a server that never votes.
    pub read_replica: bool,
    /// Node meta at startup, including the version. A reload may change what is synced to the catalog.
    pub meta: BTreeMap<String, String>,
}

impl AgentIdentity {
    /// The identity that `config` gives the agent with this node id.
    pub fn new(config: &Config, node_id: String) -> Self {
        Self {
            node_name: config.node_name.clone(),
            node_id,
            datacenter: config.datacenter.clone(),
            server: config.server,
            bootstrap_expect: config.bootstrap_expect,
            address: config.addresses.advertise.to_string(),
            tagged_addresses: config.addresses.tagged.clone(),
            server_port: config.ports.server,
            serf_lan_port: config.ports.serf_lan.unwrap_or(0),
            serf_wan_port: config.gossip.wan.map(|pool| pool.advertise.port()),
            domain: config.dns.domain.clone(),
            acl_enabled: config.acl.enabled,
            default_allow: config.acl.default_allow,
            dev: config.dev,
            http_port: config.ports.http,
            https_port: config.ports.https,
            dns_port: config.ports.dns,
            reconnect_timeout: config.gossip.advertised_reconnect_timeout,
            read_replica: config.read_replica,
            meta: node_meta(config),
        }
    }

    /// Returns the agent as an alive member, with Consul's tags.
    pub fn member(&self) -> Member {
        let mut tags: BTreeMap<String, String> = [
            ("role", if self.server { "consul" } else { "node" }.to_owned()),
            ("dc", self.datacenter.clone()),
            ("id", self.node_id.clone()),
            // Clients expect a colon before the revision, which is empty here as in distribution builds.
            ("build", format!("{CONSUL_VERSION}:")),
            ("segment", String::new()),
            ("vsn", "2".to_owned()),
            ("vsn_min", "2".to_owned()),
            ("vsn_max", "3".to_owned()),
        ]
        .map(|(key, value)| (key.to_owned(), value))
        .into();
        let reconnect_timeout = self.reconnect_timeout.map(lictor_types::duration::format);
        tags.extend(reconnect_timeout.map(|reconnect_timeout| (RECONNECT_TIMEOUT_TAG.to_owned(), reconnect_timeout)));
        if self.server {
            tags.insert("port".into(), self.server_port.to_string());
            tags.extend(self.serf_wan_port.map(|port| ("wan_join_port".into(), port.to_string())));
            tags.insert("raft_vsn".into(), "3".into());
            tags.extend(self.read_replica.then(|| (READ_REPLICA_TAG.to_owned(), "1".to_owned())));
            tags.insert("acls".into(), if self.acl_enabled { "1" } else { "0" }.into());
            if self.bootstrap_expect == 1 {
                tags.insert("bootstrap".into(), "1".into());
            } else if self.bootstrap_expect > 1 {
                tags.insert("expect".into(), self.bootstrap_expect.to_string());
            }
        }
        Member {
            name: self.node_name.clone(),
            id: self.node_id.clone(),
            address: self.address.clone(),
            port: self.serf_lan_port,
            tags,
            meta: self.meta.clone(),
            status: MemberStatus::Alive,
            protocols: None,
        }
    }
}

/// Returns the configured node meta plus the version keys.
pub(crate) fn node_meta(config: &Config) -> BTreeMap<String, String> {
    let mut meta = config.node_meta.clone();
    meta.insert("consul-network-segment".into(), String::new());
    meta.insert("consul-version".into(), CONSUL_VERSION.into());
    meta.insert("lictor-version".into(), LICTOR_VERSION.into());
    if config.gossip.wan.is_some_and(|pool| federation::id_in(pool.advertise.ip()).is_some()) {
        meta.insert(federation::SERVER_META.into(), "true".into());
    }
    meta
}

/// Returns the default tagged addresses of a node for which only `address` is known.
pub fn tagged_addresses(address: &str) -> BTreeMap<String, String> {
    let family = if address.contains(':') { "ipv6" } else { "ipv4" };
    ["lan".to_owned(), format!("lan_{family}"), "wan".to_owned(), format!("wan_{family}")]
        .into_iter()
        .map(|purpose| (purpose, address.to_owned()))
        .collect()
}

/// Returns the node id: the configured one, else the persisted one, else a new one, which is then persisted. A new id
/// is random, so that a wiped data directory is a new node, unless the configuration selects the host-derived id.
///
/// # Errors
/// The file cannot be read or written.
pub fn node_id(config: &Config, fs: &dyn Fs, rng: &dyn Rng) -> io::Result<String> {
    if let Some(id) = &config.node_id {
        return Ok(id.clone());
    }
    let Some(directory) = &config.data_dir else { return Ok(rng.uuid()) };
    persisted_node_id_or(directory, fs, || config.host_node_id.clone().unwrap_or_else(|| rng.uuid()))
}

/// Returns the node id persisted in `directory`, generating and persisting a random one if there is none.
///
/// # Errors
/// The file cannot be read or written, or does not hold a UUID.
pub fn kept_node_id(directory: &Path, fs: &dyn Fs, rng: &dyn Rng) -> io::Result<String> {
    persisted_node_id_or(directory, fs, || rng.uuid())
}

/// Writes a server's Raft id where Consul has its node id, from which its guides take the ids for `peers.json`.
///
/// # Errors
/// The file cannot be written.
#[doc(hidden)]
pub fn write_node_id(directory: &Path, fs: &dyn Fs, id: &str) -> io::Result<()> {
    let path = directory.join(NODE_ID_FILE);
    let stored = fs.open(&path, Open::Existing).and_then(|file| fs::read_all(&*file));
    if stored.is_ok_and(|stored| stored == id.as_bytes()) {
        return Ok(());
    }

    fs::write_whole(fs, &path, id.as_bytes())
}

fn persisted_node_id_or(directory: &Path, fs: &dyn Fs, first: impl FnOnce() -> String) -> io::Result<String> {
    fs.create_dir_all(directory)?;
    let path = directory.join(NODE_ID_FILE);

    match fs.open(&path, Open::Existing).and_then(|file| fs::read_all(&*file)) {
        Ok(bytes) => {
            let id = String::from_utf8_lossy(&bytes).trim().to_ascii_lowercase();
            if id.len() == 36 && id.chars().all(|c| c.is_ascii_hexdigit() || c == '-') {
                return Ok(id);
            }
            let reason = format!("{} must hold a UUID, not {id:?}; remove it to become a new node", path.display());
            Err(io::Error::new(io::ErrorKind::InvalidData, reason))
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let id = first();
            fs::write_whole(fs, &path, id.as_bytes())?;
            Ok(id)
        }
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use lictor_config::{Flags, Host, derived_node_id};
    use lictor_runtime::SeededRng;
    use lictor_runtime::fs::MemoryFs;

    use super::*;

    #[test]
    fn host_node_id_is_used_when_configured_and_none_is_persisted() {
        let (fs, rng) = (MemoryFs::new(), SeededRng::new(1));
        let id = |fragment: &str, directory: &str| {
            let fragments = vec![format!("bind_addr = \"127.0.0.1\"\ndata_dir = {directory:?}\n{fragment}")];
            let host = Host { name: "web-1".into(), machine_id: "m".into(), ..Host::default() };
            let config = Config::load(&Flags { fragments, ..Flags::default() }, &host).unwrap();
            node_id(&config, &fs, &rng).unwrap()
        };
        let (random, from_host) = (id("", "/a"), "disable_host_node_id = false");
        let derived = derived_node_id("m", "dc1", &"web-1".parse().unwrap());
        assert_ne!(random, derived);
        assert_eq!((id(from_host, "/a"), id(from_host, "/b")), (random, derived));
    }

    #[test]
    fn node_id_is_generated_once_and_persisted() {
        let (fs, rng) = (MemoryFs::new(), SeededRng::new(1));
        let first = kept_node_id(Path::new("/data"), &fs, &rng).unwrap();
        assert_eq!(kept_node_id(Path::new("/data"), &fs, &rng).unwrap(), first);
        let file = fs.open(Path::new("/data/node-id"), Open::Empty).unwrap();
        file.write_all_at(b"half", 0).unwrap();
        let error = kept_node_id(Path::new("/data"), &fs, &rng).unwrap_err();
        assert!(error.to_string().contains("must hold a UUID"), "{error}");
    }
}
