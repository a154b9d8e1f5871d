//! The rows of one Gateway or Service, compiled.
//!
//! ```text
//! listener ─> hostname ─> index ─> rule ─> filters ─> backend ─┬─> its endpoints
//!                                                              └─> its service's router, splitter and resolver
//! ```
//!
//! Invariants
//! - A request sees all changes of one [`RouteTable::apply`] or none, and keeps the rule and backend that it began with.
//! - A change rebuilds only the indexes of its own hostnames, and a change of endpoints rebuilds none.
//! - An endpoint keeps its load, health and connections for as long as its backend lists it.

mod backend;
mod chain;
mod context;
pub mod dry_run;
mod hosts;
mod serve;
mod service;
mod session;
#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use lictor_identity::KeyedChain;
use lictor_route_table::{self as model, Header, RouteKind, Row};
use lictor_types::traffic::{Counts, Edge};
use parking_lot::{Mutex, RwLock};
use tokio::time::Instant;

use super::application_tls::ClientCertificate;
use super::dialer::Dialer;
use super::filter::Filters;
use super::index::Index;
use super::route::{Candidate, Route};
use crate::telemetry::metrics::targets::{ReportTargets, TargetGauges};
use backend::TableBackend;
pub use context::RouteContext;
use hosts::Hosts;
pub use service::{RoutedPort, ServiceRoutes};

/// The routes and backends of one scope.
pub struct RouteTable {
    context: Arc<RouteContext>,
    certificate: ClientCertificate,
    /// By id. An update holds this lock throughout, and that of `active` only to install its results.
    routes: Mutex<HashMap<Box<str>, Arc<Route>>>,
    active: RwLock<Active>,
}

/// What requests read.
#[derive(Default)]
struct Active {
    listeners: HashMap<Box<str>, Listener>,
    backends: HashMap<Box<str>, Arc<TableBackend>>,
}

#[derive(Default)]
struct Listener {
    /// Whether the header has it. One that has left the header keeps its filters for as long as it has routes.
    is_listed: bool,
    /// `None` for a Service, whose port is the one that was dialled.
    port: Option<u16>,
    filters: Option<Arc<Filters>>,
    hosts: Hosts,
}

/// The changes of one update, by id. `None` is a deletion.
#[derive(Default)]
struct Changes {
    header: Option<Header>,
    routes: BTreeMap<String, Option<model::Route>>,
    backends: BTreeMap<String, Option<model::Backend>>,
}

/// A listener's name and a hostname, which is empty for all.
type Place = (String, String);

impl RouteTable {
    /// An empty table, in which nothing matches.
    pub fn new(context: Arc<RouteContext>) -> Arc<Self> {
        let (certificate, routes, active) = Default::default();
        let table = Arc::new(Self { context, certificate, routes, active });
        table.context.dialer().counters.observe(&table);
        table
    }

    /// Applies changed rows together. Each has its [`Row::name`], and is `None` if it was deleted.
    pub fn apply(&self, rows: Vec<(String, Option<Row>)>) {
        let mut changes = Changes::default();
        rows.into_iter().for_each(|(name, row)| changes.add(&name, row));
        self.update(&mut self.routes.lock(), changes);
    }

    /// Makes `rows` the only ones. Backends that stay keep their connections.
    pub fn replace(&self, rows: Vec<Row>) {
        let mut routes = self.routes.lock();
        let mut changes = Changes {
            header: Some(Header::default()),
            routes: routes.keys().map(|id| (id.to_string(), None)).collect(),
            backends: self.active.read().backends.keys().map(|id| (id.to_string(), None)).collect(),
        };
        rows.into_iter().for_each(|row| changes.add(&row.name(), Some(row)));
        self.update(&mut routes, changes);
    }

    /// Sets the certificate that new connections present to backends with TLS.
    pub fn set_client_certificate(&self, certificate: Option<KeyedChain>) {
        self.certificate.store(certificate.map(Arc::new));
    }

    fn dialer(&self) -> &Dialer {
        self.context.dialer()
    }

    fn update(&self, routes: &mut HashMap<Box<str>, Arc<Route>>, changes: Changes) {
        let compile = |(id, row): (String, Option<model::Backend>)| {
            let before = self.active.read().backends.get(id.as_str()).cloned();
            let compiled =
                row.map(|row| TableBackend::compile(row, before.as_deref(), &self.context, &self.certificate));
            (id, compiled.map(Arc::new))
        };
        let backends: Vec<_> = changes.backends.into_iter().map(compile).collect();
        let indexes = self.reindex(routes, changes.routes);
        let listed =
            changes.header.map(|header| header.listeners.iter().map(|it| self.listener(it)).collect::<Vec<_>>());

        let mut active = self.active.write();
        for (id, backend) in backends {
            match backend {
                Some(backend) => active.backends.insert(id.into(), backend),
                None => active.backends.remove(id.as_str()),
            };
        }
        if let Some(listed) = listed {
            active.listeners.values_mut().for_each(|it| it.is_listed = false);
            for (name, listener) in listed {
                let entry = active.listeners.entry(name).or_default();
                *entry = Listener { hosts: std::mem::take(&mut entry.hosts), ..listener };
            }
        }
        let install = |((listener, hostname), index): (Place, Index)| {
            active.listeners.entry(listener.into()).or_default().hosts.set(&hostname, index)
        };
        let replaced: Vec<_> = indexes.into_iter().map(install).collect();
        active.listeners.retain(|_, it| it.is_listed || !it.hosts.is_empty());
        // Requests need not wait for this memory to be freed.
        drop(active);
        drop(replaced);
    }

    fn listener(&self, row: &model::Listener) -> (Box<str>, Listener) {
        let filters = (!row.filters.is_empty())
            .then(|| Arc::new(Filters::compile(&row.filters, RouteKind::Http, &row.name, Some(&self.context.filters))));
        (row.name.as_str().into(), Listener { is_listed: true, port: Some(row.port), filters, hosts: Hosts::default() })
    }

    /// Compiles `changed` into `routes`, and builds a new index for each place that one of them had or has.
    fn reindex(
        &self,
        routes: &mut HashMap<Box<str>, Arc<Route>>,
        changed: BTreeMap<String, Option<model::Route>>,
    ) -> Vec<(Place, Index)> {
        let (mut added, mut ids) = (BTreeMap::<Place, Vec<Candidate>>::new(), BTreeSet::new());
        for (id, row) in changed {
            let before = routes.remove(id.as_str());
            for place in before.iter().flat_map(|it| places(it)) {
                added.entry(place).or_default();
            }
            if let Some(row) = row {
                let route = Route::compile(&row, before.as_deref(), Some(&self.context.filters));
                places(&route).into_iter().for_each(|place| added.entry(place).or_default().extend(route.candidates()));
                routes.insert(id.as_str().into(), route);
            }
            ids.insert(id);
        }
        // Only an update writes, and updates take turns, so this lock delays no request.
        let active = self.active.read();
        let rebuild = |(place, new): (Place, Vec<Candidate>)| {
            let before = active.listeners.get(place.0.as_str()).and_then(|it| it.hosts.get(&place.1));
            let unchanged = before.into_iter().flat_map(Index::candidates).filter(|it| !ids.contains(&*it.route.id));
            (place, Index::of(unchanged.cloned().chain(new).collect()))
        };
        added.into_iter().map(rebuild).collect()
    }
}

impl Changes {
    fn add(&mut self, name: &str, row: Option<Row>) {
        match row {
            Some(Row::Header(header)) => self.header = Some(header),
            Some(Row::Route(route)) => drop(self.routes.insert(route.id.clone(), Some(route))),
            Some(Row::Backend(backend)) => drop(self.backends.insert(backend.id.clone(), Some(backend))),
            Some(_) => {}
            None => {
                self.routes.extend(name.strip_prefix(Row::ROUTE_PREFIX).map(|id| (id.to_owned(), None)));
                self.backends.extend(name.strip_prefix(Row::BACKEND_PREFIX).map(|id| (id.to_owned(), None)));
            }
        }
    }
}

/// Where `route` applies.
fn places(route: &Route) -> BTreeSet<Place> {
    let mut places = BTreeSet::new();
    for model::Attachment { listener, hostnames, .. } in &route.attachments {
        places.extend(hostnames.iter().map(|name| (listener.clone(), name.to_ascii_lowercase())));
        places.extend(hostnames.is_empty().then(|| (listener.clone(), String::new())));
    }
    places
}

impl ReportTargets for RouteTable {
    fn report(&self, gauges: &mut TargetGauges) {
        let (now, active) = (Instant::now(), self.active.read());
        let targets = active.backends.values().filter_map(|it| it.endpoints.as_ref()).flat_map(|it| &it.targets);
        // As in a sidecar, only what has been called.
        targets.filter(|it| it.edge.get().is_some()).for_each(|target| target.report(gauges, now));
    }

    fn report_avoided(&self, summary: &mut BTreeMap<Edge, Counts>) {
        for endpoints in self.active.read().backends.values().filter_map(|backend| backend.endpoints.as_ref()) {
            endpoints.report_avoided(summary);
        }
    }
}
