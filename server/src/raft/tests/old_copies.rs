//! The only voter starts from an old copy of its data directory. Its learner has writes that the copy lacks.

use std::time::Duration;

use lictor_eventually::{eventually, holds};
use lictor_runtime::fs::{Crash, MemoryFs};
use tokio::time::sleep;

use super::harness::{Network, Node, WAIT_TIMEOUT, members, settings, with_compaction};
use crate::raft::Settings;
use crate::raft::types::LogId;

const VOTER: u64 = 1;
const LEARNER: u64 = 2;
/// Far longer than a leader needs to replicate to a server that follows it.
const REPLICATION_TIME: Duration = Duration::from_secs(20);

/// Returns the only voter and its learner, which has caught up.
async fn voter_and_learner(settings: Settings) -> (Network, Node, Node) {
    crate::raft::seed_randomness(7);
    let network = Network::default();
    let voter = Node::start(&network, VOTER, MemoryFs::new(), settings.clone()).await;
    let learner = Node::start(&network, LEARNER, MemoryFs::new(), settings).await;

    voter.consensus.initialize(members([&voter])).await.unwrap();
    write(&voter, "first", 1).await;
    voter.consensus.add_learner(learner.id, learner.server.clone()).await.unwrap();
    write(&voter, "shared", 3).await;
    learner.catch_up(&voter).await;
    sleep(Duration::from_secs(1)).await;

    (network, voter, learner)
}

async fn write(leader: &Node, prefix: &str, count: usize) {
    leader.leader_not(None).await;
    for number in 0..count {
        leader.propose(&format!("{prefix} {number}")).await.unwrap();
    }
}

async fn restart(node: Node) -> Node {
    node.kill().await;
    let node = node.restart().await;

    eventually("Raft to report its log", WAIT_TIMEOUT, || holds(node.consensus.status().last_log > 0)).await;
    node
}

/// Waits until the log starts after `index`. A purge takes at least 256 entries.
async fn until_compacted(node: &Node, index: u64) {
    let is_purged = || node.consensus.inner.log.read(index, index + 1, usize::MAX).unwrap().is_empty();
    eventually("a purge", WAIT_TIMEOUT, || holds(is_purged())).await;
    sleep(Duration::from_secs(1)).await;
}

fn back_up(node: &Node) -> MemoryFs {
    let copy = node.fs.copy();
    copy.crash(Crash::DropUnsynced);
    copy.copy()
}

/// Starts the copy, which takes `writes` before it can reach the learner.
async fn start_copy(network: &Network, copy: MemoryFs, settings: Settings, writes: usize, learner: &Node) -> Node {
    network.isolate(&learner.server.address);
    let copy = Node::start(network, VOTER, copy, settings).await;
    write(&copy, "astray", writes).await;
    copy
}

/// Asserts that the learner ignores `copy`, and follows `original` when that returns.
async fn assert_learner_outlasts(network: &Network, copy: Node, original: Node, learner: &Node) {
    let before = (learner.held(), learner.consensus.status().last_log);
    network.heal();
    sleep(REPLICATION_TIME).await;
    assert_eq!((learner.held(), learner.consensus.status().last_log), before);
    assert!(!learner.consensus.is_led(REPLICATION_TIME / 2));
    assert_eq!(*learner.consensus.fatal().borrow(), None);

    copy.kill().await;
    let original = original.restart().await;
    write(&original, "last", 1).await;
    learner.catch_up(&original).await;
    assert_eq!(learner.held(), original.held());
}

#[tokio::test(start_paused = true)]
async fn snapshot_of_an_old_copy_is_not_installed() {
    let (network, voter, learner) = voter_and_learner(with_compaction(20, 0)).await;
    let copy = back_up(&voter);
    write(&voter, "acknowledged", 50).await;
    learner.catch_up(&voter).await;
    voter.kill().await;

    let copy = start_copy(&network, copy, with_compaction(20, 0), 300, &learner).await;
    until_compacted(&copy, 100).await;
    let copy = restart(copy).await;
    let learner = restart(learner).await;

    assert_learner_outlasts(&network, copy, voter, &learner).await;
}

/// The original and a copy of the stopped server both lead the next term, from the same index.
#[tokio::test(start_paused = true)]
async fn old_copy_whose_entries_have_the_ids_of_the_original_is_rejected() {
    for (settings, writes) in [(settings(), 0), (settings(), 100), (with_compaction(20, 0), 300)] {
        let (network, voter, learner) = voter_and_learner(settings.clone()).await;
        voter.kill().await;
        let copy = back_up(&voter);
        let voter = voter.restart().await;
        write(&voter, "acknowledged", 50).await;
        learner.catch_up(&voter).await;
        sleep(REPLICATION_TIME).await;
        voter.kill().await;

        let copy = start_copy(&network, copy, settings, writes, &learner).await;
        sleep(REPLICATION_TIME).await;
        let learner = restart(learner).await;

        let before = (learner.held(), learner.consensus.status().last_log);
        network.heal();
        write(&copy, "more", 100).await;
        sleep(REPLICATION_TIME).await;
        assert_eq!((learner.held(), learner.consensus.status().last_log), before, "{writes} writes");

        copy.kill().await;
        learner.kill().await;
    }
}

#[tokio::test(start_paused = true)]
async fn old_copy_is_rejected_by_a_learner_that_has_a_final_mark_without_its_entry() {
    let (network, voter, learner) = voter_and_learner(settings()).await;
    voter.kill().await;
    let copy = back_up(&voter);
    let voter = voter.restart().await;
    write(&voter, "acknowledged", 50).await;
    learner.catch_up(&voter).await;
    voter.kill().await;

    // The learner stops after it has written the mark of the next entry.
    let last = learner.consensus.inner.applied.borrow().unwrap();
    learner.consensus.inner.links.lineage.mark_final(LogId::new(last.leader_id, last.index + 1)).unwrap();
    sleep(Duration::from_secs(1)).await;
    learner.fs.crash(Crash::KeepUnsynced);
    let learner = restart(learner).await;
    assert!(learner.consensus.inner.links.lineage.last_final().unwrap() > Some(last));

    let _copy = start_copy(&network, copy, settings(), 100, &learner).await;
    let before = (learner.held().len(), learner.consensus.status().last_log);
    network.heal();
    sleep(REPLICATION_TIME).await;
    assert_eq!((learner.held().len(), learner.consensus.status().last_log), before);
}

#[tokio::test(start_paused = true)]
async fn old_copy_does_not_overwrite_a_write_whose_commit_the_learner_has_missed() {
    let (network, voter, learner) = voter_and_learner(settings()).await;
    let copy = back_up(&voter);
    let committed = learner.consensus.status().committed;

    // The commit index would follow the entry after `COMMIT_DELAY`.
    write(&voter, "acknowledged", 1).await;
    sleep(Duration::from_millis(1)).await;
    network.isolate(&learner.server.address);
    voter.kill().await;
    let learner = restart(learner).await;

    let copy = start_copy(&network, copy, settings(), 5, &learner).await;
    sleep(Duration::from_secs(1)).await;
    let status = learner.consensus.status();
    assert_eq!((status.committed, status.last_log), (committed, committed + 1));

    assert_learner_outlasts(&network, copy, voter, &learner).await;
}

#[tokio::test(start_paused = true)]
async fn learner_follows_a_voter_that_crashed_before_its_fsync() {
    let (_network, voter, learner) = voter_and_learner(settings()).await;

    voter.fs.set_latency(Duration::from_millis(500));
    let unacknowledged = tokio::time::timeout(Duration::from_millis(100), voter.propose("lost")).await;
    assert!(unacknowledged.is_err());
    voter.kill().await;
    voter.fs.set_latency(Duration::ZERO);

    let voter = voter.restart().await;
    write(&voter, "next", 5).await;
    learner.catch_up(&voter).await;
    assert_eq!(learner.held(), voter.held());
}

#[tokio::test(start_paused = true)]
async fn learner_that_has_missed_many_terms_gets_a_snapshot() {
    for terms in [3, 300] {
        let (_network, mut voter, learner) = voter_and_learner(with_compaction(20, 0)).await;
        learner.kill().await;
        for _ in 0..terms {
            voter = restart(voter).await;
            write(&voter, "missed", 1).await;
        }
        write(&voter, "compacted", 300).await;
        until_compacted(&voter, 50).await;

        let learner = learner.restart().await;
        learner.catch_up(&voter).await;
        assert_eq!(learner.held(), voter.held());

        // The learner now compares the history that came with the snapshot.
        let voter = restart(voter).await;
        write(&voter, "last", 1).await;
        learner.catch_up(&voter).await;

        voter.kill().await;
        learner.kill().await;
    }
}
