//! Benchmarks. Each report includes the command that produced it; none passes or fails.
//!
//! ```text
//! kv, idle, start, failover, compare, dns, growth ─> agents: processes on 127.x ─> load: keep-alive connections ─> report
//! ```
//!
//! Invariants
//! - Every run is bounded in time and kills only the processes that it started.
//! - Servers are durable: their data directories are on the disk whose fsync latency the report shows.

mod address_table;
mod agents;
mod catalog_sync;
mod compare;
mod connection;
mod disk;
mod egress;
mod etcd;
mod failover;
mod fleet;
mod gateway;
mod growth;
mod history;
mod http1;
mod idle;
mod isolation;
mod kind;
mod kubernetes;
mod kv;
mod load;
mod only;
mod paired;
mod peering;
mod proxy;
mod ratio;
mod report;
mod resilience;
mod start;
mod train;

use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::{Parser, Subcommand};

/// Measures Lictor on this machine.
#[derive(Parser)]
struct Arguments {
    #[command(subcommand)]
    bench: Bench,
}

#[derive(Subcommand)]
enum Bench {
    /// KV throughput on three durable servers, and single-client latency
    Kv(kv::Flags),
    /// Compare Lictor with Consul and etcd, with ratios and targets
    Compare(compare::Flags),
    /// Compare Lictor's DNS with Consul's, using dnsperf
    Dns(compare::dns::Flags),
    /// Run only the load generator, against a running server
    Load(only::Flags),
    /// Time from kill -9 of the leader to the next acknowledged write
    Failover(failover::Flags),
    /// Server CPU per operation at a usual size of each table, and at ten times it
    Growth(growth::Flags),
    /// KV writes with the history of changes, beside servers without it
    History(history::Flags),
    /// Private memory, RSS and PSS of an idle server, client agent and sidecar
    Idle(Common),
    /// Memory, CPU and lag of the address table with thousands of Services; needs root
    AddressTable(address_table::Flags),
    /// Lag and idle writes of catalog sync with thousands of Services, in both directions; needs root
    CatalogSync(catalog_sync::Flags),
    /// Cost of starts, churn, changes and restarts with thousands of sidecars on three servers; needs root
    Fleet(fleet::Flags),
    /// The child process of `fleet`
    #[command(hide = true)]
    FleetPublisher(fleet::publisher::Flags),
    /// Compare a pair of built-in proxies with a pair of Envoys, over TCP and HTTP, with ratios and goals
    Proxy(proxy::Flags),
    /// TCP connections that reuse mTLS connections, beside proxies that make a handshake for each
    Reuse(proxy::reuse::Flags),
    /// The built-in proxy beside that of another build, such as the last release
    Builds(proxy::builds::Flags),
    /// CPU of a connection that an egress policy allows, beside a plain relay, and the memory of 100,000 names
    Egress(egress::Flags),
    /// Compare the built-in proxy with Envoy beside a sick instance, and on long and narrow links; needs root
    Resilience(resilience::Flags),
    /// Compare a gateway with Envoy and HAProxy, at one and at thousands of routes, and time its route changes
    Gateway(gateway::Flags),
    /// Time changes across a peering, and compare the mesh gateway with Envoy
    Peering(peering::Flags),
    /// Time from exec to the first response of `agent -dev`
    Start(start::Flags),
    /// Run the load from which `cargo xtask package` takes its profile
    Train(Common),
}

/// Flags shared by all benchmarks that start processes.
#[derive(clap::Args)]
struct Common {
    /// The lictor binary; by default the one next to this binary, in target/release.
    #[arg(long, value_name = "PATH")]
    lictor: Option<PathBuf>,
    /// Parent of the data directories. Must be on a disk, not tmpfs.
    #[arg(long, value_name = "DIRECTORY")]
    directory: Option<PathBuf>,
}

impl Common {
    fn lictor(&self) -> anyhow::Result<PathBuf> {
        let binary = match &self.lictor {
            Some(path) => path.clone(),
            None => std::env::current_exe()?.with_file_name("lictor"),
        };
        let missing = || {
            format!("no binary at {}: build it with `cargo build --release` or pass --lictor PATH", binary.display())
        };
        binary.canonicalize().with_context(missing)
    }

    fn directory(&self) -> anyhow::Result<tempfile::TempDir> {
        let base = self.directory.clone().unwrap_or_else(std::env::temp_dir);
        tempfile::tempdir_in(&base).with_context(|| format!("failed to create a directory in {}", base.display()))
    }
}

/// The binary that a flag names, or the one that `fetch` puts into the cache.
fn binary(given: Option<&Path>, fetch: impl FnOnce(&Path) -> Result<PathBuf, String>) -> anyhow::Result<PathBuf> {
    match given {
        Some(path) => path.canonicalize().with_context(|| format!("no binary at {}", path.display())),
        None => fetch(&cache()?).map_err(anyhow::Error::msg),
    }
}

/// The tool cache, shared with the tests.
fn cache() -> anyhow::Result<PathBuf> {
    let given = std::env::var_os("LICTOR_CACHE").map(PathBuf::from);
    let of_the_user = || std::env::var_os("XDG_CACHE_HOME").map(|base| PathBuf::from(base).join("lictor"));
    let at_home = || std::env::var_os("HOME").map(|home| PathBuf::from(home).join(".cache/lictor"));
    given.or_else(of_the_user).or_else(at_home).context("set LICTOR_CACHE: no HOME here")
}

fn main() -> anyhow::Result<()> {
    match Arguments::parse().bench {
        Bench::Kv(flags) => kv::run(&flags),
        Bench::Compare(flags) => compare::run(&flags),
        Bench::Dns(flags) => compare::dns::run(&flags),
        Bench::Load(flags) => only::run(&flags),
        Bench::Failover(flags) => failover::run(&flags),
        Bench::Growth(flags) => growth::run(&flags),
        Bench::History(flags) => history::run(&flags),
        Bench::Idle(common) => idle::run(&common),
        Bench::AddressTable(flags) => address_table::run(&flags),
        Bench::CatalogSync(flags) => catalog_sync::run(&flags),
        Bench::Fleet(flags) => fleet::run(&flags),
        Bench::FleetPublisher(flags) => fleet::publisher::run(&flags),
        Bench::Proxy(flags) => proxy::run(&flags),
        Bench::Reuse(flags) => proxy::reuse::run(&flags),
        Bench::Builds(flags) => proxy::builds::run(&flags),
        Bench::Egress(flags) => egress::run(&flags),
        Bench::Resilience(flags) => resilience::run(&flags),
        Bench::Peering(flags) => peering::run(&flags),
        Bench::Gateway(flags) => gateway::run(&flags),
        Bench::Start(flags) => start::run(&flags),
        Bench::Train(common) => train::run(&common),
    }
}
