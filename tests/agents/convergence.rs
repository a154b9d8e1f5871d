//! Catalog convergence with real processes: agents register and deregister at random while agents and servers are
//! killed, paused, restarted and partitioned. An acknowledged change is visible immediately over HTTP everywhere, and
//! over DNS on the agent that took it and on agents with `allow_stale = false`. Within one anti-entropy interval after
//! the last fault, the catalog matches the agents' local state.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use bytes::Bytes;
use lictor_agent_core::local::Local;
use lictor_runtime::{Rng, SeededRng};
use lictor_tests::process::{START_LIMIT, next_address};
use lictor_tests::relay::Wires;
use lictor_tests::{Agent, TestCluster, dns, eventually};
use serde_json::{Value, json};

use crate::get;

/// Test duration, unless `LICTOR_TRUTH_SECONDS` is set.
const LENGTH: Duration = Duration::from_secs(120);
/// Test duration in a small run.
const LENGTH_SMALL: Duration = Duration::from_secs(25);
/// A faster response implies that the change reached the servers: without a server, an agent responds after 500 ms.
const SYNCED_WITHIN: Duration = Duration::from_millis(400);
/// Servers.
const SERVERS: usize = 3;
/// Agents.
const AGENTS: usize = 4;
/// Agents from this index on disable stale DNS reads; the others use the default.
const FRESH_FROM: usize = 2;
/// Maximum instances per agent.
const INSTANCES: u16 = 6;
/// The service that all register instances of.
const SERVICE: &str = "web";

/// The unique port that identifies an instance.
fn port(agent: usize, instance: u16) -> u16 {
    20_000 + u16::try_from(agent).expect("few agents") * 100 + instance
}

struct AgentCluster {
    rng: SeededRng,
    cluster: TestCluster,
    /// Between agents and servers: agents are counted after the servers.
    wires: Wires,
    agents: Vec<Agent>,
    /// Whether each port's last acknowledged change was a registration. Ports with an unacknowledged change are absent.
    held: BTreeMap<u16, bool>,
    checked: usize,
    cuts: usize,
}

impl AgentCluster {
    async fn start(seed: u64) -> Self {
        let addresses: Vec<String> = (0..SERVERS).map(|_| next_address()).collect();
        let advertised: Vec<String> = (0..SERVERS).map(|_| next_address()).collect();
        let wires = Wires::lay(&advertised, &addresses).await;
        let cluster = TestCluster::start_behind(&addresses, &advertised, &[]).await;
        let mut agents = Vec::new();
        for number in 0..AGENTS {
            let mut arguments: Vec<String> =
                cluster.reachable_addresses.iter().map(|address| format!("-server-address={address}:8300")).collect();
            arguments.push(format!("-data-dir={}", cluster.directory.path().join(format!("a{number}")).display()));
            if number >= FRESH_FROM {
                arguments.push("-hcl=dns_config { allow_stale = false }".into());
            }
            let mut agent = Agent::new(cluster.directory.path(), &format!("a{number}"), next_address(), &arguments);
            agent.start();
            agents.push(agent);
            name_members(&wires, &cluster, &agents);
        }
        for agent in &agents {
            eventually("an agent knows the leader", 2 * START_LIMIT, || agent.leader()).await;
        }
        Self { rng: SeededRng::new(seed), cluster, wires, agents, held: BTreeMap::new(), checked: 0, cuts: 0 }
    }

    fn any(&self, below: usize) -> usize {
        usize::try_from(self.rng.below(below as u64)).expect("a small number")
    }

    /// Registers or deregisters an instance. Without an acknowledgement, its state is unknown.
    async fn change(&mut self, registers: bool) {
        let (agent, instance) = (self.any(AGENTS), self.any(INSTANCES.into()) as u16);
        let (port, client) = (port(agent, instance), self.agents[agent].client());
        if !self.agents[agent].is_running() {
            return;
        }
        let begin = Instant::now();
        let done = if registers {
            let definition = json!({ "ID": format!("web-{port}"), "Name": SERVICE, "Port": port });
            client.put_bytes("/v1/agent/service/register", &[], Bytes::from(definition.to_string())).await
        } else if self.held.get(&port) == Some(&true) {
            client.put_bytes(&format!("/v1/agent/service/deregister/web-{port}"), &[], Bytes::new()).await
        } else {
            return;
        };
        // After its timeout an agent responds without having synced, and the catalog catches up later.
        if done.is_ok() && begin.elapsed() < SYNCED_WITHIN {
            self.held.insert(port, registers);
            self.look(agent, port).await;
        } else {
            self.held.remove(&port);
        }
    }

    /// Checks a just-acknowledged change: over DNS on the agent that took it, and on another agent over HTTP and, if it
    /// disables stale reads, DNS.
    async fn look(&mut self, changed: usize, port: u16) {
        self.look_by_dns(changed, changed, port).await;
        let reader = (changed + 1 + self.any(AGENTS - 1)) % AGENTS;
        if !self.agents[reader].is_running() {
            return;
        }
        let is_registered = self.held[&port];
        if let Ok(ports) = by_http(&self.agents[reader]).await {
            assert_eq!(ports.contains(&port), is_registered, "HTTP at a{reader} returns {ports:?} of {port}");
            self.checked += 1;
        }
        if reader >= FRESH_FROM {
            self.look_by_dns(reader, changed, port).await;
        }
    }

    async fn look_by_dns(&mut self, reader: usize, changed: usize, port: u16) {
        let is_registered = self.held[&port];
        if let Ok(ports) = by_dns(&self.agents[reader]).await {
            // DNS omits a node that was down for long until it is known to be back.
            let is_of_agent = |port: &u16| port / 100 == self::port(changed, 0) / 100;
            if is_registered && !ports.iter().any(is_of_agent) && !self.passed_since(reader, port).await {
                return;
            }
            assert_eq!(ports.contains(&port), is_registered, "DNS at a{reader} returns {ports:?} of {port}");
            self.checked += 1;
        }
    }

    /// Whether the reader sees the instance passing, with its node passing since before the registration.
    async fn passed_since(&self, reader: usize, port: u16) -> bool {
        let instances = get(&self.agents[reader].client(), &format!("/v1/health/service/{SERVICE}"), &[]).await;
        let Ok(Value::Array(instances)) = instances else { return false };
        let Some(instance) = instances.iter().find(|instance| instance["Service"]["Port"] == port) else { return true };
        let registered = instance["Service"]["ModifyIndex"].as_u64();
        let checks = instance["Checks"].as_array().into_iter().flatten();
        checks.into_iter().all(|it| it["Status"] == "passing" && it["ModifyIndex"].as_u64() <= registered)
    }

    /// Injects or repairs a fault. At most one server is affected at a time.
    async fn fault(&mut self) {
        self.wires.reconnect();
        let (agent, server) = (self.any(AGENTS), self.any(SERVERS));
        match self.rng.below(6) {
            0 if self.agents[agent].is_running() => self.agents[agent].kill(),
            0 | 1 => {
                if !self.agents[agent].is_running() {
                    self.agents[agent].start();
                    name_members(&self.wires, &self.cluster, &self.agents);
                }
            }
            // Cut all agents from this server, or this agent from all servers, until the next fault.
            3 => (0..AGENTS).for_each(|agent| self.cut(agent, server)),
            4 => (0..SERVERS).for_each(|server| self.cut(agent, server)),
            2 => {
                self.cluster.servers[server].kill();
                self.cluster.servers[server].start();
                name_members(&self.wires, &self.cluster, &self.agents);
            }
            _ => {
                self.cluster.servers[server].pause(true);
                tokio::time::sleep(Duration::from_millis(self.rng.below(3_000))).await;
                self.cluster.servers[server].pause(false);
            }
        }
    }

    /// Silently drops traffic between the two, in both directions.
    fn cut(&mut self, agent: usize, server: usize) {
        self.wires.cut(SERVERS + agent, server);
        self.wires.cut(server, SERVERS + agent);
        self.cuts += 1;
    }

    /// The ports in the agents' local state.
    async fn local_ports(&self) -> Result<Vec<u16>, String> {
        let mut ports = Vec::new();
        for agent in &self.agents {
            let services = get(&agent.client(), "/v1/agent/services", &[]).await?;
            let of_web = services.as_object().into_iter().flatten().map(|(_, service)| service);
            ports.extend(of_web.filter_map(|it| it["Port"].as_u64()).filter_map(|it| u16::try_from(it).ok()));
        }
        ports.sort_unstable();
        Ok(ports)
    }
}

/// Updates the relay's process IDs: servers, then agents, then the cluster's own client.
fn name_members(wires: &Wires, cluster: &TestCluster, agents: &[Agent]) {
    let mut members: Vec<Option<&Agent>> = cluster.servers.iter().map(Some).collect();
    members.extend((0..AGENTS).map(|number| agents.get(number)));
    members.push(Some(&cluster.client));
    let running = members.into_iter().map(|agent| agent.filter(|it| it.is_running()));
    wires.members(running.map(|agent| agent.map(Agent::process_id)).collect());
}

async fn by_http(agent: &Agent) -> Result<Vec<u16>, String> {
    let instances = get(&agent.client(), &format!("/v1/health/service/{SERVICE}"), &[]).await?;
    let ports =
        instances.as_array().into_iter().flatten().filter_map(|instance: &Value| instance["Service"]["Port"].as_u64());
    let mut ports: Vec<u16> = ports.filter_map(|it| u16::try_from(it).ok()).collect();
    ports.sort_unstable();
    Ok(ports)
}

/// Ports of the passing instances. No instance has a check, so that is all of them.
async fn by_dns(agent: &Agent) -> Result<Vec<u16>, String> {
    let dns_address: SocketAddr = format!("{}:8600", agent.address).parse().expect("an address");
    let name = format!("{SERVICE}.service.consul");
    let lookup = tokio::task::spawn_blocking(move || dns::srv_ports(dns_address, &name)).await;
    lookup.map_err(|error| error.to_string())?.map_err(|error| error.to_string())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn catalog_keeps_acknowledged_changes_and_converges_after_faults() {
    let length = std::env::var("LICTOR_TRUTH_SECONDS").ok().and_then(|text| text.parse().ok());
    let length = length.map_or(lictor_tests::sized(LENGTH_SMALL, LENGTH), Duration::from_secs);
    let seed = std::env::var("LICTOR_TRUTH").ok().and_then(|text| text.parse().ok()).unwrap_or(1);
    println!("seed {seed}");
    let mut fixture = AgentCluster::start(seed).await;
    let begin = Instant::now();
    // A short run on a slow machine continues until it has made enough checks.
    while begin.elapsed() < length || (fixture.checked <= 100 && begin.elapsed() < LENGTH) {
        match fixture.rng.below(20) {
            0 => fixture.fault().await,
            1..=12 => fixture.change(true).await,
            _ => fixture.change(false).await,
        }
    }
    assert!(fixture.checked > 100, "only {} reads", fixture.checked);
    let (strangers, all) = fixture.wires.strangers();
    assert!(
        strangers * 4 <= all,
        "the relay could not identify {strangers} of {all} connections, so cuts would miss them"
    );
    fixture.wires.reconnect();
    for agent in &mut fixture.agents {
        if !agent.is_running() {
            agent.start();
        }
    }
    name_members(&fixture.wires, &fixture.cluster, &fixture.agents);
    let healing = Instant::now();
    let there = eventually("the catalog is what the agents hold", Local::SYNC_INTERVAL, async || {
        let (local, catalog) = (fixture.local_ports().await?, by_http(&fixture.agents[0]).await?);
        if local == catalog { Ok(catalog) } else { Err(format!("agents hold {local:?}, the catalog {catalog:?}")) }
    })
    .await;
    let healed = healing.elapsed();
    assert!(healed <= Local::SYNC_INTERVAL, "healed after {healed:?}");
    // The last acknowledged change must hold. For unacknowledged ones, either state is valid.
    for (port, is_registered) in &fixture.held {
        assert_eq!(there.contains(port), *is_registered, "{port} in {there:?}");
    }
    let healed = healed.as_secs_f64();
    println!("{} reads; {} cuts; healed {healed:.1} s after the last fault", fixture.checked, fixture.cuts);
}
