//! Recovery from a lost quorum.

use serde_json::{Value, json};

use super::cluster::{CORE, TestCluster, claim, pod};

/// A datacenter that has lost these volumes, and offers a challenge.
pub(super) async fn without_volumes(replicas: i32, lost: &[i64]) -> TestCluster {
    let cluster = TestCluster::ready(json!({ "servers": { "replicas": replicas } })).await;
    lost.iter().for_each(|ordinal| cluster.lose_volume(*ordinal));
    cluster.tick();
    cluster.step().await;
    cluster
}

pub(super) fn confirm(cluster: &TestCluster, member: &str) {
    let challenge = cluster.status()["recovery"]["challenge"].take();
    assert!(challenge.is_string(), "{:#}", cluster.status());
    cluster.edit(json!({ "recovery": { "fromMember": member, "confirm": challenge } }));
}

/// The UIDs of the claims.
pub(super) fn volumes(cluster: &TestCluster) -> Vec<Value> {
    (0..5).filter_map(|ordinal| Some(cluster.api.object(&claim(ordinal))?["metadata"]["uid"].take())).collect()
}

#[tokio::test]
async fn recovery_needs_the_current_challenge() {
    let cluster = without_volumes(3, &[0, 2]).await;
    let before = volumes(&cluster);
    cluster.edit(json!({ "recovery": { "fromMember": "dc1-server-1", "confirm": "guess" } }));
    for _ in 0..5 {
        cluster.step().await;
    }
    assert_eq!((volumes(&cluster), &cluster.condition("QuorumHealthy")["reason"]), (before.clone(), &json!("Lost")));

    confirm(&cluster, "dc1-server-1");
    cluster.settle().await;
    let retained: Vec<bool> = volumes(&cluster).iter().map(|uid| before.contains(uid)).collect();
    assert_eq!(retained, [false, true, false]);
    assert!(cluster.status()["recovery"]["recoveredAt"].is_string());

    cluster.servers().down.extend([0, 2]);
    for _ in 0..4 {
        cluster.step().await;
    }
    let recovery = cluster.status()["recovery"].take();
    assert!(recovery["challenge"].is_string() && recovery["phase"].is_null(), "the old field counts again: {recovery}");
}

#[tokio::test]
async fn empty_servers_start_only_after_the_survivor_has_a_node() {
    for survivor in 0..3 {
        let lost: Vec<i64> = (0..3).filter(|ordinal| *ordinal != survivor).collect();
        let cluster = without_volumes(3, &lost).await;
        let pods = || (0..3).filter(|ordinal| cluster.api.object(&pod(*ordinal)).is_some()).collect::<Vec<_>>();
        confirm(&cluster, &format!("dc1-server-{survivor}"));
        for _ in 0..12 {
            cluster.step().await;
            if pods() == [survivor] {
                cluster.patch(&pod(survivor), json!({ "spec": { "nodeName": null } }));
            }
        }
        assert_eq!((pods(), &cluster.status()["recovery"]["phase"]), (vec![survivor], &json!("Rebuilding")));
        cluster.patch(&pod(survivor), json!({ "spec": { "nodeName": "n1" } }));
        cluster.settle().await;
        assert_eq!(pods(), [0, 1, 2]);
    }
}

#[tokio::test]
async fn unsafe_recovery_is_refused_and_spends_the_challenge() {
    for (member, why) in [
        ("dc1-server-0", "it does not respond or has no data; the servers that do are [dc1-server-3, dc1-server-4]"),
        ("dc1-server-3", "dc1-server-4 has newer data; recover from it instead"),
    ] {
        let cluster = without_volumes(5, &[0, 1, 2]).await;
        cluster.servers().last_index.insert(4, 10);
        confirm(&cluster, member);
        cluster.step().await;
        cluster.servers().last_index.clear();
        for _ in 0..3 {
            cluster.step().await;
        }
        assert_eq!(cluster.events("RecoveryFailed"), [format!("refused to recover from {member}: {why}")]);
        assert_eq!(cluster.events("Recovering"), [""; 0]);
    }
}

#[tokio::test]
async fn rejection_is_stored_although_a_later_step_would_fail() {
    let cluster = without_volumes(3, &[0, 2]).await;
    cluster.api.refuse(&format!("{CORE}/secrets/dc1-gossip"), "exceeded quota");
    cluster.edit(json!({ "gossip": { "rotation": 1 } }));
    confirm(&cluster, "dc1-server-0");

    for _ in 0..3 {
        let _may_fail = cluster.pass().await;
    }

    let recovery = cluster.status()["recovery"].take();
    assert_ne!(recovery["challenge"], cluster.resource()["spec"]["recovery"]["confirm"], "it is not spent");
    assert!(recovery["lastFailure"].as_str().is_some_and(|why| why.contains("has no data")), "{recovery}");
}

#[tokio::test]
async fn recovery_is_refused_when_the_quorum_has_returned() {
    let cluster = TestCluster::ready(json!({})).await;
    cluster.servers().down.extend([0, 2]);
    cluster.until("QuorumHealthy", "Lost").await;
    confirm(&cluster, "dc1-server-1");
    cluster.servers().down.clear();
    cluster.tick();
    cluster.settle().await;
    assert_eq!(cluster.events("RecoveryFailed"), ["refused to recover from dc1-server-1: the servers have a leader"]);
}

#[tokio::test]
async fn follower_of_a_leader_without_a_quorum_neither_withdraws_nor_blocks_a_recovery() {
    let cluster = without_volumes(5, &[0, 1, 2]).await;
    let challenge = cluster.status()["recovery"]["challenge"].take();

    // Its pod becomes ready, and stays so for a while after it has lost that leader again.
    cluster.servers().misled = Some((4, 3));
    cluster.tick();
    for misled in [Some((4, 3)), None] {
        cluster.servers().misled = misled;
        cluster.pass().await.expect("it passes");

        assert_eq!(cluster.status()["recovery"]["challenge"], challenge, "{misled:?}");
        assert_eq!(cluster.condition("QuorumHealthy")["reason"], "Lost", "{misled:?}");
    }

    cluster.servers().misled = Some((4, 3));
    confirm(&cluster, "dc1-server-3");
    cluster.step().await;
    assert_eq!(cluster.status()["recovery"]["phase"], "Stopping");
}

#[tokio::test]
async fn election_brings_no_challenge() {
    let cluster = TestCluster::ready(json!({})).await;

    cluster.servers().leader = None;
    cluster.pass().await.expect("it passes");

    assert_eq!(cluster.status()["recovery"], Value::Null);
}

/// The refusal of `member`, when the servers `unknown` have reported no log.
fn uncompared(member: &str, unknown: &str) -> String {
    format!(
        "refused to recover from {member}: [{unknown}] reported no log, so it is unknown which server has the newest \
         data; try again, and if this repeats, see docs/manual/recover-quorum.md"
    )
}

#[tokio::test]
async fn replacement_without_a_vote_makes_no_quorum_and_survives_only_after_a_comparison() {
    for (member, without_token, failure) in [
        ("dc1-server-1", None, None),
        ("dc1-server-1", Some(2), None),
        ("dc1-server-2", None, None),
        ("dc1-server-1", Some(1), Some(uncompared("dc1-server-1", "dc1-server-1"))),
        ("dc1-server-2", Some(1), Some(uncompared("dc1-server-2", "dc1-server-1"))),
        ("dc1-server-2", Some(2), Some(uncompared("dc1-server-2", "dc1-server-2"))),
    ] {
        let cluster = without_volumes(3, &[0, 2]).await;
        cluster.servers().learners.insert(2);
        cluster.servers().without_token = without_token;

        confirm(&cluster, member);
        cluster.step().await;

        let recovery = cluster.status()["recovery"].take();
        assert_eq!(recovery["lastFailure"].as_str(), failure.as_deref(), "{member}, {without_token:?}");
        assert_eq!(recovery["phase"] == "Stopping", failure.is_none(), "{member}, {without_token:?}");
    }
}

#[tokio::test]
async fn server_that_reports_no_log_survives_only_alone() {
    let refusal = uncompared("dc1-server-4", "dc1-server-3, dc1-server-4");

    for (lost, failure) in [(&[0, 1, 2][..], Some(refusal.as_str())), (&[0, 1, 2, 3], None)] {
        let cluster = without_volumes(5, lost).await;
        cluster.servers().rejects_token = true;

        confirm(&cluster, "dc1-server-4");
        cluster.step().await;

        let recovery = cluster.status()["recovery"].take();
        assert_eq!(recovery["lastFailure"].as_str(), failure, "{lost:?}");
        assert_eq!(recovery["phase"] == "Stopping", failure.is_none(), "{lost:?}");
    }
}

#[tokio::test]
async fn voter_that_reports_no_log_does_not_count_as_older() {
    for member in ["dc1-server-3", "dc1-server-4"] {
        let cluster = without_volumes(5, &[0, 1, 2]).await;
        cluster.servers().without_token = Some(3);

        confirm(&cluster, member);
        cluster.step().await;

        assert_eq!(cluster.status()["recovery"]["lastFailure"], uncompared(member, "dc1-server-3"));
    }
}

#[tokio::test]
async fn failed_job_deletes_no_volume_and_restarts_the_servers() {
    let cluster = without_volumes(3, &[0, 2]).await;
    let before = volumes(&cluster);
    cluster.servers().is_corrupt = true;
    confirm(&cluster, "dc1-server-1");
    for _ in 0..9 {
        cluster.step().await;
    }
    let status = cluster.status();
    assert!(status["recovery"]["lastFailure"].as_str().expect("text").contains("failed, and no volume was deleted"));
    assert_eq!((volumes(&cluster), &status["replicas"]), (before, &json!(3)));
}

#[tokio::test]
async fn new_resource_recovers_a_quorum_that_it_has_never_seen() {
    let mut cluster = without_volumes(3, &[0, 2]).await;
    cluster.recreate("9e1f");
    cluster.until("QuorumHealthy", "Lost").await;
    confirm(&cluster, "dc1-server-1");
    cluster.settle().await;
}
