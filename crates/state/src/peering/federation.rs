//! What the mesh gateways do for the other datacenters of a federation. It follows from the catalog, so that all
//! servers agree while a rolling update changes their configuration.

use std::collections::BTreeSet;

use lictor_peering::federation::{ANY_SERVER, SERVER_META, server_id};
use lictor_peering::mesh::{Address, FederationRoutes, Subset, WAN_TAG};
use lictor_types::policy::ServiceResolver;
use lictor_types::{CheckServiceNode, Index};

use super::gateways::addresses;
use crate::changes::Table;
use crate::published::Published;
use crate::store::Store;
use crate::tables::services::SERVERS;
use crate::watches::{Watch, WatchKey};

impl Store {
    /// Whatever their health, because the relay must reach a server that its own datacenter has lost.
    fn servers_behind_gateways(&self) -> impl Iterator<Item = CheckServiceNode> {
        self.exported_instances(SERVERS).into_iter().filter(|server| server.node.meta.contains_key(SERVER_META))
    }

    /// Where other datacenters dial this one. Empty unless it federates through its gateways.
    #[doc(hidden)]
    pub fn federation_gateways(&self) -> (Index, BTreeSet<Address>) {
        let gateways = self.mesh_gateways();
        if gateways.is_empty() {
            return (Index(0), BTreeSet::new());
        }
        let is_enabled = self.servers_behind_gateways().next().is_some();
        let index = self.mesh_gateways_index().max(self.exported_index(SERVERS));
        (index, addresses(gateways.iter().filter(|_| is_enabled), WAN_TAG))
    }

    pub(super) fn federation_routes(&self) -> Option<FederationRoutes> {
        let mut routes = FederationRoutes::default();
        for CheckServiceNode { node, service, .. } in self.servers_behind_gateways() {
            for id in [server_id(node.name.as_str()), ANY_SERVER] {
                routes.servers.entry(id).or_default().insert((node.address.clone(), service.port));
            }
        }
        if routes.servers.is_empty() {
            return None;
        }
        for row in self.virtual_addresses.rows() {
            let service = row.service.to_ascii_lowercase();
            let resolver = self.config_entries.view::<ServiceResolver>(&row.service);
            for (name, definition) in resolver.into_iter().flat_map(ServiceResolver::each_subset) {
                let subset = Subset {
                    service: service.clone(),
                    filter: definition.filter.clone(),
                    only_passing: definition.only_passing,
                };
                routes.targets.entry(format!("{name}.{service}")).or_insert(subset);
            }
            routes.targets.insert(service.clone(), Subset { service, ..Subset::default() });
        }
        Some(routes)
    }
}

impl Published {
    /// Watches [`Store::federation_gateways`].
    #[doc(hidden)]
    pub fn watch_federation_gateways(&self) -> Watch {
        self.watch_keys([WatchKey::new(Table::MeshGateways, "", false), WatchKey::new(Table::Services, SERVERS, false)])
    }
}
