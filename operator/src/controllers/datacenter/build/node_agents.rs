//! The DaemonSet of the node agents, and their configuration.

use k8s_openapi::api::apps::v1::DaemonSet;
use lictor_crds::v1alpha1::{ConsulDatacenter, NodeAgents};
use serde_json::{Value, json};

use super::config::{CONFIG_DIRECTORY, DATA_DIRECTORY, USER_CONFIG_DIRECTORY};
use super::extra_config::Agents;
use super::{NO_INJECTION, Object};
use crate::k8s::container::{BINARY, USER_ID, confined, field, key_exchange_variable};
use crate::k8s::digest::digest;
use crate::k8s::json::typed;
use crate::k8s::names::{HTTP_PORT, HTTPS_PORT, Names, owned_metadata};
use crate::k8s::{cluster, pod_template};

/// Keys of the agents' Secret.
pub(in crate::controllers::datacenter) const CONFIG: &str = "agent.json";
pub(in crate::controllers::datacenter) const JOIN_TOKEN: &str = "join-token";
const CONFIG_DIGEST: &str = "lictor.dev/config-digest";
const GOSSIP_PORT: i32 = 8301;

pub(in crate::controllers::datacenter) fn config(datacenter: &ConsulDatacenter, agent_token: &str) -> Value {
    let spec = &datacenter.spec;
    let any = cluster::current().any_address();
    json!({
        "datacenter": spec.datacenter,
        "primary_datacenter": spec.federation.primary.as_ref().map_or(&spec.datacenter, |it| &it.datacenter),
        "data_dir": DATA_DIRECTORY,
        "bind_addr": any,
        "addresses": { "http": any },
        "retry_join": [Names::new(datacenter).server_host()],
        "retry_interval": "5s",
        "login_token_file": format!("{CONFIG_DIRECTORY}/{JOIN_TOKEN}"),
        "tls": { "defaults": { "ca_file": format!("{CONFIG_DIRECTORY}/ca.crt") } },
        "acl": { "enabled": true, "default_policy": spec.acl.default_policy, "tokens": { "agent": agent_token } },
        // For the token of a replaced Secret.
        "auto_reload_config": true,
        // Removes a lost node with its services. An agent that returns registers them again.
        "advertise_reconnect_timeout": "1m",
    })
}

/// The error names what is wrong in `podTemplate`.
pub(in crate::controllers::datacenter) fn daemon_set(
    datacenter: &ConsulDatacenter,
    agents: &NodeAgents,
    default_image: &str,
    secret_config: Option<String>,
) -> Result<Object, String> {
    let names = Names::new(datacenter);
    let user = (!cluster::current().assigns_uids).then_some(USER_ID);

    // An agent reads its configuration only at the start, so a change must mark its pod as outdated.
    let mut files = config(datacenter, "");
    if let Some(content) = secret_config {
        files = json!([files, content]);
    }
    let annotations = json!({ NO_INJECTION.0: NO_INJECTION.1, CONFIG_DIGEST: digest(&files) });

    let mut volumes = vec![
        json!({ "name": "config", "secret": { "secretName": names.node_agent(), "defaultMode": 0o440 } }),
        json!({ "name": "data", "emptyDir": {} }),
    ];
    if let Some(name) = &datacenter.spec.config_secret_name {
        let key = Agents::NodeAgents.secret_key();
        let secret = json!({ "secretName": name, "defaultMode": 0o440, "items": [{ "key": key, "path": key }] });
        volumes.push(json!({ "name": "user-config", "secret": secret }));
    }

    let template = json!({
        "metadata": { "labels": names.node_agent_labels(), "annotations": annotations },
        "spec": {
            "nodeSelector": { "kubernetes.io/os": "linux" },
            "automountServiceAccountToken": false,
            "securityContext": {
                "runAsNonRoot": true, "runAsUser": user, "runAsGroup": user, "fsGroup": user,
                "seccompProfile": { "type": "RuntimeDefault" },
            },
            "containers": [container(datacenter, agents, default_image)],
            "volumes": volumes,
        },
    });
    let template = typed(&template).map_err(|error| error.to_string())?;
    let spec = json!({
        "selector": { "matchLabels": names.node_agent_labels() },
        // A new pod has no registrations, and few programs register again. An upgrade must not empty the catalog.
        "updateStrategy": { "type": "OnDelete" },
        "template": pod_template::merged(&template, agents.pod_template.as_ref().unwrap_or(&json!({})))?,
    });
    let spec = Some(typed(&spec).map_err(|error| error.to_string())?);
    Ok(Object::of(&DaemonSet { metadata: owned_metadata(datacenter, names.node_agent()), spec, status: None }))
}

/// What must fit the pod's ports is an argument, because outdated pods read the same files.
fn container(datacenter: &ConsulDatacenter, agents: &NodeAgents, default_image: &str) -> Value {
    let mut args = vec![
        "agent".to_owned(),
        format!("-config-file={CONFIG_DIRECTORY}/{CONFIG}"),
        format!("-node=$({})", if agents.use_node_name { "NODE_NAME" } else { "POD_NAME" }),
        format!("-advertise=$({})", if agents.use_node_address { "HOST_IP" } else { "POD_IP" }),
        "-node-meta=host-ip:$(HOST_IP)".to_owned(),
    ];
    let mut env =
        vec![field("POD_NAME", "metadata.name"), field("POD_IP", "status.podIP"), field("HOST_IP", "status.hostIP")];
    env.extend(key_exchange_variable(datacenter.spec.post_quantum));
    let mut mounts = vec![
        json!({ "name": "config", "mountPath": CONFIG_DIRECTORY, "readOnly": true }),
        json!({ "name": "data", "mountPath": DATA_DIRECTORY }),
    ];
    let mut probe = json!({ "path": "/v1/agent/ready", "port": HTTP_PORT });
    let mut ports = Vec::new();

    if agents.http == Some(false) {
        // The kubectl plugin reaches it there, through a port-forward.
        args.push(format!("-hcl={}", json!({ "addresses": { "http": "127.0.0.1" } })));
        probe["port"] = HTTPS_PORT.into();
        probe["scheme"] = "HTTPS".into();
    } else {
        ports.push(host_port("http", HTTP_PORT, "TCP"));
    }
    if agents.https {
        args.push(format!("-hcl={}", https_config()));
        ports.push(host_port("https", HTTPS_PORT, "TCP"));
    }

    if agents.use_node_name {
        env.push(field("NODE_NAME", "spec.nodeName"));
    }
    if agents.use_node_address {
        ports.extend([host_port("gossip-tcp", GOSSIP_PORT, "TCP"), host_port("gossip-udp", GOSSIP_PORT, "UDP")]);
    }

    if let Some(extra) = &agents.extra_config {
        args.push(format!("-hcl={extra}"));
    }
    if datacenter.spec.config_secret_name.is_some() {
        args.push(format!("-config-dir={USER_CONFIG_DIRECTORY}"));
        mounts.push(json!({ "name": "user-config", "mountPath": USER_CONFIG_DIRECTORY, "readOnly": true }));
    }

    let default_resources = json!({ "requests": { "cpu": "10m", "memory": "32Mi" } });
    json!({
        "name": "agent",
        "image": datacenter.spec.image.as_deref().unwrap_or(default_image),
        "imagePullPolicy": datacenter.spec.image_pull_policy,
        "command": [BINARY],
        "args": args,
        "env": env,
        "ports": ports,
        "readinessProbe": { "httpGet": probe, "timeoutSeconds": 5 },
        "resources": agents.resources.as_ref().map_or(default_resources, |resources| json!(resources)),
        "securityContext": confined(),
        "volumeMounts": mounts,
    })
}

fn https_config() -> Value {
    let [certificate, key] = ["tls.crt", "tls.key"].map(|file| format!("{CONFIG_DIRECTORY}/{file}"));

    json!({
        "addresses": { "https": cluster::current().any_address() },
        "ports": { "https": HTTPS_PORT },
        "tls": { "https": { "cert_file": certificate, "key_file": key } },
    })
}

fn host_port(name: &str, number: i32, protocol: &str) -> Value {
    json!({ "name": name, "containerPort": number, "hostPort": number, "protocol": protocol })
}
