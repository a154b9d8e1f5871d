//! `ConsulBackupSchedule`, and the condition `BackupHealthy`.

use std::time::Duration;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde_json::{Value, json};

use super::{TestNamespace, finish, report, s3};
use crate::backup_job::task::{Problem, Reason};
use crate::controllers::backup::health::assess;
use crate::controllers::backup::{Pass, read};

const SCHEDULE: &str = "consulbackupschedules/s";

fn fixture(patch: Value) -> TestNamespace {
    let fixture = TestNamespace::new();
    fixture.create(
        "ConsulBackupSchedule",
        "s",
        json!({ "datacenterName": "dc1", "store": s3(), "schedule": "0 * * * *" }),
    );
    fixture.patch(SCHEDULE, json!({ "spec": patch }));
    fixture
}

fn backups(fixture: &TestNamespace) -> Vec<String> {
    let paths = fixture.api.objects().into_keys();
    paths.filter_map(|path| Some(path.split_once("/consulbackups/s-20300301-")?.1.to_owned())).collect()
}

/// Runs the backup of this hour to its end.
async fn run(fixture: &TestNamespace, hour: u32, succeeds: bool) {
    fixture.set_time(&format!("2030-03-01T{hour:02}:00:00Z"));
    fixture.pass().await;
    let created = json!({ "metadata": { "creationTimestamp": Time(fixture.now()) } });
    fixture.patch(&format!("consulbackups/s-20300301-{hour:02}00"), created);
    fixture.pass().await;
    finish(&fixture.api, if succeeds { Ok(report("s")) } else { Err(Problem::new(Reason::StoreUnreachable, "down")) });
    fixture.pass().await;
    fixture.pass().await;
}

async fn health(fixture: &TestNamespace) -> Option<&'static str> {
    let Pass { backups, schedules, now, .. } = read(&fixture.context, "consul").await.unwrap();
    assess(backups.iter().collect(), &schedules.iter().collect::<Vec<_>>(), now).condition.map(|(_, reason, _)| reason)
}

#[tokio::test]
async fn only_the_latest_missed_run_is_made_up_and_runs_do_not_overlap() {
    let fixture = fixture(json!({}));
    fixture.set_time("2030-03-01T00:59:00Z");
    assert_eq!(fixture.pass().await, Duration::from_secs(60));
    assert_eq!(backups(&fixture), [""; 0]);
    fixture.set_time("2030-03-01T05:10:00Z");
    fixture.pass().await;
    fixture.pass().await;
    fixture.set_time("2030-03-01T07:00:00Z");
    fixture.pass().await;
    assert_eq!(backups(&fixture), ["0500"]);
    finish(&fixture.api, Ok(report("s")));
    fixture.pass().await;
    fixture.pass().await;
    assert_eq!(backups(&fixture), ["0500", "0700"]);
}

#[tokio::test]
async fn schedule_follows_its_time_zone_across_daylight_saving() {
    let fixture = fixture(json!({ "schedule": "0 4 * * *", "timeZone": "Europe/Berlin" }));
    for (now, next) in [("03-29T12", "2030-03-30T03:00:00Z"), ("03-30T12", "2030-03-31T02:00:00Z")] {
        fixture.set_time(&format!("2030-{now}:00:00Z"));
        fixture.pass().await;
        assert_eq!(fixture.get(SCHEDULE)["status"]["nextScheduleTime"], next);
    }
}

#[tokio::test]
async fn invalid_or_suspended_schedule_creates_nothing_and_says_why() {
    for (patch, reason, message) in [
        (json!({ "schedule": "0 0 * * * *" }), "InvalidSchedule", "five fields"),
        (json!({ "schedule": "61 * * * *" }), "InvalidSchedule", "spec.schedule"),
        (json!({ "schedule": "0 0 30 2 *" }), "InvalidSchedule", "never due"),
        (json!({ "timeZone": "Mars/Olympus" }), "InvalidSchedule", "spec.timeZone"),
        (json!({ "suspend": true }), "Suspended", "spec.suspend"),
    ] {
        let fixture = fixture(patch);
        fixture.set_time("2030-03-01T09:00:00Z");
        fixture.pass().await;
        let ready = fixture.get(SCHEDULE)["status"]["conditions"][0].take();
        assert!(ready["reason"] == reason && ready["message"].as_str().unwrap().contains(message), "{ready}");
        assert_eq!(backups(&fixture), [""; 0]);
    }
}

#[tokio::test]
async fn retention_keeps_the_count_and_always_the_newest_completed_backup() {
    let fixture = fixture(json!({ "retain": { "count": 2, "maxAge": "3h" } }));
    fixture.back_up("manual", "Retain").await;
    for hour in 1..=3 {
        run(&fixture, hour, true).await;
    }
    assert_eq!(backups(&fixture), ["0200", "0300"]);
    for hour in 4..=8 {
        run(&fixture, hour, false).await;
    }
    assert_eq!(backups(&fixture), ["0300", "0600", "0700", "0800"]);
    assert!(!fixture.get("consulbackups/manual").is_null());
}

#[tokio::test]
async fn undecodable_field_of_the_servers_stops_no_backup_and_an_unknown_source_expires_none() {
    let fixture = fixture(json!({ "retain": { "count": 1 } }));
    fixture.patch("consuldatacenters/dc1", json!({ "spec": { "gossip": { "rotation": 202_701_042_130_u64 } } }));
    run(&fixture, 1, true).await;
    assert_eq!(fixture.get("consulbackups/s-20300301-0100")["status"]["phase"], "Completed");

    fixture.create("ConsulRestore", "r", json!({ "datacenterName": "dc1", "source": 7 }));
    run(&fixture, 2, true).await;
    assert_eq!(backups(&fixture), ["0100", "0200"]);
}

#[tokio::test]
async fn health_reports_failed_and_overdue_backups() {
    assert_eq!(health(&TestNamespace::new()).await, None);
    let fixture = fixture(json!({}));
    assert_eq!(health(&fixture).await, Some("NoBackupYet"));
    run(&fixture, 1, false).await;
    fixture.set_time("2030-03-01T01:30:00Z");
    fixture.back_up("manual", "Retain").await;
    assert_eq!(health(&fixture).await, Some("BackupFailed"));
    run(&fixture, 2, true).await;
    fixture.set_time("2030-03-01T04:00:00Z");
    assert_eq!(health(&fixture).await, Some("BackedUp"));
    fixture.set_time("2030-03-01T04:00:01Z");
    assert_eq!(health(&fixture).await, Some("BackupOverdue"));
}

#[tokio::test]
async fn backups_of_a_new_state_never_expire_those_of_an_old_or_unknown_one() {
    let fixture = fixture(json!({ "retain": { "count": 1, "maxAge": "1h" } }));
    for (hour, state) in (1..).zip([None, None, Some("first"), Some("first"), Some("second"), Some("second")]) {
        fixture.patch("consuldatacenters/dc1", json!({ "status": { "state": { "id": state } } }));
        run(&fixture, hour, true).await;
    }
    assert_eq!(backups(&fixture), ["0100", "0200", "0400", "0600"]);
    let ready = fixture.get(SCHEDULE)["status"]["conditions"][0].take();
    assert!(ready["message"].as_str().unwrap().contains("do not expire: 3"), "{ready}");
}

#[tokio::test]
async fn schedule_skips_its_runs_without_the_state_and_during_hibernation() {
    let lost = |phase: &str| json!({ "status": { "state": { "phase": phase } } });
    let hibernated = |is_on: bool| json!({ "spec": { "hibernate": is_on } });
    for (stop, resume, reason, expected) in [
        (lost("Lost"), lost("Present"), "AwaitingRestore", "BackupOverdue"),
        (hibernated(true), hibernated(false), "Hibernating", "BackedUp"),
    ] {
        let fixture = fixture(json!({}));
        run(&fixture, 1, true).await;
        fixture.set_time("2030-03-01T02:00:00Z");
        fixture.pass().await;
        fixture.patch("consuldatacenters/dc1", stop);
        for time in ["02:01", "02:30", "09:30"] {
            fixture.set_time(&format!("2030-03-01T{time}:00Z"));
            fixture.pass().await;
        }
        assert_eq!(fixture.get(SCHEDULE)["status"]["conditions"][0]["reason"], reason);
        assert_eq!((backups(&fixture), health(&fixture).await), (vec!["0100".to_owned()], Some(expected)));
        fixture.patch("consuldatacenters/dc1", resume);
        fixture.pass().await;
        assert_eq!(backups(&fixture), ["0100", "0900"]);
        assert_eq!(health(&fixture).await, Some("BackedUp"));
    }
}

#[tokio::test]
async fn step_without_a_range_counts_from_its_start() {
    for (schedule, next) in [("0/15 * * * *", "00:45"), ("5/20 * * * *", "00:45"), ("0 2/6 * * *", "02:00")] {
        let fixture = fixture(json!({ "schedule": schedule }));
        fixture.pass().await;
        assert_eq!(fixture.get(SCHEDULE)["status"]["nextScheduleTime"], format!("2030-03-01T{next}:00Z"), "{schedule}");
    }
}
