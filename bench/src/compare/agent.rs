//! Client agents of Lictor and Consul, each with three servers: idle cost, and the rate of registrations and check
//! updates.
//!
//! The responses differ in meaning: Lictor responds to a registration after syncing it to the servers, Consul before.

use std::time::{Duration, Instant};

use crate::agents::{self, Process, eventually};
use crate::compare::Comparison;
use crate::compare::results::Sample;
use crate::compare::rows::Setting;
use crate::compare::systems::{Group, System};
use crate::connection::{Protocol, once};
use crate::kind::{AGENT_CHECKS, Kind};
use crate::load::{self, Load};

/// The systems that have client agents.
pub(super) const SYSTEMS: [System; 2] = [System::Ours, System::Consul];
const CONNECTIONS: usize = 32;
const WARM_UP: Duration = Duration::from_millis(500);
/// Time for startup work to finish.
const SETTLE: Duration = Duration::from_secs(8);
/// Duration of the idle measurement.
const REST: Duration = Duration::from_secs(20);

/// A client agent and its servers.
pub(super) struct Deployment {
    pub(super) agent: Process,
    pub(super) group: Group,
}

/// Measures the selected rows of this setting.
pub(crate) fn run(comparison: &mut Comparison<'_>) -> anyhow::Result<()> {
    let plan = comparison.plan;
    if plan.rows(Setting::Agent).is_empty() {
        return Ok(());
    }
    let mut all = Vec::new();
    for system in SYSTEMS.into_iter().filter(|system| plan.systems.contains(system)) {
        comparison.say(&format!("starting three servers and a client agent of {}", system.name()));
        let group = comparison.start(system)?;
        let deployment = start(comparison, group)?;
        load::fill(Protocol::Http, &deployment.agent.http(), Kind::AgentInstance, AGENT_CHECKS, 4)?;
        all.push(deployment);
    }
    std::thread::sleep(SETTLE);
    let before: Vec<Duration> = all.iter().map(|it| it.agent.cpu_time()).collect::<anyhow::Result<_>>()?;
    let begun = Instant::now();
    std::thread::sleep(REST);
    for (deployment, before) in all.iter().zip(before) {
        let taken = deployment.agent.cpu_time()?.saturating_sub(before);
        let share = taken.as_secs_f64() * 100.0 / begun.elapsed().as_secs_f64();
        let memory = Sample::megabytes(deployment.agent.memory()?);
        for (row, sample) in [("agent-memory", memory), ("agent-rest", Sample::of(share))] {
            if plan.has(row) {
                comparison.add(row, deployment.group.system, sample);
            }
        }
    }
    for _ in 0..plan.rounds {
        for (row, kind) in [("agent-register", Kind::AgentRegister), ("agent-ttl", Kind::AgentPass)] {
            for deployment in all.iter().filter(|_| plan.has(row)) {
                match measure(deployment, kind, plan.measured) {
                    Ok(sample) => comparison.add(row, deployment.group.system, sample),
                    Err(error) => comparison.results.fail(row, deployment.group.system, &error),
                }
            }
        }
    }
    Ok(())
}

/// Starts a client agent for the latest `group`.
pub(super) fn start(comparison: &Comparison<'_>, group: Group) -> anyhow::Result<Deployment> {
    // The group's servers use the next three addresses.
    let address = agents::address(comparison.groups * 4);
    let directory = comparison.base.join(format!("agent-{}", comparison.groups));
    std::fs::create_dir_all(&directory)?;
    let mut arguments = agents::agent("client", &address, &directory);
    let limit = "-hcl=limits { http_max_conns_per_client = 1000 }";
    arguments.extend(["-log-level=warn".to_owned(), limit.to_owned()]);
    arguments.extend(group.servers.iter().map(|it| format!("-retry-join={}", it.address)));
    let agent = group.beside("client", &address, &arguments)?;
    eventually("the client agent knows a leader", || {
        once(&agent.http(), "GET", "/v1/kv/?keys&consistent", Vec::new())
    })?;
    Ok(Deployment { agent, group })
}

fn measure(deployment: &Deployment, kind: Kind, measured: Duration) -> anyhow::Result<Sample> {
    let address = deployment.agent.http();
    let load = Load { protocol: Protocol::Http, address, kind, connections: CONNECTIONS, warm_up: WARM_UP, measured };
    let look = || Ok::<_, anyhow::Error>(deployment.agent.cpu_time()? + deployment.group.cpu_time()?);
    let (outcome, before) = load.run(look)?;
    let taken = look()?.saturating_sub(before?);
    Ok(Sample {
        cost: Some(taken.as_secs_f64() * 1e6 / outcome.done.max(1) as f64),
        ..Sample::with_latencies(outcome.rate(), outcome)
    })
}
