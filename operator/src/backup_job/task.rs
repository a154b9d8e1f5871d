//! What the operator and the pod of a backup Job exchange: a task in the environment, and a report in the termination
//! message.

use lictor_crds::backups::Store;
use serde::{Deserialize, Serialize};

/// The variable with the [`Task`], as JSON.
pub(crate) const TASK_VARIABLE: &str = "LICTOR_BACKUP_TASK";
/// The variable with the management token.
pub(crate) const TOKEN_VARIABLE: &str = "CONSUL_HTTP_TOKEN";
/// The variables with static S3 credentials, which are also the keys of their Secret.
pub(crate) const ACCESS_KEY: &str = "AWS_ACCESS_KEY_ID";
pub(crate) const SECRET_KEY: &str = "AWS_SECRET_ACCESS_KEY";
pub(crate) const SESSION_TOKEN: &str = "AWS_SESSION_TOKEN";
/// Mount paths in the pod.
pub(crate) const VOLUME_DIRECTORY: &str = "/var/lib/lictor/store";
pub(crate) const SPOOL_DIRECTORY: &str = "/var/lib/lictor/spool";
pub(crate) const CA_DIRECTORY: &str = "/etc/lictor/store-ca";
/// The key of the store's CA in its Secret.
pub(crate) const CA_KEY: &str = "ca.crt";

/// The work of one Job.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Task {
    pub store: Store,
    pub action: Action,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Action {
    /// Saves a snapshot under a key that begins with the datacenter's name.
    Save {
        servers: Servers,
        datacenter: String,
    },
    /// Checks that a snapshot is intact and fits the seal key.
    Verify(SnapshotRef),
    /// Verifies a snapshot and restores it.
    Restore {
        servers: Servers,
        snapshot: SnapshotRef,
    },
    Delete {
        key: String,
    },
}

/// How to reach the servers.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Servers {
    pub address: String,
    pub ca_pem: Option<String>,
}

/// A snapshot to restore.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct SnapshotRef {
    pub key: String,
    /// The digest that the `ConsulBackup` recorded.
    pub sha256: Option<String>,
    /// The ID of the target's seal key, if it has one yet.
    pub seal_key_id: Option<String>,
}

/// The result of a task that succeeded.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Report {
    pub key: String,
    pub index: i64,
    pub size_bytes: i64,
    pub sha256: String,
    pub seal_key_id: Option<String>,
    pub left_out: Vec<String>,
    /// The mesh's trust domain right after a save, if the servers report one.
    pub trust_domain: Option<String>,
}

/// Why a backup or restore waits or failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Problem {
    pub reason: Reason,
    pub message: String,
}

/// The reason of a condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Reason {
    StoreUnreachable,
    SnapshotNotFound,
    Corrupt,
    SealKeyMismatch,
    NotConfirmed,
    DatacenterNotReady,
    SecretMissing,
    VolumesExist,
    Queued,
    ServerError,
    JobFailed,
}

impl Problem {
    pub(crate) fn new(reason: Reason, message: impl Into<String>) -> Self {
        Self { reason, message: message.into() }
    }
}

impl Reason {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::StoreUnreachable => "StoreUnreachable",
            Self::SnapshotNotFound => "SnapshotNotFound",
            Self::Corrupt => "Corrupt",
            Self::SealKeyMismatch => "SealKeyMismatch",
            Self::NotConfirmed => "NotConfirmed",
            Self::DatacenterNotReady => "DatacenterNotReady",
            Self::SecretMissing => "SecretMissing",
            Self::VolumesExist => "VolumesExist",
            Self::Queued => "Queued",
            Self::ServerError => "ServerError",
            Self::JobFailed => "JobFailed",
        }
    }
}

impl Action {
    /// The verb in the names of Jobs.
    pub(crate) fn verb(&self) -> &'static str {
        match self {
            Self::Save { .. } => "save",
            Self::Verify(_) => "verify",
            Self::Restore { .. } => "restore",
            Self::Delete { .. } => "delete",
        }
    }
}
