//! `spec.monitoring` with a real Prometheus: the monitors find their targets, and rules and dashboard find their data.

use std::{collections::BTreeSet, fs};

use serde_json::{Value, json};

use super::{Datacenter, NAME, WORKLOADS, expect, install::wait_for_call, prometheus::Prometheus};
use crate::{
    Fixture,
    harness::{Harness, Outcome, parse},
    manifests, seconds,
};

const GROUP: &str = "monitoring.coreos.com";
const KINDS: [&str; 3] = ["ServiceMonitor", "PodMonitor", "PrometheusRule"];
/// The names of everything that monitoring creates.
const OBJECTS: [&str; 7] =
    ["ops-metrics-token", "ops-dashboard", "ops-servers", "ops-sidecars", "ops-gateways", "ops-operator", "ops-alerts"];

pub(crate) fn monitor(fixture: &Fixture) -> Outcome {
    let (harness, datacenter) = (&fixture.harness, Datacenter(&fixture.harness));
    datacenter.edit(json!({"monitoring": {"enabled": true}}))?;
    datacenter.wait(&[("MonitoringReady", "CrdsMissing")])?;
    let fixtures = harness.write("monitoring.json", &manifests::list(fixtures()).to_string())?;
    harness.kubectl(&["apply", "-f", &fixtures])?;
    datacenter.request("PUT", "/v1/config", r#"{"Kind": "service-defaults", "Name": "api", "Protocol": "http"}"#)?;
    // The operator's current replicas may not have admitted a pod yet.
    harness.kubectl(&["delete", "pods", "-n", WORKLOADS, "-l", "app=api"])?;
    wait_for_call(harness, true)?;
    datacenter.wait(&[("MonitoringReady", "Applied")])?;
    let audited = requests(harness)?.len();

    let prometheus = Prometheus::start(datacenter)?;
    for (job, count) in [("server", 3), ("sidecar", 2), ("operator", 2)] {
        prometheus.wait_for(&format!(r#"count(up{{job="lictor-{job}"}} == 1) == {count}"#))?;
    }
    prometheus.wait_for(r#"lictor_operator_admissions_total{webhook="inject", result="patched"} > 0"#)?;
    every_query_finds_data(datacenter, &prometheus)?;
    let foreign = prometheus.query(r#"{__name__=~".+", lictor_datacenter!="ops/ops"}"#)?;
    expect("the series of other datacenters", &json!(foreign), json!([]))?;
    harness.eventually("all alerts to be inactive", seconds(60), || {
        let data = prometheus.get("rules", &[])?;
        let rules = data["groups"].as_array().into_iter().flatten().filter_map(|group| group["rules"].as_array());
        let active: Vec<_> = rules.flatten().filter(|it| it["health"] != "ok" || it["state"] != "inactive").collect();
        expect("the list of active or failing rules", &json!(active), json!([]))
    })?;
    let verbs = harness.eventually("another reconcile", seconds(60), || {
        let verbs = requests(harness)?.split_off(audited);
        if verbs.len() < 2 * OBJECTS.len() { Err(format!("{verbs:?}")) } else { Ok(BTreeSet::from_iter(verbs)) }
    })?;
    expect("the verbs on unchanged objects", &json!(verbs), json!(["get"]))?;

    datacenter.edit(json!({"monitoring": null}))?;
    // This Prometheus keeps its configuration, with the revoked token.
    prometheus.wait_for(r#"count(ALERTS{alertname="LictorServerDown"}) == 3"#)?;
    harness.eventually("the objects to be gone", seconds(30), || {
        let left = datacenter.kubectl(&["get", &format!("secrets,configmaps,{}", KINDS.join(",")), "-o", "name"])?;
        if OBJECTS.iter().any(|name| left.contains(name)) { Err(left) } else { Ok(()) }
    })?;
    datacenter.request("DELETE", "/v1/config/service-defaults/api", "")?;
    harness.run(seconds(90), &["kubectl", "delete", "-f", &fixtures]).map(drop)
}

/// Every metric that a rule or a panel names has been scraped, and every panel has a result.
fn every_query_finds_data(datacenter: Datacenter<'_>, prometheus: &Prometheus<'_>) -> Outcome {
    let harness = datacenter.0;
    let dashboard = datacenter.get("configmap/ops-dashboard")?;
    let dashboard = parse(dashboard["data"]["lictor_ops_ops.json"].as_str().unwrap_or_default())?;
    let panels = dashboard["panels"].as_array().into_iter().flatten();
    let panels: Vec<&str> = panels.filter_map(|panel| panel["targets"][0]["expr"].as_str()).collect();
    let rules = datacenter.get("prometheusrule/ops-alerts")?["spec"].to_string();
    let mut names: BTreeSet<&str> = panels.iter().copied().chain([rules.as_str()]).flat_map(metric_names).collect();
    // This datacenter has no peer. `tests/cluster/peering.rs` checks that gauge.
    names.remove("consul_peering_healthy");
    if panels.is_empty() || !names.contains("up") {
        return Err(format!("found {} panels, and the metrics {names:?}", panels.len()));
    }
    harness.eventually("every metric to be scraped", seconds(120), || {
        wait_for_call(harness, true)?;
        let scraped = prometheus.get("label/__name__/values", &[])?;
        let is_missing = |name: &&&str| !scraped.as_array().is_some_and(|all| all.contains(&json!(name)));
        expect("the list of missing metrics", &json!(names.iter().filter(is_missing).collect::<Vec<_>>()), json!([]))
    })?;
    for query in &panels {
        // This suite has no gateway, and a sidecar has the same metrics.
        let query = query.replace("lictor-gateway", "lictor-sidecar");
        prometheus.wait_for(&query.replace("$__rate_interval", "5m").replace("$namespace", ".*"))?;
    }
    harness.log(&format!("summary: Prometheus has all {} metrics, and data for {} panels", names.len(), panels.len()));
    Ok(())
}

/// The metric names in `text`. Every selector starts with the datacenter's label.
fn metric_names(text: &str) -> Vec<&str> {
    let is_separator = |it: char| !it.is_ascii_alphanumeric() && it != '_';
    text.match_indices("{lictor_datacenter=").filter_map(|(at, _)| text[..at].rsplit(is_separator).next()).collect()
}

/// The verb of each request that the operator has sent for [`OBJECTS`].
fn requests(harness: &Harness) -> Outcome<Vec<String>> {
    let path = harness.scratch("../log/audit.log")?;
    let log = fs::read_to_string(&path).map_err(|error| format!("cannot read {}: {error}", path.display()))?;
    let lines = log.lines().filter(|line| OBJECTS.iter().any(|name| line.contains(name)));
    Ok(lines.filter_map(|line| Some(parse(line).ok()?["verb"].as_str()?.to_owned())).collect())
}

/// The Prometheus Operator's CRDs without their schemas.
pub(super) fn definitions() -> [Value; 3] {
    KINDS.map(|kind| {
        let plural = format!("{}s", kind.to_lowercase());
        let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
        json!({
            "apiVersion": "apiextensions.k8s.io/v1",
            "kind": "CustomResourceDefinition",
            "metadata": {"name": format!("{plural}.{GROUP}")},
            "spec": {
                "group": GROUP,
                "scope": "Namespaced",
                "names": {"kind": kind, "plural": plural},
                "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}],
            },
        })
    })
}

/// The [`definitions`], a backup, and a second datacenter for the operator to export.
fn fixtures() -> Vec<Value> {
    let object = |version: &str, kind: &str, spec: Value| json!({"apiVersion": version, "kind": kind, "metadata": {"name": "monitoring", "namespace": NAME}, "spec": spec});
    let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    let backup = json!({"datacenterName": NAME, "store": {"pvc": {"claimName": "monitoring"}}});
    let mut objects = vec![
        object("lictor.dev/v1alpha1", "ConsulBackup", backup),
        object("v1", "PersistentVolumeClaim", claim),
        object("lictor.dev/v1alpha1", "ConsulDatacenter", json!({"paused": true})),
    ];
    objects.extend(definitions());
    objects
}
