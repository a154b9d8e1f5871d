//! Compares each sidecar process with the simulated pods of its service, which have the same upstreams and intentions.

use std::collections::BTreeMap;

use anyhow::ensure;

use super::Fleet;
use crate::fleet::mesh::Pod;
use crate::fleet::network::ByteCounts;
use crate::fleet::report::Row;
use crate::fleet::targets;
use crate::report::median;

/// What one pod has exchanged with the servers.
#[derive(Clone, Copy)]
pub(super) struct Cost {
    bytes: f64,
    rpcs: f64,
}

/// The costs of the sidecar processes, and of the simulated pods of their services.
pub(super) struct Costs(BTreeMap<Pod, Cost>);

impl Costs {
    /// Leaves out the pods that did not run at both times.
    pub(super) fn since(&self, before: &Self) -> Self {
        let difference = |(pod, now): (&Pod, &Cost)| {
            let before = before.0.get(pod)?;
            Some((*pod, Cost { bytes: now.bytes - before.bytes, rpcs: now.rpcs - before.rpcs }))
        };
        Self(self.0.iter().filter_map(difference).collect())
    }

    /// The results of the phase `start`.
    pub(super) fn compare_starts(&self) -> [Row; 2] {
        let of = |value: fn(Cost) -> f64| deviation(self.pairs(|cost| Some(value(cost))).into_iter().flatten());
        [targets::REAL_START_BYTES.is(of(|it| it.bytes)), targets::REAL_START_RPCS.is(of(|it| it.rpcs))]
    }

    /// For each process, its value and that of the median simulated pod of its service; `None` if either lacks one.
    fn pairs(&self, value: impl Fn(Cost) -> Option<f64>) -> Vec<Option<[f64; 2]>> {
        let pair = |(process, cost): (&Pod, &Cost)| {
            let peers = self.0.iter().filter(|(pod, _)| pod.service == process.service && !pod.is_real);
            let values: Vec<f64> = peers.filter_map(|(_, cost)| value(*cost)).collect();
            value(*cost).filter(|_| !values.is_empty()).map(|own| [own, median(values)])
        };
        self.0.iter().filter(|(pod, _)| pod.is_real).map(pair).collect()
    }
}

impl Fleet {
    pub(super) fn comparison(&self, rows: &mut Vec<Row>) -> anyhow::Result<()> {
        if !self.real.is_empty() {
            ensure!(!self.change_costs.is_empty(), "every phase with a change has failed");
            let (bytes, left_out) = compare_changes(&self.change_costs);
            rows.extend(bytes.map(|it| targets::REAL_BYTES.is(it)));
            rows.push(targets::REAL_LEFT_OUT.is(left_out));
        }
        Ok(())
    }

    /// The costs before and after this call. They differ, because a process authorizes the request for its RPC count.
    pub(super) fn costs(&self) -> anyhow::Result<(Costs, Costs)> {
        let (mut before, mut after) = (BTreeMap::new(), BTreeMap::new());
        let bytes_before = ByteCounts::read()?;
        let rpcs = self.real.iter().map(|pod| Ok([pod.rpcs()?, pod.rpcs()?])).collect::<anyhow::Result<Vec<_>>>()?;
        let bytes_after = ByteCounts::read()?;
        let mut add = |pod: Pod, rpcs_before: f64, rpcs_after: f64| {
            before.insert(pod, Cost { bytes: bytes_before.of(pod) as f64, rpcs: rpcs_before });
            after.insert(pod, Cost { bytes: bytes_after.of(pod) as f64, rpcs: rpcs_after });
        };
        for (process, [first, second]) in self.real.iter().zip(rpcs) {
            add(process.id, first - (second - first), second);
            for pod in self.simulation.pods(|pod| pod.service == process.id.service) {
                let rpcs = pod.sidecar.rpcs() as f64;
                add(pod.id, rpcs, rpcs);
            }
        }
        Ok((Costs(before), Costs(after)))
    }
}

/// By how many percent the processes' bytes differ, if any were compared, and how many percent of their measurements
/// are left out.
///
/// In its first minutes, a sidecar reads its node back and writes its checks' deferred output, at random times. Each of
/// these RPCs costs as much as a phase's changes, so a pod counts only in the phases in which it makes none.
fn compare_changes(phases: &[Costs]) -> (Option<f64>, f64) {
    let without_rpcs = |cost: Cost| (cost.rpcs == 0.0).then_some(cost.bytes);
    let pairs: Vec<_> = phases.iter().flat_map(|costs| costs.pairs(without_rpcs)).collect();
    let left_out = pairs.iter().filter(|pair| pair.is_none()).count() as f64 / pairs.len() as f64;
    ((left_out < 1.0).then(|| deviation(pairs.into_iter().flatten())), left_out * 100.0)
}

/// By how many percent the sum of the first values differs from that of the second.
fn deviation(pairs: impl Iterator<Item = [f64; 2]>) -> f64 {
    let [real, simulated] = pairs.fold([0.0; 2], |sums, pair| [sums[0] + pair[0], sums[1] + pair[1]]);
    (real - simulated).abs() / simulated.max(1.0) * 100.0
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The bytes and RPCs of a process, and then of the simulated pods of its service.
    fn phase(pods: [(f64, f64); 3]) -> Costs {
        let pod = |number| Pod { number, service: 1, is_real: number == 0 };
        Costs((0..).map(pod).zip(pods.map(|(bytes, rpcs)| Cost { bytes, rpcs })).collect())
    }

    #[test]
    fn pod_counts_only_in_phases_without_an_rpc() {
        let simulated_pod_syncs = phase([(1250.0, 0.0), (1000.0, 0.0), (3500.0, 2.0)]);
        let process_syncs = phase([(3500.0, 2.0), (1000.0, 0.0), (1000.0, 0.0)]);
        assert_eq!(compare_changes(&[simulated_pod_syncs, process_syncs]), (Some(25.0), 50.0));
    }

    #[test]
    fn process_that_always_polls_has_no_result() {
        assert_eq!(compare_changes(&[phase([(9000.0, 5.0), (1000.0, 0.0), (1000.0, 0.0)])]), (None, 100.0));
    }
}
