//! The binary of the last release, for the tests that upgrade from it or run beside it.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context as _, Result};

use crate::process::run;
use crate::workspace::Workspace;

/// The commit of release 0.1.0.
const COMMIT: &str = "8a3edec";
/// Tells the system tests where the binary is. If it is set already, nothing is built.
pub(crate) const VARIABLE: &str = "LICTOR_OLD_BINARY";

/// Returns the path of the released binary. The first call builds it, unoptimised, from the repository's history.
pub(crate) fn binary(workspace: &Workspace) -> Result<PathBuf> {
    if let Some(path) = std::env::var_os(VARIABLE) {
        return Ok(path.into());
    }
    let binary = workspace.cache.join(format!("released/lictor-{COMMIT}"));
    if binary.exists() {
        return Ok(binary);
    }
    let source = workspace.cache.join("released/source");
    fs::create_dir_all(&source)?;
    let archive = source.join("source.tar");
    run(Command::new("git").current_dir(&workspace.root).args(["archive", COMMIT, "--output"]).arg(&archive))
        .with_context(|| format!("failed to read commit {COMMIT}: run `git fetch --unshallow`, or set {VARIABLE}"))?;
    run(Command::new("tar").current_dir(&source).arg("-xf").arg(&archive))?;
    let mut build = workspace.cargo();
    build.current_dir(&source).env("CARGO_TARGET_DIR", "target").env("CARGO_INCREMENTAL", "0");
    build.env("CARGO_PROFILE_DEV_OPT_LEVEL", "0").env("CARGO_PROFILE_DEV_DEBUG", "0");
    run(build.args(["install", "--locked", "--debug", "--path", "cli", "--root", "installed"]))?;
    fs::rename(source.join("installed/bin/lictor"), &binary)?;
    fs::remove_dir_all(&source)?;
    Ok(binary)
}
