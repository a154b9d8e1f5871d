//! `ConsulRestore` and a datacenter's `spec.restoreFrom`. Doc comments become the CRD's descriptions.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube::{CustomResource, KubeSchema};
use serde::{Deserialize, Serialize};

use super::snapshot::Phase;
use super::store::Store;

const ONE_SOURCE: &str = "has(self.backupName) ? !has(self.store) && !has(self.key) : has(self.store) && has(self.key)";

/// Replaces the state of a running datacenter with a snapshot, once.
#[derive(CustomResource, KubeSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[kube(
    group = "lictor.dev",
    version = "v1alpha1",
    kind = "ConsulRestore",
    plural = "consulrestores",
    category = "lictor",
    namespaced,
    status = "ConsulRestoreStatus",
    derive = "PartialEq",
    doc = "Replaces the state of a running datacenter with a snapshot, once.",
    printcolumn(name = "Datacenter", type_ = "string", json_path = ".spec.datacenterName"),
    printcolumn(name = "Phase", type_ = "string", json_path = ".status.phase"),
    printcolumn(name = "Reason", type_ = "string", json_path = ".status.conditions[?(@.type==\"Ready\")].reason"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp")
)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = Rule::new("self == oldSelf").message("spec is immutable: create a new ConsulRestore"))]
pub struct ConsulRestoreSpec {
    /// The ConsulDatacenter in this namespace.
    #[schemars(length(min = 1, max = 40))]
    pub datacenter_name: String,
    /// The snapshot: either `backupName`, or `store` and `key`.
    pub source: Source,
    /// The datacenter's `status.clusterID`, to confirm that its state may be replaced.
    #[serde(default)]
    #[schemars(length(max = 64))]
    pub confirm: String,
}

/// A snapshot: either `backupName`, or `store` and `key`.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = Rule::new(ONE_SOURCE).message("a source needs either backupName, or store and key"))]
pub struct Source {
    /// A completed ConsulBackup in this namespace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub backup_name: Option<String>,
    /// Where the snapshot is stored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub store: Option<Store>,
    /// The file's name below the store's `path` or `prefix`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 512))]
    pub key: Option<String>,
}

/// The snapshot that a new datacenter starts from.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RestoreFrom {
    /// The snapshot: either `backupName`, or `store` and `key`.
    pub source: Source,
    /// A Secret in this namespace with the old datacenter's seal key, which is copied to `NAME-seal-key`. Not needed
    /// if that Secret itself was restored, or for a snapshot of Consul.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub seal_key_secret_name: Option<String>,
}

/// Progress and result of the restore.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ConsulRestoreStatus {
    /// Progress of the restore. A failed restore is not tried again.
    #[serde(default)]
    pub phase: Phase,
    /// Raft index of the snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub index: Option<i64>,
    /// What a snapshot of Consul held and the restore omitted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64))]
    pub left_out: Vec<String>,
    /// When the restore completed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub completed_at: Option<Time>,
    /// The condition `Ready`, whose reason and message say why a restore waits or failed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 4))]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["type".into()]))]
    pub conditions: Vec<Condition>,
}
