//! Several survivors of a lost quorum get the same new membership, as Consul's `peers.json` is meant to be used.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use lictor_runtime::SeededRng;
use tokio::time::sleep;

use super::harness::{Node, leader_of, members, settings, three};
use crate::raft::{DataDirectory, Survivor};

fn recover(node: &Node, voters: [&Node; 2]) {
    let directory = DataDirectory::open(Arc::new(node.fs.clone()), Path::new("/data"), &SeededRng::new(1)).unwrap();
    Survivor::of(&directory).unwrap().recover(members(voters), BTreeMap::new(), &[]).unwrap();
}

#[tokio::test(start_paused = true)]
async fn survivor_with_the_newest_log_leads_whatever_its_id() {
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
