//! The WAN gossip pool keeps up with the servers of its own datacenter: their addresses, their failures and their keys.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use lictor_client::Client;
use lictor_tests::process::next_address;
use lictor_tests::{Agent, eventually};
use serde_json::{Value, json};

use crate::server;

const FIRST_KEY: &str = "Y29uZmlndXJlZCAxNmJ5dA==";
const SECOND_KEY: &str = "ZGVyaXZlZCBrZXkgMTZieQ==";
const KEYRING: &str = "/v1/operator/keyring";
const LIMIT: Duration = Duration::from_secs(60);

/// The WAN pool sends no probe during the test, so it can learn of a failure only from the LAN pool.
fn start(directory: &Path, number: usize, address: &str, join: &[String]) -> Agent {
    let mut arguments = vec![
        "-bootstrap-expect=3".to_owned(),
        format!("-encrypt={FIRST_KEY}"),
        "-hcl=autopilot { cleanup_dead_servers = false }".to_owned(),
        r#"-hcl=gossip_wan { probe_interval = "1h" gossip_interval = "100ms" }"#.to_owned(),
    ];
    arguments.extend(join.iter().map(|address| format!("-server-address={address}:8300")));
    let mut agent = server(directory, &format!("s{number}"), address, &arguments);
    agent.start();
    agent
}

async fn three_servers(directory: &Path) -> (Vec<Agent>, Vec<String>) {
    let addresses: Vec<String> = (0..3).map(|_| next_address()).collect();
    let servers: Vec<Agent> = (0..3).map(|number| start(directory, number, &addresses[number], &addresses)).collect();
    wait_for_keys(&servers[0].client(), FIRST_KEY, 3).await;
    (servers, addresses)
}

async fn rotate_key(client: &Client) {
    let (new, old) = (json!({ "Key": SECOND_KEY }), json!({ "Key": FIRST_KEY }));
    client.post_json(KEYRING, &[], &new).await.expect("the key is installed");
    client.put_bytes(KEYRING, &[], Bytes::from(new.to_string())).await.expect("the key is used");
    client.delete_json(KEYRING, &[], &old).await.expect("the old key is removed");
}

/// Waits until both pools have `members` members, which all respond and hold only `key`.
async fn wait_for_keys(client: &Client, key: &str, members: usize) {
    eventually(&format!("{members} members in both pools"), LIMIT, || async {
        let (pools, _) = client.get_json::<Vec<Value>>(KEYRING, &[]).await.map_err(|error| error.to_string())?;
        let is_right = pools.len() == 2 && pools.iter().all(|pool| pool["Keys"] == json!({ key: members }));
        if is_right { Ok(()) } else { Err(format!("{pools:?}")) }
    })
    .await;
}

/// Checks one field of the WAN member `s2.dc1`.
async fn wan_member(client: &Client, field: &str, expected: Value) -> Result<(), String> {
    let listed = client.get_json::<Vec<Value>>("/v1/agent/members", &[("wan", "1")]).await;
    let members = listed.map_err(|error| error.to_string())?.0;
    let member = members.iter().find(|member| member["Name"] == "s2.dc1");

    if member.is_some_and(|member| member[field] == expected) { Ok(()) } else { Err(format!("{member:?}")) }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wan_pool_follows_a_moved_a_failed_and_a_removed_server() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let (mut servers, addresses) = three_servers(directory.path()).await;
    let client = servers[0].client();

    servers[2].kill();
    let moved = next_address();
    servers[2] = start(directory.path(), 2, &moved, &addresses);
    eventually("the new address in the WAN pool", LIMIT, || wan_member(&client, "Addr", json!(moved))).await;
    wait_for_keys(&client, FIRST_KEY, 3).await;

    servers[2].kill();
    eventually("a failed WAN member", LIMIT, || wan_member(&client, "Status", json!(4))).await;
    wait_for_keys(&client, FIRST_KEY, 2).await;

    let force_leave = async |query: &[(&str, &str)]| {
        client.put_bytes("/v1/agent/force-leave/s2", query, Bytes::new()).await.map_err(|error| error.to_string())
    };
    force_leave(&[]).await.expect("a force-leave");
    eventually("a WAN member that has left", LIMIT, || wan_member(&client, "Status", json!(3))).await;
    force_leave(&[("wan", "1")]).await.expect("a force-leave of the WAN pool may follow");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn force_leave_without_a_leader_reaches_the_wan_pool() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let addresses: Vec<String> = (0..3).map(|_| next_address()).collect();

    // Two of three expected servers never elect a leader.
    let [survivor, mut doomed] = [0, 2].map(|number| start(directory.path(), number, &addresses[number], &addresses));
    let client = survivor.client();
    eventually("a live WAN member", LIMIT, || wan_member(&client, "Status", json!(1))).await;

    doomed.kill();
    eventually("a failed WAN member", LIMIT, || wan_member(&client, "Status", json!(4))).await;

    client.put_bytes("/v1/agent/force-leave/s2", &[], Bytes::new()).await.expect("a force-leave");
    eventually("a WAN member that has left", LIMIT, || wan_member(&client, "Status", json!(3))).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_servers_get_the_rotated_keys_of_both_pools() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let (mut servers, addresses) = three_servers(directory.path()).await;
    let client = servers[0].client();
    rotate_key(&client).await;

    servers.extend([3, 4].map(|number| start(directory.path(), number, &next_address(), &addresses)));
    wait_for_keys(&client, SECOND_KEY, 5).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_servers_that_first_reach_only_each_other_join_the_rest() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let (servers, addresses) = three_servers(directory.path()).await;
    let client = servers[0].client();
    rotate_key(&client).await;

    // Until they get the new key, these two can gossip only with each other.
    for server in &servers {
        server.pause(true);
    }
    let new = [3, 4].map(|number| start(directory.path(), number, &next_address(), &addresses));
    let path = format!("/v1/agent/join/{}", new[1].address);
    let join = async || new[0].client().put_bytes(&path, &[], Bytes::new()).await.map_err(|error| error.to_string());
    eventually("a pool of two", LIMIT, join).await;

    for server in &servers {
        server.pause(false);
    }
    wait_for_keys(&client, SECOND_KEY, 5).await;
}
