//! Watch caches of the policy resources. A kind is watched only while its CRD exists.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::{join_all, select_all};
use kube::Client;
use kube::runtime::watcher;
use lictor_crds::policy::{Kind, REVISION_WITH_PORTS};
use lictor_crds::v1alpha1::ConsulDatacenter;

use super::resource::{self, Resource};
use super::snapshot::{Listed, Snapshot};
use crate::k8s::cache::{self, Cache, CachedNamespace, Caches, Definition};

/// The caches. Clones share them.
#[derive(Clone)]
pub(crate) struct Watches {
    pub(super) datacenters: Cache<ConsulDatacenter>,
    namespaces: Cache<CachedNamespace>,
    definitions: Cache<Definition>,
    resources: BTreeMap<Kind, Cache<Resource>>,
    /// Pods, Services and EndpointSlices. They have no list outside a tenure of the leader.
    pub(super) tenure: Caches,
}

/// Notifies of changes to namespaces, CRDs and some kinds of resources.
pub(crate) struct Changes {
    namespaces: cache::Changes<CachedNamespace>,
    definitions: cache::Changes<Definition>,
    resources: Vec<cache::Changes<Resource>>,
}

impl Watches {
    pub(crate) fn new(replica: &Caches) -> Self {
        let Caches { datacenters, namespaces, definitions, .. } = replica.clone();
        let resources = Kind::ALL.iter().map(|kind| (*kind, Cache::default())).collect();
        Self { datacenters, namespaces, definitions, resources, tenure: Caches::default() }
    }

    /// Adds the caches of one tenure of the leader.
    pub(crate) fn for_tenure(self, caches: &Caches) -> Self {
        Self { tenure: caches.clone(), ..self }
    }

    /// Fills the caches. Runs on every replica and never returns.
    pub(crate) async fn watch(&self, client: Client) {
        join_all(Kind::ALL.iter().map(|kind| self.watch_kind(&client, *kind))).await;
    }

    /// Waits for the objects that decide where a resource belongs.
    pub(crate) async fn synced(&self) {
        self.datacenters.synced().await;
        self.namespaces.synced().await;
    }

    /// The datacenters that are not being deleted.
    fn live_datacenters(&self) -> Vec<Arc<ConsulDatacenter>> {
        self.datacenters.all().into_iter().filter(|it| it.metadata.deletion_timestamp.is_none()).collect()
    }

    /// Whether Lictor's ServiceIntentions CRD is from before `ports`.
    pub(super) fn prunes_ports(&self) -> bool {
        let intentions = self.definitions.get("", &Kind::ServiceIntentions.definition_name());
        intentions.is_some_and(|crd| crd.is_ours && crd.revision < REVISION_WITH_PORTS)
    }

    /// Whether each of `kinds` is listed, or known to have no CRD.
    pub(super) fn is_listed(&self, kinds: &[Kind]) -> bool {
        let is_defined =
            |kind: &Kind| self.definitions.get("", &kind.definition_name()).is_some_and(|crd| !crd.is_terminating);

        self.definitions.is_listed() && kinds.iter().all(|kind| !is_defined(kind) || self.resources[kind].is_listed())
    }

    pub(crate) fn snapshot(&self) -> Snapshot {
        let listed = |(kind, cache): (&Kind, &Cache<Resource>)| {
            let is_ours = self.definitions.get("", &kind.definition_name()).filter(|it| !it.is_terminating)?.is_ours;
            Some((*kind, Listed { is_ours, resources: cache.listed()? }))
        };

        Snapshot {
            prunes_ports: self.prunes_ports(),
            datacenters: self.live_datacenters(),
            namespaces: self.namespaces.all().into_iter().map(|it| (it.name.clone(), it)).collect(),
            kinds: self.resources.iter().filter_map(listed).collect(),
        }
    }

    /// Subscribes to the changes after this call.
    pub(crate) fn changes(&self, kinds: &[Kind]) -> Changes {
        Changes {
            namespaces: self.namespaces.changes(),
            definitions: self.definitions.changes(),
            resources: kinds.iter().map(|kind| self.resources[kind].changes()).collect(),
        }
    }

    async fn watch_kind(&self, client: &Client, kind: Kind) {
        let cache = &self.resources[&kind];
        let follow = || cache.follow(resource::api(client, kind, ""), watcher::Config::default(), Resource::parse);
        cache.while_defined(&self.definitions, &kind.definition_name(), follow).await;
    }
}

impl Changes {
    /// Waits until one of the caches has changed. Cancel-safe.
    pub(crate) async fn next(&mut self) {
        let resources: Vec<_> = self.resources.iter_mut().map(|changes| Box::pin(changes.next())).collect();
        let has_resources = !resources.is_empty();
        tokio::select! {
            () = self.namespaces.next() => {}
            () = self.definitions.next() => {}
            _ = async { select_all(resources).await }, if has_resources => {}
        }
    }
}
