//! How followers learn what is committed: with the next entry if one comes soon.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::world::{Network, Node, settings, three};
use crate::raft::network::appends::COMMIT_DELAY;

/// Time stands still while anybody has work, so after this all is done that waits for no timer.
const MOMENT: Duration = Duration::from_millis(1);

/// Entries that each follower has applied less than the leader.
fn behind(nodes: &[Node]) -> Vec<u64> {
    nodes[1..].iter().map(|node| nodes[0].consensus.applied() - node.consensus.applied()).collect()
}

/// A write to which the last server replies only after the commit: its request is overtaken.
async fn write_answered_late(network: &Network, nodes: &[Node]) {
    network.delay_replies(&nodes[2].server.address, true);
    nodes[0].propose("written").await.unwrap();
    sleep(MOMENT).await;
    network.delay_replies(&nodes[2].server.address, false);
}

#[tokio::test(start_paused = true)]
async fn the_word_of_a_commit_waits_for_the_next_entry_but_not_for_long() {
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
async fn a_reader_at_a_follower_does_not_wait_for_the_word_of_a_commit() {
    let (network, nodes) = three(settings()).await;
    sleep(20 * MOMENT).await;
    // The heartbeat of the barrier tells it, also to a follower that is not known to hold the entry.
    write_answered_late(&network, &nodes).await;
    let begun = Instant::now();
    nodes[2].consensus.read_barrier().await.unwrap();
    assert_eq!((nodes[2].held(), begun.elapsed()), (nodes[0].held(), Duration::ZERO));
}

#[tokio::test(start_paused = true)]
async fn the_leader_knows_how_far_a_follower_is_that_always_answers_last() {
    let (network, nodes) = three(settings()).await;
    for _ in 0..50 {
        write_answered_late(&network, &nodes).await;
        sleep(MOMENT).await;
    }
    let status = nodes[0].consensus.status();
    assert_eq!(status.matched[&nodes[2].id], status.last_log - 1);
}
