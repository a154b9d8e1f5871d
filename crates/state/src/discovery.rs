//! Queries for discovery chains and exported services.

use std::collections::{BTreeMap, BTreeSet};

use lictor_types::config_entry::ConfigKind;
use lictor_types::discovery_chain::{ChainAnswer, ChainQuery};
use lictor_types::intention::WILDCARD;
use lictor_types::policy::{Export, ExportedServices, Verbatim};
use lictor_types::query::ExportedService;
use lictor_types::{Answer, Index};

use crate::chain;
use crate::changes::Table;
use crate::store::Store;
use crate::tables::services::SERVERS;

/// The name of the single `exported-services` entry.
pub(crate) const EXPORTS: &str = "default";

impl Store {
    /// Compiles a service's chain. The index is the highest among the chain's dependencies.
    pub(crate) fn discovery_chain(&self, query: &ChainQuery) -> (Index, Answer) {
        let of_ca = self.indexes.of_table(Table::Authority);
        let Some(roots) = self.cluster.roots() else { return (of_ca, Answer::DiscoveryChain(None)) };
        let key = query.service.key();
        let address = self.virtual_addresses.get(&key);
        let gone = || self.indexes.of_extinction(Table::VirtualAddresses);
        let of_address = address.map_or_else(gone, |row| row.modify_index);
        let mut compiled = match chain::compile(&self.config_entries, query, &roots.trust_domain) {
            Ok(compiled) => compiled,
            Err(problem) => {
                // Any entry could be the cause, so use the table's index.
                let index = self.indexes.of_table(Table::ConfigEntries).max(of_ca);
                return (index, Answer::DiscoveryChain(Some(ChainAnswer::Broken(problem))));
            }
        };
        if let Some(row) = address {
            compiled.chain.automatic_addresses = vec![row.address().to_string()];
            compiled.chain.manual_addresses = Some(row.manual.clone());
        }
        let of_entries = compiled
            .consulted
            .iter()
            .map(|(kind, name)| self.config_entries.index_of(*kind, name, &self.indexes))
            .max()
            .unwrap_or_default();
        let answer = match self.first_undecodable(&compiled.consulted) {
            // The chain could lack a route or an extension that restricts calls.
            Some(problem) => ChainAnswer::Broken(problem),
            None => ChainAnswer::Compiled(Box::new(compiled.chain)),
        };
        (of_entries.max(of_address).max(of_ca), Answer::DiscoveryChain(Some(answer)))
    }

    fn first_undecodable(&self, entries: &BTreeSet<(ConfigKind, String)>) -> Option<String> {
        entries.iter().find_map(|(kind, name)| {
            let problem = self.config_entries.problem(*kind, name)?;
            Some(format!("the {kind} entry {name:?} cannot be decoded ({problem}): write it again"))
        })
    }

    /// The elements of the `exported-services` entry.
    pub(crate) fn export_list(&self) -> &[Verbatim<Export>] {
        let row = self.config_entries.row(ConfigKind::ExportedServices, EXPORTS);

        row.and_then(|row| row.grants::<ExportedServices>()).map_or(&[], |exports| &exports.services)
    }

    /// Whether the `exported-services` entry has a wildcard service.
    pub(crate) fn exports_all_services(&self) -> bool {
        self.export_list().iter().any(|export| export.name == WILDCARD)
    }

    /// The exported services with their peers. A wildcard exports only services that currently exist.
    pub(crate) fn exported_services(&self) -> (Index, Answer) {
        let index = self.config_entries.index_of(ConfigKind::ExportedServices, EXPORTS, &self.indexes);
        let mut exported: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        let mut has_all = false;
        for export in self.export_list() {
            let name = export.name.as_str();
            let peers: BTreeSet<String> = export.peers().map(str::to_owned).collect();
            let names = if name == WILDCARD {
                has_all = true;
                self.services
                    .all()
                    .filter(|(_, it)| it.kind.is_empty())
                    .map(|(_, it)| it.name.as_str().to_owned())
                    .collect()
            } else {
                BTreeSet::from([name.to_owned()])
            };
            for name in names.into_iter().filter(|name| name != SERVERS && !peers.is_empty()) {
                exported.entry(name).or_default().extend(peers.iter().cloned());
            }
        }
        let of_names = if has_all { self.indexes.of_table(Table::ServiceNames) } else { Index(0) };
        let rows = exported
            .into_iter()
            .map(|(service, peers)| ExportedService { service, peers: peers.into_iter().collect() });
        (index.max(of_names), Answer::ExportedServices(rows.collect()))
    }
}
