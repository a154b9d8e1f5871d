//! The keys that a query consults in one state, for the queries whose keys only the state knows.
//!
//! Invariant
//! - A result cannot change unless a commit touches one of these keys. Missing entries count, because creating one
//!   changes the result.

use std::collections::BTreeSet;

use lictor_types::config_entry::ConfigKind;
use lictor_types::intention::WILDCARD;
use lictor_types::query::{SampleQuery, ServiceQuery};
use lictor_types::{NodeService, Query, Selection};

use crate::chain;
use crate::changes::Table;
use crate::intention_queries::entry_keys;
use crate::store::Store;
use crate::tables::config_entries::config_key;
use crate::tables::nodes::node_key;
use crate::watches::{WatchKey, watch_keys};

/// For a query whose keys depend on the state: keys that cover all that it could consult in any state.
pub(crate) fn superset(query: &Query) -> Option<Vec<WatchKey>> {
    let depends_on_state = match query {
        Query::Completed(_) | Query::DiscoveryChain(_) | Query::GatewayServices(_) | Query::ExportedServices => true,
        Query::IntentionMatch(it) => !it.by_source,
        Query::Selected(it) => it.merge.is_some() || superset(&it.query).is_some(),
        _ => service_query(query).is_some_and(|it| it.connect),
    };
    depends_on_state.then(|| watch_keys(query))
}

fn service_query(query: &Query) -> Option<&ServiceQuery> {
    match query {
        Query::ServiceNodes(it)
        | Query::HealthService(it)
        | Query::HealthChecks(it)
        | Query::HealthSample(SampleQuery { of: it, .. }) => Some(it),
        _ => None,
    }
}

fn exact(table: Table, key: &str) -> WatchKey {
    WatchKey::new(table, key, false)
}

pub(crate) fn entry(kind: ConfigKind, name: &str) -> WatchKey {
    exact(Table::ConfigEntries, &config_key(kind, name))
}

impl Store {
    /// The keys that the result of `query` depends on in this state.
    pub(crate) fn dependencies(&self, query: &Query) -> Vec<WatchKey> {
        match query {
            Query::Completed(service) => self.merged_keys([&**service]),
            Query::IntentionMatch(it) if !it.by_source => [entry_keys(&it.name), self.names_keys(&it.name)].concat(),
            Query::Selected(it) => self.selection_keys(it).unwrap_or_else(|| watch_keys(query)),
            // The trust domain changes only the names of targets.
            Query::DiscoveryChain(it) => match chain::compile(&self.config_entries, it, "") {
                Ok(compiled) => {
                    let others =
                        [exact(Table::VirtualAddresses, &it.service.key()), WatchKey::new(Table::Authority, "", true)];
                    compiled.consulted.iter().map(|(kind, name)| entry(*kind, name)).chain(others).collect()
                }
                // Any entry could be the cause.
                Err(_) => watch_keys(query),
            },
            Query::GatewayServices(gateway) if !self.links_all_services(gateway.as_str()) => vec![
                entry(ConfigKind::TerminatingGateway, gateway.as_str()),
                entry(ConfigKind::IngressGateway, gateway.as_str()),
            ],
            Query::ExportedServices if !self.exports_all_services() => {
                vec![entry(ConfigKind::ExportedServices, crate::discovery::EXPORTS)]
            }
            _ => match service_query(query).filter(|it| it.connect) {
                Some(it) => {
                    let service = it.service.key();
                    let gateways = self.gateways_before(&service).map(|gateway| exact(Table::Gateways, &gateway));
                    // A gateway that starts to front the service touches one of these two.
                    gateways.chain([exact(Table::Connect, &service), exact(Table::Gateways, WILDCARD)]).collect()
                }
                None => watch_keys(query),
            },
        }
    }

    /// `None` if the selection has no narrower keys than those of any state.
    fn selection_keys(&self, selection: &Selection) -> Option<Vec<WatchKey>> {
        let merged = match (&selection.query, service_query(&selection.query)) {
            (Query::Services(_), _) => return None,
            _ if selection.merge.is_none() => Vec::new(),
            (_, Some(query)) => self.merged_keys(self.all_candidates(query).into_iter().map(|(_, it)| &**it)),
            (Query::NodeServices(name), _) => {
                let key = node_key(self.nodes.find(name).map_or(name, |node| &node.name));
                self.merged_keys(self.services.on_node(&key).map(|it| &**it))
            }
            _ => return None,
        };
        Some([self.dependencies(&selection.query), merged].concat())
    }

    /// The config entries that are merged into these instances.
    fn merged_keys<'a>(&self, services: impl IntoIterator<Item = &'a NodeService>) -> Vec<WatchKey> {
        let entries: BTreeSet<_> = services.into_iter().flat_map(|service| self.merged_entries(service)).collect();
        entries.iter().map(|(kind, name)| entry(*kind, name)).collect()
    }
}
