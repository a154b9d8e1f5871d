//! Host processes that run hundreds of agents each, because the file descriptor limit rules out thousands in one.

use std::io::{BufRead, BufReader, Write};
use std::path::PathBuf;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use lictor_config::{Config, Flags, Host};
use lictor_runtime::{Resolver, SystemClock, SystemRng};
use lictor_server::boot::{self, RunningAgent, ServerDeps};
use lictor_tests::TestCluster;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use crate::simulation;

/// Agents that one process starts at a time.
const AT_ONCE: usize = 32;
/// The line that a host prints once all its agents run.
const READY: &str = "ready";

/// The agents that a host process runs.
#[derive(Clone, Serialize, Deserialize)]
struct Held {
    directory: PathBuf,
    servers: Vec<String>,
    with_gossip: bool,
    /// Numbers and addresses.
    agents: Vec<(usize, String)>,
}

/// The node id of the agent with this number.
pub(crate) fn node_id(number: usize) -> String {
    format!("{number:08}-0000-4000-8000-000000000000")
}

/// A process that holds agents. They stop when it is dropped.
pub(crate) struct AgentHost {
    child: Child,
    input: Option<ChildStdin>,
}

impl AgentHost {
    /// Starts a process with `agents`, each a number and an address. Returns at once.
    pub(crate) fn start(cluster: &TestCluster, agents: Vec<(usize, String)>, with_gossip: bool) -> Self {
        let held = Held {
            directory: cluster.directory.path().to_owned(),
            servers: cluster.servers.iter().map(|it| format!("{}:8300", it.address)).collect(),
            with_gossip,
            agents,
        };
        // In production, agents have their own machines. Here they yield CPU to the servers, unless they gossip and
        // must ack probes in time.
        let mut child = Command::new("nice")
            .args(["-n", if with_gossip { "0" } else { "10" }])
            .arg(std::env::current_exe().expect("the test binary"))
            .args(["--exact", "host::holds_agents", "--ignored", "--nocapture"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("the test binary starts");
        let mut input = child.stdin.take().expect("a pipe");
        writeln!(input, "{}", serde_json::to_string(&held).expect("JSON")).expect("it reads");
        Self { child, input: Some(input) }
    }

    /// Waits until every agent of the process runs.
    pub(crate) fn wait_ready(&mut self) {
        let output = self.child.stdout.as_mut().expect("a pipe");
        let is_ready = BufReader::new(output).lines().map_while(Result::ok).any(|line| line == READY);
        assert!(is_ready, "a process exited before all of its agents ran");
    }

    /// Private memory (`RssAnon`) in bytes.
    pub(crate) fn resident(&self) -> u64 {
        let status = self.read_proc("status");
        let line = status.lines().find(|line| line.starts_with("RssAnon:")).expect("a line");
        line.split_whitespace().nth(1).and_then(|number| number.parse::<u64>().ok()).expect("a number") * 1024
    }

    /// CPU time so far.
    pub(crate) fn processor_time(&self) -> Duration {
        let stat = self.read_proc("stat");
        let fields: Vec<&str> = stat.rsplit(')').next().expect("fields").split_whitespace().collect();
        // The 14th and 15th of the whole line, in hundredths of a second.
        let ticks: u64 = fields[11..13].iter().map(|text| text.parse::<u64>().expect("a number")).sum();
        Duration::from_millis(ticks * 10)
    }

    /// Bytes written to storage.
    pub(crate) fn written(&self) -> u64 {
        let counts = self.read_proc("io");
        let line = counts.lines().find_map(|line| line.strip_prefix("write_bytes: ")).expect("a line");
        line.parse().expect("a number")
    }

    fn read_proc(&self, file: &str) -> String {
        std::fs::read_to_string(format!("/proc/{}/{file}", self.child.id())).expect("/proc is readable")
    }
}

impl Drop for AgentHost {
    fn drop(&mut self) {
        drop(self.input.take());
        let ended = self.child.wait().expect("the process exits");
        assert!(ended.success() || std::thread::panicking(), "a process with agents: {ended}");
    }
}

async fn start(held: Arc<Held>, offset: usize) -> RunningAgent {
    let (number, own) = held.agents[offset].clone();
    let node = simulation::name(number);
    let flags = Flags {
        data_dir: Some(held.directory.join(&node).display().to_string()),
        node: Some(node),
        node_id: Some(node_id(number)),
        bind: Some(own.clone()),
        client: Some(own),
        server_addresses: held.servers.clone(),
        dns_port: Some(-1),
        serf_lan_port: (!held.with_gossip).then_some(-1),
        ..Flags::default()
    };
    let config = Config::load(&flags, &Host::default()).expect("a configuration");
    let deps = ServerDeps {
        clock: Arc::new(SystemClock),
        rng: Arc::new(SystemRng),
        resolver: Resolver::from_system(),
        state_base: Some(held.directory.join("state")),
    };
    boot::run_agent(config, deps).await.expect("the agent starts")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "the test of a thousand agents starts it, in processes that hold its agents"]
async fn holds_agents() {
    let read = || std::io::stdin().lines().next().transpose().expect("text");
    let line = read().expect("a line that lists the agents");
    let held: Arc<Held> = Arc::new(serde_json::from_str(&line).expect("what to hold"));
    // Without gossip, several hosts start thousands of agents concurrently.
    let at_once = if held.with_gossip { AT_ONCE } else { AT_ONCE / 4 };
    let (mut starting, mut running) = (JoinSet::new(), Vec::new());
    for offset in 0..held.agents.len() {
        if starting.len() >= at_once {
            running.extend(starting.join_next().await);
        }
        starting.spawn(start(Arc::clone(&held), offset));
    }
    running.extend(starting.join_all().await.into_iter().map(Ok));
    println!("\n{READY}");
    // Run until the test closes stdin.
    tokio::task::spawn_blocking(read).await.expect("the end of the input");
    let mut stopping = JoinSet::new();
    for agent in running {
        stopping.spawn(agent.expect("it started").stop(Duration::from_secs(5)));
    }
    stopping.join_all().await;
}
