//! `DebugConfig` of `/v1/agent/self`: the subset of Consul's keys that clients and dashboards read.

use std::net::SocketAddr;
use std::path::PathBuf;

use lictor_agent_core::agent::{Agent, CONSUL_VERSION};
use lictor_config::{Config, TlsFiles};
use lictor_types::duration;
use serde_json::{Value, json};

/// The active configuration.
pub(crate) fn of(agent: &Agent) -> Value {
    let identity = &agent.identity;
    let config = agent.config.load();
    [
        ("ACLsEnabled", json!(identity.acl_enabled)),
        ("ACLDefaultPolicy", json!(if identity.default_allow { "allow" } else { "deny" })),
        ("AdvertiseAddrLAN", json!(identity.address)),
        ("AdvertiseAddrWAN", json!(config.addresses.advertise_wan.to_string())),
        ("BindAddr", json!(config.addresses.bind.to_string())),
        ("Bootstrap", json!(identity.bootstrap_expect == 1)),
        ("BootstrapExpect", json!(identity.bootstrap_expect)),
        ("CheckOutputMaxSize", json!(config.check_settings.output_max_size)),
        ("CheckUpdateInterval", json!(duration::format(config.check_settings.update_interval))),
        ("ConnectEnabled", json!(config.mesh_enabled)),
        ("DefaultIntentionPolicy", json!(if config.default_intention_allow { "allow" } else { "deny" })),
        ("DNSAddrs", json!(endpoints(&config.addresses.dns, &["tcp", "udp"]))),
        ("DNSDomain", json!(identity.domain)),
        ("DNSPort", json!(port(identity.dns_port))),
        ("DNSAllowStale", json!(config.dns.allow_stale)),
        ("DNSOnlyPassing", json!(config.dns.only_passing)),
        ("DNSRecursors", json!(config.dns.recursors.iter().map(ToString::to_string).collect::<Vec<_>>())),
        ("DataDir", json!(config.data_dir.as_ref().map(|it| it.display().to_string()).unwrap_or_default())),
        ("Datacenter", json!(identity.datacenter)),
        ("DevMode", json!(identity.dev)),
        ("EnableLocalScriptChecks", json!(config.check_settings.scripts_of_files)),
        ("EnableRemoteScriptChecks", json!(config.check_settings.scripts_of_api)),
        ("ExposeMaxPort", json!(config.ports.exposed.map_or(0, |(_, last)| last))),
        ("ExposeMinPort", json!(config.ports.exposed.map_or(0, |(first, _)| first))),
        ("HTTPAddrs", json!(with_sockets(&config.addresses.http, &config.addresses.sockets.http))),
        ("HTTPSAddrs", json!(with_sockets(&config.addresses.https, &config.addresses.sockets.https))),
        ("HTTPPort", json!(port(identity.http_port))),
        ("HTTPSPort", json!(port(identity.https_port))),
        ("GRPCPort", json!(port(config.ports.grpc))),
        ("GRPCTLSPort", json!(port(config.ports.grpc_tls))),
        ("KVMaxValueSize", json!(config.limits.kv_max_value_size)),
        ("LeaveOnTerm", json!(config.leave_on_terminate)),
        ("Logging", json!({ "LogJSON": config.log.json, "LogLevel": config.log.level })),
        ("NodeID", json!(identity.node_id)),
        ("NodeName", json!(identity.node_name)),
        ("PrimaryDatacenter", json!(config.primary())),
        ("RaftProtocol", json!(3)),
        ("RaftSnapshotInterval", json!(duration::format(config.raft.snapshot_interval.unwrap_or_default()))),
        ("RaftSnapshotThreshold", json!(config.raft.snapshot_threshold)),
        ("RaftTrailingLogs", json!(config.raft.trailing_logs)),
        ("RetryJoinLAN", json!(config.join.retry_join)),
        ("SerfPortLAN", json!(identity.serf_lan_port)),
        ("ServerMode", json!(identity.server)),
        ("ServerPort", json!(identity.server_port)),
        ("SkipLeaveOnInt", json!(config.skip_leave_on_interrupt)),
        ("TaggedAddresses", json!(identity.tagged_addresses)),
        ("Version", json!(CONSUL_VERSION)),
    ]
    .into_iter()
    .chain(network(&config))
    .chain(behavior(&config))
    .map(|(key, value)| (key.to_owned(), value))
    .collect()
}

/// Addresses, gossip and TLS. Programs that start a proxy or join a cluster read these.
fn network(config: &Config) -> Vec<(&'static str, Value)> {
    let (addresses, gossip) = (&config.addresses, &config.gossip);
    let tcp = |address: SocketAddr| format!("tcp://{address}");
    let mut clients: Vec<String> = addresses.http.iter().chain(&addresses.dns).map(|it| it.ip().to_string()).collect();
    clients.sort();
    clients.dedup();
    let tls = |files: &TlsFiles, verifies: bool| {
        let path = |path: &Option<PathBuf>| path.as_ref().map(|it| it.display().to_string()).unwrap_or_default();
        json!({ "CAFile": path(&files.ca), "CertFile": path(&files.cert_file), "VerifyIncoming": verifies })
    };
    let tls = json!({
        "GRPC": tls(&config.grpc_tls, config.grpc_tls.verify_incoming),
        "HTTPS": tls(&config.https_tls, config.https_tls.verify_incoming),
        "InternalRPC": tls(&config.rpc_tls, !config.insecure),
    });
    vec![
        ("ClientAddrs", json!(clients)),
        ("ConnectSidecarMaxPort", json!(config.ports.sidecars.map_or(0, |(_, last)| last))),
        ("ConnectSidecarMinPort", json!(config.ports.sidecars.map_or(0, |(first, _)| first))),
        ("GRPCAddrs", json!(with_sockets(&addresses.grpc, &addresses.sockets.grpc))),
        ("GRPCTLSAddrs", json!(with_sockets(&addresses.grpc_tls, &addresses.sockets.grpc_tls))),
        ("RPCAdvertiseAddr", json!(tcp(SocketAddr::new(addresses.advertise, config.ports.server)))),
        ("RPCBindAddr", json!(tcp(SocketAddr::new(addresses.bind, config.ports.server)))),
        ("RetryJoinWAN", json!(gossip.retry_join_wan)),
        ("SerfAdvertiseAddrLAN", json!(gossip.lan.map(|pool| tcp(pool.advertise)))),
        ("SerfAdvertiseAddrWAN", json!(gossip.wan.map(|pool| tcp(pool.advertise)))),
        ("SerfBindAddrLAN", json!(gossip.lan.map(|pool| tcp(pool.bind)))),
        ("SerfBindAddrWAN", json!(gossip.wan.map(|pool| tcp(pool.bind)))),
        ("SerfPortWAN", json!(port(config.ports.serf_wan))),
        ("TLS", tls),
        ("TranslateWANAddrs", json!(config.translate_wan_addresses)),
    ]
}

/// Policies, limits and timers.
fn behavior(config: &Config) -> Vec<(&'static str, Value)> {
    let policy = |allows: bool| if allows { "allow" } else { "deny" };
    let resolver = json!({
        "ACLDefaultPolicy": policy(config.acl.default_allow),
        "ACLDownPolicy": config.acl.down_policy.as_str(),
        "ACLsEnabled": config.acl.enabled,
        "Datacenter": config.datacenter,
        "NodeName": config.node_name,
    });
    let telemetry = json!({
        "DisableHostname": config.telemetry.disable_hostname,
        "MetricsPrefix": config.telemetry.metrics_prefix,
        // No series expires. Monitors take `0s` for a disabled endpoint, so this is Go's longest duration.
        "PrometheusOpts": { "Expiration": "2562047h47m16s", "Name": config.telemetry.metrics_prefix },
    });
    vec![
        ("ACLEnableKeyListPolicy", json!(config.acl.key_list_policy)),
        ("ACLResolverSettings", resolver),
        ("DNSAltDomain", json!(config.dns.alt_domain.as_deref().unwrap_or_default())),
        ("DNSEnableTruncate", json!(config.dns.enable_truncate)),
        ("DNSNodeTTL", json!(duration::format(config.dns.node_ttl))),
        ("DefaultQueryTime", json!(duration::format(config.limits.default_query_time))),
        ("DisableCoordinates", json!(config.disable_coordinates)),
        ("HTTPMaxConnsPerClient", json!(config.limits.http_max_conns_per_client)),
        ("MaxQueryTime", json!(duration::format(config.limits.max_query_time))),
        ("NodeMeta", json!(config.node_meta)),
        ("ReadReplica", json!(config.read_replica)),
        ("SessionTTLMin", json!(duration::format(config.session_ttl_min))),
        ("Telemetry", telemetry),
        ("TxnMaxReqLen", json!(config.limits.txn_max_req_len)),
        ("UIConfig", json!({ "Enabled": config.http.ui.is_some() })),
    ]
}

/// Formats listeners as `network://address`, once per network, as Consul does.
fn endpoints(listeners: &[SocketAddr], networks: &[&str]) -> Vec<String> {
    let mut shown = Vec::new();
    for listener in listeners {
        shown.extend(networks.iter().map(|network| format!("{network}://{listener}")));
    }
    shown
}

/// Formats TCP listeners and Unix sockets.
fn with_sockets(listeners: &[SocketAddr], sockets: &[PathBuf]) -> Vec<String> {
    let mut all = endpoints(listeners, &["tcp"]);
    all.extend(sockets.iter().map(|path| format!("unix://{}", path.display())));
    all
}

/// Consul shows a port that is off as -1.
pub(crate) fn port(port: Option<u16>) -> i32 {
    port.map_or(-1, i32::from)
}
