//! Row counts of the state.

use std::collections::BTreeMap;

use lictor_types::archive::Usage;

use crate::store::Store;
use crate::tables::services::NATIVE;

/// The mesh instance kinds. Each is reported even if its count is 0.
const MESH_KINDS: [&str; 5] =
    ["connect-proxy", "mesh-gateway", "ingress-gateway", "terminating-gateway", "api-gateway"];

impl Store {
    /// Counts the rows. The cost does not depend on their number.
    pub fn usage(&self) -> Usage {
        let mut connect_instances: BTreeMap<String, u64> =
            MESH_KINDS.iter().chain(&[NATIVE]).map(|kind| ((*kind).to_owned(), 0)).collect();
        connect_instances.extend(self.services.per_kind().iter().map(|(kind, count)| (kind.to_string(), *count)));
        let billable_instances = connect_instances.remove("").unwrap_or_default();
        Usage {
            nodes: self.nodes.rows().len() as u64,
            services: self.services.per_service().len() as u64,
            service_instances: self.services.rows().len() as u64,
            connect_instances,
            billable_instances,
            keys: self.kv.rows().len() as u64,
            intentions: self.intentions.rows().len() as u64,
            checks: self.checks.rows().len() as u64,
            index: self.index(),
        }
    }
}
