//! Full client agents with ACLs enabled. An acknowledged registration is visible to all later reads despite crashes and
//! partitions, and within one anti-entropy interval after the faults the catalog matches the agents' local state. Each
//! seed runs one hour of virtual time (a quarter in the default run). `LICTOR_HOURS` sets the number of seeds
//! and `LICTOR_HOUR` runs one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use lictor_agent::client::{ClientDeps, compose, enter};
use lictor_agent::listeners;
use lictor_agent_core::AgentIdentity;
use lictor_agent_core::local::Local;
use lictor_agent_core::serf::Pools;
use lictor_client::{Client, ClientSettings};
use lictor_config::{Config, Flags, Host as Machine};
use lictor_runtime::clock::SimulatedClock;
use lictor_runtime::fs::{Crash, MemoryFs};
use lictor_runtime::{Bug, PeerIdentity, Resolver, Rng, SeededRng, Tasks};
use lictor_types::CheckStatus;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use crate::network::{Host, Network};
use crate::number;
use crate::read_your_writes::TestCluster;
use crate::run::{Plan, on_simulated_time, panics};
use crate::servers::{Loss, SERVERS, Shape, address};

/// Default number of seeds in a full run.
const HOURS: u64 = 2;
const HOUR: Duration = Duration::from_secs(3600);
/// Duration of faults before each repair and comparison.
const ROUND: Duration = Duration::from_secs(300);
/// Polling interval while the catalog converges.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A faster response implies that the change reached the servers: without a server, an agent responds after 500 ms.
const SYNCED_WITHIN: Duration = Duration::from_millis(400);
/// Agents.
const AGENTS: usize = 3;
/// Maximum instances per agent.
const INSTANCES: u16 = 6;
/// Minimum number of catalog reads in an hour for a seed to count.
const LOOKS_MIN: u64 = 200;
/// The ACL token that all agents use.
pub(crate) const TOKEN: &str = "root";

/// A production agent on a simulated machine.
pub(crate) struct Agent {
    name: String,
    clock: SimulatedClock,
    disk: MemoryFs,
    running: Option<Running>,
}

struct Running {
    client: Client,
    host: Host,
    tasks: Tasks,
}

impl Agent {
    pub(crate) fn new(number: usize) -> Self {
        let clock = SimulatedClock::starting_at(SystemTime::UNIX_EPOCH + Duration::from_secs(1_767_225_600));
        Self { name: format!("a{number}"), clock, disk: MemoryFs::new(), running: None }
    }

    /// Starts the agent from its disk, unless it is running.
    pub(crate) async fn start(&mut self, network: &Network, rng: &SeededRng) -> Result<(), String> {
        if self.running.is_some() {
            return Ok(());
        }
        let acl = format!("acl {{ enabled = true default_policy = \"allow\" tokens {{ default = \"{TOKEN}\" }} }}");
        let flags = Flags {
            server: Some(false),
            node: Some(self.name.clone()),
            bind: Some("127.0.0.1".into()),
            data_dir: Some("/data".into()),
            server_addresses: (0..SERVERS).map(address).collect(),
            fragments: vec!["ports { http = -1 dns = -1 serf_lan = -1 }".into(), acl],
            ..Flags::default()
        };
        let config = Config::load(&flags, &Machine::default()).map_err(|errors| errors.to_string())?;
        let identity = AgentIdentity::new(&config, format!("{:0>8}-0000-4000-8000-000000000000", &self.name));
        let deps = ClientDeps {
            clock: Arc::new(self.clock),
            rng: Arc::new(SeededRng::new(rng.next_u64())),
            resolver: Resolver::from_system(),
        };
        let (tasks, host) = (Tasks::new(), network.host(&self.name, PeerIdentity::Client { node: self.name.clone() }));
        let (disk, transport) = (Arc::new(self.disk.clone()), Arc::clone(&host.transport));
        let composed = compose(config, identity, disk, transport, Pools::none(), &deps, &tasks);
        let (agent, forwarder) = composed.map_err(|error| format!("{} does not start: {error}", self.name))?;
        // The machine's services start with it and pass their TTL checks.
        for id in agent.local.checks().into_keys() {
            agent.local.set_ttl(&id, CheckStatus::Passing, "").await.map_err(|rejection| rejection.text)?;
        }
        agent.local.expect_catalog();
        let opened = listeners::open(&agent, None, &tasks).await.map_err(|error| error.to_string())?;
        enter(&agent, &forwarder);
        let client = Client::within(opened.within, ClientSettings::default());
        self.running = Some(Running { client, host, tasks });
        Ok(())
    }

    /// Simulates a power loss.
    pub(crate) fn kill(&mut self) {
        let Some(Running { host, tasks, .. }) = self.running.take() else { return };
        host.kill(false);
        tasks.cancel();
        self.disk.crash(Crash::DropUnsynced);
        // Leftover tasks of the killed agent keep the old disk.
        self.disk = self.disk.copy();
    }

    pub(crate) fn client(&self) -> Option<Client> {
        self.running.as_ref().map(|running| running.client.clone())
    }
}

struct AgentCluster {
    rng: SeededRng,
    cluster: TestCluster,
    agents: Vec<Agent>,
    /// Whether each port's last acknowledged change was a registration. Ports with an unacknowledged change are absent.
    held: BTreeMap<u16, bool>,
    looks: u64,
    faults: u64,
    /// The longest convergence time.
    slowest: Duration,
}

impl AgentCluster {
    async fn begin(seed: u64) -> Result<Self, String> {
        let shape = Shape { management: Some(TOKEN), ..Plan::of(seed).shape };
        let (rng, cluster) = (SeededRng::new(seed), TestCluster::of(seed, shape).await);
        let agents = (0..AGENTS).map(Agent::new).collect();
        let mut fixture =
            Self { rng, cluster, agents, held: BTreeMap::new(), looks: 0, faults: 0, slowest: Duration::ZERO };
        fixture.repair().await?;
        Ok(fixture)
    }

    fn any(&self, below: usize) -> usize {
        self.rng.below(below as u64) as usize
    }

    /// Heals the network and starts all agents.
    async fn repair(&mut self) -> Result<(), String> {
        self.cluster.network.heal();
        for agent in &mut self.agents {
            agent.start(&self.cluster.network, &self.rng).await?;
        }
        Ok(())
    }

    /// Registers or deregisters an instance with a unique port. Without an acknowledgement, its state is unknown.
    async fn change(&mut self, registers: bool) {
        let (agent, instance) = (self.any(AGENTS), self.any(INSTANCES.into()) as u16);
        let port = 20_000 + agent as u16 * 100 + instance;
        let Some(client) = self.agents[agent].client() else { return };
        if !registers && self.held.get(&port) != Some(&true) {
            return;
        }
        let begin = Instant::now();
        let done = if registers {
            let check = json!({ "TTL": "2h", "Status": "passing" });
            let definition = json!({ "ID": format!("web-{port}"), "Name": "web", "Port": port, "Check": check });
            client.put_bytes("/v1/agent/service/register", &[], Bytes::from(definition.to_string())).await
        } else {
            client.put_bytes(&format!("/v1/agent/service/deregister/web-{port}"), &[], Bytes::new()).await
        };
        // After its timeout an agent responds without having synced, and the catalog catches up later.
        if done.is_ok() && begin.elapsed() < SYNCED_WITHIN {
            self.held.insert(port, registers);
        } else {
            self.held.remove(&port);
        }
    }

    /// Checks that a random agent returns all acknowledged changes.
    async fn look(&mut self) -> Result<(), String> {
        let reader = self.any(AGENTS);
        let Some(client) = self.agents[reader].client() else { return Ok(()) };
        let Ok(there) = catalog_ports(&client).await else { return Ok(()) };
        self.looks += 1;
        self.check_ports(&there).map_err(|wrong| format!("a{reader} returns {there:?}, and {wrong}"))
    }

    fn check_ports(&self, there: &[u16]) -> Result<(), String> {
        match self.held.iter().find(|(port, held)| there.contains(port) != **held) {
            Some((port, true)) => Err(format!("{port} was registered")),
            Some((port, false)) => Err(format!("{port} was deregistered")),
            None => Ok(()),
        }
    }

    /// Heals the network and injects a new fault. At most one server is affected at a time.
    async fn fault(&mut self) -> Result<(), String> {
        self.faults += 1;
        self.cluster.network.heal();
        let (agent, server) = (self.any(AGENTS), self.any(SERVERS));
        match self.rng.below(6) {
            0 => self.agents[agent].kill(),
            1 => self.agents[agent].start(&self.cluster.network, &self.rng).await?,
            2 => {
                self.cluster.servers.kill(server, Loss::All, self.rng.below(2) == 0);
                sleep(Duration::from_millis(self.rng.below(20_000))).await;
                self.cluster.servers.start(server).await?;
            }
            3 => (0..AGENTS).for_each(|agent| self.cut(&format!("a{agent}"), &address(server))),
            4 => (0..SERVERS).for_each(|server| self.cut(&format!("a{agent}"), &address(server))),
            _ => (0..SERVERS).filter(|it| *it != server).for_each(|other| self.cut(&address(other), &address(server))),
        }
        Ok(())
    }

    fn cut(&self, one: &str, other: &str) {
        self.cluster.network.cut(one, other);
        self.cluster.network.cut(other, one);
    }

    /// Repairs all faults, then checks that the catalog converges within one sync interval and is still correct at its
    /// end.
    async fn heal(&mut self) -> Result<(), String> {
        self.repair().await?;
        let (repaired, mut wrong) = (Instant::now(), "no response".to_owned());
        let healing = async {
            while let Err(still) = self.compare().await {
                wrong = still;
                sleep(POLL_INTERVAL).await;
            }
        };
        let healed = timeout_at(repaired + Local::SYNC_INTERVAL, healing).await;
        healed.map_err(|_| format!("an interval after all faults were repaired: {wrong}"))?;
        self.slowest = self.slowest.max(repaired.elapsed());
        sleep_until(repaired + Local::SYNC_INTERVAL).await;
        self.compare().await
    }

    /// Checks that the catalog, read through every agent, matches the agents' local state.
    async fn compare(&self) -> Result<(), String> {
        let mut held = Vec::new();
        for agent in &self.agents {
            let client = agent.client().ok_or("an agent has exited")?;
            let services = get(&client, "/v1/agent/services").await?;
            held.extend(services.as_object().into_iter().flatten().filter_map(|(_, service)| port(service)));
            let checks = get(&client, &format!("/v1/health/node/{}", agent.name)).await?;
            let failing = checks.as_array().into_iter().flatten().find(|check| check["Status"] != "passing");
            failing.map_or(Ok(()), |check| Err(format!("{} is back, and has {check}", agent.name)))?;
        }
        held.sort_unstable();
        for agent in &self.agents {
            let there = catalog_ports(&agent.client().ok_or("an agent has exited")?).await?;
            if there != held {
                return Err(format!("the agents hold {held:?}, {} returns {there:?}", agent.name));
            }
            self.check_ports(&there)?;
        }
        Ok(())
    }

    async fn pass(&mut self, duration: Duration) -> Result<(), String> {
        let end = Instant::now() + duration;
        while Instant::now() < end {
            let healing = Instant::now() + ROUND;
            while Instant::now() < healing {
                match self.rng.below(10) {
                    0 => self.fault().await?,
                    1..=6 => self.change(true).await,
                    _ => self.change(false).await,
                }
                self.look().await?;
                sleep(Duration::from_millis(self.rng.below(4_000))).await;
            }
            self.heal().await?;
        }
        Ok(())
    }
}

async fn get(client: &Client, path: &str) -> Result<Value, String> {
    client.get_json(path, &[]).await.map(|(body, _)| body).map_err(|error| format!("{path}: {error}"))
}

fn port(service: &Value) -> Option<u16> {
    service["Port"].as_u64().and_then(|port| u16::try_from(port).ok())
}

/// The ports of all instances, read through an agent.
async fn catalog_ports(client: &Client) -> Result<Vec<u16>, String> {
    let instances = get(client, "/v1/health/service/web").await?;
    let mut ports: Vec<u16> =
        instances.as_array().into_iter().flatten().filter_map(|instance| port(&instance["Service"])).collect();
    ports.sort_unstable();
    Ok(ports)
}

/// Runs one seed. Returns the numbers of reads and faults and the longest convergence time.
fn run_seed(seed: u64, duration: Duration) -> Result<(u64, u64, Duration), String> {
    let _of_others = panics();
    let passed = on_simulated_time(seed, async {
        let mut fixture = AgentCluster::begin(seed).await?;
        let passed = fixture.pass(duration).await;
        fixture.agents.iter_mut().for_each(Agent::kill);
        fixture.cluster.tasks.cancel();
        passed.map(|()| (fixture.looks, fixture.faults, fixture.slowest))
    });
    match panics().pop() {
        Some(panic) => Err(format!("something panicked: {panic}")),
        None => passed,
    }
}

#[test]
fn catalog_keeps_acknowledged_changes_and_converges_for_an_hour() {
    let one = number("LICTOR_HOUR");
    let share = if one.is_some() { 1 } else { lictor_tests::sized(4, 1) };
    let duration = HOUR / share;
    let seeds = one.map_or(1..=number("LICTOR_HOURS").unwrap_or(lictor_tests::sized(1, HOURS)), |seed| seed..=seed);
    let passed: Vec<_> = std::thread::scope(|scope| {
        let running: Vec<_> = seeds.map(|seed| (seed, scope.spawn(move || run_seed(seed, duration)))).collect();
        running.into_iter().map(|(seed, hour)| (seed, hour.join().expect("a panic is caught"))).collect()
    });
    let (mut looks, mut faults, mut slowest) = (0, 0, Duration::ZERO);
    for (seed, passed) in &passed {
        let (its_looks, its_faults, its_slowest) =
            passed.as_ref().unwrap_or_else(|wrong| panic!("LICTOR_HOUR={seed}: {wrong}"));
        assert!(*its_looks >= LOOKS_MIN / u64::from(share), "LICTOR_HOUR={seed}: only {its_looks} reads");
        (looks, faults, slowest) = (looks + its_looks, faults + its_faults, slowest.max(*its_slowest));
    }
    println!(
        "summary: {} runs of {duration:?} with {AGENTS} agents: {looks} catalog reads, {faults} faults, healed within {:.1} s",
        passed.len(),
        slowest.as_secs_f64()
    );
}

/// Shows that the test above detects an injected bug.
#[test]
fn follower_serving_default_reads_is_detected() {
    let _injected = Bug::FollowerServesDefault.inject();
    let noticed = run_seed(1, HOUR).unwrap_err();
    assert!(noticed.contains("was registered") || noticed.contains("was deregistered"), "{noticed}");
}
