//! Catalog queries against the imports of one peer.

use std::collections::{BTreeMap, BTreeSet};

use lictor_filter::rows;
use lictor_peering::mesh::PEER_META;
use lictor_peering::names::PROXY_SUFFIX;
use lictor_peering::{Instance, MeshAccess, Usage};
use lictor_types::query::ServiceQuery;
use lictor_types::service::NodeServices;
use lictor_types::{Answer, ApiError, CheckServiceNode, CheckStatus, Index, Query, ServiceNode};
use serde_json::{Map, json};

use crate::access::Authorized;
use crate::changes::Table;
use crate::health::has_tags;
use crate::published::Published;
use crate::query::{Answered, Filter, has_meta};
use crate::select;
use crate::store::{INITIAL_INDEX, Store};
use crate::tables::peerings::{Imports, import_key};
use crate::watches::{Watch, WatchKey};

/// The import that a query reads; empty for all.
fn import_of(query: &Query) -> String {
    match query {
        Query::Selected(selection) => import_of(&selection.query),
        Query::ServiceNodes(it) | Query::HealthService(it) | Query::HealthChecks(it) => import_of_service(it),
        _ => String::new(),
    }
}

fn import_of_service(query: &ServiceQuery) -> String {
    query.service.key() + if query.connect { PROXY_SUFFIX } else { "" }
}

#[doc(hidden)]
impl Store {
    /// The names of a peer's imports, in lower case.
    pub fn import_names(&self, peer: &str) -> impl Iterator<Item = &str> + use<'_> {
        self.peerings.imports(peer).into_iter().flat_map(Imports::services)
    }

    /// The instances of one import.
    pub fn imported_instances(&self, peer: &str, import: &str) -> impl Iterator<Item = &Instance> + use<'_> {
        self.peerings.imports(peer).map(|imports| imports.of_service(import)).into_iter().flatten()
    }

    /// How much a peer has imported.
    pub fn import_usage(&self, peer: &str) -> Usage {
        self.peerings.imports(peer).map(Imports::usage).unwrap_or_default()
    }

    /// Like [`Store::answer`], from the imports of `peer`. An unknown peer has none.
    pub fn answer_imported(&self, peer: &str, query: &Authorized<Query>) -> Result<Answered, ApiError> {
        let filter = &mut Filter { rules: query.rules(), filtered: false };
        let index = self.imported_index(peer, &import_of(query.get()));
        let (query, expression) = match query.get() {
            Query::Selected(selection) => (&selection.query, selection.filter.as_str()),
            query => (query, ""),
        };
        let shown = |instance| shown(peer, index, instance);
        let plain = |CheckServiceNode { node, service, .. }| ServiceNode { node, service };
        let mut answer = match query {
            Query::HealthService(it) => Answer::CheckServiceNodes(self.imported_health(filter, peer, it).into()),
            Query::ServiceNodes(it) => {
                Answer::ServiceNodes(self.imported_health(filter, peer, it).into_iter().map(plain).collect())
            }
            Query::HealthChecks(it) => {
                Answer::Checks(self.imported_health(filter, peer, it).into_iter().flat_map(|it| it.checks).collect())
            }
            // Ingress gateways are not exported.
            Query::HealthIngress(_) => Answer::CheckServiceNodes(Vec::new().into()),
            Query::Node(name) => {
                let first = self.readable(filter, peer, false).and_then(|imports| imports.on_node(&name.key()).next());
                Answer::Node(first.map(|instance| shown(instance).node))
            }
            Query::NodeServices(name) => {
                let on_node = self.readable(filter, peer, true).map(|imports| imports.on_node(&name.key()));
                let mut entries = on_node.into_iter().flatten().map(shown).peekable();
                let node = entries.peek().map(|first| first.node.clone());
                let services = entries.map(|entry| (entry.service.id_text().to_owned(), entry.service)).collect();
                Answer::NodeServices(node.map(|node| NodeServices { node, services }))
            }
            Query::Nodes(meta) => {
                let mut instances: Vec<_> = self.listed(filter, peer, meta).collect();
                instances.dedup_by_key(|instance| instance.entry.node.name.key());
                Answer::Nodes(instances.into_iter().map(|instance| shown(instance).node).collect())
            }
            Query::Services(meta) => {
                let selects = lictor_filter::Filter::compile(expression, rows::service_node).ok();
                let mut tags: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
                for instance in self.listed(filter, peer, meta) {
                    if expression.is_empty() || selects.as_ref().is_some_and(|it| it.matches(&plain(shown(instance)))) {
                        let service = &instance.entry.service;
                        tags.entry(service.name.to_string()).or_default().extend(service.tags.iter().cloned());
                    }
                }
                Answer::Services(tags.into_iter().map(|(name, tags)| (name, tags.into_iter().collect())).collect())
            }
            _ => return Err(ApiError::bad_request("?peer is not supported for this query")),
        };
        select::filter_answer(&mut answer, expression);
        Ok(Answered { index, answer, filtered: filter.filtered })
    }
}

impl Store {
    pub(crate) fn imported_health(
        &self,
        filter: &mut Filter<'_>,
        peer: &str,
        query: &ServiceQuery,
    ) -> Vec<CheckServiceNode> {
        let import = import_of_service(query);
        let index = self.imported_index(peer, &import);
        let is_selected = |Instance { entry, mesh }: &&Instance| {
            has_tags(&entry.service.tags, &query.tags)
                && has_meta(&entry.node.meta, &query.node_meta)
                && (!query.connect || mesh.is_some())
                && (!query.passing || entry.checks.iter().all(|check| check.status == CheckStatus::Passing))
        };
        let instances = self.readable(filter, peer, false).map(|imports| imports.of_service(&import));
        instances.into_iter().flatten().filter(is_selected).map(|instance| shown(peer, index, instance)).collect()
    }

    fn listed<'a>(
        &'a self,
        filter: &mut Filter<'_>,
        peer: &str,
        node_meta: &'a BTreeMap<String, String>,
    ) -> impl Iterator<Item = &'a Instance> + use<'a> {
        let all = self.readable(filter, peer, true).into_iter().flat_map(Imports::all);
        all.filter(move |instance| has_meta(&instance.entry.node.meta, node_meta))
    }

    fn readable(&self, filter: &mut Filter<'_>, peer: &str, is_listing: bool) -> Option<&Imports> {
        let imports = self.peerings.imports(peer)?;
        let may = filter.rules.reads_imports(is_listing);
        filter.filtered |= !may;
        may.then_some(imports)
    }

    pub(super) fn imported_index(&self, peer: &str, import: &str) -> Index {
        self.indexes.of_key(Table::Imports, import_key(peer, import)).max(self.floor).max(INITIAL_INDEX)
    }
}

/// Imported instances have no indexes of their own, so they show that of their query.
fn shown(peer: &str, index: Index, instance: &Instance) -> CheckServiceNode {
    let mut entry = instance.entry.clone();
    peer.clone_into(&mut entry.service.peer_name);
    entry.service.modify_index = index;
    entry.node.modify_index = index;

    if let Some(MeshAccess { sni, identities, protocol }) = &instance.mesh {
        let meta = json!({"SNI": [sni], "SpiffeID": identities, "Protocol": protocol});
        entry.service.proxy.config = Map::from_iter([(PEER_META.to_owned(), meta)]).into();
    }
    entry
}

#[doc(hidden)]
impl Published {
    /// Watches what `query` reads of the imports of `peer`.
    pub fn watch_imported(&self, peer: &str, query: &Query) -> Watch {
        self.watch_keys([WatchKey::new(Table::Imports, &import_key(peer, &import_of(query)), false)])
    }
}
