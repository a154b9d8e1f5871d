//! Classifies each key of the agents' configuration: carried over, without effect on clients, or named. Pure.
//!
//! Lictor reads Consul's keys, so one that it knows is carried over unless a list here has it.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use lictor_config::flat::{Flat, Values};
use lictor_config::{Notice, WITHOUT_EFFECT};
use lictor_operator::shared::Agents;
use serde_json::Value;

use super::plan::Findings;
use super::restrictions;
use super::running::Running;

/// How the keys begin that only make Consul's own cluster work, or whose result is in its snapshot.
const INTERNAL: &str = "acl.enable_token_persistence acl.tokens.agent acl.tokens.initial_management \
    acl.tokens.replication advertise_reconnect_timeout auto_config auto_encrypt auto_reload_config autopilot. bind_addr \
    bootstrap config_entries. connect. data_dir disable_host_node_id disable_keyring_file enable_syslog encrypt gossip_ \
    leave_on_terminate limits.rpc_handshake_timeout limits.rpc_max_conns_per_client log_file log_rotate_ node_id peering. \
    performance.leave_drain_time performance.raft_multiplier pid_file ports.serf_ ports.server raft_ read_replica \
    reconnect_timeout rejoin_after_leave retry_ serf_ server skip_leave_on_interrupt syslog_facility tls.grpc. \
    tls.internal_rpc. unix_sockets.";
/// How the keys begin whose effect the plan reads from the running agent, and compares with a field of the datacenter.
const OF_SPEC: &str = "acl.default_policy acl.enabled acl_datacenter addresses. advertise_addr client_addr datacenter \
    domain node_name ports.dns ports.grpc ports.http primary_datacenter tls.defaults.ca_ tls.defaults.cert_file \
    tls.defaults.key_file tls.defaults.verify_incoming tls.https.ca_ tls.https.cert_file tls.https.key_file \
    tls.https.verify_incoming";
/// The keys that are left out although clients can notice that, each with the reason. It precedes the lists above.
const LEFT_OUT: [(&str, &str); 7] = [
    ("acl.tokens.agent_recovery", "use the management token"),
    ("advertise_addr_", "the nodes get no further addresses"),
    ("default_intention_policy", "spec.acl.defaultIntention applies"),
    ("enable_agent_tls_for_checks", "checks trust the system's CAs, and present no certificate"),
    ("enable_local_script_checks", "Lictor's image has no shell"),
    ("enable_script_checks", "Lictor's image has no shell"),
    ("watches", "their handlers would see the datacenter before its import; run them with 'lictor watch'"),
];
/// Of the keys that Lictor ignores without a warning, those that a client can notice.
const NOTICEABLE: &str =
    "disable_kv_key_validation disable_remote_exec enable_debug partition segment tagged_addresses ui_config.";
/// How the keys begin without which a request could pass that Consul denied, or a service would be lost.
const INDISPENSABLE: &str = "acl checks http_config.allow http_config.block services tls verify";
/// A key or value with one of these words goes into a Secret.
const SECRET_WORDS: [&str; 6] = ["token", "secret", "password", "authorization", "\"header\"", "@"];

/// Where the chart has the agents' certificates. Only their CA and names are carried over.
const CHART_CERTIFICATES: [&str; 2] = ["/consul/tls/server/tls.crt", "/consul/tls/client/tls.crt"];
/// How the keys begin that only DNS reads.
const OF_DNS: &str = "alt_domain dns_config. recursors";

/// One agent's configuration.
pub(super) struct Observed {
    pub pod: Pod,
    pub running: Running,
    pub sources: Flat,
}

/// What Lictor's agents get.
#[derive(Default)]
pub(super) struct Carried {
    pub plain: Values,
    pub secret: Values,
}

/// `group` has all servers, or all node agents.
pub(super) fn classify(group: &[Observed], agents: Agents, findings: &mut Findings) -> Carried {
    let noun = noun(agents);
    for agent in group {
        review(agent, noun, findings);
        findings.obstacles.extend(restrictions::obstacles(agent, agents));
    }

    let mut carried = Carried::default();
    for key in BTreeSet::from_iter(group.iter().flat_map(|agent| agent.sources.values.keys())) {
        if let Some((_, reason)) = LEFT_OUT.iter().find(|(start, _)| key.starts_with(start)) {
            if group.iter().any(|agent| agent.sources.values.get(key).is_some_and(|value| *value != false)) {
                findings.differences.insert(format!("{key} of the {noun} is left out: {reason}"));
            }
            continue;
        }
        let is_of_spec = is_listed(OF_SPEC, key) || (agents == Agents::Servers && key == "ui_config.enabled");
        if is_of_spec || is_listed(INTERNAL, key) {
            continue;
        }

        match common_value(group, agents, key) {
            Some(value) if is_listed("checks services", key) && runs_script(&value) => {
                findings
                    .obstacles
                    .insert(format!("Lictor's agents run no script: replace that in {key} of the {noun}"));
            }
            Some(Value::String(address)) if key.starts_with("telemetry.") && address.starts_with("unix://") => {
                leave_out(key, noun, "Lictor sends metrics only by UDP", findings);
            }
            Some(value) if is_secret(key, &value) => drop(carried.secret.insert(key.clone(), value)),
            Some(value) => drop(carried.plain.insert(key.clone(), value)),
            None => leave_out(key, noun, "it differs between their pods", findings),
        }
    }

    carried
}

/// Lictor's node agents serve no DNS, so a query that reached one of Consul's gets the servers' settings.
pub(super) fn leave_dns_to_servers(of_node_agents: &mut Carried, of_servers: &Carried, findings: &mut Findings) {
    for (key, value) in of_node_agents.plain.extract_if(.., |key, _| is_listed(OF_DNS, key)) {
        if of_servers.plain.get(&key) != Some(&value) {
            leave_out(&key, noun(Agents::NodeAgents), "the servers answer all DNS queries", findings);
        }
    }
}

pub(super) fn noun(agents: Agents) -> &'static str {
    if agents == Agents::Servers { "servers" } else { "node agents" }
}

/// Names what Lictor lacks, and the restrictions that the sources do not show.
fn review(Observed { pod, running, sources }: &Observed, noun: &str, findings: &mut Findings) {
    for key in &sources.unknown {
        leave_out(key, noun, "Lictor does not know it", findings);
    }

    for ignored in sources.ignored.iter().filter(|ignored| !is_listed(INTERNAL, &ignored.key)) {
        let warns = WITHOUT_EFFECT.iter().any(|rule| rule.key == ignored.key && rule.notice == Notice::Warn);
        if warns || is_listed(NOTICEABLE, &ignored.key) {
            findings.differences.insert(format!("{} of the {noun} is left out: {}", ignored.key, ignored.reason));
        }
    }

    if running.requires_client_certificates() {
        leave_out(
            "tls.https.verify_incoming",
            noun,
            "the operator and the kubelet have no client certificate",
            findings,
        );
    }

    let value = |key: &str| sources.values.get(key).unwrap_or(&Value::Null);
    let certificate = value("tls.https.cert_file").as_str().or(value("tls.defaults.cert_file").as_str());
    if running.https.is_open() && certificate.is_some_and(|path| !CHART_CERTIFICATES.contains(&path)) {
        leave_out("tls.https.cert_file", noun, "it is not the certificate of the chart's global.tls", findings);
    }

    let items = |key: &str| value(key).as_array().map_or(&[][..], Vec::as_slice);
    let is_current = (!running.has_acls()
        || running.has_key_list_policy == (*value("acl.enable_key_list_policy") == true))
        && items("http_config.block_endpoints") == running.blocked_endpoints
        && items("http_config.allow_write_http_from").len() == running.writer_networks.len();
    if !is_current {
        let name = pod.name_any();
        findings.obstacles.insert(format!("pod {name} runs with other restrictions than its files have: restart it"));
    }
}

fn leave_out(key: &str, noun: &str, reason: &str, findings: &mut Findings) {
    if is_listed(INDISPENSABLE, key) {
        let fix = "change that in Consul's release";
        findings.obstacles.insert(format!("{key} of the {noun} cannot be carried over, because {reason}: {fix}"));
    } else {
        findings.differences.insert(format!("{key} of the {noun} is left out: {reason}"));
    }
}

/// The value that gives each agent of `group` its own.
fn common_value(group: &[Observed], agents: Agents, key: &str) -> Option<Value> {
    let shared = |value_of: &dyn Fn(&Observed) -> Option<Value>| {
        let first = value_of(group.first()?)?;
        group.iter().all(|agent| value_of(agent).as_ref() == Some(&first)).then_some(first)
    };

    let literal = shared(&|agent| agent.sources.values.get(key).cloned());
    let general = shared(&|agent| with_variables(agent.sources.values.get(key)?, &agent.pod));
    // Only the kubelet substitutes variables, and only in `spec.nodeAgents.extraConfig`.
    general.filter(|value| agents == Agents::NodeAgents && !is_secret(key, value)).or(literal)
}

/// Reverses what the chart has substituted for `pod`.
fn with_variables(value: &Value, pod: &Pod) -> Option<Value> {
    let status = pod.status.as_ref()?;
    let mut json = value.to_string();

    for (own, variable) in
        [(&status.host_ip, "$(HOST_IP)"), (&status.pod_ip, "$(POD_IP)"), (&pod.metadata.name, "$(POD_NAME)")]
    {
        let own = own.as_deref()?;
        for (start, _) in Vec::from_iter(json.clone().rmatch_indices(own)) {
            let end = start + own.len();
            // 10.0.0.1 is no part of 10.0.0.12.
            if !json[..start].ends_with(char::is_alphanumeric) && !json[end..].starts_with(char::is_alphanumeric) {
                json.replace_range(start..end, variable);
            }
        }
    }

    serde_json::from_str(&json).ok()
}

fn runs_script(definitions: &Value) -> bool {
    let is_command = |name: &str| ["args", "scriptargs", "script_args"].contains(&name.to_ascii_lowercase().as_str());

    match definitions {
        Value::Array(items) => items.iter().any(runs_script),
        Value::Object(fields) => {
            fields.iter().any(|(name, value)| (is_command(name) && value.get(0).is_some()) || runs_script(value))
        }
        _ => false,
    }
}

fn is_secret(key: &str, value: &Value) -> bool {
    let content = format!("{key} {value}").to_ascii_lowercase();
    SECRET_WORDS.iter().any(|word| content.contains(word))
}

fn is_listed(starts: &str, key: &str) -> bool {
    starts.split_whitespace().any(|start| key.starts_with(start))
}

#[cfg(test)]
mod tests {
    use lictor_config::flat;
    use serde_json::{from_value, json};

    use super::*;

    /// `N` in `config` stands for the number of the agent.
    fn classified(config: &str, running: &Value) -> (Carried, Findings) {
        let agent = |number: u8| {
            let status = json!({"hostIP": format!("10.0.0.{number}"), "podIP": format!("10.1.0.{number}")});
            Observed {
                pod: from_value(json!({"metadata": {"name": format!("consul-{number}")}, "status": status})).unwrap(),
                running: from_value(running.clone()).unwrap(),
                sources: flat::merge([flat::parse(&config.replace('N', &number.to_string())).unwrap()]),
            }
        };

        let mut findings = Findings::default();
        (classify(&[1, 2].map(agent), Agents::NodeAgents, &mut findings), findings)
    }

    #[test]
    fn key_is_carried_over_internal_or_named() {
        let config = r#"
            acl { enable_key_list_policy = true tokens { default = "hush" agent = "N" } }
            recursors = ["10.0.0.N", "10.0.0.12"]
            retry_join = ["consul-server"]
            log_level = "N"
            enable_debug = true
            invention = 1"#;
        let (carried, findings) = classified(config, &json!({"ACLEnableKeyListPolicy": true}));

        let plain = json!({"acl.enable_key_list_policy": true, "recursors": ["$(HOST_IP)", "10.0.0.12"]});
        assert_eq!(json!([carried.plain, carried.secret]), json!([plain, {"acl.tokens.default": "hush"}]));

        let named = Vec::from_iter(findings.differences.iter().filter_map(|line| line.split(' ').next()));
        assert_eq!(named, ["enable_debug", "invention", "log_level"]);
        assert_eq!(findings.obstacles, BTreeSet::new());
    }

    #[test]
    fn restriction_that_cannot_be_carried_over_is_an_obstacle() {
        for (config, running) in [
            (r#"acl { tokens { default = "hush-N" } }"#, json!({})),
            ("acl { invention = true }", json!({})),
            (r#"service { name = "a" check { args = ["true"] } }"#, json!({})),
            (r#"tls { https { cert_file = "/company/tls.crt" } }"#, json!({"HTTPSAddrs": ["tcp://0.0.0.0:8501"]})),
            (r#"http_config { allow_write_http_from = ["10.0.0.0/8"] }"#, json!({"AllowWriteHTTPFrom": [1]})),
            ("", json!({"HTTPBlockEndpoints": ["/v1/kv"]})),
            ("", json!({"VerifyIncoming": true, "HTTPSAddrs": ["tcp://0.0.0.0:8501"]})),
        ] {
            let obstacles = classified(config, &running).1.obstacles;
            assert!(obstacles.first().is_some_and(|line| !line.contains("hush")), "{config} {running}");
        }
    }

    #[test]
    fn keys_that_node_agents_cannot_apply_are_named() {
        let config =
            r#"alt_domain = "a" dns_config { only_passing = true } telemetry { dogstatsd_addr = "unix:///d" }"#;
        let (mut carried, mut findings) = classified(config, &json!({}));
        let of_servers = Carried { plain: [("alt_domain".into(), "a".into())].into(), ..Carried::default() };
        leave_dns_to_servers(&mut carried, &of_servers, &mut findings);

        let named = Vec::from_iter(findings.differences.iter().filter_map(|line| line.split(' ').next()));
        assert_eq!(named, ["dns_config.only_passing", "telemetry.dogstatsd_addr"]);
        assert_eq!(carried.plain, Values::new());
    }
}
