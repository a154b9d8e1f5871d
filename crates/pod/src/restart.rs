//! What the injector, the sidecar and `kubectl lictor upgrade-sidecars` share about a sidecar's restart.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// The path on the health port, for loopback callers. GET returns a [`RestartStatus`]. PUT declares the next drain to
/// be that of a restart and not of the pod's end, and DELETE revokes that. POST makes a sidecar exit that has not
/// started yet.
pub const PATH: &str = "/restart";
/// The format version of the saved state.
pub const STATE_VERSION: u32 = 1;
/// The listener for relayed liveness probes. Unlike at the health port, its callers wait while the sidecar restarts.
pub const LIVENESS_PORT: u16 = 20_129;

/// Where a sidecar saves its state for the next process.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
#[non_exhaustive]
pub struct StateConfig {
    /// A directory in memory that outlasts the container. Other containers may see it.
    pub directory: PathBuf,
    /// Files that only the sidecar can read. The content of any one of them opens the state.
    pub key_files: Vec<PathBuf>,
}

/// Whether a sidecar can restart beside its application.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
#[non_exhaustive]
pub struct RestartStatus {
    /// The format version of the state that it saves.
    pub state_version: u32,
    /// Whether this process has started from saved state.
    pub has_resumed: bool,
    /// Why the next one could not.
    pub obstacle: Option<String>,
}
