//! Recovery from a lost quorum.

use serde_json::{Value, json};

use super::cluster::{CORE, RESOURCE, TestCluster, claim, pod};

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

/// Attempts a recovery from `member`. Returns why it is refused.
async fn attempt(cluster: &TestCluster, member: &str) -> Option<String> {
    confirm(cluster, member);
    cluster.pass().await.expect("it passes");

    let recovery = cluster.status()["recovery"].take();
    let failure = recovery["lastFailure"].as_str().map(str::to_owned);
    assert_eq!(recovery["phase"] == "Stopping", failure.is_none(), "{recovery}");
    failure
}

/// The servers that a refusal names because they have reported no log.
fn uncompared(refusal: &str) -> &str {
    let (before, _) = refusal.split_once("] reported no log").unwrap_or_else(|| panic!("{refusal}"));
    before.rsplit('[').next().expect("a list")
}

#[tokio::test]
async fn replacement_without_a_vote_makes_no_quorum_but_is_compared() {
    for (member, without_token, expected) in [
        ("dc1-server-1", None, None),
        ("dc1-server-2", None, None),
        ("dc1-server-1", Some(2), Some("dc1-server-2")),
        ("dc1-server-1", Some(1), Some("dc1-server-1")),
        ("dc1-server-2", Some(1), Some("dc1-server-1")),
        ("dc1-server-2", Some(2), Some("dc1-server-2")),
    ] {
        let cluster = without_volumes(3, &[0, 2]).await;
        cluster.servers().learners.insert(2);
        cluster.servers().without_token = without_token;

        let refusal = attempt(&cluster, member).await;

        assert_eq!(refusal.as_deref().map(uncompared), expected, "{member}, {without_token:?}");
    }
}

#[tokio::test]
async fn server_that_reports_no_log_survives_only_alone() {
    for (lost, expected) in [(&[0, 1, 2][..], Some("dc1-server-3, dc1-server-4")), (&[0, 1, 2, 3], None)] {
        let cluster = without_volumes(5, lost).await;
        cluster.servers().rejects_token = true;

        let refusal = attempt(&cluster, "dc1-server-4").await;

        assert_eq!(refusal.as_deref().map(uncompared), expected, "{lost:?}");
    }
}

#[tokio::test]
async fn voter_that_reports_no_log_does_not_count_as_older() {
    for member in ["dc1-server-3", "dc1-server-4"] {
        let cluster = without_volumes(5, &[0, 1, 2]).await;
        cluster.servers().without_token = Some(3);

        assert_eq!(attempt(&cluster, member).await.as_deref().map(uncompared), Some("dc1-server-3"));
    }
}

/// Whether a recovery gives up the server 3 without a second confirmation, if it does not respond after `change`.
async fn counts_as_gone(change: impl FnOnce(&TestCluster)) -> bool {
    let cluster = without_volumes(5, &[0, 1, 2]).await;
    cluster.servers().silent.insert(3);
    change(&cluster);

    let refusal = attempt(&cluster, "dc1-server-4").await;

    refusal.inspect(|refusal| assert_eq!(uncompared(refusal), "dc1-server-3")).is_none()
}

/// Gives the server 3 this container, and a node with this status unless that is null.
fn place(cluster: &TestCluster, container: &Value, node_status: &Value) {
    cluster.patch(&pod(3), json!({ "status": { "containerStatuses": [container] } }));
    if !node_status.is_null() {
        cluster.api.hold("/api/v1/nodes/n3", json!({ "metadata": { "name": "n3" }, "status": node_status }));
    }
}

#[tokio::test]
async fn server_that_does_not_respond_counts_as_gone_only_if_it_cannot_run() {
    let running = json!({ "name": "server", "state": { "running": {} } });
    let starting = json!({ "name": "server", "state": { "waiting": {} } });
    let restarting =
        json!({ "name": "server", "state": { "waiting": {} }, "lastState": { "terminated": { "exitCode": 137 } } });

    let node = |ready: &str| json!({ "conditions": [{ "type": "Ready", "status": ready }] });
    let (deleted_node, unreadable_node) = (Value::Null, json!("no status"));

    for (container, node_status, claim_phase, expected) in [
        (&running, node("True"), "Bound", false),
        (&running, node("True"), "Lost", false),
        (&restarting, node("True"), "Bound", false),
        (&starting, node("True"), "Bound", false),
        (&running, unreadable_node, "Bound", false),
        (&starting, node("True"), "Pending", true),
        (&starting, node("True"), "Lost", true),
        (&starting, node("Unknown"), "Bound", true),
        (&running, node("Unknown"), "Bound", true),
        (&running, deleted_node, "Bound", true),
    ] {
        let is_gone = counts_as_gone(|cluster| {
            place(cluster, container, &node_status);
            cluster.patch(&claim(3), json!({ "status": { "phase": claim_phase } }));
        });

        assert_eq!(is_gone.await, expected, "{container}, {node_status}, {claim_phase}");
    }
}

#[tokio::test]
async fn server_between_two_pods_counts_as_gone_only_without_its_volume() {
    assert!(!counts_as_gone(|cluster| cluster.api.lose(&pod(3))).await);
    assert!(counts_as_gone(|cluster| cluster.lose_volume(3)).await);
}

#[tokio::test]
async fn server_without_a_node_counts_as_gone_only_if_the_scheduler_has_found_none() {
    for (reason, expected) in [(None, false), (Some("SchedulingGated"), false), (Some("Unschedulable"), true)] {
        let conditions = reason.map(|reason| [json!({ "type": "PodScheduled", "status": "False", "reason": reason })]);
        let unscheduled = json!({ "spec": { "nodeName": null }, "status": { "conditions": conditions } });

        assert_eq!(counts_as_gone(|cluster| cluster.patch(&pod(3), unscheduled)).await, expected, "{reason:?}");
    }
}

/// A datacenter in which a user has accepted to keep the server 4 although the server 3 reports no log.
async fn with_comparison_skipped() -> TestCluster {
    let cluster = without_volumes(5, &[0, 1, 2]).await;
    cluster.servers().without_token = Some(3);
    let refusal = attempt(&cluster, "dc1-server-4").await.expect("it is refused");

    let (_, code) = refusal.split_once("lictor.dev/confirm=").expect("a command");
    cluster.patch(RESOURCE, json!({ "metadata": { "annotations": { "lictor.dev/confirm": code } } }));
    cluster.step().await;
    cluster
}

#[tokio::test]
async fn comparison_is_skipped_only_for_the_survivor_that_a_user_has_confirmed() {
    let cluster = with_comparison_skipped().await;

    assert_eq!(attempt(&cluster, "dc1-server-3").await.as_deref().map(uncompared), Some("dc1-server-3"));
    cluster.step().await;
    assert_eq!(attempt(&cluster, "dc1-server-4").await, None);
}

#[tokio::test]
async fn comparison_is_skipped_only_for_the_servers_that_the_refusal_has_named() {
    let cluster = with_comparison_skipped().await;
    cluster.servers().silent.insert(2);
    cluster.api.lose(&pod(2));

    let refusal = attempt(&cluster, "dc1-server-4").await;

    assert_eq!(refusal.as_deref().map(uncompared), Some("dc1-server-2, dc1-server-3"));
}

#[tokio::test]
async fn comparison_is_skipped_until_the_pod_of_the_survivor_is_replaced() {
    for (replaced, expected) in [(3, None), (4, Some("dc1-server-3"))] {
        let cluster = with_comparison_skipped().await;
        cluster.api.lose(&pod(replaced));
        cluster.tick();

        assert_eq!(attempt(&cluster, "dc1-server-4").await.as_deref().map(uncompared), expected, "{replaced}");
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
