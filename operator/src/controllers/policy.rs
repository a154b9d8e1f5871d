//! Syncs policy resources to the servers: config entries, catalog registrations, ACLs, peerings and egress policies.
//!
//! ```text
//! resource ─watch─> translate ─> Snapshot ─> assign ─> authorize ─> plan ─> write, delete ─> status, Events
//!                                  └────> admission (every replica)   ^
//! pods, Services ─watch─> workloads ─> wildcards, protocols ──────────┘
//! ```
//!
//! Each datacenter has one loop per [`Job`], so a slow job or an unreachable datacenter delays no other. A pass is
//! level-triggered: it compares all resources with what the servers have.
//!
//! Invariants
//! - A resource that is invalid leaves its last good entry in place. So does one that exceeds its budget or that the
//!   servers refuse, unless it restricts calls: then what it guards is closed.
//! - An entry is deleted only if this datacenter owns it, and never while its CRD is absent or terminating.
//! - Nothing is read from or written to a datacenter that lacks its state.
//! - No resource gets a finalizer.

mod acl;
mod annotated;
pub(crate) mod attribution;
mod audit;
pub(crate) mod authorize;
mod authorizers;
mod budget;
mod bypass;
mod catalog;
mod claims;
mod closing;
mod effect;
mod egress;
pub(crate) mod enforcement;
mod entries;
mod entry;
mod external_auth;
pub(crate) mod gateways;
pub(crate) mod guards;
mod intentions;
mod mesh_restrictions;
mod names;
pub(crate) mod normalized;
pub(crate) mod outdated_crd;
mod owned_secret;
pub(crate) mod owners;
pub(crate) mod pass;
mod peer_sources;
mod peerings;
pub(crate) mod permissive;
pub(super) mod plan;
pub(crate) mod ports;
pub(crate) mod protocols;
mod pruned;
pub(crate) mod references;
mod registrations;
pub(crate) mod resource;
mod salvage;
pub(crate) mod snapshot;
pub(crate) mod status;
mod stored;
mod subsets;
#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;
mod translate;
mod unassigned;
pub(crate) mod watches;
pub(crate) mod wildcards;
mod workloads;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use kube::Client;
use lictor_runtime::{Backoff, SystemClock, error_chain};

use self::attribution::Attribution;
use self::pass::{Job, Pass, Progress};
use self::resource::{Problem, Reason};
use self::status::{Outcome, Reporter};
pub(crate) use self::watches::Watches;
use super::gateways::classic::ClassicGateways;
use crate::k8s::authors::Authors;
use crate::k8s::events::Events;
use crate::servers::{Connector, Pool, RequestPolicy, is_bootstrapped};
use crate::supervisor::{Reconciles, Watched, per_state};

/// Changes within this interval share a pass.
const DEBOUNCE: Duration = Duration::from_millis(50);
/// Between failed passes.
const BACKOFF: Backoff = Backoff { shortest: Duration::from_secs(1), longest: Duration::from_secs(3) };

/// Syncs the resources of all datacenters. `image` is the operator's, which gateways run by default. Never returns.
pub(super) async fn run(
    client: Client,
    connector: Arc<dyn Connector>,
    watches: Watches,
    events: Events,
    authors: Authors,
    image: String,
) {
    watches.synced().await;
    let reporter = Reporter { client, events, attribution: Attribution::new(authors), clock: Arc::new(SystemClock) };
    tokio::join!(
        per_state(&watches.datacenters, &watches.tenure.restores, |watched| run_jobs(
            watched, &connector, &watches, &reporter, &image
        )),
        unassigned::run(&watches, &reporter),
        outdated_crd::add_ports(&watches, &reporter),
    );
}

async fn run_jobs(
    watched: Watched,
    connector: &Arc<dyn Connector>,
    watches: &Watches,
    reporter: &Reporter,
    image: &str,
) {
    let survey = enforcement::SharedSurvey::default();
    let jobs: [Box<dyn Job>; 8] = [
        Box::new(entries::Entries::new(survey.clone(), &watches.tenure)),
        Box::new(ClassicGateways::new(image, survey.clone())),
        Box::new(peerings::Peerings::new(survey.clone())),
        Box::new(enforcement::Surveyor::new(survey)),
        Box::new(registrations::Registrations::default()),
        Box::new(egress::EgressPolicies::new(&watches.tenure)),
        Box::new(claims::Claims),
        Box::new(acl::Acls::default()),
    ];
    let pool = || Pool::new(reporter.client.clone(), connector.clone(), RequestPolicy::DEFAULT);
    join_all(jobs.map(|job| run_job(job, &watched, pool(), watches, reporter))).await;
}

async fn run_job(mut job: Box<dyn Job>, watched: &Watched, mut pool: Pool, watches: &Watches, reporter: &Reporter) {
    let mut changes = watches.changes(job.triggers());
    let reconciles = Reconciles::of_datacenter(job.name(), BACKOFF, watched.names());
    loop {
        let datacenter = watched.wait_for(|it| !it.spec.paused && is_bootstrapped(it) && it.has_its_state()).await;
        let is_listed = watches.is_listed(job.kinds());
        let snapshot = watches.snapshot();
        let pass = async {
            let servers = pool.servers(&datacenter).await?;
            job.run(&Pass { snapshot: &snapshot, datacenter: &datacenter, servers, reporter }).await
        };
        let result = reconciles.run(pass).await;

        // A pass skips each kind that a new leader has not listed yet.
        if let Some(part) = job.synced_part().filter(|_| result.is_ok() && is_listed) {
            watches.tenure.restores.mark_synced(watched.names(), part);
        }

        let delay = match result {
            Ok(Progress::More) => Duration::ZERO,
            Ok(Progress::Done) => job.interval(),
            Err(error) => {
                let problem = Problem::new(Reason::ConsulAgentError, error_chain::format(&error));
                let resources = snapshot.resources_of(&datacenter, job.kinds());
                reporter.report(resources.filter_map(|it| Outcome::postponed(it, &problem)).collect()).await;
                reconciles.backoff()
            }
        };
        drop(snapshot);
        tokio::select! {
            () = changes.next() => tokio::time::sleep(DEBOUNCE).await,
            () = job.changed() => tokio::time::sleep(DEBOUNCE).await,
            () = tokio::time::sleep(delay) => {}
        }
    }
}
