//! What the `exported-services` entry lets each peer see.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use lictor_peering::MeshAccess;
use lictor_peering::names::{self, PROXY_SUFFIX};
use lictor_types::discovery_chain::ChainQuery;
use lictor_types::intention::WILDCARD;
use lictor_types::{CheckServiceNode, ConfigKind, Index, NodeService};

use crate::chain;
use crate::changes::Table;
use crate::published::Published;
use crate::store::Store;
use crate::tables::services::SERVERS;
use crate::tables::{Key, lowercase};
use crate::watches::{Watch, WatchKey};

/// What [`Store::mesh_access`] depends on.
const OF_MESH: [Table; 3] = [Table::ConfigEntries, Table::VirtualAddresses, Table::Authority];
const CHAIN_KINDS: [ConfigKind; 3] =
    [ConfigKind::ServiceResolver, ConfigKind::ServiceSplitter, ConfigKind::ServiceRouter];

#[doc(hidden)]
impl Store {
    /// The services that `peer` may see, sorted.
    pub fn exported_to(&self, peer: &str) -> Vec<String> {
        let mut names: Vec<&str> = self.exports().filter(|(_, to)| *to == peer).map(|(service, _)| service).collect();
        if names.contains(&WILDCARD) {
            let chains = CHAIN_KINDS.into_iter().flat_map(|kind| self.config_entries.of_kind(kind));
            names.extend(chains.map(|row| row.entry.name.as_str()));
            names.extend(self.services_of_kind("").map(|service| service.name.as_str()));
        }
        let by_key: BTreeMap<Key, &str> = names.into_iter().map(|name| (lowercase(name), name)).collect();
        by_key.into_iter().filter(|(key, _)| is_exportable(key)).map(|(_, name)| name.to_owned()).collect()
    }

    /// Changes whenever [`Self::exported_instances`] does.
    pub fn exported_index(&self, service: &str) -> Index {
        self.indexes.of_key(Table::Services, lowercase(service)).max(self.floor)
    }

    /// The instances of an exported service.
    pub fn exported_instances(&self, service: &str) -> Vec<CheckServiceNode> {
        self.services.of_service(&lowercase(service)).filter_map(|row| self.with_health(row)).collect()
    }

    /// Changes whenever [`Self::mesh_access`] does for any service.
    pub fn mesh_access_index(&self) -> Index {
        self.highest_index(&OF_MESH)
    }

    /// How `peer` calls `service` in this `datacenter`. `None` if the service is not in the mesh.
    pub fn mesh_access(&self, service: &str, peer: &str, datacenter: &str) -> Option<MeshAccess> {
        let key = lowercase(service);
        if self.virtual_addresses.get(&key).is_none() && self.gateways_before(&key).next().is_none() {
            return None;
        }
        let domain = &self.authority()?.trust_domain;
        let query = ChainQuery {
            service: service.parse().ok()?,
            datacenter: datacenter.to_owned(),
            protocol: String::new(),
            connect_timeout_nanos: 0,
            mesh_gateway: String::new(),
        };
        let chain = chain::compile(&self.config_entries, &query, domain).ok()?.chain;
        // The gateway terminates HTTP, so only a TCP caller sees the certificate of a target.
        let targets =
            chain.targets.values().filter(|target| target.peer.is_empty() && !chain::is_http(&chain.protocol));
        let services: BTreeSet<&str> = targets.map(|target| target.service.as_str()).chain([service]).collect();
        let identities = services.into_iter().map(|service| names::service_identity(domain, datacenter, service));
        Some(MeshAccess {
            sni: names::exported_name(service, peer, domain),
            identities: identities.chain([names::gateway_identity(domain, datacenter)]).collect(),
            protocol: chain.protocol.clone(),
        })
    }
}

pub(super) fn is_exportable(key: &str) -> bool {
    // That suffix names the gateways of another export.
    key != WILDCARD && key != SERVERS && !key.ends_with(PROXY_SUFFIX)
}

impl Store {
    /// Each service or wildcard of the entry, with each of its peers.
    pub(super) fn exports(&self) -> impl Iterator<Item = (&str, &str)> {
        self.export_list().iter().flat_map(|export| export.peers().map(|peer| (export.name.as_str(), peer)))
    }

    /// The first instance of each service, if it has this kind.
    pub(super) fn services_of_kind(&self, kind: &str) -> impl Iterator<Item = &Arc<NodeService>> {
        let names = self.services.per_kind().contains_key(kind).then(|| self.services.per_service().keys());
        let first = names.into_iter().flatten().filter_map(|name| self.services.of_service(name).next());
        first.map(|(_, service)| service).filter(move |service| service.kind == kind)
    }

    fn with_health(&self, (node, service): (&Key, &Arc<NodeService>)) -> Option<CheckServiceNode> {
        let checks = self.checks.of_instance(node, "").chain(self.checks.of_instance(node, service.id_text()));
        Some(CheckServiceNode {
            node: (**self.nodes.get(node)?).clone(),
            service: (**service).clone(),
            checks: checks.map(|check| (**check).clone()).collect(),
        })
    }
}

#[doc(hidden)]
impl Published {
    /// Watches everything that an export can depend on.
    pub fn watch_exports(&self) -> Watch {
        self.watch_keys(OF_MESH.into_iter().chain([Table::Services]).map(|table| WatchKey::new(table, "", true)))
    }
}
