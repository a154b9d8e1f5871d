//! The test levels, their options and their results.

use std::process::Command;
use std::sync::OnceLock;

use anyhow::{Result, bail};
use clap::Args;

use crate::executables::Executable;
use crate::kubernetes::{self, Suite};
use crate::lanes::Lane::{self, Background, First, Timed, Waiting};
use crate::libtest::Tally;
use crate::resume::Passes;
use crate::system::Release;
use crate::workspace::Workspace;
use crate::{lint, process, quick, scripts, site, system, targets, unit};

/// The levels of `cargo xtask check`.
pub(crate) const CHECK: [&str; 3] = ["lint", "unit", "tidy"];

/// The level that has suites.
pub(crate) const KUBERNETES: &str = "kubernetes";

/// All levels. They run in this order, in a default run within each lane.
pub(crate) const LEVELS: &[Level] = &[
    Level::new(
        First,
        "scripts",
        "linters and type checkers for workflows, TypeScript, Go, Python and shell",
        scripts::lint,
    ),
    Level::new(First, "site", "builds the manual with mdBook, and checks its links and anchors", site::test),
    Level::new(First, "dependencies", "cargo-deny: bans, licenses and sources", lint::dependencies),
    Level::new(First, "advisories", "cargo-deny: security advisories", lint::advisories).full_only(),
    Level::new(First, "build", "the optimised binaries and system tests, in one cargo invocation", unit::build),
    Level::new(First, "package", "builds the release artifacts and installs the tarball", system::package).full_only(),
    Level::new(Background, "lint", "rustfmt, and clippy with warnings denied", lint::rust),
    Level::new(Background, "tidy", "repository rules: banned constructs, crate dependencies", unit::tidy).runs("tidy"),
    Level::new(Background, "docs", "rustdoc with warnings denied, and doctests", unit::docs),
    Level::new(
        Background,
        "simulation",
        "three servers under seeded network, process and disk faults",
        system::simulation,
    )
    .runs("simulation"),
    Level::new(Background, "unit", "the unit and integration tests of every crate", unit::tests),
    Level::new(Background, "fuzz", "mutated DNS queries, gossip packets, check output and configuration", unit::fuzz),
    Level::new(Timed, KUBERNETES, "real clusters: chart, operator, injection, mTLS", kubernetes::test).runs(KUBERNETES),
    Level::new(Timed, "conformance", "the conformance suite of Gateway API, in all profiles", kubernetes::conformance)
        .full_only(),
    Level::new(Timed, "histories", "linearizability of real processes under faults", system::histories)
        .runs("histories"),
    Level::new(
        Timed,
        "instructions",
        "instruction budgets of writes, reads, DNS queries and proxied requests",
        system::instructions,
    )
    .runs("instructions"),
    Level::new(Timed, "ui", "the web UI: its build, its unit tests, and a real browser", system::ui).runs("compat"),
    Level::new(Waiting, "gossip", "interoperability with real Serf and Consul agents", system::gossip).runs("gossip"),
    Level::new(Waiting, "mesh", "`lictor dev`: two services, two sidecars, allow and deny", system::mesh).runs("mesh"),
    Level::new(Waiting, "clients", "unmodified clients, and responses compared with Consul's", system::clients)
        .runs("compat"),
    Level::new(Waiting, "agents", "many real agents through a server outage; catalog convergence", system::agents)
        .runs("agents"),
    Level::new(Waiting, "fleet", "bytes and counts per sidecar at two sizes of a simulated fleet", system::fleet)
        .runs("fleet"),
    Level::new(Waiting, "cluster", "real processes on loopback: failover, recovery, overload", system::cluster)
        .runs("cluster"),
    Level::new(
        Waiting,
        "traffic",
        "proxies: differential test, soak, h2spec, gRPC interop, and faults across clusters",
        system::traffic,
    )
    .runs("traffic"),
];

/// A group of checks with one line in the summary.
pub(crate) struct Level {
    pub(crate) lane: Lane,
    pub(crate) name: &'static str,
    pub(crate) about: &'static str,
    /// Whether the level runs only under `--full` or when named.
    pub(crate) is_full_only: bool,
    /// The test target that the level runs.
    target: Option<&'static str>,
    pub(crate) run: fn(&Context) -> Result<Outcome>,
}

/// The result of a level that returned no error.
pub(crate) enum Outcome {
    /// A check without tests passed; the string is for the summary.
    Passed(String),
    /// Tests ran, and may have failed.
    Tested(Tally),
    /// This machine cannot run the level, which is a failure in CI.
    Skipped(String),
    /// An optional external resource is unavailable, which is never a failure.
    NotRun(String),
}

/// The options of `cargo xtask test`.
#[derive(Args, Default)]
pub(crate) struct TestOptions {
    /// Runs only a failover and an mTLS call, on the build of `cargo run -- dev`. Needs no root.
    #[arg(long, exclusive = true)]
    pub(crate) quick: bool,
    /// Uses the full test sizes, checks advisories, and runs the mesh, traffic, Kubernetes and conformance levels on the packaged binary.
    #[arg(long)]
    pub(crate) full: bool,
    /// Goes on after the levels and suites that have passed with --full on this commit.
    #[arg(long, requires = "full")]
    pub(crate) resume: bool,
    /// Runs only the level's tests whose names contain this.
    #[arg(long, value_name = "FILTER", requires = "levels")]
    pub(crate) only: Option<String>,
    /// Simulation seeds [default: 6; 200 with --full].
    #[arg(long)]
    pub(crate) seeds: Option<u64>,
    /// Histories of real processes [default: 3; 20 with --full].
    #[arg(long)]
    pub(crate) histories: Option<u64>,
    /// Seconds per fuzz target [default: a fixed set of inputs; 60 with --full].
    #[arg(long)]
    pub(crate) seconds: Option<u64>,
    /// Real agents; above 1,000 their gossip is simulated [default: 50; 1,000 with --full].
    #[arg(long)]
    pub(crate) agents: Option<u64>,
    /// Makes the gossip level also simulate pools of this size; 10,000 members need 12 GB.
    #[arg(long)]
    pub(crate) members: Option<u64>,
    /// Concurrent tests in the cluster, gossip and clients levels, for the tests that mostly wait [default: 3].
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) test_threads: Option<u16>,
    /// Whether the levels run side by side.
    #[arg(skip)]
    pub(crate) has_lanes: bool,
}

/// What the command line selects.
#[derive(Default)]
pub(crate) struct Selection {
    pub(crate) levels: Vec<&'static Level>,
    /// The levels that a run without names leaves to `--full`.
    pub(crate) deferred: Vec<&'static Level>,
    /// The named Kubernetes suites.
    pub(crate) suites: Vec<&'static Suite>,
}

/// The state that the levels of one run share.
pub(crate) struct Context {
    pub(crate) workspace: Workspace,
    pub(crate) options: TestOptions,
    pub(crate) selection: Selection,
    /// Cargo's target selection flags for the unit level.
    pub(crate) unit_targets: Vec<String>,
    /// Set if the results of this run count for `--resume`.
    pub(crate) passes: Option<Passes>,
    /// The system tests, once the build level has compiled them.
    pub(crate) executables: OnceLock<Vec<Executable>>,
    /// The release artifacts, or why they could not be built. The first level that needs them builds them.
    pub(crate) release: OnceLock<Result<Release, String>>,
}

impl Level {
    pub(crate) const fn new(
        lane: Lane,
        name: &'static str,
        about: &'static str,
        run: fn(&Context) -> Result<Outcome>,
    ) -> Self {
        Self { lane, name, about, is_full_only: false, target: None, run }
    }

    const fn full_only(self) -> Self {
        Self { is_full_only: true, ..self }
    }

    const fn runs(self, target: &'static str) -> Self {
        Self { target: Some(target), ..self }
    }
}

impl Context {
    /// Discovers the test targets; fails if one belongs to no level.
    pub(crate) fn new(workspace: Workspace, options: TestOptions, selection: Selection) -> Result<Self> {
        let claimed: Vec<_> = system_targets().collect();
        let unit_targets = targets::discover(&workspace, &claimed)?;
        let passes = Passes::of_run(&workspace, &options)?;
        Ok(Self {
            passes,
            workspace,
            options,
            selection,
            unit_targets,
            executables: OnceLock::new(),
            release: OnceLock::new(),
        })
    }

    /// Returns `cargo test` for the size of this run, without a target selection.
    pub(crate) fn cargo_test(&self) -> Command {
        let mut command = self.workspace.cargo_workspace("test");
        self.set_environment(command.arg("--no-fail-fast"));
        command
    }

    /// Gives `command` the lowest priority if other levels run beside it.
    pub(crate) fn in_background(&self, command: Command) -> Command {
        if self.options.has_lanes { process::at_lowest_priority(&command) } else { command }
    }

    /// Whether `--resume` leaves this level or suite out.
    pub(crate) fn resumes_after(&self, name: &str) -> bool {
        self.options.resume && self.passes.as_ref().is_some_and(|passes| passes.contains(name))
    }

    /// Passes the cache and the size of this run to tests.
    pub(crate) fn set_environment(&self, command: &mut Command) {
        command.env("LICTOR_CACHE", &self.workspace.cache);
        if self.options.full {
            command.env("LICTOR_FULL", "1");
        }
    }
}

impl Selection {
    /// Returns the levels of `--quick`.
    pub(crate) fn quick() -> Self {
        Self { levels: quick::LEVELS.iter().collect(), ..Self::default() }
    }

    /// Fails if `--only` would have no effect on a selected level.
    pub(crate) fn check_filterable(&self) -> Result<()> {
        for level in &self.levels {
            match level.name {
                KUBERNETES | "conformance" => bail!("--only selects no phase: name a suite, and set LICTOR_E2E_ONLY"),
                "unit" | "fuzz" => bail!("--only selects no unit test: run `cargo xtask unit CRATE FILTER`"),
                name if level.target.is_none() => bail!("the level {name} has no tests to select: remove --only"),
                _ => {}
            }
        }
        Ok(())
    }
}

/// Returns the levels and suites of a full run that have not passed.
pub(crate) fn remaining(passes: &Passes) -> Vec<String> {
    let levels = LEVELS.iter().filter(|level| level.name != KUBERNETES).map(|level| level.name.to_owned());
    levels.chain(kubernetes::SUITES.iter().map(Suite::selector)).filter(|name| !passes.contains(name)).collect()
}

/// Returns the test targets that the levels run.
pub(crate) fn system_targets() -> impl Iterator<Item = &'static str> {
    LEVELS.iter().filter_map(|level| level.target)
}

/// Returns the named levels or, without names, all levels of a run of this size.
///
/// After `kubernetes`, a name means a suite if there is one of that name.
pub(crate) fn select(names: &[String], is_full: bool) -> Result<Selection> {
    let mut selection = Selection::default();
    if names.is_empty() {
        (selection.levels, selection.deferred) = LEVELS.iter().partition(|level| is_full || !level.is_full_only);
    }
    for name in names {
        let takes_suites = selection.levels.last().is_some_and(|level| level.name == KUBERNETES);
        let suites = kubernetes::suites_named(name);
        if takes_suites && !suites.is_empty() {
            selection.suites.extend(suites);
        } else if let Some(level) = LEVELS.iter().find(|level| level.name == name) {
            selection.levels.push(level);
        } else if takes_suites {
            let suites: Vec<_> = kubernetes::SUITES.iter().map(|suite| suite.name).collect();
            bail!("unknown Kubernetes suite {name:?}; expected one of: {}", suites.join(", "));
        } else {
            let levels: Vec<_> = LEVELS.iter().map(|level| level.name).collect();
            bail!("unknown level {name:?}; expected one of: {}", levels.join(", "));
        }
    }
    Ok(selection)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the selected levels and suites.
    fn parse(line: &str) -> Result<[String; 2]> {
        let selection = select(&line.split(' ').map(String::from).collect::<Vec<_>>(), false)?;
        let levels: Vec<_> = selection.levels.iter().map(|level| level.name).collect();
        let suites: Vec<_> = selection.suites.iter().map(|suite| suite.name).collect();
        Ok([levels.join(" "), suites.join(" ")])
    }

    #[test]
    fn names_after_kubernetes_are_suites_first() {
        assert_eq!(parse("kubernetes mesh").unwrap(), ["kubernetes", "mesh"]);
        assert_eq!(parse("mesh kubernetes").unwrap(), ["mesh kubernetes", ""]);
        assert_eq!(parse("kubernetes upgrade unit").unwrap(), ["kubernetes unit", "upgrade_0_1_0 upgrade_0_6_0"]);
    }

    #[test]
    fn unknown_name_lists_the_alternatives() {
        assert!(parse("kubernetes mash").unwrap_err().to_string().contains("mesh, tutorial"));
        assert!(parse("backup").unwrap_err().to_string().contains("unknown level"));
    }

    #[test]
    fn default_run_reports_the_levels_that_it_leaves_to_full() {
        let deferred = |is_full| select(&[], is_full).unwrap().deferred.iter().map(|it| it.name).collect::<Vec<_>>();
        assert_eq!(deferred(false), ["advisories", "package", "conformance"]);
        assert!(deferred(true).is_empty());
    }
}
