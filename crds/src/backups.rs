//! `ConsulBackup`, `ConsulBackupSchedule` and `ConsulRestore`. They act only on a datacenter of their own namespace,
//! because a snapshot is worth a management token. Their structs gain fields in later releases: build them by
//! deserializing, or from their defaults.

#![allow(unreachable_pub, reason = "the schema derive generates an unreachable copy of each type")]
#![allow(clippy::duplicated_attributes, reason = "printer columns repeat their type")]

mod restore;
mod schedule;
mod snapshot;
mod store;

pub use restore::{ConsulRestore, ConsulRestoreSpec, ConsulRestoreStatus, RestoreFrom, Source};
pub(crate) use schedule::default_time_zone;
pub use schedule::{ConsulBackupSchedule, ConsulBackupScheduleSpec, ConsulBackupScheduleStatus, Retain};
pub use snapshot::{ConsulBackup, ConsulBackupSpec, ConsulBackupStatus, FilePolicy, LastBackup, Phase};
pub use store::{Pvc, S3, Store};

/// The label of a `ConsulBackup` that names the schedule that created it.
pub const SCHEDULE_LABEL: &str = "lictor.dev/backup-schedule";
