//! The intentions entry that each destination should have under `Namespaced` naming. Pure.
//!
//! Invariant: a change between expanded and stored wildcards removes the old form only after the new one is stored.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};

use lictor_crds::v1alpha1::ConsulDatacenter;
use lictor_peering::PeerSources;
use lictor_types::intention::WILDCARD;
use lictor_types::namespaced::{join, split};

use super::authorize::{Owners, is_outside};
use super::entry::intentions_json;
use super::peer_sources;
use super::plan::Entry;
use super::resource::Resource;
use super::wildcards::{self, Sources};

/// The resources for all services of a namespace, and the services that exist.
pub(super) struct Intentions<'a, 's> {
    /// By namespace.
    wildcards: BTreeMap<&'a str, Wildcard<'a>>,
    services: &'s BTreeSet<String>,
    owners: &'s Owners,
    /// Whether the servers get `NAMESPACE_*` as it is.
    stores_wildcards: bool,
}

struct Wildcard<'a> {
    resource: &'a Resource,
    /// `None` while its spec is rejected and it has no entry of its own: each entry then keeps the sources that it has
    /// from this resource.
    sources: Option<Sources>,
    /// Servers that store these also store wildcards, so they are never expanded.
    peers: PeerSources,
    /// Whether it has an entry of its own.
    is_stored: bool,
    /// The expansion, which all destinations without a resource of their own share.
    expanded: OnceCell<Option<String>>,
}

impl<'a, 's> Intentions<'a, 's> {
    pub(super) fn new(services: &'s BTreeSet<String>, owners: &'s Owners, stores_wildcards: bool) -> Self {
        Self { wildcards: BTreeMap::new(), services, owners, stores_wildcards }
    }

    /// Adds the resource for all services of `namespace`. An accepted one replaces a rejected one.
    pub(super) fn add(
        &mut self,
        datacenter: &ConsulDatacenter,
        namespace: &'a str,
        resource: &'a Resource,
        is_accepted: bool,
        stored: Option<&str>,
    ) {
        let sources = is_accepted.then(|| resource.body().map(Sources::of).unwrap_or_default());
        let sources = sources.or_else(|| stored.map(Sources::of));
        let peers = if is_accepted { peer_sources::desired(datacenter, resource) } else { peer_sources::of(stored) };
        let is_stored = stored.is_some();
        if is_accepted || !self.wildcards.contains_key(namespace) {
            self.wildcards
                .insert(namespace, Wildcard { resource, sources, peers, is_stored, expanded: OnceCell::new() });
        }
    }

    /// Expands `body` in place of the sources of a rejected resource. Returns whether `resource` is the
    /// wildcard of `namespace`.
    pub(super) fn replace_sources(&mut self, namespace: &str, resource: &Resource, body: &str) -> bool {
        let wildcard = self.wildcards.get_mut(namespace).filter(|wildcard| wildcard.resource.id() == resource.id());
        let Some(wildcard) = wildcard else { return false };

        wildcard.sources = Some(Sources::of(body));
        true
    }

    /// The services that a wildcard has as its destination.
    pub(super) fn destinations(&self) -> impl Iterator<Item = &'s String> {
        self.wildcards.keys().flat_map(|namespace| wildcards::in_namespace(self.services, namespace))
    }

    /// The destinations of the form `NAMESPACE_*`.
    pub(super) fn patterns(&self) -> impl Iterator<Item = &'a String> {
        self.wildcards.values().map(|wildcard| &wildcard.resource.target)
    }

    /// The resource for all services of the namespace of `destination`.
    pub(super) fn wildcard_of(&self, destination: &str) -> Option<&'a Resource> {
        Some(self.wildcard(destination)?.resource)
    }

    /// The entry of an accepted resource that names one destination, or `*`.
    pub(super) fn with(&self, resource: &Resource, stored: Option<&str>) -> Option<String> {
        let body = resource.body();
        if self.wildcard(&resource.target).is_none() && !body.is_some_and(wildcards::may_occur_in) {
            return body.map(str::to_owned);
        }
        self.merge(&resource.target, body.map(Sources::of).as_ref(), stored)
    }

    /// The entry of a destination without an accepted resource. The sources of `holder`, if any, stay as they are stored.
    pub(super) fn without(&self, destination: &str, stored: Option<&str>, holder: Option<&str>) -> Option<Entry> {
        if wildcards::namespace_of(destination).is_some() {
            let wildcard = self.wildcard(destination).filter(|_| self.stores_wildcards)?;
            let body = peer_sources::add(destination, wildcard.sources.as_ref()?.unexpanded(), &wildcard.peers)?;
            return Some(Entry { body, owner: wildcard.resource.id() });
        }
        if let Some(holder) = holder {
            let sources = stored.and_then(|stored| Sources::recover(stored, destination));
            let peers = peer_sources::of(stored);
            if sources.is_some() || !peers.is_empty() {
                let body = peer_sources::add(destination, self.merge(destination, sources.as_ref(), stored), &peers)?;
                return Some(Entry { body, owner: holder.to_owned() });
            }
        }
        let needs_entry = self.services.contains(destination) && self.expands(destination, stored);
        let wildcard = self.wildcard(destination).filter(|_| needs_entry)?;
        let body = match &wildcard.sources {
            Some(sources) => {
                let expanded = wildcard
                    .expanded
                    .get_or_init(|| wildcards::merge(destination, &[sources], self.services, self.owners));
                intentions_json(destination, expanded.as_deref()?)
            }
            None => self.merge(destination, None, stored)?,
        };
        Some(Entry { body, owner: wildcard.resource.id() })
    }

    fn wildcard(&self, destination: &str) -> Option<&Wildcard<'a>> {
        self.wildcards.get(split(destination)?.0).filter(|_| !is_outside(self.owners, destination))
    }

    /// Whether the entry of `destination` gets the expansion, or retains it until its wildcard has an entry.
    fn expands(&self, destination: &str, stored: Option<&str>) -> bool {
        let pending = self.wildcard(destination).filter(|wildcard| !wildcard.is_stored);
        !self.stores_wildcards || pending.and_then(|it| Sources::recover(stored?, &it.resource.target)).is_some()
    }

    fn merge(&self, destination: &str, own: Option<&Sources>, stored: Option<&str>) -> Option<String> {
        if !self.expands(destination, stored) {
            return own?.unexpanded();
        }
        let wildcard = self.wildcard(destination);
        let last_good = wildcard
            .filter(|it| it.sources.is_none())
            .and_then(|_| Sources::recover(stored?, &join(split(destination)?.0, WILDCARD)));
        let inherited = wildcard.and_then(|it| it.sources.as_ref()).or(last_good.as_ref());
        let resources: Vec<_> = own.into_iter().chain(inherited).collect();
        Some(intentions_json(destination, &wildcards::merge(destination, &resources, self.services, self.owners)?))
    }
}
