//! `spec.acl` and `spec.dns`.

use base64::Engine as _;
use serde_json::json;

use super::cluster::TestCluster;
use super::raft::ANONYMOUS;

const DNS_TOKEN: &str = "/v1/acl/token/6c696374-6f72-4000-8000-000000000053";

#[tokio::test]
async fn allowing_api_requests_does_not_allow_connections() {
    let cluster = TestCluster::new(json!({ "acl": { "defaultPolicy": "allow" } }));
    cluster.step().await;
    let config = cluster.file("dc1-server-config", "server.json");
    assert_eq!([&config["acl"]["default_policy"], &config["default_intention_policy"]], ["allow", "deny"]);
}

#[tokio::test]
async fn anonymous_read_keeps_other_policies() {
    let cluster = TestCluster::ready(json!({})).await;
    cluster.servers().acl.insert(ANONYMOUS.to_owned(), json!({ "Policies": [{ "Name": "own" }] }));
    for (is_on, policies) in
        [(true, json!([{ "Name": "own" }, { "Name": "lictor-anonymous-read" }])), (false, json!([{ "Name": "own" }]))]
    {
        cluster.edit(json!({ "acl": { "anonymousRead": is_on } }));
        cluster.step().await;
        assert_eq!(cluster.servers().acl[ANONYMOUS]["Policies"], policies);
    }
}

#[tokio::test]
async fn dns_service_and_token_follow_the_spec() {
    let cluster = TestCluster::ready(json!({ "dns": { "enabled": true, "clusterIP": "10.96.0.53" } })).await;
    assert_eq!(cluster.status()["dnsAddress"], "10.96.0.53");
    assert_eq!(cluster.file("dc1-server-config", "server.json")["addresses"]["dns"], "0.0.0.0");
    let secret = cluster.servers().acl[DNS_TOKEN]["SecretID"].as_str().expect("created").to_owned();
    let encoded = base64::engine::general_purpose::STANDARD.encode(secret);
    assert_eq!(cluster.core("secrets/dc1-dns-token")["data"]["token"], encoded);

    let uid = cluster.core("services/dc1-dns")["metadata"]["uid"].take();
    cluster.edit(json!({ "dns": { "clusterIP": "10.96.0.54" } }));
    cluster.step().await;
    assert_ne!(cluster.core("services/dc1-dns")["metadata"]["uid"], uid, "a cluster IP is immutable");

    cluster.edit(json!({ "dns": null }));
    cluster.settle().await;
    assert!(cluster.core("services/dc1-dns").is_null() && cluster.status()["dnsAddress"].is_null());
    assert!(!cluster.servers().acl.contains_key(DNS_TOKEN));
}

#[tokio::test]
async fn rejected_management_token_is_not_a_lost_quorum() {
    let cluster = TestCluster::ready(json!({})).await;
    cluster.servers().rejects_token = true;
    cluster.step().await;
    assert_eq!([&cluster.status()["leader"], &cluster.condition("Ready")["status"]], ["dc1-server-0", "True"]);
    assert_eq!(cluster.condition("Reconciling")["reason"], "AclSyncFailed");
}
