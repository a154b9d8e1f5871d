//! `ConsulRestore`.

use serde_json::json;

use super::{World, active_jobs, finish, report, task};
use crate::backup_job::task::Action;

const RESTORE: &str = "consulrestores/back";

async fn world(confirm: Option<&str>) -> World {
    let world = World::new();
    world.back_up("one", "Delete").await;
    let confirm = confirm.map_or_else(|| world.get("consuldatacenters/dc1")["metadata"]["uid"].take(), Into::into);
    let spec = json!({ "datacenterName": "dc1", "source": { "backupName": "one" }, "confirm": confirm });
    world.create("ConsulRestore", "back", spec);
    world
}

#[tokio::test]
async fn restore_without_the_cluster_id_starts_nothing() {
    let world = world(Some("of-an-earlier-datacenter")).await;
    assert_eq!(world.state(RESTORE).await, "Failed NotConfirmed");
    assert!(active_jobs(&world.api).is_empty());
}

#[tokio::test]
async fn restore_runs_once_wherever_the_operator_stops() {
    for writes in 0..4 {
        let world = world(None).await;
        world.api.take_writes();
        world.api.kill_after(Some(writes));
        world.pass().await;
        world.api.kill_after(None);
        assert_eq!(world.state(RESTORE).await, "Running Running");
        let Action::Restore { snapshot, .. } = task(&world.api).action else { panic!("not a restore") };
        assert_eq!((snapshot.key.as_str(), snapshot.sha256.as_deref()), ("one.snap", Some("abc")));
        assert!(snapshot.seal_key_id.is_some());
        finish(&world.api, Ok(report("one")));
        world.api.kill_after(Some(writes));
        world.pass().await;
        world.api.kill_after(None);
        assert_eq!(world.state(RESTORE).await, "Completed Completed");
        let created = world.api.take_writes().into_iter().filter(|it| it.starts_with("POST") && it.contains("/jobs/"));
        assert_eq!(created.count(), 1, "stopped after {writes} writes");
    }
}

#[tokio::test]
async fn restore_whose_job_is_deleted_fails_instead_of_running_again() {
    let world = world(None).await;
    world.pass().await;
    world.api.lose(&active_jobs(&world.api)[0].0);
    assert_eq!(world.state(RESTORE).await, "Failed JobFailed");
    assert!(active_jobs(&world.api).is_empty());
}

#[tokio::test]
async fn file_is_not_deleted_while_a_restore_reads_it() {
    let world = world(None).await;
    world.pass().await;
    world.patch("consulbackups/one", json!({ "metadata": { "deletionTimestamp": "2030-03-01T00:31:00Z" } }));
    world.pass().await;
    finish(&world.api, Ok(report("one")));
    world.pass().await;
    world.pass().await;
    assert!(matches!(task(&world.api).action, Action::Delete { .. }));
}
