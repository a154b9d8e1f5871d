//! Catalog sync: Kubernetes Services become catalog instances, and catalog services become Services ("mirrors").
//!
//! ```text
//! Services, EndpointSlices, nodes ─> plan (pure) ─> compare with the sync node ─> /v1/txn
//! catalog ─blocking query─> plan (pure) ─> compare with the caches ─> create, patch, delete
//! ```
//!
//! Invariants
//! - Nothing is written or deleted before both sides are known from complete lists.
//! - Only objects that carry the sync's marks are changed or deleted, and neither direction reads the other's as input.
//! - A name of the mesh, or with instances that the sync did not register, gets no synced instance.
//! - A datacenter without `spec.sync` and `status.sync` causes no watch and no request.

mod job;
mod report;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
mod to_catalog;
mod to_kubernetes;

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use kube::{Api, Client};
use tokio::time::sleep;
use tracing::Instrument;

use crate::k8s::cache::sync_fields::CachedNode;
use crate::k8s::cache::{Caches, OnDemand};
use crate::k8s::events::Events;
use crate::servers::Connector;
use crate::supervisor::{Watched, per_state};
use job::{Direction, Job};
pub(crate) use to_catalog::{check_unreserved, review};

/// Interval at which a change of `spec.sync` is noticed.
const SPEC_INTERVAL: Duration = Duration::from_millis(500);
/// Minimum interval between two passes: changes within it share one.
const DEBOUNCE: Duration = Duration::from_millis(100);

/// What the jobs of all datacenters share.
struct Context {
    client: Client,
    connector: Arc<dyn Connector>,
    caches: Caches,
    /// Watched while a `NodePort` Service is synced.
    nodes: OnDemand<CachedNode>,
    events: Events,
}

/// Syncs all datacenters. Never returns.
pub(super) async fn run(client: Client, connector: Arc<dyn Connector>, caches: Caches, events: Events) {
    caches.datacenters.synced().await;
    let context = Context { client, connector, caches, nodes: OnDemand::default(), events };
    tokio::join!(
        context.nodes.serve(Api::<Node>::all(context.client.clone()), |node| Some(node.into())),
        to_kubernetes::sweep(&context),
        supervise(&context),
    );
}

async fn supervise(context: &Context) {
    let of = |direction| {
        per_state(&context.caches.datacenters, &context.caches.restores, move |watched| {
            run_jobs(context, watched, direction)
        })
    };
    tokio::join!(of(Direction::ToCatalog), of(Direction::ToKubernetes));
}

/// A job returns when its settings change, and only then does the next start.
async fn run_jobs(context: &Context, watched: Watched, direction: Direction) {
    loop {
        let job = Job::new(context, watched.wait_for(|it| direction.has_work(it)).await, direction);
        run_job(&job).instrument(job.reconciles.span()).await;
    }
}

async fn run_job(job: &Job<'_>) {
    let work = async {
        match job.direction {
            Direction::ToCatalog => to_catalog::run(job).await,
            Direction::ToKubernetes => to_kubernetes::run(job).await,
        }
    };
    tokio::select! {
        biased;
        () = work => {}
        () = report::publish(job) => {}
    }
    if !job.direction.is_enabled(&job.datacenter) && job.is_current() {
        report::clear(job).await;
        // Lets the cache see the status, or delays the next attempt.
        sleep(SPEC_INTERVAL).await;
    }
}
