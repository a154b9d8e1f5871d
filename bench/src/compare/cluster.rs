//! Three-server clusters of Lictor, Consul and etcd, all running at once and measured in interleaved rounds.

use std::time::{Duration, Instant};

use crate::agents::cpu_time;
use crate::compare::results::Sample;
use crate::compare::rows::Setting;
use crate::compare::systems::{Group, SERVERS, System};
use crate::compare::watchers::Watched;
use crate::compare::{Comparison, watchers};
use crate::connection::Protocol;
use crate::kind::Kind;
use crate::load::{self, Load};

const WARM_UP: Duration = Duration::from_millis(500);
/// Time from the end of the load until memory is measured.
const REST: Duration = Duration::from_secs(5);
/// Number of sequential writes in the fsync check.
const SYNC_WRITES: u64 = 200;
/// Granularity of the kernel's `write_bytes` accounting.
const PAGE: u64 = 4096;
/// Duration of the idle measurement.
const IDLE: Duration = Duration::from_secs(2);

/// Where a request goes.
#[derive(Clone, Copy)]
enum At {
    Leader,
    Follower,
}

/// A row's request kind, target server and connection count.
fn request(row: &str) -> Option<(Kind, At, usize)> {
    Some(match row {
        "put-leader" => (Kind::Put, At::Leader, 64),
        "put-follower" => (Kind::Put, At::Follower, 64),
        "put-single" => (Kind::Put, At::Leader, 1),
        "get-leader" => (Kind::Get, At::Leader, 64),
        "get-follower" => (Kind::Get, At::Follower, 64),
        "consistent-leader" => (Kind::GetConsistent, At::Leader, 64),
        "consistent-follower" => (Kind::GetConsistent, At::Follower, 64),
        "stale-follower" => (Kind::GetStale, At::Follower, 64),
        "health-100" => (Kind::Health { service: "hundred", instances: 100 }, At::Leader, 16),
        "health-1000" => (Kind::Health { service: "thousand", instances: 1000 }, At::Leader, 16),
        "register" => (Kind::Register, At::Leader, 64),
        "leaf" => (Kind::Leaf, At::Leader, 64),
        _ => return None,
    })
}

/// What a row's watchers wait for, and their number.
fn watchers_of(row: &str) -> Option<(Watched, usize)> {
    Some(match row {
        "watchers" => (Watched::Key, 5000),
        "health-watchers-1000" => (Watched::Health, 1000),
        "health-watchers-5000" => (Watched::Health, 5000),
        _ => return None,
    })
}

/// Whether the system supports this request. etcd has no services and no lease-based reads.
fn has(system: System, kind: Kind) -> bool {
    system != System::Etcd || matches!(kind, Kind::Put | Kind::GetConsistent | Kind::GetStale)
}

/// Measures the selected rows of this setting.
pub(crate) fn run(comparison: &mut Comparison<'_>) -> anyhow::Result<()> {
    let plan = comparison.plan;
    let rows = plan.rows(Setting::Cluster);
    if rows.is_empty() {
        return Ok(());
    }
    let mut groups = Vec::new();
    for &system in &plan.systems {
        comparison.say(&format!("starting three servers of {}", system.name()));
        let group = comparison.start(system)?;
        group.fill()?;
        if system != System::Etcd && rows.iter().any(|row| matches!(row.name, "health-100" | "health-1000")) {
            let leader = group.address(group.leader()?);
            for (prefix, count) in [("hundred", 100), ("thousand", 1000)] {
                load::fill(Protocol::Http, &leader, Kind::Instance { services: 1, prefix }, count, 16)?;
            }
        }
        groups.push(group);
    }
    print_idle(&groups, comparison)?;
    for group in &groups {
        print_durability(group)?;
    }
    println!();
    for round in 1..=plan.rounds {
        for row in &rows {
            for group in &groups {
                let sample = match (request(row.name), watchers_of(row.name)) {
                    (Some((kind, at, connections)), _) if has(group.system, kind) => {
                        measure(group, row.name, kind, at, connections, plan.measured)
                    }
                    (_, Some((watched, count))) if group.system != System::Etcd || watched == Watched::Key => {
                        watch(group, watched, count)
                    }
                    _ => continue,
                };
                let step = format!("round {round} of {}: {}: {}", plan.rounds, row.title, group.system.name());
                match sample {
                    Ok(sample) => {
                        comparison.say(&format!("{step} {}", row.unit.show(sample.value)));
                        comparison.results.add(row.name, group.system, sample);
                    }
                    Err(error) => {
                        comparison.say(&format!("{step} failed: {error:#}"));
                        comparison.results.fail(row.name, group.system, &error);
                    }
                }
            }
        }
    }
    if plan.has("memory-follower") {
        std::thread::sleep(REST);
        for group in &groups {
            let memory = group.servers[follower(group.leader()?)].memory()?;
            comparison.add("memory-follower", group.system, Sample::megabytes(memory));
        }
    }
    Ok(())
}

/// The follower that receives requests.
fn follower(leader: usize) -> usize {
    (leader + 1) % SERVERS
}

fn measure(
    group: &Group,
    row: &str,
    kind: Kind,
    at: At,
    connections: usize,
    measured: Duration,
) -> anyhow::Result<Sample> {
    let leader = group.leader()?;
    let server = match at {
        At::Leader => leader,
        At::Follower => follower(leader),
    };
    let address = group.address(server);
    let load = Load { protocol: group.system.protocol(), address, kind, connections, warm_up: WARM_UP, measured };
    let look = || (group.cpu_time(), cpu_time("self"), Instant::now());
    let (outcome, (servers, own, begun)) = load.run(look)?;
    let (servers_after, own_after, now) = look();
    let elapsed = (now - begun).as_secs_f64();
    let cores = std::thread::available_parallelism().map_or(1, usize::from) as f64;
    let value = if row == "put-single" { outcome.quantile(0.5).as_secs_f64() * 1e3 } else { outcome.rate() };
    Ok(Sample {
        cost: Some((servers_after?.saturating_sub(servers?)).as_secs_f64() * 1e6 / (outcome.rate() * elapsed).max(1.0)),
        own: Some(own_after?.saturating_sub(own?).as_secs_f64() * 100.0 / elapsed / cores),
        ..Sample::with_latencies(value, outcome)
    })
}

fn watch(group: &Group, watched: Watched, count: usize) -> anyhow::Result<Sample> {
    let leader = group.leader()?;
    let (woken, ()) = watchers::run(group, leader, watched, count, || Ok(()))?;
    let cost = Some(woken.cpu.as_secs_f64() * 1e6 / count as f64);
    Ok(Sample {
        cost,
        errors: woken.errors,
        first_error: woken.first_error,
        ..Sample::of(woken.last.as_secs_f64() * 1e3)
    })
}

/// Prints each cluster's idle CPU use, since the two clusters not under test still consume some.
fn print_idle(groups: &[Group], comparison: &Comparison<'_>) -> anyhow::Result<()> {
    let look = || groups.iter().map(Group::cpu_time).collect::<anyhow::Result<Vec<_>>>();
    comparison.say("measuring idle CPU");
    let before = look()?;
    std::thread::sleep(IDLE);
    let shares: Vec<String> = look()?
        .iter()
        .zip(before)
        .zip(groups)
        .map(|((after, before), group)| {
            let share = after.saturating_sub(before).as_secs_f64() * 100.0 / IDLE.as_secs_f64();
            format!("{} {share:.1} %", group.system.name())
        })
        .collect();
    println!("idle CPU of three servers, in % of one core: {}", shares.join(", "));
    Ok(())
}

/// Checks that acknowledged writes are fsynced. The kernel charges a page to a process when it is dirtied, so an append
/// to the same page counts again only after a sync. If sequential writes cost about one page each on a majority of
/// servers, each was synced before the next.
fn print_durability(group: &Group) -> anyhow::Result<()> {
    let leader = group.leader()?;
    let look = || group.servers.iter().map(crate::agents::Process::written).collect::<anyhow::Result<Vec<_>>>();
    let before = look()?;
    load::fill(group.system.protocol(), &group.address(leader), Kind::Put, SYNC_WRITES, 1)?;
    let mut each: Vec<u64> = look()?.iter().zip(before).map(|(after, before)| (after - before) / SYNC_WRITES).collect();
    each.sort_unstable();
    // Without an fsync per write, this would be the record size: about a tenth of a page.
    let synced = each[each.len() / 2] >= PAGE * 9 / 10;
    println!(
        "{}: {SYNC_WRITES} sequential PUTs wrote {each:?} bytes per PUT on its servers: {}",
        group.system.name(),
        if synced { "every write is fsynced" } else { "NOT EVERY WRITE IS FSYNCED: do not compare its writes" }
    );
    Ok(())
}
