//! Rate limits and extensions at the sidecar of `api`.

use lictor_tests::http;
use serde_json::{Value, json};

use crate::cluster::{CLOSED, Cluster, LOCAL, application};

async fn start() -> Cluster {
    let cluster = Cluster::start("api", &[], ("DestinationPeer", "unused")).await;
    cluster.intend(json!([{"Name": "web", "Action": "allow"}])).await;
    cluster.calls(LOCAL, "/", " 200").await;
    cluster
}

fn defaults(protocol: &str, field: &str, value: Value) -> Value {
    json!({"Kind": "service-defaults", "Name": "api", "Protocol": protocol, field: value})
}

fn authorizer(protocol: &str, target: &Value) -> Value {
    let service = json!({"Target": target, "PathPrefix": "/check", "AuthorizationResponse": {"AllowedUpstreamHeaders": [{"Prefix": "X-U"}]}});
    let arguments = json!({"ProxyType": "connect-proxy", "Config": {"HttpService": service, "StatusOnError": 502}});
    defaults(protocol, "EnvoyExtensions", json!([{"Name": "builtin/ext-authz", "Arguments": arguments}]))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn authorizer_decides_and_its_failure_denies() {
    const ANN: &str = "/ -H authorization:ann -H x-user:root";
    let cluster = start().await;
    let local = json!({"URI": format!("localhost:{}", application("127.0.0.1", "local").await)});
    cluster.write(authorizer("tcp", &local)).await;
    cluster.calls(LOCAL, ANN, CLOSED).await;
    cluster.write(authorizer("http", &local)).await;
    cluster.calls(LOCAL, "/a/../b", "/check/b local 401").await;
    assert!(cluster.calls(LOCAL, ANN, " 200").await.starts_with(r#"Some("ann")"#));

    cluster.write(authorizer("http", &json!({"Service": {"Name": "web"}}))).await;
    cluster.calls(LOCAL, ANN, " 502").await;
    cluster
        .write(json!({"Kind": "service-intentions", "Name": "web", "Sources": [{"Name": "api", "Action": "allow"}]}))
        .await;
    cluster.calls(LOCAL, "/", "/check/ api 401").await;
    cluster.calls(LOCAL, ANN, " 200").await;

    let only_root = json!([{"Action": "allow", "HTTP": {"Header": [{"Name": "x-user", "Exact": "root"}]}}]);
    cluster.intend(json!([{"Name": "web", "Permissions": only_root}])).await;
    cluster.calls(LOCAL, ANN, " 403").await;
    cluster.calls(LOCAL, &ANN.replace("ann", "root"), " 200").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rate_limit_applies_to_requests_by_path_and_to_connections() {
    let cluster = start().await;
    let limits = json!({"InstanceLevel": {"RequestsPerSecond": 1, "Routes": [{"PathPrefix": "/free", "RequestsPerSecond": 1000}]}});
    cluster.write(defaults("tcp", "RateLimits", limits.clone())).await;
    cluster.calls(LOCAL, "/", CLOSED).await;
    cluster.write(defaults("http", "RateLimits", limits)).await;
    cluster.calls(LOCAL, "/", " 429").await;
    for _ in 0..20 {
        let response = http::send(&format!("{}:{LOCAL}", cluster.agent.address), "", "GET /free", "").await;
        assert_eq!(response.expect("a response").status, 200);
    }
    cluster.calls(LOCAL, "/", " 200").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn header_limit_applies_and_missing_extension_denies_if_required() {
    let cluster = start().await;
    // The caller's sidecar pools a connection under the first limit.
    cluster.write(defaults("http", "MaxRequestHeadersKB", json!(4))).await;
    cluster.calls(LOCAL, &format!("/ -H x-large:{}", "x".repeat(5000)), " 431").await;
    cluster.calls(LOCAL, "/", " 200").await;
    cluster.write(defaults("http", "MaxRequestHeadersKB", json!(1))).await;
    cluster.calls(LOCAL, &format!("/ -H x-large:{}", "x".repeat(2000)), " 431").await;
    for (service, listener, denied) in [("api", "inbound", " 500"), ("web", "outbound", " 503")] {
        for (is_required, expected) in [(true, denied), (false, " 200")] {
            let lua = json!([{"Name": "builtin/lua", "Required": is_required, "Arguments": {"Listener": listener}}]);
            let mut entry = defaults("http", "EnvoyExtensions", lua);
            entry["Name"] = service.into();
            cluster.write(entry).await;
            cluster.calls(LOCAL, "/", expected).await;
        }
    }
}

/// A caller's sidecar that learns the protocol first pools a connection that the called sidecar proxies as bytes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connection_from_before_the_protocol_evades_no_limit() {
    let rate = json!({"InstanceLevel": {"RequestsPerSecond": 100}});
    for (field, value) in [("MaxRequestHeadersKB", json!(1)), ("RateLimits", rate)] {
        let cluster = start().await;
        cluster.closes(LOCAL, cluster.write(defaults("http", field, value))).await;
    }
}
