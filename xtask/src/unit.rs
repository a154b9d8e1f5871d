//! The levels that start no Lictor process: build, unit, docs, fuzz and tidy.

use std::process::Command;

use anyhow::Result;

use crate::levels::{self, Context, Outcome};
use crate::process::{self, run};
use crate::{executables, install, lanes, libtest, system};

/// The test target of the tidy level.
const TIDY: &str = "tidy";
/// Selects the fuzz targets by name. The unit level skips exactly the tests that the fuzz level runs.
const FUZZ_FILTER: &str = "fuzz_";
/// Seconds per fuzz target under `--full`.
const FUZZ_SECONDS_FULL: u64 = 60;
/// More than any binary has fuzz targets, so that all of them share one time budget.
const FUZZ_THREADS: usize = 16;
/// Matches the fence of a code block in a doc comment.
const FENCE: &str = r"^\s*//[/!]\s*(```|~~~)";

pub(crate) fn build(context: &Context) -> Result<Outcome> {
    install::c_toolchain()?;
    let tests = levels::system_targets().filter(|target| *target != TIDY).flat_map(|target| ["--test", target]);
    let built = executables::build(context.workspace.cargo_workspace("build").args(tests).args(system::BINARIES))?;
    context.executables.get_or_init(|| built);
    Ok(Outcome::Passed("the binaries and the system tests".into()))
}

fn rustdoc(context: &Context) -> Command {
    let flags = format!("{} -D warnings", std::env::var("RUSTDOCFLAGS").unwrap_or_default());
    let mut command = context.in_background(context.workspace.cargo_with_clippy("doc"));
    // `--examples` activates the dev-dependencies, so that rustdoc reuses the crates that clippy has checked.
    command.args(["--lib", "--bins", "--examples", "--no-deps", "--keep-going"]).env("RUSTDOCFLAGS", flags);
    command
}

pub(crate) fn tests(context: &Context) -> Result<Outcome> {
    install::unit_test_tools()?;
    run(context.in_background(context.cargo_test()).args(&context.unit_targets).arg("--no-run"))?;
    let mut command = context.cargo_test();
    // Without a collector, the proxy's test of it reports itself as not run.
    if let Some(collector) = context.options.full.then(|| install::otel_tui(&context.workspace)).flatten() {
        command.env("PATH", process::path_with(collector)?);
    }
    // Some unit tests have real timeouts, which the lowest priority would exceed.
    let _timed = lanes::timed();
    command.args(&context.unit_targets).args(["--", "--skip", FUZZ_FILTER]);
    libtest::run(&mut command, libtest::cores()).map(Outcome::Tested)
}

pub(crate) fn docs(context: &Context) -> Result<Outcome> {
    run(&mut rustdoc(context))?;
    // Cargo would start rustdoc once more for each crate, to find no test.
    let mut search = Command::new("grep");
    search.current_dir(&context.workspace.root).args(["-rhE", "--include=*.rs", "--exclude-dir=target", FENCE, "."]);
    if !has_doctest(&process::stdout(&mut search)?) {
        return Ok(Outcome::Passed("rustdoc; no doctest exists".into()));
    }
    libtest::run_allowing_none(context.cargo_test().args(["--doc", "--"]), libtest::cores()).map(Outcome::Tested)
}

/// Whether one of these lines, which alternately open and close a code block, opens one that may be Rust.
fn has_doctest(fences: &str) -> bool {
    fences.lines().step_by(2).any(|opening| !opening.ends_with("text"))
}

/// Without a duration, each target tries a fixed, reproducible set of inputs.
pub(crate) fn fuzz(context: &Context) -> Result<Outcome> {
    const VARIABLE: &str = "LICTOR_FUZZ_SECONDS";
    let _timed = lanes::timed();
    let mut command = context.cargo_test();
    command.args(&context.unit_targets).args(["--", "--nocapture", FUZZ_FILTER]);
    let default = (context.options.full && std::env::var_os(VARIABLE).is_none()).then_some(FUZZ_SECONDS_FULL);
    if let Some(seconds) = context.options.seconds.or(default) {
        command.env(VARIABLE, seconds.to_string());
    }
    libtest::run(&mut command, FUZZ_THREADS).map(Outcome::Tested)
}

pub(crate) fn tidy(context: &Context) -> Result<Outcome> {
    libtest::run(
        context.in_background(context.cargo_test()).args(["--test", TIDY, "--"]).args(&context.options.only),
        libtest::cores(),
    )
    .map(Outcome::Tested)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn block_without_a_language_is_a_doctest() {
        assert!(!has_doctest("//! ```text\n//! ```\n"));
        assert!(has_doctest("//! ```text\n//! ```\n/// ```\n/// ```\n"));
    }
}
