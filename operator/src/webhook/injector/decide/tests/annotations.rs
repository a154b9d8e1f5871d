//! consul-k8s' annotations: each has its effect or causes a warning.

use super::*;
use crate::webhook::injector::keys;

#[test]
fn no_known_key_is_ignored_silently() {
    for case in [Case::new(), Case::new().consul_profile()] {
        let without = case.admit().pod["spec"].clone();
        for key in keys::all() {
            // A value that is never a default.
            let annotated = case.clone().annotations(json!({ key: "1234" }));
            let Review { verdict, warnings, .. } = annotated.review();
            let is_noticed = matches!(verdict, Verdict::Refuse(_)) || !warnings.is_empty();
            assert!(is_noticed || annotated.admit().pod["spec"] != without, "{key}");
        }
    }
}

#[test]
fn unused_keys_get_a_reason_or_the_nearest_key() {
    for (key, expected) in [
        ("envoy-extra-args", "the sidecar is not Envoy"),
        ("transparent-proxy-exclude-uids", "not in transparent mode"),
        ("kubernetes-service", "spec.inject.naming"),
        ("connect-service-upstream", "did you mean consul.hashicorp.com/connect-service-upstreams?"),
        ("lictor.dev/upstream", "did you mean lictor.dev/upstreams?"),
    ] {
        Case::new().annotations(json!({ key: "1" })).admit().assert_warns(expected);
    }
}

#[test]
fn bad_value_warns_by_default_and_rejects_under_the_consul_profile() {
    for (annotations, expected) in [
        (json!({ "sidecar-proxy-cpu-limit": "lots" }), "expected a quantity"),
        (json!({ "sidecar-proxy-cpu-limit": "1", "sidecar-proxy-cpu-request": "1500m" }), "it is below"),
        (json!({ "service-meta-a.b": "c" }), "a meta key has"),
        (json!({ "gateway-kind": "mesh-gateway" }), "use a Gateway"),
        (json!({ "enable-metrics": "true", "prometheus-cert-file": "/tls.crt" }), "metrics over TLS"),
        (json!({ "enable-metrics": "true", "prometheus-scrape-port": "9090" }), "port 9090 is in use"),
    ] {
        let case = Case::new().annotations(annotations);
        let admitted = case.admit();
        admitted.assert_warns(expected);
        assert!(admitted.config()["metrics"].is_null());
        case.consul_profile().assert_refused(expected);
    }
}

#[test]
fn tags_and_meta_reach_the_sidecar_unexpanded() {
    let annotations = json!({ "service-tags": "v1, a\\,b,$POD_NAME", "service-meta-team": "$(HOME)" });
    let admitted = Case::new().annotations(annotations).admit();
    assert_eq!(admitted.config()["tags"], json!(["v1", "a,b", "$POD_NAME"]));
    assert_eq!(admitted.config()["meta"], json!({ "team": "$(HOME)" }));
    assert!(!admitted.sidecar()["env"].to_string().contains('$'), "the kubelet would expand it");
}

#[test]
fn metrics_are_announced_merged_and_not_redirected() {
    let merging =
        json!({ "enable-metrics-merging": "true", "service-metrics-port": "admin", "transparent-proxy": "1" });
    let case = Case::new().datacenter(json!({ "inject": { "metrics": true } }));
    let admitted = case.clone().annotations(merging).admit();
    let expected = json!({ "port": 20200, "path": "/metrics", "application": [9090, "/metrics"] });
    assert_eq!(admitted.config()["metrics"], expected);
    assert_eq!(admitted.pod["metadata"]["annotations"]["prometheus.io/port"], "20200");
    assert_eq!(admitted.document("LICTOR_REDIRECT")["sidecarPorts"], json!([20000, 20001, 20200]));
    assert!(case.annotations(json!({ "enable-metrics": "false" })).admit().config()["metrics"].is_null());
}

#[test]
fn consul_profile_adds_what_its_applications_expect() {
    let annotations = json!({ "connect-service-upstreams": "order-db:5432", "connect-inject-mount-volume": "main" });
    let case = Case::new().annotations(annotations).service("web", json!([8080]), json!({}));
    let admitted = case.clone().consul_profile().admit();
    assert_eq!(
        admitted.application()["env"],
        json!([
            { "name": "ORDER_DB_CONNECT_SERVICE_HOST", "value": "127.0.0.1" },
            { "name": "ORDER_DB_CONNECT_SERVICE_PORT", "value": "5432" },
        ])
    );
    assert_eq!(admitted.application()["volumeMounts"][0]["mountPath"], "/consul/connect-inject");
    assert_eq!(admitted.pod["metadata"]["labels"]["consul.hashicorp.com/connect-inject-status"], "injected");
    assert_eq!(admitted.config()["meta"]["k8s-service-name"], "web");
    assert_eq!(admitted.config()["graceful"]["port"], 20600);
    assert!(!admitted.init("lictor-net").is_null());
    let plain = case.admit();
    assert!(plain.application()["env"].is_null() && plain.config()["graceful"].is_null());
}

#[test]
fn resources_fit_the_pod_and_yield_to_settings() {
    let sized = |requests: Value| {
        Case::new()
            .container(json!({ "resources": { "requests": requests, "limits": { "cpu": "2", "memory": "1Gi" } } }))
    };
    let (burstable, guaranteed) = (sized(json!({ "cpu": "1" })), sized(json!({ "cpu": "2000m", "memory": "1024Mi" })));
    let small = Case::new().container(json!({ "resources": { "limits": { "cpu": "10m" } } }));
    let configured = json!({ "inject": { "resources": { "requests": { "cpu": "1" }, "limits": { "cpu": "2" } } } });
    // CPU request and limit, then memory request and limit.
    for (case, expected) in [
        (Case::new(), "20m - 32Mi 128Mi"),
        (burstable.clone(), "20m - 32Mi 128Mi"),
        (Case { has_cpu_quota: true, ..burstable }, "20m 250m 32Mi 128Mi"),
        (
            Case { has_cpu_quota: true, ..small.annotations(json!({ "sidecar-proxy-cpu-request": "5m" })) },
            "5m 10m 32Mi 128Mi",
        ),
        (guaranteed.clone(), "250m 250m 128Mi 128Mi"),
        (guaranteed.annotations(json!({ "sidecar-proxy-cpu-request": "50m" })), "50m 50m 128Mi 128Mi"),
        (Case::new().spec(json!({ "resources": { "limits": { "memory": "64Mi" } } })), "20m - - -"),
        (Case::new().annotations(json!({ "sidecar-proxy-memory-request": "1G" })), "20m - 1G 1G"),
        (Case::new().annotations(json!({ "sidecar-proxy-memory-limit": "20Mi" })), "20m - 20Mi 20Mi"),
        (Case::new().annotations(json!({ "sidecar-proxy-memory-limit": "0" })), "20m - 32Mi -"),
        (Case::new().datacenter(configured.clone()), "1 2 32Mi 128Mi"),
        (
            Case::new().datacenter(configured).annotations(json!({ "sidecar-proxy-cpu-limit": "0.5" })),
            "0.5 0.5 32Mi 128Mi",
        ),
    ] {
        let admitted = case.admit();
        let value = |(side, name): (&str, &str)| admitted.sidecar()["resources"][side][name].as_str().unwrap_or("-");
        let actual = [("requests", "cpu"), ("limits", "cpu"), ("requests", "memory"), ("limits", "memory")].map(value);
        assert_eq!(actual.join(" "), expected, "{}", case.pod);
    }
}
