//! One simulation run: start servers and clients, inject faults, recover and check the results.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Once};
use std::time::Duration;

use lictor_rpc::Datacenter;
use lictor_runtime::{Rng, SeededRng, Tasks};
use lictor_server::raft::seed_randomness;
use lictor_types::command::KvCommand;
use lictor_types::{
    Answer, Command, Consistency, Credential, Index, KvEntry, KvVerb, Query, QueryOptions, Read, Timestamp,
};
use parking_lot::Mutex;
use tokio::runtime::Builder;
use tokio::time::{Instant, sleep, timeout};

use crate::clients::{Client, ClientContext};
use crate::faults::{Bias, CALM, Nemesis, within};
use crate::history::History;
use crate::network::Network;
use crate::servers::{Launch, SERVERS, ServerHandle, Servers, Shape};
use crate::stopped_clock::StoppedClock;
use crate::trace::Trace;
use crate::watchers::Watcher;
use crate::{checks, groups, invariants, locks, reach};

/// Duration of the fault phase.
const TROUBLE: Duration = Duration::from_secs(20);
/// After the last fault, timeout for a write to succeed and for the servers to converge.
const RECOVERY: Duration = Duration::from_secs(30);
/// How long clients keep running after recovery.
const AFTERMATH: Duration = Duration::from_secs(2);
/// Timeout for clients to finish their last operation.
const CLIENTS_END: Duration = Duration::from_secs(60);
/// Allowance for a busy leader expiring sessions late.
const SESSIONS_SLACK: Duration = Duration::from_secs(2);
/// How often the states of the servers are compared.
const COMPARE_INTERVAL: Duration = Duration::from_millis(150);
/// Polling interval for leader changes.
const WATCH_INTERVAL: Duration = Duration::from_millis(10);

/// Parameters of a run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Plan {
    pub(crate) seed: u64,
    pub(crate) shape: Shape,
    pub(crate) bias: Bias,
    pub(crate) clients: usize,
    pub(crate) think_micros: u64,
    pub(crate) keep_trace: bool,
    pub(crate) talk: bool,
}

impl Plan {
    /// The plan that belongs to `seed`.
    pub(crate) fn of(seed: u64) -> Self {
        let rng = SeededRng::new(seed);
        let small = rng.below(2) == 0;
        let shape = Shape {
            snapshot_entries: if small { 40 } else { 2_000 },
            trailing_logs: if small { 10 } else { 500 },
            segment_bytes: if small { 64 << 10 } else { 256 << 10 },
            servers: SERVERS,
            faulty: None,
            id_reused: false,
            signs: false,
            management: None,
        };
        let clients = 4 + rng.below(3) as usize;
        let think_micros = 20_000 + rng.below(60_000);
        Self { seed, shape, bias: Bias::None, clients, think_micros, keep_trace: false, talk: false }
    }
}

/// Results of a run.
#[derive(Debug, Default)]
pub(crate) struct Report {
    pub(crate) seed: u64,
    pub(crate) violations: Vec<String>,
    pub(crate) acknowledged: u64,
    pub(crate) leader_changes: u64,
    /// Locks that were granted.
    pub(crate) grants: u64,
    /// Committed transactions on groups.
    pub(crate) transactions: u64,
    pub(crate) undecided: u64,
    /// Servers that joined or were replaced.
    pub(crate) member_changes: u64,
    /// Strangers that stood in for a member.
    pub(crate) strangers: u64,
    /// How often the servers compared their states themselves.
    pub(crate) comparisons: u64,
    /// The servers against whose state hash a majority agreed.
    pub(crate) outvoted: BTreeSet<Option<usize>>,
    /// Each set of servers that a leader reported as diverging, also after a tie.
    pub(crate) suspects: BTreeSet<BTreeSet<Option<usize>>>,
    pub(crate) simulated_seconds: u64,
    pub(crate) trace: u64,
    pub(crate) events: u64,
    pub(crate) lines: Vec<String>,
}

/// Runs `plan` on this thread.
pub(crate) fn run(plan: Plan) -> Report {
    let _ = panics();
    let mut report = on_simulated_time(plan.seed, simulate(plan));
    report.violations.extend(panics());
    report
}

/// Runs a future on this thread in virtual time, which advances whenever all tasks are idle.
pub(crate) fn on_simulated_time<T>(seed: u64, what: impl Future<Output = T>) -> T {
    let _stopped = StoppedClock::new();
    seed_randomness(seed);
    let runtime = seeded_builder(seed)
        .enable_time()
        .start_paused(true)
        .build()
        .expect("a runtime without IO needs nothing of the system");
    runtime.block_on(what)
}

#[cfg(tokio_unstable)]
fn seeded_builder(seed: u64) -> Builder {
    let mut builder = Builder::new_current_thread();
    builder.rng_seed(tokio::runtime::RngSeed::from_bytes(&seed.to_le_bytes()));
    builder
}

#[cfg(not(tokio_unstable))]
fn seeded_builder(_: u64) -> Builder {
    panic!("the simulation seeds tokio's scheduler: unset RUSTFLAGS, or add `--cfg tokio_unstable` to it")
}

thread_local! {
    static PANICS: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
}

/// Takes this thread's panics since the last call. Tasks swallow their panics, so only the hook sees them.
pub(crate) fn panics() -> Vec<String> {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let before = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            if tokio::runtime::Handle::try_current().is_ok() {
                PANICS.with_borrow_mut(|panics| panics.push(panic.to_string()));
            } else {
                before(panic);
            }
        }));
    });
    PANICS.with_borrow_mut(std::mem::take)
}

async fn simulate(plan: Plan) -> Report {
    let begun = Instant::now();
    let rng = SeededRng::new(plan.seed ^ 0x5eed);
    let fork = || SeededRng::new(rng.next_u64());
    let trace = Trace::new(plan.keep_trace);
    let tasks = Tasks::new();
    let network = Network::new(rng.next_u64(), CALM, trace.clone());
    let servers = Servers::new(network.clone(), plan.shape, fork(), tasks.clone(), trace.clone());
    let context = ClientContext {
        network: network.clone(),
        servers: servers.clone(),
        history: History::new(),
        trace: trace.clone(),
        tasks: tasks.clone(),
        stop: Arc::new(AtomicBool::new(false)),
    };
    let broken = Arc::new(Mutex::new(Vec::new()));
    if let Err(error) = start_servers(&servers, plan.bias).await {
        broken.lock().push(error);
    }
    let changes = Arc::new(Mutex::new(0));
    tasks.spawn(watch_leaders(servers.clone(), Arc::clone(&changes), trace.clone()));
    let differing = Arc::new(Mutex::new(None));
    tasks.spawn(compare_states(servers.clone(), Arc::clone(&differing)));
    let totals = Arc::new(Mutex::new(HashComparisons::default()));
    tasks.spawn(collect_comparisons(servers.clone(), Arc::clone(&totals)));
    let mut violations = Vec::new();
    violations.extend(writable(&servers).await.err());
    let watchers = Watcher::all(&servers, &context.history);
    watchers.iter().for_each(|watcher| tasks.spawn(watcher.clone().run()));

    let workers = Tasks::new();
    for number in 0..plan.clients {
        let client = Client::new(&context, number, fork(), plan.think_micros);
        workers.spawn_to_end(client.run());
    }
    let nemesis = Nemesis {
        servers: servers.clone(),
        network,
        rng: fork(),
        history: context.history.clone(),
        bias: plan.bias,
        broken: Arc::clone(&broken),
        member_changes: Arc::default(),
        strangers: Arc::default(),
        talk: plan.talk,
    };
    if broken.lock().is_empty() {
        nemesis.run(Instant::now() + TROUBLE).await;
    }
    violations.extend(writable(&servers).await.err());
    sleep(AFTERMATH).await;
    context.stop.store(true, Ordering::Relaxed);
    if !workers.stop(CLIENTS_END).await {
        violations.push("a client did not end its operation".into());
    }
    violations.extend(sessions_end(&servers).await.err());
    violations.extend(servers.fatal().map(|why| format!("a server reported a fatal error: {why}")));
    violations.extend(equal(&servers).await.err());
    violations.append(&mut broken.lock());
    violations.extend(differing.lock().take());
    let totals = std::mem::take(&mut *totals.lock());
    violations.extend(totals.violation());
    are_current(&servers, &watchers, &mut violations).await;
    let undecided = check_history(&servers, &context.history, &mut violations).await;

    tasks.cancel();
    let (trace, events, lines) = trace.finish();
    let leader_changes = *changes.lock();
    let acknowledged = context.history.acknowledged();
    if plan.talk {
        println!("seed {}: {acknowledged} acknowledged, {leader_changes} changes of leader", plan.seed);
    }
    Report {
        seed: plan.seed,
        violations,
        acknowledged,
        leader_changes,
        grants: context.history.grants(),
        transactions: context.history.written(groups::PREFIX),
        undecided,
        member_changes: nemesis.member_changes.load(Ordering::Relaxed),
        strangers: nemesis.strangers.load(Ordering::Relaxed),
        comparisons: totals.last.values().sum(),
        outvoted: totals.outvoted,
        suspects: totals.suspects,
        simulated_seconds: begun.elapsed().as_secs(),
        trace,
        events,
        lines,
    }
}

async fn start_servers(servers: &Servers, bias: Bias) -> Result<(), String> {
    if bias == Bias::Strangers {
        servers.start_as(0, Launch::ALONE).await?;
        writable_at(servers, &[0], RECOVERY).await?;
        servers.take_founder_copy();
    }

    for server in 0..SERVERS {
        servers.start(server).await?;
    }

    if bias != Bias::Strangers {
        return Ok(());
    }

    // Servers that join are learners at first.
    let has_learners = || servers.membership(0).is_some_and(|members| !members.learners.is_empty());
    if !within(RECOVERY, has_learners).await {
        return Err(format!("no server joins within {RECOVERY:?}"));
    }
    writable_at(servers, &[0], RECOVERY).await?;
    if servers.membership(0).is_some_and(|members| members.voters.len() == 1) {
        servers.take_founder_copy();
    }

    // The first fault would take away the only voter.
    let all_vote = || servers.membership(0).is_some_and(|members| members.voters.len() == SERVERS && !members.changing);
    if !within(RECOVERY, all_vote).await {
        return Err(format!("the servers that joined do not vote within {RECOVERY:?}"));
    }
    Ok(())
}

/// Counts leader changes.
async fn watch_leaders(servers: Servers, changes: Arc<Mutex<u64>>, trace: Trace) {
    let mut last = None;
    loop {
        let statuses = servers.statuses();
        let leader = servers.leader();
        let term = leader.and_then(|leader| statuses[leader].as_ref()).map(|status| status.term);
        if let Some(leader) = leader
            && Some((leader, term)) != last
        {
            trace.note(|| format!("server {leader} leads in term {term:?}"));
            if last.is_some_and(|(before, _)| before != leader) {
                *changes.lock() += 1;
            }
            last = Some((leader, term));
        }
        sleep(WATCH_INTERVAL).await;
    }
}

/// Compares the states of the servers as they run: at the same index they have the same hash.
async fn compare_states(servers: Servers, differing: Arc<Mutex<Option<String>>>) {
    let mut hashes: BTreeMap<(Index, Timestamp), (usize, u32)> = BTreeMap::new();
    let mut before = Vec::new();
    loop {
        let states = servers.states();
        for (server, state) in states.iter().enumerate() {
            let Some(state) = state else { continue };
            // Skip an unchanged state, because hashing is slow.
            if before.get(server).and_then(Option::as_ref).is_some_and(|before| Arc::ptr_eq(before, state)) {
                continue;
            }
            let (index, hash) = ((state.index(), state.leader_time()), state.hash());
            let (other, known) = *hashes.entry(index).or_insert((server, hash));
            if known != hash {
                differing.lock().get_or_insert_with(|| {
                    format!("servers {other} and {server} differ at index {}: {known:08x} and {hash:08x}", index.0)
                });
            }
        }
        before = states;
        sleep(COMPARE_INTERVAL).await;
    }
}

/// Results of the servers' own state hash comparisons.
#[derive(Default)]
struct HashComparisons {
    /// Number of comparisons, by server and incarnation.
    last: BTreeMap<(usize, u64), u64>,
    outvoted: BTreeSet<Option<usize>>,
    suspects: BTreeSet<BTreeSet<Option<usize>>>,
}

impl HashComparisons {
    fn violation(&self) -> Option<String> {
        let servers = self.suspects.first()?;
        Some(format!("the servers found that {servers:?} holds another state than most"))
    }
}

/// Checks that every watcher has seen the final state.
async fn are_current(servers: &Servers, watchers: &[Watcher], violations: &mut Vec<String>) {
    let Some((entries, _)) = everything(servers).await else { return };
    for watcher in watchers {
        let watched = entries.iter().filter(|entry| entry.key.starts_with(watcher.prefix));
        let watched = watched.map(|entry| (entry.key.clone(), entry.modify_index)).collect();
        violations.extend(watcher.is_current(&watched).await.err());
    }
}

/// Checks that all sessions, no longer renewed, expire within twice their TTL.
async fn sessions_end(servers: &Servers) -> Result<(), String> {
    let limit = locks::TTL_MOST * 2 + SESSIONS_SLACK;
    let begun = Instant::now();
    loop {
        let left: Vec<String> = match read(servers, Query::Sessions).await.map(|read| read.answer) {
            Some(Answer::Sessions(sessions)) => sessions.into_iter().map(|session| session.id).collect(),
            _ => vec!["unknown".into()],
        };
        if left.is_empty() {
            return Ok(());
        }
        if begun.elapsed() > limit {
            return Err(format!("unrenewed sessions still exist after {limit:?}: {left:?}"));
        }
        sleep(Duration::from_millis(250)).await;
    }
}

/// Collects the results of the servers' own state hash comparisons.
async fn collect_comparisons(servers: Servers, totals: Arc<Mutex<HashComparisons>>) {
    let server_with = |id: &String| (0..=SERVERS).find(|server| servers.id(*server).as_ref() == Some(id));
    // A server has no ID while it is down, so each ID is resolved once.
    let mut resolved = BTreeMap::new();

    loop {
        for ServerHandle { datacenter, life, .. } in servers.handles() {
            let comparisons = datacenter.comparisons();
            let mut totals = totals.lock();
            totals.last.insert(life, comparisons.count);

            let mut resolve = |id: String| *resolved.entry(id).or_insert_with_key(server_with);
            totals.outvoted.extend(datacenter.outvoted_servers().into_iter().map(&mut resolve));
            if !comparisons.differing.is_empty() {
                totals.suspects.insert(comparisons.differing.into_keys().map(resolve).collect());
            }
        }
        sleep(COMPARE_INTERVAL).await;
    }
}

/// A write is acknowledged in time.
async fn writable(servers: &Servers) -> Result<(), String> {
    let all: Vec<usize> = (0..SERVERS).collect();
    writable_at(servers, &all, RECOVERY).await
}

/// One of these servers acknowledges a write in time.
pub(crate) async fn writable_at(servers: &Servers, some: &[usize], limit: Duration) -> Result<(), String> {
    let tried = async {
        for server in some.iter().copied().cycle() {
            let command = KvCommand { verb: KvVerb::Set, key: "alive".into(), value: b"yes".to_vec(), flags: 0 };
            if let Some(handle) = servers.handle(server) {
                let anonymous = Credential::anonymous();
                if reach::at(&handle, handle.datacenter.write(&anonymous, Command::Kv(command))).await.is_some() {
                    return;
                }
            }
            sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(limit, tried)
        .await
        .map_err(|_| format!("no write was acknowledged at {some:?} within {limit:?}: {:?}", servers.statuses()))
}

/// All servers hold the same state in time.
async fn equal(servers: &Servers) -> Result<(), String> {
    let begun = Instant::now();
    loop {
        let states: Vec<_> = servers.states().into_iter().flatten().collect();
        let seen: Vec<((Index, Timestamp), u32)> =
            states.iter().map(|state| ((state.index(), state.leader_time()), state.hash())).collect();
        for (one, two) in [(0, 1), (0, 2), (1, 2)] {
            if let (Some(one), Some(two)) = (seen.get(one), seen.get(two))
                && one.0 == two.0
                && one.1 != two.1
            {
                return Err(format!("servers differ at the same index: {seen:?}"));
            }
        }
        if seen.len() == SERVERS && seen.iter().all(|it| *it == seen[0]) {
            return Ok(());
        }
        if begun.elapsed() > RECOVERY {
            return Err(format!(
                "servers are not equal {RECOVERY:?} after the faults: {seen:?}, {:?}",
                servers.statuses()
            ));
        }
        sleep(Duration::from_millis(50)).await;
    }
}

/// Checks the history against the final state. Returns the number of undecided keys.
pub(crate) async fn check_history(servers: &Servers, history: &History, violations: &mut Vec<String>) -> u64 {
    let Some(entries) = everything(servers).await else {
        violations.push("the state cannot be read at the end".into());
        return 0;
    };
    let (mut operations, locks, nodes, seen) = history.take();
    violations.extend(seen);
    violations.extend(crate::changes::check(servers, &operations).err());
    // Append a final read of every key, which must fit its history.
    let keys: BTreeSet<String> = operations.iter().map(|operation| operation.key.clone()).collect();
    for key in keys.into_iter().filter(|key| !key.starts_with("unique/")) {
        let value = if key.starts_with(checks::PREFIX) {
            read(servers, checks::query_of(&key)).await.as_ref().map(checks::value_of)
        } else {
            stored(&key, &entries.0)
        };
        operations.push(last_read(&key, value.unwrap_or_default()));
    }
    let mut findings = invariants::check(&operations, &entries.0);
    locks::check(locks, &entries.0, &mut findings);
    violations.extend(findings.broken);
    for node in nodes {
        if !entries.1.contains(&node) {
            violations.push(format!("the registration of {node} was acknowledged, and it is not in the catalog"));
        }
    }
    findings.undecided as u64
}

/// The stored value of a key or group.
fn stored(key: &str, entries: &[KvEntry]) -> Option<crate::history::Value> {
    let key = if key.starts_with(groups::PREFIX) { groups::first_key(key) } else { key.to_owned() };
    let entry = entries.iter().find(|entry| entry.key == key)?;
    std::str::from_utf8(&entry.value).ok()?.parse().ok()
}

fn last_read(key: &str, value: crate::history::Value) -> crate::history::Operation {
    let output = crate::history::Output::Read { value, index: Index(u64::MAX) };
    crate::history::Operation {
        key: key.to_owned(),
        action: crate::history::Action::Get,
        began: u64::MAX - 1,
        ended: Some(u64::MAX),
        output,
        stale_at: None,
    }
}

/// A consistent read after recovery.
async fn read(servers: &Servers, query: Query) -> Option<Read> {
    let handle = servers.handle(0)?;
    let freshness = QueryOptions { consistency: Consistency::Consistent, block: None };
    reach::at(&handle, handle.datacenter.read(&Credential::anonymous(), query, freshness)).await
}

/// All entries and all nodes.
async fn everything(servers: &Servers) -> Option<(Vec<KvEntry>, Vec<String>)> {
    let entries = read(servers, Query::KvList(String::new())).await?;
    let nodes = read(servers, Query::Nodes(Default::default())).await?;
    match (entries.answer, nodes.answer) {
        (Answer::KvEntries(entries), Answer::Nodes(nodes)) => {
            Some((entries, nodes.into_iter().map(|node| node.name.to_string()).collect()))
        }
        _ => None,
    }
}
