//! Checks `spec.servers.extraConfig` as a server would, before any server gets it.

use lictor_config::{Config, Flags, Host, hcl};
use lictor_crds::v1alpha1::ConsulDatacenter;
use serde_json::Value;

/// The keys that the operator sets or relies on, with their deprecated names. Each covers the keys below it.
const RESERVED: &str = "\
    server datacenter domain bootstrap bootstrap_expect server_addresses retry_join start_join read_replica \
    non_voting_server node_name node_id data_dir seal_key_file login leave_on_terminate encrypt disable_keyring_file \
    bind_addr client_addr advertise_addr advertise_server_address addresses.http addresses.https addresses.dns \
    ports.http ports.https ports.dns ports.server ports.serf_lan ports.serf_wan ui ui_config.enabled \
    autopilot.cleanup_dead_servers default_intention_policy acl.enabled acl.default_policy acl_default_policy \
    acl.tokens.initial_management acl.tokens.master acl_master_token acl.tokens.dns \
    ca_file ca_path cert_file key_file verify_incoming verify_incoming_https tls.internal_rpc \
    tls.defaults.ca_file tls.defaults.ca_path tls.defaults.cert_file tls.defaults.key_file \
    tls.defaults.verify_incoming tls.https.cert_file tls.https.key_file tls.https.verify_incoming";

/// The same, only for a datacenter that uses `spec.federation`.
const RESERVED_IF_FEDERATED: &str = "\
    primary_datacenter acl_datacenter retry_join_wan start_join_wan retry_interval_wan advertise_addr_wan \
    acl.tokens.replication acl_replication_token federation";

/// The keys with which a user gives the servers an agent token.
const AGENT_TOKEN: &str = "acl.tokens.agent acl_agent_token acl.tokens.default acl_token";

/// Whether the operator supplies the servers' agent token.
pub(in crate::controllers::datacenter) fn needs_agent_token(datacenter: &ConsulDatacenter) -> bool {
    let extra = datacenter.spec.servers.extra_config.as_ref().and_then(|extra| hcl::parse(extra).ok());
    extra.is_none_or(|extra| reserved_key(&extra, "", AGENT_TOKEN).is_none())
}

/// Validates `extra` together with the operator's `settings`. Returns a warning for each key that has no effect.
pub(super) fn check(extra: &str, settings: &Value, is_federated: bool) -> Result<Vec<String>, String> {
    let reserved = format!("{RESERVED} {}", if is_federated { RESERVED_IF_FEDERATED } else { "" });
    if let Some(key) = reserved_key(&hcl::parse(extra)?, "", &reserved) {
        return Err(format!("{key} is set by the operator"));
    }
    let flags = Flags {
        fragments: vec![extra.to_owned(), settings.to_string()],
        data_dir: Some(super::config::DATA_DIRECTORY.to_owned()),
        node: Some("server".to_owned()),
        advertise: Some(if crate::k8s::cluster::current().is_ipv6 { "fd00::1" } else { "10.0.0.1" }.to_owned()),
        ..Flags::default()
    };
    let config = Config::load(&flags, &Host::default())
        .map_err(|problems| problems.to_string().replace("-hcl fragment 1: ", "").replace('\n', "; "))?;
    Ok(config.ignored.iter().map(|key| format!("{} has no effect: {}", key.key, key.reason)).collect())
}

/// HCL turns a repeated block into a list, and keys are case-insensitive.
fn reserved_key(value: &Value, path: &str, reserved: &str) -> Option<String> {
    match value {
        _ if reserved.split_whitespace().any(|key| key == path) => Some(path.to_owned()),
        Value::Array(blocks) => blocks.iter().find_map(|block| reserved_key(block, path, reserved)),
        Value::Object(keys) => keys.iter().find_map(|(key, value)| {
            reserved_key(value, format!("{path}.{}", key.to_ascii_lowercase()).trim_start_matches('.'), reserved)
        }),
        _ => None,
    }
}
