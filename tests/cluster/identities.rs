//! Node identity: agents that fail, are renamed, or are cloned.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use lictor_client::Client;
use lictor_tests::process::{START_LIMIT, next_address};
use lictor_tests::{Agent, eventually};
use serde_json::{Value, json};

use crate::server;

/// Timeout for failure detection.
const DEATH: Duration = Duration::from_secs(60);

async fn nodes(client: &Client) -> Result<Vec<String>, String> {
    let (nodes, _) =
        client.get_json::<Vec<Value>>("/v1/catalog/nodes", &[]).await.map_err(|error| error.to_string())?;
    Ok(nodes.iter().filter_map(|node| node["Node"].as_str()).map(str::to_owned).collect())
}

/// Waits until the catalog lists exactly these nodes and is stable for several reconcile rounds. An agent's own details
/// may arrive shortly after its name.
async fn settles(client: &Client, expected: &[&str]) {
    eventually("the nodes are as they should be", DEATH, || async {
        let actual = nodes(client).await?;
        if actual != expected {
            return Err(format!("{actual:?}"));
        }
        let (_, meta) = client.get_json::<Value>("/v1/catalog/nodes", &[]).await.expect("the nodes");
        let waiting = [("index", &*meta.index.to_string()), ("wait", "3s")];
        let (_, later) = client.get_json::<Value>("/v1/catalog/nodes", &waiting).await.expect("the nodes");
        if later.index == meta.index { Ok(()) } else { Err(format!("nodes come and go: {:?}", nodes(client).await)) }
    })
    .await;
}

async fn is_critical(client: &Client, node: &str) -> Result<(), String> {
    let path = format!("/v1/health/node/{node}");
    let (checks, _) = client.get_json::<Value>(&path, &[]).await.map_err(|error| error.to_string())?;
    if checks[0]["Status"] == "critical" { Ok(()) } else { Err(checks.to_string()) }
}

fn client_agent(directory: &Path, name: &str, data: &str, address: &str, more: &[String]) -> Agent {
    let arguments =
        [format!("-data-dir={}", directory.join(data).display()), format!("-server-address={address}:8300")];
    let mut agent = Agent::new(directory, name, next_address(), &[&arguments[..], more].concat());
    agent.start();
    agent
}

/// Consul #4741, #7445: machines were cloned with their node ID.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_id_is_unique_survives_rename_and_stays_deregistered() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let (home, address) = (directory.path(), next_address());
    let mut leader = server(home, "s1", &address, &["-bootstrap-expect=1".to_owned()]);
    leader.start();
    eventually("a leader", START_LIMIT, || leader.leader()).await;
    let client = leader.client();

    let mut old = client_agent(home, "old", "a", &address, &[]);
    let web = Bytes::from_static(br#"{"Name":"web","Port":80}"#);
    let holder = old.client();
    eventually("it takes a service", START_LIMIT, || holder.put_bytes("/v1/agent/service/register", &[], web.clone()))
        .await;
    settles(&client, &["old", "s1"]).await;

    // A cloned machine has the same node ID.
    let (own, _) = old.client().get_json::<Value>("/v1/agent/self", &[]).await.expect("agent/self");
    let id = own["Config"]["NodeID"].as_str().expect("an id").to_owned();
    let copied = json!({ "Node": "copy", "ID": id, "Address": "192.0.2.1" });
    let refused = client.put_bytes("/v1/catalog/register", &[], Bytes::from(copied.to_string())).await;
    let refused = refused.expect_err("the id is that of a living member").to_string();
    assert!(refused.contains("old") && refused.contains("copy"), "{refused}");
    let within = json!([{ "Node": { "Verb": "set", "Node": copied } }]);
    let refused = client.put_bytes("/v1/txn", &[], Bytes::from(within.to_string())).await;
    let refused = refused.expect_err("within a transaction neither").to_string();
    assert!(refused.contains("old") && refused.contains("copy"), "{refused}");
    let mut copy = client_agent(home, "copy", "copy", &address, &[format!("-node-id={id}")]);
    eventually("the clone logs the ID conflict and its fix", START_LIMIT, || async {
        let text = copy.log();
        let is_logged = text.contains("delete the file node-id") && text.contains("member old");
        if is_logged { Ok(()) } else { Err(text) }
    })
    .await;
    settles(&client, &["old", "s1"]).await;
    copy.kill();

    // A renamed agent replaces its old node and keeps its services.
    old.kill();
    let mut new = client_agent(home, "new", "a", &address, &[]);
    settles(&client, &["new", "s1"]).await;
    eventually("its service is there", DEATH, || async {
        let (nodes, _) =
            client.get_json::<Value>("/v1/catalog/service/web", &[]).await.map_err(|error| error.to_string())?;
        if nodes[0]["Node"] == "new" { Ok(()) } else { Err(nodes.to_string()) }
    })
    .await;

    new.kill();
    eventually("the node is marked failed", DEATH, || is_critical(&client, "new")).await;
    // A new leader does not revive the node.
    leader.kill();
    leader.start();
    eventually("a leader again", START_LIMIT, || leader.leader()).await;
    let (_, meta) = client.get_json::<Value>("/v1/health/node/new", &[]).await.expect("its checks");
    let waiting = [("index", &*meta.index.to_string()), ("wait", "3s")];
    client.get_json::<Value>("/v1/health/node/new", &waiting).await.expect("its checks");
    is_critical(&client, "new").await.expect("it is still dead");
    client
        .put_bytes("/v1/catalog/deregister", &[], Bytes::from_static(br#"{"Node":"new"}"#))
        .await
        .expect("it is removed");
    settles(&client, &["s1"]).await;
}

/// The state that `-dev` agents share, relative to the test's directory.
pub(crate) const SHARED: &str = "state/lictor/loopback";

/// Starts a `-dev` agent in `here` at `address` and waits until it is the leader.
async fn leading_dev(here: &Path, address: &str) -> Agent {
    let mut dev = Agent::new(here, "s1", address.to_owned(), &["-dev".to_owned()]);
    dev.start();
    eventually("a leader", START_LIMIT, || dev.leader()).await;
    dev
}

/// Creates an agent in `there` that joins the `-dev` agent in `here`, as the manual describes.
fn joining(there: &Path, address: &str, here: &Path, token_file: &Path) -> Agent {
    let arguments = [
        format!("-data-dir={}", there.join("data").display()),
        format!("-retry-join={address}"),
        format!("-login-token-file={}", token_file.display()),
        format!("-hcl=tls {{ defaults {{ ca_file = {:?} }} }}", here.join(SHARED).join("ca.crt")),
    ];
    Agent::new(there, "c1", next_address(), &arguments)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agent_joins_dev_agent_with_its_ca_and_join_token() {
    let [here, there] = [(); 2].map(|()| tempfile::tempdir().expect("a temporary directory"));
    let address = next_address();
    let _dev = leading_dev(here.path(), &address).await;
    let mut agent = joining(there.path(), &address, here.path(), &here.path().join(SHARED).join("dc1/join.token"));
    agent.start();
    eventually("it knows the leader", START_LIMIT, || agent.leader()).await;
    assert!(!there.path().join("state").exists(), "it made certificates of its own");
}

/// Regression: the client waited forever for gossip keys, held by servers that it could only find through gossip.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn non_loopback_client_without_server_or_gossip_key_logs_error() {
    let (here, own) = (tempfile::tempdir().expect("a temporary directory"), next_address());
    let _dev = leading_dev(here.path(), &next_address()).await;
    let shared = here.path().join(SHARED);
    let arguments = [
        format!("-data-dir={}", here.path().join("data").display()),
        format!("-login-token-file={}", shared.join("dc1/join.token").display()),
        format!(r#"-hcl=bind_addr = "0.0.0.0" advertise_addr = "{own}""#),
        format!("-hcl=tls {{ defaults {{ ca_file = {:?} }} }}", shared.join("ca.crt")),
    ];
    let mut agent = Agent::new(here.path(), "c1", own, &arguments);
    agent.start();
    let logged = || {
        std::future::ready(
            agent.log().contains("cannot discover servers through gossip").then_some(()).ok_or(agent.log_tail()),
        )
    };
    eventually("the agent logs the missing configuration", START_LIMIT, logged).await;
}

/// The first start consumes the token, and the agent leaves the cluster on each shutdown.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agent_restarts_after_joining_with_single_use_token() {
    let [here, there] = [(); 2].map(|()| tempfile::tempdir().expect("a temporary directory"));
    let address = next_address();
    let dev = leading_dev(here.path(), &address).await;
    let made: Value = dev.client().put_json("/v1/operator/join-token", &[], &json!({})).await.expect("a join token");
    let token_file = there.path().join("proof");
    std::fs::write(&token_file, made["SecretID"].as_str().expect("its secret")).expect("a file");
    let mut agent = joining(there.path(), &address, here.path(), &token_file);
    for _ in 0..2 {
        agent.start();
        eventually("it knows the leader", START_LIMIT, || agent.leader()).await;
        assert!(agent.terminate().success(), "{}", agent.log_tail());
    }
}
