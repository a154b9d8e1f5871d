//! Transparent mode.

use super::*;

fn transparent() -> Case {
    Case::new().annotations(json!({ "transparent-proxy": "true" }))
}

#[test]
fn annotation_then_namespace_then_datacenter_decides() {
    let label = |value: &str| json!({ "labels": { "consul.hashicorp.com/transparent-proxy": value } });
    for (case, expected) in [
        (Case::new(), false),
        (Case::new().datacenter(json!({ "inject": { "transparent": true } })), true),
        (Case::new().namespace(label("true")), true),
        (Case::new().consul_profile().namespace(label("false")), false),
        (transparent().namespace(label("false")), true),
    ] {
        assert_eq!(!case.admit().document("LICTOR_REDIRECT").is_null(), expected, "{}", case.namespace);
    }
}

#[test]
fn init_container_with_net_admin_runs_before_the_sidecar() {
    let excluded = json!({
        "transparent-proxy-exclude-inbound-ports": "admin, 7",
        "transparent-proxy-exclude-outbound-cidrs": "10.0.0.0/8,fd00::1",
        "consul-dns": "false",
    });
    let admitted = transparent().annotations(excluded).spec(json!({ "initContainers": [{ "name": "own" }] })).admit();
    let names: Vec<_> = (0..3).map(|position| &admitted.pod["spec"]["initContainers"][position]["name"]).collect();
    assert_eq!(names, ["lictor-net", "lictor-sidecar", "own"]);
    let net = admitted.init("lictor-net");
    assert_eq!(net["securityContext"]["capabilities"], json!({ "add": ["NET_ADMIN"], "drop": ["ALL"] }));
    assert_eq!(net["resources"], admitted.sidecar()["resources"]);
    assert_eq!(admitted.sidecar()["securityContext"]["runAsUser"], 13370);
    let rules = admitted.document("LICTOR_REDIRECT");
    assert_eq!(net["env"][0]["value"], rules.to_string());
    assert_eq!((&rules["excludeInboundPorts"], &rules["dnsPort"]), (&json!([9090, 7]), &Value::Null));
    assert_eq!(rules["excludeOutboundCidrs"], json!(["10.0.0.0/8", "fd00::1"]));
}

#[test]
fn cni_mode_needs_no_privileges_and_uses_assigned_uids() {
    let namespace = json!({
        "labels": { "pod-security.kubernetes.io/enforce": "restricted" },
        "annotations": { "openshift.io/sa.scc.uid-range": "1000660000/10000" },
    });
    let case = transparent().namespace(namespace.clone()).datacenter(json!({ "inject": { "redirect": "CNI" } }));
    let admitted = Case { has_cni: true, ..case }.admit();
    let rules = admitted.document("LICTOR_REDIRECT");
    assert!(admitted.init("lictor-net").is_null());
    assert_eq!(admitted.pod["metadata"]["annotations"]["lictor.dev/redirect-config"], rules.to_string());
    assert_eq!(rules["proxyUid"], 1_000_669_999);
    for admitted in [admitted, Case::new().namespace(namespace).admit()] {
        assert_eq!(admitted.sidecar()["securityContext"]["runAsUser"], 1_000_669_999);
    }
}

#[test]
fn init_container_on_openshift_gets_a_warning() {
    let namespace = json!({ "annotations": { "openshift.io/sa.scc.uid-range": "1000660000/10000" } });
    transparent().namespace(namespace).admit().assert_warns("restricted SCCs reject the init container");
}

#[test]
fn multus_gets_the_rules_after_the_networks_of_the_pod() {
    const NETWORKS: &str = "k8s.v1.cni.cncf.io/networks";
    let case = transparent().datacenter(json!({ "inject": { "redirect": "CNI" } }));
    let chained = Case { has_cni: true, ..case };
    assert!(chained.admit().pod["metadata"]["annotations"][NETWORKS].is_null());
    let case = Case { uses_multus: true, ..chained };
    let with_mac = json!({ "name": "a", "mac": "02:00:00:00:00:01" });
    for (own, expected) in [
        (Value::Null, json!([])),
        (json!("a, net/b@eth1"), json!([{ "name": "a" }, { "namespace": "net", "name": "b", "interface": "eth1" }])),
        (json!([{ "name": "lictor-cni", "namespace": "default" }, with_mac]).to_string().into(), json!([with_mac])),
    ] {
        let admitted = case.clone().annotations(json!({ NETWORKS: own })).admit();
        let annotation = admitted.pod["metadata"]["annotations"][NETWORKS].as_str().unwrap();
        let mut networks: Vec<Value> = serde_json::from_str(annotation).unwrap();
        let arguments = json!({ "lictor.dev/redirect-config": admitted.document("LICTOR_REDIRECT").to_string() });
        let ours = json!({ "name": "lictor-cni", "namespace": "default", "cni-args": arguments });
        assert_eq!((networks.pop(), json!(networks)), (Some(ours), expected));
    }
    case.annotations(json!({ NETWORKS: "[{" })).assert_refused("expected a JSON list");
}

#[test]
fn pod_that_cannot_be_redirected_is_rejected() {
    let baseline = json!({ "labels": { "pod-security.kubernetes.io/enforce": "baseline" } });
    let shared_uid = json!({ "securityContext": { "runAsUser": 13370 } });
    for (case, expected) in [
        (transparent().namespace(baseline), "level \"baseline\" forbids"),
        (transparent().datacenter(json!({ "inject": { "redirect": "CNI" } })), "plugin is not installed"),
        (transparent().spec(shared_uid.clone()), "container \"main\" runs as the sidecar's user"),
        (transparent().container(shared_uid), "container \"main\" runs as the sidecar's user"),
        (transparent().annotations(json!({ "lictor.dev/upstreams": "api:15001" })), "needs port 15001"),
        (transparent().annotations(json!({ "transparent-proxy-exclude-outbound-cidrs": "10.0.0.0/33" })), "CIDR block"),
    ] {
        case.assert_refused(expected);
    }
}

#[test]
fn probes_and_hooks_go_through_the_health_port() {
    let headers = json!([{ "name": "Host", "value": "shop" }]);
    let case = transparent().container(json!({
        "livenessProbe": { "tcpSocket": { "port": "http" }, "timeoutSeconds": 4 },
        "readinessProbe": { "httpGet": { "port": 8443, "path": "/r?x=1", "scheme": "HTTPS", "httpHeaders": headers } },
        "startupProbe": { "exec": { "command": ["true"] } },
        "lifecycle": { "preStop": { "httpGet": { "port": 8080, "path": "/quit" } } },
    }));
    let admitted = case.admit();
    let relay = |kind: &str| json!({ "path": format!("/app-health/main/{kind}"), "port": 20001 });
    let application = admitted.application();
    assert_eq!(application["livenessProbe"]["httpGet"]["path"], relay("livez")["path"]);
    assert_eq!(application["readinessProbe"], json!({ "httpGet": relay("readyz") }));
    assert_eq!(application["lifecycle"]["preStop"], json!({ "httpGet": relay("prestop") }));
    assert_eq!(application["startupProbe"], json!({ "exec": { "command": ["true"] } }));
    let targets = &admitted.config()["appHealth"];
    assert_eq!(targets["/app-health/main/livez"]["port"], 8080);
    assert_eq!(
        targets["/app-health/main/readyz"]["action"]["http"],
        json!({ "path": "/r?x=1", "isHttps": true, "headers": [["Host", "shop"]] })
    );

    let unchanged = case.clone().annotations(json!({ "transparent-proxy-overwrite-probes": "false" })).admit();
    assert_eq!(unchanged.application(), &case.pod["spec"]["containers"][0]);
    unchanged.assert_warns("the kubelet cannot reach port");
}
