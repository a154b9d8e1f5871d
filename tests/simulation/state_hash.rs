//! Servers compare state hashes at run time; a diverging server is identified and marked unhealthy.

use crate::faults::Bias;
use crate::run::{Plan, run};

/// Number of seeds with one diverging server.
const SEEDS: u64 = 6;

/// etcd 3.5: data and index were not stored atomically, and nothing compared the servers.
#[test]
fn servers_identify_the_diverging_server() {
    for seed in 1..=lictor_tests::sized(2, SEEDS) {
        let faulty = (seed % 3) as usize;
        let mut plan = Plan::of(seed);
        // It corrupts the leader time, which no read exposes.
        plan.shape.faulty = Some(faulty);
        // Keep snapshots and disk replacement from overwriting or spreading its state.
        plan.shape.snapshot_entries = 1_000_000;
        plan.bias = Bias::Leaders;
        let report = run(plan);
        let named: Vec<_> = report.differing.values().collect();
        assert_eq!(named, [&Some(faulty)], "seed {seed}: {:?}", report.violations);
    }
}
