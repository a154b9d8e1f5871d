//! Calls that reach a mesh pod without mTLS.

use super::*;

const RESETS: &str = "pod demo/api-1 is strict, so it resets calls without mTLS to its port 8080";

fn make_permissive(fixture: &mut Fixture) {
    fixture.set("/v1/config/service-defaults", json!([{"Name": "api", "MutualTLSMode": "permissive"}]));
}

#[tokio::test]
async fn strict_pod_resets_callers_of_its_node_port_host_port_and_external_address() {
    let mut fixture = Fixture::transparent();
    let status = json!({"addresses": [{"type": "InternalIP", "address": "172.18.0.2"}]});
    fixture.api.hold("/api/v1/nodes/n1", json!({"metadata": {"name": "n1"}, "status": status}));
    let ports = json!([{"port": 80, "targetPort": 8080, "nodePort": 30080}]);
    fixture.service("public", json!({"type": "NodePort", "ports": ports, "externalIPs": ["192.0.2.7"]}));
    fixture.callee["spec"]["containers"][0]["ports"] = json!([{"containerPort": 8080, "hostPort": 8888}]);
    let targets = ["172.18.0.2:30080", "172.18.0.2:8888", "192.0.2.7:80"];
    for target in targets {
        fixture.assert_step(target, "mtls", Outcome::Failed, RESETS).await;
    }
    fixture.assert_step("192.0.2.8:30080", "name", Outcome::Warning, "is outside the mesh").await;
    make_permissive(&mut fixture);
    for target in targets {
        fixture.assert_step(target, "mtls", Outcome::Ok, "permissive").await;
    }
}

#[tokio::test]
async fn pod_without_a_sidecar_is_stopped_only_by_a_strict_port() {
    let mut fixture = Fixture::transparent();
    fixture.caller["spec"]["initContainers"] = json!([]);
    fixture.assert_step("http://api", "mtls", Outcome::Failed, "transparent-proxy-exclude-inbound-ports").await;
    fixture.assert_step("http://gone", "name", Outcome::Failed, "does not resolve").await;
    fixture.assert_step("https://www.example.com", "pod", Outcome::Warning, "has no sidecar").await;

    fixture.set("/v1/config/proxy-defaults/global", json!({"MutualTLSMode": "permissive"}));
    fixture.assert_step("http://api", "mtls", Outcome::Ok, "permissive").await;
    fixture.set("/v1/config/service-defaults", json!([{"Name": "api", "MutualTLSMode": "strict"}]));
    fixture.assert_step("10.0.0.1:8080", "mtls", Outcome::Failed, RESETS).await;

    let excluded = pod("api", 1, &[], Some(json!({"excludeInboundPorts": [8080]})));
    fixture.callee["spec"] = excluded["spec"].clone();
    fixture.assert_step("http://api", "mtls", Outcome::Ok, "the port is excluded").await;
    fixture.listen(&["127.0.0.1:8080"]);
    fixture.assert_step("http://api", "port", Outcome::Failed, "a call without mTLS never reaches").await;
}

#[tokio::test]
async fn fix_for_a_pod_outside_the_members_is_no_annotation() {
    let mut fixture = Fixture::transparent();
    fixture.caller["spec"]["initContainers"] = json!([]);
    fixture.api.hold("/api/v1/namespaces/demo", json!({"metadata": {"name": "demo"}}));

    let report = fixture.report("https://www.example.com").await.to_string();

    assert!(report.contains("kubectl lictor doctor -n demo") && !report.contains("annotations"), "{report}");
}

#[tokio::test]
async fn calls_that_skip_the_sidecar_of_the_caller_are_reset_too() {
    let mut excluded_user = Fixture::new(&[], Some(json!({"excludeUids": [7]})));
    excluded_user.caller["spec"]["securityContext"] = json!({"runAsUser": 7});
    let mut not_transparent = Fixture::transparent();
    not_transparent.caller = pod("web", 9, &[], None);
    for mut fixture in [Fixture::new(&[], Some(json!({"excludeOutboundPorts": [80]}))), excluded_user, not_transparent]
    {
        fixture.assert_step("http://api", "mtls", Outcome::Failed, RESETS).await;
        make_permissive(&mut fixture);
        fixture.assert_step("http://api", "mtls", Outcome::Ok, "permissive").await;
    }
}

#[tokio::test]
async fn user_of_the_sidecar_is_found_by_status_socket_or_the_record_of_the_destination() {
    let mut reported = Fixture::transparent();
    let user = json!({"linux": {"uid": 13370, "gid": 0}});
    reported.caller["status"]["containerStatuses"] = json!([{"name": "web", "user": user}]);
    reported.assert_step("api", "pod", Outcome::Failed, "container web runs as the sidecar's user 13370").await;

    let mut fixture = Fixture::transparent();
    for (port, result, part) in [(8080, Outcome::Failed, "user 13370"), (20_000, Outcome::Ok, "transparent")] {
        let listeners = json!([{"address": format!("0.0.0.0:{port}"), "uid": 13370}]);
        fixture.caller_reports.insert("/listeners".to_owned(), listeners.to_string().into_bytes());
        fixture.assert_step("api", "pod", result, part).await;
    }
    for (peer, result, part) in [("10.0.0.8", Outcome::Ok, "no failure"), ("10.0.0.9", Outcome::Failed, "user 13370")] {
        let failures = json!([{"isInbound": true, "peerAddress": peer, "port": 8080, "cause": "PlainText"}]);
        fixture.callee_reports.insert("/failures".to_owned(), failures.to_string().into_bytes());
        fixture.assert_step("api", "failures", result, part).await;
    }
    fixture.caller["spec"]["securityContext"] = json!({"runAsUser": 1000});
    fixture.assert_step("api", "failures", Outcome::Ok, "no failure").await;
}
