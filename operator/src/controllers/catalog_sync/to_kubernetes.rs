//! The job that mirrors catalog services as Kubernetes Services, and the sweep that deletes mirrors nobody wants.
//!
//! Invariant
//! - Every update and deletion is conditional on the version of the object that was seen to be a mirror.

mod catalog;
mod plan;
#[cfg(test)]
mod tests;
mod writer;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use kube::ResourceExt;
use lictor_crds::v1alpha1::{ConsulDatacenter, SyncedServiceType, ToKubernetes};
use lictor_runtime::Backoff;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::job::{Job, Objects, SyncError, listed};
use super::{Context, DEBOUNCE, SPEC_INTERVAL};
use crate::k8s::assignment::older_than;
use crate::k8s::cache::{CachedService, Caches};
use crate::k8s::error::ApiError;
use crate::servers::Pool;
use crate::supervisor::Reconciles;
use catalog::Catalog;
use plan::{Kind, Sources, Write};
use writer::Writer;

/// Backoff after a sweep that failed to delete a mirror.
const SWEEP_BACKOFF: Backoff = Backoff { shortest: Duration::from_secs(2), longest: Duration::from_secs(30) };

/// Where each datacenter, by `namespace/name`, may have mirrors.
type Destinations = BTreeMap<String, Destination>;

#[derive(Debug, PartialEq, Eq)]
enum Destination {
    Namespace(String),
    /// The datacenter is paused.
    Anywhere,
    /// The sync is off.
    Nowhere,
}

/// Syncs until the settings change. If the sync is off, returns at once: [`sweep`] deletes the mirrors.
pub(super) async fn run(job: &Job<'_>) {
    let Some(settings) = job.datacenter.spec.sync_to_kubernetes() else { return };
    let has_slices = settings.service_type == SyncedServiceType::ClusterIp;
    let _slices = has_slices.then(|| job.context.caches.slices.demand());
    let (mut pool, mut writer) = (job.pool(), Writer::default());
    while job.is_current() {
        if let Err(error) = attempt(job, &mut pool, settings, &mut writer).await {
            job.failed(error).await;
        }
    }
}

async fn attempt(
    job: &Job<'_>,
    pool: &mut Pool,
    settings: &ToKubernetes,
    writer: &mut Writer,
) -> Result<(), SyncError> {
    if let Some(original) = original_of(&job.datacenter, &job.context.caches.datacenters.all()) {
        return Err(SyncError::NamespaceTaken(original));
    }
    let (servers, latest) = (job.connect(pool).await?, watch::Sender::new(None));
    tokio::select! {
        result = catalog::follow(servers, settings.service_type, job.datacenter.spec.sync_tag(), &latest) => result,
        result = mirror(job, settings, writer, latest.subscribe()) => result,
    }
}

async fn mirror(
    job: &Job<'_>,
    settings: &ToKubernetes,
    writer: &mut Writer,
    mut catalogs: watch::Receiver<Option<Arc<Catalog>>>,
) -> Result<(), SyncError> {
    let Caches { namespaces, services, slices, .. } = &job.context.caches;
    let has_slices = settings.service_type == SyncedServiceType::ClusterIp;
    let namespace = namespace_of(&job.datacenter, settings);
    let (mut changes, mut has_changed) = ((services.changes(), slices.changes()), true);
    // The catalog and the objects of the last pass.
    let mut synced: Option<(Arc<Catalog>, Objects)> = None;
    listed(namespaces, "namespaces").await?;
    while let Some(datacenter) = job.current() {
        let is_due = writer.is_due(Instant::now());
        let catalog = catalogs.borrow_and_update().clone();
        let previous = synced.as_ref().filter(|(old, _)| catalog.as_ref().is_some_and(|new| Arc::ptr_eq(old, new)));
        let previous = previous.filter(|_| !is_due).map(|(_, objects)| objects);
        if let Some(catalog) = catalog.filter(|_| has_changed || previous.is_none()) {
            namespaces.get("", &namespace).ok_or_else(|| SyncError::NoNamespace(namespace.clone()))?;
            let slices = if has_slices { listed(slices, "EndpointSlices").await? } else { Vec::new() };
            let mut objects = Objects { services: listed(services, "Services").await?, slices };
            objects.services.retain(|service| service.namespace == namespace);
            objects.slices.retain(|slice| slice.namespace == namespace);
            if !objects.is_same_as(previous) {
                job.reconciles.begin();
                let (datacenter, services, slices) = (&*datacenter, &objects.services[..], &objects.slices[..]);
                let plan = plan::plan(&Sources {
                    datacenter,
                    settings,
                    namespace: &namespace,
                    catalog: &catalog,
                    services,
                    slices,
                    is_namespace: &|name| namespaces.get("", name).is_some(),
                });
                job.succeeded(writer.apply(&job.context.client, &namespace, plan).await);
                synced = Some((catalog, objects));
            }
            sleep(DEBOUNCE).await;
        }
        let change = async {
            tokio::select! {
                _ = catalogs.changed() => {}
                () = changes.0.next() => {}
                () = changes.1.next(), if has_slices => {}
            }
        };
        has_changed = timeout(SPEC_INTERVAL, change).await.is_ok();
    }
    Ok(())
}

/// Deletes the mirrors whose datacenter has stopped syncing, syncs to another namespace, or is gone and did not retain
/// them. It needs no server and no status. Their EndpointSlices follow by owner reference. Never returns.
pub(super) async fn sweep(context: &Context) {
    let services = &context.caches.services;
    services.synced().await;
    let reconciles = Reconciles::of_cluster("sync sweep", SWEEP_BACKOFF);
    let current = || destinations(&context.caches.datacenters.all());
    loop {
        let (mut changes, destinations) = (services.changes(), current());
        let has_failed = reconciles.run(delete_orphans(context, &destinations)).await.is_err();
        sleep(if has_failed { reconciles.backoff() } else { SPEC_INTERVAL }).await;
        while !has_failed && destinations == current() && changes.next().now_or_never().is_none() {
            sleep(SPEC_INTERVAL).await;
        }
    }
}

/// Returns the first failed deletion.
async fn delete_orphans(context: &Context, initial: &Destinations) -> Result<(), ApiError> {
    let mut result = Ok(());
    for service in context.caches.services.all().into_iter().filter(|service| is_orphan(service, initial)) {
        // The deletions so far took time, in which the sync may have been switched on again.
        let current = destinations(&context.caches.datacenters.all());
        let Some(mirror) = service.sync.mirror.as_deref().filter(|_| is_orphan(&service, &current)) else { continue };
        let write = Write::delete(Kind::Service, &service.name, mirror);
        match writer::send(&context.client, &service.namespace, &write).await {
            // A changed or deleted Service starts another sweep.
            Err(error) if !writer::is_outdated(&error) => {
                let name = format!("{}/{}", service.namespace, service.name);
                result = result.and(Err(ApiError::of("delete the mirror Service", &name)(error)));
            }
            _ => {}
        }
    }
    result
}

fn destinations(datacenters: &[Arc<ConsulDatacenter>]) -> Destinations {
    let destination = |datacenter: &ConsulDatacenter| match datacenter.spec.sync_to_kubernetes() {
        _ if datacenter.spec.paused => Destination::Anywhere,
        Some(settings) => Destination::Namespace(namespace_of(datacenter, settings)),
        None => Destination::Nowhere,
    };
    datacenters.iter().map(|datacenter| (owner_of(datacenter), destination(datacenter))).collect()
}

fn is_orphan(service: &CachedService, destinations: &Destinations) -> bool {
    service.sync.mirror.as_ref().is_some_and(|mirror| match destinations.get(&mirror.owner) {
        None => !mirror.is_retained,
        Some(Destination::Nowhere) => true,
        Some(Destination::Namespace(namespace)) => *namespace != service.namespace,
        Some(Destination::Anywhere) => false,
    })
}

/// The older datacenter of the same name whose mirrors would have the same names, as when a restore is rehearsed. The
/// copy would publish the services of its snapshot, and take their names.
fn original_of(datacenter: &ConsulDatacenter, all: &[Arc<ConsulDatacenter>]) -> Option<String> {
    let target = |it: &ConsulDatacenter| {
        let settings = it.spec.sync_to_kubernetes()?;
        Some((it.spec.datacenter.clone(), namespace_of(it, settings), settings.prefix.clone()))
    };
    older_than(datacenter, all).into_iter().find(|older| target(older) == target(datacenter)).map(owner_of)
}

fn namespace_of(datacenter: &ConsulDatacenter, settings: &ToKubernetes) -> String {
    settings.namespace.clone().or_else(|| datacenter.namespace()).unwrap_or_default()
}

/// The value of its mirrors' owner annotation.
fn owner_of(datacenter: &ConsulDatacenter) -> String {
    format!("{}/{}", datacenter.namespace().unwrap_or_default(), datacenter.name_any())
}
