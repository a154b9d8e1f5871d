//! Tests of which work runs on Raft's thread and which on the caller's. The test's runtime stands for the request
//! workers, and a blocking sleep for a request that computes.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;

use super::harness::{settings, three};
use crate::raft::{Drive, Settings};

/// The multiplier gives a busy machine a lease of two seconds.
fn on_threads() -> Settings {
    Settings { drive: Drive::Threads, raft_multiplier: 5, ..settings() }
}

#[tokio::test]
async fn leader_keeps_its_lease_while_the_request_threads_are_blocked() {
    let (_network, nodes) = three(on_threads()).await;
    nodes[0].propose("before").await.unwrap();
    // Opens the heartbeats' connections, which the request workers accept.
    nodes[0].consensus.read_barrier().await.unwrap();
    std::thread::sleep(Duration::from_millis(2_200));
    assert!(nodes[0].consensus.lease_valid());
    join_all(nodes.iter().map(|node| node.consensus.shutdown())).await;
}

#[tokio::test]
async fn proposals_that_are_ready_together_share_one_entry() {
    let (_network, nodes) = three(on_threads()).await;
    let leader = &nodes[0];
    leader.propose("first").await.unwrap();
    let before = leader.consensus.applied();
    let write = async |_| {
        std::thread::sleep(Duration::from_millis(2));
        leader.propose("together").await.unwrap();
    };
    join_all((0..20).map(write)).await;
    assert_eq!(leader.consensus.applied(), before + 1);
    join_all(nodes.iter().map(|node| node.consensus.shutdown())).await;
}

#[tokio::test]
async fn stream_for_a_read_barrier_is_dialed_on_the_raft_thread() {
    let (network, nodes) = three(on_threads()).await;
    nodes[0].propose("before").await.unwrap();
    for node in &nodes {
        node.consensus.read_barrier().await.unwrap();
    }
    assert_eq!(network.dialing_threads(), BTreeSet::from(["raft".to_owned()]));
    join_all(nodes.iter().map(|node| node.consensus.shutdown())).await;
}
