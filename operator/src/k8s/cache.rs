//! Watch caches of datacenters, namespaces, Services, EndpointSlices and injected pods: one per kind, shared by all
//! tasks of a replica.
//!
//! Each object is trimmed to the fields that the operator reads, because a complete pod costs tens of kilobytes.
//!
//! Invariants
//! - A cache holds a complete list or nothing: a relist replaces it atomically.
//! - An update that changes no cached field wakes nobody and keeps the object's `Arc`.

mod definitions;
mod exits;
pub(crate) mod hosts;
pub(crate) mod nodes;
mod objects;
mod on_demand;
mod restores;
pub(crate) mod slices;
pub(crate) mod sync_fields;
mod updates;

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::sync::Arc;

use futures_util::StreamExt;
use k8s_openapi::api::core::v1::{LimitRange, LimitRangeItem, Namespace, Node, Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{Ingress, NetworkPolicy};
use kube::runtime::watcher::{self, Event};
use kube::{Api, Client, Resource, ResourceExt};
use lictor_crds::v1alpha1::{ConsulDatacenter, INJECT_LABEL};
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::k8s::api_callers::ApiTarget;
use crate::k8s::assignment::is_in_scope;
use crate::k8s::ingresses::IngressTarget;
use crate::k8s::labels::CONSUL_STATUS;
use crate::k8s::names::INJECTED_LABEL;
use crate::k8s::network_policy;
use crate::k8s::salvage::Salvaged;
use crate::k8s::watch::{Confirmations, RECOVERED_AFTER, events_after};

pub(crate) use definitions::Definition;
pub(crate) use objects::CachedPod;
#[cfg(test)]
pub(crate) use objects::DerivedName;
pub use objects::{CachedNamespace, CachedService, CachedServicePort, TargetPort, datacenter_of};
pub(crate) use on_demand::{Demand, OnDemand};
pub(crate) use restores::{PolicyPart, Restores};
use updates::Subscribers;
pub(crate) use updates::Updates;

/// Field selector that excludes terminated pods, so the watch reports termination as a deletion.
const NOT_ENDED: &str = "status.phase!=Succeeded,status.phase!=Failed";

/// The caches of one replica. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct Caches {
    pub datacenters: Cache<ConsulDatacenter>,
    pub namespaces: Cache<CachedNamespace>,
    pub services: Cache<CachedService>,
    pub limit_ranges: Cache<Vec<LimitRangeItem>>,
    /// One for each of [`ApiTarget::kinds`].
    pub api_targets: [Cache<Vec<ApiTarget>>; 3],
    pub ingress_targets: Cache<Vec<IngressTarget>>,
    pub definitions: Cache<Definition>,
    /// Filled on the leader only. Nothing waits for it, because a chart of an earlier release does not allow its watch.
    pub network_policies: Cache<NetworkPolicy>,
    /// Pods that passed the injector and have not terminated. Filled on the leader only.
    pub pods: Cache<CachedPod>,
    /// The pods that have terminated, while a slice lists them. Filled on the leader only.
    pub exits: exits::Exits,
    /// The UIDs of the pods that have a sidecar of consul-k8s. Filled on the leader only.
    pub consul_pods: Cache<String>,
    /// Filled on the leader only, while the address table, catalog sync or gateways need it.
    pub slices: OnDemand<slices::CachedSlice>,
    /// Filled on the leader only, while the address table needs it.
    pub nodes: OnDemand<nodes::CachedNode>,
    /// Filled on the leader only, while node agents need it.
    pub hosts: OnDemand<hosts::Host>,
    /// For each datacenter, the Services that have a scope in its route table. Filled by that table's publisher.
    pub routed_services: Cache<BTreeSet<Key>>,
    /// For each datacenter, the names of the scopes that have egress policies. Filled by the job that writes those.
    pub egress_scopes: Cache<Vec<String>>,
    /// Notified on the leader only.
    pub restores: Restores,
}

/// The trimmed objects of one kind. Clones share them.
pub(crate) struct Cache<T>(watch::Sender<Option<Objects<T>>>, Arc<Subscribers<T>>, Arc<FailedAt>, Confirmations);

/// When the watch last failed, unless it has had an event since.
type FailedAt = watch::Sender<Option<Instant>>;

/// Namespace and name. The namespace of a cluster-scoped object is empty.
pub(crate) type Key = (String, String);

type Objects<T> = BTreeMap<Key, Arc<T>>;

/// Notifies of changes to a cache.
pub(crate) struct Changes<T>(watch::Receiver<Option<Objects<T>>>);

impl Caches {
    /// The caches for one tenure of the leader. Those that it fills start empty, so nothing acts on an earlier list.
    /// That includes the datacenters: a missing one has its mirrors deleted, and a paused one must not be written.
    pub(crate) fn for_tenure(&self) -> Self {
        Self {
            namespaces: self.namespaces.clone(),
            services: self.services.clone(),
            api_targets: self.api_targets.clone(),
            ingress_targets: self.ingress_targets.clone(),
            definitions: self.definitions.clone(),
            ..Self::default()
        }
    }

    /// Fills the datacenter cache with those that the chart allows. Never returns.
    pub(crate) async fn watch_datacenters(&self, client: Client) {
        let trim = |Salvaged(datacenter): &Salvaged| {
            let mut datacenter = datacenter.clone();
            datacenter.metadata.managed_fields = None;
            Some(datacenter).filter(is_in_scope)
        };
        self.datacenters.follow(Api::all(client), watcher::Config::default(), trim).await;
    }

    /// Fills the caches that admission reads. Runs on every replica and never returns.
    pub(crate) async fn watch_for_admission(&self, client: Client) {
        let all = watcher::Config::default;
        let api_targets = self.api_targets.iter().zip(ApiTarget::kinds()).map(|(cache, kind)| {
            cache.follow(Api::all_with(client.clone(), &kind), all(), |object| Some(ApiTarget::all_in(object)))
        });
        let ingress_targets = |ingress: &Ingress| Some(IngressTarget::all_in(ingress));
        let limits = |range: &LimitRange| Some(range.spec.as_ref()?.limits.clone());

        tokio::join!(
            futures_util::future::join_all(api_targets),
            Box::pin(self.ingress_targets.follow(Api::all(client.clone()), all(), ingress_targets)),
            Box::pin(self.limit_ranges.follow(Api::all(client.clone()), all(), limits)),
            self.namespaces.follow(Api::<Namespace>::all(client.clone()), all(), |it| Some(it.into())),
            self.services.follow(Api::<Service>::all(client.clone()), all(), |it| Some(it.into())),
        );
    }

    /// Notes in `services` which of their ports the API server calls, or an ingress controller outside the mesh.
    pub(crate) fn with_plain_callers(&self, mut services: Vec<Arc<CachedService>>) -> Vec<Arc<CachedService>> {
        for targets in self.api_targets.iter().flat_map(Cache::all) {
            for target in targets.iter() {
                let is_target = |service: &&mut Arc<CachedService>| {
                    service.name == target.name && service.namespace == target.namespace
                };
                if let Some(service) = services.iter_mut().find(is_target) {
                    Arc::make_mut(service).api_server_ports.push(target.port);
                }
            }
        }

        let controllers = OnceCell::new();
        for service in &mut services {
            let targets = self.ingress_targets.in_namespace(&service.namespace);
            for target in targets.iter().flat_map(|targets| targets.iter()) {
                let Some(port) = target.port_of(service).map(|port| port.target.clone()) else { continue };

                let meshed = controllers.get_or_init(|| self.labelled_services());
                if !meshed.iter().any(|controller| target.is_served_by(controller)) {
                    Arc::make_mut(service).ingress_ports.push((target.ingress.clone(), port));
                }
            }
        }
        services
    }

    /// The Services that are reachable from outside the cluster, in the namespaces whose pods all get a sidecar.
    fn labelled_services(&self) -> Vec<Arc<CachedService>> {
        let (key, value) = INJECT_LABEL;
        let is_labelled = |name: &str| {
            self.namespaces
                .get("", name)
                .is_some_and(|namespace| namespace.labels.get(key).is_some_and(|set| set == value))
        };

        let mut services = self.services.all();
        services.retain(|service| service.service_type() != "ClusterIP" && is_labelled(&service.namespace));
        services
    }

    /// Fills the caches of pods and their NetworkPolicies. Runs on the leader and never returns.
    pub(crate) async fn watch_pods(&self, client: Client) {
        let config = watcher::Config::default().labels(INJECTED_LABEL).fields(NOT_ENDED);
        let of_consul = config.clone().labels(&format!("{CONSUL_STATUS}=injected,{INJECTED_LABEL}!=true"));
        tokio::join!(
            self.pods.follow(Api::<Pod>::all(client.clone()), config, |it| Some(it.into())),
            Box::pin(self.network_policies.follow(
                Api::all(client.clone()),
                watcher::Config::default(),
                network_policy::trim
            )),
            self.consul_pods.follow(Api::<Pod>::all(client), of_consul, ResourceExt::uid),
            self.watch_exits(),
        );
    }

    /// Fills the caches of EndpointSlices and nodes on demand. Runs on the leader and never returns.
    pub(crate) async fn watch_slices(&self, client: Client) {
        tokio::join!(
            self.slices.serve(Api::<EndpointSlice>::all(client.clone()), slices::trim),
            self.hosts.serve(Api::<Node>::all(client.clone()), hosts::trim),
            self.nodes.serve(Api::<Node>::all(client), nodes::trim),
        );
    }
}

impl<T: PartialEq> Cache<T> {
    /// Waits for the first complete list. Until then the cache looks empty.
    pub(crate) async fn synced(&self) {
        // Cannot fail: `self` owns the sender.
        let _ = self.0.subscribe().wait_for(Option::is_some).await;
    }

    /// Subscribes to the changes after this call.
    pub(crate) fn changes(&self) -> Changes<T> {
        Changes(self.0.subscribe())
    }

    /// Subscribes to the objects themselves: all that exist, and then those that change.
    pub(crate) fn updates(&self) -> Updates<T> {
        // The borrow keeps out a change between the list and the subscription.
        self.1.subscribe(self.0.borrow().as_ref())
    }

    /// One object. `namespace` is empty for a cluster-scoped kind.
    pub(crate) fn get(&self, namespace: &str, name: &str) -> Option<Arc<T>> {
        self.0.borrow().as_ref()?.get(&(namespace.to_owned(), name.to_owned())).cloned()
    }

    /// The objects of one namespace, by name.
    pub(crate) fn in_namespace(&self, namespace: &str) -> Vec<Arc<T>> {
        let objects = self.0.borrow();
        let from = objects.iter().flat_map(|objects| objects.range((namespace.to_owned(), String::new())..));
        from.take_while(|((of, _), _)| of == namespace).map(|(_, object)| Arc::clone(object)).collect()
    }

    /// All objects, by namespace and name.
    pub(crate) fn all(&self) -> Vec<Arc<T>> {
        self.0.borrow().iter().flat_map(BTreeMap::values).cloned().collect()
    }

    /// All objects like [`Self::all`], or `None` before the first complete list.
    pub(crate) fn listed(&self) -> Option<Vec<Arc<T>>> {
        Some(self.0.borrow().as_ref()?.values().cloned().collect())
    }

    /// Whether the cache holds a complete list.
    pub(crate) fn is_listed(&self) -> bool {
        self.0.borrow().is_some()
    }

    /// Whether the cache holds a complete list, and its watch works.
    pub(crate) fn is_current(&self) -> bool {
        self.is_listed() && self.2.borrow().is_none_or(|at| at.elapsed() > RECOVERED_AFTER)
    }

    /// Holds a complete list without any object.
    pub(crate) fn list_nothing(&self) {
        self.replace(Some(Objects::new()));
    }

    /// Forgets the list, after its watch was stopped.
    pub(crate) fn clear(&self) {
        self.replace(None);
    }

    /// Fills the cache from a watch, with the objects for which `trim` returns a value. Never returns.
    pub(crate) async fn follow<K>(&self, api: Api<K>, config: watcher::Config, trim: fn(&K) -> Option<T>)
    where
        K: Resource + Clone + Debug + DeserializeOwned + Send + 'static,
    {
        if !self.is_listed() {
            self.3.restart();
        }

        let mut events = events_after(self.3.clone(), api, config);
        let mut listed = Objects::new();
        while let Some(event) = events.next().await {
            // A list in progress has not reached the cache yet.
            if !matches!(event, Ok(Event::Init | Event::InitApply(_))) {
                self.2.send_replace(event.is_err().then(Instant::now));
            }
            if let Ok(event) = event {
                self.apply(event, &mut listed, trim);
            }
        }
    }

    /// Stores or deletes one object as a watch would, and marks the cache as listed.
    pub(crate) fn seed(&self, namespace: &str, name: &str, object: Option<T>) {
        self.0.send_modify(|objects| *objects = Some(objects.take().unwrap_or_default()));
        self.set((namespace.to_owned(), name.to_owned()), object);
    }

    /// Applies one watch event. `listed` collects a list until it is complete.
    fn apply<K: Resource>(&self, event: Event<K>, listed: &mut Objects<T>, trim: fn(&K) -> Option<T>) {
        let key = |object: &K| (object.namespace().unwrap_or_default(), object.name_any());
        match event {
            Event::Init => listed.clear(),
            Event::InitApply(object) => {
                let (key, Some(trimmed)) = (key(&object), trim(&object)) else { return };
                let unchanged = self.get(&key.0, &key.1).filter(|cached| **cached == trimmed);
                listed.insert(key, unchanged.unwrap_or_else(|| Arc::new(trimmed)));
            }
            Event::InitDone => self.replace(Some(std::mem::take(listed))),
            Event::Apply(object) => self.set(key(&object), trim(&object)),
            Event::Delete(object) => self.set(key(&object), None),
        }
    }

    fn replace(&self, list: Option<Objects<T>>) {
        self.0.send_modify(|objects| {
            self.1.record_list(objects.as_ref(), list.as_ref());
            *objects = list;
        });
    }

    fn set(&self, key: Key, object: Option<T>) {
        self.0.send_if_modified(|objects| {
            let Some(objects) = objects.as_mut().filter(|it| it.get(&key).map(Arc::as_ref) != object.as_ref()) else {
                return false;
            };
            let object = object.map(Arc::new);
            self.1.record(&key, objects.get(&key), object.as_ref());
            match object {
                Some(object) => objects.insert(key, object),
                None => objects.remove(&key),
            };
            true
        });
    }
}

impl<T> Changes<T> {
    /// Waits until the cache has changed since the previous call. Cancel-safe.
    pub(crate) async fn next(&mut self) {
        if self.0.changed().await.is_err() {
            // The cache is gone, so it never changes again.
            std::future::pending::<()>().await;
        }
    }
}

impl<T> Default for Cache<T> {
    fn default() -> Self {
        Self(watch::Sender::new(None), Arc::default(), Arc::default(), Confirmations::default())
    }
}

impl<T> Clone for Cache<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone(), Arc::clone(&self.1), Arc::clone(&self.2), self.3.clone())
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use serde_json::json;

    use super::*;

    fn service(namespace: &str, name: &str, app: &str) -> Service {
        let service = json!({
            "metadata": { "namespace": namespace, "name": name },
            "spec": { "selector": { "app": app } },
        });
        serde_json::from_value(service).expect("a Service")
    }

    fn feed(cache: &Cache<CachedService>, listed: &mut Objects<CachedService>, events: Vec<Event<Service>>) {
        events.into_iter().for_each(|event| cache.apply(event, listed, |it| Some(it.into())));
    }

    #[test]
    fn relist_replaces_the_cache_only_when_complete() {
        let (cache, mut listed) = (Cache::default(), Objects::new());
        let names = |namespace| -> Vec<String> {
            cache.in_namespace(namespace).iter().map(|it: &Arc<CachedService>| it.name.clone()).collect()
        };
        let first = [service("a", "web", "1"), service("a", "api", "1"), service("ab", "db", "1")];
        feed(&cache, &mut listed, first.map(Event::InitApply).into());
        assert!(cache.synced().now_or_never().is_none() && cache.all().is_empty());
        feed(&cache, &mut listed, vec![Event::InitDone, Event::Init, Event::InitApply(service("a", "web", "1"))]);
        assert!(cache.synced().now_or_never().is_some());
        assert_eq!(names("a"), ["api", "web"]);
        feed(&cache, &mut listed, vec![Event::InitDone]);
        assert_eq!((names("a"), names("ab")), (vec!["web".to_owned()], vec![]));
    }

    #[tokio::test(start_paused = true)]
    async fn datacenter_outside_the_charts_namespaces_is_not_cached() {
        use crate::k8s::assignment::tests::{confine_to, created};
        let (api, caches) = (crate::testing::FakeApi::default(), Caches::default());
        for namespace in ["consul", "tenant"] {
            let path = format!("/apis/lictor.dev/v1alpha1/namespaces/{namespace}/consuldatacenters/dc1");
            api.hold(&path, json!(*created(namespace, 2030)));
        }
        confine_to("consul");
        crate::testing::run_for(std::time::Duration::from_secs(1), caches.watch_datacenters(api.client())).await;
        assert_eq!(Vec::from_iter(caches.datacenters.all().iter().filter_map(|it| it.namespace())), ["consul"]);
    }

    #[test]
    fn tenure_starts_without_the_lists_of_the_previous_one() {
        let replica = Caches::default();
        replica.services.seed("a", "web", None);
        replica.datacenters.seed("a", "dc1", None);
        let first = replica.for_tenure();
        first.pods.seed("a", "web", None);
        first.slices.seed("a", "web", None);
        let second = replica.for_tenure();
        assert!(
            second.pods.listed().is_none() && second.slices.listed().is_none() && second.datacenters.listed().is_none()
        );
        assert!(second.services.listed().is_some());
    }

    #[test]
    fn updates_are_what_differs_since_the_last_take_also_after_a_relist() {
        let (cache, mut listed) = (Cache::default(), Objects::new());
        let list = |services: &[(&str, &str)]| {
            let objects = services.iter().map(|(name, app)| Event::InitApply(service("a", name, app)));
            objects.chain([Event::InitDone]).collect()
        };
        feed(&cache, &mut listed, list(&[("api", "1"), ("db", "1"), ("web", "1")]));
        let updates = cache.updates();
        let take = || -> Vec<String> {
            let app = |it: Option<Arc<CachedService>>| it.map_or("-".to_owned(), |it| it.selector["app"].clone());
            updates
                .take()
                .into_iter()
                .map(|((_, name), it)| format!("{name} {} {}", app(it.old), app(it.new)))
                .collect()
        };
        assert_eq!(take(), ["api - 1", "db - 1", "web - 1"]);
        assert!(updates.pending().now_or_never().is_none());
        feed(&cache, &mut listed, vec![Event::Apply(service("a", "web", "2")), Event::Apply(service("a", "job", "1"))]);
        feed(&cache, &mut listed, list(&[("api", "1"), ("web", "3")]));
        assert!(updates.pending().now_or_never().is_some());
        assert_eq!(take(), ["db 1 -", "web 1 3"]);
    }

    #[test]
    fn only_changes_of_cached_fields_notify() {
        let (cache, mut listed) = (Cache::default(), Objects::new());
        feed(&cache, &mut listed, vec![Event::InitApply(service("a", "web", "1")), Event::InitDone]);
        let mut changes = cache.changes();
        let mut touched = service("a", "web", "1");
        touched.metadata.resource_version = Some("2".to_owned());
        feed(&cache, &mut listed, vec![Event::Apply(touched)]);
        assert!(changes.next().now_or_never().is_none());
        for event in [Event::Apply(service("a", "web", "2")), Event::Delete(service("a", "web", "2"))] {
            feed(&cache, &mut listed, vec![event]);
            assert!(changes.next().now_or_never().is_some());
        }
        assert_eq!(cache.get("a", "web"), None);
    }
}
