//! How a cluster forms: the same seeded flags, join addresses, starts and restarts for Lictor and for Debian's Consul.
//!
//! Where Consul ends with one leader and all servers, Lictor must. Servers of Lictor that know of each other must never
//! form two clusters, whatever Consul does. Consul's result matters only where Lictor has not formed one cluster, so it
//! runs only then. `LICTOR_FIRST_SEED` is the first seed, and `LICTOR_SEEDS` their number.

mod plan;

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use lictor_tests::process::{lictor, next_address};
use lictor_tests::released::V0_6_0;
use lictor_tests::size::setting;
use lictor_tests::{Agent, consul, http, sized};
use serde_json::Value;
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

use plan::{Flag, Plan, Step};

/// How long after the last start a cluster may take to form.
const FORM_LIMIT: Duration = Duration::from_secs(40);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Seeds that run at once. Most of a seed's time is waiting.
const CONCURRENT_SEEDS: usize = 4;
const CONTROL_SEEDS: u64 = 24;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_forms_where_consuls_does() {
    let first = setting("LICTOR_FIRST_SEED").unwrap_or(0);
    let seeds = setting("LICTOR_SEEDS").unwrap_or(sized(4, 200));

    let outcomes = run(&lictor(), first..first + seeds).await;

    let faults = Vec::from_iter(outcomes.iter().filter_map(Outcome::fault));
    assert!(faults.is_empty(), "{}", faults.join("\n\n"));
    let formed = outcomes.iter().filter(|outcome| matches!(outcome, Outcome::Formed)).count();
    assert!(formed > 0, "no seed has formed a cluster");
    println!("\nsummary: one cluster formed for {formed} of {seeds} seeds, and for none of the others with Consul");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "left to --full: needs the binary of release 0.6.0"]
async fn seeds_find_the_faults_of_0_6_0() {
    let outcomes = run(&V0_6_0.binary(), 0..CONTROL_SEEDS).await;

    let faults = Vec::from_iter(outcomes.iter().filter_map(Outcome::fault));
    let waits_for_servers_without_the_flag =
        |fault: &&str| fault.contains("flag: None") && fault.contains("waiting for the other servers");
    assert!(faults.iter().any(waits_for_servers_without_the_flag), "{faults:#?}");
    assert!(faults.iter().any(|fault| fault.contains("found more servers than bootstrap_expect")), "{faults:#?}");
}

enum Outcome {
    Formed,
    /// Consul has not formed one cluster either.
    Neither,
    Fault(String),
}

impl Outcome {
    fn fault(&self) -> Option<&str> {
        if let Self::Fault(fault) = self { Some(fault) } else { None }
    }
}

async fn run(binary: &Path, seeds: std::ops::Range<u64>) -> Vec<Outcome> {
    let consul = consul::debian(&crate::cache()).expect("Debian's Consul");

    stream::iter(seeds).map(|seed| compare(binary, &consul, seed)).buffer_unordered(CONCURRENT_SEEDS).collect().await
}

async fn compare(binary: &Path, consul: &Path, seed: u64) -> Outcome {
    let plan = Plan::draw(seed);
    let ours = Servers::start(binary, &plan).await;
    let Err(state) = ours.until_formed().await else { return Outcome::Formed };

    let logs = Vec::from_iter(ours.agents.iter().map(Agent::log));
    drop(ours);
    let clusters = logs.iter().filter(|log| log.contains("bootstrapping a new cluster")).count();
    let fault = if clusters > 1 && plan.know_of_each_other() {
        "servers that know of each other have formed several clusters"
    } else if Servers::start(consul, &plan).await.until_formed().await.is_ok() {
        "only Consul has formed one cluster"
    } else {
        println!("seed {seed}: neither forms one cluster; Lictor has {clusters}");
        return Outcome::Neither;
    };

    let last_lines = logs.iter().map(|log| log.lines().rfind(|line| line.contains("bootstrap")).unwrap_or_default());
    let report = format!("seed {seed}: {fault}: {state}\n{plan:?}\n{}", Vec::from_iter(last_lines).join("\n"));
    println!("{report}");
    Outcome::Fault(report)
}

struct Servers {
    agents: Vec<Agent>,
    _directory: TempDir,
}

impl Servers {
    async fn start(binary: &Path, plan: &Plan) -> Self {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let addresses = Vec::from_iter(plan.servers.iter().map(|_| next_address()));

        let mut agents = Vec::new();
        for (number, server) in plan.servers.iter().enumerate() {
            let name = format!("s{number}");
            let mut arguments = vec![
                "-server".to_owned(),
                format!("-data-dir={}", directory.path().join(&name).display()),
                "-retry-interval=1s".into(),
                "-hcl=performance { raft_multiplier = 2 } disable_update_check = true".into(),
            ];
            match server.flag {
                Flag::None => {}
                Flag::Bootstrap => arguments.push("-bootstrap".into()),
                Flag::Expect(count) => arguments.push(format!("-bootstrap-expect={count}")),
            }
            arguments.extend(server.joins.iter().map(|other| format!("-retry-join={}", addresses[*other])));

            let mut agent = Agent::new(directory.path(), &name, addresses[number].clone(), &arguments);
            agent.use_binary(binary);
            agent.variable("LICTOR_INSECURE", "true");
            agents.push(agent);
        }

        for step in &plan.steps {
            match *step {
                Step::Start(server) => agents[server].start(),
                Step::Restart(server) => {
                    agents[server].kill();
                    agents[server].start();
                }
                Step::Wait(time) => sleep(time).await,
            }
        }
        Self { agents, _directory: directory }
    }

    /// Fails with the last state if no cluster of all servers forms in time.
    async fn until_formed(&self) -> Result<(), String> {
        let deadline = Instant::now() + FORM_LIMIT;

        loop {
            let result = self.check_formed().await;
            if result.is_ok() || Instant::now() >= deadline {
                return result;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn check_formed(&self) -> Result<(), String> {
        let mut leaders = BTreeSet::new();
        for agent in &self.agents {
            leaders.insert(agent.leader().await.map_err(|error| format!("{}: {error}", agent.name))?);
        }
        if leaders.len() > 1 {
            return Err(format!("the leaders are {leaders:?}"));
        }

        for agent in &self.agents {
            let members = get(agent, "/v1/agent/members").await?;
            let alive = members.as_array().into_iter().flatten().filter(|member| member["Status"] == 1).count();
            let raft = get(agent, "/v1/operator/raft/configuration").await?;
            let peers = raft["Servers"].as_array().map_or(0, Vec::len);

            if [alive, peers] != [self.agents.len(); 2] {
                return Err(format!("{} has {alive} live members and {peers} Raft peers", agent.name));
            }
        }
        Ok(())
    }
}

async fn get(agent: &Agent, path: &str) -> Result<Value, String> {
    let response = http::send(&format!("{}:8500", agent.address), "", &format!("GET {path}"), "").await;
    let body = response.map_err(|error| format!("{}: {error}", agent.name))?.body;

    serde_json::from_str(&body).map_err(|_| format!("{}: {body}", agent.name))
}
