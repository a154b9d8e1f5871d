//! `ConsulBackup`.

use serde_json::json;

use super::{World, active_jobs, finish, hold_secret, report, s3, task};
use crate::backup_job::task::{Action, Problem, Reason};

const BACKUP: &str = "consulbackups/one";

fn deleted() -> serde_json::Value {
    json!({ "metadata": { "deletionTimestamp": "2030-03-01T00:31:00Z" } })
}

#[tokio::test]
async fn backup_runs_one_job_and_records_its_report() {
    let world = World::new();
    let store = json!({ "s3": { "bucket": "b", "prefix": "$(CONSUL_HTTP_TOKEN)", "credentialsSecretName": "s3" } });
    world.create("ConsulBackup", "one", json!({ "datacenterName": "dc1", "store": store }));
    assert_eq!(world.state(BACKUP).await, "Running Running");
    let pod = active_jobs(&world.api).remove(0).1["spec"]["template"]["spec"].take();
    assert_eq!(pod["containers"][0]["image"], "operator:2");
    assert!(!pod.to_string().contains("$(") && !pod.to_string().contains("seal"), "{pod}");
    assert_eq!(task(&world.api).store.s3.unwrap().prefix.unwrap(), "$(CONSUL_HTTP_TOKEN)");
    assert!(matches!(task(&world.api).action, Action::Save { datacenter, .. } if datacenter == "east"));

    finish(&world.api, Ok(report("one")));
    assert_eq!(world.state(BACKUP).await, "Completed Completed");
    let status = world.get(BACKUP)["status"].take();
    assert_eq!(json!([status["key"], status["index"], status["sizeBytes"]]), json!(["one.snap", 7, 99]));
    assert_eq!(world.events("BackupCompleted").len(), 2, "for the backup and for its datacenter");
    world.api.take_writes();
    world.pass().await;
    assert_eq!(world.api.take_writes(), [""; 0]);
}

#[tokio::test]
async fn failed_backup_has_the_workers_reason_and_is_not_repeated() {
    let world = World::new();
    world.create("ConsulBackup", "one", json!({ "datacenterName": "dc1", "store": s3() }));
    world.pass().await;
    finish(&world.api, Err(Problem::new(Reason::StoreUnreachable, "connection refused")));
    assert_eq!(world.state(BACKUP).await, "Failed StoreUnreachable");
    assert_eq!(world.state(BACKUP).await, "Failed StoreUnreachable");
    assert!(active_jobs(&world.api).is_empty());
    assert!(world.events("BackupFailed").contains(&"ConsulDatacenter ConsulBackup one: connection refused".to_owned()));
}

#[tokio::test]
async fn backup_waits_for_what_it_needs_but_not_forever() {
    let world = World::new();
    hold_secret(&world.api, "s3", json!({ "AWS_ACCESS_KEY_ID": "YQ==" }));
    world.create("ConsulBackup", "one", json!({ "datacenterName": "dc1", "store": s3() }));
    assert_eq!(world.state(BACKUP).await, "Pending SecretMissing");
    let restore_from = json!({ "source": { "backupName": "old" } });
    world.patch("consuldatacenters/dc1", json!({ "spec": { "restoreFrom": restore_from } }));
    assert_eq!(world.state(BACKUP).await, "Pending DatacenterNotReady");
    world.set_time("2030-03-01T00:45:00Z");
    assert_eq!(world.state(BACKUP).await, "Failed DatacenterNotReady");
    assert!(active_jobs(&world.api).is_empty());
}

#[tokio::test]
async fn backups_to_one_store_run_one_after_the_other() {
    let world = World::new();
    for name in ["one", "two"] {
        world.create("ConsulBackup", name, json!({ "datacenterName": "dc1", "store": s3() }));
    }
    assert_eq!(world.state("consulbackups/two").await, "Pending Queued");
    world.set_time("2030-03-01T01:00:00Z");
    finish(&world.api, Ok(report("one")));
    world.pass().await;
    assert_eq!(world.state("consulbackups/two").await, "Running Running");
}

#[tokio::test]
async fn policy_delete_deletes_the_file_before_the_resource() {
    let world = World::new();
    world.back_up("one", "Delete").await;
    world.patch(BACKUP, deleted());
    world.pass().await;
    assert_eq!(task(&world.api).action, Action::Delete { key: "one.snap".to_owned() });
    assert_eq!(world.get(BACKUP)["metadata"]["finalizers"], json!(["lictor.dev/delete-backup-file"]));
    finish(&world.api, Err(Problem::new(Reason::StoreUnreachable, "AccessDenied")));
    world.pass().await;
    assert_eq!(world.get(BACKUP)["metadata"]["finalizers"], json!([]));
    assert_eq!(world.events("BackupNotDeleted").len(), 1);
}

#[tokio::test]
async fn deleting_the_namespace_deletes_no_file() {
    let world = World::new();
    world.back_up("one", "Delete").await;
    world.api.hold("/api/v1/namespaces/consul", deleted());
    world.patch(BACKUP, deleted());
    world.pass().await;
    assert!(active_jobs(&world.api).is_empty());
    assert_eq!(world.get(BACKUP)["metadata"]["finalizers"], json!([]));
}
