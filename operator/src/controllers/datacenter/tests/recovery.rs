//! Recovery from a lost quorum.

use serde_json::{Value, json};

use super::cluster::{World, claim};

/// A datacenter that has lost these volumes, and offers a challenge.
pub(super) async fn without_volumes(replicas: i32, lost: &[i64]) -> World {
    let world = World::ready(json!({ "servers": { "replicas": replicas } })).await;
    lost.iter().for_each(|ordinal| world.lose_volume(*ordinal));
    world.tick();
    world.step().await;
    world
}

pub(super) fn confirm(world: &World, member: &str) {
    let challenge = world.status()["recovery"]["challenge"].take();
    assert!(challenge.is_string(), "{:#}", world.status());
    world.edit(json!({ "recovery": { "fromMember": member, "confirm": challenge } }));
}

/// The UIDs of the claims.
pub(super) fn volumes(world: &World) -> Vec<Value> {
    (0..5).filter_map(|ordinal| Some(world.api.object(&claim(ordinal))?["metadata"]["uid"].take())).collect()
}

#[tokio::test]
async fn recovery_needs_the_current_challenge() {
    let world = without_volumes(3, &[0, 2]).await;
    let before = volumes(&world);
    world.edit(json!({ "recovery": { "fromMember": "dc1-server-1", "confirm": "guess" } }));
    for _ in 0..5 {
        world.step().await;
    }
    assert_eq!((volumes(&world), &world.condition("QuorumHealthy")["reason"]), (before.clone(), &json!("Lost")));

    confirm(&world, "dc1-server-1");
    world.settle().await;
    let kept: Vec<bool> = volumes(&world).iter().map(|uid| before.contains(uid)).collect();
    assert_eq!(kept, [false, true, false]);
    assert!(world.status()["recovery"]["recoveredAt"].is_string());

    world.servers().down.extend([0, 2]);
    for _ in 0..4 {
        world.step().await;
    }
    let recovery = world.status()["recovery"].take();
    assert!(recovery["challenge"].is_string() && recovery["phase"].is_null(), "the old field counts again: {recovery}");
}

#[tokio::test]
async fn unsafe_recovery_is_refused_and_spends_the_challenge() {
    for (member, why) in [
        ("dc1-server-0", "it does not respond or has no data; the servers that do are [dc1-server-3, dc1-server-4]"),
        ("dc1-server-3", "dc1-server-4 has newer data; recover from it instead"),
    ] {
        let world = without_volumes(5, &[0, 1, 2]).await;
        world.servers().last_index.insert(4, 10);
        confirm(&world, member);
        world.step().await;
        world.servers().last_index.clear();
        for _ in 0..3 {
            world.step().await;
        }
        assert_eq!(world.events("RecoveryFailed"), [format!("refused to recover from {member}: {why}")]);
        assert_eq!(world.events("Recovering"), [""; 0]);
    }
}

#[tokio::test]
async fn recovery_is_refused_when_the_quorum_has_returned() {
    let world = World::ready(json!({})).await;
    world.servers().down.extend([0, 2]);
    world.until("QuorumHealthy", "Lost").await;
    confirm(&world, "dc1-server-1");
    world.servers().down.clear();
    world.tick();
    world.settle().await;
    assert_eq!(world.events("RecoveryFailed"), ["refused to recover from dc1-server-1: the servers have a leader"]);
}

#[tokio::test]
async fn failed_job_deletes_no_volume_and_restarts_the_servers() {
    let world = without_volumes(3, &[0, 2]).await;
    let before = volumes(&world);
    world.servers().is_corrupt = true;
    confirm(&world, "dc1-server-1");
    for _ in 0..9 {
        world.step().await;
    }
    let status = world.status();
    assert!(status["recovery"]["lastFailure"].as_str().expect("text").contains("failed, and no volume was deleted"));
    assert_eq!((volumes(&world), &status["replicas"]), (before, &json!(3)));
}
