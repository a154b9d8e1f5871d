//! The intentions of one destination, stored so that changing one source does not copy the others.

use std::cmp::Reverse;
use std::sync::Arc;

use imbl::OrdMap;
use lictor_peering::PeerSources;
use lictor_types::namespace_wildcard::{ENABLING_META, OWNER_META};
use lictor_types::{Index, Intention, ServiceIntentions, SourceIntention};

use crate::tables::{Key, lowercase};

#[derive(Clone)]
pub(crate) struct Destination {
    /// The entry without its sources.
    head: Arc<ServiceIntentions>,
    /// By name in lower case.
    sources: OrdMap<Key, Arc<SourceIntention>>,
    /// The sources of peers, if there are any. No released query returns them.
    pub(super) peers: Option<Arc<PeerSources>>,
    /// The number of sources with L7 permissions.
    with_permissions: usize,
    /// Whether normalizing the entry would not change it. Only a restored entry can be otherwise.
    is_normal: bool,
}

impl Destination {
    pub(super) fn new(mut entry: ServiceIntentions, is_normal: bool) -> Self {
        let sources = std::mem::take(&mut entry.sources);
        let with_permissions = sources.iter().filter(|source| !source.permissions.is_empty()).count();
        let sources = sources.into_iter().map(|source| (lowercase(&source.name), Arc::new(source))).collect();
        Self { head: Arc::new(entry), sources, peers: None, with_permissions, is_normal }
    }

    pub(crate) fn name(&self) -> &str {
        &self.head.name
    }

    pub(crate) fn modify_index(&self) -> Index {
        self.head.modify_index
    }

    /// Whether its name and its sources may be `NAMESPACE_*`.
    pub(crate) fn may_have_patterns(&self) -> bool {
        self.head.meta.contains_key(ENABLING_META)
    }

    /// Whether the entry of its namespace applies where it has no matching source.
    pub(super) fn inherits(&self) -> bool {
        self.may_have_patterns() || self.head.meta.contains_key(OWNER_META)
    }

    /// Whether any source has L7 permissions.
    pub(crate) fn has_permissions(&self) -> bool {
        let mut of_peers = self.peers.iter().flat_map(|peers| peers.values().flatten());
        self.with_permissions > 0 || of_peers.any(|source| !source.permissions.is_empty())
    }

    pub(crate) fn peers(&self) -> Option<&PeerSources> {
        self.peers.as_deref()
    }

    /// The intentions whose source is of `peer`.
    pub(crate) fn intentions_of_peer(&self, peer: &str) -> impl Iterator<Item = Intention> + use<'_> {
        self.peers().and_then(|peers| peers.get(peer)).into_iter().flatten().map(|source| self.joined(source))
    }

    /// The whole entry, with the most specific sources first.
    pub(crate) fn entry(&self) -> ServiceIntentions {
        let mut sources: Vec<_> = self.sources.values().map(|source| (**source).clone()).collect();
        sources.sort_by_key(|source| Reverse(source.precedence));
        ServiceIntentions { sources, ..(*self.head).clone() }
    }

    /// All intentions, by source name.
    pub(crate) fn intentions(&self) -> impl Iterator<Item = Intention> + use<'_> {
        self.sources.values().map(|source| self.joined(source))
    }

    /// The intention with exactly this source.
    pub(crate) fn intention(&self, source: &str) -> Option<Intention> {
        self.source(source).map(|source| self.joined(source))
    }

    pub(super) fn is_normal(&self) -> bool {
        self.is_normal
    }

    pub(crate) fn len(&self) -> usize {
        self.sources.len()
    }

    pub(crate) fn source(&self, name: &str) -> Option<&SourceIntention> {
        self.sources.get(&lowercase(name)).map(|source| &**source)
    }

    pub(crate) fn source_keys(&self) -> impl Iterator<Item = &Key> {
        self.sources.keys()
    }

    /// Adds or replaces a source at `index`.
    pub(super) fn insert(&mut self, source: SourceIntention, index: Index) {
        self.remove(&source.name, index);
        self.with_permissions += usize::from(!source.permissions.is_empty());
        self.sources.insert(lowercase(&source.name), Arc::new(source));
        Arc::make_mut(&mut self.head).modify_index = index;
    }

    /// Removes a source at `index`, and returns whether it existed.
    pub(super) fn remove(&mut self, name: &str, index: Index) -> bool {
        let Some(old) = self.sources.remove(&lowercase(name)) else { return false };
        self.with_permissions -= usize::from(!old.permissions.is_empty());
        Arc::make_mut(&mut self.head).modify_index = index;
        true
    }

    fn joined(&self, source: &SourceIntention) -> Intention {
        let own_meta = source.user_meta();

        Intention {
            destination: self.head.name.clone(),
            source: source.clone(),
            create_index: self.head.create_index,
            modify_index: self.head.modify_index,
            meta: if own_meta.is_empty() { self.head.meta.clone() } else { own_meta },
        }
    }
}
