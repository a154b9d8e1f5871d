//! User events reach every agent, whichever agent fires them, and across leader changes.

use std::time::Duration;

use bytes::Bytes;
use lictor_client::Client;
use lictor_tests::{TestCluster, eventually};
use serde_json::Value;
use tokio::time::{sleep, timeout};

/// Timeout for an event to reach every agent, or for an election.
const LIMIT: Duration = Duration::from_secs(30);
/// Interval between resends. Faster resends would fill an agent's 256-event buffer.
const SENT_AGAIN_AFTER: Duration = Duration::from_secs(1);
/// Poll interval.
const LOOK_INTERVAL: Duration = Duration::from_millis(20);

/// Returns how many events with this name an agent has received.
async fn received(client: &Client, name: &str) -> Result<usize, String> {
    let response = client.get_json::<Value>("/v1/event/list", &[("name", name)]).await;
    Ok(response.map_err(|error| error.to_string())?.0.as_array().map_or(0, Vec::len))
}

async fn fire(client: &Client, name: &str, filters: &[(&str, &str)]) -> Result<(), String> {
    let path = format!("/v1/event/fire/{name}");
    client.put_bytes(&path, filters, Bytes::from_static(b"v2")).await.map(|_| ()).map_err(|error| error.to_string())
}

async fn all_receive(agents: &[Client], name: &str) {
    for agent in agents {
        eventually("an agent receives the event", LIMIT, || async {
            let count = received(agent, name).await?;
            if count > 0 { Ok(()) } else { Err(format!("event {name} not received")) }
        })
        .await;
    }
}

/// Resends an event until every agent has it. An agent receives only events fired after it subscribed.
async fn fire_until_received(client: &Client, agents: &[Client], name: &str) {
    eventually("every agent receives events", LIMIT, || async {
        fire(client, name, &[]).await?;
        let all_received = async {
            for agent in agents {
                while received(agent, name).await? == 0 {
                    sleep(LOOK_INTERVAL).await;
                }
            }
            Ok::<_, String>(())
        };
        timeout(SENT_AGAIN_AFTER, all_received)
            .await
            .unwrap_or_else(|_| Err("an agent has not subscribed yet".to_owned()))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn events_are_delivered_once_across_leader_changes() {
    let mut cluster = TestCluster::start(3).await;
    let client = cluster.client.client();
    let mut agents: Vec<Client> = cluster.servers.iter().map(|server| server.client()).collect();
    agents.push(cluster.client.client());
    fire_until_received(&client, &agents, "first").await;
    fire(&client, "servers", &[("node", "^s[0-9]$")]).await.expect("an event");
    fire(&client, "second", &[]).await.expect("an event");
    // Delivery order is not guaranteed.
    all_receive(&agents[..3], "servers").await;
    all_receive(&agents, "second").await;
    for (position, agent) in agents.iter().enumerate() {
        assert_eq!(received(agent, "second").await, Ok(1), "agent {position}");
        assert_eq!(received(agent, "servers").await, Ok(usize::from(position < 3)), "agent {position}");
    }
    let leader = cluster.leader().await;
    cluster.servers[leader].kill();
    agents.remove(leader);
    // The client may join the pool only now.
    fire_until_received(&client, &agents, "third").await;
    for agent in &agents {
        assert_eq!(received(agent, "second").await, Ok(1), "the leader change duplicated an event");
    }
    let next = cluster.leader().await;
    cluster.servers[next].kill();
    let last = (0..3).find(|position| ![leader, next].contains(position)).expect("a server is left");
    let agents = [cluster.servers[last].client(), client];
    // One server of three has no quorum.
    fire_until_received(&agents[0], &agents, "fourth").await;
}
