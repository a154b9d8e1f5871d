//! `cargo xtask bench`: runs every benchmark on the binary that `package` ships, and writes the results into the docs.
//!
//! Invariants
//! - An output belongs to one binary, by its SHA-256, so the docs never mix builds. The same holds for a Consul that
//!   the user names.
//! - Only a step that has succeeded is saved, so another call goes on after an interruption.

mod chart;
mod results;

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use clap::builder::PossibleValuesParser;

use self::results::Results;
use crate::workspace::Workspace;
use crate::{install, kubernetes, package, process};

/// The name of each step, and its arguments of `lictor-bench`.
const STEPS: [(&str, &str); 17] = [
    ("proxy", "proxy --rounds 9 --seconds 1"),
    ("reuse", "reuse"),
    (DISKLESS_STEP, "egress"),
    (GO_STEP, "resilience"),
    ("gateway", "gateway --rounds 9 --seconds 1"),
    ("history", "history"),
    ("compare", "compare"),
    ("dns", "dns --seconds 2"),
    ("peering", "peering"),
    ("idle", "idle"),
    ("start", "start"),
    ("growth", "growth"),
    ("address-table", "address-table"),
    ("catalog-sync", "catalog-sync"),
    ("fleet-2000", "fleet --pods 2000 --real 3 --limit 300 --phases stop"),
    ("fleet-5000", "fleet --pods 5000 --real 3 --limit 300"),
    ("fleet-10000", "fleet --pods 10000 --real 3 --limit 300 --phases idle,leader,rolling-restart,full-restart"),
];
/// The steps that run Consul.
const CONSUL_STEPS: [&str; 2] = ["compare", "dns"];
/// The step that runs etcd.
const ETCD_STEP: &str = "compare";
/// The step that starts no process, and so takes no directory.
const DISKLESS_STEP: &str = "egress";
/// The step whose load is a Go program.
const GO_STEP: &str = "resilience";
/// Names a newer Consul than Debian's. `tests/src/consul.rs` reads it for `lictor-bench`.
const CONSUL_VARIABLE: &str = "LICTOR_CONSUL";
const PAGE: &str = "docs/reference/performance.md";
const CHART: &str = "docs/reference/performance.svg";
/// The files with tables of results.
const DOCUMENTS: [&str; 3] = [PAGE, "README.md", "bench/README.md"];

/// The options of `cargo xtask bench`.
#[derive(Args)]
pub(crate) struct BenchOptions {
    /// Runs only these steps, also if they have a result. By default, all run that have none for this binary.
    #[arg(value_parser = PossibleValuesParser::new(STEPS.map(|(name, _)| name)))]
    steps: Vec<String>,
}

pub(crate) fn run_steps(workspace: &Workspace, options: &BenchOptions) -> Result<()> {
    if let Some(reason) = kubernetes::prepare(workspace, false)? {
        bail!("some benchmarks cannot run here, because {reason}: run the others with lictor-bench");
    }
    let (shipped, generator) = package::native_binary_and_bench(workspace)?;
    let directory = workspace.cache.join("bench").join(&package::sha256(&fs::read(&shipped)?)[..12]);
    fs::create_dir_all(&directory)?;
    // Copies, so that another build changes nothing during the run.
    fs::copy(shipped, directory.join("lictor"))?;
    fs::copy(generator, directory.join("lictor-bench"))?;

    let consul = named_consul_suffix()?;
    let output = |name: &str| {
        let suffix = if CONSUL_STEPS.contains(&name) { consul.as_str() } else { "" };
        directory.join(format!("{name}{suffix}.md"))
    };
    if !output("build").exists() {
        let commit =
            process::stdout(Command::new("git").current_dir(&workspace.root).args(["rev-parse", "--short", "HEAD"]))?;
        let build = format!("{}, commit {}", env!("CARGO_PKG_VERSION"), commit.trim());
        fs::write(output("build"), format!("| what | value |\n|---|---|\n| build | {build} |\n"))?;
    }
    let is_due = |name: &str| match &options.steps[..] {
        [] => !output(name).exists(),
        steps => steps.iter().any(|step| step == name),
    };
    let due = Vec::from_iter(STEPS.into_iter().filter(|(name, _)| is_due(name)));
    let mut failed = Vec::new();
    for (at, (name, arguments)) in due.iter().enumerate() {
        println!("==> {} of {}: lictor-bench {arguments}", at + 1, due.len());
        if let Err(error) = run_step(workspace, &directory, name, arguments, &output(name)) {
            eprintln!("xtask: {name}: {error:#}");
            failed.push(*name);
        }
    }
    println!("==> The outputs are in {}", directory.display());
    ensure!(failed.is_empty(), "these steps failed, and the next call repeats them: {}", failed.join(", "));
    let names = || STEPS.iter().map(|(name, _)| *name).chain(["build"]);
    if names().any(|name| !output(name).exists()) {
        println!("The docs are unchanged until every step has a result for this binary.");
        return Ok(());
    }
    let outputs = names().map(|name| fs::read_to_string(output(name))).collect::<Result<Vec<_>, _>>()?;
    publish(&workspace.root, &Results::parse(&outputs.join("\n\n")))
}

/// Distinguishes the outputs that ran with the user's Consul. It is empty for Debian's.
fn named_consul_suffix() -> Result<String> {
    let Some(path) = std::env::var_os(CONSUL_VARIABLE).filter(|path| !path.is_empty()) else {
        return Ok(String::new());
    };

    let binary = fs::read(&path).with_context(|| format!("failed to read {CONSUL_VARIABLE}={}", path.display()))?;
    Ok(format!("-consul-{}", &package::sha256(&binary)[..12]))
}

/// Progress goes to the terminal, and the tables to `output`.
fn run_step(workspace: &Workspace, directory: &Path, name: &str, arguments: &str, output: &Path) -> Result<()> {
    let mut command = Command::new(directory.join("lictor-bench"));
    command.current_dir(&workspace.root).env("LICTOR_CACHE", &workspace.cache).args(arguments.split(' '));
    if name != DISKLESS_STEP {
        // The default directory may be a tmpfs.
        command.arg("--directory").arg(directory);
    }
    if name == GO_STEP {
        let go = install::go(workspace)?;
        command.env("PATH", process::path_with(go.parent().context("Go is in no directory")?.to_owned())?);
    }
    if name == ETCD_STEP {
        command.arg("--etcd").arg(install::etcd(workspace)?);
    }

    let started = Instant::now();
    let partial = output.with_extension("partial");
    let status = command.stdin(Stdio::null()).stdout(fs::File::create(&partial)?).status()?;
    println!("{}    {} s", fs::read_to_string(&partial)?, started.elapsed().as_secs());
    ensure!(status.success(), "lictor-bench failed with {status}");
    Ok(fs::rename(partial, output)?)
}

/// Writes nothing unless every table can be filled.
fn publish(root: &Path, results: &Results) -> Result<()> {
    let mut files = Vec::new();
    for path in DOCUMENTS {
        let document = results.fill(&fs::read_to_string(root.join(path))?).with_context(|| path.to_owned())?;
        if path == PAGE {
            files.push((CHART, chart::svg(&results.ratios_in(&document))));
        }
        files.push((path, document));
    }
    for (path, content) in files {
        fs::write(root.join(path), content)?;
        println!("    wrote {path}");
    }
    Ok(())
}
