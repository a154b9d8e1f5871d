//! Records which levels and suites of `--full` have passed on a commit, so that `--resume` can go on after them.
//!
//! Invariant: only a complete run of a level or suite, on an unmodified checkout, is recorded.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, bail, ensure};

use crate::levels::TestOptions;
use crate::process;
use crate::workspace::{Workspace, is_ci};

/// The conformance level rewrites this file.
const REPORT: &str = ":!docs/reference/gateway-api-report.yaml";

/// The passes of one commit: an empty file for each.
pub(crate) struct Passes {
    root: PathBuf,
    commit: String,
    directory: PathBuf,
}

impl Passes {
    /// Returns `None` for a run whose results do not count. With `--resume`, that is an error.
    pub(crate) fn of_run(workspace: &Workspace, options: &TestOptions) -> Result<Option<Self>> {
        let passes = check_complete(options).and_then(|()| Self::open(workspace));
        if options.resume { passes.map(Some).context("cannot resume") } else { Ok(passes.ok()) }
    }

    fn open(workspace: &Workspace) -> Result<Self> {
        let commit = unmodified_commit(&workspace.root)?;
        let directory = workspace.cache.join("passed").join(&commit);
        fs::create_dir_all(&directory)?;
        Ok(Self { root: workspace.root.clone(), commit, directory })
    }

    pub(crate) fn contains(&self, name: &str) -> bool {
        self.directory.join(name).exists()
    }

    /// Records a result, unless the checkout has changed during the run. A failure removes an earlier pass.
    pub(crate) fn record(&self, name: &str, has_passed: bool) {
        let is_unchanged = unmodified_commit(&self.root).is_ok_and(|commit| commit == self.commit);
        if !is_unchanged || has_passed == self.contains(name) {
            return;
        }
        let file = self.directory.join(name);
        if let Err(error) = if has_passed { fs::write(&file, "") } else { fs::remove_file(&file) } {
            eprintln!("xtask: failed to record the result in {}: {error}", file.display());
        }
    }
}

fn check_complete(options: &TestOptions) -> Result<()> {
    ensure!(!is_ci(), "CI is set, and CI never skips a test");
    let has_size = [options.seeds, options.histories, options.seconds, options.agents].iter().any(Option::is_some);
    ensure!(options.full && !has_size && options.only.is_none(), "it needs --full, without --only or a size");
    let selects =
        |name: &str| name.starts_with("LICTOR_") && name != "LICTOR_CACHE" && !name.starts_with("LICTOR_BINARY_");
    match std::env::vars_os().find(|(name, _)| name.to_str().is_some_and(selects)) {
        Some((name, _)) => bail!("{} may leave tests out; unset it", name.display()),
        None => Ok(()),
    }
}

fn git(root: &Path, arguments: &[&str]) -> Result<String> {
    process::stdout(Command::new("git").current_dir(root).args(arguments))
}

fn unmodified_commit(root: &Path) -> Result<String> {
    let changes = git(root, &["status", "--porcelain", "--", ".", REPORT])?;
    ensure!(changes.is_empty(), "the checkout has uncommitted changes; commit or stash them");
    Ok(git(root, &["rev-parse", "HEAD"])?.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pass_counts_only_for_its_unmodified_commit() {
        let directory = tempfile::tempdir().unwrap();
        let workspace = Workspace { root: directory.path().join("checkout"), cache: directory.path().join("cache") };
        git(directory.path(), &["init", "checkout"]).unwrap();
        let commit = || {
            git(&workspace.root, &["add", "."]).unwrap();
            let line = "-c user.name=test -c user.email=test@example.com commit --no-gpg-sign --allow-empty -m test";
            git(&workspace.root, &line.split(' ').collect::<Vec<_>>()).unwrap();
        };
        commit();
        let passes = Passes::open(&workspace).unwrap();
        passes.record("unit", true);
        passes.record("mesh", true);
        passes.record("mesh", false);
        let resumed = Passes::open(&workspace).unwrap();
        assert!(resumed.contains("unit") && !resumed.contains("mesh"));

        fs::write(workspace.root.join("edit"), "").unwrap();
        passes.record("mesh", true);
        assert!(!passes.contains("mesh") && Passes::open(&workspace).is_err());
        commit();
        assert!(!Passes::open(&workspace).unwrap().contains("unit"));
    }
}
