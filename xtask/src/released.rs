//! The binaries of earlier releases, for the tests that upgrade from them or run beside them.
//!
//! `tests/src/released.rs` reads the variables; add a release to both files.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context as _, Result};

use crate::process::run;
use crate::workspace::Workspace;

/// A released commit.
#[derive(Clone, Copy)]
pub(crate) struct Released {
    commit: &'static str,
    /// Passes the binary's path to the tests. If it is set already, nothing is built.
    variable: &'static str,
}

pub(crate) const V0_1_0: Released = Released { commit: "8a3edec", variable: "LICTOR_BINARY_0_1_0" };
pub(crate) const V0_2_0: Released = Released { commit: "db16e002", variable: "LICTOR_BINARY_0_2_0" };
pub(crate) const V0_3_0: Released = Released { commit: "15059d9e", variable: "LICTOR_BINARY_0_3_0" };
pub(crate) const V0_4_0: Released = Released { commit: "806f2001", variable: "LICTOR_BINARY_0_4_0" };
pub(crate) const V0_5_0: Released = Released { commit: "af011de1", variable: "LICTOR_BINARY_0_5_0" };
pub(crate) const V0_6_0: Released = Released { commit: "9bfdda61", variable: "LICTOR_BINARY_0_6_0" };
pub(crate) const ALL: [Released; 6] = [V0_1_0, V0_2_0, V0_3_0, V0_4_0, V0_5_0, V0_6_0];

/// Passes the binaries of `releases` to the tests that `command` runs.
pub(crate) fn provide(workspace: &Workspace, releases: &[Released], command: &mut Command) -> Result<()> {
    for release in releases {
        command.env(release.variable, binary(workspace, *release)?);
    }
    Ok(())
}

/// Returns the path of a release's binary. The first call builds it, unoptimised, from the repository's history.
fn binary(workspace: &Workspace, Released { commit, variable }: Released) -> Result<PathBuf> {
    if let Some(path) = std::env::var_os(variable) {
        return Ok(std::path::absolute(path)?);
    }
    let binary = workspace.cache.join(format!("released/lictor-{commit}"));
    if binary.exists() {
        return Ok(binary);
    }
    let source = workspace.cache.join(format!("released/source-{commit}"));
    fs::create_dir_all(&source)?;
    let archive = source.join("source.tar");
    run(Command::new("git").current_dir(&workspace.root).args(["archive", commit, "--output"]).arg(&archive))
        .with_context(|| format!("failed to read commit {commit}: run `git fetch --unshallow`, or set {variable}"))?;
    run(Command::new("tar").current_dir(&source).arg("-xf").arg(&archive))?;
    let mut build = workspace.cargo();
    build.current_dir(&source).env("CARGO_TARGET_DIR", "target").env("CARGO_INCREMENTAL", "0");
    build.env("CARGO_PROFILE_DEV_OPT_LEVEL", "0").env("CARGO_PROFILE_DEV_DEBUG", "0");
    run(build.args(["install", "--locked", "--debug", "--path", "cli", "--root", "installed"]))?;
    fs::rename(source.join("installed/bin/lictor"), &binary)?;
    fs::remove_dir_all(&source)?;
    Ok(binary)
}
