//! Publishes the address table, from which transparent sidecars learn where a ClusterIP or pod IP leads.
//!
//! ```text
//! Services, EndpointSlices, pods, namespaces ─changed objects─> index ─stale rows─> build (pure) ─> compare ─> /v1/txn
//! ```
//!
//! Invariants
//! - Nothing is written before every cache holds a complete list and the Service ranges are known.
//! - A datacenter that has never had a transparent pod gets no table, and causes no watch of EndpointSlices.
//! - A table that exists is kept current, because the next transparent pod would trust it.

mod backends;
mod budget;
mod build;
pub mod in_memory;
mod index;
mod multimap;
mod names;
mod on_demand;
mod publisher;
mod ranges;
mod store;
#[cfg(test)]
mod tests;
mod warnings;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use kube::{Client, ResourceExt};
use lictor_crds::v1alpha1::ConsulDatacenter;
use lictor_runtime::Backoff;
use lictor_types::address_table::Header;
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::Instrument;

use super::ReconcileError;
use crate::k8s::cache::{Caches, PolicyPart};
use crate::k8s::cluster;
use crate::k8s::error::chain;
use crate::k8s::events::Events;
use crate::servers::{Connector, Failover, Pool, RequestPolicy, is_writable};
use crate::supervisor::{Reconciles, Watched, per_state};
pub(crate) use backends::Backends;
use publisher::Publisher;
use store::Stored;
use warnings::Warning;

/// Interval at which a datacenter without a table is checked for a need of one.
const IDLE_INTERVAL: Duration = Duration::from_millis(500);
/// Between failed reconciles.
const BACKOFF: Backoff = Backoff { shortest: Duration::from_millis(500), longest: Duration::from_secs(2) };
/// After a failed write, what is stored is unknown and must be read again.
const REQUESTS: RequestPolicy = RequestPolicy { timeout: Duration::from_secs(5), failover: Failover::NextRequest };

/// What the publishers of all datacenters share.
struct Publishers {
    client: Client,
    connector: Arc<dyn Connector>,
    caches: Caches,
    events: Events,
    header: watch::Sender<Option<Header>>,
    /// The namespace of a datacenter that needs a table, once there is one.
    needed_in: watch::Sender<Option<String>>,
}

/// Publishes the tables of all datacenters. Never returns.
pub(super) async fn run(client: Client, connector: Arc<dyn Connector>, caches: Caches, events: Events) {
    let (header, needed_in) = (watch::Sender::new(None), watch::Sender::new(None));
    let publishers = Publishers { client, connector, caches, events, header, needed_in };
    tokio::join!(publishers.watch_sources(), publishers.supervise());
}

impl Publishers {
    async fn watch_sources(&self) {
        // Cannot fail: `self` owns the sender.
        let namespace = self.needed_in.subscribe().wait_for(Option::is_some).await.ok().and_then(|it| it.clone());
        let _slices = self.caches.slices.demand();
        let _nodes = self.caches.nodes.demand();
        ranges::run(&self.client, &namespace.unwrap_or_default(), &self.caches.nodes, &self.header).await;
    }

    async fn supervise(&self) {
        tokio::join!(self.caches.pods.synced(), self.caches.services.synced(), self.caches.namespaces.synced());
        per_state(&self.caches.datacenters, &self.caches.restores, |watched| self.publish(watched)).await;
    }

    async fn publish(&self, watched: Watched) {
        let warnings = watch::Sender::default();
        tokio::join!(warnings::run(&self.events, warnings.subscribe()), self.write(watched, &warnings));
    }

    async fn write(&self, watched: Watched, warnings: &watch::Sender<BTreeSet<Warning>>) {
        let reconciles = Reconciles::of_datacenter("address table", BACKOFF, watched.names());
        let (mut pool, mut may_exist) = (Pool::new(self.client.clone(), self.connector.clone(), REQUESTS), true);
        loop {
            let datacenter = watched.wait_for(is_writable).await;
            if !may_exist && !self.is_needed(&datacenter) {
                sleep(IDLE_INTERVAL).await;
                continue;
            }
            let syncing = self.sync(&watched, &datacenter, &mut pool, &reconciles, &mut may_exist, warnings);
            if let Err(error) = syncing.instrument(reconciles.span()).await {
                reconciles.failed(&chain(&error));
                sleep(reconciles.backoff()).await;
            }
        }
    }

    fn is_needed(&self, datacenter: &ConsulDatacenter) -> bool {
        let key = Some((datacenter.namespace().unwrap_or_default(), datacenter.name_any()));
        datacenter.spec.transparent()
            || self.caches.pods.all().iter().any(|it| it.is_transparent && it.datacenter == key)
    }

    /// Reads the table, then syncs it until it must be read back.
    async fn sync(
        &self,
        watched: &Watched,
        datacenter: &ConsulDatacenter,
        pool: &mut Pool,
        reconciles: &Reconciles,
        may_exist: &mut bool,
        warnings: &watch::Sender<BTreeSet<Warning>>,
    ) -> Result<(), ReconcileError> {
        reconciles.begin();
        let stored = Stored::read(pool.servers(datacenter).await?).await?;
        *may_exist = !stored.is_empty() || self.is_needed(datacenter);
        if !*may_exist {
            self.caches.restores.mark_synced(watched.names(), PolicyPart::Addresses);
            reconciles.succeeded();
            return Ok(());
        }
        self.needed_in.send_replace(Some(watched.names().namespace.clone()));
        // Cannot fail: `self` owns the sender.
        let ranges = self.header.subscribe().wait_for(Option::is_some).await.ok().and_then(|it| it.clone());
        tokio::join!(self.caches.find_earlier_exits(&self.client), self.caches.consul_pods.synced());
        // Late zones only cost a second write of the pods' rows.
        let _ = tokio::time::timeout(std::time::Duration::from_secs(2), self.caches.nodes.synced()).await;

        let is_current = || {
            let has_same_settings = |it: Arc<ConsulDatacenter>| {
                !it.spec.paused
                    && it.spec.inject == datacenter.spec.inject
                    && it.spec.membership == datacenter.spec.membership
                    && it.spec.profile == datacenter.spec.profile
            };
            watched.current().is_some_and(has_same_settings) && *self.header.borrow() == ranges
        };
        let (caches, ranges) = (&self.caches, &ranges.clone().unwrap_or_default());
        let complete_rows_max = cluster::current().complete_rows_max;
        let publisher = Publisher { caches, datacenter, ranges, complete_rows_max, reconciles, warnings };
        Ok(publisher.sync(stored, is_current).await?)
    }
}
