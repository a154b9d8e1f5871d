//! Syncs policy resources to the servers: config entries and catalog registrations here, ACLs in `crate::controllers::policy::acl`.
//!
//! ```text
//! resource ─watch─> translate ─> World ─> place ─> judge ─> plan ─> write, delete ─> status, Events
//!                                  └────> admission (every replica)
//! ```
//!
//! Each datacenter has one loop per [`Job`], so a slow job or an unreachable datacenter delays no other. A pass is
//! level-triggered: it compares all resources with what the servers have.
//!
//! Invariants
//! - A resource that is invalid, or that the servers refuse, leaves its last good entry in place.
//! - An entry is deleted only if this datacenter owns it, and never while its CRD is absent or terminating.
//! - No resource gets a finalizer.

mod acl;
pub(crate) mod authorize;
mod claims;
pub(crate) mod enforcement;
mod entries;
mod entry;
pub(crate) mod owners;
pub(crate) mod pass;
mod plan;
mod registrations;
pub(crate) mod resource;
pub(crate) mod servers;
pub(crate) mod snapshot;
pub(crate) mod status;
#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;
mod translate;
mod unassigned;
pub(crate) mod watches;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use kube::{Client, ResourceExt};
use lictor_runtime::{SystemClock, error_chain};

use self::pass::{Job, Pass, Progress};
use self::resource::{Problem, Reason};
use self::servers::Connection;
use self::snapshot::full_name;
use self::status::{Outcome, Reporter};
pub(crate) use self::watches::Watches;
use crate::k8s::events::Events;
use crate::metrics::METRICS;

/// How often the cache is checked for a new datacenter, or for one that has become ready.
const DATACENTER_POLL: Duration = Duration::from_millis(250);
/// Changes within this interval share a pass.
const DEBOUNCE: Duration = Duration::from_millis(50);
/// The longest pause after a failed pass.
const RETRY_INTERVAL: Duration = Duration::from_secs(3);

/// Syncs the resources of all datacenters while this replica is the leader. Never returns.
pub(crate) async fn keep(client: Client, watches: Watches, events: Events) {
    watches.synced().await;
    let reporter = Reporter { client, events, clock: Arc::new(SystemClock) };
    let supervising = async {
        let (mut workers, mut running) = (FuturesUnordered::new(), BTreeSet::new());
        loop {
            for uid in watches.datacenters().iter().filter_map(|datacenter| datacenter.uid()) {
                if running.insert(uid.clone()) {
                    workers.push(run_jobs(uid, &watches, &reporter));
                }
            }
            tokio::select! {
                Some(uid) = workers.next() => drop(running.remove(&uid)),
                () = tokio::time::sleep(DATACENTER_POLL) => {}
            }
        }
    };
    tokio::select! {
        () = supervising => {}
        () = unassigned::keep(&watches, &reporter) => {}
    }
}

/// Runs the jobs of the datacenter with this UID until it is deleted, and returns the UID.
async fn run_jobs(uid: String, watches: &Watches, reporter: &Reporter) -> String {
    let survey = enforcement::SharedSurvey::default();
    let jobs: [Box<dyn Job>; 5] = [
        Box::new(entries::Entries::new(survey.clone())),
        Box::new(enforcement::Surveyor::new(survey)),
        Box::new(registrations::Registrations::default()),
        Box::new(claims::Claims),
        Box::new(crate::controllers::policy::acl::Acls::default()),
    ];
    join_all(jobs.map(|job| run_job(job, &uid, watches, reporter))).await;
    uid
}

async fn run_job(mut job: Box<dyn Job>, uid: &str, watches: &Watches, reporter: &Reporter) {
    let mut changes = watches.changes(job.triggers());
    let mut connection = Connection::default();
    let mut last_error = None;
    loop {
        let world = watches.world();
        let Some(datacenter) = world.datacenters.iter().find(|it| it.metadata.uid.as_deref() == Some(uid)).cloned()
        else {
            return;
        };
        if datacenter.spec.paused || !servers::is_bootstrapped(&datacenter) {
            tokio::time::sleep(DATACENTER_POLL).await;
            continue;
        }
        let started = tokio::time::Instant::now();
        let result = match connection.servers(&reporter.client, &datacenter).await {
            Ok(servers) => job.run(&Pass { world: &world, datacenter: &datacenter, servers, reporter }).await,
            Err(error) => Err(error),
        };
        METRICS.reconciled(job.name(), started, result.is_ok());
        let pause = match result {
            Ok(progress) => {
                last_error = None;
                if progress == Progress::More { Duration::ZERO } else { job.interval() }
            }
            Err(error) => {
                connection.note(&error);
                let error = error_chain::format(&error);
                if last_error.as_ref() != Some(&error) {
                    let (job, datacenter) = (job.name(), full_name(&datacenter));
                    tracing::warn!(job, datacenter, error, "failed to sync resources; retrying");
                }
                let problem = Problem::new(Reason::ConsulAgentError, error.clone());
                let resources = world.resources_of(&datacenter, job.kinds());
                reporter.report(resources.filter_map(|it| Outcome::postponed(it, &problem)).collect()).await;
                last_error = Some(error);
                job.interval().min(RETRY_INTERVAL)
            }
        };
        drop(world);
        tokio::select! {
            () = changes.next() => tokio::time::sleep(DEBOUNCE).await,
            () = tokio::time::sleep(pause) => {}
        }
    }
}
