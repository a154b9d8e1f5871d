//! Keeps the stored table of one datacenter equal to what the caches say.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use kube::ResourceExt;
use lictor_crds::v1alpha1::{ConsulDatacenter, Profile};
use lictor_types::address_table::Header;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use super::budget::Budget;
use super::index::Index;
use super::on_demand::{Coverage, prefetched};
use super::store::{self, Stored};
use super::warnings::Warning;
use crate::controllers::kv::CHECK_INTERVAL;
use crate::k8s::cache::nodes::CachedNode;
use crate::k8s::cache::slices::CachedSlice;
use crate::k8s::cache::{CachedNamespace, CachedPod, CachedService, Caches, Key, PolicyPart, Updates};
use crate::k8s::cluster;
use crate::k8s::names::Names;
use crate::servers::ServerError;
use crate::supervisor::Reconciles;

/// Minimum interval between two writes: changes within it share one.
const DEBOUNCE: Duration = Duration::from_millis(100);
/// Interval at which the complete table is read back and built again.
const RESYNC_INTERVAL: Duration = Duration::from_secs(60);
/// What the table refers to. After a restore, only a write that follows their sync completes its own.
const INPUTS: &[PolicyPart] = &[PolicyPart::Entries, PolicyPart::Egress, PolicyPart::Routes];

/// The inputs and outputs of one datacenter's table.
pub(super) struct Publisher<'a> {
    /// With complete lists.
    pub caches: &'a Caches,
    pub datacenter: &'a ConsulDatacenter,
    pub ranges: &'a Header,
    pub complete_rows_max: usize,
    pub reconciles: &'a Reconciles,
    pub warnings: &'a watch::Sender<BTreeSet<Warning>>,
}

/// What has changed in the caches.
struct Sources {
    namespaces: Updates<CachedNamespace>,
    services: Updates<CachedService>,
    pods: Updates<CachedPod>,
    consul_pods: Updates<String>,
    nodes: Updates<CachedNode>,
    slices: Updates<CachedSlice>,
    routed_services: Updates<BTreeSet<Key>>,
    egress_scopes: Updates<Vec<String>>,
}

impl Publisher<'_> {
    /// Writes changes until the table must be read back, or `is_current` says that the datacenter's settings or the
    /// ranges have changed. Each write is one reconcile.
    pub(super) async fn sync(&self, mut stored: Stored<'_>, is_current: impl Fn() -> bool) -> Result<(), ServerError> {
        let (resync_at, mut check_at) = (Instant::now() + RESYNC_INTERVAL, Instant::now() + CHECK_INTERVAL);
        let (sources, mut index) = (Sources::of(self.caches), Index::new(self.datacenter.spec.naming(), self.ranges));
        index.has_fallback_ports = self.datacenter.spec.profile == Profile::ConsulK8s;
        index.reads_protocols = self.datacenter.spec.profile == Profile::Kubernetes;
        let external = stored.external_names().await?;
        index.set_names(stored.names(external.clone()).await?);
        // A new leader retains the stored marks until it has published the route table itself.
        if cluster::current().gateways.is_some() {
            index.set_routed(stored.routed_services());
        }
        let mut coverage = Coverage::new(self.ranges, self.complete_rows_max, stored.is_on_demand());
        // A new leader retains the stored list until it has read the egress policies itself.
        coverage.set_egress_scopes(stored.header().unwrap_or_default().egress_scopes);
        // The first write has every row, and deletes whatever else is stored.
        let mut changes = stored.deletions();
        let mut has_prefetch_lists = false;
        let mut budget = Budget::new(cluster::current().budgets.address_table_mib);
        let (restores, datacenter_names) = (&self.caches.restores, &Names::new(self.datacenter));
        while is_current() {
            self.reconciles.begin();
            let has_inputs = restores.pending(datacenter_names, INPUTS).is_empty();
            self.apply(&sources, &mut index);
            if let Some(names) = self.changed_egress_scopes(&sources) {
                coverage.set_egress_scopes(names);
            }
            let mut rows = index.changed_rows();
            budget.apply(&index, &mut rows);
            for (address, row) in rows {
                row.iter().for_each(|(row, _)| coverage.cover(address, row));
                changes.extend([store::row_change(address, row)]);
            }
            changes.extend([store::header_change(coverage.header(stored.rows_after(&changes)))]);
            if coverage.is_on_demand() && !has_prefetch_lists {
                changes.extend(prefetched(&index, &stored.intentions().await?).into_iter().map(store::prefetch_change));
                has_prefetch_lists = true;
            }
            self.warnings
                .send_replace(index.mixed_services().into_iter().chain(budget.rejected.values().cloned()).collect());
            // A header declares the table complete.
            if stored.replaces_header(&changes) && stored.was_replaced().await? {
                sleep(DEBOUNCE).await;
                break;
            }
            stored.write(std::mem::take(&mut changes)).await?;
            if has_inputs {
                restores.mark_synced(datacenter_names, PolicyPart::Addresses);
            }
            self.reconciles.succeeded();
            sleep(DEBOUNCE).await;
            tokio::select! {
                () = sources.pending() => {}
                () = restores.synced(datacenter_names, INPUTS), if !has_inputs => {}
                () = sleep_until(check_at) => {}
            }
            if Instant::now() >= check_at {
                if Instant::now() >= resync_at || stored.was_replaced().await? {
                    break;
                }
                index.set_names(stored.names(external.clone()).await?);
                check_at = Instant::now() + CHECK_INTERVAL;
            }
        }
        Ok(())
    }

    fn changed_egress_scopes(&self, sources: &Sources) -> Option<Vec<String>> {
        let key = (self.datacenter.namespace().unwrap_or_default(), self.datacenter.name_any());

        Some(sources.egress_scopes.take().remove(&key)?.new?.to_vec())
    }

    fn apply(&self, sources: &Sources, index: &mut Index) {
        for ((_, name), update) in sources.namespaces.take() {
            index.set_member(
                &name,
                update.new.is_none_or(|namespace| self.datacenter.spec.is_member(&name, &namespace.labels)),
            );
        }
        let key = Some((self.datacenter.namespace().unwrap_or_default(), self.datacenter.name_any()));
        let is_ours = |pod: &Arc<CachedPod>| pod.is_injected && pod.datacenter == key;
        for update in sources.pods.take().into_values() {
            update.old.filter(is_ours).iter().for_each(|pod| index.remove_pod(pod));
            update.new.filter(is_ours).iter().for_each(|pod| index.insert_pod(pod));
        }
        for update in sources.consul_pods.take().into_values() {
            update.old.iter().for_each(|uid| index.set_consul_pod(uid, false));
            update.new.iter().for_each(|uid| index.set_consul_pod(uid, true));
        }
        let zone_of = |node: Option<Arc<CachedNode>>| node?.zone.clone();
        let zones = sources.nodes.take().into_iter().filter_map(|((_, node), update)| {
            let zone = zone_of(update.new);
            (zone != zone_of(update.old)).then_some((node, zone))
        });
        index.set_zones(zones.collect());
        let routed = key.as_ref().and_then(|key| sources.routed_services.take().remove(key)?.new);
        routed.into_iter().for_each(|services| index.set_routed((*services).clone()));
        sources.services.take().into_iter().for_each(|(key, update)| index.set_service(key, update.new));

        for (key, update) in sources.slices.take() {
            let exited = self.caches.exited_in(update.new.as_deref());
            index.set_slice(key, update.new);
            index.add_departed(&exited);
        }
    }
}

impl Sources {
    fn of(caches: &Caches) -> Self {
        let Caches { namespaces, services, pods, consul_pods, nodes, slices, routed_services, egress_scopes, .. } =
            caches;

        Self {
            namespaces: namespaces.updates(),
            services: services.updates(),
            pods: pods.updates(),
            consul_pods: consul_pods.updates(),
            nodes: nodes.updates(),
            slices: slices.updates(),
            routed_services: routed_services.updates(),
            egress_scopes: egress_scopes.updates(),
        }
    }

    async fn pending(&self) {
        tokio::select! {
            () = self.namespaces.pending() => {}
            () = self.services.pending() => {}
            () = self.pods.pending() => {}
            () = self.consul_pods.pending() => {}
            () = self.nodes.pending() => {}
            () = self.slices.pending() => {}
            () = self.routed_services.pending() => {}
            () = self.egress_scopes.pending() => {}
        }
    }
}
