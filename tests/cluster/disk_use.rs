//! A server's disk use follows its state, not the number or the size of the writes.

use std::collections::BTreeMap;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use futures_util::future::join_all;
use lictor_client::{Client, ClientError};
use lictor_runtime::{Rng, SeededRng};
use lictor_tests::process::START_LIMIT;
use lictor_tests::released::V0_5_0;
use lictor_tests::{Agent, TestCluster, eventually, holds, sized, skipped};
use serde_json::{Value, json};

use crate::disk::Disk;

const MIB: u64 = 1 << 20;
/// The bound of `docs/reference/limits.md`: this multiple of the state, plus the constant.
const MULTIPLE: u64 = 7;
const CONSTANT: u64 = 400 * MIB;
/// A Cortex ring of that size is rewritten every few seconds by each member.
const RING_BYTES: usize = 300_000;
const WRITERS: u64 = 4;

/// The byte and the length of each key's value.
type Model = BTreeMap<String, (u8, usize)>;

/// `LICTOR_SEED` replays one seed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn seeded_writes_stay_within_the_documented_bound() {
    let replayed = std::env::var("LICTOR_SEED").ok().map(|seed| seed.parse().expect("a number"));
    for seed in replayed.map_or(1..=sized(1, 6), |seed| seed..=seed) {
        // On the first, a lack of space starts compaction. On the second, only the limits do.
        for volume in [220 * MIB, 4096 * MIB] {
            if let Err(reason) = run_seed(seed, volume).await {
                return skipped("small disks", &reason);
            }
        }
    }
}

async fn run_seed(seed: u64, volume: u64) -> Result<(), String> {
    println!("seed {seed}, on {} MiB", volume / MIB);
    let rng = SeededRng::new(seed);
    // A server that autopilot has removed would not vote again before the next one fails.
    let mut cluster = TestCluster::start_with(3, &["-hcl=autopilot { cleanup_dead_servers = false }".into()]).await;
    let disks = Disk::under_servers(&mut cluster, volume).await?;
    let mut models = vec![Model::new(); WRITERS as usize];
    // A small volume must have space for two snapshots beside three segments.
    let keys_max = if volume < CONSTANT { 4 } else { sized(8, 400) };
    let mut largest_state = 0;
    let mut peak = 0;

    for round in 0..if volume < CONSTANT { sized(3, 6) } else { sized(5, 12) } {
        let victim = rng.below(3) as usize;
        let is_follower = victim != cluster.leader().await;
        let client = cluster.servers[(victim + 1) % 3].client();
        let victim = &mut cluster.servers[victim];
        match rng.below(3) {
            0 => victim.kill(),
            1 if is_follower => victim.pause(true),
            _ => {}
        }

        let keys = 1 + rng.below(keys_max);
        let writers = models
            .iter_mut()
            .enumerate()
            .map(|(writer, model)| write_round(&client, writer, model, keys, rng.next_u64()));
        let sample = async {
            loop {
                peak = disks.iter().map(Disk::used_bytes).fold(peak, u64::max);
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::select! {
            states = join_all(writers) => largest_state = largest_state.max(states.iter().sum()),
            () = sample => {}
        }
        let bound = MULTIPLE * largest_state + CONSTANT;
        assert!(peak <= bound, "seed {seed}, round {round}: {peak} bytes for a state of {largest_state}");

        victim.pause(false);
        if !victim.is_running() {
            victim.start();
        }
        for server in &cluster.servers {
            assert_stores(server, &models).await;
        }
    }

    let [volume, peak, state] = [volume, peak, largest_state].map(|bytes| bytes / MIB);
    println!("summary: seed {seed}: at most {peak} of {volume} MiB for a state of {state} MiB");
    Ok(())
}

/// Writes 25 MiB to this writer's keys; every write must succeed. Returns the largest size that they had together.
async fn write_round(client: &Client, writer: usize, model: &mut Model, keys: u64, seed: u64) -> u64 {
    let rng = SeededRng::new(seed);
    let mut written = 0;
    let mut largest = 0;

    while written < 25 * MIB {
        let folder = format!("/v1/kv/{writer}/");
        let path = format!("{folder}{}", rng.below(keys));
        let length = 1 + rng.below([100, 20_000, 500_000, 500_000][rng.below(4) as usize]) as usize;
        let byte = rng.below(256) as u8;
        let value = Bytes::from(vec![byte; length]);

        match rng.below(200) {
            0 => {
                client.delete(&folder, &[("recurse", "")]).await.expect("a deletion");
                model.clear();
            }
            1..10 => {
                let response = client.put_bytes(&path, &[("cas", "1")], value).await.expect("a check-and-set");
                assert!(response.starts_with(b"false"));
            }
            _ => {
                client.put_bytes(&path, &[], value).await.expect("a write");
                model.insert(path, (byte, length));
                written += length as u64;
            }
        }
        largest = largest.max(model.values().map(|(_, length)| *length as u64).sum());
    }
    largest
}

async fn assert_stores(server: &Agent, models: &[Model]) {
    let client = server.client();
    for (path, (byte, length)) in models.iter().flatten() {
        let read = async || {
            client.get_bytes(path, &[("raw", ""), ("consistent", "")]).await.map_err(|error| error.to_string())
        };
        let (value, _) = eventually("a server to catch up", START_LIMIT, read).await;
        assert!(value == vec![*byte; *length], "{} has another value of {path}", server.name);
    }
}

/// Twenty members read one index, and all write at once. Half of them use a transaction.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_check_and_set_logs_no_value() {
    let cluster = TestCluster::start(1).await;
    let client = cluster.servers[0].client();
    let value = |member: u8| [format!("ring of member {member:02}").as_bytes(), &[0; RING_BYTES / 3]].concat();

    let write = async |member: u8, index: u64| {
        if member.is_multiple_of(2) {
            let response = client.put_bytes("/v1/kv/ring", &[("cas", &index.to_string())], value(member).into()).await;
            return response.expect("a response").starts_with(b"true");
        }

        let operation = json!({"Verb": "cas", "Key": "ring", "Index": index, "Value": BASE64.encode(value(member))});
        match client.put_json::<_, Value>("/v1/txn", &[], &json!([{"KV": operation}])).await {
            Err(ClientError::Status { status: 409, body }) if body.contains("index is stale") => false,
            response => response.expect("a response")["Results"][0].is_object(),
        }
    };

    let mut index = 0;
    for members in [0..20, 20..40, 40..60] {
        let results = join_all(members.clone().map(|member| write(member, index))).await;
        let winners = Vec::from_iter(members.zip(results).filter(|(_, has_won)| *has_won));
        assert_eq!(winners.len(), 1);

        let (stored, meta) = client.get_bytes("/v1/kv/ring", &[("raw", "")]).await.expect("the ring");
        assert!(stored == value(winners[0].0));
        index = meta.index;
    }

    let mut search = std::process::Command::new("grep");
    search.env("LC_ALL", "C").args(["-rzoh", "--include=*.seg", "ring of member"]).arg(cluster.directory.path());
    let logged = lictor_tests::tools::captured(&mut search, START_LIMIT).expect("grep");
    assert_eq!(logged.matches("ring of member").count(), 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_outlives_a_snapshot_that_fills_its_disk_midway() {
    let mut cluster = TestCluster::start(1).await;
    let disks = match Disk::under_servers(&mut cluster, 256 * MIB).await {
        Ok(disks) => disks,
        Err(reason) => return skipped("small disks", &reason),
    };
    let server = &cluster.servers[0];
    let client = server.client();
    let write = async |key: usize| client.put_bytes(&format!("/v1/kv/{key}"), &[], vec![1; RING_BYTES].into()).await;
    for key in 0..10 {
        write(key).await.expect("a write");
    }

    disks[0].fill_all_but(MIB);
    eventually("a snapshot fails", START_LIMIT, async || {
        let written = write(0).await;
        if server.log().contains("failed to write a Raft snapshot") { Ok(()) } else { Err(format!("{written:?}")) }
    })
    .await;
    assert_eq!(client.get_bytes("/v1/kv/9", &[("raw", "")]).await.expect("a read").0.len(), RING_BYTES);

    disks[0].free();
    eventually("writes go on", START_LIMIT, || write(0)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_and_large_log_each_cause_a_snapshot() {
    let cluster = TestCluster::start(3).await;
    let client = cluster.client.client();
    let raft = async |server: &Agent, field: &str| -> u64 {
        let (agent, _) = server.client().get_json::<Value>("/v1/agent/self", &[]).await.expect("the agent");
        agent["Stats"]["raft"][field].as_str().and_then(|index| index.parse().ok()).expect("an index")
    };
    let has_snapshot_after = async |index: u64| {
        for server in &cluster.servers {
            let is_newer = async || holds(raft(server, "last_snapshot_index").await > index).await;
            eventually("a snapshot", START_LIMIT, is_newer).await;
        }
    };

    let (archive, _) = client.get_bytes("/v1/snapshot", &[]).await.expect("an archive");
    client.put_bytes("/v1/snapshot", &[], archive).await.expect("a restore");
    has_snapshot_after(0).await;

    let restored = raft(&cluster.servers[cluster.leader().await], "last_log_index").await;
    for _ in 0..60 {
        client.put_bytes("/v1/kv/ring", &[], vec![1; RING_BYTES].into()).await.expect("a write");
    }
    has_snapshot_after(restored).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "left to --full: needs the binary of release 0.5.0"]
async fn upgrade_frees_the_volumes_that_0_5_0_has_filled() {
    let mut cluster = TestCluster::start(3).await;
    for server in &mut cluster.servers {
        server.use_binary(&V0_5_0.binary());
    }
    let _disks = match Disk::under_servers(&mut cluster, 400 * MIB).await {
        Ok(disks) => disks,
        Err(reason) => return skipped("small disks", &reason),
    };

    let client = cluster.client.client();
    let write = async || {
        client.put_bytes("/v1/kv/ring", &[], vec![1; RING_BYTES].into()).await.map_err(|error| error.to_string())
    };
    let mut writes = 0;
    while write().await.is_ok() {
        writes += 1;
        assert!(writes < 2000, "release 0.5.0 should have filled its disks");
    }

    for server in &mut cluster.servers {
        server.kill();
        server.use_binary(&lictor_tests::process::lictor());
        server.start();
    }
    eventually("a write", START_LIMIT, write).await;
    for _ in 0..2 * writes {
        write().await.expect("a write");
    }
}
