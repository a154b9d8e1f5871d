//! Publishes the address table, from which transparent sidecars learn where a ClusterIP or pod IP leads.
//!
//! ```text
//! Services, EndpointSlices, pods, namespaces ─> build (pure) ─> compare with what is stored ─> /v1/txn
//! ```
//!
//! Invariants
//! - Nothing is written before every cache holds a complete list and the Service ranges are known.
//! - A datacenter that has never had a transparent pod gets no table, and causes no watch of EndpointSlices.
//! - A table that exists is kept current, because the next transparent pod would trust it.

mod build;
mod ranges;
mod store;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use kube::runtime::reflector::{ObjectRef, Store};
use kube::{Client, ResourceExt};
use lictor_crds::datacenter::ConsulDatacenter;
use lictor_types::address_table::Header;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use crate::controllers::node_gc::{CompareError, access};
use crate::k8s::cache::Caches;
use crate::k8s::names::Names;
use store::Stored;

/// Minimum interval between two writes: changes within it share one.
const DEBOUNCE: Duration = Duration::from_millis(100);
/// Interval at which new datacenters are noticed, and failed passes are retried.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Interval at which the header and the resolvers are read. The header shows a restore or a deletion.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// Interval at which the complete table is read back, which repairs any other change.
const RESYNC_INTERVAL: Duration = Duration::from_secs(60);
/// Failures in a row between two warnings.
const WARN_EVERY: u32 = 60;

/// What the publishers of all datacenters share.
struct Publishers {
    client: Client,
    known: Store<ConsulDatacenter>,
    caches: Caches,
    header: watch::Sender<Option<Header>>,
    /// The namespace of a datacenter that needs a table, once there is one.
    needed_in: watch::Sender<Option<String>>,
}

/// Publishes the tables while this replica is the leader.
pub(crate) async fn keep(client: Client, known: Store<ConsulDatacenter>, caches: Caches) {
    let (header, needed_in) = (watch::Sender::new(None), watch::Sender::new(None));
    let publishers = Publishers { client, known, caches, header, needed_in };
    tokio::join!(publishers.watch_sources(), publishers.supervise());
}

impl Publishers {
    async fn watch_sources(&self) {
        // Cannot fail: `self` owns the sender.
        let namespace = self.needed_in.subscribe().wait_for(Option::is_some).await.ok().and_then(|it| it.clone());
        let _slices = self.caches.slices.demand();
        ranges::keep(&self.client, &namespace.unwrap_or_default(), &self.header).await;
    }

    /// Runs one publisher per datacenter, so that an unreachable one delays no other.
    async fn supervise(&self) {
        tokio::join!(self.caches.pods.synced(), self.caches.services.synced(), self.caches.namespaces.synced());
        let (mut running, mut publishers) = (Vec::new(), FuturesUnordered::new());
        loop {
            for datacenter in self.known.state().iter().map(|it| ObjectRef::from_obj(&**it)) {
                if !running.contains(&datacenter) {
                    running.push(datacenter.clone());
                    publishers.push(self.publish(datacenter));
                }
            }
            tokio::select! {
                Some(deleted) = publishers.next() => running.retain(|it| *it != deleted),
                () = sleep(RETRY_INTERVAL) => {}
            }
        }
    }

    /// Publishes one datacenter's table until the datacenter is deleted.
    async fn publish(&self, reference: ObjectRef<ConsulDatacenter>) -> ObjectRef<ConsulDatacenter> {
        let (mut ordinal, mut failures, mut may_exist) = (0, 0_u32, true);
        while let Some(datacenter) = self.known.get(&reference) {
            if may_exist || self.is_needed(&datacenter) {
                match self.connect_and_sync(&reference, &datacenter, ordinal, &mut may_exist).await {
                    Ok(true) => {
                        failures = 0;
                        continue;
                    }
                    Ok(false) => {}
                    Err(error) => {
                        // The first failure is usually a server that restarts.
                        if failures % WARN_EVERY == 1 && self.is_needed(&datacenter) {
                            let error = &error as &dyn std::error::Error;
                            tracing::warn!(error, datacenter = reference.name, "failed to publish the address table");
                        }
                        failures = failures.wrapping_add(1);
                        ordinal = (ordinal + 1) % datacenter.spec.servers.replicas.max(1);
                    }
                }
            }
            sleep(RETRY_INTERVAL).await;
        }
        reference
    }

    fn is_needed(&self, datacenter: &ConsulDatacenter) -> bool {
        let key = Some((datacenter.namespace().unwrap_or_default(), datacenter.name_any()));
        datacenter.spec.transparent()
            || self.caches.pods.all().iter().any(|it| it.is_transparent && it.datacenter == key)
    }

    /// Syncs through one server until the table must be read back. Returns whether there was anything to do.
    async fn connect_and_sync(
        &self,
        reference: &ObjectRef<ConsulDatacenter>,
        datacenter: &ConsulDatacenter,
        ordinal: i32,
        may_exist: &mut bool,
    ) -> Result<bool, CompareError> {
        let Some(access) = access(&self.client, datacenter).await? else { return Ok(false) };
        let names = Names::of(datacenter);
        let mut stored = Stored::read(&names.pod_host(ordinal), &access).await?;
        *may_exist = !stored.is_empty() || self.is_needed(datacenter);
        if !*may_exist {
            return Ok(false);
        }
        self.needed_in.send_replace(Some(names.namespace));
        let mut header = self.header.subscribe();
        // Cannot fail: `self` owns the sender.
        let _ = header.wait_for(Option::is_some).await;
        self.caches.slices.synced().await;

        let Caches { namespaces, services, pods, slices, .. } = &self.caches;
        let mut changes = (namespaces.changes(), services.changes(), pods.changes(), slices.changes());
        let (resync_at, mut check_at) = (Instant::now() + RESYNC_INTERVAL, Instant::now() + CHECK_INTERVAL);
        let mut resolvers = stored.resolvers().await?;
        while let Some(datacenter) = self.known.get(reference).filter(|it| !it.spec.paused) {
            let ranges = header.borrow_and_update().clone().unwrap_or_default();
            stored.write(self.rows(&datacenter, &resolvers), &ranges).await?;
            sleep(DEBOUNCE).await;
            tokio::select! {
                () = changes.0.next() => {}
                () = changes.1.next() => {}
                () = changes.2.next() => {}
                () = changes.3.next() => {}
                _ = header.changed() => {}
                () = sleep_until(check_at) => {}
            }
            if Instant::now() >= check_at {
                if Instant::now() >= resync_at || stored.was_replaced().await? {
                    break;
                }
                (resolvers, check_at) = (stored.resolvers().await?, Instant::now() + CHECK_INTERVAL);
            }
        }
        Ok(self.known.get(reference).is_some_and(|it| !it.spec.paused))
    }

    fn rows(&self, datacenter: &Arc<ConsulDatacenter>, resolvers: &BTreeSet<(String, String)>) -> build::Rows {
        let key = Some((datacenter.namespace().unwrap_or_default(), datacenter.name_any()));
        let mut pods = self.caches.pods.all();
        pods.retain(|pod| pod.is_injected && pod.datacenter == key);
        // A namespace that the cache does not have yet may be a member.
        let is_member = |name: &str| {
            self.caches.namespaces.get("", name).is_none_or(|it| datacenter.spec.inject.is_member(name, &it.labels))
        };
        let (services, slices) = (self.caches.services.all(), self.caches.slices.all());
        build::rows(&build::Sources {
            services: &services,
            slices: &slices,
            pods: &pods,
            resolvers,
            is_member: &is_member,
        })
    }
}
