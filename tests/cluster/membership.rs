//! Servers joining and replacing each other.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use lictor_client::Client;
use lictor_tests::process::{START_LIMIT, next_address};
use lictor_tests::{Agent, TestCluster, eventually};
use serde_json::Value;

use crate::server;

/// Timeout for a server to rejoin.
const RETURN_LIMIT: Duration = Duration::from_secs(30);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wiped_server_rejoins_with_new_id_and_replaces_old_peer() {
    let mut cluster = TestCluster::start(3).await;
    let client = cluster.client.client();
    client.put_bytes("/v1/kv/before", &[], Bytes::from_static(b"1")).await.expect("a write");
    let follower = (cluster.leader().await + 1) % 3;
    cluster.servers[follower].kill();
    let data = cluster.directory.path().join(&cluster.servers[follower].name);
    std::fs::remove_dir_all(&data).expect("the data directory is wiped");
    cluster.servers[follower].start();
    let returned = cluster.servers[follower].client();
    eventually("the new server has the old data", RETURN_LIMIT, || async {
        match returned.get_bytes("/v1/kv/before", &[("stale", ""), ("raw", "")]).await {
            Ok((value, _)) if value == "1" => Ok(()),
            Ok((value, _)) => Err(format!("{value:?}")),
            Err(error) => Err(error.to_string()),
        }
    })
    .await;
    let new_id =
        returned.get_json::<Value>("/v1/agent/self", &[]).await.expect("agent/self").0["Config"]["NodeID"].clone();
    eventually("the new server votes in the place of the old", RETURN_LIMIT, || async {
        let response = client.get_json::<Value>("/v1/operator/raft/configuration", &[]).await;
        let servers = response.map_err(|error| error.to_string())?.0["Servers"].clone();
        let voters: Vec<&Value> = servers.as_array().into_iter().flatten().filter(|it| it["Voter"] == true).collect();
        let replaced = voters.len() == 3 && voters.iter().any(|it| it["ID"] == new_id);
        if replaced { Ok(()) } else { Err(servers.to_string()) }
    })
    .await;
    // Quorum now depends on the new server's vote.
    let other = (0..3).find(|&position| position != follower).expect("another server");
    cluster.servers[other].kill();
    eventually("a write with two of three servers", RETURN_LIMIT, || async {
        client.put_bytes("/v1/kv/after", &[], Bytes::from_static(b"2")).await.map_err(|error| error.to_string())
    })
    .await;
}

/// As in Consul, one join address is enough, and `bootstrap_expect` does not count non-voters.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_bootstrap_from_one_join_address_with_read_replica() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let addresses: Vec<String> = (0..4).map(|_| next_address()).collect();
    let join = format!("-retry-join={}", addresses[0]);
    let kinds = ["-bootstrap-expect=3", "-bootstrap-expect=3", "-bootstrap-expect=3", "-read-replica"];
    let mut servers: Vec<Agent> = Vec::new();
    for (number, (address, kind)) in addresses.iter().zip(kinds).enumerate() {
        servers.push(server(directory.path(), &format!("s{}", number + 1), address, &[kind.to_owned(), join.clone()]));
    }
    servers.iter_mut().for_each(Agent::start);
    for server in &servers {
        eventually("it knows a leader", START_LIMIT, || server.leader()).await;
    }
}

async fn ids_in_raft(client: &Client) -> BTreeSet<String> {
    let response = client.get_json::<Value>("/v1/operator/raft/configuration", &[]).await;
    let servers = response.expect("the servers in raft").0["Servers"].clone();
    servers.as_array().into_iter().flatten().filter_map(|it| it["ID"].as_str()).map(str::to_owned).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_with_duplicate_name_is_rejected() {
    let cluster = TestCluster::start(3).await;
    let client = cluster.client.client();
    let before = ids_in_raft(&client).await;
    let directory = cluster.directory.path().join("twin");
    std::fs::create_dir(&directory).expect("a directory");
    let join: Vec<String> = cluster.servers.iter().map(|it| format!("-server-address={}:8300", it.address)).collect();
    let mut twin = server(&directory, "s2", &next_address(), &join);
    // Agents on one machine trust each other through this directory.
    twin.variable("XDG_STATE_HOME", &cluster.directory.path().join("state").display().to_string());
    twin.start();
    eventually("the duplicate logs the name conflict", RETURN_LIMIT, async || {
        let log = twin.log();
        if log.contains("the node name s2 is that of the server at") { Ok(()) } else { Err(log) }
    })
    .await;
    // The duplicate may be admitted while the original is unreachable, but is removed again.
    eventually("the Raft peers are unchanged", RETURN_LIMIT, async || {
        let now = ids_in_raft(&client).await;
        if now == before { Ok(()) } else { Err(format!("{now:?}")) }
    })
    .await;
    assert!(twin.ended().is_none(), "the duplicate keeps retrying");
}
