//! Builds the static binary and verifies its linkage.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, bail, ensure};

use super::pgo::Profile;
use crate::process::{self, run};
use crate::workspace::Workspace;

/// The type of the ELF program header that names the dynamic loader.
const PT_INTERP: usize = 3;

/// The arguments of `cargo rustc` that link statically. They apply to the last crate alone.
pub(super) const LINK_STATICALLY: [&str; 3] = ["--", "-C", "target-feature=+crt-static"];

/// The supported architecture that is not this machine's.
pub(super) struct Cross {
    target: &'static str,
    /// The C compiler, which also links. The `cc` crate finds it under this name.
    compiler: &'static str,
}

impl Cross {
    /// Returns the other architecture if its toolchain is installed, and otherwise prints what is missing.
    pub(super) fn detect(workspace: &Workspace) -> Result<Option<Self>> {
        let (target, compiler) = match std::env::consts::ARCH {
            "aarch64" => ("x86_64-unknown-linux-gnu", "x86_64-linux-gnu-gcc"),
            _ => ("aarch64-unknown-linux-gnu", "aarch64-linux-gnu-gcc"),
        };
        let mut rustc = Command::new("rustc");
        rustc.current_dir(&workspace.root).args(["--print", "target-libdir", "--target", target]);
        if process::which(compiler).is_some() && Path::new(process::stdout(&mut rustc)?.trim()).is_dir() {
            return Ok(Some(Self { target, compiler }));
        }
        println!("    the image gets one architecture; for both, install {compiler} and `rustup target add {target}`");
        Ok(None)
    }
}

/// Returns `cargo SUBCOMMAND` with the settings of a packaged binary. The `Dockerfile` repeats them.
pub(super) fn cargo(workspace: &Workspace, subcommand: &str, profile: &str) -> Command {
    // Not `--workspace`: feature unification with the tests would enable `fault-injection`.
    let mut command = workspace.cargo();
    command.args([
        subcommand,
        "--package=lictor-cli",
        "--features=lictor-cli/packaged",
        "--profile",
        profile,
        "--locked",
    ]);
    // The kernel seeds the generator instead; see decision 0087.
    command.env("AWS_LC_SYS_NO_JITTER_ENTROPY", "1");
    command
}

/// Builds a statically linked `lictor` and returns its path. `counts` are those for [`super::pgo::PROFILE`].
pub(super) fn build(
    workspace: &Workspace,
    profile: &str,
    counts: Option<&Profile>,
    cross: Option<&Cross>,
) -> Result<PathBuf> {
    let (mut command, mut output) = last_stage(workspace, "rustc", profile, counts);
    command.arg("--bin=lictor");

    if let Some(Cross { target, compiler }) = cross {
        let linker = format!("CARGO_TARGET_{}_LINKER", target.to_uppercase().replace('-', "_"));
        command.args(["--target", target]).env(linker, compiler);
        output.push(target);
    }
    run(command.args(LINK_STATICALLY))?;

    let binary = output.join(directory_of(profile)).join("lictor");
    if let Some(counts) = counts {
        counts.verify(workspace, &binary)?;
    }
    Ok(binary)
}

/// Builds `lictor-bench` from the crates that [`build`] has compiled, and returns its path.
pub(super) fn build_bench(workspace: &Workspace, profile: &str, counts: Option<&Profile>) -> Result<PathBuf> {
    let (mut command, output) = last_stage(workspace, "build", profile, counts);
    run(command.args(["--package=lictor-bench", "--bin=lictor-bench"]))?;
    Ok(output.join(directory_of(profile)).join("lictor-bench"))
}

/// Returns the `cargo SUBCOMMAND` that compiles what is shipped, and its target directory.
fn last_stage(workspace: &Workspace, subcommand: &str, profile: &str, counts: Option<&Profile>) -> (Command, PathBuf) {
    match counts {
        Some(counts) => counts.cargo(workspace, subcommand),
        None => (cargo(workspace, subcommand, profile), workspace.target_directory()),
    }
}

fn directory_of(profile: &str) -> &str {
    match profile {
        "dev" | "test" => "debug",
        "bench" => "release",
        other => other,
    }
}

/// Returns the OCI name of the binary's architecture; fails unless the binary is statically linked.
pub(super) fn static_architecture(elf: &[u8]) -> Result<&'static str> {
    ensure!(elf.starts_with(b"\x7fELF\x02\x01"), "not a 64-bit little-endian ELF binary");
    let field = |offset: usize, size: usize| {
        let bytes = elf.get(offset..).and_then(|rest| rest.get(..size)).context("truncated ELF binary")?;
        anyhow::Ok(bytes.iter().rev().fold(0, |value, byte| (value << 8) | usize::from(*byte)))
    };
    // e_phoff, e_phentsize and e_phnum.
    let (table, entry_size, count) = (field(32, 8)?, field(54, 2)?, field(56, 2)?);
    for index in 0..count {
        let kind = field(table.saturating_add(index * entry_size), 4)?;
        ensure!(kind != PT_INTERP, "the binary is dynamically linked, and the image has no C library");
    }
    // e_machine.
    match field(18, 2)? {
        62 => Ok("amd64"),
        183 => Ok("arm64"),
        machine => bail!("unsupported ELF machine type {machine}"),
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Returns an x86-64 ELF header followed by one program header of this type.
    pub(in crate::package) fn elf(kind: u8) -> Vec<u8> {
        let mut bytes = vec![0; 120];
        bytes[..6].copy_from_slice(b"\x7fELF\x02\x01");
        (bytes[18], bytes[32], bytes[54], bytes[56], bytes[64]) = (62, 64, 56, 1, kind);
        bytes
    }

    #[test]
    fn only_static_binaries_are_accepted() {
        assert_eq!(static_architecture(&elf(1)).unwrap(), "amd64");
        let error = |bytes: &[u8]| static_architecture(bytes).unwrap_err().to_string();
        assert!(error(&elf(3)).contains("dynamically linked"));
        assert!(error(&elf(1)[..60]).contains("truncated"));
        assert!(error(b"#!/bin/sh").contains("not a 64-bit"));
    }
}
