//! Reverse lookup of nodes and services by IP address, for DNS PTR queries.

use std::collections::BTreeMap;

use lictor_types::query::AddressNames;
use lictor_types::{Answer, Index, Resource};

use crate::changes::Table;
use crate::query::Filter;
use crate::store::Store;

/// Maximum number of node names, and of service names, in a result.
const NAMES_MAX: usize = 256;

impl Store {
    /// The nodes and services registered with an address, in any IPv6 notation.
    pub(crate) fn address_names(&self, filter: &mut Filter<'_>, address: &str) -> (Index, Answer) {
        let nodes = self.nodes.at_address(address).filter(|node| filter.may_read(Resource::Node, node.name.as_str()));
        let nodes = nodes.map(|node| node.name.clone()).take(NAMES_MAX).collect();
        let mut services = BTreeMap::new();
        for (node, service) in self.services.at_address(address) {
            if filter.may_read(Resource::Node, node) && filter.may_read(Resource::Service, service.name.as_str()) {
                services.insert(service.name.key(), service.name.clone());
            }
        }
        let services = services.into_values().take(NAMES_MAX).collect();
        let index = self.indexes.of_table(Table::Nodes).max(self.indexes.of_table(Table::Services));
        (index, Answer::AddressNames(AddressNames { nodes, services }))
    }
}
