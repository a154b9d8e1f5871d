//! `ConsulBackupSchedule`. Doc comments become the CRD's descriptions.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube::{CustomResource, KubeSchema};
use serde::{Deserialize, Serialize};

use super::store::Store;

/// Creates a ConsulBackup on a cron schedule, and deletes old ones.
#[derive(CustomResource, KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[kube(
    group = "lictor.dev",
    version = "v1alpha1",
    kind = "ConsulBackupSchedule",
    plural = "consulbackupschedules",
    category = "lictor",
    namespaced,
    status = "ConsulBackupScheduleStatus",
    derive = "PartialEq",
    doc = "Creates a ConsulBackup on a cron schedule, and deletes old ones.",
    printcolumn(name = "Datacenter", type_ = "string", json_path = ".spec.datacenterName"),
    printcolumn(name = "Schedule", type_ = "string", json_path = ".spec.schedule"),
    printcolumn(name = "Reason", type_ = "string", json_path = ".status.conditions[?(@.type==\"Ready\")].reason"),
    printcolumn(name = "Last success", type_ = "date", json_path = ".status.lastSuccessfulTime"),
    printcolumn(name = "Next", type_ = "string", json_path = ".status.nextScheduleTime"),
    validation = Rule::new("self.metadata.name.size() <= 48").message(
        "metadata.name must have at most 48 characters: the names and labels of its backups are derived from it"
    )
)]
#[serde(rename_all = "camelCase")]
pub struct ConsulBackupScheduleSpec {
    /// The ConsulDatacenter in this namespace.
    #[schemars(length(min = 1, max = 40))]
    pub datacenter_name: String,
    /// Where the snapshots are stored.
    pub store: Store,
    /// A cron expression of five fields, such as `0 3 * * *`. Of several missed runs only the latest is made up.
    #[schemars(length(min = 1, max = 256))]
    pub schedule: String,
    /// The IANA time zone of `schedule`.
    #[serde(default = "default_time_zone")]
    #[schemars(length(min = 1, max = 64))]
    pub time_zone: String,
    /// Stops new backups and retention.
    #[serde(default)]
    pub suspend: bool,
    /// Which backups of this schedule stay. The others are deleted with their files, except the newest completed one.
    /// A backup counts only against older ones of the same `status.state.id`.
    #[serde(default)]
    pub retain: Retain,
}

/// Which backups of a schedule stay.
#[derive(KubeSchema, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Retain {
    /// The number of completed backups that stay.
    #[serde(default = "default_count")]
    #[schemars(range(min = 1, max = 1000))]
    pub count: i32,
    /// Also deletes backups older than this, such as `720h`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 16), regex(pattern = r"^([0-9]{1,6}[hms])+$"))]
    pub max_age: Option<String>,
}

impl Default for Retain {
    fn default() -> Self {
        Self { count: default_count(), max_age: None }
    }
}

/// The schedule's last and next runs.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ConsulBackupScheduleStatus {
    /// When the last backup that was created was due.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_schedule_time: Option<Time>,
    /// When a backup of this schedule last completed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_successful_time: Option<Time>,
    /// When the next backup is due.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_schedule_time: Option<Time>,
    /// The condition `Ready`, with the reason `Scheduled`, `Suspended`, `Hibernating`, `AwaitingRestore` or `InvalidSchedule`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 4))]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["type".into()]))]
    pub conditions: Vec<Condition>,
}

pub(crate) fn default_time_zone() -> String {
    "Etc/UTC".to_owned()
}

fn default_count() -> i32 {
    14
}
