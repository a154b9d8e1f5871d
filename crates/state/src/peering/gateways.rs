//! The mesh gateways of this datacenter and of its peers.
//!
//! Invariant
//! - A server name or an identity outside a peer's trust domain never reaches a proxy.

use std::collections::BTreeSet;

use lictor_peering::mesh::{
    self, Address, EGRESS_TAG, Exports, GATEWAYS_MAX, GatewayRoutes, PeerService, PeerServiceQuery, WAN_TAG,
};
use lictor_peering::names::{self, ExportedName, PROXY_SUFFIX};
use lictor_peering::{MeshAccess, TrustBundle};
use lictor_types::config_entry::MESH_NAME;
use lictor_types::intention::WILDCARD;
use lictor_types::policy::{MeshTls, TlsLimits, TlsVersion};
use lictor_types::{ApiError, CheckServiceNode, CheckStatus, ConfigKind, Index};

use super::exports::is_exportable;
use crate::access::Rules;
use crate::changes::Table;
use crate::published::Published;
use crate::store::Store;
use crate::tables::peerings::import_key;
use crate::tables::services::{SERVERS, serves_peers};
use crate::watches::{Watch, WatchKey};

/// What the routes depend on, beside the servers.
const OF_ROUTES: [Table; 4] = [Table::ConfigEntries, Table::VirtualAddresses, Table::Bundles, Table::MeshGateways];

fn import_of(query: &PeerServiceQuery) -> String {
    query.service.to_ascii_lowercase() + PROXY_SUFFIX
}

/// The addresses under `tag` of those instances that have no failing check, or else of all. A gateway that only its
/// own servers have lost may still serve.
pub(super) fn addresses<'a>(instances: impl Iterator<Item = &'a CheckServiceNode>, tag: &str) -> BTreeSet<Address> {
    let is_passing = |entry: &&CheckServiceNode| entry.checks.iter().all(|check| check.status != CheckStatus::Critical);
    let (passing, failing): (Vec<_>, Vec<_>) = instances.partition(is_passing);
    let all = if passing.is_empty() { failing } else { passing }
        .into_iter()
        .take(GATEWAYS_MAX)
        .map(|entry| mesh::address(entry, tag));
    all.filter(|(host, port)| names::is_address(&names::address(host, *port))).collect()
}

#[doc(hidden)]
impl Store {
    /// The instances of this datacenter's built-in mesh gateways.
    pub fn mesh_gateways(&self) -> Vec<CheckServiceNode> {
        let instances = self.services.of_mesh_gateways().flat_map(|name| self.exported_instances(name));
        instances.filter(|instance| serves_peers(&instance.service)).collect()
    }

    /// The addresses of a peer's mesh gateways, as it has last exported them.
    pub fn gateways_of_peer(&self, peer: &str) -> BTreeSet<Address> {
        // Every import of a peer lists the same gateways.
        let import = self.import_names(peer).find(|import| import.ends_with(PROXY_SUFFIX));
        let instances = import.into_iter().flat_map(|import| self.imported_instances(peer, import));
        addresses(instances.map(|instance| &instance.entry), WAN_TAG)
    }

    /// Where peers dial our servers, if the `mesh` entry, or else `is_default`, sends them through the gateways.
    pub fn peering_gateways(&self, is_default: bool) -> Option<BTreeSet<Address>> {
        let peering = self.config_entries.mesh().and_then(|mesh| mesh.peering.as_ref());
        let setting = peering.map(|peering| peering.peer_through_mesh_gateways);
        setting.unwrap_or(is_default).then(|| addresses(self.mesh_gateways().iter(), WAN_TAG))
    }

    /// How to call a peer's service.
    pub fn peer_service(&self, rules: &Rules, query: &PeerServiceQuery) -> Result<(Index, PeerService), ApiError> {
        if !rules.reads_imports(false) {
            return Err(ApiError::permission_denied("calling a peer requires 'service:write' on any service"));
        }

        let import = import_of(query);
        let mut index = self.highest_index(&[Table::Bundles]).max(self.imported_index(&query.peer, &import));
        let bundle = self.peering(&query.peer).and_then(|peering| peering.bundle.clone()).unwrap_or_default();
        let (access, mut gateways) = self.imported_gateways(&query.peer, &import, &bundle).unwrap_or_default();

        let mut missing = None;
        if gateways.is_empty() {
            missing = Some(self.missing_at_peer(query, &bundle));
            index = index.max(self.imported_index(&query.peer, &query.service.to_ascii_lowercase()));
            index = index.max(self.highest_index(&[Table::MeshGateways]));
        } else if query.is_local_mode {
            index = index.max(self.mesh_gateways_index());
            // Where the server name leads our gateways to another peer, only the peer's own gateways can serve.
            if self.egress_peer(&access.sni) == Some(&query.peer) {
                gateways = addresses(self.mesh_gateways().iter(), EGRESS_TAG);
            }
            if gateways.is_empty() {
                missing = Some(format!(
                    "calls to the peer {:?} have the mesh gateway mode local, and this datacenter has no built-in mesh \
                     gateway",
                    query.peer
                ));
            }
        }

        index = index.max(self.config_entries.index_of(ConfigKind::Mesh, "mesh", &self.indexes));
        Ok((
            index,
            PeerService {
                bundle: self.with_tls_settings(&bundle, |tls| tls.outgoing.as_ref()),
                access,
                gateways,
                missing,
            },
        ))
    }

    /// The routes of our mesh gateways. They pass peers on to the servers only with a `server_port`.
    pub fn gateway_routes(&self, server_port: Option<u16>) -> (Index, GatewayRoutes) {
        let mut routes = GatewayRoutes { federation: self.federation_routes(), ..GatewayRoutes::default() };
        for (peer, bundle) in self.bundles_by_age() {
            let mut services: BTreeSet<String> =
                self.exported_to(peer).iter().map(|it| it.to_ascii_lowercase()).collect();
            if self.exports().any(|export| export == (WILDCARD, peer.as_str())) {
                // The routes do not follow plain instances, so a service counts as soon as it is in the mesh.
                let in_mesh = self.virtual_addresses.rows().map(|row| row.service.to_ascii_lowercase());
                services.extend(in_mesh.filter(|name| is_exportable(name)));
            }

            let named = self.exports().filter(|(_, to)| to == peer).map(|(service, _)| service.to_ascii_lowercase());
            let named = Some(named.filter(|service| is_exportable(service)).collect());
            let bundle_of_callers = self.with_tls_settings(bundle, |tls| tls.incoming.as_ref());
            routes.exports.insert(peer.clone(), Exports { bundle: bundle_of_callers, services, named });

            if let Some((suffix, gateways)) = self.egress_route(peer, bundle) {
                routes.egress.entry(suffix).or_insert(gateways);
            }
        }
        if let Some(port) = server_port {
            routes.servers =
                self.exported_instances(SERVERS).into_iter().map(|server| (server.node.address, port)).collect();
        }
        (self.highest_index(&OF_ROUTES).max(self.exported_index(SERVERS)), routes)
    }
}

impl Store {
    /// `bundle` with the `mesh` entry's TLS settings for `direction`. Only peers may use TLS 1.2 at all.
    pub(super) fn with_tls_settings(
        &self,
        bundle: &TrustBundle,
        direction: fn(&MeshTls) -> Option<&TlsLimits>,
    ) -> TrustBundle {
        let is_undecodable = self.config_entries.problem(ConfigKind::Mesh, MESH_NAME).is_some();

        let tls12_suites = match self.config_entries.mesh().and_then(|mesh| direction(&mesh.tls)) {
            _ if is_undecodable => Some(Vec::new()),
            Some(limits) if limits.min_version == TlsVersion::V1_3 => Some(Vec::new()),
            Some(limits) if !limits.cipher_suites.is_empty() => Some(limits.cipher_suites.clone()),
            _ => None,
        };
        TrustBundle { tls12_suites, ..bundle.clone() }
    }

    pub(super) fn mesh_gateways_index(&self) -> Index {
        let of_gateways = self.services.of_mesh_gateways().map(|name| self.exported_index(name));
        // The last gateway of a service may have left other instances behind.
        let of_removals = self.indexes.of_extinction(Table::Services).max(self.highest_index(&[Table::MeshGateways]));
        of_gateways.fold(of_removals, Index::max)
    }

    /// A peer that claims the names of an older one does not get its calls.
    fn bundles_by_age(&self) -> impl Iterator<Item = (&String, &TrustBundle)> {
        let mut peerings: Vec<_> = self.peerings().collect();
        peerings.sort_by_key(|peering| peering.create_index);

        peerings.into_iter().filter_map(|peering| Some((&peering.name, peering.bundle.as_ref()?)))
    }

    /// The suffix of a peer's server names, and its gateways.
    fn egress_route(&self, peer: &str, bundle: &TrustBundle) -> Option<(String, BTreeSet<Address>)> {
        // Every import of a peer lists the same gateways.
        let import = self.import_names(peer).find(|import| import.ends_with(PROXY_SUFFIX))?;
        let (access, gateways) = self.imported_gateways(peer, import, bundle)?;

        Some((ExportedName::parse(&access.sni)?.suffix(), gateways))
    }

    /// The peer to which our gateways pass `server_name`. Federated datacenters that use one name for us share theirs.
    fn egress_peer(&self, server_name: &str) -> Option<&String> {
        let name = ExportedName::parse(server_name)?;
        let has_suffix = |(peer, bundle): &(&String, &TrustBundle)| {
            bundle.trust_domain == name.trust_domain
                && self.egress_route(peer, bundle).is_some_and(|(suffix, _)| suffix == name.suffix())
        };

        self.bundles_by_age().find(has_suffix).map(|(peer, _)| peer)
    }

    /// Why the service has no gateway of its peer.
    fn missing_at_peer(
        &self,
        PeerServiceQuery { peer, service, .. }: &PeerServiceQuery,
        bundle: &TrustBundle,
    ) -> String {
        if bundle.roots.is_empty() {
            return format!("there is no established peering named {peer:?}; see `lictor peering list`");
        }

        let has_instances = self.imported_instances(peer, &service.to_ascii_lowercase()).next().is_some();
        let has_gateways = self.egress_route(peer, bundle).is_some();
        match (has_instances, has_gateways) {
            (true, true) => format!("the peer {peer:?} exports {service:?}, but that service is not in its mesh"),
            (true, false) => format!("the peer {peer:?} has no mesh gateway, or {service:?} is not in its mesh"),
            (false, true) => format!("the peer {peer:?} does not export {service:?}, or has no instance of it"),
            (false, false) => format!("the peer {peer:?} does not export {service:?}, or has no mesh gateway"),
        }
    }

    fn imported_gateways(
        &self,
        peer: &str,
        import: &str,
        bundle: &TrustBundle,
    ) -> Option<(MeshAccess, BTreeSet<Address>)> {
        let mut access = self.imported_instances(peer, import).next()?.mesh.clone()?;
        access.sni.make_ascii_lowercase();
        ExportedName::parse(&access.sni)
            .filter(|name| name.trust_domain == bundle.trust_domain && names::is_hostname(&access.sni))?;
        let prefix = format!("spiffe://{}/", bundle.trust_domain);
        access.identities.retain(|identity| identity.starts_with(&prefix));
        Some((access, addresses(self.imported_instances(peer, import).map(|instance| &instance.entry), WAN_TAG)))
    }
}

#[doc(hidden)]
impl Published {
    /// Watches [`Store::peer_service`].
    pub fn watch_peer_service(&self, query: &PeerServiceQuery) -> Watch {
        let imports = [import_of(query), query.service.to_ascii_lowercase()];
        let imports = imports.map(|import| WatchKey::new(Table::Imports, &import_key(&query.peer, &import), false));

        // In the mode `local`, the result also depends on our gateways and on the names of other peers.
        let peer = if query.is_local_mode { "" } else { &query.peer };
        let of_peers =
            [Table::Bundles, Table::MeshGateways].map(|table| WatchKey::new(table, peer, query.is_local_mode));

        let keys = imports.into_iter().chain(of_peers);
        self.watch_keys(keys.chain([crate::dependencies::entry(ConfigKind::Mesh, "mesh")]))
    }

    /// Watches [`Store::gateway_routes`].
    pub fn watch_gateway_routes(&self) -> Watch {
        let tables = OF_ROUTES.map(|table| WatchKey::new(table, "", true));
        self.watch_keys(tables.into_iter().chain([WatchKey::new(Table::Services, SERVERS, false)]))
    }
}
