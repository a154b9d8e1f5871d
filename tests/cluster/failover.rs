//! Writes continue when the leader crashes or shuts down.

use std::time::{Duration, Instant};

use bytes::Bytes;
use lictor_tests::{TestCluster, eventually};

use crate::journal::{WRITERS, Writers, nothing_is_lost};

/// Kills of the leader in a full run.
const KILLS: u32 = 5;
/// Maximum time from the kill to the next acknowledged write on a loaded machine. The summary prints the actual time;
/// `lictor-bench failover` measures it over 30 kills.
const PAUSE_LIMIT: Duration = Duration::from_secs(5);
/// Maximum time for an agent to detect an unresponsive server and switch to another. Detection takes 0.7 s on an idle
/// machine and up to 3.3 s if the server was already slow. Without detection the agent would wait 10 s.
const SILENCE_LIMIT: Duration = Duration::from_secs(5);
/// Timeout for a server to rejoin.
const RETURN_LIMIT: Duration = Duration::from_secs(30);
/// Acknowledged writes between two restarts.
const WRITES_BETWEEN: u64 = 200;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_go_on_soon_after_kill_9_of_the_leader() {
    let mut cluster = TestCluster::start(3).await;
    let client = cluster.client.client();
    let mut pauses = Vec::new();
    let kills = lictor_tests::sized(2, KILLS);
    for round in 0..kills {
        let leader = cluster.leader().await;
        let value = Bytes::from(round.to_string());
        client.put_bytes("/v1/kv/round", &[], value.clone()).await.expect("a write before the kill");
        let killed = Instant::now();
        cluster.servers[leader].kill();
        eventually("a write after the kill", PAUSE_LIMIT, || async {
            client.put_bytes("/v1/kv/round", &[], value.clone()).await.map_err(|error| error.to_string())
        })
        .await;
        pauses.push(killed.elapsed().as_millis());
        cluster.servers[leader].start();
        eventually("the server knows the leader again", RETURN_LIMIT, || cluster.servers[leader].leader()).await;
    }
    pauses.sort_unstable();
    println!(
        "summary: first write after kill -9 of the leader, {kills} times: median {} ms, most {} ms",
        pauses[pauses.len() / 2],
        pauses[pauses.len() - 1]
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agent_fails_over_from_unresponsive_server() {
    let cluster = TestCluster::start(3).await;
    let client = cluster.client.client();
    client.put_bytes("/v1/kv/there", &[], Bytes::from_static(b"yes")).await.expect("a write");
    let mut longest = Duration::ZERO;
    // Pausing each server in turn includes the one that the agent uses.
    for server in &cluster.servers {
        server.pause(true);
        let begun = Instant::now();
        let read = client.get_bytes("/v1/kv/there", &[("raw", ""), ("stale", "")]).await;
        longest = longest.max(begun.elapsed());
        server.pause(false);
        read.expect("a read while one server is stopped");
        eventually("the server knows the leader again", RETURN_LIMIT, || server.leader()).await;
    }
    println!("summary: a client agent's read when its server falls silent: {} ms", longest.as_millis());
    assert!(longest < SILENCE_LIMIT, "{longest:?}");
}

/// Simulates a frozen or migrating VM: the leader accepts data but never responds.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_to_frozen_leader_is_retried_on_new_leader() {
    let cluster = TestCluster::start(3).await;
    let leader = cluster.leader().await;
    let follower = cluster.servers[(leader + 1) % 3].client();
    follower.put_bytes("/v1/kv/before", &[], Bytes::from_static(b"1")).await.expect("a write before");
    cluster.servers[leader].pause(true);
    let begun = Instant::now();
    let written = follower.put_bytes("/v1/kv/on-its-way", &[], Bytes::from_static(b"2")).await;
    let took = begun.elapsed();
    cluster.servers[leader].pause(false);
    written.expect("the next leader takes it");
    println!("summary: a write on its way to a leader that stands still: {} ms", took.as_millis());
    assert!(took < SILENCE_LIMIT, "{took:?}");
}

/// Fly.io, Vault, April 2024: a leader was stopped before it had transferred leadership.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolling_restart_fails_no_write() {
    let mut cluster = TestCluster::start(3).await;
    let writers = Writers::start(&cluster.client.client());
    writers.journal.until_more(WRITES_BETWEEN).await;
    // Stop the leader first, then the others. Every stop but the last must transfer leadership.
    let mut order: Vec<usize> = vec![cluster.leader().await];
    order.extend((0..3).filter(|position| *position != order[0]).collect::<Vec<_>>());
    for position in order {
        assert!(cluster.servers[position].terminate().success(), "clean exit");
        writers.journal.until_more(WRITES_BETWEEN).await;
        cluster.servers[position].start();
        let address = cluster.servers[position].client();
        eventually("the server has caught up", RETURN_LIMIT, || async {
            address.get_bytes("/v1/kv/writers/0/000000", &[]).await.map_err(|error| error.to_string())
        })
        .await;
        writers.journal.until_more(WRITES_BETWEEN).await;
    }
    assert_eq!(writers.journal.failures(), Vec::<String>::new(), "no write fails in a rolling restart");
    let acknowledged = writers.stop().await;
    nothing_is_lost(&cluster.servers, &acknowledged).await;
    println!("summary: rolling restart of 3 servers: {} writes by {WRITERS} writers, 0 failed", acknowledged.len());
}
