//! Mass expiry of one service's TTL checks across many agents, with full agents and their leader.

use std::time::Duration;

use bytes::Bytes;
use lictor_client::Client;
use lictor_runtime::SeededRng;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep_until};

use crate::agents::{Agent, TOKEN};
use crate::read_your_writes::TestCluster;
use crate::run::{Plan, on_simulated_time};
use crate::servers::Shape;

/// Number of agents. Each has one instance, so none can detect a mass expiry alone.
const AGENTS: usize = 20;
const TTL: Duration = Duration::from_secs(20);
/// Time for all expiries to reach the leader and the catalog.
const MOMENT: Duration = Duration::from_secs(3);

async fn pass(client: &Client) {
    client.put_bytes("/v1/agent/check/pass/service:web", &[], Bytes::new()).await.expect("it has the check");
}

/// The nodes whose instance is critical in the catalog.
async fn critical(client: &Client) -> Vec<String> {
    let (checks, _) = client.get_json::<Vec<Value>>("/v1/health/checks/web", &[]).await.expect("a leader");
    assert_eq!(checks.len(), AGENTS);
    let critical = checks.iter().filter(|check| check["Status"] == "critical");
    critical.filter_map(|check| Some(check["Node"].as_str()?.to_owned())).collect()
}

#[test]
fn mass_expiry_fails_a_share_at_once_and_gives_the_rest_a_grace_period() {
    on_simulated_time(5, async {
        let cluster = TestCluster::of(5, Shape { management: Some(TOKEN), ..Plan::of(5).shape }).await;
        let (rng, mut agents) = (SeededRng::new(5), (0..AGENTS).map(Agent::new).collect::<Vec<_>>());
        let web = json!({ "Name": "web", "Check": { "TTL": format!("{}s", TTL.as_secs()), "Status": "passing" } });
        let mut clients = Vec::new();
        for agent in &mut agents {
            agent.start(&cluster.network, &rng).await.expect("it starts");
            let client = agent.client().expect("it runs");
            client.put_bytes("/v1/agent/service/register", &[], web.to_string().into()).await.expect("it is taken");
            clients.push(client);
        }
        let silent_since = Instant::now();
        for client in &clients {
            pass(client).await;
        }
        sleep_until(silent_since + TTL + MOMENT).await;
        let first = critical(&clients[0]).await;
        assert_eq!(first.len(), 3, "15 % of {AGENTS}: {first:?}");
        // Half of the instances renew in time.
        for client in &clients[..AGENTS / 2] {
            pass(client).await;
        }
        sleep_until(silent_since + TTL + TTL / 2 + MOMENT).await;
        let silent: Vec<String> = (AGENTS / 2..AGENTS).map(|number| format!("a{number}")).collect();
        assert_eq!(critical(&clients[0]).await, silent);
        agents.iter_mut().for_each(Agent::kill);
        cluster.tasks.cancel();
    });
}
