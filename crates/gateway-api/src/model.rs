//! The model: inputs in, differences out.

pub(crate) mod admission;
mod commit;
mod recovery;
mod table;

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use self::commit::Published;
use self::table::Table;
use crate::backend::endpoint_count;
use crate::budget::Budgets;
use crate::gateway::Settings;
use crate::graph::{Graph, Key, Task};
use crate::object::{Object, key_of};
use crate::status::{self, Observed, Status};
use crate::store::Store;
use crate::{Call, Changes, Endpoints, Kind, Namespace, ObjectKey, RowChange, Workload, WorkloadState};

/// The Gateway API objects of one cluster, and all that follows from them.
#[derive(Default)]
pub struct Model {
    store: Store,
    graph: Graph,
    table: Table,
    /// By Gateway or route.
    published: BTreeMap<ObjectKey, Published>,
    /// For the next translation of each Gateway, unless it has had valid settings.
    recovered: BTreeMap<ObjectKey, Settings>,
    statuses: BTreeMap<ObjectKey, Status>,
    observed: BTreeMap<ObjectKey, Observed>,
    changed_statuses: BTreeSet<ObjectKey>,
    /// The workloads and ports that may have changed, as they were at the last report.
    reported_workloads: BTreeMap<ObjectKey, Option<Workload>>,
    reported_ports: BTreeMap<ObjectKey, Vec<u16>>,
    /// How many tasks have run.
    #[cfg(test)]
    pub(crate) runs: usize,
}

impl Model {
    /// Returns an empty model.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns an empty model with other budgets than the default ones.
    #[doc(hidden)]
    pub fn with_budgets(budgets: Budgets) -> Self {
        Self { store: Store { budgets, ..Store::default() }, ..Self::default() }
    }

    /// Adds or replaces an object, given as the API server returns it. Apply every watch event, also one that changes
    /// only the status. A spec that does not decode is reported in a status.
    pub fn apply(&mut self, kind: Kind, object: &Value) {
        let key = key_of(kind, object);
        if status::exists_for(kind) {
            self.observed.insert(key.clone(), Observed::of(object));
            self.changed_statuses.insert(key.clone());
        }
        let object = Object::decode(kind, object, self.store.objects.get(&key));
        self.replace(&key, Some(object));
    }

    /// Removes an object.
    pub fn delete(&mut self, key: &ObjectKey) {
        self.observed.remove(key);
        self.replace(key, None);
    }

    /// The objects of a kind that the model holds, to find deletions after a relist.
    pub fn keys(&self, kind: Kind) -> Vec<ObjectKey> {
        let keys = self.store.objects.range(ObjectKey::new(kind, "", "")..).map(|(key, _)| key);
        keys.take_while(|key| key.kind == kind).cloned().collect()
    }

    /// Sets or removes a namespace.
    pub fn set_namespace(&mut self, name: &str, namespace: Option<Namespace>) {
        if update(&mut self.store.namespaces, &name.to_owned(), namespace) {
            self.graph.invalidate(&Key::Namespace(name.to_owned()));
        }
    }

    /// Sets whether any datacenter has `config.mode: Manage`. Only then do classes of
    /// [`CONSUL_CONTROLLER`](crate::CONSUL_CONTROLLER) get a status.
    pub fn set_serves_consul_class(&mut self, is_served: bool) {
        if std::mem::replace(&mut self.store.serves_consul_class, is_served) != is_served {
            self.graph.invalidate(&Key::ServesConsulClass);
        }
    }

    /// Sets the releases of Gateway API that its CRDs are from. A CRD that names none has the empty one.
    #[doc(hidden)]
    pub fn set_bundle_versions(&mut self, versions: BTreeSet<String>) {
        if self.store.bundle_versions != versions {
            self.store.bundle_versions = versions;
            self.graph.invalidate(&Key::BundleVersions);
        }
    }

    /// Sets or removes the endpoints of a Service.
    pub fn set_endpoints(&mut self, service: &ObjectKey, endpoints: Option<Endpoints>) {
        if endpoint_count(self.store.endpoints.get(service)) != endpoint_count(endpoints.as_ref()) {
            self.graph.invalidate(&Key::EndpointCount(service.clone()));
        }
        if update(&mut self.store.endpoints, service, endpoints) {
            self.graph.invalidate(&Key::Endpoints(service.clone()));
        }
    }

    /// Sets or removes what is observed of a Gateway's workload.
    pub fn set_workload(&mut self, gateway: &ObjectKey, state: Option<WorkloadState>) {
        if self.store.workloads.get(gateway).map(|it| &it.mesh_name) != state.as_ref().map(|it| &it.mesh_name) {
            self.graph.invalidate(&Key::MeshName(gateway.clone()));
        }
        if update(&mut self.store.workloads, gateway, state) {
            self.graph.invalidate(&Key::Workload(gateway.clone()));
        }
    }

    /// Sets or removes a `jwt-provider` config entry, in Consul's JSON.
    pub fn set_jwt_provider(&mut self, datacenter: &str, name: &str, entry: Option<Value>) {
        let key = (datacenter.to_owned(), name.to_owned());
        if update(&mut self.store.jwt_providers, &key, entry) {
            self.graph.invalidate(&Key::JwtProvider(key.0, key.1));
        }
    }

    /// Sets or removes the services that the router, splitter and resolver of `service` lead to. All names are in lower case.
    #[doc(hidden)]
    pub fn set_chain_targets(&mut self, datacenter: &str, service: &str, targets: Option<BTreeSet<String>>) {
        let key = (datacenter.to_owned(), service.to_owned());
        if update(&mut self.store.chain_targets, &key, targets) {
            self.graph.invalidate(&Key::ChainTargets(key.0, key.1));
        }
    }

    /// Sets whether intentions allow a call, or at least some of its requests. `None` means unknown.
    pub fn set_allowed(&mut self, call: &Call, is_allowed: Option<bool>) {
        if update(&mut self.store.calls, call, is_allowed) {
            self.graph.invalidate(&Key::Call(call.clone()));
        }
    }

    /// Sets whether a datacenter has sidecars that ignore routes on Services.
    pub fn set_has_old_sidecars(&mut self, datacenter: &str, has_old_sidecars: bool) {
        if update(&mut self.store.old_sidecars, &datacenter.to_owned(), has_old_sidecars.then_some(())) {
            self.graph.invalidate(&Key::OldSidecars(datacenter.to_owned()));
        }
    }

    /// Recomputes what the inputs since the last call affect, and returns the differences.
    pub fn take_changes(&mut self) -> Changes {
        while let Some(task) = self.graph.pop() {
            self.run(&task);
        }
        let mut changes =
            Changes { rows: self.table.take_changes(), references: self.graph.take_references(), ..Changes::default() };
        for (service, previous) in std::mem::take(&mut self.reported_ports) {
            let ports = self.routed_ports(&service);
            if ports != previous {
                changes.routed_ports.insert(service, ports);
            }
        }
        for (gateway, previous) in std::mem::take(&mut self.reported_workloads) {
            let workload = self.store.gateways.get(&gateway).and_then(|state| state.workload());
            if workload != previous.as_ref() {
                changes.workloads.insert(gateway, workload.cloned());
            }
        }
        let statuses = std::mem::take(&mut self.changed_statuses);
        changes.statuses = statuses.into_iter().filter(|key| self.status(key, "").is_some()).collect();
        changes
    }

    /// All rows of a scope as of the last [`Self::take_changes`], in the order in which to write them.
    pub fn rows(&self, scope: &ObjectKey) -> Vec<RowChange> {
        self.table.rows(scope)
    }

    /// The scopes that have rows.
    pub fn scopes(&self) -> Vec<ObjectKey> {
        self.table.scopes()
    }

    /// Whether a Gateway is of a class that is served. It may still lack a [`Workload`], while its parameters have been
    /// invalid since the model was created.
    pub fn is_served(&self, gateway: &ObjectKey) -> bool {
        self.store.gateways.contains_key(gateway)
    }

    /// A JSON merge patch for the status subresource, with `metadata.resourceVersion`, or `None` if the object as last
    /// applied is current. Call it after [`Self::take_changes`], just before the write. `now` is in RFC 3339.
    pub fn status(&self, key: &ObjectKey, now: &str) -> Option<Value> {
        // The result is that of the previous generation until the pending tasks have run.
        if self.graph.is_pending(&Task::Status(key.clone())) {
            return None;
        }
        let serves_consul_class = |namespace: Option<&str>| {
            self.store.namespaces.get(namespace.unwrap_or(&key.namespace)).is_some_and(|it| it.serves_consul_class)
        };
        self.statuses.get(key)?.patch(self.observed.get(key)?, now, &serves_consul_class)
    }

    fn replace(&mut self, key: &ObjectKey, object: Option<Object>) {
        let previous = self.store.objects.get(key);
        if previous == object.as_ref() {
            return;
        }
        let targets = |object: Option<&Object>| object.into_iter().flat_map(Object::targets).collect::<BTreeSet<_>>();
        let (old, new) = (targets(previous), targets(object.as_ref()));
        for target in old.symmetric_difference(&new) {
            let index = (key.kind, target.clone());
            let members = self.store.attached.entry(index.clone()).or_default();
            if new.contains(target) {
                members.insert(key.clone());
            } else if members.remove(key) && members.is_empty() {
                self.store.attached.remove(&index);
            }
            self.graph.invalidate(&Key::Attached(key.kind, target.clone()));
        }
        update(&mut self.store.objects, key, object);
        self.graph.invalidate(&Key::Object(key.clone()));
        if key.kind == Kind::Gateway {
            self.graph.schedule(Task::Gateway(key.clone()));
        } else if key.kind.is_route() {
            self.graph.schedule(Task::Demand(key.clone()));
            self.graph.schedule(Task::Route(key.clone()));
        }
        if status::exists_for(key.kind) {
            self.graph.schedule(Task::Status(key.clone()));
        }
    }

    /// The ports of a Service that have routes, for any caller.
    fn routed_ports(&self, service: &ObjectKey) -> Vec<u16> {
        let listeners = self.store.claims.keys(service);
        let ports: BTreeSet<_> =
            listeners.filter_map(|(listener, _)| listener.split('/').next()?.parse().ok()).collect();
        ports.into_iter().collect()
    }

    /// Whether nothing is left of deleted objects.
    #[cfg(test)]
    pub(crate) fn is_empty(&self) -> bool {
        let Store { attached, parents, routes, admissions, destinations, .. } = &self.store;
        self.graph.is_empty()
            && self.scopes().is_empty()
            && [self.store.demands.len(), self.store.excess.len()] == [0; 2]
            && [self.published.len(), self.statuses.len(), self.observed.len(), attached.len()] == [0; 4]
            && [parents.len(), routes.len(), admissions.len(), destinations.len()] == [0; 4]
    }
}

/// Sets or removes an entry, and returns whether that changed the map.
fn update<K: Ord + Clone, V: PartialEq>(map: &mut BTreeMap<K, V>, key: &K, value: Option<V>) -> bool {
    if map.get(key) == value.as_ref() {
        return false;
    }
    match value {
        Some(value) => map.insert(key.clone(), value),
        None => map.remove(key),
    };
    true
}
