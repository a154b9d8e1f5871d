//! A datacenter with thousands of pods: what each event costs the servers, the operator and a sidecar.
//!
//! ```text
//! driver: phases ─> simulated sidecars ══ one TLS connection each ══> three servers ─> fake TokenReview (driver)
//!           │       sidecar processes  ══════════════════════════════╝    ^
//!           └─ Services, pods, EndpointSlices ─> the operator's publisher ┘
//! ```
//!
//! Invariants
//! - Every wait has a limit, and its result says how many pods it missed. A phase that fails does not end the run.
//! - Everything runs in namespaces of its own, which have no route to the machine's network.

mod arrivals;
mod mesh;
mod network;
mod objects;
mod phases;
pub(crate) mod publisher;
mod real;
mod report;
mod servers;
mod simulated;
mod targets;
mod token_review;
mod usage;

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, ensure};
use clap::{Args, value_parser};
use lictor_types::address_table::COMPLETE_ROWS_MAX;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::{Common, isolation};
use mesh::Mesh;
use phases::{Fleet, Phase};
use report::Report;

/// File descriptors besides one per pod: the sidecars that move or log in again have two.
const SPARE_DESCRIPTORS: u64 = 500;

/// Flags of this benchmark.
#[derive(Args)]
pub(crate) struct Flags {
    #[command(flatten)]
    common: Common,
    /// Pods, with a fifth as many Services.
    #[arg(long, default_value_t = 1000, value_parser = value_parser!(u32).range(50..=100_000))]
    pods: u32,
    /// How many of the pods have a sidecar process; at most a tenth.
    #[arg(long, default_value_t = 10, value_parser = value_parser!(u32).range(..=100))]
    real: u32,
    /// The binary of the sidecar processes, if it is not the servers'.
    #[arg(long, value_name = "PATH")]
    sidecar: Option<PathBuf>,
    /// The phases, separated by commas; by default all but `traffic`. They keep their order, and `start` always runs.
    #[arg(long, value_delimiter = ',')]
    phases: Vec<Phase>,
    /// Also runs the phase `traffic`, in which every simulated sidecar reports traffic summaries.
    #[arg(long)]
    traffic: bool,
    /// Duration of the phases `idle`, `churn` and `traffic`. Use a multiple of the keepalive interval, 5 s.
    #[arg(long, default_value_t = 20, value_parser = value_parser!(u64).range(1..=120))]
    seconds: u64,
    /// Time limit of each wait for the pods, and for an even spread after a restart.
    #[arg(long, value_name = "SECONDS", default_value_t = 120, value_parser = value_parser!(u64).range(1..=600))]
    limit: u64,
    /// Freezes the servers in the phase `stop`, until every simulated pod has stopped.
    #[arg(long)]
    freeze_at_stop: bool,
    /// Lets only this many pods start, or make their first calls, at the same time. By default all do.
    #[arg(long, value_name = "PODS", value_parser = value_parser!(u32).range(1..))]
    concurrency: Option<u32>,
    /// Keeps chance out of the counts: every sidecar postpones its periodic syncs, and those of the phase `start` stay
    /// with one server until the servers are disturbed. By default, only the pods of the phase `comparison` do.
    #[arg(long)]
    repeatable: bool,
    /// Sidecars load an address table of up to this many rows completely, and a larger one on demand.
    #[arg(long, value_name = "ROWS", default_value_t = COMPLETE_ROWS_MAX)]
    complete_rows: usize,
    /// Pods declare their upstreams and are not transparent, as servers and sidecars of 0.1.0 require.
    #[arg(long)]
    declared_upstreams: bool,
    /// Also writes each result to this file, as a line of JSON.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// The `--json` file of a run with fewer pods. Each cost is then also printed as a multiple of that run's.
    #[arg(long, value_name = "FILE")]
    baseline: Option<PathBuf>,
    /// Keeps the logs and data directories, as a failed run does.
    #[arg(long)]
    keep: bool,
}

/// Measures and prints.
pub(crate) fn run(flags: &Flags) -> anyhow::Result<()> {
    let lictor = flags.common.lictor()?;
    let sidecar = match &flags.sidecar {
        Some(path) => path.canonicalize().with_context(|| format!("--sidecar {}", path.display()))?,
        None => lictor.clone(),
    };
    raise_descriptor_limit(u64::from(flags.pods) + SPARE_DESCRIPTORS)?;
    if !isolation::enter()? {
        return Ok(());
    }
    let mut report = Report::new(flags.pods, flags.baseline.as_deref(), flags.json.as_deref())?;
    crate::report::heading(&lictor);
    let directory = flags.common.directory()?;
    isolation::exit_with_parent(directory.path());
    let result = measure(flags, [&lictor, &sidecar], directory.path(), &mut report);
    if flags.keep || result.is_err() {
        println!("\nThe logs are in {}", directory.keep().display());
    }
    result
}

fn measure(flags: &Flags, [lictor, sidecar]: [&Path; 2], directory: &Path, report: &mut Report) -> anyhow::Result<()> {
    let log = Arc::new(File::create(directory.join("simulated.log"))?);
    tracing_subscriber::fmt().with_max_level(tracing::Level::WARN).with_writer(log).init();
    network::prepare()?;
    let mut fleet = Fleet::prepare(flags, Mesh::new(flags.pods, flags.real), [lictor, sidecar], directory)?;
    let failed = fleet.run(&Phase::select(&flags.phases, flags.traffic), report)?;
    // Dropping thousands of sidecars takes seconds, and the processes end with the PID namespace.
    fleet.abandon();
    ensure!(failed.is_empty(), "these phases failed: {}", failed.join(", "));
    Ok(())
}

/// Raises the limit of open files to twice `needed` if that is permitted, and otherwise to the hard limit.
fn raise_descriptor_limit(needed: u64) -> anyhow::Result<()> {
    let hard = getrlimit(Resource::Nofile).maximum.unwrap_or(u64::MAX);
    let set = |limit| setrlimit(Resource::Nofile, Rlimit { current: Some(limit), maximum: Some(limit) });
    if hard < 2 * needed && set(2 * needed).is_ok() {
        return Ok(());
    }
    ensure!(
        hard >= needed,
        "this many pods need {needed} open files, but the hard limit is {hard}: raise `ulimit -Hn`"
    );
    set(hard).context("failed to raise the limit of open files")
}
