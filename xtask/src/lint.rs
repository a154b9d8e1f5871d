//! The levels that lint Rust code and its dependencies.

use std::process::Command;

use anyhow::Result;

use crate::install;
use crate::levels::{Context, Outcome};
use crate::process::{self, run};

/// Seconds to wait for the advisory database; a firewall that drops packets would otherwise stall the run.
const FETCH_TIMEOUT: &str = "120";

pub(crate) fn rust(context: &Context) -> Result<Outcome> {
    install::c_toolchain()?;
    run(context.workspace.cargo().args(["fmt", "--all", "--check"]))?;
    let mut clippy = context.in_background(context.workspace.cargo_with_clippy("check"));
    run(clippy.args(["--all-targets", "--keep-going"]))?;
    Ok(Outcome::Passed("rustfmt, clippy".into()))
}

pub(crate) fn dependencies(context: &Context) -> Result<Outcome> {
    let mut deny = Command::new(install::cargo_deny(&context.workspace)?);
    run(deny.current_dir(&context.workspace.root).args(["check", "bans", "licenses", "sources"]))?;
    Ok(Outcome::Passed("bans, licenses, sources".into()))
}

pub(crate) fn advisories(context: &Context) -> Result<Outcome> {
    let (deny, root) = (install::cargo_deny(&context.workspace)?, &context.workspace.root);
    let mut fetch = Command::new("timeout");
    if let Err(error) = process::stdout(fetch.current_dir(root).arg(FETCH_TIMEOUT).arg(&deny).args(["fetch", "db"])) {
        println!("    {error:#}");
        return Ok(Outcome::NotRun("failed to fetch the advisory database".into()));
    }
    run(Command::new(deny).current_dir(root).args(["check", "--disable-fetch", "advisories"]))?;
    Ok(Outcome::Passed("no advisory applies".into()))
}
