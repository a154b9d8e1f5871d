//! Profile-guided optimisation: builds an instrumented binary, puts it under load, and merges what it has counted.
//!
//! `xtask/pgo-wrapper.sh` has the compiler's flags of both stages.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};

use super::{archive, binary, list, read};
use crate::process::{self, run};
use crate::workspace::Workspace;

/// The Cargo profile of both stages.
pub(super) const PROFILE: &str = "image";
/// The arguments of each run of `lictor-bench`. None needs root or another program.
const TRAINING: [&str; 2] = [
    "train",
    "compare --strict --systems ours --rounds 1 --seconds 1 --instances 200 --watchers 200 --churn-seconds 3 --only \
     put-leader put-follower get-leader get-follower consistent-leader health-100 register leaf churn sidecar-churn",
];

/// The source of the first run.
const TRAINING_SOURCE: &str = "bench/src/train.rs";
/// The profile must match functions of each of these crates.
const TRAINED_CRATES: [&str; 4] = ["lictor_proxy", "lictor_server", "lictor_http_api", "lictor_dns"];

/// The counts of a training.
pub(super) struct Profile(PathBuf);

impl Profile {
    /// Returns the profile of the checkout's code. The last training is reused while its binary is the same, so that
    /// the optimised build stays valid.
    pub(super) fn of(workspace: &Workspace) -> Result<Self> {
        // These can fail quickly, unlike the build.
        let profdata = llvm_profdata(workspace)?;
        let directory = workspace.target_directory().join("instrumented");
        reject_tmpfs(&directory)?;

        let mut build = wrapped(workspace, "build", &directory);
        run(build.args(["--package=lictor-bench", "--bin=lictor-bench", "--bin=lictor"]))?;

        let binaries = directory.join(PROFILE);
        let inputs =
            [read(&binaries.join("lictor"))?, read(&workspace.root.join(TRAINING_SOURCE))?, TRAINING.concat().into()];
        let hash = archive::sha256(&inputs.concat());
        let path = directory.join(format!("{}.profdata", &hash[..12]));
        if !path.exists() {
            // No build of another profile is valid any more, and each takes gigabytes.
            remove_directory(&optimised_directory(workspace))?;
            let counts = train(&binaries, &directory.join("training"))?;
            merge(&profdata, &counts, &path)?;
        }
        Ok(Self(path))
    }

    /// Returns `cargo SUBCOMMAND` for the optimised stage, and its target directory.
    pub(super) fn cargo(&self, workspace: &Workspace, subcommand: &str) -> (Command, PathBuf) {
        let directory = optimised_directory(workspace);
        let mut command = wrapped(workspace, subcommand, &directory);
        command.env("LICTOR_PGO_PROFILE", &self.0);
        (command, directory)
    }

    /// Fails unless `binary` has functions that the training has counted. The compiler ignores counts in silence if
    /// the symbols of the two stages differ.
    pub(super) fn verify(&self, workspace: &Workspace, binary: &Path) -> Result<()> {
        for name in TRAINED_CRATES {
            let prefix = format!("_ZN{}{name}", name.len());
            let mut show = Command::new(llvm_profdata(workspace)?);
            let listing = process::stdout(show.args(["show", "--function", &prefix]).arg(&self.0))?;
            let symbols = listing.lines().filter_map(|line| Some(line[line.find(&prefix)?..].trim_end_matches(':')));

            let list = self.0.with_extension("symbols");
            fs::write(&list, Vec::from_iter(symbols).join("\n"))?;
            let found =
                Command::new("grep").args(["--quiet", "--fixed-strings", "--file"]).arg(&list).arg(binary).status()?;
            ensure!(
                found.success(),
                "the profile matches no function of {name}; check that lictor-bench enables no further feature of a dependency"
            );
        }
        Ok(())
    }
}

/// The training verifies that the servers' writes reach a disk.
fn reject_tmpfs(directory: &Path) -> Result<()> {
    fs::create_dir_all(directory).with_context(|| format!("failed to create {}", directory.display()))?;

    let file_system = process::stdout(Command::new("stat").args(["-f", "-c", "%T"]).arg(directory))?;
    ensure!(
        file_system.trim() != "tmpfs",
        "the training needs a disk, and {} is on a tmpfs; move LICTOR_CACHE or CARGO_TARGET_DIR, or pass `--profile release`",
        directory.display()
    );
    Ok(())
}

fn optimised_directory(workspace: &Workspace) -> PathBuf {
    workspace.target_directory().join("optimised")
}

fn remove_directory(directory: &Path) -> Result<()> {
    if directory.exists() {
        fs::remove_dir_all(directory).with_context(|| format!("failed to remove {}", directory.display()))?;
    }
    Ok(())
}

fn wrapped(workspace: &Workspace, subcommand: &str, directory: &Path) -> Command {
    let mut command = binary::cargo(workspace, subcommand, PROFILE);
    command.env("CARGO_TARGET_DIR", directory).env_remove("LICTOR_PGO_PROFILE");
    command.env("RUSTC_WRAPPER", workspace.root.join("xtask/pgo-wrapper.sh"));
    command
}

/// Returns the path of rustup's `llvm-profdata`. Another version may not read what this compiler's binaries write.
fn llvm_profdata(workspace: &Workspace) -> Result<PathBuf> {
    let libraries =
        process::stdout(Command::new("rustc").current_dir(&workspace.root).args(["--print", "target-libdir"]))?;
    let path = Path::new(libraries.trim()).with_file_name("bin").join("llvm-profdata");

    if !path.exists() {
        run(Command::new("rustup").current_dir(&workspace.root).args(["component", "add", "llvm-tools"]))
            .context("failed to install llvm-profdata; `--profile release` packages without it")?;
    }
    Ok(path)
}

/// Runs [`TRAINING`], and returns the file of each process of `lictor`.
fn train(binaries: &Path, directory: &Path) -> Result<Vec<PathBuf>> {
    remove_directory(directory)?;
    let counts = directory.join("counts");
    fs::create_dir_all(&counts)?;

    for arguments in TRAINING {
        println!("==> training: lictor-bench {arguments}");
        let mut command = Command::new(binaries.join("lictor-bench"));
        command.args(arguments.split(' ')).arg("--directory").arg(directory).stdin(Stdio::null());
        let mut generator = command.env("LLVM_PROFILE_FILE", counts.join("%p.profraw")).spawn()?;
        let status = generator.wait()?;
        ensure!(status.success(), "the training failed with {status}; `--profile release` packages without it");

        // The load generator shares crates with the binary, and is instrumented too.
        fs::remove_file(counts.join(format!("{}.profraw", generator.id())))?;
    }

    // A process that was killed leaves an empty file.
    let files = list(&counts)?;
    for file in &files {
        ensure!(fs::metadata(file)?.len() > 0, "a process of the training did not exit: {} is empty", file.display());
    }
    Ok(files)
}

fn merge(profdata: &Path, counts: &[PathBuf], output: &Path) -> Result<()> {
    let partial = output.with_extension("partial");
    // Without `--sparse`, all code that the training has not run would be optimised for size.
    run(Command::new(profdata).args(["merge", "--sparse", "--output"]).arg(&partial).args(counts))?;
    Ok(fs::rename(partial, output)?)
}
