//! The phases `start` and `stop`.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::ensure;
use serde_json::json;

use super::{Fleet, bytes_between, mean, write_intentions};
use crate::agents::eventually;
use crate::fleet::arrivals::{Arrivals, Expected};
use crate::fleet::mesh::{Pod, UPSTREAMS, service_name};
use crate::fleet::network::{self, ByteCounts};
use crate::fleet::real::RealPod;
use crate::fleet::report::Row;
use crate::fleet::{servers, targets};
use crate::report::median;

/// How often the sidecar processes are polled during their start.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Fleet {
    /// Starts one pod, then a fifth of them at once, then all others. The first calls follow when every upstream exists.
    pub(super) fn start(&mut self, rows: &mut Vec<Row>) -> anyhow::Result<()> {
        let (counters, cpu) = (servers::counters()?, self.cpu()?);
        let (real, simulated): (Vec<Pod>, Vec<Pod>) = self.mesh.initial_pods().partition(|pod| pod.is_real);
        let (first, simulated) = simulated.split_at(1);
        let first = self.start_at_once(first, &[])?;
        self.settle(Instant::now())?;
        rows.push(targets::LONE_DIALS.is(median(network::dials()?)).after(&first));

        // The youngest first, so that the sidecar processes start together with the pods that they are compared with.
        let (others, fifth) = simulated.split_at(simulated.len() - self.mesh.pods as usize / 5);
        let fifth = self.start_at_once(fifth, &[])?;
        let is_paced = self.simulation.is_paced;
        rows.extend((!is_paced).then(|| targets::START_FIFTH.took(&fifth, 100)));
        let others = self.start_at_once(others, &real)?;
        let all = if is_paced { targets::START_PACED } else { targets::START_ALL };
        rows.push(all.is(fifth.percentile(100) + others.percentile(100)).after(&fifth).after(&others));
        // The simulated pods go on if the processes fail.
        let applications = self.start_applications();
        self.settle(Instant::now())?;
        let rpcs = self.all_pods().iter().map(|pod| pod.sidecar.rpcs() as f64).collect();
        rows.extend([targets::FIRST_DIALS.is(median(network::dials()?)), targets::FIRST_RPCS.is(median(rpcs))]);

        self.simulation.has_called.store(true, Ordering::SeqCst);
        let (pods, began) = (self.all_pods(), Instant::now());
        let calls = self.expect(&pods, |simulation, pod| async move {
            simulation.call(&pod).await;
            Ok(())
        });
        rows.push(targets::START_CALLS.took(&calls.wait(began, self.limit), 100));
        // These fail where they reach a simulated pod, but have then made the sidecar follow the upstream.
        crate::kubernetes::create(self.real.len(), |pod| {
            (0..UPSTREAMS as usize).for_each(|upstream| drop(self.real[pod].application.call(upstream)));
            Ok(())
        })?;
        self.settle(began)?;

        let (used, bytes, count) = (self.cpu()?.servers_since(&cpu), ByteCounts::read()?, f64::from(self.mesh.pods));
        let rpcs: Vec<f64> = pods.iter().map(|pod| pod.sidecar.rpcs() as f64).collect();
        rows.extend([
            targets::START_BYTES.is(mean(&bytes_between(&ByteCounts::default(), &bytes, &pods)) / 1e3),
            targets::START_WRITES.is((servers::counters()?.writes - counters.writes) / count),
            targets::RPCS.is(mean(&rpcs)),
            targets::CPU_PER_POD.is(used * 1e3 / count),
        ]);
        applications?;
        if self.simulation.compares && !self.real.is_empty() {
            rows.extend(self.costs()?.0.compare_starts());
        }
        Ok(())
    }

    /// Stops all simulated pods at once. The sidecar processes are then each other's only instances.
    pub(super) fn stop(&mut self, rows: &mut Vec<Row>) -> anyhow::Result<()> {
        let (counters, pods, began) = (servers::counters()?, self.all_pods(), Instant::now());
        self.servers.set_paused(self.freezes_at_stop)?;
        let stops = self.expect(&pods, |simulation, pod| async move {
            simulation.stop(&pod).await;
            Ok(())
        });
        rows.push(targets::STOP_TIME.took(&stops.wait(began, self.limit), 100));

        self.servers.set_paused(false)?;
        // A timeout shows in the count below.
        let _ = eventually("the servers carry out the leaves", || {
            ensure!(!self.freezes_at_stop || self.running_nodes().left_behind()? == 0, "nodes are left");
            Ok(())
        });
        self.settle(Instant::now())?;
        rows.push(targets::STOP_WRITES.is((servers::counters()?.writes - counters.writes) / pods.len() as f64));
        rows.push(targets::STOP_NODES.is(self.running_nodes().left_behind()? as f64));
        self.call_between_processes(rows)
    }

    /// Shows that the sidecar processes still follow the servers: their calls succeed, and fail after a deny.
    fn call_between_processes(&self, rows: &mut Vec<Row>) -> anyhow::Result<()> {
        // Each but the last has a sidecar process behind its first upstream.
        let Some((_, callers @ [_, ..])) = self.real.split_last() else { return Ok(()) };
        let count_wrong = |is_allowed: bool| {
            let mut wrong = 0;
            // A timeout leaves the count above zero.
            let _ = eventually("every call has its expected result", || {
                wrong = callers.iter().filter(|pod| pod.application.call(0).is_ok() != is_allowed).count();
                ensure!(wrong == 0, "{wrong} have not");
                Ok(())
            });
            wrong as f64
        };
        rows.push(targets::REAL_CALLS.is(count_wrong(true)));
        for pod in &self.real {
            write_intentions(&service_name(pod.id.service), &json!([{ "Name": "*", "Action": "deny" }]))?;
        }
        rows.push(targets::REAL_DENIALS.is(count_wrong(false)));
        Ok(())
    }

    /// Returns the arrivals of the simulated pods.
    fn start_at_once(&mut self, simulated: &[Pod], real: &[Pod]) -> anyhow::Result<Arrivals> {
        for pod in real {
            self.real.push(RealPod::start(*pod, &self.sidecar_binary, &self.directory, &self.simulation)?);
        }
        let (mut started, began) = (Expected::new(self.runtime.handle()), Instant::now());
        for pod in simulated.iter().copied() {
            let simulation = Arc::clone(&self.simulation);
            started.add(async move {
                let pod = simulation.start(pod).await?;
                // A pod that starts after the time limit has missed the others' first calls.
                if simulation.has_called.load(Ordering::SeqCst) {
                    simulation.call(&pod).await;
                }
                Ok(())
            });
        }
        Ok(started.wait(began, self.limit))
    }

    /// Starts the application of each sidecar process, and waits until the catalog has it as healthy.
    fn start_applications(&mut self) -> anyhow::Result<()> {
        let deadline = Instant::now() + self.limit;
        for pod in &mut self.real {
            while !pod.has_started() {
                pod.sidecar.still_runs()?;
                ensure!(Instant::now() < deadline, "{} has not started", pod.sidecar.name);
                std::thread::sleep(POLL_INTERVAL);
            }
            pod.start_application()?;
            self.simulation.objects.set_ready(pod.id, true);
        }
        self.real.iter().try_for_each(|pod| {
            eventually("a pod with a sidecar process is healthy", || {
                let checks = servers::get(&format!("/v1/health/node/{}", pod.id.node()))?;
                let failing = checks.as_array().into_iter().flatten().find(|check| check["Status"] != "passing");
                failing.map_or(Ok(()), |check| anyhow::bail!("{check}"))
            })
        })
    }
}
