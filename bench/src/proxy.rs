//! The built-in proxy beside Envoy: a pair of each, configured by one agent, measured in turns.
//!
//! ```text
//! load ─> caller's proxy ═══ mTLS ═══> service's proxy ─> application      load and application are threads of this process
//! ```
//!
//! Both protocols carry the same HTTP/1.1 requests. With `http`, each request also passes an L7 intention.

mod pair;
mod traffic;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::Common;
use crate::agents::{Process, address, eventually, get};
use crate::report::{heading, median, spread};
use pair::Pair;
use traffic::{Application, Shape};

/// The response size of a usual request.
const SMALL: usize = 64;
/// What each idle connection has carried before its memory is measured.
const CARRIED: usize = 1_200_000;
/// Time for idle connections to free their buffers, and for the allocator to return them.
const REST: Duration = Duration::from_secs(5);

/// Each row's name, its digits, and its goal for TCP and for HTTP as ours divided by Envoy's.
const ROWS: [(&str, usize, [&str; 2]); 8] = [
    ("requests/s, 64 connections", 0, ["≥ 1.7", "≥ 3"]),
    ("CPU per request there, µs", 1, ["≤ 0.45", "≤ 0.3"]),
    ("added p50 at 1,000/s, µs", 0, ["≤ 0.7", "≤ 0.4"]),
    ("added p99 at 1,000/s, µs", 0, ["≤ 0.8", "≤ 0.5"]),
    ("CPU at 1,000/s, cores", 3, ["≤ 0.6", "≤ 0.33"]),
    ("new connections/s; with TCP, full handshakes", 0, ["≥ 1.5", ""]),
    ("one stream, Gbit/s", 2, ["≥ 1.25", ""]),
    ("CPU per byte there, ns", 2, ["≤ 0.75", ""]),
];
const MEMORY_GOALS: [&str; 2] = ["≤ 0.5", "≤ 0.8"];

/// Flags of `proxy`.
#[derive(clap::Args)]
pub(crate) struct Flags {
    #[command(flatten)]
    common: Common,
    /// The Envoy binary. It runs with two workers.
    #[arg(long, value_name = "PATH")]
    envoy: PathBuf,
    /// Rounds of each measurement; the table shows their median and range.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Duration of each measurement.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    /// Idle connections whose memory is measured.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..))]
    idle_connections: u32,
}

/// Measures and prints.
pub(crate) fn run(flags: &Flags) -> anyhow::Result<()> {
    let (lictor, directory) = (flags.common.lictor()?, flags.common.directory()?);
    let envoy = flags.envoy.canonicalize().with_context(|| format!("no Envoy at {}", flags.envoy.display()))?;
    heading(&lictor);
    // Envoy inherits the limit.
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: Some(maximum.unwrap_or(u64::MAX).min(65_536)), maximum })?;
    let host = address(1);
    let arguments = ["agent".to_owned(), "-dev".to_owned(), format!("-bind={host}"), format!("-client={host}")];
    let agent = Process::start(&lictor, directory.path(), "agent", &host, &arguments)?;
    eventually("the agent has a CA", || get(&agent.http(), "/v1/connect/ca/roots"))?;
    let application = Application::start(&host)?;
    for (at, protocol) in ["tcp", "http"].into_iter().enumerate() {
        let start =
            |number, envoy| Pair::start(&lictor, envoy, &agent, (protocol, number), &application, directory.path());
        let pairs = [start(2 * at, None)?, start(2 * at + 1, Some(&*envoy))?];
        // First, while no other load has left memory behind.
        let memory = [idle_memory(&pairs[0], flags)?, idle_memory(&pairs[1], flags)?];
        let mut rounds = [Vec::new(), Vec::new()];
        for _ in 0..flags.rounds {
            for (pair, rounds) in pairs.iter().zip(&mut rounds) {
                rounds.push(round(pair, &application, Duration::from_secs(flags.seconds))?);
            }
        }
        println!("\n| {protocol}, both proxies together | ours | Envoy | ratio | goal |\n|---|---|---|---|---|");
        for (row, (name, digits, goals)) in ROWS.into_iter().enumerate() {
            print_row(name, digits, rounds.each_ref().map(|it| it.iter().map(|round| round[row]).collect()), goals[at]);
        }
        print_row("private memory without connections, MB", 1, memory.map(|(before, _)| vec![before / 1e6]), "");
        print_row(
            "private memory per idle connection, KiB",
            1,
            memory.map(|(_, each)| vec![each / 1024.0]),
            MEMORY_GOALS[at],
        );
    }
    Ok(())
}

fn print_row(name: &str, digits: usize, [ours, envoys]: [Vec<f64>; 2], goal: &str) {
    let (shown, envoys_shown) = (spread(&ours, digits), spread(&envoys, digits));
    println!("| {name} | {shown} | {envoys_shown} | {:.2} | {goal} |", median(ours) / median(envoys));
}

/// One value for each of [`ROWS`].
fn round(pair: &Pair, application: &Application, duration: Duration) -> anyhow::Result<[f64; ROWS.len()]> {
    let measure = |shape: Shape| {
        let before = pair.cpu_time()?;
        let result = shape.run(pair.upstream, duration)?;
        anyhow::Ok((result, pair.cpu_time()?.saturating_sub(before).as_secs_f64()))
    };
    let usual = Shape { connections: 1, response_bytes: SMALL, interval: None, reconnects: false };
    let paced = Shape { connections: 4, interval: Some(Duration::from_millis(4)), ..usual };
    let (busy, busy_cpu) = measure(Shape { connections: 64, ..usual })?;
    let (direct, (calm, calm_cpu)) = (paced.run(application.address, duration)?, measure(paced)?);
    let added = |share| (calm.quantile(share).as_secs_f64() - direct.quantile(share).as_secs_f64()) * 1e6;
    let (fresh, _) = measure(Shape { connections: 16, reconnects: true, ..usual })?;
    let bulk_bytes = 32 << 20;
    let (bulk, bulk_cpu) = measure(Shape { response_bytes: bulk_bytes, ..usual })?;
    Ok([
        busy.rate(),
        busy_cpu / busy.count() * 1e6,
        added(0.5),
        added(0.99),
        calm_cpu / calm.elapsed.as_secs_f64(),
        fresh.rate(),
        bulk.rate() * bulk_bytes as f64 * 8.0 / 1e9,
        bulk_cpu / (bulk.count() * bulk_bytes as f64) * 1e9,
    ])
}

/// The pair's private memory in bytes, and how much each idle connection adds after it has carried [`CARRIED`].
fn idle_memory(pair: &Pair, flags: &Flags) -> anyhow::Result<(f64, f64)> {
    let before = pair.private_memory()?;
    let open = traffic::open(pair.upstream, flags.idle_connections, CARRIED)?;
    std::thread::sleep(REST);
    Ok((before, (pair.private_memory()? - before) / open.len() as f64))
}
