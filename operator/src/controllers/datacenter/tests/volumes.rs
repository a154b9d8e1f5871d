//! Full volumes.

use serde_json::json;

use super::cluster::TestCluster;
use super::raft::VOLUME_BYTES;

#[tokio::test]
async fn filling_volume_is_reported_before_writes_fail() {
    let cluster = TestCluster::ready(json!({})).await;
    for (free, reason) in [(VOLUME_BYTES / 5, "AsAsked"), (VOLUME_BYTES / 10, "VolumeAlmostFull"), (0, "VolumeFull")] {
        cluster.servers().free_bytes.insert(1, free);
        cluster.step().await;
        let conditions =
            [&cluster.condition("StorageReady")["reason"], &cluster.condition("Ready")["status"]].map(Clone::clone);
        assert_eq!(conditions, [reason, "True"]);
    }
}

#[tokio::test]
async fn full_volumes_are_the_cause_and_no_recovery_is_advised() {
    let cluster = TestCluster::ready(json!({})).await;
    cluster.servers().free_bytes = (0..3).map(|ordinal| (ordinal, 1 << 20)).collect();
    cluster.tick();
    for rejects_token in [false, true] {
        cluster.servers().rejects_token = rejects_token;
        cluster.step().await;
        for type_ in ["StorageReady", "QuorumHealthy", "Ready"] {
            let condition = cluster.condition(type_);
            let message = condition["message"].as_str().expect("text");
            assert_eq!(condition["reason"], "VolumeFull");
            assert!(message.contains("data-dc1-server-2") && message.contains("storage.size"), "{message}");
        }
        assert!(!cluster.status()["conditions"].to_string().contains("spec.recovery"));
    }
    cluster.servers().rejects_token = false;
    cluster.servers().free_bytes.clear();
    cluster.settle().await;
    assert_eq!(cluster.condition("StorageReady")["status"], "True");
}

#[tokio::test]
async fn no_recovery_is_advised_to_a_quorum_whose_volumes_cannot_be_seen() {
    let cluster = TestCluster::ready(json!({})).await;
    cluster.servers().free_bytes = (0..3).map(|ordinal| (ordinal, 0)).collect();
    cluster.servers().rejects_token = true;
    cluster.tick();
    cluster.step().await;
    let quorum = cluster.condition("QuorumHealthy");
    assert_eq!([&quorum["status"], &quorum["reason"]], ["False", "NoLeader"]);
    assert!(quorum["message"].as_str().expect("text").contains("storage.size"));
}
