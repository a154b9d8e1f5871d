//! A thousand agents join, register a service with checks, lose all servers at once and recover. Above 1,000 agents,
//! only gossip is simulated.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use bytes::Bytes;
use lictor_tests::{Agent, TestCluster, eventually};
use serde_json::{Value, json};
use tokio::task::JoinSet;

use crate::host::AgentHost;
use crate::pool::SimulatedPool;
use crate::{client_of, get, simulation};

/// Agents in one process.
const HELD_MAX: usize = 1_000;
/// Number of concurrent requests to agents.
const AT_ONCE: usize = 32;
/// Startup timeout for all agents.
const START_LIMIT: Duration = Duration::from_secs(300);
/// Time allowed for recovery after restarting all servers, per `HEALTHY_AT_ONCE` agents.
const HEALTHY_WITHIN: Duration = Duration::from_secs(60);
const HEALTHY_AT_ONCE: usize = 2_500;
/// Above this count, a simulated member gossips for each agent.
const GOSSIP_MAX: usize = 1_000;
/// By this time, restarted servers would mark any member that has not reconnected as failed.
const UNHEARD_AFTER: Duration = Duration::from_secs(25);
/// Interval between polls of all checks.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Duration of the idle measurement.
const REST: Duration = Duration::from_secs(10);

/// `LICTOR_AGENTS`, else 50 in a small run and 1,000 in a full run.
fn count() -> usize {
    std::env::var("LICTOR_AGENTS").ok().and_then(|text| text.parse().ok()).unwrap_or(lictor_tests::sized(50, 1_000))
}

fn address(number: usize) -> String {
    simulation::address(number).ip().to_string()
}

/// Starts `count` agents, some hundred in each of several processes, and waits until all run.
fn start_all(cluster: &TestCluster, count: usize) -> Vec<AgentHost> {
    let of = |number: usize| (number, address(number));
    let some = |first: usize| (first..count.min(first + HELD_MAX)).map(of).collect();
    let starts = (0..count).step_by(HELD_MAX).map(|first| AgentHost::start(cluster, some(first), count <= GOSSIP_MAX));
    let mut hosts: Vec<_> = starts.collect();
    hosts.iter_mut().for_each(AgentHost::wait_ready);
    hosts
}

/// Polls all futures concurrently on this task.
async fn join_all<F: Future>(futures: impl Iterator<Item = F>) -> Vec<F::Output> {
    let mut pinned: Vec<_> = futures.map(|it| (Box::pin(it), None)).collect();
    std::future::poll_fn(move |context| {
        let mut pending = false;
        for (future, output) in pinned.iter_mut().filter(|(_, output)| output.is_none()) {
            match future.as_mut().poll(context) {
                std::task::Poll::Ready(value) => *output = Some(value),
                std::task::Poll::Pending => pending = true,
            }
        }
        if pending {
            return std::task::Poll::Pending;
        }
        std::task::Poll::Ready(pinned.drain(..).filter_map(|(_, output)| output).collect())
    })
    .await
}

/// Registers a service with a TTL and a TCP check through each agent's HTTP API.
async fn register_all(count: usize) {
    let mut tasks = JoinSet::new();
    for number in 0..count {
        if tasks.len() >= AT_ONCE {
            tasks.join_next().await.expect("one runs").expect("it registers");
        }
        tasks.spawn(async move {
            let own = address(number);
            let client = client_of(&own);
            let definition = json!({
                "ID": format!("web-{number}"), "Name": format!("web-{}", number % 20), "Port": 8500,
                "Checks": [
                    { "CheckID": format!("ttl-{number}"), "TTL": "1h", "Status": "passing" },
                    { "CheckID": format!("tcp-{number}"), "TCP": format!("{own}:8500"), "Interval": "10s" },
                ],
            });
            let body = Bytes::from(definition.to_string());
            client.put_bytes("/v1/agent/service/register", &[], body).await.expect("a registration");
        });
    }
    while let Some(ended) = tasks.join_next().await {
        ended.expect("it registers");
    }
}

/// Counts the agents' checks that have this status in the catalog.
async fn checks(cluster: &TestCluster, status: &str) -> Result<usize, String> {
    let mut last = "no server runs".to_owned();
    for server in cluster.servers.iter().filter(|it| it.is_running()) {
        match get(&server.client(), &format!("/v1/health/state/{status}"), &[]).await {
            Ok(checks) => {
                let of_agents = |it: &&Value| it["Node"].as_str().is_some_and(|node| node.starts_with("node-"));
                return Ok(checks.as_array().into_iter().flatten().filter(of_agents).count());
            }
            Err(error) => last = error,
        }
    }
    Err(last)
}

/// Whether the pool contains all agents plus the cluster's servers and its client.
async fn gossip_knows_all(cluster: &TestCluster, count: usize) -> Result<(), String> {
    let own = get(&cluster.servers[0].client(), "/v1/agent/self", &[]).await?;
    let (members, expected) = (&own["Stats"]["serf_lan"]["members"], count + cluster.servers.len() + 1);
    let all = members.as_str().and_then(|it| it.parse().ok()) == Some(expected);
    if all { Ok(()) } else { Err(format!("gossip knows {members} of {expected} members")) }
}

/// Whether every server and simulated member sees all members as alive.
async fn are_one_pool(cluster: &TestCluster, pool: &SimulatedPool, count: usize) -> Result<(), String> {
    let expected = count + cluster.servers.len() + 1;
    for server in &cluster.servers {
        let own = get(&server.client(), "/v1/agent/self", &[]).await?;
        let members = &own["Stats"]["serf_lan"];
        if members["members"] != expected.to_string().as_str() || members["failed"] != "0" || members["left"] != "0" {
            return Err(format!("of {expected} members the gossip of {} knows {members}", server.name));
        }
    }
    pool.all_know(expected).await
}

/// Joins simulated members before any agent runs, so that the catalog's nodes come from gossip alone.
async fn simulate_gossip(cluster: &TestCluster, count: usize) -> SimulatedPool {
    let gossip_address = |server: &Agent| format!("{}:8301", server.address).parse::<SocketAddr>().expect("an address");
    let pool = SimulatedPool::join(count, cluster.servers.iter().map(gossip_address).collect()).await;
    let begin = Instant::now();
    eventually("all are in one pool", START_LIMIT, || are_one_pool(cluster, &pool, count)).await;
    eventually("every member is a living node", START_LIMIT, || all_pass(cluster, count)).await;
    println!("{count} simulated members are nodes of the catalog after {:.1} s", begin.elapsed().as_secs_f64());
    pool
}

/// Has every agent write a key by `end`, which proves that it reaches a server.
async fn all_write(count: usize, end: Instant) {
    for first in (0..count).step_by(AT_ONCE) {
        let written = join_all((first..count.min(first + AT_ONCE)).map(|number| async move {
            let (client, key) = (client_of(&address(number)), format!("/v1/kv/agents/{number}"));
            let write = || client.put_bytes(&key, &[], Bytes::from_static(b"1"));
            eventually("an agent writes", end.saturating_duration_since(Instant::now()), write).await;
        }));
        written.await;
    }
}

/// Prints an agent's idle cost. Fails if any agent writes to disk, which means that gossip has not settled.
async fn rest(hosts: &[AgentHost], count: usize) -> Result<(), String> {
    let processor_time = || hosts.iter().map(AgentHost::processor_time).sum::<Duration>();
    let written = || hosts.iter().map(AgentHost::written).sum::<u64>();
    let (at, used, before) = (Instant::now(), processor_time(), written());
    tokio::time::sleep(REST).await;
    if written() > before {
        return Err(format!("all agents together wrote {} kB", (written() - before) / 1000));
    }
    let share = (processor_time() - used).as_secs_f64() / at.elapsed().as_secs_f64() / count as f64;
    let each = hosts.iter().map(AgentHost::resident).sum::<u64>() / count as u64;
    println!("each agent: {} kB of private memory, {:.4} % of a core when idle", each / 1000, share * 100.0);
    Ok(())
}

async fn all_pass(cluster: &TestCluster, expected: usize) -> Result<(), String> {
    let passing = checks(cluster, "passing").await?;
    if passing == expected {
        return Ok(());
    }
    // Poll slowly: listing thousands of checks loads the servers more than the agents do.
    tokio::time::sleep(POLL_INTERVAL).await;
    Err(format!("{passing} of {expected} checks pass"))
}

/// Datadog, March 2023: tens of thousands of nodes came back at once.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agents_recover_within_a_minute_after_all_servers_restart() {
    let (count, mut cluster) = (count(), TestCluster::start(3).await);
    let simulated = if count > GOSSIP_MAX { Some(simulate_gossip(&cluster, count).await) } else { None };
    let begin = Instant::now();
    let hosts = start_all(&cluster, count);
    if simulated.is_some() {
        // The nodes were in the catalog before the agents ran, so check the agents directly.
        all_write(count, begin + START_LIMIT).await;
    }
    eventually("every agent is a living node", START_LIMIT, || all_pass(&cluster, count)).await;
    println!("{count} agents joined after {:.1} s", begin.elapsed().as_secs_f64());
    if simulated.is_none() {
        eventually("all are in one pool", START_LIMIT, || gossip_knows_all(&cluster, count)).await;
    }

    let registering = Instant::now();
    register_all(count).await;
    eventually("every check passes", START_LIMIT, || all_pass(&cluster, 3 * count)).await;
    println!("{count} services with two checks each after {:.1} s", registering.elapsed().as_secs_f64());
    eventually("the agents rest", START_LIMIT, || rest(&hosts, count)).await;

    let leads = |cluster: &TestCluster| -> usize {
        cluster.servers.iter().map(|it| it.log().matches("cluster leadership acquired").count()).sum()
    };
    let before = leads(&cluster);
    cluster.servers.iter_mut().for_each(Agent::kill);
    let restart = Instant::now();
    cluster.servers.iter_mut().for_each(Agent::start);
    // The agents share the machine with the servers.
    let limit = HEALTHY_WITHIN * count.div_ceil(HEALTHY_AT_ONCE) as u32;
    eventually("everything is healthy again", limit, || all_pass(&cluster, 3 * count)).await;
    // The servers restored the healthy state from disk. Also check that every agent reconnects and none is marked
    // failed.
    all_write(count, restart + limit).await;
    if let Some(pool) = &simulated {
        eventually("all are in one pool again", limit, || are_one_pool(&cluster, pool, count)).await;
    }
    eventually("everything is healthy still", limit, || all_pass(&cluster, 3 * count)).await;
    let healthy = restart.elapsed();
    assert!(healthy < limit, "{healthy:?}");
    while restart.elapsed() < UNHEARD_AFTER {
        assert_eq!(checks(&cluster, "critical").await, Ok(0), "{:?} after the restart", restart.elapsed());
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    println!("healthy again {:.1} s after the restart of all servers", healthy.as_secs_f64());
    if let Some(pool) = &simulated {
        println!("simulated gossip was {:.2} s behind the clock at most", pool.behind().as_secs_f64());
    }
    let leads = leads(&cluster) - before;
    assert!(leads <= 1, "{leads} leader elections since the restart");
}
