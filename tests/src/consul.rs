//! The Consul releases that the compatibility tests and the benchmark compare Lictor with.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::{debian, tools};

/// A cold build downloads its modules and compiles for several minutes on two cores.
const BUILD_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// A Consul release.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Release {
    /// Debian bullseye's package, which downloads in seconds.
    V1_8,
    /// Built with Go from the modules that `tests/compat/consul/go.mod` pins.
    V1_22,
}

impl Release {
    /// The version that `consul version` prints, without the `v`.
    pub fn version(self) -> &'static str {
        match self {
            Self::V1_8 => "1.8.7",
            Self::V1_22 => "1.22.7",
        }
    }

    /// The path of the binary in the cache. The first call downloads or builds it.
    pub fn binary(self, cache: &Path) -> Result<PathBuf, String> {
        let binary = match self {
            Self::V1_8 => debian::CONSUL.program(cache)?,
            Self::V1_22 => build(&cache.join(format!("consul-{}", self.version())))?,
        };
        let output = tools::captured(Command::new(&binary).arg("version"), Duration::from_secs(60))?;
        let expected = format!("Consul v{}", self.version());
        if !output.lines().any(|line| line.starts_with(&expected)) {
            return Err(format!("{} is not {expected}: {output}", binary.display()));
        }
        Ok(binary)
    }
}

/// Builds Consul into `directory`, unless the binary there was built from the current `go.mod`.
fn build(directory: &Path) -> Result<PathBuf, String> {
    let module = Path::new(env!("CARGO_MANIFEST_DIR")).join("compat/consul");
    let manifest = module.join("go.mod");
    let pinned = std::fs::read(&manifest).map_err(|error| format!("failed to read {}: {error}", manifest.display()))?;
    let (binary, stamp) = (directory.join("consul"), directory.join("go.mod.stamp"));
    let _guard = tools::lock(directory)?;
    if binary.exists() && std::fs::read(&stamp).is_ok_and(|built| built == pinned) {
        return Ok(binary);
    }
    std::fs::create_dir_all(directory).map_err(|error| format!("failed to create {}: {error}", directory.display()))?;
    let mut go = Command::new("go");
    go.current_dir(&module).envs([("CGO_ENABLED", "0"), ("GOWORK", "off"), ("GOFLAGS", "")]);
    go.args(["build", "-mod=readonly", "-trimpath", "-buildvcs=false", "-ldflags", "-s -w", "-o"]);
    tools::run(go.arg(&binary).arg("github.com/hashicorp/consul"), BUILD_TIMEOUT)?;
    std::fs::write(&stamp, pinned).map_err(|error| format!("failed to write {}: {error}", stamp.display()))?;
    Ok(binary)
}
