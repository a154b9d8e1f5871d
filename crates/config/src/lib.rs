//! Agent configuration: merges files, fragments and flags into one validated [`Config`].
//!
//! Key names are Consul's. Lictor adds `server_addresses`, `advertise_server_address`, `seal_key_file`, `login`,
//! `login_token_file`, `limits.dns_max_queries_per_client`, `limits.dns_max_amplification`, `programs`, `insecure`,
//! `initial_tokens`, `enable_wan_relay`, `encrypt = "off"` and the keys of [`Extensions`]. Later sources win: scalars
//! are replaced, lists are appended, maps are merged.
//!
//! Invariants
//! - All errors in all sources are reported together, each with its file and key.
//! - No key is silently ignored: it has an effect, is listed in [`WITHOUT_EFFECT`] with a reason, or is an error.
//! - Defaults depend on `bind_addr`: Consul's apply on loopback, with `-dev` and with `insecure`, secure ones otherwise.

mod addresses;
mod build;
pub mod ca;
pub mod config_entry;
pub mod decode;
mod definitions;
mod dns;
mod environment;
mod error;
mod exec;
mod extensions;
mod flags;
#[doc(hidden)]
pub mod flat;
mod gossip;
pub mod hcl;
mod host;
mod http;
mod ignored_keys;
mod initial_tokens;
mod join;
mod keys;
mod limits;
mod log;
mod merge;
mod merged;
mod node;
mod node_id;
mod pod_query;
pub mod registration;
pub mod reserved;
mod secure_start;
mod security;
mod sockaddr;
mod source;
mod telemetry;
mod template;
mod tls;
mod watch;

#[cfg(test)]
mod fuzz;
#[cfg(test)]
mod reference;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use lictor_identity::SpokenTls;
use lictor_types::ca::CaSettings;
use lictor_types::{Command, Credential, Locality, NodeName};

pub use dns::{Strategy, not_in_dns};
pub use environment::Environment;
pub use error::{ConfigErrors, ConfigProblem};
pub use exec::process::{self, Programs};
pub use extensions::{Extensions, NamespaceLimits};
pub use flags::Flags;
pub use gossip::{GossipConfig, GossipEncryption, GossipKey, PoolConfig};
pub use host::Host;
pub use http::{Cidr, HttpConfig, UiConfig};
pub use ignored_keys::{IgnoredKeyRule, Notice, WITHOUT_EFFECT};
pub use initial_tokens::InitialTokens;
pub use join::gossip_address;
pub use log::{LogConfig, LogFile};
pub use node_id::{derived_node_id, uuid_of};
pub use pod_query::PodQuery;
pub use registration::sidecar::SidecarPorts;
pub use registration::{CheckDefinition, ConnectDefinition, ServiceDefinition};
#[doc(hidden)]
pub use security::JOINED_KEY_FILE;
pub use security::START_COMMAND;
pub use sockaddr::HostAddress;
pub use telemetry::Telemetry;
pub use watch::{HttpHandler, WatchDefinition, WatchTarget};

/// The configuration of one agent, validated.
#[derive(Clone, Debug)]
pub struct Config {
    /// Whether the agent is a server.
    pub server: bool,
    /// Whether this is the single in-memory agent of `-dev`.
    pub dev: bool,
    /// Whether agents trust each other through public keys, as Consul agents without TLS trust anyone.
    pub insecure: bool,
    /// Number of servers needed to bootstrap the cluster; 0 for a server that only joins.
    pub bootstrap_expect: u32,
    /// A server that receives the log and never votes.
    pub read_replica: bool,
    /// The local datacenter.
    pub datacenter: String,
    /// The primary datacenter, if it is not the local one.
    pub primary_datacenter: Option<String>,
    /// The node's name in the catalog.
    pub node_name: NodeName,
    /// The configured node id. If `None`, the id persisted in the data directory is used.
    pub node_id: Option<String>,
    /// The id derived from the machine id, which a new client uses instead of a random one.
    pub host_node_id: Option<String>,
    /// Node meta for the catalog.
    pub node_meta: BTreeMap<String, String>,
    /// The node's region and zone, for the catalog.
    pub locality: Option<Locality>,
    /// The data directory. If `None`, all state is in memory.
    pub data_dir: Option<PathBuf>,
    /// Listen and advertise addresses.
    pub addresses: Addresses,
    /// Listen ports.
    pub ports: Ports,
    /// Ownership and mode of Unix sockets.
    pub unix_sockets: UnixSockets,
    /// Server discovery.
    pub join: Join,
    /// Gossip settings.
    pub gossip: GossipConfig,
    /// Certificates for mTLS on the server port.
    pub rpc_tls: TlsFiles,
    /// The TLS files that health checks use. If `None`, they trust the system CAs and present no certificate.
    pub check_tls: Option<TlsFiles>,
    /// Certificates for HTTPS.
    pub https_tls: TlsFiles,
    /// Certificates for gRPC over TLS.
    pub grpc_tls: TlsFiles,
    /// Access control.
    pub acl: AclConfig,
    /// Whether connections that match no intention are allowed.
    pub default_intention_allow: bool,
    /// DNS.
    pub dns: DnsConfig,
    /// Instances that this agent registers.
    pub services: Vec<ServiceDefinition>,
    /// Checks that this agent runs.
    pub checks: Vec<CheckDefinition>,
    /// Watches that this agent runs.
    pub watches: Vec<WatchDefinition>,
    /// Config entries that a new leader creates if they do not exist.
    pub config_entries: Vec<Command>,
    /// Initial settings of the mesh CA; `None` for the defaults.
    pub mesh_authority: Option<CaSettings>,
    /// The first label of a new mesh's trust domain (`connect.ca_config.cluster_id`); `None` for the cluster's own id.
    pub mesh_cluster_id: Option<String>,
    /// Whether a server serves the service mesh (`connect.enabled`).
    pub mesh_enabled: bool,
    /// Tokens that a new cluster starts with.
    pub initial_tokens: InitialTokens,
    /// Health check settings.
    pub check_settings: CheckSettings,
    /// Logging.
    pub log: LogConfig,
    /// Timing.
    pub performance: Performance,
    /// Limits.
    pub limits: Limits,
    /// HTTP API settings.
    pub http: HttpConfig,
    /// Metrics settings.
    pub telemetry: Telemetry,
    /// Whether the configuration is reloaded when its files change.
    pub auto_reload_config: bool,
    /// Whether SIGTERM triggers a graceful leave.
    pub leave_on_terminate: bool,
    /// Whether SIGINT skips the graceful leave.
    pub skip_leave_on_interrupt: bool,
    /// Initial autopilot settings.
    pub autopilot: Autopilot,
    /// The shortest TTL that a session may have.
    pub session_ttl_min: Duration,
    /// Whether results from remote datacenters use WAN addresses.
    pub translate_wan_addresses: bool,
    /// Whether network coordinates are disabled.
    pub disable_coordinates: bool,
    /// Whether a server relays requests through other datacenters, and for them (`enable_wan_relay`).
    pub wan_relay_enabled: bool,
    /// Raft snapshot and log compaction settings.
    pub raft: RaftLog,
    /// The file to which the process id is written.
    pub pid_file: Option<PathBuf>,
    /// The file with the key that encrypts secrets in the replicated state.
    pub seal_key_file: Option<PathBuf>,
    /// The configuration file for Kubernetes pod login, re-read at every login.
    pub kubernetes_login_file: Option<PathBuf>,
    /// The file with a client's login credential for its first certificate.
    pub login_token_file: Option<PathBuf>,
    /// Warnings to log at every start.
    pub warnings: Vec<String>,
    /// Keys that were accepted but have no effect.
    pub ignored: Vec<IgnoredKey>,
}

/// A key that was accepted but has no effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IgnoredKey {
    /// The source that contains the key.
    pub file: String,
    /// The key's dotted path.
    pub key: String,
    /// Why the key has no effect.
    pub reason: &'static str,
}

/// Listen and advertise addresses.
#[derive(Clone, Debug)]
pub struct Addresses {
    /// The server port and gossip listen here.
    pub bind: IpAddr,
    /// The address advertised to the local datacenter.
    pub advertise: IpAddr,
    /// The address advertised to servers of other datacenters.
    pub advertise_wan: IpAddr,
    /// The node's tagged addresses, as Consul registers them.
    pub tagged: BTreeMap<String, String>,
    /// `host:port` that other servers dial, when it is not `advertise` and the server port.
    pub advertise_server: Option<String>,
    /// Plain HTTP listens here; empty when it is off.
    pub http: Vec<SocketAddr>,
    /// HTTPS listens here; empty when it is off.
    pub https: Vec<SocketAddr>,
    /// DNS listens here; empty when it is off.
    pub dns: Vec<SocketAddr>,
    /// gRPC listens here; empty when it is off.
    pub grpc: Vec<SocketAddr>,
    /// gRPC over TLS listens here; empty when it is off.
    pub grpc_tls: Vec<SocketAddr>,
    /// Additional listeners on Unix sockets.
    pub sockets: Sockets,
}

/// Unix socket paths, by listener.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Sockets {
    /// Plain HTTP.
    pub http: Vec<PathBuf>,
    /// HTTPS.
    pub https: Vec<PathBuf>,
    /// Plaintext gRPC.
    pub grpc: Vec<PathBuf>,
    /// gRPC over TLS.
    pub grpc_tls: Vec<PathBuf>,
}

/// Ownership and mode of Unix sockets. Unset fields keep the operating system's defaults.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct UnixSockets {
    /// The owner's uid.
    pub user: Option<u32>,
    /// The group's gid.
    pub group: Option<u32>,
    /// The permission bits.
    pub mode: Option<u32>,
}

/// The agent's ports. `None` disables a listener.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ports {
    /// Plain HTTP.
    pub http: Option<u16>,
    /// HTTPS.
    pub https: Option<u16>,
    /// DNS.
    pub dns: Option<u16>,
    /// Plaintext gRPC.
    pub grpc: Option<u16>,
    /// gRPC over TLS.
    pub grpc_tls: Option<u16>,
    /// Raft, RPC and login.
    pub server: u16,
    /// LAN gossip.
    pub serf_lan: Option<u16>,
    /// WAN gossip, on servers only.
    pub serf_wan: Option<u16>,
    /// The range assigned to sidecar proxies registered without a port.
    pub sidecars: SidecarPorts,
    /// The inclusive range on which proxies expose checks; `None` if disabled.
    pub exposed: Option<(u16, u16)>,
}

/// How an agent finds the servers.
#[derive(Clone, Debug)]
pub struct Join {
    /// `host:port` of server ports: `server_addresses`, then the hosts of `retry_join` with our own server port.
    pub servers: Vec<String>,
    /// The entries of `retry_join` and `start_join` as they were written.
    pub retry_join: Vec<String>,
    /// Interval between join attempts.
    pub retry_interval: Duration,
    /// Maximum retries before the agent gives up; 0 for unlimited.
    pub retry_max: u32,
}

/// Certificate files of one listener.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsFiles {
    /// The CAs that verify peer certificates: a file (`ca_file`) or a directory (`ca_path`).
    pub ca: Option<PathBuf>,
    /// Our certificate chain.
    pub cert_file: Option<PathBuf>,
    /// The certificate's key.
    pub key_file: Option<PathBuf>,
    /// Whether clients must present a certificate.
    pub verify_incoming: bool,
    /// The allowed TLS versions and cipher suites.
    pub spoken: SpokenTls,
}

/// Access control.
#[derive(Clone, Debug)]
pub struct AclConfig {
    /// Whether ACLs are enforced.
    pub enabled: bool,
    /// Whether requests that match no rule are allowed.
    pub default_allow: bool,
    /// Whether listing keys by prefix requires the `list` permission.
    pub key_list_policy: bool,
    /// How this agent authorizes requests while no server is reachable.
    pub down_policy: DownPolicy,
    /// The management token created at first start.
    pub initial_management: Option<Credential>,
    /// Used where a request carries no token.
    pub default_token: Credential,
    /// Used for the agent's own node. If anonymous, the default token is used.
    pub agent_token: Credential,
    /// Used for DNS. If anonymous, the default token is used.
    pub dns_token: Credential,
    /// Used for services and checks from configuration files. If anonymous, the default token is used.
    pub registration_token: Credential,
    /// Grants access to this agent's own endpoints, even without servers. Disabled if anonymous.
    pub recovery_token: Credential,
    /// Used by servers to replicate from the primary datacenter.
    pub replication_token: Credential,
    /// Tokens that are set through the API survive a restart.
    pub persist_tokens: bool,
}

/// How an agent authorizes access to its local state while no server is reachable (`acl.down_policy`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DownPolicy {
    /// Use the cached decisions.
    #[default]
    LastWord,
    /// Deny everything.
    Deny,
    /// Allow everything.
    Allow,
}

impl DownPolicy {
    /// Returns the value as spelled in Consul's configuration.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::LastWord => "extend-cache",
            Self::Deny => "deny",
            Self::Allow => "allow",
        }
    }
}

/// DNS settings.
#[derive(Clone, Debug)]
pub struct DnsConfig {
    /// The DNS domain, with a trailing dot.
    pub domain: String,
    /// An alternate domain, with a trailing dot.
    pub alt_domain: Option<String>,
    /// Upstream DNS servers for all other domains.
    pub recursors: Vec<SocketAddr>,
    /// The order in which recursors are tried.
    pub recursor_strategy: Strategy,
    /// Timeout per recursor.
    pub recursor_timeout: Duration,
    /// TTL of node records.
    pub node_ttl: Duration,
    /// TTL of service records by service name; a name may end in `*`.
    pub service_ttl: BTreeMap<String, Duration>,
    /// Instances in state warning are left out.
    pub only_passing: bool,
    /// Any server may answer.
    pub allow_stale: bool,
    /// Maximum staleness of a result. An older one is queried again.
    pub max_stale: Duration,
    /// Maximum age of a cached result. Zero disables the cache. In Consul zero means no limit, but Consul pushes
    /// changes to its cache.
    pub cache_max_age: Duration,
    /// Whether name compression is disabled.
    pub disable_compression: bool,
    /// Whether node meta is added to responses as TXT records.
    pub node_meta_txt: bool,
    /// Maximum UDP queries per second per client; 0 for no limit.
    pub max_queries_per_client: u32,
    /// Maximum ratio of UDP response size to query size for clients outside private networks; 0 for no limit.
    pub max_amplification: u32,
    /// Whether truncated responses set the TC flag.
    pub enable_truncate: bool,
    /// Maximum answers in a plain UDP response.
    pub udp_answer_limit: usize,
    /// Maximum address records in any response; 0 for only the transport's limit.
    pub a_record_limit: usize,
    /// The timers of the SOA record.
    pub soa: Soa,
}

impl Default for DnsConfig {
    /// The defaults for unset keys.
    fn default() -> Self {
        Self {
            domain: "consul.".into(),
            alt_domain: None,
            recursors: Vec::new(),
            recursor_strategy: Strategy::Sequential,
            recursor_timeout: Duration::from_secs(2),
            node_ttl: Duration::ZERO,
            service_ttl: BTreeMap::new(),
            only_passing: false,
            allow_stale: true,
            max_stale: Duration::from_secs(87_600 * 3600),
            cache_max_age: Duration::ZERO,
            disable_compression: false,
            node_meta_txt: true,
            max_queries_per_client: 10_000,
            max_amplification: 10,
            enable_truncate: false,
            udp_answer_limit: 3,
            a_record_limit: 0,
            soa: Soa { refresh: 3600, retry: 600, expire: 86400, min_ttl: 0 },
        }
    }
}

/// The timers of the SOA record, in seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Soa {
    /// Refresh.
    pub refresh: u32,
    /// Retry.
    pub retry: u32,
    /// Expire.
    pub expire: u32,
    /// Minimum TTL, which applies to negative responses.
    pub min_ttl: u32,
}

/// Health check settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CheckSettings {
    /// Maximum delay before a check's new output is synced to the servers when its status is unchanged.
    pub update_interval: Duration,
    /// Maximum stored check output, in bytes.
    pub output_max_size: usize,
    /// Whether check output is discarded.
    pub discard_output: bool,
    /// Interval between scans for instances that have been critical for too long.
    pub reap_interval: Duration,
    /// Whether checks in configuration files may run scripts.
    pub scripts_of_files: bool,
    /// Whether checks registered through the API may run scripts. Implies `scripts_of_files`.
    pub scripts_of_api: bool,
    /// The user and privileges of check scripts and watch handlers.
    pub programs: Programs,
}

impl Default for CheckSettings {
    /// The defaults for unset keys.
    fn default() -> Self {
        Self {
            update_interval: Duration::from_secs(300),
            output_max_size: 4096,
            discard_output: false,
            reap_interval: Duration::from_secs(30),
            scripts_of_files: false,
            scripts_of_api: false,
            programs: Programs::default(),
        }
    }
}

/// Timing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Performance {
    /// Scales raft's timers.
    pub raft_multiplier: u32,
    /// How long a request waits for a leader or a server before it fails.
    pub rpc_hold_timeout: Duration,
    /// How long a leaving agent keeps serving requests.
    pub leave_drain_time: Duration,
}

/// Initial autopilot settings. After bootstrap they are changed through the API.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Autopilot {
    /// Whether failed servers are removed from Raft.
    pub cleanup_dead_servers: bool,
    /// Maximum time without leader contact before a server is unhealthy.
    pub last_contact_threshold: Duration,
    /// Maximum log entries by which a server may lag before it is unhealthy.
    pub max_trailing_logs: u64,
    /// Minimum voters that must remain when failed servers are removed.
    pub min_quorum: u64,
    /// How long a new server must be healthy before it votes.
    pub server_stabilization_time: Duration,
    /// The key of node meta that names a server's redundancy zone.
    pub redundancy_zone_tag: Option<String>,
}

/// Raft snapshot and log compaction settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaftLog {
    /// Entries between two snapshots.
    pub snapshot_threshold: u32,
    /// Entries retained after a snapshot for lagging followers.
    pub trailing_logs: u32,
    /// Interval between checks for a due snapshot; `None` snapshots as soon as one is due.
    pub snapshot_interval: Option<Duration>,
}

impl Default for RaftLog {
    fn default() -> Self {
        Self { snapshot_threshold: 16_384, trailing_logs: 10_000, snapshot_interval: None }
    }
}

/// Limits.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Limits {
    /// Open HTTP connections of one client address; 0 for no limit.
    pub http_max_conns_per_client: usize,
    /// Maximum size of a KV value, in bytes.
    pub kv_max_value_size: usize,
    /// Maximum size of a transaction, in bytes.
    pub txn_max_req_len: usize,
    /// TLS handshake timeout on the HTTPS listener.
    pub https_handshake_timeout: Duration,
    /// TLS handshake timeout on the server port.
    pub rpc_handshake_timeout: Duration,
    /// Open connections of one address to the server port; 0 for no limit.
    pub rpc_max_conns_per_client: usize,
    /// Timeout of a non-blocking RPC; `None` derives it from the hold timeout.
    pub rpc_client_timeout: Option<Duration>,
    /// Maximum RPCs per second from a client agent; `None` for no limit.
    pub rpc_rate: Option<f64>,
    /// Burst size of the RPC rate limit.
    pub rpc_max_burst: u32,
    /// Default wait time of a blocking query.
    pub default_query_time: Duration,
    /// Maximum wait time of a blocking query.
    pub max_query_time: Duration,
    /// Maximum staleness of catalog and health reads that specify no consistency mode. Zero sends them to the leader.
    pub discovery_max_stale: Duration,
    /// Server-side rate limits.
    pub requests: RequestLimits,
}

/// Server-side rate limits for reads and writes (`limits.request_limits`).
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct RequestLimits {
    /// What happens to excess requests.
    pub mode: LimitMode,
    /// Reads per second; `None` for no limit.
    pub read_rate: Option<f64>,
    /// Writes per second; `None` for no limit.
    pub write_rate: Option<f64>,
}

/// What happens to requests over a rate limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LimitMode {
    /// There is no limit.
    #[default]
    Disabled,
    /// Excess requests are served, counted and logged.
    Permissive,
    /// Excess requests are rejected.
    Enforcing,
}

impl Config {
    /// Returns the primary datacenter, which defaults to the local one.
    pub fn primary(&self) -> &str {
        self.primary_datacenter.as_deref().unwrap_or(&self.datacenter)
    }

    /// Reads every source that `flags` names, merges them in order, and validates the result.
    ///
    /// # Errors
    /// All errors found in any source.
    pub fn load(flags: &Flags, host: &Host) -> Result<Self, ConfigErrors> {
        Self::load_extended(flags, host).map(|(config, _)| config)
    }

    /// Like [`Config::load`], and also returns the settings that `Config` has no field for.
    ///
    /// # Errors
    /// All errors found in any source.
    pub fn load_extended(flags: &Flags, host: &Host) -> Result<(Self, Extensions), ConfigErrors> {
        let mut problems = Vec::new();
        let mut warnings = Vec::new();
        let sources = source::read_all(flags, &mut warnings, &mut problems);
        let all_read = problems.is_empty();
        let mut merged = serde_json::Map::new();
        let mut ignored = Vec::new();
        for mut source in sources {
            merge::rename(&mut source, &mut warnings);
            merge::check(&mut source, &mut warnings, &mut ignored, &mut problems);
            merge::merge(&mut merged, source.root);
        }
        // Skip validation, because an unreadable source could supply or override any key.
        if !all_read {
            return Err(ConfigErrors(problems));
        }
        let built = build::build(&merged, flags.dev, host, &mut warnings, &mut problems);
        let keys = merged::Keys { root: &merged, warnings: &mut warnings, problems: &mut problems };
        let extensions = extensions::extensions(&keys);
        match built {
            Some(config) if problems.is_empty() => Ok((Self { warnings, ignored, ..config }, extensions)),
            _ => Err(ConfigErrors(problems)),
        }
    }

    /// Whether the agent runs on loopback, with `-dev` or with `insecure`. Consul's defaults then apply, and missing
    /// certificates and keys are generated.
    pub fn is_trial(&self) -> bool {
        self.dev || self.insecure || self.addresses.bind.is_loopback()
    }
}
