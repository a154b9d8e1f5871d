//! The system test levels: most of them run the real binary.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context as _, Result, anyhow, ensure};

use crate::executables::{self, Executable};
use crate::levels::{Context, Outcome};
use crate::libtest::{self, NotRun, Tally};
use crate::package::{self, PackageOptions};
use crate::process::{self, run};
use crate::workspace::Workspace;
use crate::{install, lanes, released, schedule};

/// Cargo's flags for the binaries that system tests start.
pub(crate) const BINARIES: [&str; 3] = ["--bin=lictor", "--bin=sample", "--bin=lictor-bench"];
/// The default of `--test-threads`.
const TEST_THREADS: u16 = 3;
/// Part of the names of the compatibility tests that make up the `ui` level. They fill the cores.
const UI_TESTS: &str = "web_ui";

/// The release artifacts under test.
pub(crate) struct Release {
    /// The binary, unpacked from the tarball.
    pub(crate) binary: PathBuf,
    /// The OCI archive.
    pub(crate) image: PathBuf,
}

pub(crate) fn simulation(context: &Context) -> Result<Outcome> {
    let mut command = context.in_background(system_test(context, "simulation")?);
    // Time is virtual, so concurrent tests cannot affect each other.
    libtest::run(set_size(&mut command, "LICTOR_SEEDS", context.options.seeds), libtest::cores()).map(Outcome::Tested)
}

pub(crate) fn cluster(context: &Context) -> Result<Outcome> {
    // Only root can create the network namespaces of the relay's tests.
    if process::is_root() {
        install::debian(&["ip"], &["iproute2"])?;
    }
    // It stands in for the browser in the guide to single sign-on.
    install::debian(&["curl"], &["curl"])?;

    let tests = libtest::list(&mut executable(context, "cluster")?.command())?;
    let mut schedule = schedule::cluster(tests, context.options.full)?;
    if let Some(filter) = &context.options.only {
        for names in [&mut schedule.concurrent, &mut schedule.alone, &mut schedule.deferred] {
            names.retain(|name| name.contains(filter));
        }
    }
    let mut tally = Tally::default();
    for (names, threads) in [(&schedule.concurrent, test_threads(context)), (&schedule.alone, 1)] {
        // Without a filter, libtest would run every test.
        if !names.is_empty() {
            let _timed = (threads == 1).then(lanes::timed);
            let mut command = system_test_with_releases(context, "cluster")?;
            tally.add(libtest::run(command.arg("--exact").args(names), threads)?);
        }
    }
    tally.not_run.extend(schedule.deferred.iter().map(|name| NotRun::deferred(name)));
    ensure!(!tally.is_empty(), "found no test");
    Ok(Outcome::Tested(tally))
}

pub(crate) fn histories(context: &Context) -> Result<Outcome> {
    serially(set_size(&mut system_test(context, "histories")?, "LICTOR_HISTORIES", context.options.histories))
}

pub(crate) fn instructions(context: &Context) -> Result<Outcome> {
    install::debian(&["valgrind"], &["valgrind"])?;
    let mut command = system_test(context, "instructions")?;
    if context.options.full {
        command.env("LICTOR_BINARY", &release(context)?.binary);
    }
    serially(&mut command)
}

pub(crate) fn package(context: &Context) -> Result<Outcome> {
    let Release { binary, image } = release(context)?;
    for name in ["lictor", "kubectl-lictor"] {
        run(Command::new(binary.with_file_name(name)).arg("version"))?;
    }
    let megabytes = |path| fs::metadata(path).map(|file| file.len() as f64 / 1e6);
    Ok(Outcome::Passed(format!("binary {:.1} MB, image {:.1} MB", megabytes(binary)?, megabytes(image)?)))
}

pub(crate) fn mesh(context: &Context) -> Result<Outcome> {
    // Transparent mode on machines is tested in network namespaces, which only root can create.
    if process::is_root() {
        install::debian(&["curl", "ip", "iptables"], &["curl", "iproute2", "iptables"])?;
    }
    // The commands of the guides use these.
    install::debian(&["curl", "jq", "openssl", "python3"], &["curl", "jq", "openssl", "python3"])?;
    install::node()?;
    let mut command = system_test_with_releases(context, "mesh")?;
    if context.options.full {
        command.env("LICTOR_BINARY", &release(context)?.binary);
    }
    serially(&mut command)
}

pub(crate) fn traffic(context: &Context) -> Result<Outcome> {
    let workspace = &context.workspace;
    install::debian(&["curl"], &["curl"])?;
    install::node()?;
    install::go(workspace)?;
    let requirements = workspace.root.join("tests/traffic/servers/requirements.txt");
    install::python_packages(&requirements, &workspace.cache.join("traffic/python"))?;
    // Only the twins of other HTTP/2 stacks need these.
    if context.options.full {
        install::debian(&["mvn", "javac"], &["maven", "default-jdk-headless"])?;
        let requirements = workspace.root.join("tests/traffic/twin/python/requirements.txt");
        install::python_packages(&requirements, &workspace.cache.join("traffic/twin-python"))?;
    }

    let tests = libtest::list(&mut system_test(context, "traffic")?)?;
    // The soak, the twins and the balancer's servers need most of a core, and the failover test starts several clusters.
    let (alone, concurrent): (Vec<_>, Vec<_>) = tests.into_iter().partition(|name| {
        ["balancer::", "soak::", "twin::", "failover::"].iter().any(|prefix| name.starts_with(prefix))
    });

    // This level is in the waiting lane, so no other test runs now.
    let _timed = lanes::timed();
    let mut tally = Tally::default();
    for (names, threads) in [(concurrent, test_threads(context)), (alone, 1)] {
        // Without a filter, libtest would run every test.
        if names.is_empty() {
            continue;
        }

        let mut command = system_test(context, "traffic")?;
        if context.options.full {
            released::provide(workspace, &[released::V0_5_0, released::V0_6_0], &mut command)?;
            command.env("LICTOR_BINARY", &release(context)?.binary).arg("--include-ignored");
        }
        tally.add(libtest::run(command.arg("--exact").args(names), threads)?);
    }

    ensure!(!tally.is_empty(), "found no test");
    Ok(Outcome::Tested(tally))
}

pub(crate) fn gossip(context: &Context) -> Result<Outcome> {
    install::go(&context.workspace)?;
    // Every member has its own loopback address, and the tests mostly wait for failure detection.
    let mut tally = libtest::run(&mut system_test(context, "gossip")?, test_threads(context))?;
    if let Some(members) = context.options.members {
        let mut command = context.cargo_test();
        command.args(["--test", "pool", "--", "--nocapture"]).env("LICTOR_GOSSIP_MEMBERS", members.to_string());
        tally.add(libtest::run(&mut command, 1)?);
    }
    Ok(Outcome::Tested(tally))
}

pub(crate) fn agents(context: &Context) -> Result<Outcome> {
    let mut command = system_test(context, "agents")?;
    // That module's ignored function is no test, but the entry point of the processes that the tests start.
    serially(set_size(command.args(["--skip", "host::"]), "LICTOR_AGENTS", context.options.agents))
}

pub(crate) fn fleet(context: &Context) -> Result<Outcome> {
    // Only root can create the benchmark's network.
    if process::is_root() {
        install::debian(&["ip", "nft"], &["iproute2", "nftables"])?;
    }
    let mut command = system_test_with_releases(context, "fleet")?;
    command.env("LICTOR_BENCH_BINARY", context.workspace.target_directory().join("debug/lictor-bench"));
    // The earlier releases are unoptimised: beside them, the large fleet would not start in time.
    serially(&mut command)
}

pub(crate) fn clients(context: &Context) -> Result<Outcome> {
    install::debian(&["python3", "curl"], &["python3", "python3-venv", "python3-pip", "curl"])?;
    install::node()?;
    // Only root can change firewall rules, so other users have no use for these.
    if process::is_root() {
        install::debian(&["iptables", "ip"], &["iptables", "iproute2"])?;
    }
    install::go(&context.workspace)?;

    let mut command = system_test_with_releases(context, "compat")?;
    libtest::run(command.args(["--skip", UI_TESTS]), test_threads(context)).map(Outcome::Tested)
}

pub(crate) fn ui(context: &Context) -> Result<Outcome> {
    install::node()?;
    install::debian(&["chromium"], &["chromium"])?;

    // libtest would add a second filter to that of `--only`, and not narrow it.
    let mut names = libtest::list(&mut system_test(context, "compat")?)?;
    names.retain(|name| name.contains(UI_TESTS));
    ensure!(!names.is_empty(), "found no test");

    serially(system_test(context, "compat")?.arg("--exact").args(names))
}

/// Like [`system_test`]. Under `--full` it includes the ignored tests, which need the binaries of earlier releases.
fn system_test_with_releases(context: &Context, target: &str) -> Result<Command> {
    let mut command = system_test(context, target)?;
    if context.options.full {
        released::provide(&context.workspace, &released::ALL, &mut command)?;
        command.arg("--include-ignored");
    }
    Ok(command)
}

/// Returns a test target. Unless the build level has run, builds it and the binaries that it starts.
fn executable(context: &Context, target: &str) -> Result<Executable> {
    let binaries = match target {
        "simulation" => &[],
        "fleet" => &BINARIES[..],
        _ => &BINARIES[..2],
    };
    let built = match context.executables.get() {
        Some(built) => built.clone(),
        None => executables::build(context.workspace.cargo_workspace("build").args(["--test", target]).args(binaries))?,
    };
    built.into_iter().find(|it| it.target == target).with_context(|| format!("cargo built no test target {target}"))
}

/// Returns the command that runs `target`. Further arguments go to libtest.
pub(crate) fn system_test(context: &Context, target: &str) -> Result<Command> {
    let workspace = &context.workspace;
    // `kube golang` installs Go here if the machine has none.
    let path = process::path_with(workspace.cache.join("kube/golang/go/bin"))?;
    let binaries = workspace.target_directory().join("debug");
    let mut command = executable(context, target)?.command();
    context.set_environment(&mut command);
    command.env("PATH", path);
    command.env("LICTOR_BINARY", binaries.join("lictor")).env("SAMPLE_BINARY", binaries.join("sample"));
    command.arg("--nocapture").args(&context.options.only);
    Ok(command)
}

fn serially(command: &mut Command) -> Result<Outcome> {
    libtest::run(command, 1).map(Outcome::Tested)
}

fn test_threads(context: &Context) -> usize {
    context.options.test_threads.unwrap_or(TEST_THREADS).into()
}

/// Passes a size flag on. Without the flag, the test uses the caller's environment or its own default.
fn set_size<'a>(command: &'a mut Command, variable: &str, size: Option<u64>) -> &'a mut Command {
    command.envs(size.map(|size| (variable, size.to_string())))
}

pub(crate) fn release(context: &Context) -> Result<&Release> {
    let release =
        context.release.get_or_init(|| build_release(&context.workspace).map_err(|error| format!("{error:#}")));
    release.as_ref().map_err(|error| anyhow!("failed to package: {error}"))
}

/// Packages into the cache and unpacks the tarball there, with the system's `tar` as a user would.
fn build_release(workspace: &Workspace) -> Result<Release> {
    let directory = workspace.cache.join("package");
    let artifacts = package::write(workspace, &PackageOptions::default(), &directory.join("dist"))?;
    let prefix = directory.join("installed");
    if prefix.exists() {
        fs::remove_dir_all(&prefix)?;
    }
    fs::create_dir_all(&prefix)?;
    run(Command::new("tar").arg("-xzf").arg(&artifacts.tarball).arg("--strip-components=1").arg("-C").arg(&prefix))?;
    Ok(Release { binary: prefix.join("bin/lictor"), image: artifacts.image })
}
