//! Compares each sidecar process with the simulated pods of its service, which have the same upstreams and intentions.

use std::time::Duration;

use anyhow::Context;

use super::{Fleet, mean};
use crate::fleet::network::{ByteCounts, SERVERS};
use crate::fleet::report::Row;
use crate::fleet::targets::{self, Measure};

/// The sums over the services that have a sidecar process: of that process, and of an average simulated pod.
#[derive(Clone, Copy, Default)]
pub(super) struct Totals {
    bytes: [f64; 2],
    rpcs: [f64; 2],
}

impl Totals {
    /// By how many percent the processes' bytes and RPCs since `before` differ from the simulated ones.
    pub(super) fn compare(&self, before: &Self, [bytes, rpcs]: [Measure; 2]) -> [Row; 2] {
        let deviation = |[real, simulated]: [f64; 2], [real_before, simulated_before]: [f64; 2]| {
            let (real, simulated) = (real - real_before, simulated - simulated_before);
            (real - simulated).abs() / simulated.max(1.0) * 100.0
        };
        [bytes.is(deviation(self.bytes, before.bytes)), rpcs.is(deviation(self.rpcs, before.rpcs))]
    }
}

impl Fleet {
    pub(super) fn comparison(&mut self, rows: &mut Vec<Row>) -> anyhow::Result<()> {
        if !self.real.is_empty() {
            let (before, started) = self.totals_after_start.context("the phase start has failed")?;
            // A pod's first anti-entropy sync costs half as much as all changes so far, so all must have made it.
            std::thread::sleep(first_sync_limit(self.mesh.pods).saturating_sub(started.elapsed()));
            rows.extend(self.totals()?.0.compare(&before, [targets::REAL_BYTES, targets::REAL_RPCS]));
        }
        Ok(())
    }

    /// The totals before and after this call. They differ, because a process authorizes the request for its RPC count.
    pub(super) fn totals(&self) -> anyhow::Result<(Totals, Totals)> {
        let (mut before, mut after) = (self.simulated_totals()?, Totals::default());
        for pod in &self.real {
            let (first, second) = (pod.rpcs()?, pod.rpcs()?);
            before.rpcs[0] += first - (second - first);
            after.rpcs[0] += second;
        }
        let rest = self.simulated_totals()?;
        Ok((before, Totals { rpcs: [after.rpcs[0], rest.rpcs[1]], ..rest }))
    }

    /// The totals without the processes' RPCs.
    fn simulated_totals(&self) -> anyhow::Result<Totals> {
        let (bytes, mut totals) = (ByteCounts::read()?, Totals::default());
        for real in &self.real {
            let peers = self.simulation.pods(|pod| pod.service == real.id.service);
            totals.bytes[0] += bytes.of(real.id) as f64;
            totals.bytes[1] += mean(&peers.iter().map(|pod| bytes.of(pod.id) as f64).collect::<Vec<_>>());
            totals.rpcs[1] += mean(&peers.iter().map(|pod| pod.sidecar.rpcs() as f64).collect::<Vec<_>>());
        }
        Ok(totals)
    }
}

/// The time after its start by which a sidecar has read its node back, at a random moment of its anti-entropy interval.
/// That interval is a minute for 128 members, and a minute longer for each doubling.
fn first_sync_limit(pods: u32) -> Duration {
    let members = pods + SERVERS.len() as u32;
    Duration::from_secs(55) * (members.div_ceil(128).next_power_of_two().ilog2() + 1)
}
