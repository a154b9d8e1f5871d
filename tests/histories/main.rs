//! Jepsen-style tests with real processes. Clients on every server and on a client agent run KV operations,
//! transactions, locks and registrations on shared objects. Two faults overlap at a time: kills, pauses, partitions,
//! corrupted bytes and leadership transfers. Each history must be linearizable, and watchers must see every change in
//! order.
//!
//! `LICTOR_HISTORIES` sets the number of histories, and `LICTOR_HISTORY` runs a single seed.

mod checker;
mod journal;
mod objects;
mod watch_checks;
mod workers;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use lictor_runtime::{Rng, SeededRng};
use lictor_tests::process::{START_LIMIT, next_address};
use lictor_tests::relay::Wires;
use lictor_tests::{Agent, TestCluster, eventually};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::journal::{Journal, KINDS, Kind};
use crate::objects::{Locker, Registrar};
use crate::watch_checks::ALL_KEYS;
use crate::workers::{Watched, Work, Worker, watch};

/// Histories of a small and of a full run; `LICTOR_HISTORIES` overrides both.
const HISTORIES_SMALL: u64 = 3;
const HISTORIES: u64 = 20;
const SERVERS: usize = 3;
/// ACLs default to deny, so every request is authorized against the replicated state.
const TOKEN: &str = "6e3a2c2e-57a8-4d0c-9d0e-0d8f0a6b7c11";
/// Clients at each agent.
const CLIENTS_EACH: usize = 2;
/// Minimum number of completed operations for a history to count.
const COMPLETED_MIN: u64 = 200;
/// Additional operations to complete after the faults.
const COMPLETED_AFTER: u64 = 100;
/// Minimum number of completed operations of each kind.
const COMPLETED_OF_KIND: u64 = 15;
/// How long clients may run after the faults to reach those minimums.
const TRAFFIC_LIMIT: Duration = Duration::from_secs(20);
/// Timeout for a leadership transfer.
const TRANSFER_LIMIT: Duration = Duration::from_secs(1);
/// Timeout for watchers to see the final state.
const WATCH_LIMIT: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug)]
enum Fault {
    Kill(usize),
    KillAll,
    Pause(usize),
    Isolate(usize),
    /// One-way partition from the first server to the second.
    Deafen(usize, usize),
    /// Occasionally corrupts the server's traffic. TLS must close the connection.
    Damage(usize),
    /// Transfers leadership, through this server.
    Transfer(usize),
}

fn number(variable: &str) -> Option<u64> {
    std::env::var(variable).ok().map(|it| it.parse().unwrap_or_else(|_| panic!("{variable} must be a number")))
}

/// A cluster behind fault-injecting relays.
struct Harness {
    cluster: TestCluster,
    wires: Wires,
}

impl Harness {
    async fn build() -> Self {
        let addresses: Vec<String> = (0..SERVERS).map(|_| next_address()).collect();
        let advertised: Vec<String> = (0..SERVERS).map(|_| next_address()).collect();
        let wires = Wires::lay(&advertised, &addresses).await;
        let tokens = format!("tokens {{ initial_management = \"{TOKEN}\" default = \"{TOKEN}\" }}");
        let access = format!("-hcl=acl {{ enabled = true default_policy = \"deny\" {tokens} }}");
        let cluster = TestCluster::start_behind(&addresses, &advertised, &[access]).await;
        let mut harness = Self { cluster, wires };
        // The relay cannot attribute earlier connections to a process, so force all servers to reconnect.
        harness.name_members();
        for server in 0..SERVERS {
            harness.cluster.servers[server].kill();
            harness.start(server);
            harness.all_is_well().await;
        }
        harness
    }

    fn name_members(&self) {
        let members = self.cluster.servers.iter().chain([&self.cluster.client]);
        self.wires.members(members.map(|it| it.is_running().then(|| it.process_id())).collect());
    }

    fn start(&mut self, server: usize) {
        if !self.cluster.servers[server].is_running() {
            self.cluster.servers[server].start();
            self.name_members();
        }
    }

    async fn begin(&mut self, fault: Fault) {
        match fault {
            Fault::Kill(server) => self.cluster.servers[server].kill(),
            Fault::KillAll => self.cluster.servers.iter_mut().for_each(|it| it.kill()),
            Fault::Pause(server) => self.cluster.servers[server].pause(true),
            Fault::Isolate(server) => (0..SERVERS).filter(|it| *it != server).for_each(|other| {
                self.wires.cut(server, other);
                self.wires.cut(other, server);
            }),
            Fault::Deafen(from, to) => self.wires.cut(from, to),
            // The last is the client agent.
            Fault::Damage(server) => (0..=SERVERS).filter(|it| *it != server).for_each(|other| {
                self.wires.damage(server, other);
                self.wires.damage(other, server);
            }),
            Fault::Transfer(server) => {
                let client = self.cluster.servers[server].client();
                let request = client.put_bytes("/v1/operator/raft/transfer-leader", &[], Bytes::new());
                // The history continues whether the transfer succeeds, fails or times out.
                let _either = timeout(TRANSFER_LIMIT, request).await;
            }
        }
    }

    fn end_all(&mut self) {
        self.wires.reconnect();
        for server in 0..SERVERS {
            self.cluster.servers[server].pause(false);
            self.start(server);
        }
    }

    /// Waits until a consistent read succeeds on every agent.
    async fn all_is_well(&self) {
        for agent in self.cluster.servers.iter().chain([&self.cluster.client]) {
            let client = agent.client();
            eventually("every agent responds", START_LIMIT, || async {
                match client.get_bytes("/v1/kv/none", &[("consistent", "")]).await {
                    Err(error) if error.is_not_found() => Ok(()),
                    Err(error) => Err(error.to_string()),
                    Ok(_) => Ok(()),
                }
            })
            .await;
        }
    }
}

fn choose(rng: &SeededRng, leader: usize) -> Fault {
    let any = rng.below(SERVERS as u64) as usize;
    let one = if rng.below(2) == 0 { leader } else { any };
    let other = (one + 1 + rng.below(SERVERS as u64 - 1) as usize) % SERVERS;
    match rng.below(12) {
        0..2 => Fault::Kill(one),
        2 => Fault::KillAll,
        3..5 => Fault::Pause(one),
        5..7 => Fault::Isolate(one),
        7..9 => Fault::Deafen(one, other),
        9..11 => Fault::Damage(one),
        _ => Fault::Transfer(one),
    }
}

/// Injects two overlapping faults.
async fn trouble(harness: &mut Harness, rng: &SeededRng) -> Vec<Fault> {
    let millis = |least: u64, most: u64| Duration::from_millis(least + rng.below(most - least));
    sleep(millis(300, 600)).await;
    let leader = harness.cluster.leader().await;
    let faults = vec![choose(rng, leader), choose(rng, leader)];
    for fault in &faults {
        harness.begin(*fault).await;
        sleep(millis(300, 1_300)).await;
    }
    harness.end_all();
    faults
}

/// Runs one history and returns its violations, journal and faults.
async fn history(harness: &mut Harness, seed: u64) -> (Vec<String>, Arc<Journal>, Vec<Fault>) {
    let rng = SeededRng::new(seed);
    let work = Work {
        journal: Arc::new(Journal::new()),
        stop: Arc::new(AtomicBool::new(false)),
        prefix: format!("history/{seed}-{}/", std::process::id()),
    };
    let (mut clients, mut watchers) = (JoinSet::new(), JoinSet::new());
    let watching = Work { stop: Arc::new(AtomicBool::new(false)), ..work.clone() };
    let agents: Vec<_> = harness.cluster.servers.iter().chain([&harness.cluster.client]).collect();
    let watched = watched(&work);
    for (watcher, (agent, what)) in watched.iter().enumerate() {
        watchers.spawn(watch(watching.clone(), agents[*agent].client(), watcher, what.clone()));
    }
    for agent in agents {
        for _ in 0..CLIENTS_EACH {
            let rng = SeededRng::new(rng.next_u64());
            clients.spawn(Worker { work: work.clone(), client: agent.client(), rng, seen: Default::default() }.run());
        }
        let fork = || SeededRng::new(rng.next_u64());
        clients.spawn(Locker::new(work.clone(), agent.client(), fork()).run());
        clients.spawn(Registrar { work: work.clone(), client: agent.client(), rng: fork() }.run());
    }
    let faults = trouble(harness, &rng).await;
    harness.all_is_well().await;
    work.journal.calm(true);
    // Operations after the faults expose their effects. A busy machine needs longer to complete enough of them.
    let begun = Instant::now();
    let enough = COMPLETED_MIN.max(work.journal.completed() + COMPLETED_AFTER);
    let lacking = || KINDS.into_iter().find(|kind| work.journal.completed_of(*kind) < COMPLETED_OF_KIND);
    while (work.journal.completed() < enough || lacking().is_some()) && begun.elapsed() < TRAFFIC_LIMIT {
        sleep(Duration::from_millis(50)).await;
    }
    work.stop.store(true, Ordering::Relaxed);
    work.journal.calm(false);
    while clients.join_next().await.is_some_and(|ended| ended.is_ok()) {}
    let mut wrong = Vec::new();
    wrong.extend(lacking().map(|kind| format!("fewer than {COMPLETED_OF_KIND} operations of the kind {kind:?}")));
    // The final state must fit the history on every server.
    for server in &harness.cluster.servers {
        // A failed read is not recorded, so it is safe to retry.
        let begun = Instant::now();
        while !reads_all(server, &work, &rng).await {
            if begun.elapsed() > START_LIMIT {
                wrong.push(format!("{} does not respond after the faults", server.name));
                break;
            }
            sleep(Duration::from_millis(20)).await;
        }
    }
    Registrar { work: work.clone(), client: harness.cluster.client.client(), rng: rng.clone() }.clear().await;
    wrong.extend(current(harness, &work, &watched).await.err());
    watching.stop.store(true, Ordering::Relaxed);
    while watchers.join_next().await.is_some_and(|ended| ended.is_ok()) {}
    let completed = work.journal.completed();
    if completed < COMPLETED_MIN {
        wrong.push(format!("only {completed} operations completed, {COMPLETED_MIN} are needed to count"));
    }
    let journal = Arc::clone(&work.journal);
    wrong.extend(tokio::task::spawn_blocking(move || journal.violations()).await.expect("the checker finishes"));
    (wrong, work.journal, faults)
}

/// Reads every object once from this server, and returns whether all reads succeeded.
async fn reads_all(server: &Agent, work: &Work, rng: &SeededRng) -> bool {
    let client = server.client();
    let mut last = Worker { work: work.clone(), client: client.clone(), rng: rng.clone(), seen: Default::default() };
    let mut well = true;
    for group in last.groups() {
        well &= last.list(&group, &[("recurse", ""), ("consistent", "")]).await;
    }
    well &= Locker::new(work.clone(), client.clone(), rng.clone()).all().await;
    well &= Registrar { work: work.clone(), client, rng: rng.clone() }.all().await;
    well
}

/// The watchers, as agent index and subject. Every agent watches the keys; some also watch services or use stale reads.
fn watched(work: &Work) -> Vec<(usize, Watched)> {
    let keys = |stale| Watched { subject: ALL_KEYS.to_owned(), stale };
    let health = |service, stale| Watched { subject: objects::service(work, service), stale };
    let mut watched: Vec<(usize, Watched)> = (0..=SERVERS).map(|agent| (agent, keys(false))).collect();
    watched.extend([(0, keys(true)), (SERVERS, keys(true))]);
    watched.extend([(1, health(0, false)), (2, health(0, true)), (SERVERS, health(0, false))]);
    watched
}

/// Waits until every watcher has seen the final state. A timed-out write may still commit, so each poll reads that
/// state again.
async fn current(harness: &Harness, work: &Work, watched: &[(usize, Watched)]) -> Result<(), String> {
    let client = harness.cluster.client.client();
    let begun = Instant::now();
    loop {
        let mut behind = Vec::new();
        for (watcher, (_, watched)) in watched.iter().enumerate() {
            match watched.now(work, &client).await {
                // An empty KV response has no index, unlike an empty service list.
                Ok(end) if end.is_empty() && watched.subject == ALL_KEYS => {}
                Ok(end) if work.journal.last_sight(watcher).as_ref() == Some(&end) => {}
                Ok(_) => behind.push(format!("{watcher} has not seen the end")),
                Err(error) => behind.push(format!("failed to read the final state for watcher {watcher}: {error}")),
            }
        }
        if behind.is_empty() {
            return Ok(());
        }
        if begun.elapsed() > WATCH_LIMIT {
            return Err(format!("of the watchers, {WATCH_LIMIT:?} after the end: {}", behind.join("; ")));
        }
        sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn process_histories_are_linearizable_and_watchers_see_every_change() {
    let one = number("LICTOR_HISTORY");
    let (first, count) = one
        .map_or((1, number("LICTOR_HISTORIES").unwrap_or(lictor_tests::sized(HISTORIES_SMALL, HISTORIES))), |seed| {
            (seed, 1)
        });
    let begun = Instant::now();
    let mut harness = Harness::build().await;
    let (mut failed, mut operations) = (Vec::new(), 0);
    let mut of_kind: BTreeMap<Kind, u64> = BTreeMap::new();
    for seed in first..first + count {
        let (wrong, journal, faults) = history(&mut harness, seed).await;
        let completed = journal.completed();
        operations += completed;
        KINDS.iter().for_each(|kind| *of_kind.entry(*kind).or_default() += journal.completed_of(*kind));
        if !wrong.is_empty() {
            let wrong = wrong.join("\n");
            let replay = format!("replay: LICTOR_HISTORY={seed} cargo xtask test histories");
            println!("history {seed} under {faults:?} failed:\n{wrong}\n  {replay}");
            failed.push(format!("history {seed} under {faults:?}: {wrong}; {replay}"));
        } else if one.is_some() || count > HISTORIES {
            println!("history {seed}: {completed} operations under {faults:?}: linearizable");
        }
    }
    println!(
        "summary: {count} histories of real processes under two faults at a time, {} failed, none unknown or counted \
         so; {operations} operations completed, of these {of_kind:?}, {:.0} s",
        failed.len(),
        begun.elapsed().as_secs_f64()
    );
    let (damaged, open) = harness.wires.damaged();
    println!("summary: {damaged} connections carried a damaged byte, {open} of them did not end");
    // About one byte in a few hundred is not authenticated: the version in the TLS record header.
    assert!(open <= 1 + damaged / 10, "{open} of {damaged} connections went on after a damaged byte");
    let (strangers, all) = harness.wires.strangers();
    assert!(
        strangers * 4 <= all,
        "the relay could not identify {strangers} of {all} connections, so cuts would miss them"
    );
    // Repeat the failures at the end of the long log.
    assert!(failed.is_empty(), "{}", failed.join("\n"));
}
