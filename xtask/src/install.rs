//! Installs external tools on first use. Everything but Debian packages is pinned and goes into the cache.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, MutexGuard, PoisonError};

use anyhow::{Context as _, Result, bail};

use crate::process::{self, run, which};
use crate::workspace::Workspace;

const ACTIONLINT_VERSION: &str = "1.7.12";
const CARGO_DENY_VERSION: &str = "0.19.0";
const ETCD_VERSION: &str = "3.7.5";
const HELM_VERSION: &str = "4.2.0";
const MDBOOK_VERSION: &str = "0.5.2";
const OTEL_TUI_VERSION: &str = "0.7.1";
const SHELLCHECK_VERSION: &str = "0.11.0";

/// Keeps the levels that run side by side from installing at the same time.
pub(crate) fn lock() -> MutexGuard<'static, ()> {
    static INSTALLING: Mutex<()> = Mutex::new(());
    INSTALLING.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Installs the Debian `packages` unless all of `executables` are in `PATH`.
pub(crate) fn debian(executables: &[&str], packages: &[&str]) -> Result<()> {
    let _installing = lock();
    if executables.iter().all(|name| which(name).is_some()) {
        return Ok(());
    }
    if !process::is_root() || which("apt-get").is_none() {
        bail!("requires {} (on Debian: apt-get install {})", executables.join(", "), packages.join(" "));
    }
    run(Command::new("apt-get").args(["update", "-q"]))?;
    let mut install = Command::new("apt-get");
    install.args(["install", "-y", "-q", "--no-install-recommends"]).args(packages);
    run(install.env("DEBIAN_FRONTEND", "noninteractive"))
}

/// Installs the C toolchain that aws-lc and jemalloc need.
pub(crate) fn c_toolchain() -> Result<()> {
    debian(&["cc", "make"], &["gcc", "libc6-dev", "make"])
}

/// Installs what the unit tests run. Only root can change firewall rules, so other users skip those tests.
pub(crate) fn unit_test_tools() -> Result<()> {
    c_toolchain()?;
    if process::is_root() {
        debian(&["iptables", "nft", "ip"], &["iptables", "nftables", "iproute2"])?;
    }
    Ok(())
}

/// Installs Node.js. Upstream builds include npm and conflict with Debian's, so both are checked together.
pub(crate) fn node() -> Result<()> {
    debian(&["node", "npm"], &["nodejs", "npm"])
}

/// Returns the path of `go`, which the `kube` script installs if the machine has no recent one.
pub(crate) fn go(workspace: &Workspace) -> Result<PathBuf> {
    let _installing = lock();
    let output = process::stdout(&mut workspace.kube_script("golang"))?;
    Ok(output.lines().last().context("`kube golang` printed no path")?.into())
}

/// Returns the path of cargo-deny.
pub(crate) fn cargo_deny(workspace: &Workspace) -> Result<PathBuf> {
    rust_tool(workspace, "cargo-deny", CARGO_DENY_VERSION)
}

/// Returns the path of mdBook.
pub(crate) fn mdbook(workspace: &Workspace) -> Result<PathBuf> {
    rust_tool(workspace, "mdbook", MDBOOK_VERSION)
}

/// Returns the path of a tool from crates.io: conda-forge's build if possible, else one compiled from source.
fn rust_tool(workspace: &Workspace, name: &str, version: &str) -> Result<PathBuf> {
    let prefix = workspace.cache.join(format!("tools/{name}-{version}-source"));
    let compiled = prefix.join("bin").join(name);
    if compiled.exists() {
        return Ok(compiled);
    }

    if let Some(path) = conda_forge(workspace, name, version, name) {
        return Ok(path);
    }

    let mut install = workspace.cargo();
    install.env("CARGO_TARGET_DIR", workspace.cache.join("tools-target")).current_dir(&workspace.cache);
    // An optimised build would take longer than all its runs together.
    install.env("CARGO_PROFILE_DEV_DEBUG", "0").args(["install", "--locked", "--profile", "dev"]);
    run(install.args([name, "--version", version, "--root"]).arg(prefix))?;
    Ok(compiled)
}

/// Returns the path of helm: the user's, else the test cluster's, else conda-forge's.
pub(crate) fn helm(workspace: &Workspace) -> Result<PathBuf> {
    which("helm")
        .or_else(|| Some(workspace.cache.join("kube/bin/helm")).filter(|path| path.exists()))
        .or_else(|| conda_forge(workspace, "kubernetes-helm", HELM_VERSION, "helm"))
        .context("requires helm: install it, or run `tests/kubernetes/node/kube build`, which fetches it")
}

/// Returns the path of ShellCheck: conda-forge's build if possible, else the system's.
pub(crate) fn shellcheck(workspace: &Workspace) -> Result<PathBuf> {
    match conda_forge(workspace, "shellcheck", SHELLCHECK_VERSION, "shellcheck") {
        Some(path) => Ok(path),
        None => debian(&["shellcheck"], &["shellcheck"]).map(|()| "shellcheck".into()),
    }
}

/// Returns the path of actionlint: conda-forge's build if possible, else one compiled from source.
pub(crate) fn actionlint(workspace: &Workspace) -> Result<PathBuf> {
    let compiled = workspace.cache.join(format!("tools/actionlint-{ACTIONLINT_VERSION}-source/actionlint"));
    if compiled.exists() {
        return Ok(compiled);
    }
    if let Some(path) = conda_forge(workspace, "actionlint", ACTIONLINT_VERSION, "actionlint") {
        return Ok(path);
    }
    let mut install = Command::new(go(workspace)?);
    install.current_dir(&workspace.cache).env("GOBIN", compiled.with_file_name(""));
    run(install.args(["install", &format!("github.com/rhysd/actionlint/cmd/actionlint@v{ACTIONLINT_VERSION}")]))?;
    Ok(compiled)
}

/// Returns the path of a current etcd, compiled from its Go module. Debian and conda-forge have only old releases.
pub(crate) fn etcd(workspace: &Workspace) -> Result<PathBuf> {
    const MODULE: &str = "go.etcd.io/etcd/server/v3";

    let directory = workspace.cache.join(format!("tools/etcd-{ETCD_VERSION}-source"));
    let compiled = directory.join("etcd");
    if compiled.exists() {
        return Ok(compiled);
    }

    // `go install` rejects etcd's module, which replaces others. As a dependency, its replacements are ignored.
    fs::create_dir_all(&directory)?;
    fs::write(directory.join("go.mod"), "module etcd\n")?;

    let go = go(workspace)?;
    let release = format!("{MODULE}@v{ETCD_VERSION}");
    for arguments in [["get", &release].as_slice(), &["build", "-trimpath", "-o", "etcd", MODULE]] {
        let mut command = Command::new(&go);
        run(command.current_dir(&directory).env("CGO_ENABLED", "0").env("GOWORK", "off").args(arguments))?;
    }
    Ok(compiled)
}

/// Returns the directory of conda-forge's otel-tui, if that can be installed.
pub(crate) fn otel_tui(workspace: &Workspace) -> Option<PathBuf> {
    conda_forge(workspace, "otel-tui", OTEL_TUI_VERSION, "otel-tui")?.parent().map(Path::to_path_buf)
}

/// Installs a requirements file into the virtual environment `home`.
pub(crate) fn python_packages(requirements: &Path, home: &Path) -> Result<()> {
    unless_current(requirements, home, || {
        debian(&["python3"], &["python3", "python3-venv"])?;
        run(Command::new("python3").args(["-m", "venv", "--clear"]).arg(home))?;
        let mut install = Command::new(home.join("bin/pip"));
        run(install.args(["install", "--quiet", "--disable-pip-version-check", "--requirement"]).arg(requirements))
    })
}

/// Installs the locked dependencies of the npm project `source` into `home/node_modules`.
pub(crate) fn npm_packages(source: &Path, home: &Path) -> Result<()> {
    unless_current(&source.join("package-lock.json"), home, || {
        node()?;
        for name in ["package.json", "package-lock.json"] {
            fs::copy(source.join(name), home.join(name))?;
        }
        run(Command::new("npm").current_dir(home).args(["ci", "--ignore-scripts", "--no-audit", "--no-fund"]))
    })
}

/// Calls `install` unless `home` was last installed from an identical lock file.
fn unless_current(lock_file: &Path, home: &Path, install: impl FnOnce() -> Result<()>) -> Result<()> {
    let lock = fs::read(lock_file).with_context(|| format!("failed to read {}", lock_file.display()))?;
    let stamp = home.join("installed.lock");
    if fs::read(&stamp).is_ok_and(|installed| installed == lock) {
        return Ok(());
    }
    fs::create_dir_all(home)?;
    fs::write(&stamp, "")?;
    install()?;
    Ok(fs::write(stamp, lock)?)
}

/// Installs a conda-forge package and returns the path of `executable`; `None` without micromamba or on failure.
fn conda_forge(workspace: &Workspace, package: &str, version: &str, executable: &str) -> Option<PathBuf> {
    let prefix = workspace.cache.join(format!("tools/{package}-{version}"));
    let path = prefix.join("bin").join(executable);
    if !path.exists() {
        let mut create = Command::new(which("micromamba")?);
        create.args(["create", "--yes", "--quiet", "--override-channels", "--channel", "conda-forge", "--prefix"]);
        if let Err(error) = run(create.arg(&prefix).arg(format!("{package}={version}"))) {
            println!("    failed to install {package} from conda-forge: {error:#}");
            return None;
        }
    }
    Some(path)
}
