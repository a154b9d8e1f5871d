//! Builds the static binary and verifies its linkage.

use std::path::PathBuf;

use anyhow::{Context as _, Result, bail, ensure};

use crate::install;
use crate::process::run;
use crate::workspace::Workspace;

/// The type of the ELF program header that names the dynamic loader.
const PT_INTERP: usize = 3;

/// The arguments of `cargo rustc` that link statically. They apply to the last crate alone.
pub(super) const LINK_STATICALLY: [&str; 3] = ["--", "-C", "target-feature=+crt-static"];

/// Builds a statically linked `lictor` and returns its path.
pub(super) fn build(workspace: &Workspace, profile: &str) -> Result<PathBuf> {
    install::c_toolchain()?;
    // Not `--workspace`: feature unification with the tests would enable `fault-injection`.
    let mut command = workspace.cargo();
    command.args(["rustc", "-p", "lictor-cli", "--bin", "lictor", "--profile", profile, "--locked"]);
    run(command.args(LINK_STATICALLY))?;
    let directory = match profile {
        "dev" | "test" => "debug",
        "bench" => "release",
        other => other,
    };
    Ok(workspace.target_directory().join(directory).join("lictor"))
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
mod tests {
    use super::*;

    /// Returns an x86-64 ELF header followed by one program header of this type.
    fn elf(kind: u8) -> Vec<u8> {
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
