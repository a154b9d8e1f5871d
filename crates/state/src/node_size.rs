//! Which instances and checks a node has, and how many.

use lictor_types::transaction::{RowVerb, TransactionOperation};
use lictor_types::{CheckId, Command, HealthCheck, NodeName, NodeService, ServiceId};

use crate::store::Store;
use crate::tables::checks::check_id;
use crate::tables::nodes::node_key;

impl Store {
    #[doc(hidden)]
    pub fn has_instance(&self, node: &NodeName, id: &ServiceId) -> bool {
        self.services.get(&node_key(node), id.as_str()).is_some()
    }

    #[doc(hidden)]
    pub fn has_check(&self, node: &NodeName, id: &CheckId) -> bool {
        self.checks.get(&node_key(node), id.as_str()).is_some()
    }

    /// How many instances and checks `node` has once `command` has added its own; `None` if it adds none there.
    pub fn size_after(&self, node: &NodeName, command: &Command) -> Option<usize> {
        let key = node_key(node);
        let is_own = |other: &NodeName| other.as_str().eq_ignore_ascii_case(node.as_str());
        let is_new_service = |service: &NodeService| self.services.get(&key, service.id_text()).is_none();
        let is_new_check = |check: &HealthCheck| {
            let id = if check.check_id.is_some() { check_id(check) } else { check.name.as_str() };
            self.checks.get(&key, id).is_none()
        };
        let is_set = |verb| matches!(verb, RowVerb::Set | RowVerb::Cas);
        let adds = |operation: &&TransactionOperation| match operation {
            TransactionOperation::Service(it) => is_set(it.verb) && is_own(&it.node) && is_new_service(&it.service),
            TransactionOperation::Check(it) => is_set(it.verb) && is_own(&it.node) && is_new_check(&it.check),
            _ => false,
        };
        let added = match command {
            Command::Register(it) if is_own(&it.node) => {
                let checks = it.check.iter().chain(&it.checks).filter(|check| is_new_check(check));
                usize::from(it.service.as_ref().is_some_and(is_new_service)) + checks.count()
            }
            Command::Transaction(it) => it.operations.iter().filter(adds).count(),
            _ => 0,
        };
        (added > 0).then(|| added + self.services.on_node(&key).count() + self.checks.on_node(&key).count())
    }
}
