//! Query execution: selects the rows, computes the index and filters by ACLs.

use std::collections::BTreeMap;

use lictor_types::intention::{Action, WILDCARD, decide};
use lictor_types::query::ServiceQuery;
use lictor_types::{Access, Answer, Index, Node, NodeName, Query, Resource, Session};

use crate::access::{Authorized, Rules};
use crate::changes::Table;
use crate::store::{INITIAL_INDEX, Store};
use crate::tables::intentions::Destination;
use crate::tables::nodes::node_key;

/// A query result with its index and ACL filtering flag.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Answered {
    /// What the next blocking query must carry; never 0.
    pub index: Index,
    /// The result.
    pub answer: Answer,
    /// Whether ACLs filtered out any rows.
    pub filtered: bool,
}

/// Filters rows by the caller's permissions and records whether any were removed.
pub(crate) struct Filter<'a> {
    pub(crate) rules: &'a Rules,
    pub(crate) filtered: bool,
}

impl Filter<'_> {
    pub(crate) fn may_read(&mut self, resource: Resource, name: &str) -> bool {
        let may = self.rules.permits(resource, name, Access::Read);
        self.filtered |= !may;
        may
    }

    /// Reading an intention requires intention read on its source or its destination.
    pub(crate) fn may_read_intention(&mut self, source: &str, destination: &str) -> bool {
        // With intention read on `*`, a viewer would see which services of other namespaces are open to all.
        let may = self.rules.is_viewer() && [destination, source] == [WILDCARD; 2]
            || [destination, source]
                .into_iter()
                .any(|name| self.rules.permits(Resource::Intention, name, Access::Read));
        self.filtered |= !may;
        may
    }
}

/// Whether `meta` contains all pairs of `required`.
pub(crate) fn has_meta(meta: &BTreeMap<String, String>, required: &BTreeMap<String, String>) -> bool {
    required.iter().all(|(key, value)| meta.get(key) == Some(value))
}

fn sessions<'a>(filter: &mut Filter<'_>, rows: impl Iterator<Item = &'a Session>) -> Answer {
    let readable = rows.filter(|session| filter.may_read(Resource::Session, session.node.as_str()));
    Answer::Sessions(readable.cloned().collect())
}

impl Store {
    /// Runs a query against this snapshot.
    pub fn answer(&self, query: &Authorized<Query>) -> Answered {
        let filter = &mut Filter { rules: query.rules(), filtered: false };
        let (index, answer) = self.answer_to(filter, query.get());
        // Restored rows can have lower indexes than clients saw before the restore.
        Answered { index: index.max(self.floor).max(INITIAL_INDEX), answer, filtered: filter.filtered }
    }

    /// The index returned by a query for a service's instances.
    pub(crate) fn index_of_service(&self, query: &ServiceQuery) -> Index {
        self.service_index(query).max(self.floor).max(INITIAL_INDEX)
    }

    #[expect(clippy::too_many_lines, reason = "one arm per query")]
    pub(crate) fn answer_to(&self, filter: &mut Filter<'_>, query: &Query) -> (Index, Answer) {
        match query {
            Query::Selected(it) => self.selected(filter, it),
            Query::PreparedQuery(_)
            | Query::PreparedQueries
            | Query::PreparedQueryExplain(_)
            | Query::PreparedQueryExecute(_) => self.prepared_queries(filter, query),
            Query::ConfigEntry(key) => self.config_entry(key),
            Query::ConfigEntries(kind) => self.all_config_entries(filter, *kind),
            Query::GatewayServices(gateway) => self.gateway_services(filter, gateway),
            Query::HealthIngress(it) => self.health_ingress(filter, it),
            Query::VirtualAddress(service) => self.virtual_address(service),
            Query::VirtualAddresses => self.all_virtual_addresses(filter),
            Query::AddressTable(cursor) => self.address_table(*cursor),
            Query::PodAt(address) => self.pod_at(filter, *address),
            Query::AddressNames(address) => self.address_names(filter, address),
            Query::Completed(service) => {
                let mut completed = service.clone();
                self.complete(&mut completed);
                (self.central_index(service), Answer::Completed(completed))
            }
            Query::DiscoveryChain(it) => self.discovery_chain(it),
            Query::ExportedServices => self.exported_services(),
            Query::Acl(it) => self.acl_rows(filter, it),
            Query::Coordinates => self.all_coordinates(filter),
            Query::CoordinatesOf(name) => self.coordinates_of(filter, name),
            Query::KvGet(key) => self.kv_get(key),
            Query::KvList(prefix) => {
                (self.kv.index_under(prefix, &self.indexes), self.entries(filter, prefix, "", usize::MAX).0)
            }
            Query::KvKeys(keys) => {
                (self.kv.index_under(&keys.prefix, &self.indexes), self.keys(filter, keys, "", usize::MAX).0)
            }
            Query::Nodes(meta) => (self.indexes.of_table(Table::Nodes), Answer::Nodes(self.nodes_with(filter, meta))),
            Query::Node(name) => self.node(filter, name),
            Query::Services(meta) => {
                let names = self.service_names(filter, meta, &|_, _| true);
                (self.index_with_meta(Table::ServiceNames, meta), Answer::Services(names))
            }
            Query::ServiceNodes(it) => (self.service_index(it), Answer::ServiceNodes(self.service_nodes(filter, it))),
            Query::NodeServices(name) => self.node_services(filter, name),
            Query::Overview(name) => self.overview(filter, name.as_ref()),
            Query::HealthService(it) => {
                (self.service_index(it), Answer::CheckServiceNodes(self.health_service(filter, it).into()))
            }
            Query::HealthSample(it) => self.health_sample(filter, it),
            Query::HealthNode(name) => self.health_node(filter, name),
            Query::HealthChecks(it) => (self.service_index(it), Answer::Checks(self.health_checks(filter, it))),
            Query::HealthState(it) => {
                (self.index_with_meta(Table::Checks, &it.node_meta), Answer::Checks(self.health_state(filter, it)))
            }
            Query::Session(id) => self.session_by_id(filter, id),
            Query::NodeSessions(name) => {
                let key = node_key(name);
                let index = self.indexes.of_key(Table::NodeSessions, key.clone());
                (index, sessions(filter, self.sessions.on_node(&key).map(|session| &**session)))
            }
            Query::Sessions => (self.indexes.of_table(Table::Sessions), sessions(filter, self.sessions.rows())),
            Query::Transaction(operations) => (self.index, Answer::Transaction(self.look_up(filter, operations))),
            Query::Autopilot => (
                self.indexes.of_table(Table::Autopilot),
                Answer::Autopilot(self.autopilot().cloned().unwrap_or_default()),
            ),
            Query::CaRoots => (self.indexes.of_table(Table::Authority), Answer::CaRoots(self.cluster.roots())),
            Query::AuthoritySettings => {
                // Without stored settings, no signing rate applies. `apply` depends on the defaults, so they stay.
                let unset = || lictor_types::ca::CaSettings { signatures_per_second: 0, ..Default::default() };
                let settings =
                    self.authority().map(|authority| authority.settings.clone().unwrap_or_else(unset).shown());
                (self.indexes.of_table(Table::Authority), Answer::AuthoritySettings(settings))
            }
            Query::Intentions => {
                (self.indexes.of_table(Table::Intentions), Answer::Intentions(self.all_intentions(filter)))
            }
            Query::IntentionExact(it) => self.intention_exact(it),
            Query::IntentionMatch(it) => {
                let (index, found) = self.intention_match(it);
                (index, Answer::Intentions(found))
            }
            Query::IntentionCheck(it) => {
                let (index, found) = self.intentions_between(it);
                let says = decide(&found, &it.source, &it.destination);
                (index, Answer::IntentionCheck(says.map(|it| it.source.action == Action::Allow)))
            }
            Query::ServiceIntentions(name) => (
                self.intentions.index_of(name, &self.indexes),
                Answer::ServiceIntentions(self.intentions.get(name).map(Destination::entry)),
            ),
            Query::ServiceIntentionsList => {
                let entries = self.intentions.rows().filter(|entry| filter.may_read(Resource::Intention, entry.name()));
                // A released secondary datacenter would reject an entry whose sources are all of peers.
                let entries = entries.filter(|entry| entry.len() > 0);
                (
                    self.indexes.of_table(Table::Intentions),
                    Answer::ServiceIntentionsList(entries.map(Destination::entry).collect()),
                )
            }
        }
    }

    /// Sessions are immutable, so this returns the create index, or the table's last deletion if the session is gone.
    fn session_by_id(&self, filter: &mut Filter<'_>, id: &str) -> (Index, Answer) {
        let session = self.session(id);
        let index = session.map_or_else(|| self.indexes.of_extinction(Table::Sessions), |it| it.modify_index);
        (index, sessions(filter, session.into_iter()))
    }

    pub(crate) fn index_with_meta(&self, table: Table, meta: &BTreeMap<String, String>) -> Index {
        let index = self.indexes.of_table(table);
        if meta.is_empty() { index } else { index.max(self.indexes.of_table(Table::Nodes)) }
    }

    fn kv_get(&self, key: &str) -> (Index, Answer) {
        let stored = self.kv.get(key);
        // A missing key returns the table's index, which is never below that of its deletion.
        let index = stored.map_or_else(|| self.indexes.of_table(Table::Kv), |stored| stored.modify_index);
        (index, Answer::KvEntry(stored.map(|stored| stored.entry(key))))
    }

    fn nodes_with(&self, filter: &mut Filter<'_>, meta: &BTreeMap<String, String>) -> Vec<Node> {
        self.nodes
            .rows()
            .filter(|node| has_meta(&node.meta, meta))
            .filter(|node| filter.may_read(Resource::Node, node.name.as_str()))
            .cloned()
            .collect()
    }

    fn node(&self, filter: &mut Filter<'_>, name: &NodeName) -> (Index, Answer) {
        let node = self.nodes.get(&node_key(name));
        let index = node.map_or_else(|| self.indexes.of_extinction(Table::Nodes), |node| node.modify_index);
        let node = node.filter(|node| filter.may_read(Resource::Node, node.name.as_str()));
        (index, Answer::Node(node.map(|node| (**node).clone())))
    }
}
