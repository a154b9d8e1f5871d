//! What the token of a namespace's [viewer](lictor_types::viewer) may read.
//!
//! Invariant: of other namespaces, it reads only what every pod's proxy does: a service by its name, and the tables.

use std::collections::BTreeSet;

use lictor_types::intention::WILDCARD;
use lictor_types::namespaced::join;
use lictor_types::route_table::{Scope, ScopeOwner};
use lictor_types::{Access, Resource, Token, address_table, viewer};

use super::grant::{Limits, SIDECAR_SUFFIX};
use crate::store::Store;
use crate::tables::{Key, lowercase};

/// What a namespace has, in lower case.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Viewer {
    pub(super) namespace: String,
    /// With its wildcard.
    services: BTreeSet<Key>,
    nodes: BTreeSet<Key>,
}

impl Viewer {
    pub(super) fn of(store: &Store, token: &Token) -> Option<Self> {
        let namespace = viewer::namespace_of(token)?;
        let wildcard = Key::from(join(namespace, WILDCARD));
        let mut services = store.expand(std::iter::once(wildcard.clone()));
        services.retain(|service| store.service_owner(service).is_none());
        let claims = store.cluster.claims.iter().filter(|(_, owner)| ***owner == *namespace);
        services.extend(claims.map(|(service, _)| service.clone()).chain([wildcard]));
        let instances = services.iter().flat_map(|service| store.services.of_service(service));
        let nodes = instances.map(|(node, _)| node.clone()).collect();
        Some(Self { namespace: namespace.to_owned(), services, nodes })
    }

    pub(super) fn permits(&self, resource: Resource, name: &str, access: Access, limits: Limits) -> bool {
        match resource {
            _ if access == Access::Write => false,
            Resource::Service => !limits.no_catalog_reads || self.has_service(name),
            Resource::Node => !limits.no_catalog_reads || self.has_node(name),
            Resource::Intention => self.has_service(name),
            Resource::Key => match Scope::of_key(name).as_ref().and_then(|(scope, _)| scope.owner()) {
                Some(ScopeOwner::Gateway(service)) => self.has_service(service),
                Some(ScopeOwner::Service(..)) => true,
                _ => name.starts_with(address_table::PREFIX),
            },
            _ => false,
        }
    }

    pub(super) fn has_service(&self, name: &str) -> bool {
        let name = lowercase(name);
        self.services.contains(&name) || name.strip_suffix(SIDECAR_SUFFIX).is_some_and(|it| self.services.contains(it))
    }

    fn has_node(&self, name: &str) -> bool {
        self.nodes.contains(&lowercase(name))
    }
}
