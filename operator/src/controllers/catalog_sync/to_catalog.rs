//! The job that registers Kubernetes Services in the catalog.
//!
//! Invariant
//! - `status.sync.toCatalog.nodeName` names the node before it gets an instance, and until it has none. A leader that
//!   starts after the sync was switched off learns from it what to deregister.

mod definition;
mod instances;
mod plan;
mod store;
#[cfg(test)]
mod tests;

use std::time::Duration;

use kube::Api;
use lictor_crds::v1alpha1::ToCatalog;
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use super::job::{Direction, Job, Objects, SyncError, listed};
use super::{DEBOUNCE, SPEC_INTERVAL, report};
use crate::k8s::cache::sync_fields::ServiceKind;
use crate::k8s::cache::{Caches, Demand};
use crate::k8s::names::Names;
use crate::k8s::salvage::Salvaged;
use crate::servers::{Pool, Servers};
pub(crate) use definition::{check_unreserved, review};
use plan::{Namespaces, Owners, Sources, Taken};
use store::Stored;

/// Interval at which the names of others and the node's index are read.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// Minimum interval at which a changed node is read back, which repairs edits and restores. Own writes change it too.
const RESYNC_INTERVAL: Duration = Duration::from_secs(10);
/// That interval while the job is writing.
const BUSY_RESYNC_INTERVAL: Duration = Duration::from_secs(60);

/// What outlives a failed attempt.
#[derive(Default)]
struct JobState {
    owners: Owners,
    nodes: Option<Demand>,
}

/// Syncs until the settings change. If the sync is off, returns when the instances are deregistered.
pub(super) async fn run(job: &Job<'_>) {
    let settings = job.datacenter.spec.sync_to_catalog();
    let _slices = settings.map(|_| job.context.caches.slices.demand());
    let (mut pool, mut state) = (job.pool(), JobState::default());
    while job.is_current() {
        match attempt(job, &mut pool, settings, &mut state).await {
            Ok(()) => return,
            Err(error) => job.failed(error).await,
        }
    }
}

async fn attempt(
    job: &Job<'_>,
    pool: &mut Pool,
    settings: Option<&ToCatalog>,
    state: &mut JobState,
) -> Result<(), SyncError> {
    let servers = job.connect(pool).await?;
    // The cache may lack what the previous job recorded.
    let Names { namespace, name } = Names::new(&job.datacenter);
    let Salvaged(live) = Api::<Salvaged>::namespaced(job.context.client.clone(), &namespace).get(&name).await?;
    let recorded = Direction::ToCatalog.progress(&live).and_then(|progress| progress.node_name.as_ref());
    let desired = settings.map(|settings| &settings.node_name);
    if recorded != desired {
        if let Some(node) = recorded {
            store::remove(servers, node).await?;
            tracing::info!(node, datacenter = name, "deregistered the instances of catalog sync");
        }
        report::patch(job, json!({ "nodeName": desired })).await?;
    }
    match settings {
        Some(settings) => sync(job, servers, settings, state).await,
        None => Ok(()),
    }
}

async fn sync(job: &Job<'_>, servers: &Servers, settings: &ToCatalog, state: &mut JobState) -> Result<(), SyncError> {
    let Caches { namespaces, services, slices, .. } = &job.context.caches;
    let (nodes, naming) = (&job.context.nodes, job.datacenter.spec.naming());
    let mut changes = (namespaces.changes(), services.changes(), slices.changes(), nodes.changes());
    let mut stored = read(servers, settings, state).await?;
    let mut taken = stored.taken(servers).await?;
    let (mut read_at, mut checked_at) = (Instant::now(), Instant::now());
    // The objects of the last pass; `None` after a change of any other input.
    let mut synced: Option<Objects> = None;
    let (mut has_changed, mut is_busy) = (true, false);
    while job.is_current() {
        let objects = if has_changed || synced.is_none() { Some(objects(job, settings, state).await?) } else { None };
        if let Some(objects) = objects.filter(|objects| !objects.is_same_as(synced.as_ref())) {
            job.reconciles.begin();
            let (services, slices, node) = (&objects.services, &objects.slices, |name: &str| nodes.get("", name));
            let plan_with = |taken: &Taken| {
                plan::plan(&Sources { settings, naming, services, slices, node: &node, taken, owners: &state.owners })
            };
            let mut plan = plan_with(&taken);
            if stored.lacks_name_of(&plan) {
                // The name may have been taken since the last check.
                let before = std::mem::replace(&mut taken, stored.taken(servers).await?);
                if before != taken {
                    plan = plan_with(&taken);
                }
            }
            is_busy |= stored.write(servers, &plan).await?;
            (state.owners, synced) = (plan.owners, Some(objects));
            job.succeeded(plan.outcome);
        }
        if has_changed {
            sleep(DEBOUNCE).await;
        }
        let change = async {
            tokio::select! {
                () = changes.0.next() => {}
                () = changes.1.next() => {}
                () = changes.2.next() => {}
                () = changes.3.next() => synced = None,
            }
        };
        has_changed = timeout(SPEC_INTERVAL, change).await.is_ok();
        if checked_at.elapsed() >= CHECK_INTERVAL {
            let interval = if std::mem::take(&mut is_busy) { BUSY_RESYNC_INTERVAL } else { RESYNC_INTERVAL };
            if read_at.elapsed() >= interval && stored.has_changed(servers).await? {
                (stored, read_at, synced) = (read(servers, settings, state).await?, Instant::now(), None);
            }
            let before = std::mem::replace(&mut taken, stored.taken(servers).await?);
            synced = synced.filter(|_| before == taken);
            checked_at = Instant::now();
        }
    }
    Ok(())
}

async fn read(servers: &Servers, settings: &ToCatalog, state: &mut JobState) -> Result<Stored, SyncError> {
    let stored = Stored::read(servers, &settings.node_name).await?;
    if stored.has_agent {
        // Its anti-entropy would deregister every instance again.
        return Err(SyncError::NodeTaken(settings.node_name.clone()));
    }
    for (name, namespace) in &stored.owners {
        state.owners.entry(name.clone()).or_insert_with(|| namespace.clone());
    }
    Ok(stored)
}

/// The objects of the synced namespaces, without mirrors. Also starts or stops the watch of nodes.
async fn objects(job: &Job<'_>, settings: &ToCatalog, state: &mut JobState) -> Result<Objects, SyncError> {
    let (caches, nodes) = (&job.context.caches, &job.context.nodes);
    let selector = Namespaces::of(settings).map_err(SyncError::Selector)?;
    let mut slices = listed(&caches.slices, "EndpointSlices").await?;
    let namespaces = selector.select(&listed(&caches.namespaces, "namespaces").await?);
    let mut services = listed(&caches.services, "Services").await?;
    services.retain(|service| service.sync.mirror.is_none() && namespaces.contains(&service.namespace));
    slices.retain(|slice| slice.mirror.is_none() && namespaces.contains(&slice.namespace));
    if services.iter().any(|it| it.sync.kind == ServiceKind::NodePort && definition::is_selected(it, settings)) {
        state.nodes.get_or_insert_with(|| nodes.demand());
        listed(nodes, "nodes").await?;
    } else {
        state.nodes = None;
    }
    Ok(Objects { services, slices })
}
