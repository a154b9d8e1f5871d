//! The phases that last `--seconds`: `idle`, `churn` and `traffic`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use lictor_rpc::forward::KEEPALIVE_INTERVAL;
use lictor_types::traffic::{Direction, Edge, REPORT_INTERVAL};

use super::{Fleet, Rates, bytes_between, mean};
use crate::fleet::arrivals::Expected;
use crate::fleet::mesh::{Mesh, UPSTREAMS, service_name};
use crate::fleet::network::{self, ByteCounts};
use crate::fleet::report::Row;
use crate::fleet::simulated::SimulatedPod;
use crate::fleet::{servers, targets};
use crate::report::median;

/// The reference churn replaces one in this many pods per second.
const CHURN_DIVISOR: f64 = 500.0;
/// The latencies of an edge's requests in each summary.
const LATENCY_MICROS: [u64; 6] = [400, 800, 1500, 3000, 9000, 40_000];

impl Fleet {
    pub(super) fn idle(&mut self, rows: &mut Vec<Row>) -> anyhow::Result<()> {
        // The response to each sidecar's next heartbeat still has news of the start.
        std::thread::sleep(KEEPALIVE_INTERVAL);
        let (pods, count) = (self.all_pods(), f64::from(self.mesh.pods));
        let rpcs = || pods.iter().map(|pod| pod.sidecar.rpcs()).sum::<u64>() as f64 / pods.len() as f64;
        let (rpcs_before, began) = (rpcs(), Instant::now());
        let idle = self.rates(&pods, || std::thread::sleep(self.duration))?;
        let rpcs_per_minute = (rpcs() - rpcs_before) * 60.0 / began.elapsed().as_secs_f64();
        self.idle = Some(idle);
        rows.extend([
            targets::IDLE_CORES.is(idle.cores),
            targets::IDLE_CPU.is(idle.cores * 1e6 / count),
            targets::IDLE_MEMORY.is((self.servers.memory()?.iter().sum::<f64>() - self.empty_memory) / count / 1e3),
            targets::IDLE_BYTES.is(idle.bytes),
            targets::IDLE_MEDIAN_BYTES.is(idle.median_bytes),
            targets::IDLE_RPCS.is(rpcs_per_minute),
            targets::CONNECTIONS.is(f64::from(network::connections()?.iter().sum::<u32>()) / count),
        ]);
        // Earlier releases lack the gauge.
        let watches: f64 = servers::metric_of_each("consul_rpc_watches")?.iter().sum();
        rows.extend((watches > 0.0).then(|| targets::WATCHES.is(watches / count)));
        if !self.real.is_empty() {
            let memory =
                self.real.iter().map(|pod| Ok(pod.sidecar.memory()?.private)).collect::<anyhow::Result<_>>()?;
            rows.push(targets::SIDECAR_MEMORY.is(median(memory) / 1e6));
        }
        Ok(())
    }

    /// Replaces one pod each of the last services, at an even rate.
    pub(super) fn churn(&mut self, rows: &mut Vec<Row>) -> anyhow::Result<()> {
        let (mesh, idle) = (self.mesh, self.idle.context("the phase idle has failed")?);
        let count = (f64::from(mesh.pods) / CHURN_DIVISOR * self.duration.as_secs_f64()).ceil() as usize;
        // A third of the ring, so that there are bystanders, and the sidecar processes' services stay as they are.
        let changed: BTreeSet<u32> = (1..=mesh.ring()).rev().take(count.min(mesh.ring() as usize / 3)).collect();
        let is_changed = |service| changed.contains(&service);
        let bystanders =
            self.simulation.pods(|it| !is_changed(it.service) && !mesh.upstreams(it.service).any(is_changed));
        let mut old = self.simulation.pods(|pod| is_changed(pod.service));
        old.truncate(count);
        let new: Vec<_> = old.iter().map(|pod| self.new_pod(pod.id.service)).collect();

        let (cpu, changes) = (self.cpu()?, self.simulation.objects.endpoint_changes());
        let mut replaced = Expected::new(self.runtime.handle());
        let churn = self.rates(&bystanders, || {
            let (began, interval) = (Instant::now(), self.duration / old.len().max(1) as u32);
            for ((old, new), step) in old.into_iter().zip(new).zip(1..) {
                let simulation = Arc::clone(&self.simulation);
                replaced.add(async move { simulation.replace(&old, new).await });
                std::thread::sleep((interval * step).saturating_sub(began.elapsed()));
            }
        })?;
        rows.extend([targets::CHURN_CORES.is(churn.cores), targets::CHURN_BYSTANDER.is(churn.bytes / idle.bytes)]);
        rows.push(targets::CHURN_DRAIN.took(&replaced.wait(Instant::now(), self.limit), 100));
        self.settle(Instant::now())?;
        let changes = (self.simulation.objects.endpoint_changes() - changes) as f64;
        rows.extend([
            targets::OPERATOR_CPU.is(self.cpu()?.publisher.saturating_sub(cpu.publisher).as_secs_f64() * 1e3 / changes),
            targets::OPERATOR_MEMORY.is(self.publisher.memory()?.private / 1e6),
        ]);
        Ok(())
    }

    /// Makes every simulated sidecar report requests to its five upstreams and from up to five callers.
    pub(super) fn traffic(&mut self, rows: &mut Vec<Row>) -> anyhow::Result<()> {
        let (mesh, idle) = (self.mesh, self.idle.context("the phase idle has failed")?);
        let (pods, callers, memory) = (self.all_pods(), mesh.callers(), self.servers.memory()?.iter().sum::<f64>());
        let applications = self.expect(&pods, |_, pod| {
            let edges = edges(mesh, &pod, &callers[pod.id.service as usize]);
            async move {
                loop {
                    for (edge, latency) in edges.iter().flat_map(|edge| LATENCY_MICROS.map(|it| (edge, it))) {
                        pod.sidecar.record_request(edge.clone(), Duration::from_micros(latency));
                    }
                    tokio::time::sleep(REPORT_INTERVAL).await;
                }
            }
        });
        std::thread::sleep(REPORT_INTERVAL);
        let reporting = self.rates(&pods, || std::thread::sleep(self.duration))?;
        rows.extend([
            targets::TRAFFIC_CORES.is(reporting.cores - idle.cores),
            targets::TRAFFIC_MEMORY.is((self.servers.memory()?.iter().sum::<f64>() - memory) / 1e6),
            targets::TRAFFIC_BYTES.is(reporting.bytes - idle.bytes),
        ]);
        drop(applications);
        // The last summaries would count for the next phase.
        std::thread::sleep(REPORT_INTERVAL);
        let began = Instant::now();
        let table = servers::get("/v1/internal/traffic?window=15m")?;
        rows.push(targets::TRAFFIC_READ.is(began.elapsed().as_secs_f64()));
        let listed = table["Rows"].as_array().context("the traffic table has no rows")?.iter();
        let listed = listed.filter(|row| row["Requests"].as_u64() > Some(0)).count();
        rows.push(targets::TRAFFIC_LOST.is(((mesh.services() * UPSTREAMS) as usize).saturating_sub(listed) as f64));
        Ok(())
    }

    /// What the servers and each of `pods` use while `act` runs.
    fn rates(&self, pods: &[Arc<SimulatedPod>], act: impl FnOnce()) -> anyhow::Result<Rates> {
        let (counters, counted_at) = (servers::counters()?, Instant::now());
        // Reading the counts takes a while, and as long at both ends.
        let bytes_at = Instant::now();
        let (bytes, cpu) = (ByteCounts::read()?, self.cpu()?);
        act();
        let cores = self.cpu()?.server_cores_since(&cpu);
        let seconds = bytes_at.elapsed().as_secs_f64();
        let bytes = bytes_between(&bytes, &ByteCounts::read()?, pods);
        let reads = (servers::counters()?.reads - counters.reads) / counted_at.elapsed().as_secs_f64();
        Ok(Rates { cores, bytes: mean(&bytes) / seconds, median_bytes: median(bytes) / seconds, reads })
    }
}

/// The edges of `pod`. The instances of the large service share its many callers.
fn edges(mesh: Mesh, pod: &SimulatedPod, callers: &[u32]) -> BTreeSet<Edge> {
    let share = UPSTREAMS as usize;
    let callers = callers.iter().cycle().skip(pod.id.number as usize * share % callers.len().max(1));
    let inbound = callers.take(share).map(|caller| (Direction::Inbound, *caller));
    let outbound = mesh.upstreams(pod.id.service).map(|upstream| (Direction::Outbound, upstream));
    let edge = |(direction, peer)| Edge::new(service_name(pod.id.service), direction, service_name(peer), true);
    inbound.chain(outbound).map(edge).collect()
}
