//! Rolling updates and hibernation.

use serde_json::json;

use super::cluster::{BAD_IMAGE, RESOURCE, World, claim, pod};
use crate::controllers::datacenter::*;

#[tokio::test]
async fn changed_configuration_restarts_followers_then_leader() {
    let world = World::ready(json!({})).await;
    world.servers().leader = Some(2);
    world.edit(json!({ "acl": { "defaultIntention": "allow" } }));
    world.step().await;
    for _ in 0..2 {
        world.pass().await.expect("a reconcile");
    }
    assert_eq!(world.take_evicted(), ["dc1-server-1"], "one at a time");
    assert_eq!(world.condition("Ready")["status"], "False");
    world.settle().await;
    assert_eq!(world.take_evicted(), ["dc1-server-0", "dc1-server-2"]);
    assert_eq!(world.events("ReplacingServer").len(), 3);
}

#[tokio::test]
async fn new_servers_and_login_rules_restart_no_server() {
    let world = World::ready(json!({})).await;
    world.edit(json!({ "servers": { "replicas": 5 }, "inject": { "namespaces": ["apps"] } }));
    world.settle().await;
    assert_eq!(world.take_evicted(), [""; 0]);
    assert_eq!(world.status()["quorum"]["summary"], "5/5");
}

#[tokio::test]
async fn eviction_spares_successor_of_chosen_pod() {
    let world = World::ready(json!({})).await;
    world.edit(json!({ "image": "other:2" }));
    world.step().await;
    let datacenter = serde_json::from_value(world.resource()).expect("a legal resource");
    let pass = observe(&datacenter, world.context()).await.expect("observed");
    world.patch(&pod(2), json!({ "metadata": { "uid": "successor" } }));
    rolling_update::evict(&pass, &pass.found.pods[2], "new").await.expect("no error");
    assert_eq!(world.take_evicted(), ["dc1-server-2"], "it was attempted");
    assert!(world.api.object(&pod(2)).is_some());
}

#[tokio::test]
async fn bad_revision_halts_until_spec_is_fixed() {
    let world = World::ready(json!({})).await;
    world.edit(json!({ "image": BAD_IMAGE }));
    world.until("RolloutComplete", "Halted").await;
    for _ in 0..3 {
        world.step().await;
    }
    assert_eq!(world.take_evicted(), ["dc1-server-2"]);
    let halted = world.events("Halted");
    assert_eq!(halted, ["dc1-server-2 cannot start: ImagePullBackOff; correct or revert the spec to resume"]);
    world.edit(json!({ "image": "good:2" }));
    world.settle().await;
    assert_eq!(world.take_evicted(), ["dc1-server-2", "dc1-server-1", "dc1-server-0"]);
    assert_eq!(world.condition("RolloutComplete")["status"], "True");
}

#[tokio::test]
async fn update_waits_for_approval_of_its_revision() {
    let world = World::ready(json!({ "updatePolicy": "OnApproval" })).await;
    world.edit(json!({ "image": "other:2" }));
    world.until("RolloutComplete", "AwaitingApproval").await;
    let approve =
        |revision| world.patch(RESOURCE, json!({ "metadata": { "annotations": { "lictor.dev/approve": revision } } }));
    approve(json!("another"));
    world.step().await;
    assert_eq!(world.take_evicted(), [""; 0]);
    assert_eq!(world.condition("Ready")["status"], "True");
    approve(world.status()["pendingRevision"].take());
    world.until("RolloutComplete", "Complete").await;
    assert_eq!(world.take_evicted().len(), 3);
    assert!(world.status()["pendingRevision"].is_null());
}

#[tokio::test]
async fn hibernation_needs_no_quorum_and_keeps_every_voter() {
    let world = World::ready(json!({ "servers": { "replicas": 5 } })).await;
    world.servers().down.extend([0, 1, 2]);
    world.until("QuorumHealthy", "Lost").await;
    world.edit(json!({ "hibernate": true }));
    world.until("Hibernated", "Asked").await;
    assert!((0..5).all(|at| world.api.object(&pod(at)).is_none() && world.api.object(&claim(at)).is_some()));
    assert_eq!(world.condition("Ready")["reason"], "Hibernated");
    assert!(world.status()["recovery"].is_null(), "nothing is lost");

    world.servers().down.clear();
    world.edit(json!({ "hibernate": false, "servers": { "replicas": 3 } }));
    world.step().await;
    assert!(world.api.object(&pod(4)).is_some(), "it is still a voter");
    world.settle().await;
    assert_eq!(world.servers().voters.len(), 3);
}
