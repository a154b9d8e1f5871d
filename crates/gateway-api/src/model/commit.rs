//! Runs one task, stores its result, and schedules the readers of what changed.

use std::collections::{BTreeMap, BTreeSet};

use lictor_route_table::{Backend, Header, Row};

use super::admission::ROUTES_MAX;
use super::{Model, update};
use crate::backend::{self, BackendKey};
use crate::budget::Excess;
use crate::gateway::{self, TranslatedGateway};
use crate::graph::{Key, Task};
use crate::output::Contribution;
use crate::route::{self, RouteState};
use crate::store::View;
use crate::{ObjectKey, RowChange, status};

/// What is left of a [`Contribution`] once its rows are in the table.
#[derive(Default)]
pub(super) struct Published {
    rows: BTreeSet<(ObjectKey, String)>,
    backends: BTreeSet<(ObjectKey, BackendKey)>,
}

impl Model {
    pub(super) fn run(&mut self, task: &Task) {
        #[cfg(test)]
        {
            self.runs += 1;
        }
        match task {
            Task::Gateway(key) => {
                let previous = self.store.gateways.get(key).and_then(|state| state.settings.clone());
                let previous = previous.or(self.recovered.remove(key));
                let gateway = self.compute(task, key, |view| gateway::translate(view, key, previous));
                self.commit_gateway(key, gateway);
            }
            Task::Demand(key) => {
                let demand = self.compute(task, key, |view| route::demand(view, key));
                let demands = self.store.demands.entry(key.namespace.clone()).or_default();
                if update(demands, key, demand) {
                    self.graph.schedule(Task::Budget(key.namespace.clone()));
                }
                if demands.is_empty() {
                    self.store.demands.remove(&key.namespace);
                }
            }
            Task::Budget(namespace) => {
                let excess = self.store.demands.get(namespace).map(|demands| self.store.budgets.excess(demands));
                self.commit_excess(namespace, excess.unwrap_or_default());
            }
            Task::Route(key) => {
                let (state, contribution) = self.compute(task, key, |view| route::translate(view, key)).unzip();
                self.publish(key, contribution.unwrap_or_default());
                self.commit_route(key, state);
            }
            Task::Backend(key) => {
                let users = self.store.backend_users.keys(&key.object).filter(|(backend, _)| backend == key);
                let scopes: Vec<_> = users.map(|(_, scope)| scope.clone()).collect();
                let view = View::new(&self.store);
                let backend = (!scopes.is_empty()).then(|| backend::translate(&view, key));
                self.graph.record(task, view.into_reads());
                self.commit_backend(key, backend, &scopes);
            }
            Task::Status(key) => {
                let status = self.compute(task, key, |view| status::desired(view, key));
                update(&mut self.statuses, key, status);
                self.changed_statuses.insert(key.clone());
            }
        }
    }

    /// Computes the result for an object. A deleted object has none, and reads nothing.
    fn compute<T>(&mut self, task: &Task, key: &ObjectKey, translate: impl FnOnce(&View) -> Option<T>) -> Option<T> {
        let view = View::new(&self.store);
        let result = if self.store.objects.contains_key(key) { translate(&view) } else { None };
        self.graph.record(task, view.into_reads());
        result
    }

    fn commit_gateway(&mut self, key: &ObjectKey, gateway: Option<TranslatedGateway>) {
        let (state, mut parents, contribution) = match gateway {
            Some(it) => (Some(it.state), it.parents, it.contribution),
            None => (None, BTreeMap::new(), Contribution::default()),
        };
        self.publish(key, contribution);
        let previous = self.store.gateways.get(key);
        self.reported_workloads.entry(key.clone()).or_insert_with(|| previous.and_then(|it| it.workload()).cloned());
        // A ListenerSet that moved may already belong to its new Gateway.
        let is_ours = |owner: &&ObjectKey| self.store.parents.get(*owner).is_some_and(|it| it.gateway == *key);
        let former = previous.into_iter().flat_map(|it| it.owners.keys()).filter(is_ours);
        let owners: BTreeSet<_> = former.chain(parents.keys()).cloned().collect();
        for owner in owners {
            if update(&mut self.store.parents, &owner, parents.remove(&owner)) {
                self.graph.invalidate(&Key::Parent(owner));
            }
        }
        if update(&mut self.store.gateways, key, state) {
            self.graph.invalidate(&Key::Gateway(key.clone()));
        }
    }

    fn commit_excess(&mut self, namespace: &str, excess: BTreeMap<ObjectKey, Excess>) {
        let previous = self.store.excess.remove(namespace).unwrap_or_default();
        for route in previous.keys().chain(excess.keys()).filter(|it| previous.get(*it) != excess.get(*it)) {
            self.graph.schedule(Task::Route(route.clone()));
        }
        if !excess.is_empty() {
            self.store.excess.insert(namespace.to_owned(), excess);
        }
    }

    fn commit_route(&mut self, key: &ObjectKey, state: Option<RouteState>) {
        let previous = self.store.routes.remove(key);
        if previous != state {
            self.graph.invalidate(&Key::Route(key.clone()));
            let none = RouteState::default();
            self.index_route(key, previous.as_ref().unwrap_or(&none), state.as_ref().unwrap_or(&none));
        }
        self.store.routes.extend(state.map(|state| (key.clone(), state)));
    }

    fn index_route(&mut self, key: &ObjectKey, old: &RouteState, new: &RouteState) {
        for (parent, listener) in new.listeners.difference(&old.listeners) {
            self.store.route_counts.increment(parent, listener.clone());
        }
        for (parent, listener) in old.listeners.difference(&new.listeners) {
            self.store.route_counts.decrement(parent, listener);
        }
        for (parent, _) in old.listeners.symmetric_difference(&new.listeners) {
            self.graph.invalidate(&Key::RouteCounts(parent.clone()));
        }
        for claim in old.claims.symmetric_difference(&new.claims) {
            let (service, listener) = claim;
            let ports = self.routed_ports(service);
            self.reported_ports.entry(service.clone()).or_insert(ports);
            let (claims, counter) = (&mut self.store.claims, (listener.clone(), key.kind));
            let is_first_or_last = if new.claims.contains(claim) {
                claims.increment(service, counter)
            } else {
                claims.decrement(service, &counter)
            };
            if is_first_or_last {
                self.graph.invalidate(&Key::WinningKind(service.clone(), listener.clone()));
                let header = claims.keys(service).next().map(|_| RowChange::Put(Row::Header(Header::default())));
                self.table.set(service, Row::HEADER, header);
            }
        }
        let mut displaced = Vec::new();
        for (scope, created) in old.scopes.difference(&new.scopes) {
            let admission = self.store.admissions.entry(scope.clone()).or_default();
            displaced.extend(admission.remove(&(*created, key.clone())));
            if admission.is_empty() {
                self.store.admissions.remove(scope);
            }
        }
        for (scope, created) in new.scopes.difference(&old.scopes) {
            let admission = self.store.admissions.entry(scope.clone()).or_default();
            displaced.extend(admission.insert((*created, key.clone()), ROUTES_MAX));
        }
        displaced.into_iter().for_each(|route| self.graph.schedule(Task::Route(route)));
    }

    fn commit_backend(&mut self, key: &BackendKey, backend: Option<Backend>, scopes: &[ObjectKey]) {
        if update(&mut self.store.destinations, key, backend.as_ref().map(backend::destinations)) {
            self.graph.invalidate(&Key::Destinations(key.clone()));
        }
        let row = backend.map(|backend| RowChange::Put(Row::Backend(backend)));
        for scope in scopes {
            self.table.set(scope, &key.row_name(), row.clone());
        }
    }

    /// Replaces the rows and backends that a Gateway or route contributes.
    fn publish(&mut self, owner: &ObjectKey, contribution: Contribution) {
        let Contribution { rows, backends } = contribution;
        let old = self.published.remove(owner).unwrap_or_default();
        let new = Published { rows: rows.keys().cloned().collect(), backends };
        for (scope, name) in old.rows.difference(&new.rows) {
            self.table.set(scope, name, None);
        }
        for ((scope, name), row) in rows {
            self.table.set(&scope, &name, Some(row));
        }
        for usage in old.backends.symmetric_difference(&new.backends) {
            let (scope, backend) = usage;
            let (users, counter) = (&mut self.store.backend_users, (backend.clone(), scope.clone()));
            let is_first_or_last = if new.backends.contains(usage) {
                users.increment(&backend.object, counter)
            } else {
                users.decrement(&backend.object, &counter)
            };
            if is_first_or_last {
                // The task writes the row again if the scope uses it.
                self.table.set(scope, &backend.row_name(), None);
                self.graph.schedule(Task::Backend(backend.clone()));
                self.graph.invalidate(&Key::BackendUsers(backend.object.clone()));
            }
        }
        if !new.rows.is_empty() {
            self.published.insert(owner.clone(), new);
        }
    }
}
