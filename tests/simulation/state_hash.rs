//! Servers compare state hashes at run time; a diverging server is identified and marked unhealthy.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::sleep;

use crate::faults::Bias;
use crate::read_your_writes::{TestCluster, put};
use crate::run::{Plan, on_simulated_time, run};
use crate::servers::{Loss, SERVERS, Shape};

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

        assert_eq!(report.outvoted, BTreeSet::from([Some(faulty)]), "seed {seed}: {:?}", report.violations);
        // A tie also lists a healthy server.
        for suspects in report.suspects {
            assert!(suspects.contains(&Some(faulty)), "seed {seed}: {suspects:?}");
        }
    }
}

#[test]
fn tie_blames_no_server_until_the_third_returns() {
    on_simulated_time(1, async {
        let faulty = 1;
        let cluster = TestCluster::of(1, Shape { faulty: Some(faulty), ..Plan::of(1).shape }).await;
        let servers = &cluster.servers;
        let leader = servers.handle(cluster.leader).expect("a leader").datacenter;
        let absent = (0..SERVERS).find(|server| ![faulty, cluster.leader].contains(server)).expect("a third server");
        // Several comparisons, and too short for the absent server to fail, which would be a write.
        let comparisons = Duration::from_secs(6);

        servers.kill(absent, Loss::None, false);
        put(leader.as_ref(), "1").await;
        sleep(comparisons).await;
        assert_eq!((leader.comparisons().differing.len(), leader.outvoted_servers()), (2, BTreeSet::new()));

        servers.start(absent).await.expect("it starts");
        sleep(comparisons).await;
        let outvoted = BTreeSet::from([servers.id(faulty).expect("an ID")]);
        assert_eq!((leader.comparisons().differing.len(), leader.outvoted_servers()), (1, outvoted));
    });
}
