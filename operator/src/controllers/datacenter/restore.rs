//! `spec.restoreFrom`, and the backups in the status.
//!
//! One Job verifies the snapshot and the seal key before anything is created, so that a mistake can be corrected in
//! place. Another restores it once there is a leader. Until then the servers may not create TokenReviews (see
//! [`crate::controllers::token_review`]), so no pod logs in to the empty state, and repeating a failed Job loses nothing.

use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt;
use kube::api::{DeleteParams, PostParams};
use lictor_crds::backups::RestoreFrom;
use serde_json::json;

use super::conditions::Condition;
use super::flow::Flow;
use super::status::{Blocker, Outcome};
use super::validate::ValidationError;
use super::{Pass, build, federation};
use crate::backup_job::task::{Action, Problem, Reason, SnapshotRef, Task};
use crate::controllers::backup::job::{self, Jobs, Progress};
use crate::controllers::backup::restores::{SEAL_KEY, locate, seal_key_id};
use crate::k8s::digest::digest;
use crate::k8s::error::ApiError;
use crate::k8s::time::whole_second;

/// The annotation of a Job with the digest of its task.
const TASK_DIGEST: &str = "lictor.dev/task-digest";
/// How long an ended Job stays. A failed one is then created again.
const RETAIN_SECONDS: i32 = 120;

/// Sets `clusterID`, `lastBackup` and `BackupHealthy`.
pub(super) fn report(pass: &Pass<'_>, outcome: &mut Outcome) {
    // With the UID, a ConsulRestore that is left in Git does not run again in a datacenter that is created again.
    outcome.status.cluster_id = pass.datacenter.uid();
    let Some(health) = pass.context.backups.health(&pass.names, whole_second(pass.now)) else { return };
    outcome.status.last_backup = health.last;
    match health.condition {
        Some((holds, reason, message)) => {
            outcome.conditions.push(Condition { type_: "BackupHealthy", holds, reason, message })
        }
        None => outcome.status.conditions.retain(|condition| condition.type_ != "BackupHealthy"),
    }
}

/// Takes the next step of `spec.restoreFrom`. Stops until the datacenter's objects may be applied.
pub(super) async fn step(pass: &Pass<'_>, outcome: &mut Outcome) -> Result<Flow, ApiError> {
    let Some(spec) = pass.datacenter.spec.restore_from.as_ref().filter(|_| pass.datacenter.awaits_restore()) else {
        return Ok(Flow::Continue(()));
    };
    let has_servers = pass.observed.stateful_set.as_ref().is_some_and(|set| pass.owns(&set.metadata));
    let progress = if has_servers { restore(pass, spec).await? } else { verify(pass, spec).await? };
    let is_done = matches!(progress, Progress::Succeeded(_));
    let message = match progress {
        Progress::Waiting(problem) | Progress::Failed(problem) => {
            outcome.validation_error = Some(ValidationError::Restore(problem));
            return Ok(Flow::stop_if(!has_servers, "the snapshot cannot be verified"));
        }
        Progress::Running(message) => message,
        Progress::Succeeded(report) if has_servers => {
            outcome.status.restored_at = Some(whole_second(pass.now).to_string());
            let message = format!("restored {} (index {})", report.key, report.index);
            pass.normal("RestoreCompleted", &[std::slice::from_ref(&message), &report.left_out].concat().join("; "))
                .await;
            message
        }
        Progress::Succeeded(report) => format!("verified {}; starting the servers", report.key),
    };
    let cause = outcome.cause();
    let message = format!("spec.restoreFrom: {message}{cause}");
    outcome.conditions.push(Condition::new("Ready", false, "Restoring", &message));
    outcome.blocker = Some(Blocker { reason: "Restoring", message });
    Ok(Flow::stop_if(!has_servers && !is_done, "the snapshot is being verified"))
}

async fn verify(pass: &Pass<'_>, spec: &RestoreFrom) -> Result<Progress, ApiError> {
    // A manifest in Git keeps its restoreFrom, and applying it again must not roll the retained volumes back.
    if let Some(claim) = pass.observed.claims.first() {
        let message = format!(
            "PersistentVolumeClaim {} has the data of an earlier datacenter: remove spec.restoreFrom to use it, or \
             delete the servers' claims to restore the snapshot",
            claim.name_any()
        );
        return Ok(Progress::Failed(Problem::new(Reason::VolumesExist, message)));
    }
    let (own, stored) = (pass.names.seal_key(), stored_key(pass));
    let key = match &spec.seal_key_secret_name {
        Some(name) => jobs(pass).secret(name, SEAL_KEY).await?.map(Some),
        None => Ok(stored.cloned()),
    };
    let name = spec.seal_key_secret_name.as_ref().unwrap_or(&own);
    let identified = key.and_then(|key| key.map(|key| seal_key_id(name, &key).map(|id| (key, id))).transpose());
    let (key, id) = match identified {
        Ok(identified) => identified.unzip(),
        Err(problem) => return Ok(Progress::Failed(problem)),
    };
    if stored.is_some_and(|stored| seal_key_id(&own, stored).ok() != id) {
        let message = format!(
            "Secret {own} has another key than Secret {name} and is never overwritten. Backups that it has sealed \
             cannot be read without it: restore under another name, or save a copy of it and then delete it"
        );
        return Ok(Progress::Failed(Problem::new(Reason::SealKeyMismatch, message)));
    }
    let progress = run(pass, spec, id, Action::Verify).await?;
    let (Progress::Succeeded(_), Some(key), None) = (&progress, key, &pass.observed.keys.seal_key) else {
        return Ok(progress);
    };
    let mut secret = Secret::default();
    secret.metadata.name = Some(own.clone());
    secret.data = Some([(SEAL_KEY.to_owned(), k8s_openapi::ByteString(key))].into());
    pass.api::<Secret>().create(&PostParams::default(), &secret).await.map_err(ApiError::of("create Secret", &own))?;
    // This reconcile has not read the copy, and would generate a key.
    Ok(Progress::Running(format!("copied the seal key from Secret {name} to Secret {own}")))
}

async fn restore(pass: &Pass<'_>, spec: &RestoreFrom) -> Result<Progress, ApiError> {
    if pass.leader().is_none() || pass.datacenter.status.as_ref().is_none_or(|status| status.leader.is_none()) {
        return Ok(Progress::Running("waiting for the servers to elect a leader".to_owned()));
    }
    if federation::is_joining(pass) {
        return Ok(Progress::Running("waiting for this secondary to reach its primary".to_owned()));
    }
    let servers = job::servers(pass.datacenter);
    match stored_key(pass).map(|key| seal_key_id(&pass.names.seal_key(), key)).transpose() {
        Ok(id) => run(pass, spec, id, |snapshot| Action::Restore { servers, snapshot }).await,
        Err(problem) => Ok(Progress::Failed(problem)),
    }
}

/// Follows the Job of an action. One for an earlier spec or seal key is replaced.
async fn run(
    pass: &Pass<'_>,
    spec: &RestoreFrom,
    seal_key_id: Option<String>,
    action: impl FnOnce(SnapshotRef) -> Action,
) -> Result<Progress, ApiError> {
    let jobs = jobs(pass);
    let task = match locate(&jobs, &spec.source, seal_key_id).await? {
        Ok((store, snapshot)) => Task { store, action: action(snapshot) },
        Err(problem) => return Ok(Progress::Waiting(problem)),
    };
    let mut desired = jobs.build(pass.datacenter, Some(pass.datacenter), &task);
    // The Job of an earlier restore may still exist when the state is lost again.
    let digest = digest(&match build::bootstraps(&pass.observed) {
        0 => json!(task),
        count => json!([task, count]),
    });
    desired["metadata"]["annotations"] = json!({ TASK_DIGEST: digest });
    desired["spec"]["ttlSecondsAfterFinished"] = json!(RETAIN_SECONDS);
    let name = desired["metadata"]["name"].as_str().unwrap_or_default();
    match jobs.get(name).await? {
        None => jobs.start(&desired, &task.store).await,
        Some(job) if job.annotations().get(TASK_DIGEST) == Some(&digest) => jobs.progress(&job).await,
        Some(_) => {
            // The Job stays until its pod has ended, so two restores never overlap.
            jobs.delete(name, &DeleteParams::foreground()).await?;
            Ok(Progress::Running(format!("replacing Job {name}, whose source or seal key has changed")))
        }
    }
}

fn jobs<'a>(pass: &'a Pass<'_>) -> Jobs<'a> {
    Jobs { client: &pass.context.client, namespace: &pass.names.namespace, image: &pass.context.settings.image }
}

fn stored_key<'a>(pass: &'a Pass<'_>) -> Option<&'a Vec<u8>> {
    pass.observed.keys.seal_key.as_ref()?.data.get(SEAL_KEY)
}
