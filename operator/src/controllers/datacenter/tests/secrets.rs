//! Lost Secrets, and the servers' agent token.

use serde_json::json;

use super::cluster::{CORE, TestCluster};
use super::recovery::volumes;

#[tokio::test]
async fn lost_token_or_ca_hides_no_quorum_and_is_replaced_once_after_a_confirmation() {
    for lost in [&["dc1-bootstrap-token"][..], &["dc1-server-ca"], &["dc1-bootstrap-token", "dc1-server-ca"]] {
        let cluster = TestCluster::ready(json!({})).await;
        let lose = || lost.iter().for_each(|name| cluster.api.lose(&format!("{CORE}/secrets/{name}")));
        let before = (volumes(&cluster), cluster.status()["state"].take());
        lose();
        cluster.until("Stalled", "KeyLost").await;
        assert_eq!(cluster.condition("QuorumHealthy")["reason"], "Healthy", "{lost:?}");

        cluster.take_evicted();
        cluster.confirm("Stalled");
        cluster.step().await;
        cluster.settle().await;
        assert_eq!(cluster.take_evicted().len(), 3, "{lost:?}");
        assert_eq!((volumes(&cluster), cluster.status()["state"].take()), before);
        lose();
        cluster.step().await;
        assert_eq!(cluster.condition("Stalled")["reason"], "KeyLost", "the old confirmation counts again");
    }
}

#[tokio::test]
async fn lost_seal_key_is_never_replaced() {
    let cluster = TestCluster::ready(json!({})).await;
    cluster.api.lose(&format!("{CORE}/secrets/dc1-seal-key"));
    cluster.until("Stalled", "KeyLost").await;
    assert!(!cluster.condition("Stalled")["message"].as_str().expect("text").contains("lictor.dev/confirm"));
}

#[tokio::test]
async fn quorum_is_unknown_while_only_the_operator_is_cut_off() {
    let cluster = TestCluster::ready(json!({})).await;
    cluster.servers().blocks_operator = true;
    cluster.step().await;
    let quorum = cluster.condition("QuorumHealthy");
    assert_eq!([&quorum["status"], &quorum["reason"]], ["Unknown", "NotObserved"]);
    assert_eq!(cluster.events("QuorumLost"), [""; 0]);
}

#[tokio::test]
async fn servers_get_an_agent_token_unless_the_spec_has_one() {
    let cluster = TestCluster::ready(json!({})).await;
    let has_token = || cluster.servers().acl.values().any(|it| it["Policies"][0]["Name"] == "lictor-servers-dc1");
    let is_mounted = || cluster.pod_spec()["containers"][0]["args"].to_string().contains("agent-config");
    let rules = cluster.servers().acl["/v1/acl/policy/name/lictor-servers-dc1"]["Rules"].clone();
    assert_eq!(rules, "node_prefix \"dc1-server-\" { policy = \"write\" }\n");
    assert!(has_token() && is_mounted());
    assert!(cluster.core("secrets/dc1-server-agent-token")["data"]["agent.json"].is_string());

    let own = r#"acl { tokens { agent = "11111111-2222-4333-8444-555555555555" } }"#;
    cluster.edit(json!({ "servers": { "extraConfig": own } }));
    cluster.settle().await;
    assert!(!has_token() && !is_mounted());
}

#[tokio::test]
async fn confirmation_does_not_cover_a_secret_that_is_lost_later() {
    let cluster = TestCluster::ready(json!({})).await;
    cluster.api.lose(&format!("{CORE}/secrets/dc1-bootstrap-token"));
    cluster.until("Stalled", "KeyLost").await;
    cluster.confirm("Stalled");
    cluster.api.lose(&format!("{CORE}/secrets/dc1-server-ca"));
    cluster.step().await;
    assert!(cluster.core("secrets/dc1-server-ca").is_null());
}

#[tokio::test]
async fn old_copy_of_the_ca_is_refused_without_the_certificate_too() {
    let cluster = TestCluster::ready(json!({})).await;
    let copy = cluster.core("secrets/dc1-server-ca");
    cluster.edit(json!({ "tls": { "rotation": 1 } }));
    cluster.step().await;
    cluster.until("TLSReady", "Stable").await;
    cluster.api.hold(&format!("{CORE}/secrets/dc1-server-ca"), copy);
    cluster.api.lose(&format!("{CORE}/secrets/dc1-server-tls"));
    cluster.step().await;
    assert_eq!(cluster.condition("TLSReady")["reason"], "CaMismatch");
    cluster.confirm("TLSReady");
    cluster.settle().await;
}

#[tokio::test]
async fn recovery_is_not_advised_while_a_leader_responds() {
    let cluster = TestCluster::ready(json!({})).await;
    for first in 10..25 {
        cluster.api.fail_calls(first..first + 2);
        // A failed reconcile advises nothing.
        let _ = cluster.pass().await;
        assert_ne!(cluster.condition("QuorumHealthy")["reason"], "Lost", "calls from {first}");
    }
}
