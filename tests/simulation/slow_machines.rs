//! With default settings, a cluster elects and keeps a leader on slow disks, slow links and starved CPUs, and fails over
//! within a second on healthy machines.

use std::time::Duration;

use lictor_runtime::{Rng, SeededRng, Tasks};
use lictor_tests::sized;
use tokio::time::{Instant, advance, sleep};

use crate::faults::CALM;
use crate::network::{Delay, Network};
use crate::read_your_writes::{TestCluster, put};
use crate::run::{Plan, on_simulated_time, writable_at};
use crate::servers::{Loss, SERVERS, Servers};
use crate::trace::Trace;

const ALL: [usize; SERVERS] = [0, 1, 2];
/// Timeout for an election on slow machines.
const ELECTED_WITHIN: Duration = Duration::from_secs(20);
/// How long the leader must then remain.
const STEADY: Duration = Duration::from_secs(30);

fn seeds() -> std::ops::RangeInclusive<u64> {
    1..=sized(2, 20)
}

fn term(servers: &Servers) -> u64 {
    servers.statuses().into_iter().flatten().map(|status| status.term).max().unwrap_or_default()
}

/// Writes at two servers without a break for [`STEADY`]. No write may fail, and no election may start.
async fn keeps_its_leader(servers: &Servers, seed: u64) {
    let (before, end) = (term(servers), Instant::now() + STEADY);
    let writer = async |server| {
        let datacenter = servers.handle(server).expect("it runs").datacenter;
        while Instant::now() < end {
            put(&*datacenter, "steady").await;
        }
    };
    tokio::join!(writer(0), writer(1));
    assert_eq!(term(servers), before, "seed {seed}: an election started");
}

/// Bootstraps a cluster on slow machines, writes, and kills its leader.
fn elects_keeps_and_replaces_a_leader(fsync: Duration, delay: Delay) {
    for seed in seeds() {
        on_simulated_time(seed, async {
            let (network, tasks) = (Network::new(seed, delay, Trace::new(false)), Tasks::new());
            let shape = Plan::of(seed).shape;
            let servers = Servers::new(network, shape, SeededRng::new(seed), tasks.clone(), Trace::new(false));
            for server in ALL {
                servers.slow_disk(server, fsync);
                servers.start(server).await.expect("it starts");
            }
            writable_at(&servers, &ALL, ELECTED_WITHIN).await.expect("a first leader");
            keeps_its_leader(&servers, seed).await;
            servers.kill(servers.leader().expect("a leader"), Loss::All, true);
            writable_at(&servers, &ALL, ELECTED_WITHIN).await.expect("a second leader");
            assert!(term(&servers) <= 5, "seed {seed}: two leaders took {} terms", term(&servers));
            tasks.cancel();
        });
    }
}

#[test]
fn leader_is_stable_at_300_ms_per_fsync() {
    elects_keeps_and_replaces_a_leader(Duration::from_millis(300), CALM);
}

#[test]
fn leader_is_stable_at_150_ms_round_trips() {
    elects_keeps_and_replaces_a_leader(Duration::ZERO, Delay { least: 74_000, most: 76_000, spike_one_in: 0 });
}

#[test]
fn leader_survives_disks_that_suddenly_take_300_ms_per_fsync() {
    for seed in seeds() {
        on_simulated_time(seed, async {
            let cluster = TestCluster::of(seed, Plan::of(seed).shape).await;
            // In turn: only the followers' disks, and all three.
            let slow = ALL.into_iter().filter(|server| *server != cluster.leader || seed % 2 == 0);
            slow.for_each(|server| cluster.servers.slow_disk(server, Duration::from_millis(300)));
            keeps_its_leader(&cluster.servers, seed).await;
            cluster.tasks.cancel();
        });
    }
}

/// Time jumps while no task runs, as on a node whose CPU is throttled or stolen.
#[test]
fn leader_survives_cpu_stalls_of_up_to_two_seconds() {
    for seed in seeds() {
        on_simulated_time(seed, async {
            let (cluster, rng) = (TestCluster::of(seed, Plan::of(seed).shape).await, SeededRng::new(seed));
            let before = term(&cluster.servers);
            for _ in 0..40 {
                advance(Duration::from_millis(200 + rng.below(1_800))).await;
                sleep(Duration::from_millis(100 + rng.below(900))).await;
            }
            writable_at(&cluster.servers, &ALL, Duration::from_secs(1)).await.expect("a leader");
            assert_eq!(term(&cluster.servers), before, "seed {seed}: an election started");
            cluster.tasks.cancel();
        });
    }
}

/// Repeated crashes are no evidence of slow machines, so they must not raise the timeouts.
#[test]
fn every_failover_on_healthy_machines_takes_under_a_second() {
    for seed in seeds() {
        on_simulated_time(seed, async {
            let cluster = TestCluster::of(seed, Plan::of(seed).shape).await;
            for round in 0..6 {
                let leader = cluster.servers.leader().expect("a leader");
                cluster.servers.kill(leader, Loss::None, false);
                let failed_over = writable_at(&cluster.servers, &ALL, Duration::from_secs(1)).await;
                failed_over.unwrap_or_else(|error| panic!("seed {seed}, round {round}: {error}"));
                cluster.servers.start(leader).await.expect("it restarts");
                sleep(Duration::from_secs(3)).await;
            }
            cluster.tasks.cancel();
        });
    }
}
