//! Scaling in.

use serde_json::json;

use super::cluster::{TestCluster, claim, pod};

async fn five_servers() -> TestCluster {
    TestCluster::ready(json!({ "servers": { "replicas": 5 } })).await
}

fn scale(cluster: &TestCluster, replicas: i32) {
    cluster.edit(json!({ "servers": { "replicas": replicas } }));
}

#[tokio::test]
async fn voter_goes_before_pod_and_pod_before_claim() {
    let cluster = five_servers().await;
    cluster.servers().leader = Some(3);
    scale(&cluster, 3);
    cluster.settle().await;
    let steps = [
        "removing server dc1-server-4",
        "took dc1-server-4 out of the client Services",
        "removed dc1-server-4 from Raft",
        "stopping pod dc1-server-4",
        "deleted volume data-dc1-server-4",
        "removing server dc1-server-3",
        "transferred leadership to dc1-server-0",
        "took dc1-server-3 out of the client Services",
        "removed dc1-server-3 from Raft",
        "stopping pod dc1-server-3",
        "deleted volume data-dc1-server-3",
    ];
    assert_eq!(cluster.events("ScalingIn"), steps);
    assert_eq!(cluster.take_evicted(), [""; 0]);
    let addresses = cluster.file("dc1-server-config", "server.json")["server_addresses"].take();
    assert_eq!(addresses.as_array().map(Vec::len), Some(3));
    scale(&cluster, 1);
    cluster.settle().await;
    assert_eq!(cluster.status()["quorum"]["summary"], "1/1");
}

#[tokio::test]
async fn drained_server_stays_a_voter_until_clients_have_left() {
    let cluster = five_servers().await;
    scale(&cluster, 3);
    for _ in 0..5 {
        cluster.pass().await.expect("a reconcile");
    }
    assert_eq!(cluster.condition("ScaleOperationComplete")["message"], "waiting for clients to leave dc1-server-4");
    assert_eq!(cluster.servers().voters.len(), 5);
}

#[tokio::test]
async fn unhealthy_server_blocks_only_if_it_stays() {
    let cluster = five_servers().await;
    cluster.servers().down.insert(1);
    cluster.tick();
    scale(&cluster, 3);
    for _ in 0..3 {
        cluster.step().await;
    }
    assert_eq!(cluster.events("ScaleInBlocked"), ["removing dc1-server-4 waits until dc1-server-1 is a healthy voter"]);
    assert_eq!(cluster.servers().voters.len(), 5);
    cluster.servers().down = [3, 4].into();
    cluster.settle().await;
    assert_eq!(cluster.status()["quorum"]["summary"], "3/3");
}

#[tokio::test]
async fn reverted_scale_in_replaces_the_removed_server() {
    let cluster = five_servers().await;
    let volume = |ordinal| cluster.api.object(&claim(ordinal)).expect("a claim")["metadata"]["uid"].take();
    let before = [volume(3), volume(4)];
    scale(&cluster, 3);
    for _ in 0..3 {
        cluster.step().await;
    }
    assert_eq!(cluster.servers().voters.len(), 4);
    scale(&cluster, 5);
    cluster.settle().await;
    assert_eq!(cluster.status()["quorum"]["summary"], "5/5");
    assert_eq!(volume(3), before[0]);
    assert_ne!(volume(4), before[1], "a removed id never returns");
}

#[tokio::test]
async fn nothing_is_removed_without_a_leader() {
    let cluster = five_servers().await;
    cluster.servers().down.extend([2, 3, 4]);
    cluster.tick();
    scale(&cluster, 3);
    for _ in 0..6 {
        cluster.step().await;
    }
    assert_eq!(cluster.condition("ScaleOperationComplete")["message"], "removing dc1-server-4 needs a leader");
    assert!(cluster.api.object(&pod(4)).is_some() && cluster.api.object(&claim(4)).is_some());
}

#[tokio::test]
async fn voters_that_lost_their_volumes_before_the_scale_in_are_removed() {
    let cluster = five_servers().await;
    cluster.edit(json!({ "hibernate": true }));
    cluster.until("Hibernated", "Asked").await;
    (3..5).for_each(|ordinal| cluster.lose_volume(ordinal));
    cluster.edit(json!({ "hibernate": false, "servers": { "replicas": 3 } }));
    cluster.settle().await;
    assert_eq!(cluster.servers().voters.len(), 3);
}

#[tokio::test]
async fn scale_in_lets_the_servers_restart_for_a_new_token() {
    let cluster = five_servers().await;
    scale(&cluster, 3);
    cluster.step().await;
    cluster.api.lose(&format!("{}/secrets/dc1-bootstrap-token", super::cluster::CORE));
    cluster.until("Stalled", "KeyLost").await;
    cluster.confirm("Stalled");
    cluster.settle().await;
    assert_eq!(cluster.servers().voters.len(), 3);
}
