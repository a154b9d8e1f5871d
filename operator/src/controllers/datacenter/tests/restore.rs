//! `spec.restoreFrom`.

use serde_json::{Value, json};

use super::cluster::{BINDING, STATEFUL_SET, TestCluster, claim};
use crate::backup_job::task::{Action, Problem, Reason};
use crate::controllers::backup::tests::{SEAL_KEY_DATA, active_jobs, finish, hold_secret, report, s3, task};

fn cluster() -> TestCluster {
    let cluster = TestCluster::new(
        json!({ "restoreFrom": { "source": { "store": s3(), "key": "a.snap" }, "sealKeySecretName": "old" } }),
    );
    hold_secret(&cluster.api, "s3", json!({ "AWS_ACCESS_KEY_ID": "YQ==", "AWS_SECRET_ACCESS_KEY": "Yg==" }));
    hold_secret(&cluster.api, "old", json!({ "seal.key": SEAL_KEY_DATA }));
    cluster
}

/// Reconciles until a Job starts.
async fn until_job(cluster: &TestCluster) -> Action {
    for _ in 0..10 {
        cluster.pass().await.expect("a reconcile");
        if !active_jobs(&cluster.api).is_empty() {
            return task(&cluster.api).action;
        }
        cluster.tick();
    }
    panic!("no Job has started: {:#}", cluster.status());
}

fn may_log_in(cluster: &TestCluster) -> bool {
    cluster.api.object(BINDING).expect("stored")["subjects"][0]["name"] == "dc1-server"
}

#[tokio::test]
async fn datacenter_is_restored_once_before_it_is_ready_and_takes_logins() {
    let mut cluster = cluster();
    assert!(matches!(until_job(&cluster).await, Action::Verify(_)));
    finish(&cluster.api, Ok(report("a")));
    assert!(matches!(until_job(&cluster).await, Action::Restore { .. }));
    assert_eq!(cluster.core("secrets/dc1-seal-key")["data"]["seal.key"], SEAL_KEY_DATA);
    assert_eq!(cluster.condition("Ready")["reason"], "Restoring");
    assert!(!may_log_in(&cluster));

    finish(&cluster.api, Ok(report("a")));
    cluster.step().await;
    cluster.restart_operator();
    cluster.settle().await;
    assert!(cluster.status()["restoredAt"].is_string() && may_log_in(&cluster));
    assert_eq!(cluster.status()["clusterID"], "7d0c");
    cluster.api.objects().keys().filter(|path| path.contains("/jobs/")).for_each(|path| cluster.api.lose(path));
    cluster.pass().await.expect("a reconcile");
    assert!(active_jobs(&cluster.api).is_empty());
}

#[tokio::test]
async fn failed_verification_creates_nothing_and_can_be_corrected() {
    let cluster = cluster();
    until_job(&cluster).await;
    finish(&cluster.api, Err(Problem::new(Reason::SealKeyMismatch, "needs another key")));
    cluster.step().await;
    assert_eq!(cluster.condition("Stalled")["reason"], "SealKeyMismatch");
    assert_eq!((cluster.api.object(STATEFUL_SET), cluster.core("secrets/dc1-seal-key")), (None, Value::Null));

    cluster.edit(json!({ "restoreFrom": { "source": { "key": "b.snap" } } }));
    assert!(matches!(until_job(&cluster).await, Action::Verify(snapshot) if snapshot.key == "b.snap"));
    assert_eq!(cluster.condition("Stalled")["status"], "False");
}

#[tokio::test]
async fn existing_seal_key_is_not_overwritten() {
    let cluster = cluster();
    let other = "QkJCQkJCQkJCQkJCQkJCQkJCQkJCQkJCQkJCQkJCQkJCQkJCQkJCQkJCRT0=";
    hold_secret(&cluster.api, "dc1-seal-key", json!({ "seal.key": other }));
    cluster.step().await;
    assert_eq!(cluster.condition("Stalled")["reason"], "SealKeyMismatch");
    assert_eq!(cluster.core("secrets/dc1-seal-key")["data"]["seal.key"], other);
}

#[tokio::test]
async fn retained_volumes_are_not_rolled_back() {
    let (earlier, cluster) = (TestCluster::ready(json!({})).await, cluster());
    for (path, object) in earlier.api.objects() {
        if path == claim(0) || path.contains("/secrets/") {
            cluster.api.hold(&path, object);
        }
    }
    cluster.step().await;
    assert_eq!(cluster.condition("Stalled")["reason"], "VolumesExist");
    assert_eq!(cluster.api.object(STATEFUL_SET), None);
}
