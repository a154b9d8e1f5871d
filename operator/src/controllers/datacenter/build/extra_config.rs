//! Checks a user's agent configuration as an agent would, before any agent gets it.

use lictor_config::{Config, Flags, Host, hcl};
use lictor_crds::v1alpha1::{ConsulDatacenter, ConsulDatacenterSpec};
use serde_json::Value;

use super::{config, node_agents, wan};
use crate::controllers::datacenter::fetch::ObservedKeys;
use crate::controllers::datacenter::keys::string;

/// The keys that the operator sets or relies on, with their deprecated names. Each covers the keys below it.
const RESERVED: &str = "\
    server datacenter domain bootstrap bootstrap_expect server_addresses retry_join start_join read_replica \
    non_voting_server node_name node_id data_dir seal_key_file login leave_on_terminate encrypt disable_keyring_file \
    bind_addr client_addr advertise_addr advertise_server_address addresses.http addresses.https addresses.dns \
    ports.http ports.https ports.dns ports.server ports.serf_lan ports.serf_wan \
    autopilot.cleanup_dead_servers default_intention_policy acl.enabled acl.default_policy acl_default_policy \
    acl.tokens.initial_management acl.tokens.master acl_master_token \
    ca_file ca_path cert_file key_file verify_incoming verify_incoming_https tls.internal_rpc \
    tls.defaults.ca_file tls.defaults.ca_path tls.defaults.cert_file tls.defaults.key_file \
    tls.defaults.verify_incoming tls.https.cert_file tls.https.key_file tls.https.verify_incoming";

/// The same, only for servers, and only for node agents.
const RESERVED_OF_SERVERS: &str = "ui ui_config.enabled";
const RESERVED_OF_NODE_AGENTS: &str =
    "login_token_file primary_datacenter acl_datacenter acl.tokens.agent acl_agent_token auto_reload_config";

/// Only the Secret is read after the operator's file that has this key.
const DNS_TOKEN: &str = "acl.tokens.dns";

/// The same, only for a datacenter that uses `spec.federation`.
const RESERVED_IF_FEDERATED: &str = "\
    primary_datacenter acl_datacenter retry_join_wan start_join_wan retry_interval_wan advertise_addr_wan \
    acl.tokens.replication acl_replication_token federation";

/// The keys with which a user gives the servers an agent token.
const AGENT_TOKEN: &str = "acl.tokens.agent acl_agent_token acl.tokens.default acl_token";

/// The agents of a datacenter that share one configuration.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Agents {
    /// `spec.servers`.
    Servers,
    /// `spec.nodeAgents`.
    NodeAgents,
}

impl Agents {
    /// Their key in the Secret of `spec.configSecretName`.
    pub fn secret_key(self) -> &'static str {
        match self {
            Self::Servers => "server.hcl",
            Self::NodeAgents => "agent.hcl",
        }
    }

    /// Their `extraConfig`.
    pub fn extra_config(self, spec: &ConsulDatacenterSpec) -> Option<&str> {
        match self {
            Self::Servers => spec.servers.extra_config.as_deref(),
            Self::NodeAgents => spec.node_agents.as_ref()?.extra_config.as_deref(),
        }
    }

    pub(in crate::controllers::datacenter) fn secret_config(self, observed: &ObservedKeys) -> Option<String> {
        string(&observed.config.as_ref()?.data, self.secret_key())
    }
}

/// Whether the operator supplies the servers' agent token.
pub(in crate::controllers::datacenter) fn needs_agent_token(datacenter: &ConsulDatacenter) -> bool {
    let extra = datacenter.spec.servers.extra_config.as_ref().and_then(|extra| hcl::parse(extra).ok());
    extra.is_none_or(|extra| reserved_key(&extra, "", AGENT_TOKEN).is_none())
}

/// Validates the Secret of `spec.configSecretName`, if the spec names one.
pub(in crate::controllers::datacenter) fn check_secret(
    datacenter: &ConsulDatacenter,
    observed: &ObservedKeys,
    agents: Agents,
) -> Result<(), String> {
    let Some(name) = &datacenter.spec.config_secret_name else { return Ok(()) };
    let key = agents.secret_key();
    let Some(content) = agents.secret_config(observed) else {
        return Err(format!("spec.configSecretName needs a Secret {name} with the key {key}, which may be {{}}"));
    };

    // The cause could quote a secret.
    check_config(datacenter, agents, &content).map(drop).map_err(|_| {
        format!("{key} of Secret {name} is invalid, or sets a key of the operator: check it with 'lictor validate'")
    })
}

/// Validates the `extraConfig` of `agents` and their `secret` configuration, together with the operator's settings.
/// Returns a warning for each key that has no effect.
///
/// # Errors
/// An agent would not start, or a key is the operator's.
#[doc(hidden)]
pub fn check_config(datacenter: &ConsulDatacenter, agents: Agents, secret: &str) -> Result<Vec<String>, String> {
    let mut extra = agents.extra_config(&datacenter.spec).unwrap_or_default().to_owned();
    if extra.is_empty() && secret.is_empty() {
        return Ok(Vec::new());
    }

    let mut reserved = vec![RESERVED];
    let settings = if agents == Agents::Servers {
        reserved.push(RESERVED_OF_SERVERS);
        if datacenter.spec.federation.is_enabled() || wan::has_config(datacenter) {
            reserved.push(RESERVED_IF_FEDERATED);
        }
        config::settings(datacenter)
    } else {
        reserved.push(RESERVED_OF_NODE_AGENTS);
        // The kubelet substitutes these.
        extra = extra.replace("$(HOST_IP)", "10.0.0.2").replace("$(POD_IP)", "10.0.0.1").replace("$(POD_NAME)", "pod");
        node_agents::config(datacenter, "")
    };

    let reserved = reserved.join(" ");
    for (content, reserved) in [(extra.as_str(), &format!("{reserved} {DNS_TOKEN}")), (secret, &reserved)] {
        if let Some(key) = reserved_key(&hcl::parse(content)?, "", reserved) {
            return Err(format!("{key} is set by the operator"));
        }
    }

    let flags = Flags {
        fragments: vec![extra, settings.to_string(), secret.to_owned()],
        data_dir: Some(config::DATA_DIRECTORY.to_owned()),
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
