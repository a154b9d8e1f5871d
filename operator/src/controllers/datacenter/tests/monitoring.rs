//! `spec.monitoring`.

use base64::Engine as _;
use serde_json::{Value, json};

use super::cluster::{CORE, TestCluster};

const PROMETHEUS: &str = "/apis/monitoring.coreos.com/v1/namespaces/consul";
const PLURALS: [&str; 3] = ["servicemonitors", "podmonitors", "prometheusrules"];
const RUNBOOK: &str = include_str!("../../../../../docs/reference/runbook.md");

fn define(cluster: &TestCluster, plurals: &[&str]) {
    for plural in plurals {
        let name = format!("{plural}.monitoring.coreos.com");
        let path = format!("/apis/apiextensions.k8s.io/v1/customresourcedefinitions/{name}");
        cluster.api.hold(&path, json!({ "metadata": { "name": name } }));
    }
}

/// A Ready datacenter with monitoring, in a cluster with the CRDs.
async fn monitored(mut spec: Value) -> TestCluster {
    spec["monitoring"]["enabled"] = json!(true);
    let cluster = TestCluster::new(spec);
    define(&cluster, &PLURALS);
    cluster.settle().await;
    cluster
}

fn prometheus(cluster: &TestCluster, path: &str) -> Value {
    cluster.api.object(&format!("{PROMETHEUS}/{path}")).unwrap_or_default()
}

fn alerts(cluster: &TestCluster) -> Vec<Value> {
    let rule = prometheus(cluster, "prometheusrules/dc1-alerts");
    let groups = rule["spec"]["groups"].as_array().expect("groups").iter();
    groups.flat_map(|group| group["rules"].as_array().expect("rules").clone()).collect()
}

/// The paths of all objects but Events, and of all tokens and policies.
fn inventory(cluster: &TestCluster) -> Vec<String> {
    let objects = cluster.api.objects().into_keys().filter(|path| !path.contains("/events/"));
    objects.chain(cluster.servers().acl.keys().cloned()).collect()
}

fn secret_value(cluster: &TestCluster, key: &str) -> String {
    let encoded = cluster.core("secrets/dc1-metrics-token")["data"][key].take();
    let bytes = base64::engine::general_purpose::STANDARD.decode(encoded.as_str().expect("stored")).expect("base64");
    String::from_utf8(bytes).expect("UTF-8")
}

#[tokio::test]
async fn objects_and_token_come_and_go_with_the_switch() {
    let mut cluster = TestCluster::ready(json!({})).await;
    define(&cluster, &PLURALS);
    let before = inventory(&cluster);
    cluster.edit(json!({ "monitoring": { "enabled": true, "labels": { "release": "kps" } } }));
    cluster.step().await;
    assert_eq!(cluster.condition("MonitoringReady")["reason"], "Applied");
    let labelled = ["servicemonitors/dc1-servers", "podmonitors/dc1-sidecars", "prometheusrules/dc1-alerts"];
    for object in
        labelled.map(|path| prometheus(&cluster, path)).iter().chain([&cluster.core("configmaps/dc1-dashboard")])
    {
        assert_eq!(object["metadata"]["labels"]["release"], "kps", "{object}");
    }
    assert_eq!(cluster.status()["serverCa"], secret_value(&cluster, "ca.crt"));
    let acl = cluster.servers().acl.clone();
    let token = acl.values().find(|it| it["SecretID"] == secret_value(&cluster, "token")).expect("the token is stored");
    assert_eq!(token["Policies"], json!([{ "Name": "lictor-metrics-dc1" }]));
    let rules = &acl["/v1/acl/policy/name/lictor-metrics-dc1"]["Rules"];
    assert_eq!(rules, "agent_prefix \"dc1-server-\" { policy = \"read\" }\n");

    cluster.api.take_writes();
    cluster.servers().writes.clear();
    cluster.step().await;
    assert_eq!(cluster.api.take_writes(), [""; 0]);
    assert_eq!(cluster.servers().writes, [""; 0]);

    cluster.restart_operator();
    cluster.edit(json!({ "monitoring": null }));
    cluster.step().await;
    assert_eq!(inventory(&cluster), before);
    assert!(cluster.condition("MonitoringReady").is_null());
}

#[tokio::test]
async fn removal_covers_objects_that_the_status_never_recorded() {
    let mut cluster = TestCluster::ready(json!({})).await;
    define(&cluster, &PLURALS);
    let before = inventory(&cluster);
    cluster.edit(json!({ "monitoring": { "enabled": true } }));
    // The Secret, the policy, the token, the dashboard and one monitor.
    cluster.api.kill_after(Some(5));
    cluster.pass().await.expect_err("killed");
    assert!(prometheus(&cluster, "servicemonitors/dc1-servers").is_object());
    cluster.restart_operator();
    cluster.edit(json!({ "monitoring": null }));
    cluster.step().await;
    assert_eq!(inventory(&cluster), before);
}

#[tokio::test]
async fn missing_crds_are_reported_without_writes_until_they_exist() {
    let cluster = TestCluster::ready(json!({ "monitoring": { "enabled": true } })).await;
    assert!(cluster.core("configmaps/dc1-dashboard").is_object());
    assert_eq!(cluster.condition("Ready")["status"], "True");
    let entry = cluster.events("CrdsMissing");
    assert!(matches!(&entry[..], [it] if it.contains("ServiceMonitor, PodMonitor, PrometheusRule")), "{entry:?}");
    cluster.step().await;
    cluster.api.take_writes();
    cluster.step().await;
    assert_eq!(cluster.api.take_writes(), [""; 0]);

    define(&cluster, &PLURALS[..2]);
    cluster.step().await;
    assert!(prometheus(&cluster, "podmonitors/dc1-operator").is_object());
    let message = cluster.condition("MonitoringReady")["message"].to_string();
    assert!(message.contains("no CRD for PrometheusRule of"), "{message}");
    define(&cluster, &PLURALS);
    cluster.step().await;
    assert_eq!(cluster.condition("MonitoringReady")["status"], "True");
}

#[tokio::test]
async fn foreign_objects_are_neither_overwritten_nor_deleted() {
    for path in [format!("{CORE}/secrets/dc1-metrics-token"), format!("{PROMETHEUS}/podmonitors/dc1-sidecars")] {
        let cluster = TestCluster::new(json!({ "monitoring": { "enabled": true } }));
        define(&cluster, &PLURALS);
        cluster.api.hold(&path, json!({ "metadata": { "name": path.rsplit('/').next() } }));
        let foreign = cluster.api.object(&path);
        cluster.step().await;
        assert_eq!(cluster.condition("MonitoringReady")["reason"], "NameTaken");
        cluster.edit(json!({ "monitoring": null }));
        cluster.step().await;
        assert_eq!(cluster.api.object(&path), foreign);
    }
}

#[tokio::test]
async fn rejected_object_is_reported_and_does_not_hold_back_the_servers() {
    let cluster = TestCluster::new(json!({ "monitoring": { "enabled": true } }));
    cluster.api.refuse(&format!("{CORE}/configmaps/dc1-dashboard"), "metadata.labels: Invalid value");
    cluster.settle().await;
    let condition = cluster.condition("MonitoringReady");
    assert_eq!(condition["reason"], "MonitoringFailed");
    assert_eq!(condition["message"], "failed to apply ConfigMap dc1-dashboard: metadata.labels: Invalid value");
}

#[tokio::test]
async fn deleted_secret_replaces_the_token() {
    let cluster = monitored(json!({})).await;
    let is_valid = |token: &str| cluster.servers().acl.values().any(|it| it["SecretID"] == token);
    let old = secret_value(&cluster, "token");
    cluster.api.lose(&format!("{CORE}/secrets/dc1-metrics-token"));
    cluster.step().await;
    assert!(!is_valid(&old) && is_valid(&secret_value(&cluster, "token")));
}

#[tokio::test]
async fn sidecar_monitor_follows_the_member_namespaces() {
    let cluster = monitored(json!({ "inject": { "namespaces": ["b", "a"] } })).await;
    let spec = || prometheus(&cluster, "podmonitors/dc1-sidecars")["spec"].take();
    assert_eq!(spec()["namespaceSelector"], json!({ "matchNames": ["a", "b"] }));
    cluster.edit(json!({ "inject": { "namespaceSelector": {} } }));
    cluster.step().await;
    assert_eq!(spec()["namespaceSelector"], json!({ "any": true }));
    assert_eq!(spec()["podMetricsEndpoints"][0]["relabelings"][0]["regex"], "consul/dc1;.*|;(a|b)");
}

#[tokio::test]
async fn alerts_select_this_datacenter_and_have_a_runbook_entry() {
    let alerts = alerts(&monitored(json!({ "tls": { "lifetime": "100h" } })).await);
    for alert in &alerts {
        let (name, query) = (alert["alert"].as_str().expect("a name"), alert["expr"].as_str().expect("a query"));
        assert_eq!(query.matches('{').count(), query.matches(r#"{lictor_datacenter="consul/dc1""#).count(), "{query}");
        assert!(RUNBOOK.contains(&format!("\n## {name}\n")), "the runbook lacks {name}");
        let link = format!("docs/reference/runbook.md#{}", name.to_lowercase());
        assert_eq!(alert["annotations"]["runbook"], link);
        assert_eq!(name == "LictorServerCertificateExpiring", query.ends_with("< 72000"), "{query}");
    }
    assert_eq!(RUNBOOK.matches("\n## Lictor").count(), alerts.len());
}

#[tokio::test]
async fn dashboard_panels_select_this_datacenter_and_do_not_overlap() {
    let dashboard = monitored(json!({})).await.file("dc1-dashboard", "lictor_consul_dc1.json");
    let mut cells = std::collections::BTreeSet::new();
    for panel in dashboard["panels"].as_array().expect("panels") {
        let [x, y, width, height] = ["x", "y", "w", "h"].map(|key| panel["gridPos"][key].as_u64().expect("a number"));
        assert!((x..x + width).all(|x| x < 24 && (y..y + height).all(|y| cells.insert((x, y)))), "{panel}");
        let query = panel["targets"][0]["expr"].as_str().unwrap_or_default();
        assert_eq!(panel["type"] == "row", query.is_empty(), "{panel}");
        assert_eq!(query.matches('{').count(), query.matches(r#"{lictor_datacenter="consul/dc1""#).count(), "{query}");
    }
    assert!(!cells.is_empty());
}

#[tokio::test]
async fn gateways_have_a_monitor_an_alert_and_panels() {
    let cluster = monitored(json!({ "inject": { "namespaces": ["a"] } })).await;
    let spec = prometheus(&cluster, "podmonitors/dc1-gateways")["spec"].take();
    assert_eq!(spec["namespaceSelector"], json!({ "matchNames": ["a", "consul"] }));
    assert_eq!(spec["selector"]["matchLabels"]["lictor.dev/injected"], "false");
    for object in [spec, json!(alerts(&cluster)), cluster.core("configmaps/dc1-dashboard")] {
        assert!(object.to_string().contains("lictor-gateway"), "{object}");
    }
}

#[tokio::test]
async fn restored_objects_get_their_owner_back() {
    let cluster = monitored(json!({ "expose": { "aliases": ["consul-server"] } })).await;
    let owned = || {
        let objects = cluster.api.objects().into_iter();
        let ours = objects.filter(|(_, object)| object["metadata"]["ownerReferences"][0]["kind"] == "ConsulDatacenter");
        ours.map(|(path, _)| path).collect::<Vec<_>>()
    };
    let before = owned();

    for path in &before {
        cluster.patch(path, json!({ "metadata": { "ownerReferences": null } }));
    }
    cluster.step().await;

    assert_eq!(owned(), before);
}
