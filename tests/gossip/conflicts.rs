//! Duplicate node names and `advertise_reconnect_timeout`, with real agents.

use lictor_tests::process::{Agent, next_address};
use lictor_tests::{TestCluster, eventually};

use crate::agents::{is_at, is_no_node, pool_has, serf_health, shows};
use crate::serf::SerfAgent;
use crate::{DETECTION, PROPAGATION, serf_binary};

/// The log message for a name conflict.
const ONE_NAME: &str = "two members of the gossip pool have one node name";

fn says(agent: &Agent, message: &str) -> Result<(), String> {
    if agent.log().contains(message) { Ok(()) } else { Err(agent.log_tail()) }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn duplicate_name_is_rejected_with_hint_until_first_agent_is_gone() {
    let mut cluster = TestCluster::start(3).await;
    let server = cluster.servers[0].client();
    for one in cluster.servers.iter().map(Agent::client) {
        eventually("gossip knows the agent", PROPAGATION, || pool_has(&one, "4")).await;
    }

    let directory = cluster.directory.path().join("twin");
    std::fs::create_dir(&directory).expect("a directory");
    let mut arguments = vec![format!("-data-dir={}", directory.join("data").display())];
    arguments.extend(cluster.servers.iter().map(|it| format!("-server-address={}:8300", it.address)));
    let mut twin = Agent::new(&directory, "c1", next_address(), &arguments);
    // Agents on one machine share their loopback CA through this directory.
    twin.variable("XDG_STATE_HOME", &cluster.directory.path().join("state").display().to_string());
    twin.start();
    eventually("it logs the name conflict", PROPAGATION, async || says(&twin, ONE_NAME)).await;
    eventually("the servers refuse it", PROPAGATION, async || says(&twin, "give this agent another name with -node"))
        .await;
    serf_health(&server, "c1", "passing").await.expect("the first one lives");
    assert_eq!(cluster.client.leader().await.map(drop), Ok(()));

    cluster.client.kill();
    eventually("the second one gets in", 2 * DETECTION, || twin.leader()).await;
    eventually("and is the node of that name", PROPAGATION, || is_at(&server, "c1", &twin.address)).await;
    assert!(twin.ended().is_none());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn name_taken_in_gossip_does_not_block_agent_from_servers() {
    let cluster = TestCluster::start(1).await;
    let (server, directory) = (cluster.servers[0].client(), cluster.directory.path());
    let of_serf = directory.join("serf");
    std::fs::create_dir(&of_serf).expect("a directory");
    let serf = SerfAgent::start(&serf_binary(), &of_serf, "c2", &next_address(), &[]);
    let gossip_address = format!("{}:8301", cluster.servers[0].address);
    eventually("serf joins the agents", PROPAGATION, async || serf.run("join", &[&gossip_address])).await;
    for one in [&cluster.servers[0], &cluster.client].map(Agent::client) {
        eventually("gossip knows its name", PROPAGATION, || pool_has(&one, "3")).await;
    }

    let arguments = [
        format!("-data-dir={}", directory.join("c2").display()),
        format!("-server-address={}:8300", cluster.servers[0].address),
    ];
    let mut agent = Agent::new(directory, "c2", next_address(), &arguments);
    agent.start();
    eventually("the agent logs the name conflict", DETECTION, async || says(&agent, ONE_NAME)).await;
    eventually("it is a living node", PROPAGATION, || serf_health(&server, "c2", "passing")).await;
    assert_eq!(agent.leader().await.map(drop), Ok(()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_agent_is_reaped_after_advertised_reconnect_timeout() {
    let cluster = TestCluster::start(1).await;
    let server = cluster.servers[0].client();
    let mut agents: Vec<Agent> = [("brief", "1s"), ("usual", "72h")]
        .into_iter()
        .map(|(name, recorded)| {
            let arguments = [
                format!("-data-dir={}", cluster.directory.path().join(name).display()),
                format!("-server-address={}:8300", cluster.servers[0].address),
                format!("-hcl=advertise_reconnect_timeout = \"{recorded}\""),
            ];
            Agent::new(cluster.directory.path(), name, next_address(), &arguments)
        })
        .collect();
    agents.iter_mut().for_each(Agent::start);
    for agent in &agents {
        eventually("it is a living node", PROPAGATION, || serf_health(&server, &agent.name, "passing")).await;
        eventually("and a member", PROPAGATION, || shows(&server, &agent.name, 1, &[])).await;
    }
    agents.iter_mut().for_each(Agent::kill);
    eventually("the other one is dead", DETECTION, || serf_health(&server, "usual", "critical")).await;
    eventually("the brief one is forgotten", 2 * DETECTION, || is_no_node(&server, "brief")).await;
    eventually("by gossip too", PROPAGATION, async || match shows(&server, "brief", 4, &[]).await {
        Ok(tags) => Err(format!("it is a failed member still: {tags}")),
        Err(_) => Ok(()),
    })
    .await;
    serf_health(&server, "usual", "critical").await.expect("the other one is still a node");
}
