//! Partial partitions: whenever some server has two-way links to a quorum, a stable leader must serve.
//!
//! There is one exception. Raft never elects a server whose log is behind its voters'. With one-way links, a leader
//! that gets no responses may replicate to exactly the voters and not to the only viable candidate. No data is lost,
//! but the cluster is unavailable until a link is repaired.
//!
//! Cloudflare, 2 November 2020: one server of three could reach the third but not the leader, which caused endless
//! elections.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use lictor_runtime::{Rng, SeededRng, Tasks};
use tokio::time::sleep;

use crate::faults::CALM;
use crate::network::Network;
use crate::run::{Plan, on_simulated_time, writable_at};
use crate::servers::{Servers, address};
use crate::trace::Trace;

/// Random masks of five servers in a full run.
const MASKS_OF_FIVE: u64 = 200;
/// A leader must serve within this.
const SERVED_WITHIN: Duration = Duration::from_secs(15);
/// How long the leader must then remain stable.
const STEADY: Duration = Duration::from_secs(10);
/// Maximum number of new terms during that time.
const TERMS_MAX: u64 = 1;

/// Directed links that are cut, (from, to).
fn cuts(servers: usize, mask: u64) -> Vec<(usize, usize)> {
    let links = (0..servers).flat_map(|from| (0..servers).filter(move |to| *to != from).map(move |to| (from, to)));
    links.enumerate().filter(|(bit, _)| mask >> bit & 1 == 1).map(|(_, link)| link).collect()
}

/// The servers to which `from` has two-way links, itself among them.
fn peers(servers: usize, cuts: &[(usize, usize)], from: usize) -> Vec<usize> {
    (0..servers).filter(|to| !cuts.contains(&(from, *to)) && !cuts.contains(&(*to, from))).collect()
}

/// The servers that have two-way links to a quorum.
fn able(servers: usize, cuts: &[(usize, usize)]) -> Vec<usize> {
    (0..servers).filter(|server| peers(servers, cuts, *server).len() > servers / 2).collect()
}

/// Whether one of the `able` servers has a log recent enough to win a quorum of its peers.
fn electable(servers: &Servers, count: usize, cuts: &[(usize, usize)], able: &[usize]) -> bool {
    let logs: Vec<u64> = servers.statuses().iter().map(|it| it.as_ref().map_or(0, |status| status.last_log)).collect();
    able.iter().any(|server| {
        let voters = peers(count, cuts, *server).into_iter().filter(|voter| logs[*voter] <= logs[*server]);
        voters.count() > count / 2
    })
}

/// The outcome for one link mask.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    /// A leader served.
    Served,
    /// No server reaches a quorum.
    Nobody,
    /// Every server that reaches a quorum has too short a log to be elected.
    Excused,
}

async fn check_links(servers_count: usize, seed: u64, mask: u64) -> Result<Verdict, String> {
    let rng = SeededRng::new(seed);
    let (trace, tasks) = (Trace::new(false), Tasks::new());
    let network = Network::new(rng.next_u64(), CALM, trace.clone());
    let shape = crate::servers::Shape { servers: servers_count, ..Plan::of(seed).shape };
    let servers = Servers::new(network.clone(), shape, SeededRng::new(rng.next_u64()), tasks.clone(), trace);
    for server in 0..servers_count {
        servers.start(server).await?;
    }
    let all: Vec<usize> = (0..servers_count).collect();
    writable_at(&servers, &all, SERVED_WITHIN).await?;
    let cuts = cuts(servers_count, mask);
    for (from, to) in &cuts {
        network.cut(&address(*from), &address(*to));
    }
    let able = able(servers_count, &cuts);
    let checked = if able.is_empty() {
        Ok(Verdict::Nobody)
    } else {
        match steady(&servers, &able).await {
            Ok(()) => Ok(Verdict::Served),
            Err(_) if !electable(&servers, servers_count, &cuts, &able) => Ok(Verdict::Excused),
            Err(error) => Err(error),
        }
    };
    network.heal();
    let healed = writable_at(&servers, &all, SERVED_WITHIN).await;
    tasks.cancel();
    healed.map_err(|error| format!("after all links were repaired: {error}"))?;
    checked.map_err(|error| format!("with the links {cuts:?} cut: {error}"))
}

async fn steady(servers: &Servers, able: &[usize]) -> Result<(), String> {
    writable_at(servers, able, SERVED_WITHIN).await?;
    let term = || servers.statuses().into_iter().flatten().map(|status| status.term).max().unwrap_or_default();
    let before = term();
    sleep(STEADY).await;
    let passed = term() - before;
    if passed > TERMS_MAX {
        return Err(format!("{passed} terms passed in {STEADY:?} without another change of links"));
    }
    writable_at(servers, able, SERVED_WITHIN).await
}

/// Checks the masks on all cores, and returns how many were served and how many excused.
fn check_masks(servers: usize, masks: &[u64]) -> (usize, usize) {
    let (next, outcomes) = (AtomicU64::new(0), Mutex::new(Vec::new()));
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                while let Some(mask) = masks.get(next.fetch_add(1, Ordering::Relaxed) as usize) {
                    let checked = on_simulated_time(*mask, check_links(servers, *mask, *mask));
                    outcomes.lock().expect("the lock is not poisoned").push((*mask, checked));
                }
            });
        }
    });
    let outcomes = outcomes.into_inner().expect("the lock is not poisoned");
    let wrong: Vec<String> =
        outcomes.iter().filter_map(|(mask, it)| Some(format!("mask {mask:#b}: {}", it.as_ref().err()?))).collect();
    assert!(wrong.is_empty(), "{} of {} masks are wrong:\n{}", wrong.len(), masks.len(), wrong.join("\n"));
    let count = |verdict| outcomes.iter().filter(|(_, it)| *it == Ok(verdict)).count();
    (count(Verdict::Served), count(Verdict::Excused))
}

/// Cloudflare, 2 November 2020: one server reached the third and not the leader, and elections did not end.
#[test]
fn leader_serves_under_every_viable_link_mask_of_three_servers() {
    let masks: Vec<u64> = (0..64).collect();
    let (served, excused) = check_masks(3, &masks);
    // Masks in which at least one pair has both links: 64 - 3 * 3 * 3.
    assert_eq!(served + excused, 37);
    assert!(excused <= 2, "{excused} masks had no electable server");
    println!("summary: all 64 masks of the links of 3 servers: a leader served in {served} of the 37 where one can be");
}

/// openraft #2080: followers that received heartbeats but could not respond never elected another leader.
#[test]
fn leader_serves_under_random_viable_link_masks_of_five_servers() {
    let rng = SeededRng::new(5);
    // Each link is cut with a chance of one in four: with more, hardly any mask has a leader.
    let mask = || (0..20).fold(0u64, |mask, bit| mask | (u64::from(rng.below(4) == 0) << bit));
    let (count, served_min) = lictor_tests::sized((24, 2), (MASKS_OF_FIVE, 50));
    let masks: Vec<u64> = (0..count).map(|_| mask()).collect();
    let (served, excused) = check_masks(5, &masks);
    assert!(
        served >= served_min && excused <= 8,
        "a leader served with {served} masks, {excused} had no electable server"
    );
    println!(
        "summary: {count} random masks of 5 servers: a leader served in {served}, {excused} had no electable \
         server, and in the others no server reaches a quorum"
    );
}
