//! Builds a validated configuration from merged, type-checked keys.

use std::time::Duration;

use lictor_identity::TrustDomain;
use lictor_types::ca::CaSettings;
use lictor_types::session::{TTL_MAX, TTL_MIN};
use serde_json::{Map, Value};

use crate::addresses::{addresses, ports, rendered_texts, unix_sockets};
use crate::definitions::{check_settings, config_entries, definitions, standalone_check, watches};
use crate::dns::dns;
use crate::gossip::gossip;
use crate::initial_tokens::initial_tokens;
use crate::limits::{http_config, limits, performance};
use crate::log::log;
use crate::merged::Keys;
use crate::node::{
    OLD_ACL_DATACENTER, bootstrap_expect, data_dir, datacenter, host_node_id, locality, node_id, node_meta, node_name,
    primary_datacenter, read_replica,
};
use crate::security::safety;
use crate::telemetry::telemetry;
use crate::tls::tls;
use crate::{AclConfig, Autopilot, Config, ConfigProblem, DownPolicy, Host, Join, RaftLog, ServiceDefinition, join};

/// Minimum Raft entries between snapshots, each of which writes the entire state.
const SNAPSHOT_ENTRIES_MIN: u32 = 16;
/// Minimum interval between checks for a due snapshot, as in Consul.
const SNAPSHOT_INTERVAL_MIN: Duration = Duration::from_millis(5);
/// Maximum interval; the log grows in the meantime.
const SNAPSHOT_INTERVAL_MAX: Duration = Duration::from_secs(24 * 3600);
/// Lower bound for `session_ttl_min`.
const SESSION_TTL_LEAST: Duration = Duration::from_secs(1);

/// Builds the configuration, collecting errors and warnings. Returns `None` only if there is an error.
pub(crate) fn build(
    root: &Map<String, Value>,
    dev: bool,
    host: &Host,
    warnings: &mut Vec<String>,
    problems: &mut Vec<ConfigProblem>,
) -> Option<Config> {
    let mut keys = Keys { root, warnings, problems };
    let server = keys.flag("server").unwrap_or(dev);
    let ports = ports(&mut keys, server, dev);
    let addresses = addresses(&mut keys, dev, &ports, host);
    let insecure = keys.flag("insecure").unwrap_or(false);
    let is_trial = dev || insecure || addresses.as_ref().is_none_or(|addresses| addresses.bind.is_loopback());
    let acl = acl(&mut keys, is_trial);
    let default_intention_allow = keys.policy("default_intention_policy").unwrap_or(acl.default_allow);
    let rpc_tls = tls(&mut keys, "internal_rpc");
    let datacenter = datacenter(&mut keys);
    let primary_datacenter = primary_datacenter(&mut keys, &datacenter);
    if server && acl.enabled && primary_datacenter.is_some() && acl.replication_token.is_anonymous() {
        keys.warnings.push(
            "acl.tokens.replication is not set: replication from the primary datacenter will not start until it \
             is"
            .into(),
        );
    }
    let node_name = node_name(&mut keys, host);
    let node_id = node_id(&mut keys);
    let host_node_id = host_node_id(&mut keys, server, &datacenter, node_name.as_ref(), host);
    let mesh_authority = mesh_authority(&mut keys, primary_datacenter.as_deref());
    let mut config = Config {
        server,
        dev,
        insecure,
        bootstrap_expect: bootstrap_expect(&mut keys, server, dev),
        read_replica: read_replica(&mut keys, server),
        datacenter,
        primary_datacenter,
        node_name: node_name?,
        node_id,
        host_node_id,
        node_meta: node_meta(&mut keys),
        locality: locality(&mut keys),
        data_dir: data_dir(&mut keys, dev),
        ports,
        unix_sockets: unix_sockets(&mut keys),
        join: join_config(&mut keys, ports.server, host),
        gossip: gossip(&mut keys, server, addresses.as_ref()?, &ports, host),
        addresses: addresses?,
        check_tls: keys.flag("enable_agent_tls_for_checks").unwrap_or(false).then(|| rpc_tls.clone()),
        rpc_tls,
        https_tls: tls(&mut keys, "https"),
        grpc_tls: tls(&mut keys, "grpc"),
        acl,
        default_intention_allow,
        dns: dns(&mut keys, host),
        services: definitions(&mut keys, "services", ServiceDefinition::from_json),
        checks: definitions(&mut keys, "checks", standalone_check),
        watches: watches(&mut keys),
        config_entries: config_entries(&mut keys),
        mesh_authority,
        mesh_cluster_id: mesh_cluster_id(&mut keys),
        mesh_enabled: keys.flag("connect.enabled").unwrap_or(true),
        initial_tokens: initial_tokens(&mut keys),
        check_settings: check_settings(&mut keys),
        log: log(&mut keys, dev),
        performance: performance(&mut keys),
        limits: limits(&mut keys),
        http: http_config(&mut keys, dev),
        telemetry: telemetry(&mut keys),
        auto_reload_config: keys.flag("auto_reload_config").unwrap_or(false),
        leave_on_terminate: keys.flag("leave_on_terminate").unwrap_or(!server),
        skip_leave_on_interrupt: keys.flag("skip_leave_on_interrupt").unwrap_or(server),
        autopilot: autopilot(&keys),
        session_ttl_min: session_ttl_min(&mut keys),
        translate_wan_addresses: keys.flag("translate_wan_addrs").unwrap_or(false),
        disable_coordinates: keys.flag("disable_coordinates").unwrap_or(false),
        wan_relay_enabled: keys.flag("enable_wan_relay").unwrap_or(true),
        raft: raft(&mut keys),
        pid_file: keys.path("pid_file"),
        seal_key_file: keys.path("seal_key_file"),
        kubernetes_login_file: keys.path("login.kubernetes.config_file"),
        login_token_file: keys.path("login_token_file"),
        warnings: Vec::new(),
        ignored: Vec::new(),
    };
    crate::gossip::advertise_gateways(&mut keys, &mut config);
    safety(&mut keys, &mut config);
    Some(config)
}

/// Clients could not renew a TTL below one second in time.
fn session_ttl_min(keys: &mut Keys<'_>) -> Duration {
    let least = keys.duration("session_ttl_min").filter(|least| !least.is_zero()).unwrap_or(TTL_MIN);
    if !(SESSION_TTL_LEAST..=TTL_MAX).contains(&least) {
        let [shown, from, to] = [least, SESSION_TTL_LEAST, TTL_MAX].map(lictor_types::duration::format);
        keys.invalid(format!("session_ttl_min {shown} must be between {from} and {to}"));
    }
    least
}

fn raft(keys: &mut Keys<'_>) -> RaftLog {
    let usual = RaftLog::default();
    let snapshot_threshold = keys
        .count_unless_negative("raft_snapshot_threshold")
        .filter(|entries| *entries > 0)
        .unwrap_or(usual.snapshot_threshold);
    if snapshot_threshold < SNAPSHOT_ENTRIES_MIN {
        keys.invalid(format!("raft_snapshot_threshold must be at least {SNAPSHOT_ENTRIES_MIN} entries"));
    }
    let snapshot_interval = keys.duration("raft_snapshot_interval").filter(|interval| !interval.is_zero());
    if let Some(interval) =
        snapshot_interval.filter(|interval| !(SNAPSHOT_INTERVAL_MIN..=SNAPSHOT_INTERVAL_MAX).contains(interval))
    {
        let [shown, from, to] =
            [interval, SNAPSHOT_INTERVAL_MIN, SNAPSHOT_INTERVAL_MAX].map(lictor_types::duration::format);
        keys.invalid(format!("raft_snapshot_interval {shown} must be between {from} and {to}"));
    }
    let trailing_logs = keys.count_unless_negative("raft_trailing_logs").unwrap_or(usual.trailing_logs);
    RaftLog { snapshot_threshold, trailing_logs, snapshot_interval }
}

/// The settings with which the first leader initializes the mesh CA. A secondary datacenter uses the primary's root.
fn mesh_authority(keys: &mut Keys<'_>, primary: Option<&str>) -> Option<CaSettings> {
    let written = keys.get("connect.ca_config").cloned();
    if let Some(provider) = keys.text("connect.ca_provider").filter(|provider| provider != "consul") {
        // Released servers start with any such configuration, so it is no error.
        let cause = match crate::extensions::issuer(keys)? {
            _ if primary.is_some() => "the primary datacenter signs this one's CA".to_owned(),
            Ok(_) => return None,
            Err(error) => error.text,
        };
        keys.warnings.push(format!("connect.ca_provider = {provider:?} has no effect, nor has its ca_config: {cause}"));
        return None;
    }
    let settings = crate::ca::from_file(written?, keys.warnings)
        .inspect_err(|problem| keys.invalid(format!("connect.ca_config: {problem}")))
        .ok()?;
    let Some((primary, _)) = primary.zip(settings.root.as_ref()) else { return Some(settings) };
    keys.warnings.push(format!(
        "root_cert and private_key of connect.ca_config have no effect here: the mesh uses the root CA of the \
         primary datacenter {primary}"
    ));
    Some(CaSettings { root: None, ..settings })
}

fn mesh_cluster_id(keys: &mut Keys<'_>) -> Option<String> {
    let is_it = |key: &str| key.replace('_', "").eq_ignore_ascii_case("clusterid");
    let (_, id) = keys.get("connect.ca_config")?.as_object()?.iter().find(|(key, _)| is_it(key))?;
    let id = id.as_str().filter(|id| !id.is_empty())?.to_ascii_lowercase();
    if let Err(error) = format!("{id}.consul").parse::<TrustDomain>() {
        keys.invalid(format!("connect.ca_config.cluster_id {id:?} must be a UUID: {error}"));
    }
    Some(id)
}

/// Reads the autopilot settings, with Consul's defaults.
fn autopilot(keys: &Keys<'_>) -> Autopilot {
    Autopilot {
        cleanup_dead_servers: keys.flag("autopilot.cleanup_dead_servers").unwrap_or(true),
        last_contact_threshold: keys.duration("autopilot.last_contact_threshold").unwrap_or(Duration::from_millis(200)),
        max_trailing_logs: keys.count("autopilot.max_trailing_logs").unwrap_or(250).into(),
        min_quorum: keys.count("autopilot.min_quorum").unwrap_or(0).into(),
        server_stabilization_time: keys
            .duration("autopilot.server_stabilization_time")
            .unwrap_or(Duration::from_secs(10)),
        redundancy_zone_tag: keys.text("autopilot.redundancy_zone_tag").filter(|tag| !tag.is_empty()),
    }
}

fn acl(keys: &mut Keys<'_>, is_trial: bool) -> AclConfig {
    // The legacy `acl_datacenter` key implies that ACLs are enabled.
    let enabled = keys.flag("acl.enabled").unwrap_or(!is_trial || keys.text(OLD_ACL_DATACENTER).is_some());
    // With ACLs disabled everything is allowed, so users of this field need not also check `enabled`.
    let default_allow = keys.policy("acl.default_policy").unwrap_or(is_trial) || !enabled;
    AclConfig {
        enabled,
        default_allow,
        key_list_policy: keys.flag("acl.enable_key_list_policy").unwrap_or(false),
        down_policy: down_policy(keys),
        initial_management: keys.credential("acl.tokens.initial_management"),
        agent_token: keys.credential("acl.tokens.agent").unwrap_or_default(),
        dns_token: keys.credential("acl.tokens.dns").unwrap_or_default(),
        persist_tokens: keys.flag("acl.enable_token_persistence").unwrap_or(false),
        recovery_token: keys.credential("acl.tokens.agent_recovery").unwrap_or_default(),
        registration_token: keys.credential("acl.tokens.config_file_service_registration").unwrap_or_default(),
        replication_token: keys.credential("acl.tokens.replication").unwrap_or_default(),
        default_token: keys.credential("acl.tokens.default").unwrap_or_default(),
    }
}

fn down_policy(keys: &mut Keys<'_>) -> DownPolicy {
    match keys.text("acl.down_policy").as_deref() {
        None | Some("" | "extend-cache" | "async-cache") => DownPolicy::LastWord,
        Some("deny") => DownPolicy::Deny,
        Some("allow") => DownPolicy::Allow,
        Some(other) => {
            keys.invalid(format!(
                "acl.down_policy {other:?} must be \"allow\", \"deny\", \"extend-cache\" or \"async-cache\""
            ));
            DownPolicy::Deny
        }
    }
}

fn join_config(keys: &mut Keys<'_>, server_port: u16, host: &Host) -> Join {
    let mut servers = keys.texts("server_addresses");
    for address in &servers {
        if let Err(problem) = join::check_server_address("server_addresses", address) {
            keys.problems.push(ConfigProblem::Invalid(problem));
        }
    }
    let retry_join = rendered_texts(keys, "retry_join", host);
    let retry_join = join::without_unsupported(keys, "retry_join", retry_join, !servers.is_empty());
    for entry in &retry_join {
        match join::server_address(entry, server_port) {
            Ok(address) if servers.contains(&address) => {}
            Ok(address) => servers.push(address),
            Err(problem) => keys.invalid(problem),
        }
    }
    Join {
        servers,
        retry_join,
        retry_interval: keys.duration("retry_interval").unwrap_or(Duration::from_secs(30)),
        retry_max: keys.limit("retry_max").unwrap_or(0),
    }
}
