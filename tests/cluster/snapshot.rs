//! `lictor snapshot`: save, restore into the same and a new cluster, corrupt files and interrupted restores.

mod held_policy;

use std::path::Path;
use std::process::{Command, Output};
use std::time::Duration;

use bytes::Bytes;
use lictor_tests::process::{START_LIMIT, lictor};
use lictor_tests::{Agent, TestCluster, eventually};
use serde_json::Value;

/// Timeout for an absent member to be marked failed.
const FAILED_LIMIT: Duration = Duration::from_secs(60);
/// Timeout for servers to converge.
const AGREE_LIMIT: Duration = Duration::from_secs(20);

fn snapshot(verb: &str, agent: &Agent, file: &Path) -> Output {
    let mut command = Command::new(lictor());
    command.args(["snapshot", verb, &format!("-http-addr={}:8500", agent.address)]).arg(file);
    command.env_remove("CONSUL_HTTP_TOKEN").output().expect("the child process runs")
}

#[track_caller]
fn done(output: &Output) -> String {
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

/// Returns bytes without runs. In a compressed run, a flipped bit may decode to the same bytes and corrupt nothing.
fn value(number: u8) -> Vec<u8> {
    (0..20_000_u32).map(|at| (at.wrapping_mul(2_654_435_761).rotate_left(number.into()) >> 24) as u8).collect()
}

async fn put(agent: &Agent, key: &str, value: Vec<u8>) {
    eventually("a write", START_LIMIT, || async {
        let reply = agent.client().put_bytes(&format!("/v1/kv/{key}"), &[], Bytes::from(value.clone())).await;
        reply.map_err(|error| error.to_string())
    })
    .await;
}

/// Keys with the indexes of their last changes, and the index of the list.
async fn keys(agent: &Agent, mode: &str) -> Result<(Vec<(String, String)>, u64), String> {
    let read = agent.client().get_json::<Vec<Value>>("/v1/kv/", &[("recurse", ""), (mode, "")]).await;
    let (entries, meta) = read.map_err(|error| error.to_string())?;
    let entry = |entry: &Value| (entry["Key"].to_string(), entry["Value"].to_string());
    Ok((entries.iter().map(entry).collect(), meta.index))
}

async fn wait_for_keys(agent: &Agent, expected: &[(String, String)]) {
    eventually("a server shows the state", AGREE_LIMIT, || async {
        let (actual, _) = keys(agent, "stale").await?;
        if actual == expected { Ok(()) } else { Err(format!("{} keys, not {}", actual.len(), expected.len())) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_restores_into_same_and_new_cluster_unless_corrupt() {
    let files = tempfile::tempdir().expect("a temporary directory");
    let seal = files.path().join("seal.key");
    std::fs::write(&seal, "cGxlYXNlLW5ldmVyLXVzZS10aGlzLXNlYWxpbmcta2U=\n").expect("a key file");
    let with_key = [format!("-hcl=seal_key_file = \"{}\"", seal.display())];
    let cluster = TestCluster::start_with(3, &with_key).await;
    for number in 0..50 {
        put(&cluster.client, &format!("k/{number:02}"), value(number)).await;
    }
    let (saved_keys, _) = keys(&cluster.client, "consistent").await.expect("a list");

    // A node that is in the snapshot but never gossips.
    let gone =
        r#"{"Node":"gone","Address":"192.0.2.1","Check":{"CheckID":"serfHealth","Name":"alive","Status":"passing"}}"#;
    let registered = cluster.client.client().put_bytes("/v1/catalog/register", &[], Bytes::from(gone)).await;
    registered.expect("a registration");

    let file = files.path().join("one.snap");
    let output = done(&snapshot("save", &cluster.client, &file));
    assert!(output.starts_with("Saved and verified snapshot to index "), "{output}");
    let inspected = Command::new(lictor()).args(["snapshot", "inspect"]).arg(&file).output().expect("the command runs");
    let inspected = done(&inspected);
    assert!(inspected.contains("KVS") && inspected.contains("ConnectCA"), "{inspected}");

    put(&cluster.client, "k/00", b"changed".to_vec()).await;
    put(&cluster.client, "later", b"x".to_vec()).await;
    let (changed_keys, changed_index) = keys(&cluster.client, "consistent").await.expect("a list");

    // Corrupt 64 bytes: a single one might belong to a code that its block never uses.
    let mut bytes = std::fs::read(&file).expect("the snapshot");
    let middle = bytes.len() / 2;
    bytes[middle..middle + 64].iter_mut().for_each(|byte| *byte ^= 1);
    let damaged = files.path().join("damaged.snap");
    std::fs::write(&damaged, &bytes).expect("a file");
    let refused = snapshot("restore", &cluster.client, &damaged);
    let stderr = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(!refused.status.success() && stderr.contains("failed to read snapshot"), "{refused:?}");
    assert_eq!(keys(&cluster.client, "consistent").await.expect("a list"), (changed_keys, changed_index));

    // The restore removes a key and wakes a blocking query, whose index must not decrease.
    let watcher = cluster.client.client();
    let blocking_queries = tokio::task::LocalSet::new();
    let woken = blocking_queries.run_until(async {
        let after = changed_index.to_string();
        let query = [("recurse", ""), ("index", after.as_str()), ("wait", "60s")];
        let watching = watcher.get_json::<Vec<Value>>("/v1/kv/", &query);
        let restoring = tokio::task::spawn_blocking({
            let (address, file) = (cluster.client.address.clone(), file.clone());
            move || {
                let flag = format!("-http-addr={address}:8500");
                Command::new(lictor())
                    .args(["snapshot", "restore", &flag])
                    .arg(file)
                    .output()
                    .expect("the command runs")
            }
        });
        let (woken, restored) = tokio::join!(watching, restoring);
        assert_eq!(done(&restored.expect("success")), "Restored snapshot");
        woken.expect("the blocking query returns")
    });
    let (entries, meta) = tokio::time::timeout(Duration::from_secs(50), woken).await.expect("it wakes in time");
    assert!(entries.len() == 50 && meta.index > changed_index, "{} entries, index {}", entries.len(), meta.index);
    for server in &cluster.servers {
        wait_for_keys(server, &saved_keys).await;
    }

    // New servers with the same seal key accept the snapshot and keep their own identity.
    let mut fresh = TestCluster::start_with(3, &with_key).await;
    put(&fresh.client, "only-here", b"x".to_vec()).await;
    assert_eq!(done(&snapshot("restore", &fresh.client, &file)), "Restored snapshot");
    for server in &fresh.servers {
        wait_for_keys(server, &saved_keys).await;
    }
    put(&fresh.client, "k/00", b"after".to_vec()).await;
    eventually("the absent node is marked failed", FAILED_LIMIT, || async {
        let health = fresh.client.client().get_json::<Value>("/v1/health/node/gone", &[]).await;
        let (checks, _) = health.map_err(|error| error.to_string())?;
        if checks[0]["Status"] == "critical" { Ok(()) } else { Err(checks.to_string()) }
    })
    .await;

    // They still form one cluster: recovering from one data directory fails because a quorum is reachable.
    fresh.servers[0].kill();
    let directory = fresh.directory.path().join(&fresh.servers[0].name);
    let recover = Command::new(lictor()).args(["operator", "recover", "-yes", "-data-dir"]).arg(directory).output();
    let refused = recover.expect("the command runs");
    let stderr = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(!refused.status.success() && stderr.contains("which is a quorum"), "{stderr}");

    // A server without quorum can still save a stale snapshot.
    fresh.servers[1].kill();
    let (left, late) = (&fresh.servers[2], files.path().join("late.snap"));
    let flag = format!("-http-addr={}:8500", left.address);
    let stale = Command::new(lictor()).args(["snapshot", "save", "-stale", &flag]).arg(&late).output();
    let output = done(&stale.expect("the command runs"));
    assert!(output.starts_with("Saved and verified snapshot to index "), "{output}");
    assert!(!snapshot("save", left, &files.path().join("none.snap")).status.success(), "there is no leader");
    drop(fresh);

    // A cluster with another seal key cannot unseal the secrets and reports it.
    let others = TestCluster::start(1).await;
    let refused = snapshot("restore", &others.client, &file);
    let stderr = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(!refused.status.success() && stderr.contains("seal_key_file"), "{stderr}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_is_atomic_when_leader_is_killed() {
    let files = tempfile::tempdir().expect("a temporary directory");
    let mut cluster = TestCluster::start(3).await;
    // Incompressible data, so that the restore spans many log entries.
    let mut state = 1_u64;
    for number in 0..24 {
        let value = (0..400_000).map(|_| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (state >> 56) as u8
        });
        put(&cluster.client, &format!("k/{number}"), value.collect()).await;
    }
    let (saved, _) = keys(&cluster.client, "consistent").await.expect("a list");
    let file = files.path().join("big.snap");
    done(&snapshot("save", &cluster.client, &file));
    put(&cluster.client, "later", b"x".to_vec()).await;
    let (changed, _) = keys(&cluster.client, "consistent").await.expect("a list");
    for delay in [60, 250, 600] {
        let leader = cluster.leader().await;
        let mut restore = Command::new(lictor())
            .args(["snapshot", "restore", &format!("-http-addr={}:8500", cluster.client.address)])
            .arg(&file)
            .stdout(std::process::Stdio::null())
            .stderr(std::process::Stdio::null())
            .spawn()
            .expect("the command runs");
        // Kill the leader at varying points. The state must be either the old or the restored one.
        tokio::time::sleep(Duration::from_millis(delay)).await;
        cluster.servers[leader].kill();
        let restored = restore.wait().expect("success").success();
        cluster.servers[leader].start();
        let actual = eventually("a consistent read", START_LIMIT, || keys(&cluster.client, "consistent")).await.0;
        assert!(actual == saved || (!restored && actual == changed), "{} keys: half of a restore", actual.len());
        for server in &cluster.servers {
            wait_for_keys(server, &actual).await;
        }
        put(&cluster.client, "later", b"x".to_vec()).await;
    }
}
