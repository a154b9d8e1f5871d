//! The built-in proxy beside Envoy and HAProxy: a pair of each, with certificates from one agent, in alternating rounds.
//!
//! ```text
//! load ─> caller's proxy ═══ mTLS ═══> service's proxy ─> application      load and application are threads of this process
//! ```
//!
//! `tcp` and `http` carry the same HTTP/1.1 requests. With `http` and `grpc`, each request also passes an L7 intention.

pub(crate) mod builds;
mod envoy;
mod grpc;
mod haproxy;
mod leaf;
mod open_connections;
mod pair;
pub(crate) mod reuse;
pub(crate) mod traffic;

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::ensure;
use lictor_tests::debian::{HAPROXY, HAPROXY_2_6};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::agents::{Process, address, eventually, get};
use crate::paired::{FAILED, Row, Table, cost, rate};
use crate::report::heading;
use crate::{Common, train};
use pair::{Implementation, Mesh, Pair};
use traffic::{Application, Shape};

/// The response size of a usual request.
pub(crate) const SMALL: usize = 64;
/// The response size of one bulk stream.
const BULK: usize = 32 << 20;
/// What each idle connection has carried before its memory is measured.
const CARRIED: usize = 1_200_000;
/// Time for idle connections to free their buffers, and for the allocator to return them.
pub(crate) const REST: Duration = Duration::from_secs(5);

/// The goal of a proxy's rates: this many times the better peer's.
pub(crate) const GOAL: f64 = 1.25;
pub(crate) const SYSTEMS: [&str; 4] = ["Lictor", "Envoy", "HAProxy", "HAProxy"];

const REQUEST_ROWS: [Row; 10] = [
    rate("requests/s", 0).target(GOAL),
    cost("CPU per request, µs", 1),
    cost("added p50 at 1,000/s, µs", 0),
    cost("added p99 at 1,000/s, µs", 0),
    cost("CPU at 1,000/s, cores", 3),
    rate("new connections/s", 0),
    cost("CPU per new connection, µs", 0),
    rate("one stream, Gbit/s", 2).target(GOAL),
    cost("CPU per byte, ns", 2),
    FAILED,
];
const EMPTY_MEMORY: Row = cost("memory without connections, MB", 1);
const CONNECTION_MEMORY: Row = cost("memory per idle connection, KiB", 1);
/// The goal is three quarters of HAProxy's CPU.
const BARE_ROWS: [Row; 3] = [rate("requests/s", 0), cost("CPU per request, µs", 1).target(1.33), FAILED];
/// The goal is 0.85 of HAProxy's CPU.
const GRPC_ROWS: [Row; 3] = [rate("calls/s", 0), cost("CPU per call, µs", 1).target(1.18), FAILED];

/// The protocol of the measured service.
#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Protocol {
    Tcp,
    Http,
    /// Without `x-forwarded-client-cert`, which HAProxy does not send either.
    BareHttp,
    Grpc,
}

impl Protocol {
    fn name(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Http | Self::BareHttp => "http",
            Self::Grpc => "grpc",
        }
    }

    fn title(self) -> &'static str {
        match self {
            Self::Tcp => "TCP",
            Self::Http => "HTTP/1.1",
            Self::BareHttp => "HTTP/1.1 without the certificate header",
            Self::Grpc => "gRPC",
        }
    }

    fn start_application(self, host: &str) -> anyhow::Result<Application> {
        match self {
            Self::Tcp | Self::Http | Self::BareHttp => Application::start(host, traffic::serve),
            Self::Grpc => Application::start(host, grpc::serve),
        }
    }

    /// The method and the path prefix that the service's intention allows.
    fn allowed_request(self) -> Option<(&'static str, &'static str)> {
        match self {
            Self::Tcp => None,
            Self::Http | Self::BareHttp => Some(("GET", "/bytes/")),
            Self::Grpc => Some(("POST", "/bench.Echo/")),
        }
    }
}

/// The proxies that ours is compared with.
#[derive(clap::Args)]
pub(crate) struct Peers {
    /// The Envoy binary; by default that of the tests, fetched into the cache. In `proxy` it runs with two workers.
    #[arg(long, value_name = "PATH")]
    envoy: Option<PathBuf>,
    /// The HAProxy binary; by default Debian's newest, fetched into the cache. In `proxy` it runs with one thread.
    #[arg(long, value_name = "PATH")]
    haproxy: Option<PathBuf>,
    /// A second version of HAProxy; by default Debian's 2.6. Each row shows the better of the two.
    #[arg(long, value_name = "PATH")]
    other_haproxy: Option<PathBuf>,
}

impl Peers {
    /// The binaries of Envoy and both HAProxies. Also raises the limit of open files, which all proxies inherit.
    pub(crate) fn prepare(&self) -> anyhow::Result<(PathBuf, [PathBuf; 2])> {
        let envoy = crate::binary(self.envoy.as_deref(), lictor_tests::envoy::binary)?;
        let haproxy = crate::binary(self.haproxy.as_deref(), |cache| HAPROXY.launcher(cache))?;
        let other_haproxy = crate::binary(self.other_haproxy.as_deref(), |cache| HAPROXY_2_6.launcher(cache))?;

        let maximum = getrlimit(Resource::Nofile).maximum;
        setrlimit(Resource::Nofile, Rlimit { current: Some(maximum.unwrap_or(u64::MAX).min(65_536)), maximum })?;
        Ok((envoy, [haproxy, other_haproxy]))
    }
}

/// Flags of `proxy`.
#[derive(clap::Args)]
pub(crate) struct Flags {
    #[command(flatten)]
    common: Common,
    #[command(flatten)]
    peers: Peers,
    /// The protocols to measure.
    #[arg(long, value_delimiter = ',', default_value = "tcp,http,bare-http,grpc")]
    protocols: Vec<Protocol>,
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
    let (envoy, haproxies) = flags.peers.prepare()?;
    heading(&lictor);
    print_versions(&envoy, &haproxies);
    let agent = start_agent(&lictor, directory.path())?;
    let mesh = Mesh { lictor: &lictor, agent: &agent, directory: directory.path(), pairs: Cell::new(0) };
    let duration = Duration::from_secs(flags.seconds);
    let table = Table::begin(&SYSTEMS);
    for &protocol in &flags.protocols {
        let application = protocol.start_application(&agent.address)?;
        let start = |proxy| mesh.start(proxy, protocol, application.address);
        let haproxy =
            |version: usize, buffer_bytes| start(Implementation::HaProxy { binary: &haproxies[version], buffer_bytes });
        let pairs = [
            start(Implementation::BuiltIn)?,
            start(Implementation::Envoy(&envoy))?,
            haproxy(0, haproxy::DEFAULT_BUFFER)?,
            haproxy(1, haproxy::DEFAULT_BUFFER)?,
        ];

        if protocol == Protocol::Grpc {
            table.measure(protocol.title(), &GRPC_ROWS, flags.rounds, |at| grpc_round(&pairs[at], duration))?;
            continue;
        }
        if protocol == Protocol::BareHttp {
            table.measure(protocol.title(), &BARE_ROWS, flags.rounds, |at| bare_round(&pairs[at], duration))?;
            continue;
        }

        // First, while no other load has left memory behind. With 1,000 TCP connections, a sidecar should have 11.5 MiB.
        let memory_rows = [EMPTY_MEMORY, CONNECTION_MEMORY.limit(if protocol == Protocol::Tcp { 16.6 } else { 4.0 })];
        table.measure(protocol.title(), &memory_rows, 1, |at| idle_memory(&pairs[at], flags))?;
        let bulk_pairs = [&pairs[0], &pairs[1], &haproxy(0, haproxy::BULK_BUFFER)?, &haproxy(1, haproxy::BULK_BUFFER)?];
        table.measure(protocol.title(), &REQUEST_ROWS, flags.rounds, |at| {
            round(&pairs[at], bulk_pairs[at], &application, duration)
        })?;
    }
    Ok(())
}

/// Puts a pair of built-in proxies of each protocol under load.
pub(crate) fn train(lictor: &Path, directory: &Path) -> anyhow::Result<()> {
    let agent = start_agent(lictor, directory)?;
    let mesh = Mesh { lictor, agent: &agent, directory, pairs: Cell::new(0) };

    for protocol in [Protocol::Tcp, Protocol::Http, Protocol::Grpc] {
        let application = protocol.start_application(&agent.address)?;
        let pair = mesh.start(Implementation::BuiltIn, protocol, application.address)?;

        if protocol == Protocol::Grpc {
            let calls = grpc::run(pair.upstream, 3 * train::DURATION)?;
            ensure!(calls.failed == 0, "{} calls of the training failed", calls.failed);
        } else {
            train::send_requests(pair.upstream)?;
        }
    }
    Ok(())
}

pub(crate) fn start_agent(lictor: &Path, directory: &Path) -> anyhow::Result<Process> {
    let host = address(1);
    let arguments = ["agent".to_owned(), "-dev".to_owned(), format!("-bind={host}"), format!("-client={host}")];
    let agent = Process::start(lictor, directory, "agent", &host, &arguments)?;

    eventually("the agent has a CA", || get(&agent.http(), "/v1/connect/ca/roots"))?;
    Ok(agent)
}

/// Prints the versions of the peers as a table.
fn print_versions(envoy: &Path, haproxies: &[PathBuf; 2]) {
    let version = |binary: &Path, flag: &str| {
        let output = Command::new(binary).arg(flag).output().map(|it| it.stdout).unwrap_or_default();
        let output = String::from_utf8_lossy(&output);
        let is_version = |word: &&str| word.starts_with(char::is_numeric) && word.matches('.').count() == 2;
        output.split([' ', '/', '-']).find(is_version).unwrap_or("unknown").to_owned()
    };

    let haproxies = Vec::from_iter(haproxies.iter().map(|binary| version(binary, "-v"))).join(" and ");
    let versions = format!("Envoy {}, HAProxy {haproxies}", version(envoy, "--version"));
    println!("\n| what | value |\n|---|---|\n| other proxies | {versions} |");
}

fn bare_round(pair: &Pair, duration: Duration) -> anyhow::Result<[f64; BARE_ROWS.len()]> {
    let shape = Shape { connections: 64, response_bytes: SMALL, interval: None, reconnects: false };
    let (requests, cpu) = pair.measure(|upstream| shape.run(upstream, duration))?;
    Ok([requests.rate(), cpu / requests.count() * 1e6, requests.failed.into()])
}

fn grpc_round(pair: &Pair, duration: Duration) -> anyhow::Result<[f64; GRPC_ROWS.len()]> {
    let (calls, cpu) = pair.measure(|upstream| grpc::run(upstream, duration))?;
    Ok([calls.rate(), cpu / calls.count() * 1e6, calls.failed.into()])
}

fn round(
    pair: &Pair,
    bulk_pair: &Pair,
    application: &Application,
    duration: Duration,
) -> anyhow::Result<[f64; REQUEST_ROWS.len()]> {
    let measure = |shape: Shape| pair.measure(|upstream| shape.run(upstream, duration));
    let usual = Shape { connections: 1, response_bytes: SMALL, interval: None, reconnects: false };
    let paced = Shape { connections: 4, interval: Some(Duration::from_millis(4)), ..usual };
    let (busy, busy_cpu) = measure(Shape { connections: 64, ..usual })?;
    let (direct, (calm, calm_cpu)) = (paced.run(application.address, duration)?, measure(paced)?);
    let added = |share| (calm.quantile(share) - direct.quantile(share)) * 1e6;
    let (fresh, fresh_cpu) = measure(Shape { connections: 16, reconnects: true, ..usual })?;
    let (bulk, bulk_cpu) =
        bulk_pair.measure(|upstream| Shape { response_bytes: BULK, ..usual }.run(upstream, duration))?;
    Ok([
        busy.rate(),
        busy_cpu / busy.count() * 1e6,
        added(0.5),
        added(0.99),
        calm_cpu / calm.elapsed.as_secs_f64(),
        fresh.rate(),
        fresh_cpu / fresh.count() * 1e6,
        bulk.rate() * BULK as f64 * 8.0 / 1e9,
        bulk_cpu / (bulk.count() * BULK as f64) * 1e9,
        (busy.failed + calm.failed + fresh.failed + bulk.failed).into(),
    ])
}

/// The pair's private memory in MB, and the KiB that each idle connection adds after it has carried [`CARRIED`].
fn idle_memory(pair: &Pair, flags: &Flags) -> anyhow::Result<[f64; 2]> {
    let before = pair.private_memory()?;
    let open = traffic::open(pair.upstream, flags.idle_connections, CARRIED)?;
    std::thread::sleep(REST);
    Ok([before / 1e6, (pair.private_memory()? - before) / open.len() as f64 / 1024.0])
}
