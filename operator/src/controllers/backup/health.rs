//! Summarizes a datacenter's backups for its status. Pure.

use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use lictor_crds::backups::{ConsulBackup, ConsulBackupSchedule, LastBackup, Phase};

use super::Watches;
use super::backups::phase;
use super::schedules::{HIBERNATING, Plan, completed_at, is_of};
use crate::k8s::names::Names;

/// How long after its time a scheduled backup is overdue.
const GRACE_SECONDS: i64 = 60 * 60;

/// The backups of one datacenter.
#[derive(Debug, PartialEq)]
pub(crate) struct Health {
    pub last: Option<LastBackup>,
    /// The status, reason and message of `BackupHealthy`, unless no backup is configured.
    pub condition: Option<(Option<bool>, &'static str, String)>,
}

impl Watches {
    /// Returns `None` until the caches are filled.
    pub(crate) fn health(&self, names: &Names, now: Timestamp) -> Option<Health> {
        let (backups, schedules) = (self.backups.listed()?, self.schedules.listed()?);
        let is_here = |namespace: Option<String>, datacenter: &String| {
            namespace.as_ref() == Some(&names.namespace) && *datacenter == names.name
        };
        let backups = backups.iter().filter(|it| is_here(it.namespace(), &it.spec.datacenter_name));
        let schedules = schedules.iter().filter(|it| is_here(it.namespace(), &it.spec.datacenter_name));
        Some(assess(backups.map(AsRef::as_ref).collect(), &schedules.map(AsRef::as_ref).collect::<Vec<_>>(), now))
    }
}

pub(super) fn assess(mut backups: Vec<&ConsulBackup>, schedules: &[&ConsulBackupSchedule], now: Timestamp) -> Health {
    backups.retain(|backup| phase(backup).is_final() && backup.metadata.deletion_timestamp.is_none());
    backups.sort_by_key(|backup| (backup.creation_timestamp(), backup.name_any()));
    let completed = backups.iter().filter_map(|backup| Some((completed_at(backup)?, backup.name_any())));
    let last = completed.max().map(|(completed_at, name)| LastBackup { name, completed_at });
    let active: Vec<_> = schedules.iter().filter(|schedule| !schedule.spec.suspend).collect();
    // A schedule that works must not hide one that fails.
    let latest = active.iter().filter_map(|schedule| backups.iter().rfind(|backup| is_of(schedule, backup)));
    let failed = latest.chain(backups.last()).find(|backup| phase(backup) == Phase::Failed).map(|backup| {
        let ready = backup.status.as_ref().and_then(|status| status.conditions.first());
        let cause = ready.map(|ready| format!("{}: {}", ready.reason, ready.message)).unwrap_or_default();
        ("BackupFailed", format!("ConsulBackup {} failed: {cause}", backup.name_any()))
    });
    let condition = match (failed.or_else(|| active.iter().find_map(|schedule| fault(schedule, now))), &last) {
        (Some((reason, message)), _) => Some((Some(false), reason, message)),
        (None, Some(last)) => Some((Some(true), "BackedUp", format!("ConsulBackup {} has completed", last.name))),
        (None, None) if active.is_empty() => None,
        (None, None) => Some((None, "NoBackupYet", "no backup has completed yet".to_owned())),
    };
    Health { last, condition }
}

fn fault(schedule: &ConsulBackupSchedule, now: Timestamp) -> Option<(&'static str, String)> {
    let name = schedule.name_any();
    let plan = match Plan::of(&schedule.spec, now) {
        Ok(plan) => plan,
        Err(message) => return Some(("InvalidSchedule", format!("ConsulBackupSchedule {name}: {message}"))),
    };
    let succeeded = schedule.status.as_ref().and_then(|status| status.last_successful_time.clone());
    let ready = schedule.status.as_ref().and_then(|status| status.conditions.first());
    if ready.is_some_and(|ready| ready.reason == HIBERNATING) {
        return None;
    }
    // The runs that it skipped before it resumed are not overdue.
    let resumed = ready.filter(|ready| ready.status == "True").map(|ready| ready.last_transition_time.clone());
    let due = plan.after(succeeded.max(resumed).or_else(|| schedule.creation_timestamp())?.0)?;
    let message = format!("ConsulBackupSchedule {name} has completed no backup since one was due at {due}");
    (now.as_second() - due.as_second() > GRACE_SECONDS).then_some(("BackupOverdue", message))
}
