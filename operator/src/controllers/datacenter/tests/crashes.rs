//! The operator is killed after each call of an operation, and its successor must reach the same end state.
//!
//! Only writes are enumerated, to the API server and to the Lictor servers. A kill after a read leaves the same state as
//! a kill after the write before it. The default run takes every fourth write, and `LICTOR_FULL=1` all.

use serde_json::{Value, json};

use super::cluster::{TICKS_MAX, TestCluster, WORKLOAD};
use super::recovery::{confirm, volumes, without_volumes};
use super::rotation::cas;

#[derive(Clone, Copy, Debug)]
enum Operation {
    ScaleIn,
    Rotation,
    Recovery,
}

#[tokio::test]
async fn scale_in_survives_a_kill_after_every_call() {
    let end = check(Operation::ScaleIn).await;
    assert_eq!((&end["voters"], &end["volumesKept"]), (&json!([0, 1, 2]), &json!([true, true, true])));
}

#[tokio::test]
async fn rotation_survives_a_kill_after_every_call() {
    let end = check(Operation::Rotation).await;
    assert_eq!((&end["oldCaTrusted"], &end["gossipKeysKept"]), (&json!(false), &json!([false])));
}

#[tokio::test]
async fn recovery_survives_a_kill_after_every_call() {
    let end = check(Operation::Recovery).await;
    assert_eq!((&end["voters"], &end["volumesKept"]), (&json!([0, 1, 2]), &json!([false, true, false])));
}

/// Returns the end state that all runs share.
async fn check(operation: Operation) -> Value {
    let (expected, _) = run(operation, None).await;

    for writes in (1..).step_by(super::sized(4, 1)) {
        let (end, was_killed) = run(operation, Some(writes)).await;
        assert_eq!(end, expected, "{operation:?}, killed after write {writes}");
        if !was_killed {
            assert!(writes > 10, "{operation:?} made only {writes} writes");
            break;
        }
    }
    expected
}

/// Returns the end state, and whether the operation had enough writes for the kill.
async fn run(operation: Operation, kill_after: Option<usize>) -> (Value, bool) {
    let mut cluster = begin(operation).await;
    let (old_ca, volumes) = (cas(&cluster), volumes(&cluster));
    let mut was_killed = false;
    cluster.api.kill_after(kill_after);
    for _ in 0..TICKS_MAX {
        let passed = cluster.pass().await;
        if cluster.api.admits(false) {
            passed.expect("a reconcile");
        } else {
            was_killed = true;
            cluster.restart_operator();
            cluster.tick();
            cluster.pass().await.expect("the successor's first reconcile");
        }
        cluster.tick();
        if cluster.condition("TLSReady")["reason"] == "DropOld" {
            cluster.admit_workload();
        } else if cluster.condition("Reconciling")["reason"] == "Settled" {
            return (end_state(&cluster, &old_ca, &volumes), was_killed);
        }
    }
    panic!("{operation:?}, killed after {kill_after:?} writes, did not end: {:#}", cluster.status());
}

async fn begin(operation: Operation) -> TestCluster {
    let cluster = match operation {
        Operation::ScaleIn => TestCluster::ready(json!({ "servers": { "replicas": 5 } })).await,
        Operation::Rotation => TestCluster::ready(json!({})).await,
        Operation::Recovery => without_volumes(3, &[0, 2]).await,
    };
    cluster.admit_workload();
    match operation {
        Operation::ScaleIn => {
            cluster.servers().leader = Some(4);
            cluster.edit(json!({ "servers": { "replicas": 3 } }));
        }
        Operation::Rotation => cluster.edit(json!({ "tls": { "rotation": 1 }, "gossip": { "rotation": 1 } })),
        Operation::Recovery => confirm(&cluster, "dc1-server-1"),
    }
    cluster
}

/// Everything but timestamps, UIDs and generated keys.
fn end_state(cluster: &TestCluster, old_ca: &str, old_volumes: &[Value]) -> Value {
    let keys = |map: &Value| json!(map.as_object().map(|map| map.keys().collect::<Vec<_>>()));
    let objects = cluster.api.objects().into_iter().filter(|(path, _)| !path.contains("/events/") && path != WORKLOAD);
    let objects = objects.map(|(path, object)| {
        let metadata = &object["metadata"];
        (path, json!([keys(&object["data"]), keys(&metadata["labels"]), keys(&metadata["annotations"])]))
    });
    let (status, servers) = (cluster.status(), cluster.servers());
    let conditions = status["conditions"].as_array().expect("conditions").iter();
    json!({
        "objects": objects.collect::<Value>(),
        "conditions": conditions.map(|it| json!([it["type"], it["status"], it["reason"]])).collect::<Value>(),
        "recovery": keys(&status["recovery"]),
        "voters": servers.voters.keys().collect::<Vec<_>>(),
        "volumesKept": volumes(cluster).iter().map(|uid| old_volumes.contains(uid)).collect::<Vec<_>>(),
        "cas": cas(cluster).matches("BEGIN").count(),
        "oldCaTrusted": servers.is_trusted_by(old_ca, cluster.now()),
        "gossipKeysKept": servers.keyring.iter().map(|key| key == "derived").collect::<Vec<_>>(),
    })
}
