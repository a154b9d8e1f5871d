//! The programs that the tests build and start.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

pub(crate) use lictor_tests::child::{Process, cache, free_address};
use lictor_tests::tools;

/// A cold build may download modules.
const BUILD_TIMEOUT: Duration = Duration::from_secs(600);

/// Returns the path of a file of this test target.
pub(crate) fn source(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("traffic").join(path)
}

/// Builds `package` with the versions that `module` pins, and returns the path of the binary `name` in the cache.
pub(crate) fn build_go(module: &str, package: &str, name: &str) -> PathBuf {
    let binary = cache().join("traffic").join(name);
    let mut go = Command::new("go");
    // The flags of `go vet` in the `scripts` level, so that both share Go's build cache.
    go.current_dir(source(module)).envs([("CGO_ENABLED", "0"), ("GOWORK", "off")]);
    go.args(["build", "-mod=readonly", "-trimpath", "-buildvcs=false", "-o"]).arg(&binary).arg(package);
    tools::run(&mut go, BUILD_TIMEOUT).unwrap_or_else(|error| panic!("failed to build {name}: {error}"));
    binary
}
