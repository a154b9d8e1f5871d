//! The backup types of release 0.2.0, for outside users only. Callers can build these structs with literals, so a new
//! field would break them: they keep the fields of that release, and [`crate::backups`] has the current ones.

use std::borrow::Cow;

use kube::CustomResource;
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::{Deserialize, Serialize};

use crate::backups::{self, default_time_zone};
pub use crate::backups::{
    ConsulBackupScheduleStatus, ConsulBackupStatus, ConsulRestoreStatus, FilePolicy, LastBackup, Phase, Pvc, Retain,
    SCHEDULE_LABEL,
};

#[derive(CustomResource, JsonSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[kube(
    group = "lictor.dev",
    version = "v1alpha1",
    kind = "ConsulBackup",
    plural = "consulbackups",
    category = "lictor",
    namespaced,
    status = "ConsulBackupStatus",
    derive = "PartialEq",
    schema = "manual",
    doc = "One snapshot of a datacenter, written to a store and verified.",
    printcolumn(name = "Datacenter", type_ = "string", json_path = ".spec.datacenterName"),
    printcolumn(name = "Phase", type_ = "string", json_path = ".status.phase"),
    printcolumn(name = "Reason", type_ = "string", json_path = ".status.conditions[?(@.type==\"Ready\")].reason"),
    printcolumn(name = "Key", type_ = "string", json_path = ".status.key"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp")
)]
#[serde(rename_all = "camelCase")]
pub struct ConsulBackupSpec {
    pub datacenter_name: String,
    pub store: Store,
    #[serde(default)]
    pub deletion_policy: FilePolicy,
}

#[derive(CustomResource, JsonSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[kube(
    group = "lictor.dev",
    version = "v1alpha1",
    kind = "ConsulBackupSchedule",
    plural = "consulbackupschedules",
    category = "lictor",
    namespaced,
    status = "ConsulBackupScheduleStatus",
    derive = "PartialEq",
    schema = "manual",
    doc = "Creates a ConsulBackup on a cron schedule, and deletes old ones.",
    printcolumn(name = "Datacenter", type_ = "string", json_path = ".spec.datacenterName"),
    printcolumn(name = "Schedule", type_ = "string", json_path = ".spec.schedule"),
    printcolumn(name = "Reason", type_ = "string", json_path = ".status.conditions[?(@.type==\"Ready\")].reason"),
    printcolumn(name = "Last success", type_ = "date", json_path = ".status.lastSuccessfulTime"),
    printcolumn(name = "Next", type_ = "string", json_path = ".status.nextScheduleTime")
)]
#[serde(rename_all = "camelCase")]
pub struct ConsulBackupScheduleSpec {
    pub datacenter_name: String,
    pub store: Store,
    pub schedule: String,
    #[serde(default = "default_time_zone")]
    pub time_zone: String,
    #[serde(default)]
    pub suspend: bool,
    #[serde(default)]
    pub retain: Retain,
}

#[derive(CustomResource, JsonSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[kube(
    group = "lictor.dev",
    version = "v1alpha1",
    kind = "ConsulRestore",
    plural = "consulrestores",
    category = "lictor",
    namespaced,
    status = "ConsulRestoreStatus",
    derive = "PartialEq",
    schema = "manual",
    doc = "Replaces the state of a running datacenter with a snapshot, once.",
    printcolumn(name = "Datacenter", type_ = "string", json_path = ".spec.datacenterName"),
    printcolumn(name = "Phase", type_ = "string", json_path = ".status.phase"),
    printcolumn(name = "Reason", type_ = "string", json_path = ".status.conditions[?(@.type==\"Ready\")].reason"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp")
)]
#[serde(rename_all = "camelCase")]
pub struct ConsulRestoreSpec {
    pub datacenter_name: String,
    pub source: Source,
    #[serde(default)]
    pub confirm: String,
}

#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Source {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup_name: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub store: Option<Store>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
}

#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RestoreFrom {
    pub source: Source,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seal_key_secret_name: Option<String>,
}

#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Store {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pvc: Option<Pvc>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub s3: Option<S3>,
}

#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct S3 {
    pub bucket: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prefix: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub region: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<String>,
    #[serde(default)]
    pub force_path_style: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_secret_name: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials_secret_name: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service_account_name: Option<String>,
}

/// The current schemas, so that `crd()` never installs a CRD that prunes newer fields.
macro_rules! current_schema {
    ($($kind:ident),*) => {$(
        impl JsonSchema for $kind {
            fn schema_name() -> Cow<'static, str> {
                backups::$kind::schema_name()
            }

            fn json_schema(generator: &mut SchemaGenerator) -> Schema {
                backups::$kind::json_schema(generator)
            }
        }
    )*};
}

current_schema!(ConsulBackup, ConsulBackupSchedule, ConsulRestore);

#[cfg(test)]
mod tests {
    use kube::CustomResourceExt;

    use super::*;

    #[test]
    fn released_types_generate_the_current_crds() {
        assert_eq!(ConsulBackup::crd(), backups::ConsulBackup::crd());
        assert_eq!(ConsulBackupSchedule::crd(), backups::ConsulBackupSchedule::crd());
        assert_eq!(ConsulRestore::crd(), backups::ConsulRestore::crd());
    }
}
