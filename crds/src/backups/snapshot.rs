//! `ConsulBackup`. Doc comments become the CRD's descriptions.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::store::Store;

/// One snapshot of a datacenter, written to a store and verified.
#[derive(CustomResource, KubeSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[kube(
    group = "lictor.dev",
    version = "v1alpha1",
    kind = "ConsulBackup",
    plural = "consulbackups",
    category = "lictor",
    namespaced,
    status = "ConsulBackupStatus",
    derive = "PartialEq",
    doc = "One snapshot of a datacenter, written to a store and verified.",
    printcolumn(name = "Datacenter", type_ = "string", json_path = ".spec.datacenterName"),
    printcolumn(name = "Phase", type_ = "string", json_path = ".status.phase"),
    printcolumn(name = "Reason", type_ = "string", json_path = ".status.conditions[?(@.type==\"Ready\")].reason"),
    printcolumn(name = "Key", type_ = "string", json_path = ".status.key"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp")
)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = Rule::new("self.datacenterName == oldSelf.datacenterName && self.store == oldSelf.store").message(
    "spec.datacenterName and spec.store are immutable: create a new ConsulBackup"
))]
pub struct ConsulBackupSpec {
    /// The ConsulDatacenter in this namespace.
    #[schemars(length(min = 1, max = 40))]
    pub datacenter_name: String,
    /// Where the snapshot is stored.
    pub store: Store,
    /// What happens to the file when this resource is deleted. Deleting the namespace never deletes the file.
    #[serde(default)]
    pub deletion_policy: FilePolicy,
}

/// What happens to the file when its `ConsulBackup` is deleted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum FilePolicy {
    /// The file stays.
    #[default]
    Retain,
    /// The file is deleted.
    Delete,
}

/// Progress of a backup or a restore.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum Phase {
    /// Not started yet.
    #[default]
    Pending,
    /// Its Job exists.
    Running,
    /// Succeeded.
    Completed,
    /// Failed, and is not tried again.
    Failed,
}

impl Phase {
    /// Returns whether the phase is `Completed` or `Failed`.
    pub fn is_final(self) -> bool {
        matches!(self, Self::Completed | Self::Failed)
    }
}

/// Progress and result of the backup.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ConsulBackupStatus {
    /// Progress of the backup. A failed backup is not tried again.
    #[serde(default)]
    pub phase: Phase,
    /// The file's name below the store's `path` or `prefix`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// Raft index of the snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub index: Option<i64>,
    /// Size of the file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size_bytes: Option<i64>,
    /// SHA-256 of the file, in hexadecimal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sha256: Option<String>,
    /// Identifies the seal key that a restore needs. The key itself is never in the store.
    #[serde(default, rename = "sealKeyID", skip_serializing_if = "Option::is_none")]
    pub seal_key_id: Option<String>,
    /// When the backup completed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub completed_at: Option<Time>,
    /// The condition `Ready`, whose reason and message say why a backup waits or failed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 4))]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["type".into()]))]
    pub conditions: Vec<Condition>,
}

/// The newest completed `ConsulBackup` of a datacenter.
#[derive(KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LastBackup {
    /// Name of the ConsulBackup.
    pub name: String,
    /// When it completed.
    pub completed_at: Time,
}
