//! Rolling updates.

use serde_json::json;

use super::world::{World, pod};
use crate::datacenter::*;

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
    rolling_update::step(&pass, pass.found.stateful_set.as_ref().expect("applied")).await.expect("no error");
    assert_eq!(world.take_evicted(), ["dc1-server-2"], "it was attempted");
    assert!(world.api.object(&pod(2)).is_some());
}
