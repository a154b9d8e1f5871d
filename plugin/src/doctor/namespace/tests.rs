use serde_json::{Value, json};

use super::*;
use crate::testing::{self, FakeApi, assert_has, condition};

/// A cluster with the datacenter `consul/dc1`, the injector's webhook, and the namespace `shop` with these labels.
fn cluster_with(spec: &Value, labels: &Value) -> FakeApi {
    let api = FakeApi::default();
    let status = json!({"serverCa": "PEM", "conditions": [condition("Ready", "True", "Ready")]});
    let datacenter = json!({"metadata": {"name": "dc1", "namespace": "consul"}, "spec": spec, "status": status});
    api.hold("/apis/lictor.dev/v1alpha1/namespaces/consul/consuldatacenters/dc1", datacenter);
    api.hold("/api/v1/namespaces/shop", json!({"metadata": {"name": "shop", "labels": labels}}));

    let excluded = json!({"key": "kubernetes.io/metadata.name", "operator": "NotIn", "values": ["excluded"]});
    let webhook = json!({"name": WEBHOOK, "admissionReviewVersions": [], "sideEffects": "None", "clientConfig": {},
        "namespaceSelector": {"matchExpressions": [excluded]}});
    let path = "/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations/lictor";
    api.hold(path, json!({"metadata": {"name": "lictor"}, "webhooks": [webhook]}));
    api
}

fn v1() -> Value {
    json!({"profile": "Kubernetes", "membership": "Label"})
}

fn deploy(api: &FakeApi, name: &str, mut pod: Value, strategy: &str) {
    pod["containers"] = json!([{"name": name, "ports": [{"containerPort": 8080}]}]);
    let template = json!({"metadata": {"labels": {"app": name}}, "spec": pod});
    let spec = json!({"strategy": {"type": strategy}, "template": template});
    let deployment = json!({"metadata": {"name": name, "namespace": "shop"}, "spec": spec});
    api.hold(&format!("/apis/apps/v1/namespaces/shop/deployments/{name}"), deployment);
}

fn expose(api: &FakeApi, name: &str, type_: &str, protocol: &str) {
    let spec = json!({"type": type_, "selector": {"app": name}, "ports": [{"port": 8080, "protocol": protocol}]});
    let service = json!({"metadata": {"name": name, "namespace": "shop"}, "spec": spec});
    api.hold(&format!("/api/v1/namespaces/shop/services/{name}"), service);
}

async fn report(api: &FakeApi) -> String {
    let checks = check(&testing::cluster(api), "shop").await;
    checks.iter().map(Check::text).collect::<Vec<_>>().join("\n")
}

#[tokio::test]
async fn namespace_without_sidecars_shows_what_breaks_and_what_stays_unprotected() {
    let api = cluster_with(&v1(), &json!({}));
    deploy(&api, "web", json!({}), "RollingUpdate");
    deploy(&api, "syslog", json!({}), "Recreate");
    deploy(&api, "agent", json!({"hostNetwork": true}), "RollingUpdate");
    expose(&api, "web", "LoadBalancer", "TCP");
    expose(&api, "syslog", "ClusterIP", "UDP");
    let bare = json!({"metadata": {"name": "bare", "namespace": "shop"}, "spec": {"containers": [{"name": "a"}]}});
    api.hold("/api/v1/namespaces/shop/pods/bare", bare);
    let policy = json!({"metadata": {"name": "web-only", "namespace": "shop"}, "spec": {"policyTypes": ["Egress"]}});
    api.hold("/apis/networking.k8s.io/v1/namespaces/shop/networkpolicies/web-only", policy);

    let report = report(&api).await;

    for expected in [
        "shop has no label yet; with lictor.dev/inject=enabled it joins consul/dc1",
        "the new pods of 3 workloads get a sidecar",
        "deployment/agent gets no sidecar",
        "deployment/web: the sidecar resets callers of the LoadBalancer Service \"web\"",
        "deployment/syslog has the strategy Recreate",
        "pod/bare is not replaced",
        "UDP port 8080 of Service shop/syslog",
        "the NetworkPolicy web-only blocks the sidecar's connection to the servers",
        "namespace shop lictor.dev/mtls=permissive lictor.dev/intentions=audit",
    ] {
        assert_has(&report, expected);
    }
    assert!(!report.contains("FAIL"), "{report}");
}

#[tokio::test]
async fn namespace_whose_pods_would_be_rejected_or_skipped_fails() {
    for (spec, labels, expected) in [
        (
            v1(),
            json!({"pod-security.kubernetes.io/enforce": "baseline"}),
            "FAIL  workloads    the new pods of deployment/web",
        ),
        (v1(), json!({"kubernetes.io/metadata.name": "excluded"}), "FAIL  webhook "),
        (json!({}), json!({}), "FAIL  membership   shop is a member of no datacenter"),
        (json!({}), json!({}), "would be plain text"),
    ] {
        let api = cluster_with(&spec, &labels);
        deploy(&api, "web", json!({}), "RollingUpdate");

        assert_has(&report(&api).await, expected);
    }
}

/// Adds a pod of `orders` with a sidecar, and reports against servers that store `defaults`.
async fn report_with_sidecar(api: &FakeApi, defaults: Value) -> String {
    let mut pod = json!(testing::pod("shop_orders", &[], Some(json!({}))));
    pod["metadata"]["namespace"] = json!("shop");
    pod["metadata"]["labels"]["lictor.dev/injected"] = json!("true");
    api.hold("/api/v1/namespaces/shop/pods/shop_orders-5d-x", pod);
    api.hold(
        "/api/v1/namespaces/consul/secrets/dc1-bootstrap-token",
        json!({"metadata": {}, "data": {"token": "dA=="}}),
    );

    let mut cluster = testing::cluster(api);
    let stored = ("/v1/config/service-defaults".to_owned(), defaults.to_string().into_bytes());
    cluster.fakes.insert(String::new(), [stored].into());
    check(&cluster, "shop").await.iter().map(Check::text).collect::<Vec<_>>().join("\n")
}

#[tokio::test]
async fn namespace_without_annotations_that_is_still_open_is_reported() {
    let mut spec = v1();
    spec["paused"] = json!(true);
    let api = cluster_with(&spec, &json!({"lictor.dev/inject": "enabled"}));
    let status = json!({"conditions": [condition("Enforced", "False", "Audit")]});
    let intentions = json!({"metadata": {"name": "orders", "namespace": "shop"}, "status": status});
    api.hold("/apis/consul.hashicorp.com/v1alpha1/namespaces/shop/serviceintentions/orders", intentions);

    let report = report_with_sidecar(&api, json!([{"Name": "shop_orders", "MutualTLSMode": "permissive"}])).await;

    assert_has(&report, "consul/dc1 is paused");
    assert_has(&report, "accept calls without mTLS, to which no intention applies: orders");
    assert_has(&report, "ServiceIntentions shop/orders is not enforced");
}

#[tokio::test]
async fn stray_pod_is_no_reason_to_open_an_enforced_namespace() {
    let api = cluster_with(&v1(), &json!({"lictor.dev/inject": "enabled"}));
    let stray = json!({"metadata": {"name": "stray", "namespace": "shop"}, "spec": {"containers": [{"name": "a"}]}});
    api.hold("/api/v1/namespaces/shop/pods/stray", stray);

    let report = report_with_sidecar(&api, json!([])).await;

    assert_has(&report, "# recreate the pod shop/stray");
    assert!(!report.contains("permissive"), "{report}");
}

#[tokio::test]
async fn lost_or_misspelled_label_is_reported() {
    let api = cluster_with(&v1(), &json!({"lictor.dev/inject": "true"}));

    let report = report_with_sidecar(&api, json!([])).await;

    assert_has(&report, "WARN  membership   shop has the label lictor.dev/inject=true");
    assert_has(&report, "FAIL  sidecars     shop has pods with a sidecar, but is no member");
}
