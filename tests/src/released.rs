//! The earlier releases, for the tests that upgrade from them or run beside them.
//!
//! `xtask/src/released.rs` builds their binaries and sets the variables; add a release to both files.

use std::path::PathBuf;

/// A released commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Release {
    /// The version in the changelog.
    pub version: &'static str,
    /// The abbreviated commit.
    pub commit: &'static str,
    /// The environment variable with the path of its `lictor` binary.
    pub variable: &'static str,
}

/// Proxies only TCP, and has neither the relay nor transparent mode.
pub const V0_1_0: Release = Release { version: "0.1.0", commit: "8a3edec", variable: "LICTOR_BINARY_0_1_0" };
/// Its binary and its chart report the version 0.1.0.
pub const V0_2_0: Release = Release { version: "0.2.0", commit: "db16e002", variable: "LICTOR_BINARY_0_2_0" };
/// Adds the update stream, the route table and gateways.
pub const V0_3_0: Release = Release { version: "0.3.0", commit: "15059d9e", variable: "LICTOR_BINARY_0_3_0" };
/// Adds peering, outside issuers, the auth method `oidc` and the history.
pub const V0_4_0: Release = Release { version: "0.4.0", commit: "806f2001", variable: "LICTOR_BINARY_0_4_0" };
/// Adds the CA's configuration as it was written, and claimed names and details in the history.
pub const V0_5_0: Release = Release { version: "0.5.0", commit: "af011de1", variable: "LICTOR_BINARY_0_5_0" };
/// Adds ports in intentions, writes over 1 MiB, request IDs of extended writes, and the indexes of reaped prefixes.
pub const V0_6_0: Release = Release { version: "0.6.0", commit: "9bfdda61", variable: "LICTOR_BINARY_0_6_0" };

/// From the oldest to the latest.
pub const ALL: [Release; 6] = [V0_1_0, V0_2_0, V0_3_0, V0_4_0, V0_5_0, V0_6_0];

impl Release {
    /// Whether the path of the binary is set.
    pub fn is_available(self) -> bool {
        std::env::var_os(self.variable).is_some()
    }

    /// Returns the path of the binary. Panics if it is not set.
    pub fn binary(self) -> PathBuf {
        let Self { version, commit, variable } = self;
        let path = std::env::var_os(variable);
        path.unwrap_or_else(|| panic!("set {variable} to the binary of release {version} (commit {commit})")).into()
    }
}
