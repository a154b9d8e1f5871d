//! The inputs and intermediate results, and the view through which a task reads them.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use crate::backend::{BackendKey, endpoint_count};
use crate::budget::{Budgets, Demand, Excess};
use crate::gateway::GatewayState;
use crate::graph::Key;
use crate::model::admission::Admission;
use crate::object::{Meta, Object, Resource, grant_key};
use crate::parent::Parent;
use crate::route::RouteState;
use crate::spec::gateway::Namespaces;
use crate::spec::policy::{GrantEnd, GrantSpec};
use crate::{Call, Endpoints, Kind, Namespace, ObjectKey, Problem, WorkloadState};

#[derive(Default)]
pub(crate) struct Store {
    pub(crate) objects: BTreeMap<ObjectKey, Object>,
    /// The objects of a kind by their [targets](Object::targets).
    pub(crate) attached: BTreeMap<(Kind, ObjectKey), BTreeSet<ObjectKey>>,
    pub(crate) namespaces: BTreeMap<String, Namespace>,
    pub(crate) serves_consul_class: bool,
    pub(crate) bundle_versions: BTreeSet<String>,
    pub(crate) endpoints: BTreeMap<ObjectKey, Endpoints>,
    pub(crate) workloads: BTreeMap<ObjectKey, WorkloadState>,
    /// By datacenter and name.
    pub(crate) jwt_providers: BTreeMap<(String, String), Value>,
    /// The services that the config entries of a service lead to, by datacenter and name.
    pub(crate) chain_targets: BTreeMap<(String, String), BTreeSet<String>>,
    pub(crate) calls: BTreeMap<Call, bool>,
    /// The datacenters that have old sidecars.
    pub(crate) old_sidecars: BTreeMap<String, ()>,
    pub(crate) gateways: BTreeMap<ObjectKey, GatewayState>,
    /// What routes see of a Gateway or ListenerSet. A renewed certificate changes none of it.
    pub(crate) parents: BTreeMap<ObjectKey, Parent>,
    pub(crate) routes: BTreeMap<ObjectKey, RouteState>,
    /// How many routes each listener of a Gateway or ListenerSet has.
    pub(crate) route_counts: Counts<ObjectKey, String>,
    /// How many routes of each kind apply to each listener of a Service.
    pub(crate) claims: Counts<ObjectKey, (String, Kind)>,
    pub(crate) budgets: Budgets,
    /// By namespace and route.
    pub(crate) demands: BTreeMap<String, BTreeMap<ObjectKey, Demand>>,
    /// The routes over the budget, likewise.
    pub(crate) excess: BTreeMap<String, BTreeMap<ObjectKey, Excess>>,
    /// The routes of each scope, in order of age.
    pub(crate) admissions: BTreeMap<ObjectKey, Admission>,
    /// The mesh services behind a backend. A change of addresses does not change them.
    pub(crate) destinations: BTreeMap<BackendKey, BTreeSet<String>>,
    /// How often each scope uses each backend of a Service or MeshService.
    pub(crate) backend_users: Counts<ObjectKey, (BackendKey, ObjectKey)>,
}

/// Counters in groups. A counter at zero and a group without counters take no memory.
pub(crate) struct Counts<G, K>(BTreeMap<G, BTreeMap<K, usize>>);

impl<G, K> Default for Counts<G, K> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<G: Ord + Clone, K: Ord> Counts<G, K> {
    /// Adds one, and returns whether the counter was at zero.
    pub(crate) fn increment(&mut self, group: &G, key: K) -> bool {
        let count = self.0.entry(group.clone()).or_default().entry(key).or_default();
        *count += 1;
        *count == 1
    }

    /// Subtracts one, and returns whether the counter reached zero.
    pub(crate) fn decrement(&mut self, group: &G, key: &K) -> bool {
        let counts = self.0.get_mut(group).expect("every decrement follows an increment");
        let count = counts.get_mut(key).expect("every decrement follows an increment");
        *count -= 1;
        if *count > 0 {
            return false;
        }
        counts.remove(key);
        if counts.is_empty() {
            self.0.remove(group);
        }
        true
    }

    pub(crate) fn get(&self, group: &G, key: &K) -> usize {
        self.0.get(group).and_then(|counts| counts.get(key)).copied().unwrap_or(0)
    }

    /// The keys of a group whose counters are above zero, in order.
    pub(crate) fn keys<'a>(&'a self, group: &G) -> impl Iterator<Item = &'a K> + use<'a, G, K> {
        self.0.get(group).into_iter().flat_map(BTreeMap::keys)
    }
}

/// Reads the store, and records each read.
pub(crate) struct View<'a> {
    store: &'a Store,
    reads: RefCell<BTreeSet<Key>>,
}

impl<'a> View<'a> {
    pub(crate) fn new(store: &'a Store) -> Self {
        Self { store, reads: RefCell::default() }
    }

    pub(crate) fn into_reads(self) -> BTreeSet<Key> {
        self.reads.into_inner()
    }

    fn read(&self, key: Key) -> &'a Store {
        self.reads.borrow_mut().insert(key);
        self.store
    }

    pub(crate) fn get<T: Resource>(&self, key: &ObjectKey) -> Option<(&'a Meta, &'a T)> {
        let object = self.read(Key::Object(key.clone())).objects.get(key)?;
        Some((&object.meta, T::of(&object.spec)?))
    }

    /// An object that must exist and decode. The error names it.
    pub(crate) fn require<T: Resource>(&self, key: &ObjectKey) -> Result<&'a T, String> {
        let (meta, spec) = self.get(key).ok_or_else(|| format!("{key} does not exist"))?;
        meta.error.as_ref().map_or(Ok(spec), |error| Err(format!("{key}: {error}")))
    }

    /// The objects of a kind that name `target`: the oldest first, then by namespace and name.
    pub(crate) fn attached<T: Resource>(&self, kind: Kind, target: &ObjectKey) -> Vec<(&'a Meta, &'a T)> {
        let keys = self.read(Key::Attached(kind, target.clone())).attached.get(&(kind, target.clone()));
        let mut objects: Vec<(&Meta, &T)> = keys.into_iter().flatten().filter_map(|key| self.get(key)).collect();
        objects.sort_by_key(|(meta, _)| meta.created);
        objects
    }

    /// Checks that `from` may refer to `to`.
    pub(crate) fn check_grant(&self, from: &ObjectKey, to: &ObjectKey, field: &str) -> Result<(), Problem> {
        if from.namespace == to.namespace {
            return Ok(());
        }
        let is_of = |end: &GrantEnd, kind: Kind| end.group == kind.group() && end.kind == kind.name();
        let permits = |grant: &GrantSpec| {
            grant.from.iter().any(|end| is_of(end, from.kind) && end.namespace == from.namespace)
                && grant.to.iter().any(|end| is_of(end, to.kind) && end.name.as_ref().is_none_or(|it| *it == to.name))
        };
        let grants = self.attached::<GrantSpec>(Kind::ReferenceGrant, &grant_key(&from.namespace, &to.namespace));
        if grants.iter().any(|(_, grant)| permits(grant)) {
            return Ok(());
        }
        let (kind, namespace) = (from.kind.name(), &from.namespace);
        let message = format!(
            "{field}: {to} is in another namespace; create a ReferenceGrant there from kind {kind} in {namespace}"
        );
        Err(Problem::new("RefNotPermitted", message))
    }

    /// Whether an object in `owner` with these `namespaces` admits one in `other`. `default` fills `from`.
    pub(crate) fn admits(&self, namespaces: &Namespaces, default: &str, owner: &str, other: &str) -> bool {
        match (namespaces.from.as_deref().unwrap_or(default), &namespaces.selector) {
            ("All", _) => true,
            ("Same", _) => owner == other,
            ("Selector", Some(selector)) => self.namespace(other).is_some_and(|it| selector.selects(&it.labels)),
            _ => false,
        }
    }

    pub(crate) fn namespace(&self, name: &str) -> Option<&'a Namespace> {
        self.read(Key::Namespace(name.to_owned())).namespaces.get(name)
    }

    pub(crate) fn datacenter(&self, namespace: &str) -> Option<&'a str> {
        self.namespace(namespace)?.datacenter.as_deref()
    }

    pub(crate) fn serves_consul_class(&self) -> bool {
        self.read(Key::ServesConsulClass).serves_consul_class
    }

    pub(crate) fn bundle_versions(&self) -> &'a BTreeSet<String> {
        &self.read(Key::BundleVersions).bundle_versions
    }

    pub(crate) fn endpoints(&self, service: &ObjectKey) -> Option<&'a Endpoints> {
        self.read(Key::Endpoints(service.clone())).endpoints.get(service)
    }

    pub(crate) fn endpoint_count(&self, service: &ObjectKey) -> usize {
        endpoint_count(self.read(Key::EndpointCount(service.clone())).endpoints.get(service))
    }

    /// Whether `namespace` is an admin namespace of this datacenter. A team is one of any that it creates.
    pub(crate) fn is_admin(&self, namespace: &str, datacenter: &str) -> bool {
        let has_datacenter = |all: &Vec<String>| all.iter().any(|it| it == datacenter);
        self.namespace(namespace).is_some_and(|it| it.is_admin && it.admin_of.as_ref().is_none_or(has_datacenter))
    }

    /// `None` for an admin namespace.
    pub(crate) fn budgets(&self, namespace: &str, datacenter: &str) -> Option<Budgets> {
        (!self.is_admin(namespace, datacenter)).then_some(self.store.budgets)
    }

    /// Why a route is over its namespace's budget. The model schedules the route itself when that changes.
    pub(crate) fn excess(&self, scope: &ObjectKey, route: &ObjectKey) -> Option<&'a Problem> {
        self.store.excess.get(&route.namespace)?.get(route)?.get(scope)
    }

    pub(crate) fn workload(&self, gateway: &ObjectKey) -> Option<&'a WorkloadState> {
        self.read(Key::Workload(gateway.clone())).workloads.get(gateway)
    }

    pub(crate) fn mesh_name(&self, gateway: &ObjectKey) -> Option<&'a str> {
        let workload = self.read(Key::MeshName(gateway.clone())).workloads.get(gateway)?;
        Some(workload.mesh_name.as_str()).filter(|name| !name.is_empty())
    }

    pub(crate) fn jwt_provider(&self, datacenter: &str, name: &str) -> Option<&'a Value> {
        let key = (datacenter.to_owned(), name.to_owned());
        self.read(Key::JwtProvider(key.0.clone(), key.1.clone())).jwt_providers.get(&key)
    }

    pub(crate) fn chain_targets(&self, datacenter: &str, service: &str) -> Option<&'a BTreeSet<String>> {
        let key = (datacenter.to_owned(), service.to_owned());
        self.read(Key::ChainTargets(key.0.clone(), key.1.clone())).chain_targets.get(&key)
    }

    pub(crate) fn is_denied(&self, call: &Call) -> bool {
        self.read(Key::Call(call.clone())).calls.get(call) == Some(&false)
    }

    pub(crate) fn has_old_sidecars(&self, datacenter: &str) -> bool {
        self.read(Key::OldSidecars(datacenter.to_owned())).old_sidecars.contains_key(datacenter)
    }

    pub(crate) fn gateway(&self, key: &ObjectKey) -> Option<&'a GatewayState> {
        self.read(Key::Gateway(key.clone())).gateways.get(key)
    }

    pub(crate) fn parent(&self, key: &ObjectKey) -> Option<&'a Parent> {
        self.read(Key::Parent(key.clone())).parents.get(key)
    }

    pub(crate) fn route(&self, key: &ObjectKey) -> Option<&'a RouteState> {
        self.read(Key::Route(key.clone())).routes.get(key)
    }

    pub(crate) fn route_count(&self, parent: &ObjectKey, listener: &str) -> usize {
        self.read(Key::RouteCounts(parent.clone())).route_counts.get(parent, &listener.to_owned())
    }

    /// The kind whose routes apply to a listener of a Service.
    pub(crate) fn winning_kind(&self, service: &ObjectKey, listener: &str) -> Option<Kind> {
        let mut claims = self.read(Key::WinningKind(service.clone(), listener.to_owned())).claims.keys(service);
        claims.find(|(claimed, _)| claimed == listener).map(|(_, kind)| *kind)
    }

    /// Whether a route is beyond the limit of its scope. The model schedules the route itself when that changes.
    pub(crate) fn is_beyond_limit(&self, scope: &ObjectKey, route: &Meta) -> bool {
        self.store.admissions.get(scope).is_some_and(|it| it.is_waiting(&(route.created, route.key.clone())))
    }

    pub(crate) fn destinations(&self, backend: &BackendKey) -> Option<&'a BTreeSet<String>> {
        self.read(Key::Destinations(backend.clone())).destinations.get(backend)
    }

    /// The scopes that send traffic to a Service.
    pub(crate) fn backend_users(&self, service: &ObjectKey) -> BTreeSet<&'a ObjectKey> {
        let users = self.read(Key::BackendUsers(service.clone())).backend_users.keys(service);
        users.map(|(_, scope)| scope).collect()
    }
}
