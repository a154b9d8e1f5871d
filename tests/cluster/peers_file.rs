//! Consul's way to recover a lost quorum: `raft/peers.json`, read at the next start.

use std::time::Duration;

use bytes::Bytes;
use lictor_tests::{Agent, TestCluster, eventually};
use serde_json::{Value, json};

use crate::journal::{Writers, everything, nothing_is_lost};

/// Timeout for a server to rejoin.
const RETURN_LIMIT: Duration = Duration::from_secs(60);
/// Acknowledged writes before the loss.
const WRITES: u64 = 300;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peers_file_recovers_quorum_and_is_used_once() {
    let quick = ["-hcl=autopilot { server_stabilization_time = \"1s\" last_contact_threshold = \"1s\" }".to_owned()];
    let mut cluster = TestCluster::start_with(3, &quick).await;
    let writers = Writers::start(&cluster.client.client());
    writers.journal.until_more(WRITES).await;
    let acknowledged = writers.stop().await;
    let survivor = cluster.servers[0].client();
    eventually("the one that will survive has everything", RETURN_LIMIT, || async {
        let stored = everything(&survivor, &[("recurse", ""), ("stale", "")]).await;
        if acknowledged.iter().all(|(key, value)| stored.get(key) == Some(value)) { Ok(()) } else { Err("not yet") }
    })
    .await;
    let itself = survivor.get_json::<Value>("/v1/agent/self", &[]).await.expect("agent/self").0;
    let id = itself["Config"]["NodeID"].as_str().expect("its id").to_owned();
    cluster.servers.iter_mut().for_each(|it| it.kill());
    for lost in [1, 2] {
        let data = cluster.directory.path().join(&cluster.servers[lost].name);
        std::fs::remove_dir_all(data).expect("the others are lost for ever");
    }

    let raft = cluster.directory.path().join(&cluster.servers[0].name).join("raft");
    let (file, used) = (raft.join("peers.json"), raft.join("peers.json.used"));
    // An invalid file changes nothing, and the error names it.
    for wrong in ["{", "[]", r#"[{"id": "no id", "address": "127.0.0.1:8300"}]"#] {
        std::fs::write(&file, wrong).expect("the file");
        cluster.servers[0].start();
        let refused = std::cell::RefCell::new(&mut cluster.servers[0]);
        let status = eventually("the server exits", RETURN_LIMIT, || async {
            refused.borrow_mut().ended().ok_or("still running")
        });
        assert!(!status.await.success());
        let log = cluster.servers[0].log_tail();
        assert!(log.contains("peers.json") && !log.contains("panicked"), "{wrong}: {log}");
        assert!(file.exists() && !used.exists());
    }
    let address = format!("{}:8300", cluster.servers[0].address);
    let peers = json!([{"id": id, "address": address, "non_voter": false}]);
    std::fs::write(&file, peers.to_string()).expect("the file");
    cluster.servers[0].start();
    eventually("it takes writes alone", RETURN_LIMIT, || async {
        survivor.put_bytes("/v1/kv/alone", &[], Bytes::from_static(b"1")).await.map_err(|error| error.to_string())
    })
    .await;
    assert!(!file.exists() && used.exists(), "peers.json is renamed after use");
    nothing_is_lost([&cluster.servers[0]], &acknowledged).await;
    let configuration = || async {
        let response = survivor.get_json::<Value>("/v1/operator/raft/configuration", &[]).await;
        response.map(|(body, _)| body["Servers"].clone()).map_err(|error| error.to_string())
    };
    let servers = configuration().await.expect("a leader");
    assert_eq!(servers.as_array().map(Vec::len), Some(1), "{servers}");

    // The lost servers rejoin as new ones. The file applied to one start only.
    cluster.servers[1].start();
    cluster.servers[2].start();
    eventually("three servers vote again", RETURN_LIMIT, || async {
        let servers = configuration().await?;
        let voters = servers.as_array().into_iter().flatten().filter(|it| it["Voter"] == true).count();
        if voters == 3 { Ok(()) } else { Err(servers.to_string()) }
    })
    .await;
    cluster.servers[0].kill();
    cluster.servers[0].start();
    eventually("the two others are still there after its restart", RETURN_LIMIT, || async {
        let servers = configuration().await?;
        if servers.as_array().map(Vec::len) == Some(3) { Ok(()) } else { Err(servers.to_string()) }
    })
    .await;
}

/// The entry of `server` in `peers.json`.
async fn peer(server: &Agent) -> Value {
    let (agent, _) = server.client().get_json::<Value>("/v1/agent/self", &[]).await.expect("agent/self");

    json!({"id": agent["Config"]["NodeID"], "address": format!("{}:8300", server.address), "non_voter": false})
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stale_majority_loses_no_write_of_the_newest_survivor() {
    // Autopilot would remove the stale servers while they are down.
    let mut cluster = TestCluster::start_with(5, &["-hcl=autopilot { cleanup_dead_servers = false }".to_owned()]).await;
    let leader = cluster.leader().await;
    cluster.servers.swap(0, leader);
    eventually("five servers vote", RETURN_LIMIT, || async {
        let voters = cluster.servers[0].client().get_json::<Vec<String>>("/v1/status/peers", &[]).await;
        let (voters, _) = voters.map_err(|error| error.to_string())?;
        if voters.len() == 5 { Ok(()) } else { Err(format!("{voters:?}")) }
    })
    .await;

    let mut peers = Vec::new();
    for server in &cluster.servers[2..] {
        peers.push(peer(server).await);
    }

    // Without the last two servers, each write needs all of the first three.
    cluster.servers[3..].iter_mut().for_each(Agent::kill);
    let writers = Writers::start(&cluster.servers[0].client());
    writers.journal.until_more(WRITES).await;
    let acknowledged = writers.stop().await;
    cluster.servers[..3].iter_mut().for_each(Agent::kill);

    for server in &cluster.servers[2..] {
        let file = cluster.directory.path().join(&server.name).join("raft/peers.json");
        std::fs::write(file, json!(peers).to_string()).expect("the file");
    }
    cluster.servers[3..].iter_mut().for_each(Agent::start);
    eventually("the stale servers report what they wait for", RETURN_LIMIT, || async {
        let log = cluster.servers[3].log();
        if log.contains("check that every voter is running") { Ok(()) } else { Err(cluster.servers[3].log_tail()) }
    })
    .await;

    cluster.servers[2].start();
    eventually("the leader no longer needs every voter", RETURN_LIMIT, || async {
        let log = cluster.servers[2].log();
        if log.contains("completed an interrupted change") { Ok(()) } else { Err(cluster.servers[2].log_tail()) }
    })
    .await;

    cluster.servers[2].kill();
    eventually("a majority takes writes", RETURN_LIMIT, || async {
        let write = cluster.servers[3].client().put_bytes("/v1/kv/majority", &[], Bytes::from_static(b"1")).await;
        write.map_err(|error| error.to_string())
    })
    .await;
    nothing_is_lost(&cluster.servers[3..], &acknowledged).await;
}
