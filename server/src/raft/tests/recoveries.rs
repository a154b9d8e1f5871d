//! Several survivors of a lost quorum get the same new membership, as Consul's `peers.json` is meant to be used.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use lictor_runtime::SeededRng;
use lictor_runtime::fs::MemoryFs;
use tokio::time::sleep;

use super::harness::{Network, Node, leader_of, members, settings, three};
use crate::raft::{DataDirectory, Survivor};

fn recover<const N: usize>(node: &Node, voters: [&Node; N]) {
    let directory = DataDirectory::open(Arc::new(node.fs.clone()), Path::new("/data"), &SeededRng::new(1)).unwrap();
    Survivor::of(&directory).unwrap().recover(members(voters), BTreeMap::new(), &[]).unwrap();
}

#[tokio::test(start_paused = true)]
async fn survivor_with_the_newest_log_leads_whatever_its_id_and_however_often_the_other_was_recovered() {
    for (stale, newest) in [(1, 2), (2, 1)] {
        let (_network, nodes) = three(settings()).await;
        let (lost, stale, newest) = (&nodes[0], &nodes[stale], &nodes[newest]);
        lost.propose("shared").await.unwrap();
        stale.catch_up(lost).await;
        stale.kill().await;

        for number in 0..5 {
            lost.propose(&format!("acknowledged {number}")).await.unwrap();
            sleep(Duration::from_millis(100)).await;
        }
        let acknowledged = lost.held();
        lost.kill().await;
        newest.kill().await;

        // The user has corrected the first file after starting one server with it.
        recover(stale, [lost, stale, newest]);
        recover(stale, [stale, newest]);
        recover(newest, [stale, newest]);
        let survivors = [stale.restart().await, newest.restart().await];
        let leader = &survivors[leader_of(&survivors).await];
        leader.propose("after").await.unwrap();

        for survivor in &survivors {
            survivor.catch_up(leader).await;
            assert!(survivor.held().starts_with(&acknowledged));
        }
        for survivor in &survivors {
            survivor.kill().await;
        }
    }
}

/// Starts five servers, with the leader first.
async fn five() -> (Network, Vec<Node>) {
    crate::raft::seed_randomness(7);
    let network = Network::default();
    let mut nodes = Vec::new();
    for seed in 1..=5 {
        nodes.push(Node::start(&network, seed, MemoryFs::new(), settings()).await);
    }

    nodes[0].consensus.initialize(members(&nodes)).await.unwrap();
    let leader = leader_of(&nodes).await;
    nodes.swap(0, leader);
    (network, nodes)
}

#[tokio::test(start_paused = true)]
async fn stale_majority_waits_for_the_newest_survivor() {
    let (_network, nodes) = five().await;
    let [leader, lost, newest, stale, other_stale] = &nodes[..] else { unreachable!() };
    leader.propose("shared").await.unwrap();
    for node in [stale, other_stale] {
        node.catch_up(leader).await;
        node.kill().await;
    }

    leader.propose("acknowledged").await.unwrap();
    let acknowledged = leader.held();
    for node in [leader, lost, newest] {
        node.kill().await;
    }

    let listed = [newest, stale, other_stale];
    for node in listed {
        recover(node, listed);
    }
    let mut survivors = vec![stale.restart().await, other_stale.restart().await];
    sleep(Duration::from_secs(30)).await;
    assert!(survivors.iter().all(|survivor| survivor.consensus.leader().borrow().is_none()));

    survivors.push(newest.restart().await);
    let elected = survivors.remove(leader_of(&survivors).await);
    elected.propose("after").await.unwrap();
    for survivor in &survivors {
        survivor.catch_up(&elected).await;
        assert!(survivor.held().starts_with(&acknowledged));
    }

    // From then on a majority suffices.
    elected.consensus.complete_change().await.unwrap();
    elected.kill().await;
    survivors[0].leader_not(Some(elected.id)).await;
    survivors[leader_of(&survivors).await].propose("without the newest").await.unwrap();
    for survivor in &survivors {
        survivor.kill().await;
    }
}

#[tokio::test(start_paused = true)]
async fn stale_majority_waits_for_a_survivor_that_it_does_not_know() {
    let (network, nodes) = five().await;
    let [leader, _, _, stale, other_stale] = &nodes[..] else { unreachable!() };
    for node in [stale, other_stale] {
        node.catch_up(leader).await;
        node.kill().await;
    }

    let joined = Node::start(&network, 6, MemoryFs::new(), settings()).await;
    leader.propose("shared").await.unwrap();
    leader.consensus.add_learner(joined.id, joined.server.clone()).await.unwrap();
    leader.propose("acknowledged").await.unwrap();
    joined.catch_up(leader).await;
    let acknowledged = leader.held();
    for node in nodes[..3].iter().chain([&joined]) {
        node.kill().await;
    }

    let listed = [&joined, stale, other_stale];
    for node in listed {
        recover(node, listed);
    }
    let mut survivors = vec![stale.restart().await, other_stale.restart().await];
    sleep(Duration::from_secs(30)).await;
    survivors.push(joined.restart().await);

    let elected = &survivors[leader_of(&survivors).await];
    elected.propose("after").await.unwrap();
    assert!(elected.held().starts_with(&acknowledged));
    for survivor in &survivors {
        survivor.kill().await;
    }
}

#[tokio::test(start_paused = true)]
async fn server_that_an_unfinished_recovery_has_left_out_stays_known() {
    let (_network, nodes) = three(settings()).await;
    for node in &nodes {
        node.kill().await;
    }
    recover(&nodes[0], [&nodes[0], &nodes[1]]);

    // The next recovery replaces the entry that bans it.
    let directory = DataDirectory::open(Arc::new(nodes[0].fs.clone()), Path::new("/data"), &SeededRng::new(1)).unwrap();
    let known = Survivor::of(&directory).unwrap().known_servers();
    assert_eq!(BTreeMap::from_iter(known.into_iter().map(|member| (member.id, member.server))), members(&nodes));
}

#[tokio::test(start_paused = true)]
async fn majority_suffices_if_the_voters_stay() {
    let (_network, nodes) = three(settings()).await;
    nodes[0].propose("acknowledged").await.unwrap();
    let acknowledged = nodes[0].held();
    for node in &nodes {
        node.kill().await;
    }

    let listed = [&nodes[0], &nodes[1], &nodes[2]];
    recover(&nodes[1], listed);
    recover(&nodes[2], listed);
    let survivors = [nodes[1].restart().await, nodes[2].restart().await];
    let leader = &survivors[leader_of(&survivors).await];
    leader.propose("after").await.unwrap();

    assert!(leader.held().starts_with(&acknowledged));
    for survivor in &survivors {
        survivor.kill().await;
    }
}
