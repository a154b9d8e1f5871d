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

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use k8s_openapi::api::core::v1::Node;
use kube::runtime::reflector::{ObjectRef, Store};
use kube::{Api, Client};
use lictor_crds::datacenter::ConsulDatacenter;
use tokio::time::sleep;

use crate::k8s::cache::sync_fields::CachedNode;
use crate::k8s::cache::{Caches, OnDemand};
use crate::k8s::events::Events;
use job::{Direction, Job};
pub(crate) use to_catalog::review;

/// Interval at which a change of `spec.sync` is noticed.
const SPEC_INTERVAL: Duration = Duration::from_millis(500);
/// Minimum interval between two passes: changes within it share one.
const DEBOUNCE: Duration = Duration::from_millis(100);

/// What the jobs of all datacenters share.
struct Context {
    client: Client,
    known: Store<ConsulDatacenter>,
    caches: Caches,
    /// Watched while a `NodePort` Service is synced.
    nodes: OnDemand<CachedNode>,
    events: Events,
}

/// Syncs all datacenters while this replica is the leader.
pub(crate) async fn keep(client: Client, known: Store<ConsulDatacenter>, caches: Caches, events: Events) {
    if known.wait_until_ready().await.is_err() {
        return;
    }
    let context = Context { client, known, caches, nodes: OnDemand::default(), events };
    tokio::join!(
        context.nodes.serve(Api::<Node>::all(context.client.clone()), |node| Some(node.into())),
        to_kubernetes::sweep(&context),
        supervise(&context),
    );
}

/// Runs one job per datacenter and direction. A job returns when its settings change, and only then does the next start.
async fn supervise(context: &Context) {
    let (mut running, mut jobs) = (Vec::new(), FuturesUnordered::new());
    loop {
        for datacenter in context.known.state() {
            for direction in [Direction::ToCatalog, Direction::ToKubernetes] {
                let key = (ObjectRef::from_obj(&*datacenter), direction);
                if direction.has_work(&datacenter) && !running.contains(&key) {
                    running.push(key.clone());
                    jobs.push(run(Job::new(context, datacenter.clone(), direction), key));
                }
            }
        }
        tokio::select! {
            Some(finished) = jobs.next() => running.retain(|key| *key != finished),
            () = sleep(SPEC_INTERVAL) => {}
        }
    }
}

/// Runs `job`, and returns `key`.
async fn run<K>(job: Job<'_>, key: K) -> K {
    let work = async {
        match job.direction {
            Direction::ToCatalog => to_catalog::run(&job).await,
            Direction::ToKubernetes => to_kubernetes::run(&job).await,
        }
    };
    tokio::select! {
        biased;
        () = work => {}
        () = report::publish(&job) => {}
    }
    if !job.direction.is_enabled(&job.datacenter) && job.is_current() {
        report::clear(&job).await;
        // Lets the cache see the status, or delays the next attempt.
        sleep(SPEC_INTERVAL).await;
    }
    key
}
