//! Simulates pools of 1,000 and more members on one thread in virtual time, to test the failure detector's guarantees
//! and speed.
//!
//! - `cargo xtask test gossip --members 10000` sets the pool size of the `large` tests and runs them serially; 10,000
//!   members need 12 GB. `LICTOR_GOSSIP_CUT=500` sets the partition size (default 100).
//! - `LICTOR_GOSSIP_HOURS=24 cargo xtask unit gossip --test pool long:: -- --nocapture` sets the soak duration.
//! - `LICTOR_GOSSIP_JOINS=2000 cargo xtask unit gossip --test pool join_one_by_one -- --nocapture` sets the join count.

mod allocator;
mod incarnations;
mod injected_faults;
mod large;
mod long;
mod names;
mod reachability;
mod scheduler;
mod simulation;

use std::net::Ipv4Addr;
use std::time::Duration;

use lictor_gossip::{GossipMetrics, Status, Timing};
use simulation::{Simulation, name};

const SECOND: Duration = Duration::from_secs(1);

/// The address of the member with the number 0.
const fn first_address() -> Ipv4Addr {
    Ipv4Addr::new(10, 0, 0, 0)
}

/// Reads a number from an environment variable.
fn from_environment(key: &str, otherwise: usize) -> usize {
    std::env::var(key).ok().and_then(|it| it.parse().ok()).unwrap_or(otherwise)
}

/// Returns `full` with `LICTOR_FULL=1`, which `cargo xtask test --full` sets, and `small` otherwise.
fn sized<T>(small: T, full: T) -> T {
    if std::env::var_os("LICTOR_FULL").is_some_and(|value| value == "1") { full } else { small }
}

fn seed() -> u64 {
    from_environment("LICTOR_SEED", 7) as u64
}

/// CPU time of this thread, which excludes other load on the machine.
fn processor_time() -> Duration {
    let text = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    Duration::from_nanos(text.split(' ').next().and_then(|it| it.parse().ok()).unwrap_or(1))
}

fn status(sim: &Simulation, of: usize, by: usize) -> Option<Status> {
    sim.cores[by].as_ref()?.member(&name(of)).map(|it| it.status)
}

#[test]
fn metrics_count_traffic_and_member_changes() {
    let mut sim = Simulation::formed(seed(), 10, Timing::lan(), |_| {});
    sim.run(40 * SECOND);
    let metrics = |sim: &Simulation, of: usize| sim.cores[of].as_ref().expect("the member is running").figures();
    let sum = |of: fn(&GossipMetrics) -> u64| (0..10).map(|core| of(&metrics(&sim, core))).sum::<u64>();
    assert_eq!((sum(|it| it.packet_bytes_sent), sum(|it| it.stream_bytes_sent)), (sim.bytes, sim.streamed));
    assert!(sum(|it| it.packet_bytes_received) > sim.bytes / 2);
    assert!(sum(|it| it.streams_served) > 0 && sum(|it| it.streams_served) <= sum(|it| it.streams_opened));
    let probes = metrics(&sim, 0).probes;
    let mean = probes.took / u32::try_from(probes.count).expect("a few");
    assert!(probes.count >= 30 && mean < SECOND / 100, "{probes:?}");

    sim.kill(3);
    let end = sim.now + 60 * SECOND;
    assert!(sim.run_until(end, |sim| status(sim, 3, 0) == Some(Status::Failed)));
    sim.restart(3);
    sim.with(3, |core, now| core.join(now, &[simulation::address(0)], false));
    sim.run(20 * SECOND);
    let seen = metrics(&sim, 0);
    assert_eq!((seen.dead, seen.flaps), (1, 1), "{seen:?}");
    // A member that has not yet seen the rejoin may suspect it once more.
    assert!((1..=2).contains(&seen.suspect) && seen.alive > 0 && seen.push_pulls.count > 0, "{seen:?}");
}

#[test]
fn same_seed_gives_same_run() {
    let trace = || {
        let mut sim = Simulation::formed(42, 60, Timing::lan(), |_| {});
        sim.loss_per_mille = 50;
        sim.kill(3);
        sim.run(40 * SECOND);
        let events: Vec<_> = sim.events.iter().map(|it| (it.at, it.by, format!("{:?}", it.event))).collect();
        (sim.packets, sim.bytes, events)
    };
    let first = trace();
    assert!(!first.2.is_empty());
    assert_eq!(first, trace());
}
