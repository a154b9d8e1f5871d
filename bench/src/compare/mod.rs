//! Compares Lictor with Consul and etcd: one run, one machine, one load generator, equal durability and consistency.
//!
//! ```text
//! systems: processes ─> cluster: interleaved rounds ┐
//!                       mesh: large meshes          │
//!                       failover: kill -9           ├─> results ─> tables, with the targets of rows
//!                       single: start and memory    │
//!                       agent: a client agent       ┘
//! ```
//!
//! Invariants
//! - All three store their data on the same disk, never tmpfs, and the report includes an fsync check.
//! - Consul is tuned, and etcd is driven over gRPC. A feature that a system lacks is left blank, not emulated.

mod agent;
mod cluster;
pub(crate) mod dns;
mod failover;
mod listing;
mod mesh;
mod results;
mod rows;
mod single;
mod systems;
mod watchers;

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use clap::Args;
use lictor_tests::{consul, debian};
use rustix::fs::Advice;
use rustix::process::{Resource, getrlimit, setrlimit};
use serde_json::json;

use crate::compare::results::{Results, Sample};
use crate::compare::rows::{ROWS, Row, Setting};
use crate::compare::systems::{Binaries, Group, SERVERS, System};
use crate::report::heading;
use crate::{Common, binary, disk};

/// File descriptors needed for 10,000 watchers and Consul's connection limits.
const FILES: u64 = 16_000;
/// `TMPFS_MAGIC` from `statfs`.
const TMPFS: i64 = 0x0102_1994;

/// Flags of this benchmark.
#[derive(Args)]
pub(crate) struct Flags {
    #[command(flatten)]
    common: Common,
    /// The Consul binary; by default that of LICTOR_CONSUL, or else Debian's 1.8.7, fetched into the cache.
    #[arg(long, value_name = "PATH")]
    consul: Option<PathBuf>,
    /// The etcd binary; by default Debian's package, fetched into the cache.
    #[arg(long, value_name = "PATH")]
    etcd: Option<PathBuf>,
    /// Only these rows.
    #[arg(long, value_name = "ROW", num_args = 1.., value_parser = rows::parse)]
    only: Vec<&'static str>,
    /// Only these systems.
    #[arg(long, value_enum, num_args = 1.., default_values_t = System::ALL)]
    systems: Vec<System>,
    /// Interleaved rounds, of which the median is printed.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=9))]
    rounds: u32,
    /// Seconds of each measurement under load.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u64).range(1..=60))]
    seconds: u64,
    /// Times that each system's leader is killed.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=100))]
    kills: u32,
    #[command(flatten)]
    sizes: mesh::Sizes,
    /// Exit with 1 if a row cannot be measured, instead of leaving it blank.
    #[arg(long)]
    strict: bool,
    /// Also write every single measurement as a line of JSON.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

/// The selected rows and run lengths.
pub(crate) struct Plan {
    only: Vec<&'static str>,
    systems: Vec<System>,
    sizes: mesh::Sizes,
    rounds: u32,
    kills: u32,
    measured: Duration,
}

impl Plan {
    fn has(&self, row: &str) -> bool {
        self.only.is_empty() || self.only.contains(&row)
    }

    fn rows(&self, setting: Setting) -> Vec<&'static Row> {
        ROWS.iter().filter(|row| row.setting == setting && self.has(row.name)).collect()
    }
}

/// State of one comparison run.
pub(crate) struct Comparison<'a> {
    plan: &'a Plan,
    binaries: &'a Binaries,
    /// The directory with the data of all servers.
    base: &'a Path,
    results: Results,
    begun: Instant,
    /// Number of server groups started. A group's number determines its addresses and data directory.
    groups: u32,
}

impl Comparison<'_> {
    /// Prints progress to stderr.
    fn say(&self, what: &str) {
        eprintln!("[{:>4} s] {what}", self.begun.elapsed().as_secs());
    }

    /// Records a sample and prints it as progress.
    fn add(&mut self, row: &'static str, system: System, sample: Sample) {
        let shown = rows::find(row).map(|it| it.unit.show(sample.value)).unwrap_or_default();
        self.say(&format!("{row}: {} {shown}", system.name()));
        self.results.add(row, system, sample);
    }

    /// Three servers that are ready for reads and writes.
    fn start(&mut self, system: System) -> anyhow::Result<Group> {
        self.groups += 1;
        Group::start(self.binaries, system, self.base, self.groups, SERVERS)
    }
}

/// Evicts a binary from the page cache, as after a reboot. A freshly written binary is cached in large folios, which
/// inflate the RSS of a process that maps it.
fn evict_from_page_cache(binary: &Path) -> anyhow::Result<()> {
    let file = File::open(binary).with_context(|| format!("opening {}", binary.display()))?;
    file.sync_all()?;
    Ok(rustix::fs::fadvise(&file, 0, None, Advice::DontNeed)?)
}

/// Measures and prints.
pub(crate) fn run(flags: &Flags) -> anyhow::Result<()> {
    let binaries = binaries(flags)?;
    let directory = flags.common.directory()?;
    if rustix::fs::statfs(directory.path())?.f_type as i64 == TMPFS {
        bail!("{} is on tmpfs, which is not durable: choose a disk with --directory", directory.path().display());
    }
    raise_file_limit()?;
    let systems: Vec<System> = System::ALL.into_iter().filter(|system| flags.systems.contains(system)).collect();
    systems.iter().try_for_each(|system| evict_from_page_cache(binaries.path(*system)))?;
    let plan = Plan {
        only: flags.only.clone(),
        systems,
        sizes: flags.sizes,
        rounds: flags.rounds,
        kills: flags.kills,
        measured: Duration::from_secs(flags.seconds),
    };
    heading(&binaries.ours);
    let versions: Vec<String> = plan.systems.iter().map(|system| binaries.version(*system)).collect();
    let before = disk::sync_time(directory.path())?;
    println!("\n| what | value |\n|---|---|\n| servers | {} |", versions.join(", "));
    println!("| fsync | {:.2} ms |\n", before.as_secs_f64() * 1e3);
    let mut comparison = Comparison {
        plan: &plan,
        binaries: &binaries,
        base: directory.path(),
        results: Results::default(),
        begun: Instant::now(),
        groups: 0,
    };
    let finished = cluster::run(&mut comparison)
        .map(|()| mesh::run(&mut comparison))
        .and_then(|()| failover::run(&mut comparison))
        .and_then(|()| single::run(&mut comparison))
        .and_then(|()| agent::run(&mut comparison))
        .and_then(|()| listing::run(&mut comparison));
    let Comparison { results, begun, .. } = comparison;
    let after = disk::sync_time(directory.path())?;
    println!(
        "{} rounds of {} s, {} kills; append of 512 bytes and fdatasync in {}: {before:?} before and {after:?} after (p50); \
         {} s in all\n",
        flags.rounds,
        flags.seconds,
        flags.kills,
        directory.path().display(),
        begun.elapsed().as_secs()
    );
    results.print();
    println!();
    results.print_details();
    if let Some(path) = &flags.json {
        let machine = json!({
            "ours": binaries.version(System::Ours), "consul": binaries.version(System::Consul),
            "etcd": binaries.version(System::Etcd), "sync_us_before": before.as_micros() as u64,
            "sync_us_after": after.as_micros() as u64, "rounds": flags.rounds, "seconds": flags.seconds,
        });
        results.write(path, &machine).with_context(|| format!("writing {}", path.display()))?;
    }

    // Return any error last, so that partial results are still printed.
    if flags.strict && results.has_failures() {
        bail!("not every row was measured");
    }
    finished
}

fn binaries(flags: &Flags) -> anyhow::Result<Binaries> {
    let ours = flags.common.lictor()?;
    // A system that is not selected is not fetched.
    let is_selected = |system| flags.systems.contains(&system);
    let consul = is_selected(System::Consul).then(|| consul_binary(flags.consul.as_deref()));
    let etcd = is_selected(System::Etcd).then(|| binary(flags.etcd.as_deref(), |cache| debian::ETCD.program(cache)));
    Ok(Binaries { ours, consul: consul.transpose()?.unwrap_or_default(), etcd: etcd.transpose()?.unwrap_or_default() })
}

/// The Consul binary that `--consul` or the environment names, or else Debian's.
fn consul_binary(given: Option<&Path>) -> anyhow::Result<PathBuf> {
    let named = given.map(Path::to_owned).or_else(consul::newer);
    let binary = binary(named.as_deref(), consul::debian)?;
    // Another program would otherwise be published as Consul.
    consul::version(&binary).map_err(anyhow::Error::msg)?;

    Ok(binary)
}

/// Raises the file descriptor limit for this process and its children.
fn raise_file_limit() -> anyhow::Result<()> {
    let mut limit = getrlimit(Resource::Nofile);
    if limit.maximum.is_some_and(|it| it < FILES) {
        bail!(
            "the open file limit is {}, but {FILES} are needed: raise `ulimit -Hn`",
            limit.maximum.unwrap_or_default()
        );
    }
    limit.current = limit.maximum;
    Ok(setrlimit(Resource::Nofile, limit)?)
}
