//! Tests of behavior that Consul's clients rely on.

use lictor_rpc::testing::at;
use lictor_types::transaction::TransactionOutcome;
use lictor_types::{Answer, Command};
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
