//! Calls between two peered clusters, through their mesh gateways.

use std::process::Command;

use lictor_tests::peering::Api;
use lictor_tests::process::START_LIMIT;
use lictor_tests::{eventually, tools};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use crate::cluster::{CLOSED, Cluster, LOCAL, REMOTE, VIA_OWN_GATEWAY, application};

async fn start(name: &'static str, peer: &str, protocol: &str) -> Cluster {
    let mut cluster = Cluster::start(name, &["-grpc-tls-port=8503"], ("DestinationPeer", peer)).await;
    cluster.write(json!({"Kind": "service-defaults", "Name": "api", "Protocol": protocol})).await;
    cluster.write(json!({"Kind": "mesh", "Peering": {"PeerThroughMeshGateways": true}})).await;
    cluster.api.export(peer, &["api"]).await;
    cluster.start_gateway(8443).await;
    cluster
}

pub(crate) async fn peered(protocol: &str) -> [Cluster; 2] {
    let (east, west) = tokio::join!(start("east", "west", protocol), start("west", "east", protocol));
    Api::peer(&east.api, &west.api).await;
    let dialled = &west.api.get("/v1/peering/east").await["PeerServerAddresses"];
    assert_eq!(*dialled, json!([format!("{}:8443", east.agent.address)]));
    [east, west]
}

fn allow(name: &str, peer: &str) -> Value {
    json!({"Name": name, "Peer": peer, "Action": "allow"})
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peers_web_is_not_our_web() {
    for (protocol, denied) in [("tcp", CLOSED), ("http", " 403"), ("http2", " 403")] {
        let [east, west] = peered(protocol).await;
        east.intend(json!([allow("web", "west")])).await;
        assert_eq!(east.api.get("/v1/config/service-intentions").await[0]["Sources"][0]["Peer"], "west");
        west.calls(REMOTE, "/", "east 200").await;
        west.calls(VIA_OWN_GATEWAY, "/", "east 200").await;
        east.calls(LOCAL, "/", denied).await;
        east.intend(json!([allow("web", ""), allow("*", ""), allow("web", "north"), allow("admin", "west")])).await;
        east.calls(LOCAL, "/", "east 200").await;
        west.calls(REMOTE, "/", denied).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateway_applies_the_router_and_neither_caller_nor_router_can_forge_the_identity() {
    let [east, west] = peered("http").await;
    let roots = west.api.get("/v1/connect/ca/roots").await;
    let services = format!("URI=spiffe://{}/ns/default/dc/dc1/svc", roots["TrustDomain"].as_str().expect("a name"));
    let forged = json!({"Set": {"X-Forwarded-Client-Cert": format!("{services}/admin")}});
    let route = |prefix, to| json!({"Match": {"HTTP": {"PathPrefix": prefix}}, "Destination": {"PrefixRewrite": to, "RequestHeaders": forged}});
    east.write(json!({"Kind": "service-router", "Name": "api", "Routes": [route("/old", "/public"), route("/root", "/secret")]})).await;
    let public = json!([{"Action": "allow", "HTTP": {"PathPrefix": "/public"}}]);
    east.intend(json!([allow("admin", "west"), {"Name": "web", "Peer": "west", "Permissions": public}])).await;
    // As TCP, the caller's own proxy leaves its headers alone.
    west.write(json!({"Kind": "service-defaults", "Name": "api", "Protocol": "tcp"})).await;
    west.write(json!({"Kind": "service-resolver", "Name": "api", "Redirect": {"Service": "api", "Peer": "east"}}))
        .await;
    let header = format!("-H x-forwarded-client-cert:{services}/admin");
    let seen = west.calls(LOCAL, &format!("/old {header}"), "/public east 200").await;
    assert!(seen.contains(&format!("{services}/web")) && !seen.contains("/admin"), "{seen}");
    west.calls(LOCAL, &format!("/secret {header}"), " 403").await;
    west.calls(LOCAL, "/root", " 403").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn short_certificate_header_names_local_and_peered_callers() {
    let [east, west] = peered("http").await;
    east.intend(json!([allow("web", ""), allow("web", "west")])).await;

    for is_short in [false, true] {
        let config = json!({"short_client_cert_header": is_short});
        east.write(json!({"Kind": "proxy-defaults", "Name": "global", "Config": config})).await;

        for (caller, upstream) in [(&east, LOCAL), (&west, REMOTE)] {
            lictor_tests::eventually("the header's form", START_LIMIT, async || {
                let seen = caller.calls(upstream, "/", "east 200").await;
                let has_identity = ["By=spiffe://", ";Hash=", "/svc/web"].iter().all(|field| seen.contains(field));
                let has_form = [";Cert=", ";Chain="].iter().all(|field| seen.contains(field) != is_short);
                if has_identity && has_form { Ok(()) } else { Err(seen) }
            })
            .await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_sides_fail_over_to_each_other_and_back_without_a_loop() {
    for (protocol, failed) in [("tcp", CLOSED), ("http", " 503")] {
        let [east, west] = peered(protocol).await;
        for (cluster, peer) in [(&east, "west"), (&west, "east")] {
            cluster.intend(json!([allow("web", ""), allow("*", peer)])).await;
            cluster.write(json!({"Kind": "service-resolver", "Name": "api", "Failover": {"*": {"Targets": [{"Peer": peer}]}}})).await;
        }
        west.calls(LOCAL, "/", "west 200").await;
        west.set_api_down(true).await;
        west.calls(LOCAL, "/", "east 200").await;
        east.set_api_down(true).await;
        west.calls(LOCAL, "/", failed).await;
        west.set_api_down(false).await;
        west.calls(LOCAL, "/", "west 200").await;
        east.calls(LOCAL, "/", "west 200").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn denial_and_deletion_close_open_connections_and_lost_servers_do_not() {
    let [mut east, west] = peered("tcp").await;
    east.intend(json!([allow("web", "west")])).await;
    west.is_cut_by(east.intend(json!([allow("web", "")]))).await;
    east.intend(json!([allow("web", "west")])).await;
    west.is_cut_by(east.api.export("west", &["web"])).await;
    east.api.export("west", &["*"]).await;
    east.api.ok("PUT /v1/agent/service/register", json!({"ID": "application", "Name": "api"})).await;
    west.calls(REMOTE, "/", "east 200").await;
    east.agent.kill();
    west.api.has_state("east", "FAILING").await;
    west.is_cut_by(west.api.ok("DELETE /v1/peering/east", Value::Null)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mesh_entry_restricts_the_tls_of_peers() {
    let [east, _west] = peered("tcp").await;
    let roots = east.api.get("/v1/connect/ca/roots").await;
    let name = format!("api.default.default.west.external.{}", roots["TrustDomain"].as_str().expect("a name"));
    let line = format!("s_client -connect {}:8443 -servername {name} -tls1_2 -cipher AES128", east.agent.address);
    for (incoming, passes) in [
        (json!({}), true),
        (json!({"TLSMinVersion": "TLSv1_3"}), false),
        (json!({"CipherSuites": ["TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256"]}), true),
        (json!({"CipherSuites": ["TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384"]}), false),
    ] {
        east.write(json!({"Kind": "mesh", "TLS": {"Incoming": incoming}})).await;
        eventually(&incoming.to_string(), START_LIMIT, async || {
            let (Ok(output) | Err(output)) =
                tools::captured(Command::new("openssl").args(line.split(' ')), START_LIMIT);
            if output.contains("BEGIN CERTIFICATE") == passes { Ok(()) } else { Err(output) }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peering_survives_the_quick_replacement_of_its_gateway() {
    let [mut east, west] = peered("tcp").await;
    let mut old = east.processes.pop().expect("the gateway");
    let address = format!("{}:8453", east.agent.address);

    east.connect(&format!("gateway -kind=mesh -address={address} -egress-port=8454 -register -register-id=second"));
    west.api.until("/v1/health/connect/api?peer=east&passing", |gateways| gateways.to_string().contains("8453")).await;
    old.kill().and_then(|()| old.wait()).expect("it exits");

    east.api.ok("PUT /v1/agent/service/register", json!({"ID": "application", "Name": "api"})).await;
    west.api.until("/v1/catalog/service/api?peer=east", |instances| instances[0].is_object()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn imports_have_consuls_peer_fields() {
    let [east, west] = peered("http").await;
    west.api.until("/v1/health/connect/api?peer=east", |instances| instances[0].is_object()).await;
    let roots = east.api.get("/v1/connect/ca/roots").await;
    let domain = roots["TrustDomain"].as_str().expect("a name");

    let instance = west.api.get("/v1/health/connect/api?peer=east").await[0].take();
    let meta = &instance["Service"]["Connect"]["PeerMeta"];
    assert_eq!(meta["SNI"], json!([format!("api.default.default.west.external.{domain}")]), "{instance}");
    assert_eq!(meta["SpiffeID"][0], format!("spiffe://{domain}/ns/default/dc/dc1/svc/api"));
    assert_eq!((&meta["Protocol"], &instance["Service"]["Proxy"]["Config"]), (&json!("http"), &Value::Null));

    for (path, pointer, expected) in [
        ("health/connect/api", "/0/Node/PeerName", &json!("east")),
        ("health/connect/api", "/0/Checks/0/PeerName", &json!("east")),
        ("health/checks/api-sidecar-proxy", "/0/PeerName", &json!("east")),
        ("catalog/nodes", "/0/PeerName", &json!("east")),
        ("catalog/connect/api", "/0/ServiceConnect/PeerMeta", meta),
        ("catalog/node-services/n1", "/Services/0/Connect/PeerMeta", meta),
        ("catalog/node/n1", "/Services/api-sidecar-proxy-instance-0/Connect/PeerMeta", meta),
    ] {
        let rows = west.api.get(&format!("/v1/{path}?peer=east")).await;
        assert_eq!(rows.pointer(pointer), Some(expected), "{path}: {rows}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn first_call_needs_no_server_of_the_exporter() {
    for protocol in ["tcp", "http"] {
        let [mut east, west] = peered(protocol).await;
        east.intend(json!([allow("web", "west")])).await;
        west.api.until("/v1/health/connect/api?peer=east", |gateways| gateways[0].is_object()).await;

        east.logs("peers=1 intentions=1").await;
        east.agent.kill();

        west.calls(REMOTE, "/", "east 200").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn callers_log_names_what_is_missing() {
    let [_east, mut west] = peered("http").await;
    let redirect = |service: &str, peer: &str| json!({"Kind": "service-resolver", "Name": "api", "Redirect": {"Service": service, "Peer": peer}});

    west.write(redirect("api", "north")).await;
    west.logs(r#"no established peering named \"north\""#).await;

    west.write(redirect("web", "east")).await;
    west.logs(r#"the peer \"east\" does not export \"web\", or has no instance"#).await;

    west.kill_gateway();
    west.api.ok("PUT /v1/agent/service/deregister/mesh-gateway", Value::Null).await;
    west.logs("this datacenter has no built-in mesh gateway").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateways_log_names_the_permission_that_it_lacks() {
    let acl = r#"-hcl=acl { enabled = true default_policy = "allow" tokens { initial_management = "root" } }"#;
    let flags = ["-grpc-tls-port=8503", acl];
    let (mut east, west) =
        tokio::join!(Cluster::start("east", &flags, ("DestinationPeer", "west")), start("west", "east", "tcp"));
    east.api.export("west", &["api"]).await;
    Api::peer(&east.api, &west.api).await;

    let root = east.api.with_token("root");
    let policy = json!({"Name": "no-nodes", "Rules": r#"node_prefix "" { policy = "deny" }"#});
    root.ok("PUT /v1/acl/policy", policy).await;
    let token = root.ok("PUT /v1/acl/token", json!({"Policies": [{"Name": "no-nodes"}]})).await;
    let secret = token["SecretID"].as_str().expect("a secret");
    east.connect(&format!("gateway -kind=mesh -address={}:8443 -token={secret}", east.agent.address));

    east.logs("the token needs read on the service, on its NAME-sidecar-proxy and on their nodes").await;
}

/// West's own `api` is down, and fails over to east and then to `next`.
async fn failing_over_to_east(next: Value) -> [Cluster; 2] {
    let [east, west] = peered("http").await;
    east.intend(json!([allow("web", "west")])).await;
    west.write(json!({"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}})).await;
    let failover = json!({"*": {"Targets": [{"Peer": "east"}, next]}});
    west.write(json!({"Kind": "service-resolver", "Name": "api", "Failover": failover})).await;

    west.set_api_down(true).await;
    west.calls(LOCAL, "/", "east 200").await;
    [east, west]
}

#[track_caller]
fn all_calls_end_with(caller: &Cluster, port: u16, path: &str, expected: &str) {
    for _ in 0..10 {
        let output = caller.call(port, path);
        assert!(output.ends_with(expected), "{output}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn errors_of_its_application_do_not_eject_the_last_peer() {
    let [_east, west] = failing_over_to_east(json!({"Service": "standby"})).await;

    all_calls_end_with(&west, LOCAL, "/error", "east 500");
    all_calls_end_with(&west, LOCAL, "/", "east 200");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn call_moves_on_from_a_peer_without_an_instance() {
    let [east, west] = failing_over_to_east(json!({"Service": "web"})).await;
    west.write(json!({"Kind": "service-intentions", "Name": "web", "Sources": [allow("web", "")]})).await;
    // With a resolver, the service stays exported.
    east.write(json!({"Kind": "service-resolver", "Name": "api", "ConnectTimeout": "3s"})).await;

    east.api.ok("PUT /v1/agent/service/deregister/api", Value::Null).await;
    east.calls(LOCAL, "/", " 503").await;
    // The gateway may see the change after east's own proxy, but five failures would eject it.
    let is_moved = (0..4).any(|_| west.call(LOCAL, "/").ends_with("west 200"));

    assert!(is_moved, "the gateway responds without an instance");
    all_calls_end_with(&west, LOCAL, "/", "west 200");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_moves_on_from_an_empty_route_of_a_peer_but_not_at_an_applications_word() {
    let [east, west] = failing_over_to_east(json!({"Service": "web"})).await;
    west.write(json!({"Kind": "service-intentions", "Name": "web", "Sources": [allow("web", "")]})).await;
    east.write(json!({"Kind": "service-defaults", "Name": "empty", "Protocol": "http"})).await;
    let route = json!({"Match": {"HTTP": {"PathPrefix": "/empty"}}, "Destination": {"Service": "empty"}});
    east.write(json!({"Kind": "service-router", "Name": "api", "Routes": [route]})).await;

    // Without another target, the caller gets the gateway's response.
    let response = west.calls(REMOTE, "/empty --include", " 503").await;
    assert!(!response.contains("unprocessed"), "{response}");

    all_calls_end_with(&west, LOCAL, "/empty --data x", "west 200");
    all_calls_end_with(&west, LOCAL, "/", "east 200");
    let response = west.call(LOCAL, "/unprocessed --data x");
    assert!(response.ends_with("east 503"), "{response}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn application_behind_a_passthrough_cannot_have_its_request_repeated() {
    let [east, west] = peered("tcp").await;
    east.intend(json!([allow("web", "west")])).await;
    west.write(json!({"Kind": "service-intentions", "Name": "web", "Sources": [allow("web", "")]})).await;
    for name in ["api", "web"] {
        west.write(json!({"Kind": "service-defaults", "Name": name, "Protocol": "http"})).await;
    }
    let failover = json!({"*": {"Targets": [{"Peer": "east"}, {"Service": "web"}]}});
    west.write(json!({"Kind": "service-resolver", "Name": "api", "Failover": failover})).await;
    west.set_api_down(true).await;
    west.calls(LOCAL, "/", "east 200").await;

    let response = west.call(LOCAL, "/unprocessed --data x");

    assert!(response.ends_with("east 503"), "{response}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_gateways_hide_no_live_one() {
    let [east, west] = peered("tcp").await;
    east.intend(json!([allow("web", "west")])).await;
    for number in 0..64 {
        let egress = json!({"egress": {"Address": east.agent.address, "Port": 1}});
        let service = json!({"Service": "mesh-gateway", "Kind": "mesh-gateway", "Port": 1, "TaggedAddresses": egress});
        let check = json!({"Name": "alive", "ServiceID": "mesh-gateway", "Status": "critical"});
        let dead =
            json!({"Node": format!("a{number}"), "Address": east.agent.address, "Service": service, "Check": check});
        east.api.ok("PUT /v1/catalog/register", dead).await;
    }
    west.api.until("/v1/health/connect/api?peer=east", |gateways| gateways[64].is_object()).await;

    let live = json!([format!("{}:8443", east.agent.address)]);
    assert_eq!(west.api.get("/v1/peering/east").await["PeerServerAddresses"], live);
    west.calls(REMOTE, "/", "east 200").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn frozen_sidecar_behind_the_gateway_fails_no_call() {
    let [mut east, west] = peered("tcp").await;
    east.intend(json!([allow("web", "west")])).await;
    let host = east.agent.address.clone();
    let port = application(&host, "second").await;
    let proxy = json!({"DestinationServiceName": "api", "LocalServiceAddress": host, "LocalServicePort": port,
        "Config": {"bind_address": host}});
    let second =
        json!({"Kind": "connect-proxy", "ID": "api-2", "Name": "api-sidecar-proxy", "Port": 21009, "Proxy": proxy});
    east.api.ok("PUT /v1/agent/service/register", second).await;
    east.connect("proxy -proxy-id=api-2");
    for expected in ["second 200", "east 200"] {
        west.calls(REMOTE, "/", expected).await;
    }
    west.calls(VIA_OWN_GATEWAY, "/", " 200").await;

    let frozen = east.processes.last().expect("the second sidecar");
    kill_process(Pid::from_child(frozen), Signal::STOP).expect("it stops");

    for port in [VIA_OWN_GATEWAY, REMOTE] {
        all_calls_end_with(&west, port, "/", "east 200");
    }
}
