//! Corruption in the durable part of the Raft log, and a log that went back in time.

use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use lictor_client::Client;
use lictor_tests::process::{Agent, START_LIMIT, next_address};
use lictor_tests::{TestCluster, eventually};
use serde_json::Value;

use crate::journal::{Writers, everything};

/// Timeout for a server to rejoin.
const RETURN_LIMIT: Duration = Duration::from_secs(60);
/// Acknowledged writes before the corruption.
const WRITES: u64 = 300;
/// An offset in the first segment that every server has written past.
const DAMAGED_BYTE: u64 = 4_096 + 20;
const GIVEN_ID: &str = "40e4a748-2192-461a-8510-9bf59fe950b5";
const QUICK: &str = "-hcl=autopilot { server_stabilization_time = \"1s\" last_contact_threshold = \"1s\" }";

async fn id_of(server: &Client) -> Result<Value, String> {
    let (mut own, _) = server.get_json::<Value>("/v1/agent/self", &[]).await.map_err(|error| error.to_string())?;
    Ok(own["Config"]["NodeID"].take())
}

async fn voters(client: &Client) -> Result<Vec<Value>, String> {
    let response = client.get_json::<Value>("/v1/operator/raft/configuration", &[]).await;
    let configuration = response.map_err(|error| error.to_string())?.0;
    let voters = configuration["Servers"].as_array().into_iter().flatten().filter(|it| it["Voter"] == true);
    Ok(voters.map(|it| it["ID"].clone()).collect())
}

/// Kills a server that has all writes so far, and flips a byte in the middle of its log.
async fn damage(victim: &mut Agent, data: &Path) {
    // The other servers form a quorum without it, so make sure that it has the entries to corrupt.
    let held = everything(&victim.client(), &[("recurse", ""), ("consistent", "")]).await;
    assert!(held.len() as u64 >= WRITES, "it shows {} entries", held.len());
    victim.kill();
    let segment = data.join("raft/log/log-0000000000000001.seg");
    let file = std::fs::File::options().read(true).write(true).open(segment).expect("the first segment");
    let mut byte = [0];
    file.read_exact_at(&mut byte, DAMAGED_BYTE).expect("a byte");
    file.write_all_at(&[byte[0] ^ 1], DAMAGED_BYTE).expect("a flipped byte");
}

/// Corrupts a server's log under write load. It must rejoin with a new node ID and every acknowledged write.
async fn comes_back(victim: &mut Agent, data: &Path, client: &Client) {
    let writers = Writers::start(client);
    writers.journal.until_more(WRITES).await;
    let of_victim = victim.client();
    let old = id_of(&of_victim).await.expect("agent/self");
    damage(victim, data).await;
    victim.start();
    eventually("the server replaces its old ID as a voter", RETURN_LIMIT, || async {
        let (new, voters) = (id_of(&of_victim).await?, voters(client).await?);
        assert_ne!(new, old, "the server reused the ID of its lost log");
        if voters.contains(&new) && !voters.contains(&old) { Ok(()) } else { Err(format!("{voters:?}")) }
    })
    .await;
    assert!(data.join("raft.damaged-1/log").exists(), "the corrupt files are quarantined");
    assert_eq!(writers.journal.failures(), Vec::<String>::new());
    let acknowledged = writers.stop().await;
    let stored = everything(&of_victim, &[("recurse", ""), ("consistent", "")]).await;
    for (key, value) in &acknowledged {
        assert_eq!(stored.get(key), Some(value), "{key} was acknowledged and is lost");
    }
}

/// Starts a server with gossip disabled, so that it learns of peers only through Raft.
fn server(directory: &Path, name: &str, more: &[&str]) -> Agent {
    let data = format!("-data-dir={}", directory.join(name).display());
    let usual = ["-server", &data, QUICK, "-serf-lan-port=-1", "-serf-wan-port=-1"];
    let arguments: Vec<String> = usual.iter().chain(more).map(|it| (*it).to_owned()).collect();
    let mut server = Agent::new(directory, name, next_address(), &arguments);
    server.start();
    server
}

/// Consul #7471, #5680, #6257: a corrupt store caused a panic at startup.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_with_corrupt_log_rejoins_with_new_id() {
    let mut cluster = TestCluster::start_with(3, &[QUICK.to_owned()]).await;
    let victim = (cluster.leader().await + 1) % 3;
    let data = cluster.directory.path().join(&cluster.servers[victim].name);
    comes_back(&mut cluster.servers[victim], &data, &cluster.client.client()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_restored_from_an_older_copy_rejoins_with_new_id() {
    // Only the leader that saw the acknowledgements can detect their loss, so a busy machine must not replace it.
    let patient = "-hcl=performance { raft_multiplier = 3 }".to_owned();
    let mut cluster = TestCluster::start_with(3, &[QUICK.to_owned(), patient]).await;
    let leader = cluster.leader().await;
    let (client, victim) = (cluster.servers[leader].client(), &mut cluster.servers[(leader + 1) % 3]);
    let (data, of_victim) = (cluster.directory.path().join(&victim.name), victim.client());
    let (old, backup) = (id_of(&of_victim).await.expect("agent/self"), data.with_extension("backup"));
    victim.kill();
    let copied = std::process::Command::new("cp").arg("-a").arg(&data).arg(&backup).status();
    assert!(copied.expect("cp").success());
    victim.start();
    // The second write shows that the leader has had time for the acknowledgement of the first.
    for key in ["/v1/kv/first", "/v1/kv/second"] {
        client.put_bytes(key, &[], "1".into()).await.expect("a write");
        eventually("the follower has the write", RETURN_LIMIT, || async {
            of_victim.get_bytes(key, &[]).await.map_err(|error| error.to_string())
        })
        .await;
    }
    victim.kill();
    std::fs::remove_dir_all(&data).and_then(|()| std::fs::rename(&backup, &data)).expect("the copy is back");
    victim.start();
    eventually("the server replaces its old ID as a voter", RETURN_LIMIT, || async {
        let (new, voters) = (id_of(&of_victim).await?, voters(&client).await?);
        if voters.contains(&new) && !voters.contains(&old) { Ok(()) } else { Err(format!("{voters:?}")) }
    })
    .await;
    of_victim.get_bytes("/v1/kv/second", &[("stale", "")]).await.expect("the server has caught up");
    assert!(victim.log().contains("restored from an older copy"), "{}", victim.log_tail());
    assert!(data.join("raft.damaged-1/log").exists(), "the old files are quarantined");
    let of_leader = cluster.servers[leader].log();
    assert!(of_leader.contains("failed to contact a Raft peer") && !of_leader.contains("Ok(Err("), "{of_leader}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_bootstrap_server_with_fixed_id_rejoins_instead_of_bootstrapping() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let given = format!("-node-id={GIVEN_ID}");
    let mut founder = server(directory.path(), "s1", &["-bootstrap-expect=1", &given]);
    let join = format!("-server-address={}:8300", founder.address);
    // Joining servers generate their own ID. Otherwise a wiped server would reuse the ID of the log that it lost.
    let others = ["s2", "s3"].map(|name| server(directory.path(), name, &[&join, &given]));
    let (data, client) = (directory.path().join("s1"), others[0].client());
    eventually("three voters, persisted by the bootstrap server", RETURN_LIMIT, || async {
        let noted = std::fs::read_to_string(data.join("other-servers")).map_err(|error| error.to_string())?;
        let voters = voters(&client).await?;
        if voters.len() == 3 && noted.lines().count() == 2 { Ok(()) } else { Err(format!("{voters:?}, {noted}")) }
    })
    .await;
    assert_eq!(id_of(&founder.client()).await.expect("agent/self"), GIVEN_ID);
    comes_back(&mut founder, &data, &client).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_single_server_fails_to_start_and_keeps_its_files() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let (mut only, data) = (server(directory.path(), "s1", &["-bootstrap-expect=1"]), directory.path().join("s1"));
    eventually("a leader", START_LIMIT, || only.leader()).await;
    let writers = Writers::start(&only.client());
    writers.journal.until_more(WRITES).await;
    writers.stop().await;
    damage(&mut only, &data).await;
    only.start();
    let ended = eventually("the server exits", START_LIMIT, || {
        std::future::ready(only.ended().ok_or("still running".to_owned()))
    })
    .await;
    assert!(!ended.success() && only.log().contains("restore a snapshot"), "{}", only.log_tail());
    assert!(!data.join("raft.damaged-1").exists());
}
