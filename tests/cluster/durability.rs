//! kill -9 of the leader, of a follower, of all three, under concurrent writers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use lictor_client::Client;
use lictor_tests::TestCluster;
use serde_json::Value;
use tokio::task::JoinSet;

use crate::journal::{Journal, WRITERS, Writers, entry, nothing_is_lost};

/// Acknowledged writes before and after each kill, in a full run.
const WRITES_AROUND_A_KILL: u64 = 1_000;
/// A blocking query must see a write within this time of its acknowledgement.
const WATCH_LIMIT: Duration = Duration::from_secs(10);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_acknowledged_write_is_lost_by_kill_9_of_leader_follower_or_all() {
    let mut cluster = TestCluster::start(3).await;
    let writers = Writers::start(&cluster.client.client());
    let journal = Arc::clone(&writers.journal);
    let mut watcher = JoinSet::new();
    watcher.spawn(watch_everything(cluster.client.client(), Arc::clone(&journal)));
    let mut pauses = Vec::new();
    let writes = lictor_tests::sized(200, WRITES_AROUND_A_KILL);

    journal.until_more(writes).await;
    for victim in ["leader", "follower", "all"] {
        let leader = cluster.leader().await;
        let victims: Vec<usize> = match victim {
            "leader" => vec![leader],
            "follower" => vec![(leader + 1) % 3],
            _ => vec![0, 1, 2],
        };
        let killed = Instant::now();
        victims.iter().for_each(|&position| cluster.servers[position].kill());
        if victim == "all" {
            victims.iter().for_each(|&position| cluster.servers[position].start());
        }
        journal.until_more(1).await;
        pauses.push(format!("{victim} {} ms", killed.elapsed().as_millis()));
        journal.until_more(writes).await;
        if victim != "all" {
            victims.iter().for_each(|&position| cluster.servers[position].start());
        }
        journal.until_more(writes).await;
    }
    let acknowledged = writers.stop().await;
    nothing_is_lost(&cluster.servers, &acknowledged).await;
    let seen = tokio::time::timeout(WATCH_LIMIT, watcher.join_next()).await.expect("the watcher ends");
    let seen = seen.expect("there is a watcher").expect("the watcher does not panic");
    for (key, value) in &acknowledged {
        assert_eq!(seen.get(key), Some(value), "{key} was acknowledged and no blocking query saw it");
    }
    println!(
        "summary: {} writes acknowledged by {WRITERS} writers over 3 kills, 0 lost, {} refused; first write after the kill of: {}",
        acknowledged.len(),
        journal.failures().len(),
        pauses.join(", ")
    );
}

/// Runs blocking queries until every acknowledged write was seen. The index must never decrease.
async fn watch_everything(client: Client, journal: Arc<Journal>) -> BTreeMap<String, String> {
    let (mut index, mut seen) = (0u64, BTreeMap::new());
    loop {
        let text = index.to_string();
        let response =
            client.get_json::<Vec<Value>>("/v1/kv/writers", &[("recurse", ""), ("index", &text), ("wait", "2s")]).await;
        if let Ok((entries, meta)) = response {
            assert!(meta.index >= index, "the index went from {index} back to {}", meta.index);
            index = meta.index;
            seen = entries.iter().map(entry).collect();
        } else {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        let all = journal.is_closed.load(Ordering::Relaxed)
            && journal.acknowledged().keys().all(|key| seen.contains_key(key));
        if all {
            return seen;
        }
    }
}
