//! Sending a snapshot to a follower.

use std::time::Duration;

use lictor_eventually::{eventually, holds};
use lictor_runtime::fs::Fs;
use tokio::time::{Instant, sleep};

use super::harness::{Node, five, leader_of, three, with_compaction};

#[tokio::test(start_paused = true)]
async fn snapshot_is_not_read_again_while_its_follower_is_down() {
    let (_network, nodes) = three(with_compaction(50, 0)).await;
    let leader = &nodes[0];
    nodes[2].kill().await;
    for number in 0..600 {
        leader.propose(&number.to_string()).await.unwrap();
    }
    sleep(Duration::from_secs(10)).await;

    // A read would find this damage, and stop Raft.
    let directory = leader.directory.snapshots();
    let snapshot = directory.join(&leader.fs.list(&directory).unwrap()[0]);
    leader.fs.flip(&snapshot, 0, 1);
    sleep(Duration::from_secs(60)).await;
    assert_eq!(*leader.consensus.fatal().borrow(), None);
    leader.fs.flip(&snapshot, 0, 1);

    let restarted = Instant::now();
    let follower = nodes[2].restart().await;
    follower.catch_up(leader).await;
    assert_eq!(follower.held(), leader.held());
    assert!(restarted.elapsed() < Duration::from_secs(3), "{:?}", restarted.elapsed());
}

#[tokio::test(start_paused = true)]
async fn snapshot_of_a_leader_without_a_quorum_is_no_contact() {
    let (network, mut nodes) = five(with_compaction(50, 0)).await;
    let leader = leader_of(&nodes).await;
    nodes.swap(0, leader);
    let isolate = |lost: &[Node]| lost.iter().for_each(|node| network.isolate(&node.server.address));

    isolate(&nodes[1..2]);
    for number in 0..600 {
        nodes[0].propose(&number.to_string()).await.unwrap();
    }

    let outage = Duration::from_secs(30);
    isolate(&nodes[2..]);
    sleep(outage).await;

    network.heal();
    isolate(&nodes[2..]);
    eventually("the follower to install the snapshot", outage, || holds(!nodes[1].held().is_empty())).await;

    let last_contact = nodes[1].consensus.last_contact();
    assert!(last_contact > outage, "{last_contact:?}");
}
