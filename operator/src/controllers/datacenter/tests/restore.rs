//! `spec.restoreFrom`.

use serde_json::{Value, json};

use super::cluster::{BINDING, STATEFUL_SET, World, claim};
use crate::backup_job::task::{Action, Problem, Reason};
use crate::controllers::backup::tests::{SEAL_KEY_DATA, active_jobs, finish, hold_secret, report, s3, task};

fn world() -> World {
    let world = World::new(
        json!({ "restoreFrom": { "source": { "store": s3(), "key": "a.snap" }, "sealKeySecretName": "old" } }),
    );
    hold_secret(&world.api, "s3", json!({ "AWS_ACCESS_KEY_ID": "YQ==", "AWS_SECRET_ACCESS_KEY": "Yg==" }));
    hold_secret(&world.api, "old", json!({ "seal.key": SEAL_KEY_DATA }));
    world
}

/// Reconciles until a Job starts.
async fn until_job(world: &World) -> Action {
    for _ in 0..10 {
        world.pass().await.expect("a reconcile");
        if !active_jobs(&world.api).is_empty() {
            return task(&world.api).action;
        }
        world.tick();
    }
    panic!("no Job has started: {:#}", world.status());
}

fn may_log_in(world: &World) -> bool {
    world.api.object(BINDING).expect("stored")["subjects"][0]["name"] == "dc1-server"
}

#[tokio::test]
async fn datacenter_is_restored_once_before_it_is_ready_and_takes_logins() {
    let mut world = world();
    assert!(matches!(until_job(&world).await, Action::Verify(_)));
    finish(&world.api, Ok(report("a")));
    assert!(matches!(until_job(&world).await, Action::Restore { .. }));
    assert_eq!(world.core("secrets/dc1-seal-key")["data"]["seal.key"], SEAL_KEY_DATA);
    assert_eq!(world.condition("Ready")["reason"], "Restoring");
    assert!(!may_log_in(&world));

    finish(&world.api, Ok(report("a")));
    world.step().await;
    world.restart_operator();
    world.settle().await;
    assert!(world.status()["restoredAt"].is_string() && may_log_in(&world));
    assert_eq!(world.status()["clusterID"], "7d0c");
    world.api.objects().keys().filter(|path| path.contains("/jobs/")).for_each(|path| world.api.lose(path));
    world.pass().await.expect("a reconcile");
    assert!(active_jobs(&world.api).is_empty());
}

#[tokio::test]
async fn failed_verification_creates_nothing_and_can_be_corrected() {
    let world = world();
    until_job(&world).await;
    finish(&world.api, Err(Problem::new(Reason::SealKeyMismatch, "needs another key")));
    world.step().await;
    assert_eq!(world.condition("Stalled")["reason"], "SealKeyMismatch");
    assert_eq!((world.api.object(STATEFUL_SET), world.core("secrets/dc1-seal-key")), (None, Value::Null));

    world.edit(json!({ "restoreFrom": { "source": { "key": "b.snap" } } }));
    assert!(matches!(until_job(&world).await, Action::Verify(wanted) if wanted.key == "b.snap"));
    assert_eq!(world.condition("Stalled")["status"], "False");
}

#[tokio::test]
async fn existing_seal_key_is_not_overwritten() {
    let world = world();
    let other = "QkJCQkJCQkJCQkJCQkJCQkJCQkJCQkJCQkJCQkJCQkJCQkJCQkJCQkJCRT0=";
    hold_secret(&world.api, "dc1-seal-key", json!({ "seal.key": other }));
    world.step().await;
    assert_eq!(world.condition("Stalled")["reason"], "SealKeyMismatch");
    assert_eq!(world.core("secrets/dc1-seal-key")["data"]["seal.key"], other);
}

#[tokio::test]
async fn retained_volumes_are_not_rolled_back() {
    let (earlier, world) = (World::ready(json!({})).await, world());
    for (path, object) in earlier.api.objects() {
        if path == claim(0) || path.contains("/secrets/") {
            world.api.hold(&path, object);
        }
    }
    world.step().await;
    assert_eq!(world.condition("Stalled")["reason"], "VolumesExist");
    assert_eq!(world.api.object(STATEFUL_SET), None);
}
