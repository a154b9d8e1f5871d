//! Publishes a job's results as `status.sync` and as Events, beside the job, so that they never delay it.

use std::collections::BTreeSet;
use std::mem::Discriminant;
use std::time::Duration;

use k8s_openapi::api::core::v1::ObjectReference;
use kube::api::{Patch, PatchParams};
use kube::{Api, Resource};
use lictor_crds::v1alpha1::SyncProgress;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::job::{Job, SyncError};
use crate::k8s::names::Names;
use crate::k8s::salvage::Salvaged;

/// Minimum interval between two updates. Each status write causes a reconcile of the datacenter.
const INTERVAL: Duration = Duration::from_secs(1);
/// Maximum Events per update. The rest wait for the next one.
const EVENTS_MAX: usize = 20;
/// The CRD's limit of `problems`.
const PROBLEMS_MAX: usize = 20;
/// Maximum length of one problem in the status.
const PROBLEM_CHARS_MAX: usize = 512;

/// The result of one pass.
#[derive(Debug, Default)]
pub(super) struct Outcome {
    /// The number of synced Services.
    pub services: usize,
    pub problems: BTreeSet<Problem>,
}

/// A service that is skipped, or synced in part.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Problem {
    pub severity: Severity,
    pub subject: Subject,
    pub message: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Severity {
    Skipped,
    Incomplete,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Subject {
    Service {
        namespace: String,
        name: String,
        uid: String,
    },
    /// A catalog service. Its Events are on the datacenter.
    Catalog(String),
}

/// What a job has to report.
pub(super) struct Report {
    progress: SyncProgress,
    problems: BTreeSet<Problem>,
    /// Failures since the last completed pass.
    pub failures: u32,
    /// The kind of the reported error.
    pub error_kind: Option<Discriminant<SyncError>>,
}

impl Report {
    /// Starts from the stored status, so that a new leader writes only what has changed.
    pub(super) fn new(stored: SyncProgress) -> Self {
        Self { progress: stored, problems: BTreeSet::new(), failures: 0, error_kind: None }
    }

    pub(super) fn succeed(&mut self, Outcome { services, problems }: Outcome) {
        let count = |count: usize| i32::try_from(count).unwrap_or(i32::MAX);
        let line = |problem: &Problem| problem.line().chars().take(PROBLEM_CHARS_MAX).collect();
        let progress = SyncProgress {
            services: count(services),
            skipped: count(problems.iter().filter(|problem| problem.severity == Severity::Skipped).count()),
            problems: problems.iter().take(PROBLEMS_MAX).map(line).collect(),
            error: None,
            node_name: self.progress.node_name.take(),
        };
        *self = Self { progress, problems, failures: 0, error_kind: None };
    }

    pub(super) fn fail(&mut self, error: &SyncError, message: String) {
        self.error_kind = Some(std::mem::discriminant(error));
        self.progress.error = Some(message.chars().take(PROBLEM_CHARS_MAX).collect());
    }
}

impl Problem {
    /// The subject and the message.
    pub(super) fn line(&self) -> String {
        match &self.subject {
            Subject::Service { namespace, name, .. } => format!("Service {namespace}/{name}: {}", self.message),
            Subject::Catalog(name) => format!("catalog service {name:?}: {}", self.message),
        }
    }
}

/// Follows the job's report. Never returns.
pub(super) async fn publish(job: &Job<'_>) {
    let mut reports = job.report.subscribe();
    let (mut written, mut announced) = (job.report.borrow().progress.clone(), BTreeSet::new());
    let mut is_behind = true;
    loop {
        if !is_behind {
            // Cannot fail: `job` owns the sender.
            let _ = reports.changed().await;
        }
        let (progress, new) = {
            let report = reports.borrow_and_update();
            announced.retain(|problem| report.problems.contains(problem));
            (report.progress.clone(), Vec::from_iter(report.problems.difference(&announced).take(EVENTS_MAX).cloned()))
        };
        if progress != written {
            // A merge patch removes a field by null. `nodeName` is the job's to write.
            let SyncProgress { services, skipped, problems, error, node_name: _ } = &progress;
            let problems = (!problems.is_empty()).then_some(problems);
            let fields = json!({ "services": services, "skipped": skipped, "problems": problems, "error": error });
            match patch(job, fields).await {
                Ok(()) => written = progress.clone(),
                Err(error) => tracing::warn!(%error, "failed to update the status of catalog sync; retrying"),
            }
        }
        is_behind = progress != written || new.len() == EVENTS_MAX;
        for problem in new {
            announce(job, &problem).await;
            announced.insert(problem);
        }
        sleep(INTERVAL).await;
    }
}

/// Removes the job's part of the status. The supervisor starts another job while it is there.
pub(super) async fn clear(job: &Job<'_>) {
    if let Err(error) = patch(job, Value::Null).await {
        tracing::warn!(%error, "failed to remove the status of catalog sync; retrying");
    }
}

/// Merges `fields` into the job's part of the status.
pub(super) async fn patch(job: &Job<'_>, fields: Value) -> Result<(), kube::Error> {
    let Names { namespace, name } = Names::new(&job.datacenter);
    let patch = json!({ "status": { "sync": { job.direction.key(): fields } } });
    let datacenters = Api::<Salvaged>::namespaced(job.context.client.clone(), &namespace);
    datacenters.patch_status(&name, &PatchParams::default(), &Patch::Merge(&patch)).await.map(drop)
}

async fn announce(job: &Job<'_>, problem: &Problem) {
    let reason = match problem.severity {
        Severity::Skipped => "SyncSkipped",
        Severity::Incomplete => "SyncIncomplete",
    };
    let (regarding, note) = match &problem.subject {
        Subject::Catalog(_) => (job.datacenter.object_ref(&()), problem.line()),
        Subject::Service { namespace, name, uid } => {
            let service = ObjectReference {
                api_version: Some("v1".to_owned()),
                kind: Some("Service".to_owned()),
                namespace: Some(namespace.clone()),
                name: Some(name.clone()),
                uid: Some(uid.clone()),
                ..ObjectReference::default()
            };
            (service, problem.message.clone())
        }
    };
    job.context.events.warning(&regarding, reason, &note).await;
}
