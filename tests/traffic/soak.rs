//! Runs a pair under a memory limit, with abusive clients beside a well-behaved one that must lose no call.
//!
//! Each proxy has a cgroup, and must return to near its idle size afterwards. With cgroup v1, socket buffers do not count
//! toward the limit.

mod abuse;
mod application;
mod client;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use lictor_runtime::{SeededRng, shuffle};
use lictor_tests::cgroup::Cgroup;
use lictor_tests::size::setting;
use lictor_tests::{eventually, sized, skipped};
use parking_lot::Mutex;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::time::{Instant, MissedTickBehavior, interval, interval_at, timeout, timeout_at};

use crate::pair::Pair;
use crate::process::Process;
use abuse::Abuse;
pub(crate) use application::{Application, messages};
pub(crate) use client::{Call, Client};

/// The default limit of a sidecar in a pod.
const MEMORY_LIMIT: u64 = 128 << 20;
/// How far above its idle size a proxy may stay. The bursts leave pooled connections, which live for 60 s.
const IDLE_MARGIN_MIB: u64 = 24;
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(15);
const CALL_INTERVAL: Duration = Duration::from_millis(50);
/// Only a call that hangs takes this long, unless the soak has less than about two thirds of a core.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);
/// Proxies renew their certificates within this time of a rotation.
const ROTATION_INTERVAL: Duration = Duration::from_secs(30);
/// The CA trusts no more previous roots than this.
const ROTATIONS_MAX: u32 = 8;

/// What happened during the soak.
#[derive(Default)]
struct Record {
    calls: usize,
    slowest: Duration,
    failures: Vec<String>,
    /// The hashes of the caller's certificates that the application saw.
    certificates: BTreeSet<String>,
    /// The abuses in progress.
    active: Vec<Abuse>,
    rounds: usize,
    peak_mib: u64,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn well_behaved_client_loses_no_call_and_memory_returns() {
    let cgroups = match ["web", "api"].map(|name| Cgroup::create(name, MEMORY_LIMIT)) {
        [Ok(web), Ok(api)] => [web, api],
        [Err(reason), _] | [_, Err(reason)] => return skipped("the proxy under a memory limit", &reason),
    };
    // The clients and the application of a burst are both in this process.
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).expect("the soft limit may be raised");
    let application = Application::start().await;
    let pair = Pair::start(application.address, "http", &cgroups).await;
    let memory = || pair.proxies.iter().map(Process::memory_mib).collect::<Vec<_>>();
    let (idle, record) = (memory(), Arc::new(Mutex::new(Record::default())));
    let duration = Duration::from_secs(setting("LICTOR_SOAK_SECONDS").unwrap_or(sized(60, 600)));
    let (start, end) = (Instant::now(), Instant::now() + duration);

    let (upstream, shared) = (pair.upstream, Arc::clone(&record));
    let abusers = tokio::task::spawn_blocking(move || abuse_until(end, upstream, &shared));
    let background = async { tokio::join!(rotate_roots(&pair, duration), sample_memory(&pair, &record)) };
    let calls = Call::ALL.map(|call| behave(pair.upstream, call, start..end, &record));
    drop(tokio::join!(timeout_at(end, background), join_all(calls)));
    abusers.await.expect("the abusive clients do not panic");

    let Record { calls, slowest, failures, certificates, rounds, peak_mib, .. } = std::mem::take(&mut *record.lock());
    println!("summary: {calls} calls beside {rounds} rounds of abuse in {duration:?}, the slowest in {slowest:.1?}");
    println!("summary: a proxy held up to {peak_mib} MiB");
    assert_eq!(cgroups.each_ref().map(Cgroup::oom_kills), [0, 0], "OOM kills of the proxies of web and api");
    let first = &failures[..failures.len().min(30)];
    assert!(failures.is_empty(), "{} of {calls} calls failed:\n{}", failures.len(), first.join("\n"));
    assert!(certificates.len() > 1 || duration <= ROTATION_INTERVAL, "the caller's certificate was never renewed");
    let after = eventually("memory returns to idle", RECOVERY_TIMEOUT, async || {
        let now = memory();
        let is_idle = now.iter().zip(&idle).all(|(now, idle)| (1..=idle + IDLE_MARGIN_MIB).contains(now));
        if is_idle { Ok(now) } else { Err(format!("the proxies hold {now:?} MiB, and held {idle:?} MiB before")) }
    })
    .await;
    println!("summary: the proxies held {idle:?} MiB before the soak and {after:?} MiB after it");
}

/// Makes one kind of call at a steady pace, without retries.
async fn behave(address: SocketAddr, call: Call, period: std::ops::Range<Instant>, record: &Mutex<Record>) {
    let (mut client, mut ticks) = (Client::new(address), interval(CALL_INTERVAL));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while ticks.tick().await < period.end {
        let began = Instant::now();
        let result = timeout(CALL_TIMEOUT, client.call(call)).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
        let mut record = record.lock();
        record.calls += 1;
        record.slowest = record.slowest.max(began.elapsed());
        match result {
            Ok(certificate) => record.certificates.extend(certificate),
            Err(error) => {
                let failure =
                    format!("{call:?} at {:.1?}, during {:?}: {error:?}", period.start.elapsed(), record.active);
                record.failures.push(failure);
                client = Client::new(address);
            }
        }
    }
}

/// Runs the abusive clients on a runtime of their own, so that they delay the other client only through the proxies.
fn abuse_until(end: Instant, address: SocketAddr, record: &Mutex<Record>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let lanes = [Abuse::SLOW_READERS, Abuse::CHURN].map(|abuses| abuse(address, abuses, record));
    runtime.block_on(async { timeout_at(end, join_all(lanes)).await.expect_err("only the deadline ends the abuse") });
}

/// Runs `abuses` one after the other, in changing order, until cancelled.
async fn abuse(address: SocketAddr, mut abuses: [Abuse; 3], record: &Mutex<Record>) {
    let rng = SeededRng::new(0);
    loop {
        shuffle(&mut abuses, &rng);
        for abuse in abuses {
            record.lock().active.push(abuse);
            abuse.run(address).await;
            let mut record = record.lock();
            record.active.retain(|active| *active != abuse);
            record.rounds += 1;
        }
    }
}

async fn rotate_roots(pair: &Pair, duration: Duration) {
    let period = ROTATION_INTERVAL.max(duration / ROTATIONS_MAX);
    // The first calls still see the original certificate.
    let mut ticks = interval_at(Instant::now() + Duration::from_secs(1), period);
    for key_bits in [384, 256].into_iter().cycle() {
        ticks.tick().await;
        pair.rotate_root(key_bits).await;
    }
}

async fn sample_memory(pair: &Pair, record: &Mutex<Record>) {
    let mut ticks = interval(CALL_INTERVAL);
    loop {
        ticks.tick().await;
        let mut record = record.lock();
        record.peak_mib = pair.proxies.iter().map(Process::memory_mib).fold(record.peak_mib, u64::max);
    }
}
