//! The order of the phases, and the running fleet that they act on.

mod calls;
mod changes;
mod comparison;
mod lifecycle;
mod nodes;
mod restarts;
mod steady;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::ValueEnum;
use lictor_identity::SpiffeId;
use serde_json::{Value, json};
use tokio::runtime::{Builder, Runtime};

use super::Flags;
use super::arrivals::Expected;
use super::mesh::{LARGE, Mesh, Pod, service_name};
use super::network::{self, ByteCounts};
use super::objects::Objects;
use super::publisher::Publisher;
use super::real::RealPod;
use super::report::{Report, Row};
use super::servers::{self, Servers};
use super::simulated::{SimulatedPod, Simulation};
use super::usage::{CpuTimes, Summary};
use crate::agents::{Process, eventually};
use comparison::Costs;

/// A caller that only the wildcard intention matches.
const STRANGER: &str = "spiffe://00000000-0000-4000-8000-000000000000.consul/ns/default/dc/dc1/svc/stranger";
/// The shortest time for a change's last bytes: the operator's debounce and the servers' longest batching, with slack.
const SETTLE_MIN: Duration = Duration::from_millis(1300);
const SETTLE_MAX: Duration = Duration::from_secs(15);
const SETTLE_STEP: Duration = Duration::from_millis(200);
/// The CPU use above idle below which the servers count as done with a change.
const SETTLED_CORES: f64 = 0.3;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Phase {
    Start,
    Idle,
    Churn,
    Instance,
    Roll,
    Config,
    /// Compares the sidecar processes with simulated ones over the four phases before it.
    Comparison,
    Traffic,
    Leader,
    RollingRestart,
    FullRestart,
    Stop,
}

pub(super) struct Fleet {
    mesh: Mesh,
    simulation: Arc<Simulation>,
    runtime: Runtime,
    servers: Servers,
    publisher: Process,
    real: Vec<RealPod>,
    sidecar_binary: PathBuf,
    directory: PathBuf,
    duration: Duration,
    limit: Duration,
    freezes_at_stop: bool,
    /// The servers' memory before there was any pod.
    empty_memory: f64,
    /// Measured by the phase `idle`.
    idle: Option<Rates>,
    /// One per phase that `comparison` covers.
    change_costs: Vec<Costs>,
    /// The action of the wildcard intention.
    is_allowed: bool,
    next_pod: u32,
}

/// What the fleet uses per second.
#[derive(Clone, Copy, Default)]
struct Rates {
    cores: f64,
    /// Of an average sidecar.
    bytes: f64,
    /// Leaves out the few sidecars that move to another server, each with a handshake.
    median_bytes: f64,
    reads: f64,
}

impl Phase {
    /// The phases to run, in their order, with those that they are compared with.
    pub(super) fn select(named: &[Self], reports_traffic: bool) -> Vec<Self> {
        let is_named = |phase| match phase {
            Self::Traffic => reports_traffic || named.contains(&phase),
            _ => named.is_empty() || named.contains(&phase),
        };
        let is_selected = |phase: &Self| match phase {
            Self::Start => true,
            Self::Idle => {
                [Self::Idle, Self::Churn, Self::Config, Self::Comparison, Self::Traffic].into_iter().any(is_named)
            }
            _ if phase.is_compared() => is_named(*phase) || is_named(Self::Comparison),
            _ => is_named(*phase),
        };
        Self::value_variants().iter().copied().filter(is_selected).collect()
    }

    fn is_compared(self) -> bool {
        matches!(self, Self::Churn | Self::Instance | Self::Roll | Self::Config)
    }
}

impl Fleet {
    /// Starts the servers and the publisher, and writes the intentions and the address table.
    pub(super) fn prepare(
        flags: &Flags,
        mesh: Mesh,
        [lictor, sidecar]: [&Path; 2],
        directory: &Path,
    ) -> anyhow::Result<Self> {
        let servers = Servers::start(lictor, directory, mesh)?;
        let empty_memory = servers.memory()?.iter().sum();
        let callers = mesh.callers();
        crate::kubernetes::create(callers.len(), |service| {
            let sources = callers[service].iter().map(|it| json!({ "Name": service_name(*it), "Action": "allow" }));
            write_intentions(&service_name(service as u32), &sources.collect())
        })?;
        write_wildcard(true)?;
        let (publisher, process) = Publisher::start(directory, flags.complete_rows)?;
        let objects = Objects::create(publisher, mesh);
        let last = mesh.initial_pods().last().map(|pod| lictor_types::address_table::row_key(pod.address().into()));
        for key in last.into_iter().chain([lictor_types::address_table::HEADER_KEY.into()]) {
            eventually("the address table is published", || servers::get(&format!("/v1/kv/{key}")))?;
        }

        let simulation = Simulation::new(mesh, objects, servers.ca_pem.clone(), flags);
        // The first pod starts alone, so no server moves it. It stays free, to show whether a start dials other servers.
        let pinned = mesh.initial_pods().skip(1).filter(|pod| simulation.is_repeatable(*pod));
        network::pin_to_servers(pinned, directory)?;

        Ok(Self {
            mesh,
            simulation,
            runtime: Builder::new_multi_thread().enable_all().build()?,
            servers,
            publisher: process,
            real: Vec::new(),
            sidecar_binary: sidecar.to_owned(),
            directory: directory.to_owned(),
            duration: Duration::from_secs(flags.seconds),
            limit: Duration::from_secs(flags.limit),
            freezes_at_stop: flags.freeze_at_stop,
            empty_memory,
            idle: None,
            change_costs: Vec::new(),
            is_allowed: true,
            next_pod: mesh.pods,
        })
    }

    /// Runs and reports each phase. Returns the names of those that failed.
    pub(super) fn run(&mut self, phases: &[Phase], report: &mut Report) -> anyhow::Result<Vec<String>> {
        let mut failed = Vec::new();
        for phase in phases {
            let name = phase.to_possible_value().map(|it| it.get_name().to_owned()).unwrap_or_default();
            let mut rows = Vec::new();
            let usage = match phase.is_compared() && phases.contains(&Phase::Comparison) {
                true => self.measure_for_comparison(*phase, &mut rows),
                false => self.measure(*phase, &mut rows),
            };
            report.phase(&name, &rows, &usage)?;
            failed.extend(usage.is_err().then_some(name));
        }
        Ok(failed)
    }

    /// Kills the processes, and leaves the simulated sidecars to the exit of this one.
    pub(super) fn abandon(self) {
        std::mem::forget((self.runtime, self.simulation));
    }

    fn measure(&mut self, phase: Phase, rows: &mut Vec<Row>) -> anyhow::Result<Summary> {
        self.still_runs()?;
        let before = self.cpu()?;
        match phase {
            Phase::Start => self.start(rows),
            Phase::Idle => self.idle(rows),
            Phase::Churn => self.churn(rows),
            Phase::Instance => self.instance(rows),
            Phase::Roll => self.roll(rows),
            Phase::Config => self.config(rows),
            Phase::Comparison => self.comparison(rows),
            Phase::Traffic => self.traffic(rows),
            Phase::Leader => self.restart(Self::transfer_leadership, rows),
            Phase::RollingRestart => self.restart(Self::restart_each, rows),
            Phase::FullRestart => self.restart(Self::restart_all, rows),
            Phase::Stop => self.stop(rows),
        }?;
        self.still_runs()?;
        Summary::since(&before, &self.servers, &self.publisher)
    }

    fn measure_for_comparison(&mut self, phase: Phase, rows: &mut Vec<Row>) -> anyhow::Result<Summary> {
        let (_, before) = self.costs()?;
        let usage = self.measure(phase, rows)?;
        let (after, _) = self.costs()?;
        self.change_costs.push(after.since(&before));
        Ok(usage)
    }

    fn still_runs(&mut self) -> anyhow::Result<()> {
        self.servers.still_run()?;
        self.real.iter_mut().try_for_each(|pod| pod.sidecar.still_runs())?;
        self.publisher.still_runs()
    }

    fn cpu(&self) -> anyhow::Result<CpuTimes> {
        CpuTimes::read(&self.servers, &self.publisher)
    }

    fn all_pods(&self) -> Vec<Arc<SimulatedPod>> {
        self.simulation.pods(|_| true)
    }

    fn callers_of_large(&self) -> Vec<Arc<SimulatedPod>> {
        self.simulation.pods(|pod| self.mesh.calls(pod, LARGE))
    }

    /// The identity of a further pod of `service`.
    fn new_pod(&mut self, service: u32) -> Pod {
        self.next_pod += 1;
        Pod { number: self.next_pod - 1, service, is_real: false }
    }

    /// Adds one event per pod to `expected`.
    fn expect<F: Future<Output = anyhow::Result<()>> + Send + 'static>(
        &self,
        pods: &[Arc<SimulatedPod>],
        event: impl Fn(Arc<Simulation>, Arc<SimulatedPod>) -> F,
    ) -> Expected {
        let mut expected = Expected::new(self.runtime.handle());
        pods.iter().for_each(|pod| expected.add(event(Arc::clone(&self.simulation), Arc::clone(pod))));
        expected
    }

    /// Sets the wildcard intention, and returns its arrivals at `pods` with the time of the write.
    fn set_wildcard(&mut self, is_allowed: bool, pods: &[Arc<SimulatedPod>]) -> anyhow::Result<(Expected, Instant)> {
        let stranger: SpiffeId = STRANGER.parse()?;
        let expected = self.expect(pods, |_, pod| {
            let stranger = stranger.clone();
            async move {
                pod.sidecar.until_decision(&stranger, is_allowed).await;
                Ok(())
            }
        });
        let written = Instant::now();
        write_wildcard(is_allowed)?;
        self.is_allowed = is_allowed;
        Ok((expected, written))
    }

    /// Sets the health of the oldest instance of the large service, and returns its arrivals with the time of the change.
    fn set_instance_health(&self, is_healthy: bool) -> anyhow::Result<(Expected, Instant)> {
        let instances = self.simulation.pods(|pod| pod.service == LARGE);
        let instance = instances.first().ok_or_else(|| anyhow::anyhow!("the large service has no pod"))?;
        let endpoint = instance.id.endpoint().to_string();
        let expected = self.expect(&self.callers_of_large(), |_, pod| {
            let endpoint = endpoint.clone();
            async move { pod.until_endpoints(LARGE, |all| all.contains(&endpoint.as_str()) == is_healthy).await }
        });
        let changed = Instant::now();
        self.simulation.set_healthy(instance, is_healthy);
        Ok((expected, changed))
    }

    /// Waits until the servers have done the work that a change at `since` has caused.
    fn settle(&self, since: Instant) -> anyhow::Result<()> {
        std::thread::sleep((SETTLE_MIN - SETTLE_STEP).saturating_sub(since.elapsed()));
        let (deadline, settled) = (Instant::now() + SETTLE_MAX, self.idle.unwrap_or_default().cores + SETTLED_CORES);
        loop {
            let before = self.cpu()?;
            std::thread::sleep(SETTLE_STEP);
            if self.cpu()?.server_cores_since(&before) < settled || Instant::now() >= deadline {
                return Ok(());
            }
        }
    }
}

fn write_intentions(destination: &str, sources: &Value) -> anyhow::Result<()> {
    let entry = json!({ "Kind": "service-intentions", "Name": destination, "Sources": sources });
    servers::request("PUT", "/v1/config", &entry).map(drop)
}

fn write_wildcard(is_allowed: bool) -> anyhow::Result<()> {
    write_intentions("*", &json!([{ "Name": "*", "Action": if is_allowed { "allow" } else { "deny" } }]))
}

/// The bytes of each pod between two counts.
fn bytes_between(before: &ByteCounts, after: &ByteCounts, pods: &[Arc<SimulatedPod>]) -> Vec<f64> {
    pods.iter().map(|pod| after.of(pod.id).saturating_sub(before.of(pod.id)) as f64).collect()
}

fn mean(values: &[f64]) -> f64 {
    values.iter().sum::<f64>() / values.len().max(1) as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selection_keeps_the_order_and_adds_what_a_phase_needs() {
        assert_eq!(Phase::select(&[Phase::Stop, Phase::Roll], false), [Phase::Start, Phase::Roll, Phase::Stop]);
        assert_eq!(Phase::select(&[Phase::Start], true), [Phase::Start, Phase::Idle, Phase::Traffic]);
        assert!(Phase::select(&[Phase::Comparison], false).contains(&Phase::Roll));
        assert!(!Phase::select(&[], false).contains(&Phase::Traffic));
    }
}
