//! Tests of behavior that Consul's clients rely on.

use lictor_rpc::testing::at;
use lictor_types::service::Upstream;
use lictor_types::transaction::TransactionOutcome;
use lictor_types::{Answer, ApiError, Command, Query};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};

use crate::testing::Tested;

#[tokio::test]
async fn catalog_stores_an_omitted_destination_type_as_empty() {
    let api = Tested::responding(at(1, Answer::Keys(Vec::new())));
    let proxy = json!({"DestinationServiceName": "web", "Upstreams": [{"DestinationName": "db", "LocalBindPort": 1}]});
    let service = json!({"Service": "p", "Kind": "connect-proxy", "Port": 1, "Proxy": proxy});
    api.call("PUT", "/v1/catalog/register", &json!({"Node": "n", "Address": "a", "Service": service}).to_string())
        .await;
    let Command::Register(written) = api.fake.asked.lock().writes.remove(0).1 else { panic!("no registration") };
    assert_eq!(written.service.unwrap().proxy.upstreams[0].destination_type, "");
}

#[tokio::test]
async fn read_only_transaction_has_query_meta_in_its_body() {
    let api =
        Tested::responding(at(1, Answer::Transaction(TransactionOutcome { results: Vec::new(), errors: Vec::new() })));
    let got = api.call("PUT", "/v1/txn", r#"[{"KV": {"Verb": "get-tree", "Key": "a"}}]"#).await;
    let body: Value = serde_json::from_str(&got.body).unwrap();
    assert_eq!((&body["KnownLeader"], &body["Index"]), (&json!(true), &json!(0)), "{body}");
}

#[tokio::test]
async fn negative_port_is_registered_as_none() {
    let api = Tested::responding(at(1, Answer::Keys(Vec::new())));
    let tagged = json!({"lan": {"Address": "a", "Port": -1}});
    let service = json!({"Service": "batch", "Port": -1, "TaggedAddresses": tagged});
    let body = json!({"Node": "n", "Address": "a", "Service": service}).to_string();
    assert_eq!(api.call("PUT", "/v1/catalog/register", &body).await.body.trim(), "true");
    let Command::Register(written) = api.fake.asked.lock().writes.remove(0).1 else { panic!("no registration") };
    let written = written.service.unwrap();
    assert_eq!((written.port, written.tagged_addresses["lan"].port), (0, 0));

    let body = json!([{"Service": {"Verb": "set", "Node": "n", "Service": service}}]).to_string();
    let got = api.call("PUT", "/v1/txn", &body).await;
    assert_eq!(api.fake.asked.lock().writes.len(), 1, "{}", got.body);

    for (port, status) in [(-1, 200), (65536, 400)] {
        let body = json!({"Name": "batch", "Port": port, "TaggedAddresses": tagged}).to_string();
        assert_eq!(api.call("PUT", "/v1/agent/service/register", &body).await.status, status, "{port}");
    }
    assert!(api.get("/v1/agent/service/batch").await.body.contains(r#""Port":0"#));
}

/// An agent with the service `shop`, its sidecar, and servers that merge the protocol `grpc` into it.
async fn agent_with_grpc_sidecar() -> Tested {
    let api = Tested::responding(Err(ApiError::no_leader()));
    let body = json!({"Name": "shop", "Port": 80, "Connect": {"SidecarService": {}}}).to_string();
    assert_eq!(api.call("PUT", "/v1/agent/service/register", &body).await.status, 200);
    let mut merged = api.local.service(&"shop-sidecar-proxy".parse().unwrap()).unwrap();
    merged.proxy.config.set("protocol", "grpc".into());
    merged.proxy.upstreams.push(Upstream::new("central".to_owned()));
    *api.fake.reads.lock() = vec![at(8, Answer::Completed(Box::new(merged)))];
    api
}

#[tokio::test]
async fn agent_shows_proxies_merged_with_central_config() {
    let api = agent_with_grpc_sidecar().await;
    for path in [
        "service/shop-sidecar-proxy",
        "services",
        "health/service/id/shop-sidecar-proxy",
        "health/service/name/shop-sidecar-proxy",
    ] {
        let body = api.get(&format!("/v1/agent/{path}")).await.body;
        assert!(body.contains(r#""Config":{"protocol":"grpc"}"#) && !body.contains("central"), "{path}: {body}");
    }
    let is_of_plain_service = |query: &Query| matches!(query, Query::Completed(it) if it.kind.is_empty());
    assert!(!api.fake.asked.lock().reads.iter().any(|(_, query, _)| is_of_plain_service(query)));
}

#[tokio::test(start_paused = true)]
async fn proxy_keeps_its_central_config_while_no_server_responds() {
    let api = agent_with_grpc_sidecar().await;
    let path = "/v1/agent/service/shop-sidecar-proxy";
    let before = api.get(path).await;
    *api.fake.reads.lock() = vec![Err(ApiError::no_leader())];
    let hash = before.header("x-consul-contenthash");
    let during = api.get(&format!("{path}?hash={hash}&wait=5s")).await;
    assert!(during.body.contains("grpc") && during.body == before.body, "{}", during.body);
    assert!(api.fake.asked.lock().reads.len() < 20, "failed reads are repeated without a backoff");
    assert!(api.get(&format!("{path}?merge-central-config")).await.status.is_server_error());
}

#[tokio::test]
async fn whatever_can_be_created_can_be_deleted() {
    let api = Tested::responding(at(1, Answer::Keys(Vec::new())));
    for id in ["a\u{200b}b", "a\u{a0}b", "\u{feff}a", "a//b", "..", "a?b#c%"] {
        let encoded = utf8_percent_encode(id, NON_ALPHANUMERIC);
        for (kind, body) in [("service", json!({"Name": "web", "ID": id})), ("check", json!({"Name": id, "TTL": "9s"}))]
        {
            assert_eq!(api.call("PUT", &format!("/v1/agent/{kind}/register"), &body.to_string()).await.status, 200);
            let got = api.call("PUT", &format!("/v1/agent/{kind}/deregister/{encoded}"), "").await;
            assert_eq!(got.status, 200, "{kind} {id:?}: {}", got.body);
            assert_eq!(api.get(&format!("/v1/agent/{kind}s")).await.body, "{}", "{kind} {id:?}");
        }
    }
    // Transactions create such keys, and `PUT /v1/config` such entries.
    for path in ["/v1/kv/a%0Ab", "/v1/kv/a%E2%80%8Bb", "/v1/config/service-defaults/a%E2%80%8Bb"] {
        let got = api.call("DELETE", path, "").await;
        assert_eq!(got.status, 200, "{path}: {}", got.body);
    }
    assert_eq!(api.call("PUT", "/v1/kv/a%E2%80%8Bb", "").await.status, 400);
}
