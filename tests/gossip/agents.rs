//! Full agents in a pool with real Serf and Consul: gossip state reaches the HTTP API and the catalog, and back.

use std::process::{Child, Command, Stdio};
use std::time::Duration;

use bytes::Bytes;
use lictor_client::Client;
use lictor_tests::process::{Agent, next_address};
use lictor_tests::{TestCluster, eventually, tools};
use serde_json::{Value, json};

use crate::serf::{PORT, SerfAgent};
use crate::{DETECTION, FIRST_KEY, PROPAGATION, SECOND_KEY, cache, serf_binary};

/// Port of LAN gossip.
const LAN: u16 = 8301;

async fn get(client: &Client, path: &str, query: &[(&str, &str)]) -> Result<Value, String> {
    client.get_json::<Value>(path, query).await.map(|(value, _)| value).map_err(|error| error.to_string())
}

/// Returns a member's tags if the agent lists it with this Serf status code.
pub(crate) async fn shows(client: &Client, name: &str, status: u64, query: &[(&str, &str)]) -> Result<Value, String> {
    let members = get(client, "/v1/agent/members", query).await?;
    let found = members.as_array().into_iter().flatten().find(|it| it["Name"] == name && it["Status"] == status);
    found.map(|it| it["Tags"].clone()).ok_or_else(|| format!("{name} is not {status} in {members}"))
}

/// Whether the agent's own pool has `count` members. Its member list may come from the servers instead.
pub(crate) async fn pool_has(client: &Client, count: &str) -> Result<(), String> {
    let own = get(client, "/v1/agent/self", &[]).await?["Stats"]["serf_lan"]["members"].clone();
    if own == count { Ok(()) } else { Err(format!("{own} members in the pool of this agent")) }
}

/// Whether the node's `serfHealth` check has this status. Fails if the node does not exist.
pub(crate) async fn serf_health(client: &Client, node: &str, expected: &str) -> Result<(), String> {
    let checks = get(client, &format!("/v1/health/node/{node}"), &[]).await?;
    let found = checks.as_array().into_iter().flatten().find(|it| it["CheckID"] == "serfHealth");
    match found {
        Some(check) if check["Status"] == expected => Ok(()),
        other => Err(format!("serfHealth of {node} is {other:?}")),
    }
}

/// Whether the catalog has a node at this address.
pub(crate) async fn is_at(client: &Client, node: &str, address: &str) -> Result<(), String> {
    let found = get(client, &format!("/v1/catalog/node/{node}"), &[]).await?["Node"]["Address"].clone();
    if found == address { Ok(()) } else { Err(format!("{node} is at {found}")) }
}

pub(crate) async fn is_no_node(client: &Client, name: &str) -> Result<(), String> {
    let nodes = get(client, "/v1/catalog/nodes", &[]).await?;
    let found = nodes.as_array().into_iter().flatten().any(|it| it["Node"] == name);
    if found { Err(format!("{name} is still a node")) } else { Ok(()) }
}

async fn lists_event(client: &Client, name: &str, payload: &str) -> Result<(), String> {
    let events = get(client, "/v1/event/list", &[("name", name)]).await?;
    let found = events.as_array().into_iter().flatten().any(|it| it["Payload"] == payload);
    if found { Ok(()) } else { Err(format!("no {name} with {payload}: {events}")) }
}

async fn change_key(client: &Client, method: &str, key: &str) -> Result<(), String> {
    let (body, path) = (json!({ "Key": key }), "/v1/operator/keyring");
    let changed = match method {
        "POST" => client.post_json(path, &[], &body).await.map(|_| ()),
        "PUT" => client.put_bytes(path, &[], Bytes::from(body.to_string())).await.map(|_| ()),
        _ => client.delete_json(path, &[], &body).await.map(|_| ()),
    };
    changed.map_err(|error| error.to_string())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agents_and_serf_share_members_events_failures_leaves_and_keys() {
    let mut cluster = TestCluster::start_with(3, &[format!("-encrypt={FIRST_KEY}")]).await;
    let (client, server) = (cluster.client.client(), cluster.servers[0].client());
    let keyring = cluster.directory.path().join("serf.keyring");
    std::fs::write(&keyring, format!("[\"{FIRST_KEY}\"]")).expect("a file");
    let keyring_flag = format!("-keyring-file={}", keyring.display());
    let more = [keyring_flag.as_str(), "-tag", "role=web"];
    let serf = SerfAgent::start(&serf_binary(), cluster.directory.path(), "serf-1", &next_address(), &more);
    let gossip_address = format!("{}:{LAN}", cluster.client.address);
    eventually("serf joins a client agent", PROPAGATION, async || serf.run("join", &[&gossip_address])).await;

    for name in ["s1", "s2", "s3", "c1"] {
        let seen = eventually("serf sees the agents", PROPAGATION, async || serf.sees(name, "alive")).await;
        assert_eq!(seen.tags["dc"], "dc1");
        assert_eq!(seen.tags["role"], if name == "c1" { "node" } else { "consul" });
        eventually("agents see each other", PROPAGATION, || shows(&client, name, 1, &[])).await;
    }
    // Regression: startup once left two separate pools.
    for one in cluster.servers.iter().chain([&cluster.client]).map(lictor_tests::Agent::client) {
        eventually("there is one pool", PROPAGATION, || pool_has(&one, "5")).await;
    }
    let tags = eventually("the agents see serf", PROPAGATION, || shows(&server, "serf-1", 1, &[])).await;
    assert_eq!(tags["role"], "web");
    is_no_node(&server, "serf-1").await.expect("what is no agent of the datacenter is no node");
    for name in ["s1.dc1", "s2.dc1", "s3.dc1"] {
        eventually("servers know each other over WAN", PROPAGATION, || shows(&server, name, 1, &[("wan", "1")])).await;
    }

    client.put_bytes("/v1/event/fire/deploy", &[], Bytes::from_static(b"v1")).await.expect("an event");
    eventually("serf handles our event", PROPAGATION, async || match serf.events() {
        events if events.contains("user consul:event:deploy ") => Ok(()),
        events => Err(events),
    })
    .await;
    serf.run("event", &["-coalesce=false", "restart", "from theirs"]).expect("serf takes an event");
    for one in [&client, &server] {
        eventually("its event is listed", PROPAGATION, || lists_event(one, "restart", "ZnJvbSB0aGVpcnM=")).await;
        eventually("our event is listed", PROPAGATION, || lists_event(one, "deploy", "djE=")).await;
    }

    // Rotate the key in both pools, including Serf, without losing a member.
    eventually("the key is installed", PROPAGATION, || change_key(&client, "POST", SECOND_KEY)).await;
    eventually("it is used", PROPAGATION, || change_key(&client, "PUT", SECOND_KEY)).await;
    eventually("the old one is removed", PROPAGATION, || change_key(&client, "DELETE", FIRST_KEY)).await;
    eventually("all have it", PROPAGATION, async || {
        let keys = get(&client, "/v1/operator/keyring", &[]).await?;
        let counts: Vec<&Value> = keys.as_array().into_iter().flatten().map(|it| &it["Keys"][SECOND_KEY]).collect();
        if counts == [&json!(3), &json!(5)] { Ok(()) } else { Err(keys.to_string()) }
    })
    .await;
    let local = get(&client, "/v1/operator/keyring", &[("local-only", "true")]).await.expect("the keys");
    assert_eq!((&local[0]["Keys"][SECOND_KEY], &local[1]), (&json!(5), &Value::Null), "the LAN pool alone: {local}");
    assert!(std::fs::read_to_string(&keyring).expect("a keyring").contains(SECOND_KEY));
    let unknown = change_key(&client, "PUT", FIRST_KEY).await.expect_err("it was removed");
    assert!(unknown.contains("Requested key is not in the keyring"), "{unknown}");

    // A killed member is critical in the catalog and failed in Serf. It rejoins with its persisted keys.
    cluster.client.kill();
    eventually("the catalog knows", DETECTION, || serf_health(&server, "c1", "critical")).await;
    eventually("serf sees it failed", DETECTION, async || serf.sees("c1", "failed")).await;
    cluster.client.start();
    eventually("the catalog knows it lives", DETECTION, || serf_health(&server, "c1", "passing")).await;
    eventually("serf sees it again", DETECTION, async || serf.sees("c1", "alive")).await;

    serf.run("leave", &[]).expect("serf leaves");
    eventually("the agents see it gone", PROPAGATION, || shows(&server, "serf-1", 3, &[])).await;
    client.put_bytes("/v1/agent/leave", &[], Bytes::new()).await.expect("the client agent leaves");
    eventually("a member that left is no node", PROPAGATION, || is_no_node(&server, "c1")).await;
    eventually("and is shown as left", PROPAGATION, || shows(&server, "c1", 3, &[])).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_discovers_servers_by_gossip_and_session_overrides_gossip_failure() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let (first, second) = (next_address(), next_address());
    let ports: [String; 2] = ["-server-port=9300".into(), "-serf-lan-port=9301".into()];
    let data = |name: &str| format!("-data-dir={}", directory.path().join(name).display());
    let of_server = [&ports[..], &["-server".into(), "-bootstrap-expect=1".into(), data("s1")]].concat();
    let mut server = Agent::new(directory.path(), "s1", first.clone(), &of_server);
    server.start();
    // The client learns the RPC port from gossip; its configuration does not name it.
    let join = format!("-retry-join={first}:9301");
    let mut client = Agent::new(directory.path(), "c1", second.clone(), &[join, data("c1")]);
    client.start();
    eventually("the client knows a leader", DETECTION, || client.leader()).await;
    let (ours, theirs) = (client.client(), server.client());
    eventually("it is a living node", PROPAGATION, || serf_health(&theirs, "c1", "passing")).await;

    // Any pool member can claim that the client has left.
    let serf = SerfAgent::start(&serf_binary(), directory.path(), "serf-1", &next_address(), &[]);
    eventually("serf joins", PROPAGATION, async || serf.run("join", &[&format!("{first}:9301")])).await;
    eventually("serf sees it", PROPAGATION, async || serf.sees("c1", "alive")).await;
    client.pause(true);
    eventually("serf calls it failed", DETECTION, async || serf.sees("c1", "failed")).await;
    client.pause(false);
    eventually("the resumed agent is alive", DETECTION, async || serf.sees("c1", "alive")).await;
    eventually("and passing", DETECTION, || serf_health(&theirs, "c1", "passing")).await;
    serf.run("force-leave", &["c1"]).expect("serf says so");
    eventually("it refutes", DETECTION, || shows(&theirs, "c1", 1, &[])).await;
    serf_health(&theirs, "c1", "passing").await.expect("it lives");
    assert!(ours.put_bytes("/v1/kv/a", &[], Bytes::from_static(b"1")).await.is_ok());

    // Manual join through the API.
    let address = format!("{}:{PORT}", serf.address);
    let joined = ours.put_bytes(&format!("/v1/agent/join/{address}"), &[], Bytes::new()).await;
    assert!(joined.is_ok(), "{joined:?}");
    let refused = ours.put_bytes(&format!("/v1/agent/join/{second}:1"), &[], Bytes::new()).await;
    let refused = refused.expect_err("nothing listens there").to_string();
    assert_eq!(refused.matches("Failed to join").count(), 1, "{refused}");

    // The server restarts at a new address and rejoins from its snapshot.
    server.kill();
    let mut server = Agent::new(directory.path(), "s1", next_address(), &of_server);
    server.start();
    let write = || ours.put_bytes("/v1/kv/a", &[], Bytes::from_static(b"2"));
    eventually("the client writes through it", 2 * DETECTION, write).await;

    // Force-leave a node before its failure is detected, as when decommissioning a machine.
    let theirs = server.client();
    eventually("the server knows the client", PROPAGATION, || shows(&theirs, "c1", 1, &[])).await;
    client.kill();
    theirs.put_bytes("/v1/agent/force-leave/c1", &[], Bytes::new()).await.expect("it is a member");
    eventually("it has left, and not failed", DETECTION, || is_no_node(&theirs, "c1")).await;
}

/// A real Consul client agent, killed on drop.
struct ConsulClient(Child);

impl Drop for ConsulClient {
    fn drop(&mut self) {
        // It may already have exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consul_agent_becomes_catalog_node_and_receives_events() {
    let cluster = TestCluster::start(1).await;
    let binary = lictor_tests::debian::CONSUL.program(&cache()).unwrap_or_else(|error| panic!("{error}"));
    let (address, directory) = (next_address(), cluster.directory.path());
    let log = std::fs::File::create(directory.join("consul.log")).expect("a log file");
    let mut command = Command::new(&binary);
    command
        .args(["agent", "-node=consul-1", "-log-level=debug"])
        .args([format!("-bind={address}"), format!("-client={address}")])
        .arg(format!("-data-dir={}", directory.join("consul").display()))
        .arg(format!("-retry-join={}", cluster.servers[0].address))
        .stdin(Stdio::null())
        .stdout(log.try_clone().expect("a second handle"))
        .stderr(log);
    let mut consul = ConsulClient(command.spawn().expect("Consul starts"));
    let server = cluster.servers[0].client();
    eventually("its node is in our catalog", DETECTION, || serf_health(&server, "consul-1", "passing")).await;
    let node = get(&server, "/v1/catalog/node/consul-1", &[]).await.expect("the node");
    assert_eq!(node["Node"]["Address"], address.as_str());
    eventually("it sees our agents", PROPAGATION, async || {
        let mut members = Command::new(&binary);
        members.args(["members", &format!("-http-addr={address}:8500")]);
        let text = tools::captured(&mut members, PROPAGATION)?;
        if text.contains("c1") && text.contains("s1") { Ok(()) } else { Err(text) }
    })
    .await;

    // Consul decodes Lictor's events and applies their filters. The matching event is fired last, so once it is logged,
    // Consul has seen the other one too.
    for (name, node) in [("other", "^web-"), ("meant", "^consul-")] {
        let path = format!("/v1/event/fire/{name}");
        server.put_bytes(&path, &[("node", node)], Bytes::from_static(b"payload")).await.expect("an event");
    }
    let log = || std::fs::read_to_string(directory.join("consul.log")).unwrap_or_default();
    eventually("Consul handles our event", PROPAGATION, async || match log() {
        text if text.contains("new event: event_name=meant") => Ok(()),
        text => Err(text.lines().filter(|it| it.contains("event")).collect::<Vec<_>>().join("\n")),
    })
    .await;
    assert!(!log().contains("event_name=other"));

    let killed = consul.0.kill();
    assert!(killed.is_ok(), "{killed:?}");
    eventually("its death is seen", DETECTION, || serf_health(&server, "consul-1", "critical")).await;
    let forced = server.put_bytes("/v1/agent/force-leave/consul-1", &[], Bytes::new()).await;
    assert!(forced.is_ok(), "{forced:?}");
    eventually("it is no node", Duration::from_secs(30), || is_no_node(&server, "consul-1")).await;
}
