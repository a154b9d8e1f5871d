//! Which writes to the catalog affect a built-in mesh gateway, and so need a gateway's rights.

use std::collections::BTreeMap;

use lictor_types::transaction::{RowVerb, TransactionOperation};
use lictor_types::{Command, Deregistration, HealthCheck, NodeName, NodeService, Registration};

use crate::store::Store;
use crate::tables::checks::check_id;
use crate::tables::nodes::node_key;
use crate::tables::services::serves_peers;

#[doc(hidden)]
impl Store {
    /// Whether `command` writes, replaces or removes the instance of a built-in mesh gateway.
    pub fn changes_mesh_gateway(&self, command: &Command) -> bool {
        let is_gateway =
            |node: &NodeName, service: &NodeService| serves_peers(service) || self.is_gateway(node, service.id_text());

        match command {
            Command::Register(new) => new.service.as_ref().is_some_and(|service| is_gateway(&new.node, service)),
            Command::Deregister(old) => {
                old.service_id.as_ref().is_some_and(|id| self.is_gateway(&old.node, id.as_str()))
            }
            Command::Transaction(transaction) => transaction.operations.iter().any(|operation| match operation {
                TransactionOperation::Service(write) => !operation.is_read() && is_gateway(&write.node, &write.service),
                _ => false,
            }),
            _ => false,
        }
    }

    /// Whether `command` writes a check that a built-in mesh gateway's health depends on, or moves, renames or removes
    /// the gateway's node.
    pub fn disturbs_mesh_gateway(&self, command: &Command) -> bool {
        if self.services.of_mesh_gateways().next().is_none() {
            return false;
        }

        match command {
            Command::Register(new) => self.registration_disturbs_gateway(new),
            Command::Deregister(Deregistration { node, service_id, check_id, .. }) => match (service_id, check_id) {
                (_, Some(check)) => self.is_stored_check_of_gateway(node, check.as_str()),
                (None, None) => self.has_gateway(node),
                (Some(_), None) => false,
            },
            Command::Transaction(transaction) => {
                transaction.operations.iter().any(|operation| self.operation_disturbs_gateway(operation))
            }
            _ => false,
        }
    }

    fn registration_disturbs_gateway(&self, new: &Registration) -> bool {
        let mut checks = new.check.iter().chain(&new.checks);

        checks.any(|check| self.is_check_of_gateway(&new.node, check))
            || (!new.skip_node_update && self.moves_gateway(&new.node, &new.address, &new.tagged_addresses))
            || self.renamed_by(new).is_some_and(|old| self.has_gateway(&old.name))
    }

    fn operation_disturbs_gateway(&self, operation: &TransactionOperation) -> bool {
        match operation {
            _ if operation.is_read() => false,
            TransactionOperation::Check(write) => self.is_check_of_gateway(&write.node, &write.check),
            TransactionOperation::Node(write) => {
                let node = &write.node;
                let same_id = self.nodes.by_id(&node.id).filter(|old| node_key(&old.name) != node_key(&node.name));
                let is_removed = matches!(write.verb, RowVerb::Delete | RowVerb::DeleteCas);

                same_id.is_some_and(|old| self.has_gateway(&old.name))
                    || (is_removed && self.has_gateway(&node.name))
                    || self.moves_gateway(&node.name, &node.address, &node.tagged_addresses)
            }
            _ => false,
        }
    }

    fn is_gateway(&self, node: &NodeName, service_id: &str) -> bool {
        self.services.get(&node_key(node), service_id).is_some_and(|stored| serves_peers(stored))
    }

    fn has_gateway(&self, node: &NodeName) -> bool {
        self.services.on_node(&node_key(node)).any(|stored| serves_peers(stored))
    }

    fn moves_gateway(&self, node: &NodeName, address: &str, tagged_addresses: &BTreeMap<String, String>) -> bool {
        let stored = self.nodes.find(node).filter(|_| self.has_gateway(node));
        stored.is_some_and(|stored| stored.address != address || stored.tagged_addresses != *tagged_addresses)
    }

    /// Whether `check`, or the one that it replaces, counts for a gateway.
    fn is_check_of_gateway(&self, node: &NodeName, check: &HealthCheck) -> bool {
        self.counts_for_gateway(node, check) || self.is_stored_check_of_gateway(node, check_id(check))
    }

    fn is_stored_check_of_gateway(&self, node: &NodeName, id: &str) -> bool {
        self.checks.get(&node_key(node), id).is_some_and(|stored| self.counts_for_gateway(node, stored))
    }

    /// A node's check counts for each of its instances.
    fn counts_for_gateway(&self, node: &NodeName, check: &HealthCheck) -> bool {
        if check.service_id.is_empty() { self.has_gateway(node) } else { self.is_gateway(node, &check.service_id) }
    }
}
