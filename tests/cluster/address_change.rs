//! Servers that restart with a new address, as VMs and pods do.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use lictor_client::Client;
use lictor_tests::process::{START_LIMIT, next_address};
use lictor_tests::{Agent, eventually};
use serde_json::Value;

use crate::server;

/// Timeout for servers to reconnect.
const RETURN_LIMIT: Duration = Duration::from_secs(60);

/// Starts a server with its existing data directory and the join addresses `join`.
fn start(directory: &Path, number: usize, address: &str, join: &[String]) -> Agent {
    let mut arguments =
        vec!["-bootstrap-expect=3".to_owned(), "-hcl=autopilot { cleanup_dead_servers = false }".to_owned()];
    arguments.extend(join.iter().map(|address| format!("-server-address={address}:8300")));
    let mut agent = server(directory, &format!("s{}", number + 1), address, &arguments);
    agent.start();
    agent
}

async fn write(client: &Client) -> Result<(), String> {
    client.put_bytes("/v1/kv/a", &[], Bytes::from_static(b"1")).await.map(|_| ()).map_err(|error| error.to_string())
}

/// Waits until every server accepts a write and the Raft voters are exactly `addresses`.
async fn heal(servers: &[Agent], addresses: &[String]) {
    let mut expected: Vec<String> = addresses.iter().map(|address| format!("{address}:8300")).collect();
    expected.sort();
    for server in servers {
        let client = server.client();
        eventually("Raft has the new voter addresses", RETURN_LIMIT, || async {
            write(&client).await?;
            let response = client.get_json::<Value>("/v1/operator/raft/configuration", &[]).await;
            let servers = response.map_err(|error| error.to_string())?.0["Servers"].clone();
            let voters = servers.as_array().into_iter().flatten().filter(|it| it["Voter"] == true);
            let mut actual: Vec<&str> = voters.filter_map(|it| it["Address"].as_str()).collect();
            actual.sort_unstable();
            if actual == expected { Ok(()) } else { Err(servers.to_string()) }
        })
        .await;
    }
}

/// Consul #1580, #3902: pods restarted with new addresses and could not find their peers.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_reconnect_after_address_change() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let home = directory.path();
    let mut addresses: Vec<String> = (0..3).map(|_| next_address()).collect();
    let first = addresses.clone();
    let mut servers: Vec<Agent> = (0..3).map(|number| start(home, number, &addresses[number], &first)).collect();
    eventually("a leader", START_LIMIT, || servers[0].leader()).await;
    heal(&servers, &addresses).await;

    // One server restarts at a new address and is then needed for quorum.
    let leader = servers[0].leader().await.expect("a leader");
    let follower = (0..3).find(|&number| !leader.starts_with(&format!("{}:", first[number]))).expect("a follower");
    servers[follower].kill();
    addresses[follower] = next_address();
    servers[follower] = start(home, follower, &addresses[follower], &first);
    heal(&servers, &addresses).await;
    let other = (follower + 1) % 3;
    servers[other].kill();
    let client = servers[follower].client();
    eventually("a write with two of three servers", RETURN_LIMIT, || write(&client)).await;

    // All servers restart at new addresses, which their configuration lists, as DNS names would.
    servers.iter_mut().for_each(Agent::kill);
    let addresses: Vec<String> = (0..3).map(|_| next_address()).collect();
    let servers: Vec<Agent> = (0..3).map(|number| start(home, number, &addresses[number], &addresses)).collect();
    heal(&servers, &addresses).await;
}
