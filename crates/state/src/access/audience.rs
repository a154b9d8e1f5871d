//! Which callers get the same result for a query, so that a server can compute it once for all of them.

use lictor_types::{ConfigKind, Query};

use super::Authorized;

/// A set of callers that are authorized for a query and get the same result in every state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Audience {
    /// All of them: the result is not filtered.
    All,
    /// Those who may read every service and node.
    CatalogReaders,
    /// Likewise, but they get no check details.
    RestrictedCatalogReaders,
}

impl Authorized<Query> {
    /// The callers that share this one's result. `None` if it is filtered by this caller's own rules.
    pub fn audience(&self) -> Option<Audience> {
        let query = if let Query::Selected(selection) = &self.value { &selection.query } else { &self.value };
        match query {
            Query::CaRoots
            | Query::ConfigEntry(_)
            | Query::Completed(_)
            | Query::DiscoveryChain(_)
            | Query::IntentionMatch(_)
            | Query::VirtualAddress(_)
            | Query::AddressTable(_) => Some(Audience::All),
            Query::HealthService(_)
            | Query::VirtualAddresses
            | Query::PodAt(_)
            // Transparent sidecars list these for the destinations of terminating gateways.
            | Query::ConfigEntries(ConfigKind::ServiceDefaults | ConfigKind::TerminatingGateway)
                if self.rules.reads_every_instance() =>
            {
                let is_restricted = self.rules.hides_check_details();
                Some(if is_restricted { Audience::RestrictedCatalogReaders } else { Audience::CatalogReaders })
            }
            _ => None,
        }
    }
}
