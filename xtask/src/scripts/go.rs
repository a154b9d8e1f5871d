//! Checks Go files with gofmt and `go vet`, which also type-checks them.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};

use super::diagnostics;
use super::sources::Sources;
use crate::workspace::Workspace;
use crate::{install, process};

/// Vetting this package analyses all of client-go, which takes minutes. Like its suites, that is left to `--full`.
const FULL_ONLY: &str = "tests/kubernetes/platforms/go";

pub(super) fn lint(workspace: &Workspace, sources: &Sources, files: &[&str], is_full: bool) -> Result<()> {
    let go = install::go(workspace)?;
    let goroot = process::stdout(Command::new(&go).args(["env", "GOROOT"]))?;
    let mut gofmt = Command::new(Path::new(goroot.trim()).join("bin/gofmt"));
    let unformatted = process::stdout(gofmt.current_dir(&workspace.root).arg("-l").args(files))?;
    ensure!(unformatted.is_empty(), "run `gofmt -w {}`", unformatted.trim().replace('\n', " "));
    let packages: BTreeSet<_> = files.iter().map(|file| file.rsplit_once('/').unwrap_or_default().0).collect();
    for package in packages.into_iter().filter(|package| is_full || *package != FULL_ONLY) {
        let mut vet = Command::new(&go);
        vet.current_dir(workspace.root.join(package)).envs([("GOTOOLCHAIN", "local"), ("GOWORK", "off")]);
        // The flags of `kube build`, so that both share Go's build cache.
        vet.env("CGO_ENABLED", "0").args(["vet", "-mod=readonly", "-trimpath", "."]);
        diagnostics::check(&mut vet, sources, package)?;
    }
    Ok(())
}
