//! Rolling updates and hibernation.

use serde_json::json;

use super::cluster::{BAD_IMAGE, RESOURCE, TestCluster, claim, pod};
use crate::controllers::datacenter::*;

#[tokio::test]
async fn changed_configuration_restarts_followers_then_leader() {
    let cluster = TestCluster::ready(json!({})).await;
    cluster.servers().leader = Some(2);
    cluster.edit(json!({ "acl": { "defaultIntention": "allow" } }));
    cluster.step().await;
    for _ in 0..2 {
        cluster.pass().await.expect("a reconcile");
    }
    assert_eq!(cluster.take_evicted(), ["dc1-server-1"], "one at a time");
    assert_eq!(cluster.condition("Ready")["status"], "False");
    cluster.settle().await;
    assert_eq!(cluster.take_evicted(), ["dc1-server-0", "dc1-server-2"]);
    assert_eq!(cluster.events("ReplacingServer").len(), 3);
}

#[tokio::test]
async fn new_servers_and_login_rules_restart_no_server() {
    let cluster = TestCluster::ready(json!({})).await;
    cluster.edit(json!({ "servers": { "replicas": 5 }, "inject": { "namespaces": ["apps"] } }));
    cluster.settle().await;
    assert_eq!(cluster.take_evicted(), [""; 0]);
    assert_eq!(cluster.status()["quorum"]["summary"], "5/5");
}

#[tokio::test]
async fn eviction_spares_successor_of_chosen_pod() {
    let cluster = TestCluster::ready(json!({})).await;
    cluster.edit(json!({ "image": "other:2" }));
    cluster.step().await;
    let datacenter = serde_json::from_value(cluster.resource()).expect("a legal resource");
    let pass = observe(&datacenter, cluster.context()).await.expect("observed");
    cluster.patch(&pod(2), json!({ "metadata": { "uid": "successor" } }));
    rolling_update::evict(&pass, &pass.observed.pods[2], "new").await.expect("no error");
    assert_eq!(cluster.take_evicted(), ["dc1-server-2"], "it was attempted");
    assert!(cluster.api.object(&pod(2)).is_some());
}

#[tokio::test]
async fn bad_revision_halts_until_spec_is_fixed() {
    let cluster = TestCluster::ready(json!({})).await;
    cluster.edit(json!({ "image": BAD_IMAGE }));
    cluster.until("RolloutComplete", "Halted").await;
    for _ in 0..3 {
        cluster.step().await;
    }
    assert_eq!(cluster.take_evicted(), ["dc1-server-2"]);
    let halted = cluster.events("Halted");
    assert_eq!(halted, ["dc1-server-2 cannot start: ImagePullBackOff; correct or revert the spec to resume"]);
    cluster.edit(json!({ "image": "good:2" }));
    cluster.settle().await;
    assert_eq!(cluster.take_evicted(), ["dc1-server-2", "dc1-server-1", "dc1-server-0"]);
    assert_eq!(cluster.condition("RolloutComplete")["status"], "True");
}

#[tokio::test]
async fn update_waits_for_approval_of_its_revision() {
    let cluster = TestCluster::ready(json!({ "updatePolicy": "OnApproval" })).await;
    cluster.edit(json!({ "image": "other:2" }));
    cluster.until("RolloutComplete", "AwaitingApproval").await;
    let approve = |revision| {
        cluster.patch(RESOURCE, json!({ "metadata": { "annotations": { "lictor.dev/approve": revision } } }))
    };
    approve(json!("another"));
    cluster.step().await;
    assert_eq!(cluster.take_evicted(), [""; 0]);
    assert_eq!(cluster.condition("Ready")["status"], "True");
    approve(cluster.status()["pendingRevision"].take());
    cluster.until("RolloutComplete", "Complete").await;
    assert_eq!(cluster.take_evicted().len(), 3);
    assert!(cluster.status()["pendingRevision"].is_null());
}

#[tokio::test]
async fn hibernation_needs_no_quorum_and_keeps_every_voter() {
    let cluster = TestCluster::ready(json!({ "servers": { "replicas": 5 } })).await;
    cluster.servers().down.extend([0, 1, 2]);
    cluster.until("QuorumHealthy", "Lost").await;
    cluster.edit(json!({ "hibernate": true }));
    cluster.until("Hibernated", "Asked").await;
    assert!((0..5).all(|at| cluster.api.object(&pod(at)).is_none() && cluster.api.object(&claim(at)).is_some()));
    assert_eq!(cluster.condition("Ready")["reason"], "Hibernated");
    assert!(cluster.status()["recovery"].is_null(), "nothing is lost");

    cluster.servers().down.clear();
    cluster.edit(json!({ "hibernate": false, "servers": { "replicas": 3 } }));
    cluster.step().await;
    assert!(cluster.api.object(&pod(4)).is_some(), "it is still a voter");
    cluster.settle().await;
    assert_eq!(cluster.servers().voters.len(), 3);
}

#[tokio::test]
async fn image_that_cannot_start_is_named_outside_an_update() {
    let cluster = TestCluster::new(json!({ "image": BAD_IMAGE }));
    cluster.step().await;
    cluster.step().await;
    let message = cluster.condition("Ready")["message"].take();
    assert!(message.as_str().expect("text").ends_with("dc1-server-0 cannot start: ImagePullBackOff"), "{message}");
}
