//! The specs of the ServiceMonitor and the PodMonitors. Pure.
//!
//! Every target gets a fixed `job` and the datacenter's label, by which the rules and the dashboard select.

use std::collections::BTreeSet;

use lictor_crds::v1alpha1::ConsulDatacenter;
use lictor_pod::gateway::NAME_LABEL;
use serde_json::{Value, json};

use crate::k8s::labels::INJECTED_BY;
use crate::k8s::names::{FIELD_MANAGER, INJECTED_LABEL, MANAGED_BY, Names};
use crate::metrics::DATACENTER_LABEL;

/// Scrapes the servers through the headless Service, which also lists those that are not ready.
pub(super) fn servers(names: &Names) -> Value {
    let secret = |key: &str| json!({ "name": names.metrics_token(), "key": key });
    // The other Services have the same labels.
    let only_headless = keep(&["__meta_kubernetes_service_name"], &names.server());
    let server_name = format!("{}.{}.svc", names.server(), names.namespace);
    json!({
        "selector": { "matchLabels": names.labels() },
        "endpoints": [{
            "port": "https",
            "scheme": "https",
            "path": "/v1/agent/metrics",
            "params": { "format": ["prometheus"] },
            "authorization": { "type": "Bearer", "credentials": secret("token") },
            "tlsConfig": { "ca": { "secret": secret("ca.crt") }, "serverName": server_name },
            "relabelings": [only_headless, set("job", "lictor-server"), set(DATACENTER_LABEL, &names.full_name())],
        }],
    })
}

/// Scrapes the health listener of this datacenter's sidecars.
pub(super) fn sidecars(datacenter: &ConsulDatacenter) -> Value {
    proxies(datacenter, None, &json!({ INJECTED_LABEL: "true" }), &[set("job", "lictor-sidecar")])
}

/// Scrapes its gateways of all kinds. Ingress and terminating gateways run in its own namespace.
pub(super) fn gateways(datacenter: &ConsulDatacenter) -> Value {
    let name =
        json!({ "action": "replace", "sourceLabels": [pod_meta("label", NAME_LABEL)], "targetLabel": "gateway" });
    let labels = json!({ INJECTED_LABEL: "false", MANAGED_BY: FIELD_MANAGER });
    proxies(datacenter, datacenter.metadata.namespace.as_deref(), &labels, &[set("job", "lictor-gateway"), name])
}

/// The pods with `labels` in the member namespaces and in `also_in`.
fn proxies(datacenter: &ConsulDatacenter, also_in: Option<&str>, labels: &Value, relabelings: &[Value]) -> Value {
    let name = Names::new(datacenter).full_name();
    let inject = &datacenter.spec.inject;
    let bound = inject.bindings.iter().map(|binding| binding.namespace.as_str());
    let namespaces: BTreeSet<&str> = inject.namespaces.iter().map(String::as_str).chain(bound).chain(also_in).collect();
    // A PodMonitor cannot select namespaces by label.
    let namespace_selector = if datacenter.spec.namespace_selector().is_some() {
        json!({ "any": true })
    } else {
        json!({ "matchNames": namespaces })
    };
    // Datacenters may share a namespace. Pods that release 0.1.0 injected lack the annotation.
    let annotation = pod_meta("annotation", INJECTED_BY);
    let regex = format!("{name};.*|;({})", Vec::from_iter(namespaces).join("|"));
    let only_ours = keep(&[&annotation, "__meta_kubernetes_namespace"], &regex);
    let relabelings = [&[only_ours], relabelings, &[set(DATACENTER_LABEL, &name)]].concat();
    json!({
        "namespaceSelector": namespace_selector,
        "selector": { "matchLabels": labels },
        "podMetricsEndpoints": [{
            "port": "lictor-health",
            "path": "/metrics",
            "relabelings": relabelings,
        }],
    })
}

/// Scrapes the operator's own series and those of this datacenter.
pub(super) fn operator(names: &Names, operator_namespace: &str) -> Value {
    let name = names.full_name();
    json!({
        "namespaceSelector": { "matchNames": [operator_namespace] },
        "selector": { "matchLabels": { "app.kubernetes.io/name": "lictor-operator" } },
        "podMetricsEndpoints": [{
            "port": "metrics",
            "path": "/metrics",
            // The series of another datacenter keeps its own label, and is dropped for it.
            "honorLabels": true,
            "relabelings": [set("job", "lictor-operator"), set(DATACENTER_LABEL, &name)],
            "metricRelabelings": [keep(&[DATACENTER_LABEL], &name)],
        }],
    })
}

/// Prometheus' name for a label or an annotation of a pod.
fn pod_meta(kind: &str, key: &str) -> String {
    format!("__meta_kubernetes_pod_{kind}_{}", key.replace(['.', '/', '-'], "_"))
}

fn keep(labels: &[&str], regex: &str) -> Value {
    json!({ "action": "keep", "sourceLabels": labels, "regex": regex })
}

fn set(label: &str, value: &str) -> Value {
    json!({ "action": "replace", "targetLabel": label, "replacement": value })
}
