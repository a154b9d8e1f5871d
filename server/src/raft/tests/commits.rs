//! Tests of commit notifications, which piggyback on the next entry if one comes soon.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::harness::{Network, Node, settings, three};
use crate::raft::network::appends::COMMIT_DELAY;

/// Virtual time advances only when all tasks are idle, so after this sleep all work that needs no timer is done.
const MOMENT: Duration = Duration::from_millis(1);

/// How many entries each follower lags behind the leader's applied index.
fn behind(nodes: &[Node]) -> Vec<u64> {
    nodes[1..].iter().map(|node| nodes[0].consensus.applied() - node.consensus.applied()).collect()
}

/// A write to which the last server replies only after the commit.
async fn write_acknowledged_late(network: &Network, nodes: &[Node]) {
    network.delay_replies(&nodes[2].server.address, true);
    nodes[0].propose("written").await.unwrap();
    sleep(MOMENT).await;
    network.delay_replies(&nodes[2].server.address, false);
}

#[tokio::test(start_paused = true)]
async fn commit_notification_waits_briefly_for_next_entry() {
    let (_network, nodes) = three(settings()).await;
    sleep(20 * MOMENT).await;
    for text in ["first", "second"] {
        nodes[0].propose(text).await.unwrap();
        sleep(MOMENT).await;
        assert_eq!(behind(&nodes), [1, 1], "after the {text}");
    }
    sleep(COMMIT_DELAY).await;
    assert_eq!(behind(&nodes), [0, 0]);
}

#[tokio::test(start_paused = true)]
async fn follower_read_does_not_wait_for_commit_notification() {
    let (network, nodes) = three(settings()).await;
    sleep(20 * MOMENT).await;
    // The barrier's heartbeat carries the commit index, even to a follower not known to have the entry.
    write_acknowledged_late(&network, &nodes).await;
    let begun = Instant::now();
    nodes[2].consensus.read_barrier().await.unwrap();
    assert_eq!((nodes[2].held(), begun.elapsed()), (nodes[0].held(), Duration::ZERO));
}

#[tokio::test(start_paused = true)]
async fn leader_tracks_progress_of_slowest_follower() {
    let (network, nodes) = three(settings()).await;
    for _ in 0..50 {
        write_acknowledged_late(&network, &nodes).await;
        sleep(MOMENT).await;
    }
    let status = nodes[0].consensus.status();
    assert_eq!(status.matched[&nodes[2].id], status.last_log);
}
