//! `servers.podTemplate`, `servers.extraConfig` and `expose`.

use serde_json::{Value, json};

use super::cluster::{CORE, TestCluster};

/// The reason and message of `Stalled` for this `spec.servers`. Nothing may have been created.
async fn stall(servers: Value) -> String {
    let cluster = TestCluster::new(json!({ "servers": servers }));
    cluster.api.refuse_field("/spec/template/spec/containers/0/imagePulPolicy");
    cluster.step().await;
    assert!(cluster.core("secrets/dc1-seal-key").is_null(), "{servers} was applied");
    let string = |field: &str| cluster.condition("Stalled")[field].as_str().expect("text").to_owned();
    format!("{}: {}", string("reason"), string("message"))
}

#[tokio::test]
async fn pod_template_merges_lists_by_key() {
    let patch = json!({ "spec": {
        "priorityClassName": "high",
        "nodeSelector": { "pool": "mesh" },
        "securityContext": { "fsGroup": null },
        "topologySpreadConstraints": [{ "topologyKey": "kubernetes.io/hostname", "whenUnsatisfiable": "DoNotSchedule" }],
        "containers": [{ "name": "server", "env": [{ "name": "TZ", "value": "UTC" }] }],
    } });
    let cluster = TestCluster::ready(json!({ "servers": { "podTemplate": patch } })).await;
    let pod = cluster.pod_spec();
    assert_eq!(pod["priorityClassName"], "high");
    assert_eq!(pod["nodeSelector"], json!({ "kubernetes.io/os": "linux", "pool": "mesh" }));
    assert!(pod["securityContext"]["fsGroup"].is_null());
    let spread = &pod["topologySpreadConstraints"];
    assert_eq!([&spread[0]["whenUnsatisfiable"], &spread[1]["whenUnsatisfiable"]], ["DoNotSchedule", "ScheduleAnyway"]);
    assert_eq!(spread[0]["maxSkew"], 1);
    assert_eq!([&pod["containers"][0]["env"][0]["name"], &pod["containers"][0]["env"][3]["name"]], ["POD_NAME", "TZ"]);
}

#[tokio::test]
async fn field_of_a_newer_kubernetes_is_left_to_the_api_server() {
    let patch = json!({ "spec": { "fieldOfALaterKubernetes": true } });
    let cluster = TestCluster::ready(json!({ "servers": { "podTemplate": patch } })).await;

    assert_eq!(cluster.pod_spec()["fieldOfALaterKubernetes"], true);
}

#[tokio::test]
async fn invalid_pod_template_stalls_and_names_the_field() {
    let server = |field: &str, value: Value| json!({ "spec": { "containers": [{ "name": "server", field: value }] } });
    for (patch, message) in [
        (server("image", json!("x")), "spec.containers[server].image is set by the operator"),
        (server("args", json!([])), "spec.containers[server].args is set"),
        (server("env", json!([{ "name": "POD_IP", "value": "x" }])), "spec.containers[server].env[POD_IP] is set"),
        (server("imagePulPolicy", json!("x")), "containers/0/imagePulPolicy"),
        (json!({ "spec": { "serviceAccountName": "x" } }), "spec.serviceAccountName is set"),
        (json!({ "spec": { "volumes": [{ "name": "tls", "emptyDir": {} }] } }), "spec.volumes[tls] is set"),
        (json!({ "spec": { "volumes": [{ "name": "data", "emptyDir": {} }] } }), "spec.volumes[data] is set"),
        (json!({ "spec": { "containers": [{ "name": "consul" }] } }), "container \"consul\" has no image"),
        (json!({ "spec": { "tolerations": "all" } }), "invalid type"),
        (json!({ "spec": null }), "is set by the operator"),
        (
            json!({ "metadata": { "labels": { "app.kubernetes.io/name": "x" } } }),
            "metadata.labels[app.kubernetes.io/name]",
        ),
    ] {
        let stalled = stall(json!({ "podTemplate": patch })).await;
        assert!(stalled.starts_with("InvalidPodTemplate") && stalled.contains(message), "{stalled}");
    }
}

#[tokio::test]
async fn invalid_extra_config_stalls_and_names_the_key() {
    for (config, message) in [
        ("log_levl = \"debug\"", "invalid config key log_levl; the nearest known key is log_level"),
        ("limits { kv_max_value_size = \"big\" }", "limits.kv_max_value_size must be"),
        ("acl { down_policy = \"deny\" }\nACL { enabled = false }", "acl.enabled is set by the operator"),
        (r#"{"tls": {"internal_rpc": {"ca_file": "x"}}}"#, "tls.internal_rpc is set by the operator"),
        ("verify_incoming = true", "verify_incoming is set by the operator"),
        ("limits {", "line 1"),
    ] {
        let stalled = stall(json!({ "extraConfig": config })).await;
        assert!(stalled.starts_with("InvalidConfig") && stalled.contains(message), "{stalled}");
    }
}

#[tokio::test]
async fn extra_config_is_rolled_out() {
    let cluster = TestCluster::ready(json!({})).await;
    let config = "log_level = \"debug\"\nacl { down_policy = \"deny\" }";
    cluster.edit(json!({ "servers": { "extraConfig": config } }));
    cluster.step().await;
    cluster.settle().await;
    assert_eq!(cluster.core("configmaps/dc1-server-config")["data"]["extra.hcl"], config);
    assert_eq!(cluster.take_evicted().len(), 3);
}

#[tokio::test]
async fn exposed_api_has_listener_ports_and_aliases() {
    let expose =
        json!({ "ui": true, "http": true, "type": "NodePort", "annotations": { "a": "b" }, "aliases": ["consul-ui"] });
    let cluster = TestCluster::ready(json!({ "expose": expose })).await;
    let config = cluster.file("dc1-server-config", "server.json");
    assert_eq!((&config["ui_config"]["enabled"], &config["addresses"]["http"]), (&json!(true), &json!("0.0.0.0")));
    let ports = |name: &str| {
        let ports = cluster.core(name)["spec"]["ports"].as_array().cloned().unwrap_or_default();
        ports.iter().map(|port| format!("{}:{}", port["port"], port["targetPort"]).replace('"', "")).collect::<Vec<_>>()
    };
    assert_eq!(ports("services/dc1-client"), ["8501:https", "8500:http"]);
    assert_eq!(ports("services/consul-ui"), ["8501:https", "443:https", "8500:http", "80:http"]);
    let client = cluster.core("services/dc1-client");
    assert_eq!([&client["spec"]["type"], &client["metadata"]["annotations"]["a"]], ["NodePort", "b"]);
    cluster.edit(json!({ "expose": null }));
    cluster.step().await;
    assert_eq!((ports("services/dc1-client").len(), ports("services/consul-ui").len()), (1, 0));
}

#[tokio::test]
async fn alias_never_takes_over_another_service() {
    let cluster = TestCluster::new(json!({ "expose": { "aliases": ["consul-server"] } }));
    cluster.api.hold(&format!("{CORE}/services/consul-server"), json!({ "metadata": { "name": "consul-server" } }));
    cluster.until("Ready", "AllServersVote").await;
    assert_eq!(cluster.condition("Reconciling")["reason"], "AliasTaken");
    assert!(cluster.core("services/consul-server")["spec"].is_null());
}
