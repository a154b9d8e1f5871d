//! The sidecar's ports, addresses and name servers.

use super::*;
use crate::k8s::cluster::{Cluster, OF_TEST};

fn declaring(port: Value) -> Case {
    Case::new().kubernetes_profile().container(json!({ "ports": [{ "containerPort": 8080 }, port] }))
}

#[test]
fn loopback_listeners_move_wherever_the_pod_declares_their_port() {
    let case = Case::new().kubernetes_profile();
    for (port, field, flag, moved) in
        [(8500, "httpPort", "-http-address", 20125), (8600, "dnsPort", "-dns-address", 20127)]
    {
        assert!(case.admit().config()[field].is_null() && case.admit().flags(flag).is_empty());
        for case in [
            declaring(json!({ "containerPort": port })),
            case.clone().container(json!({ "ports": [{ "containerPort": port }] })),
            case.clone().service("web", json!([8080, port]), json!({})),
            case.clone().container(json!({ "livenessProbe": { "tcpSocket": { "port": port } } })),
            case.clone().annotations(json!({ "lictor.dev/services": format!("web:{port}") })),
            case.clone().annotations(json!({ "lictor.dev/upstreams": format!("api:{port}") })),
        ] {
            let admitted = case.admit();
            assert_eq!(admitted.config()[field], moved, "{}", case.pod);
            assert_eq!(admitted.flags(flag), [format!("127.0.0.1:{moved}")]);
            assert_eq!(admitted.document("LICTOR_REDIRECT")["dnsPort"], if port == 8600 { moved } else { 8600 });
        }
    }
    assert_eq!(declaring(json!({ "containerPort": 8600, "protocol": "UDP" })).admit().config()["dnsPort"], 20127);
    assert_eq!(case.service("web", json!([8080, 8600]), json!({})).admit().config()["meshPorts"], json!([8600]));
}

#[test]
fn consul_clients_follow_the_moved_http_port() {
    let variable = |value: &str| json!([{ "name": "CONSUL_HTTP_ADDR", "value": value }]);
    let case = Case::new().service("web", json!([8500]), json!({}));
    let with = |value: &str| case.clone().container(json!({ "env": variable(value) }));
    for (case, expected) in [
        (case.clone(), variable("127.0.0.1:20125")),
        (with("http://localhost:8500"), variable("http://localhost:20125")),
        (with("consul.example:8500"), variable("consul.example:8500")),
        (with("localhost:8500").container(json!({ "ports": [{ "containerPort": 8500 }] })), variable("localhost:8500")),
        (case.clone().container(json!({ "envFrom": [{ "configMapRef": { "name": "own" } }] })), Value::Null),
        (Case::new().annotations(json!({ "lictor.dev/upstreams": "other:8500" })), Value::Null),
        (Case::new(), Value::Null),
    ] {
        assert_eq!(case.admit().application()["env"], expected, "{}", case.pod);
    }
}

#[test]
fn port_that_the_sidecar_needs_is_rejected_with_its_field() {
    let case = Case::new().kubernetes_profile();
    for port in [20000, 20001, 15001, 15006] {
        let expected = format!("port {port} is reserved for the sidecar");
        let field = "spec.containers[0].ports[1].containerPort";
        declaring(json!({ "containerPort": port })).assert_refused(&format!("{field}: {expected}"));
        let init = json!({ "initContainers": [{ "name": "own", "ports": [{ "containerPort": port }] }] });
        case.clone().spec(init).assert_refused("spec.initContainers[0].ports[0].containerPort");
        let field = "the targetPort of port 80 of the Service \"web\"";
        case.clone().service("web", json!([port]), json!({})).assert_refused(&format!("{field}: {expected}"));
    }
    for case in [
        declaring(json!({ "containerPort": 20050 })),
        declaring(json!({ "containerPort": 20000, "protocol": "UDP" })),
        declaring(json!({ "containerPort": 15001 })).annotations(json!({ "transparent-proxy": "false" })),
        case.clone().service("web-metrics", json!([20001]), json!({})),
        case.service("web-stats", json!(["lictor-health", 20200]), json!({})),
    ] {
        let admitted = case.admit();
        assert_eq!(
            (admitted.flags("-service"), &admitted.config()["meshPorts"]),
            (vec!["apps_web:8080"], &Value::Null)
        );
    }
}

#[test]
fn upstream_on_a_privileged_port_gets_the_sysctl() {
    let sysctl = |value: &str| json!({ "name": "net.ipv4.ip_unprivileged_port_start", "value": value });
    let other = json!({ "name": "net.ipv4.tcp_syncookies", "value": "1" });
    let case = |port: u16, own: Value| {
        let case = Case::new().annotations(json!({ "lictor.dev/upstreams": format!("api:{port}") }));
        case.spec(json!({ "securityContext": { "sysctls": own } }))
    };
    for (case, expected) in [
        (case(1024, Value::Null), Value::Null),
        (case(443, Value::Null), json!([sysctl("0")])),
        (case(443, json!([other])), json!([other, sysctl("0")])),
        (case(443, json!([sysctl("443")])), json!([sysctl("443")])),
    ] {
        assert_eq!(case.admit().pod["spec"]["securityContext"]["sysctls"], expected);
    }
    case(80, json!([sysctl("443")])).assert_refused("cannot listen on port 80, because spec.securityContext.sysctls");
}

#[test]
fn source_address_is_on_loopback_or_the_pods_own() {
    let case = |value: &str| Case::new().annotations(json!({ "lictor.dev/source-address": value }));
    for (value, expected) in [("127.0.0.1", "127.0.0.1"), ("127.9.0.6", "127.9.0.6"), ("pod", "0.0.0.0")] {
        assert_eq!(case(value).kubernetes_profile().admit().config()["sourceAddress"], expected);
    }
    for value in ["10.0.0.1", "::1", "127.0.0.0", "127.255.255.255", "0.0.0.0", ""] {
        case(value).kubernetes_profile().assert_refused("an address of 127.0.0.0/8");
        case(value).admit().assert_warns("an address of 127.0.0.0/8");
    }
}

#[test]
fn callers_keep_their_addresses_by_the_annotation_or_else_by_the_datacenter() {
    for (default, annotation, expected) in [
        ("Pod", Value::Null, false),
        ("Pod", json!("caller"), true),
        ("Caller", Value::Null, true),
        ("Caller", json!("pod"), false),
    ] {
        let case = Case::new().kubernetes_profile().datacenter(json!({ "sourceAddress": default }));
        let admitted = case.annotations(json!({ "lictor.dev/source-address": annotation })).admit();

        assert_eq!(admitted.pod.to_string().contains("restoresCallers"), expected, "{default}, {annotation}");
    }
}

#[test]
fn sidecar_of_a_pod_with_other_name_servers_gets_the_clusters() {
    let name_servers = vec!["10.96.0.10".parse().expect("an address")];
    OF_TEST.set(Some(Box::leak(Box::new(Cluster { name_servers, ..Cluster::default() }))));
    let passed = |policy: &str| Case::new().spec(json!({ "dnsPolicy": policy })).admit().config()["nameServers"].take();
    assert_eq!(
        ["None", "Default", "ClusterFirst"].map(passed),
        [json!(["10.96.0.10"]), json!(["10.96.0.10"]), Value::Null]
    );
}
