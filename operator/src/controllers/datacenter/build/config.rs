//! The servers' two ConfigMaps: the agent configuration, read at startup, and the login rules, read at every login.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::ConfigMap;
use lictor_crds::v1alpha1::{ConsulDatacenter, Decision, Naming};
use lictor_types::gateway::KIND_MESH_GATEWAY;
use serde_json::{Value, json};

use crate::controllers::datacenter::features;
use crate::controllers::datacenter::keys::Keys;
use crate::k8s::cluster;
use crate::k8s::names::{DNS_PORT, HTTP_PORT, HTTPS_PORT, Names, PEERING_PORT, RPC_PORT, owned_metadata};

/// Mount paths in the server container. They cannot be under `/lictor`, which is the binary.
pub(super) const CONFIG_DIRECTORY: &str = "/etc/lictor/config";
pub(super) const SECRET_CONFIG_DIRECTORY: &str = "/etc/lictor/secret-config";
pub(super) const DNS_CONFIG_DIRECTORY: &str = "/etc/lictor/dns-config";
pub(super) const AGENT_CONFIG_DIRECTORY: &str = "/etc/lictor/agent-config";
pub(super) const WAN_CONFIG_DIRECTORY: &str = "/etc/lictor/wan-config";
pub(super) const USER_CONFIG_DIRECTORY: &str = "/etc/lictor/user-config";
pub(super) const LOGIN_DIRECTORY: &str = "/etc/lictor/login";
pub(super) const TLS_DIRECTORY: &str = "/etc/lictor/tls";
pub(super) const SEAL_DIRECTORY: &str = "/etc/lictor/seal";
pub(super) const DATA_DIRECTORY: &str = "/var/lib/lictor";

const LOGIN_FILE: &str = "kubernetes-login.json";
/// Has the servers hold policy after a restore, until this operator has synced. It is a file of its own, because earlier
/// servers reject an unknown key, and a change of their configuration would restart them.
const HOLD_POLICY_FILE: &str = "hold-policy";
/// Where the kubelet mounts the ServiceAccount's token.
const ACCOUNT_DIRECTORY: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

/// The agent configuration that a server reads at startup.
pub(super) fn server(datacenter: &ConsulDatacenter, servers: i32, may_bootstrap: bool) -> ConfigMap {
    let names = Names::new(datacenter);
    // The count is even only in the middle of a scale-in.
    let replicas = servers | 1;
    let addresses: Vec<_> = (0..replicas).map(|ordinal| format!("{}:{RPC_PORT}", names.pod_host(ordinal))).collect();
    let mut content = settings(datacenter);
    content["bootstrap_expect"] = json!(if may_bootstrap { replicas } else { 0 });
    content["server_addresses"] = json!(addresses);
    let mut config_map = config_map(datacenter, names.server_config(), "server.json", &content);
    if let Some(extra) = &datacenter.spec.servers.extra_config {
        // Files are read in lexical order, so the operator's settings win. The HCL parser also reads JSON.
        config_map.data.get_or_insert_default().insert("extra.hcl".to_owned(), extra.clone());
    }
    config_map
}

/// A digest of everything that a server reads only at startup. It is part of the pod template, so a change starts a
/// rolling update. It omits the list of servers: a member of a cluster learns that from Raft.
pub(super) fn digest(
    datacenter: &ConsulDatacenter,
    keys: &Keys,
    regenerated: &[String],
    secret_config: Option<String>,
) -> String {
    let mut parts = vec![
        settings(datacenter),
        json!(datacenter.spec.servers.extra_config),
        json!(keys.dns_token),
        json!(keys.restarts),
        json!(keys.agent_token),
        json!(regenerated),
    ];
    parts.extend(keys.federation.restart_key());
    parts.extend(secret_config.map(Value::from));
    crate::k8s::digest::digest(&parts.into())
}

/// The configuration that all servers share.
pub(super) fn settings(datacenter: &ConsulDatacenter) -> Value {
    let (spec, any) = (&datacenter.spec, cluster::current().any_address());
    let mut settings = json!({
        "server": true,
        "datacenter": spec.datacenter,
        "bind_addr": any,
        "client_addr": "127.0.0.1",
        "addresses": { "https": any },
        "ports": { "http": HTTP_PORT, "https": HTTPS_PORT, "dns": DNS_PORT, "server": RPC_PORT },
        "tls": { "defaults": {
            "ca_file": format!("{TLS_DIRECTORY}/ca.crt"),
            "cert_file": format!("{TLS_DIRECTORY}/tls.crt"),
            "key_file": format!("{TLS_DIRECTORY}/tls.key"),
        } },
        "seal_key_file": format!("{SEAL_DIRECTORY}/seal.key"),
        "acl": { "enabled": true, "default_policy": spec.acl.default_policy },
        "login": { "kubernetes": { "config_file": format!("{LOGIN_DIRECTORY}/{LOGIN_FILE}") } },
        // Only the leader changes Raft membership, and a restarted pod is the same member.
        "autopilot": { "cleanup_dead_servers": false },
        "leave_on_terminate": false,
    });
    // Without this key, intentions default to the ACL policy.
    if (spec.acl.default_policy, spec.acl.default_intention) != (Decision::Deny, Decision::Deny) {
        settings["default_intention_policy"] = json!(spec.acl.default_intention);
    }
    if let Some(primary) = &spec.federation.primary {
        settings["primary_datacenter"] = json!(primary.datacenter);
    }
    if spec.expose.http {
        settings["addresses"]["http"] = json!(any);
    }
    if spec.expose.ui {
        settings["ui_config"] = json!({ "enabled": true });
    }
    if spec.dns.enabled {
        settings["addresses"]["dns"] = json!(any);
    }
    if spec.gateways.mesh.is_some() {
        settings["addresses"]["grpc_tls"] = json!(any);
        settings["ports"]["grpc_tls"] = json!(PEERING_PORT);
        settings["peering"] = json!({ "through_mesh_gateways": true });
    }
    if spec.gateways.mesh.as_ref().is_some_and(|gateway| gateway.federation) {
        settings["federation"] = json!({ "through_mesh_gateways": true });
    }
    super::wan::close_until_restored(datacenter, &mut settings);
    settings
}

/// The login rules, which map ServiceAccounts to service identities.
pub(super) fn login(datacenter: &ConsulDatacenter) -> ConfigMap {
    let names = Names::new(datacenter);
    let inject = &datacenter.spec.inject;
    let mut bindings: Vec<_> = inject
        .bindings
        .iter()
        .map(|binding| {
            json!({
                "namespace": binding.namespace,
                "service_account": binding.service_account,
                "services": binding.services,
            })
        })
        .collect();
    // The datacenter's own namespace need not be a member.
    let gateways = datacenter.spec.gateways.ingress.iter().chain(&datacenter.spec.gateways.terminating);
    bindings.extend(
        gateways.map(|it| json!({ "namespace": names.namespace, "service_account": it.name, "services": [it.name] })),
    );
    if datacenter.spec.gateways.mesh.is_some() {
        let account = names.mesh_gateway();
        bindings
            .push(json!({ "namespace": names.namespace, "service_account": account, "services": [KIND_MESH_GATEWAY] }));
    }
    let mut content = json!({
        "api_server": cluster::current().api_server,
        "ca_file": format!("{ACCOUNT_DIRECTORY}/ca.crt"),
        "token_file": format!("{ACCOUNT_DIRECTORY}/token"),
        "audience": names.audience(),
        "namespaces": inject.namespaces,
        "bindings": bindings,
    });
    // Servers reject every login while the file has a key that they do not know, so these appear only when they are used.
    if let Some(selector) = datacenter.spec.namespace_selector() {
        content["namespace_selector"] = json!(selector);
    }
    if datacenter.spec.naming() == Naming::Service {
        content["service_naming"] = json!(true);
    }
    for feature in features::required(datacenter) {
        content[feature.key] = json!(true);
    }

    let mut config_map = config_map(datacenter, names.login(), LOGIN_FILE, &content);
    if datacenter.spec.hold_policy_after_restore != Some(false) {
        config_map.data.get_or_insert_default().insert(HOLD_POLICY_FILE.to_owned(), "true\n".to_owned());
    }
    config_map
}

fn config_map(datacenter: &ConsulDatacenter, name: String, file: &str, content: &Value) -> ConfigMap {
    ConfigMap {
        metadata: owned_metadata(datacenter, name),
        data: Some(BTreeMap::from([(file.to_owned(), format!("{content:#}\n"))])),
        ..ConfigMap::default()
    }
}
