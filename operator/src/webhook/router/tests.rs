//! The routes, with fake servers behind them.

use std::sync::atomic::Ordering;

use axum::body::{Body, to_bytes};
use serde_json::{Value, json};
use tower::Service as _;

use super::*;
use crate::controllers::policy::Watches;
use crate::controllers::testing::Workloads;

fn authors(cluster: &Workloads) -> Authors {
    let authors = Authors::new(cluster.api.client(), "lictor", "operator-0");
    authors.set_secret("secret");
    authors
}

fn routes(cluster: &Workloads) -> Router {
    let (client, lookup, caches) = (cluster.api.client(), cluster.lookup(), cluster.caches.clone());
    let policy = Watches::new(&caches);
    let authors = authors(cluster);
    router(Webhook {
        client,
        lookup,
        caches,
        policy,
        authors,
        image: "lictor".to_owned(),
        has_cni: false,
        uses_multus: false,
    })
}

/// The response to the creation of `object`, or to its update from `old`.
async fn send(routes: &mut Router, path: &str, object: Value, old: Value) -> Value {
    let request = json!({
        "uid": "u",
        "kind": { "group": "", "version": "v1", "kind": "" },
        "resource": { "group": "", "version": "v1", "resource": "" },
        "operation": if old.is_null() { "CREATE" } else { "UPDATE" },
        "userInfo": {}, "name": "", "namespace": "apps", "object": object, "oldObject": old,
    });
    let review = json!({ "apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "request": request });
    let request = http::Request::post(path).header("content-type", "application/json");
    let response = routes.call(request.body(Body::from(review.to_string())).unwrap()).await.unwrap();
    let body = to_bytes(response.into_body(), usize::MAX).await.unwrap();
    serde_json::from_slice::<Value>(&body).unwrap_or_else(|_| panic!("{body:?}"))["response"].take()
}

async fn create_pod(routes: &mut Router, account: &str) -> Value {
    let annotations = json!({ INJECT: "true", "lictor.dev/transparent-proxy": "true" });
    let containers = json!([{ "name": "main", "ports": [{ "containerPort": 8080 }] }]);
    let pod = json!({
        "metadata": { "labels": { "app": "web" }, "annotations": annotations },
        "spec": { "serviceAccountName": account, "containers": containers },
    });
    send(routes, "/inject", pod, Value::Null).await
}

#[tokio::test(start_paused = true)]
async fn pod_is_rejected_for_a_name_that_the_servers_would_refuse() {
    let cluster = Workloads::new();
    let claims = [("api", "shop"), ("db-sidecar-proxy", "shop"), ("old", "deleted"), ("web", "apps")];
    let claims = claims.map(|(service, namespace)| json!({ "Service": service, "Namespace": namespace }));
    cluster.store("/v1/operator/service-claims", json!(claims));
    cluster.store("/v1/catalog/service/legacy", json!([{ "Node": "vm-1" }]));
    cluster.store("/v1/catalog/service/synced", json!([{ "Node": "k8s", "ServiceMeta": { "external-k8s-ns": "a" } }]));
    let mut routes = routes(&cluster);
    for (account, expected) in [
        ("api", "belongs to namespace \"shop\""),
        ("api-sidecar-proxy", "kubectl lictor release api'"),
        ("db", "claimed \"db-sidecar-proxy\""),
        ("legacy", "on the node \"vm-1\""),
    ] {
        let response = create_pod(&mut routes, account).await;
        assert!(response["status"]["message"].as_str().is_some_and(|it| it.contains(expected)), "{response}");
    }
    for account in ["web", "old", "synced", "api-gateway"] {
        assert_eq!(create_pod(&mut routes, account).await["allowed"], true, "{account}");
    }
}

#[tokio::test(start_paused = true)]
async fn servers_that_hang_delay_one_pod_by_a_second_and_reject_none() {
    let cluster = Workloads::new();
    cluster.store("/v1/operator/service-claims", json!([{ "Service": "api", "Namespace": "shop" }]));
    cluster.hangs.store(true, Ordering::Relaxed);
    let (mut routes, started) = (routes(&cluster), Instant::now());
    for _ in 0..3 {
        assert_eq!(create_pod(&mut routes, "api").await["allowed"], true);
    }
    assert_eq!(started.elapsed().as_secs(), 1);
    cluster.hangs.store(false, Ordering::Relaxed);
    tokio::time::advance(Duration::from_secs(3)).await;
    assert_eq!(create_pod(&mut routes, "api").await["allowed"], false);
}

#[tokio::test(start_paused = true)]
async fn node_port_warns_at_the_pod_and_at_the_service_until_the_service_is_permissive() {
    let cluster = Workloads::new();
    cluster.add_pod("web-0", "web", json!({}));
    let service = cluster.add_service("edge", json!({ "type": "NodePort", "ports": [{ "port": 8080 }] }));
    cluster.store("/v1/config/proxy-defaults/global", json!({ "MutualTLSMode": "permissive" }));
    let mut routes = routes(&cluster);
    for (mode, warns) in [("strict", true), ("permissive", false)] {
        cluster.store("/v1/config/service-defaults/web", json!({ "MutualTLSMode": mode }));
        let of_service = send(&mut routes, "/validate/service", service.clone(), Value::Null).await;
        for response in [of_service, create_pod(&mut routes, "web").await] {
            assert_eq!(response["allowed"], true);
            assert_eq!(response["warnings"].to_string().contains("NodePort Service"), warns, "{mode}: {response}");
        }
    }
}

#[tokio::test]
async fn datacenter_without_a_profile_gets_a_warning_when_its_spec_is_written() {
    let datacenter = |profile: &str| json!({ "metadata": { "name": "dc1" }, "spec": { "profile": profile } });
    let mut routes = routes(&Workloads::new());
    for (new, old, warns) in [
        (datacenter("Lictor"), Value::Null, true),
        (datacenter("Lictor"), datacenter("ConsulK8s"), true),
        (datacenter("Lictor"), datacenter("Lictor"), false),
        (datacenter("Kubernetes"), Value::Null, false),
        (datacenter("ConsulK8s"), Value::Null, false),
    ] {
        let response = send(&mut routes, "/validate/datacenter", new, old).await;
        assert_eq!(response["allowed"], true);
        assert_eq!(response["warnings"].to_string().contains("apiVersion: lictor.dev/v1 "), warns, "{response}");
    }
}

#[tokio::test]
async fn every_change_of_the_profile_gets_a_warning() {
    let datacenter = |profile: &str| json!({ "metadata": { "name": "dc1" }, "spec": { "profile": profile } });
    let mut routes = routes(&Workloads::new());

    for old in ["Lictor", "ConsulK8s", "Kubernetes"] {
        for new in ["Lictor", "ConsulK8s", "Kubernetes"] {
            let response = send(&mut routes, "/validate/datacenter", datacenter(new), datacenter(old)).await;
            let warning = format!("spec.profile changes from {old} to {new}");
            assert_eq!(response["warnings"].to_string().contains(&warning), old != new, "{response}");
        }
    }
}

#[tokio::test]
async fn only_the_secret_path_stores_a_user_and_a_dry_run_stores_none() {
    let cluster = Workloads::new();
    let secret_path = authors(&cluster).webhook_path().unwrap();
    let datacenter = |generation: i64| {
        let metadata = json!({ "name": "dc1", "uid": "u", "generation": generation });
        json!({ "apiVersion": "lictor.dev/v1alpha1", "kind": "ConsulDatacenter", "metadata": metadata })
    };
    let updated: DynamicObject = serde_json::from_value(datacenter(2)).unwrap();
    let change = crate::k8s::authors::Change::of_datacenter(&updated);
    for (path, is_dry_run, status, expected) in
        [("/record/guess", false, 404, None), (&secret_path, true, 200, None), (&secret_path, false, 200, Some("ann"))]
    {
        let request = json!({
            "uid": "u",
            "kind": { "group": "", "version": "v1", "kind": "" },
            "resource": { "group": "", "version": "v1", "resource": "" },
            "operation": "UPDATE", "userInfo": { "username": "ann" }, "name": "dc1", "dryRun": is_dry_run,
            "object": datacenter(2), "oldObject": datacenter(1),
        });
        let review = json!({ "apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "request": request });
        let request = http::Request::post(path).header("content-type", "application/json");
        let response = routes(&cluster).call(request.body(Body::from(review.to_string())).unwrap()).await.unwrap();
        assert_eq!(response.status(), status);
        assert_eq!(authors(&cluster).user_of(&change, None).await.as_deref(), expected);
    }
}
