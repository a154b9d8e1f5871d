//! Queries of intentions.
//!
//! Invariants
//! - No `NAMESPACE_*` applies to a machine's service that is merely named like one of that namespace.
//! - Only [`Store::intention_patterns`] returns a `NAMESPACE_*` that the query has not named. Released sidecars,
//!   Envoy and Consul's clients would not match it, so they get an intention for each claimed or registered name.

use std::collections::BTreeSet;

use lictor_types::address_table::POD_UID_META;
use lictor_types::intention::WILDCARD;
use lictor_types::namespace_wildcard::{covering, describe, is_foreign, namespace_of, pattern_for};
use lictor_types::namespaced::join;
use lictor_types::query::{IntentionMatch, IntentionQuery};
use lictor_types::{Answer, Index, Intention, NodeService, Query};

use crate::access::Authorized;
use crate::changes::{Commit, Table};
use crate::query::{Answered, Filter};
use crate::store::Store;
use crate::tables::intentions::{Destination, intentions_key, sort};
use crate::tables::{Key, lowercase};
use crate::watches::WatchKey;

/// Precedes `NAMESPACE_*` in the key that a commit touches when it changes the names in that namespace.
pub(crate) const NAMES_PREFIX: &str = "**";

/// The names in an intention that match `name`, the most specific first.
pub(crate) fn patterns(name: &str) -> impl Iterator<Item = String> + use<> {
    [Some(name.to_owned()), pattern_for(name), Some(WILDCARD.to_owned())].into_iter().flatten()
}

/// The keys of the entries that can apply to calls of `destination`.
pub(crate) fn entry_keys(destination: &str) -> Vec<WatchKey> {
    patterns(destination).map(|name| WatchKey::new(Table::Intentions, &intentions_key(&name), false)).collect()
}

impl Store {
    /// Whether an entry that may have `NAMESPACE_*` is stored.
    #[doc(hidden)]
    pub fn has_namespace_wildcards(&self) -> bool {
        self.intentions.rows().any(Destination::may_have_patterns)
    }

    /// Like [`Store::answer`], but a match by destination leaves `NAMESPACE_*` in the sources.
    #[doc(hidden)]
    pub fn intention_patterns(&self, query: &Authorized<Query>) -> Answered {
        let Query::IntentionMatch(IntentionMatch { by_source: false, name }) = query.get() else {
            return self.answer(query);
        };
        // A sidecar matches a wildcard by the caller's name alone.
        let mut namespaces = self.source_patterns(name).filter_map(|pattern| namespace_of(pattern));
        let expands = namespaces.any(|namespace| self.names_in(namespace).any(|name| self.is_outside(name)));
        Answered { index: self.index(), answer: Answer::Intentions(self.intentions_to(name, expands)), filtered: false }
    }

    pub(crate) fn all_intentions(&self, filter: &mut Filter<'_>) -> Vec<Intention> {
        let destinations = self.expand(self.intentions.rows().map(|entry| lowercase(entry.name())));
        let mut intentions: Vec<_> = destinations.iter().flat_map(|it| self.sources_of(it, true)).collect();
        intentions.retain(|it| filter.may_read_intention(&it.source.name, &it.destination));
        sort(&mut intentions);
        intentions
    }

    pub(crate) fn intention_exact(&self, IntentionQuery { source, destination }: &IntentionQuery) -> (Index, Answer) {
        let index = self.index_of_entries(pattern_for(destination).into_iter().chain([destination.clone()]));
        (index, Answer::Intention(self.intention(source, destination)))
    }

    /// The intentions that could decide a call.
    pub(crate) fn intentions_between(&self, query: &IntentionQuery) -> (Index, Vec<Intention>) {
        let destinations = [&query.destination, WILDCARD].into_iter();
        let intentions = destinations.flat_map(|destination| self.intentions_from(&query.source, destination));
        (self.index_of_entries(patterns(&query.destination)), intentions.collect())
    }

    /// Returns all matching intentions without ACL filtering, because omitting one could turn a deny into an allow.
    pub(crate) fn intention_match(
        &self,
        IntentionMatch { by_source, name }: &IntentionMatch,
    ) -> (Index, Vec<Intention>) {
        let of_table = self.indexes.of_table(Table::Intentions);
        if !by_source {
            // Only the table's index covers the names in a namespace.
            let follows_names =
                self.source_patterns(name).next().is_some() || self.intentions.inherited(name).is_some();
            let index = if follows_names { of_table } else { self.index_of_entries(patterns(name)) };
            return (index, self.intentions_to(name, true));
        }
        let stored = patterns(name).flat_map(|source| self.intentions.of_source(&source));
        let destinations = self.expand(stored.map(|it| lowercase(&it.destination)));
        let mut intentions: Vec<_> = destinations.iter().flat_map(|it| self.intentions_from(name, it)).collect();
        sort(&mut intentions);
        (of_table, intentions)
    }

    /// The keys of the namespaces whose names are among the sources of calls of `destination`.
    pub(crate) fn names_keys(&self, destination: &str) -> Vec<WatchKey> {
        let key = |pattern: &Key| WatchKey::new(Table::Intentions, &format!("{NAMES_PREFIX}{pattern}"), false);
        self.source_patterns(destination).map(key).collect()
    }

    fn source_patterns(&self, destination: &str) -> impl Iterator<Item = &Key> + use<'_> {
        let entries = patterns(destination).filter_map(|name| self.intentions.get(&name));
        let sources = entries.filter(|entry| entry.may_have_patterns()).flat_map(Destination::source_keys);
        sources.filter(|source| namespace_of(source).is_some())
    }

    /// Whether `name` looks like a service of a namespace, but is a machine's.
    fn is_outside(&self, name: &str) -> bool {
        let is_pod = |node: &Key| self.nodes.get(node).is_some_and(|node| node.meta.contains_key(POD_UID_META));
        let mut instances = self.services.of_service(&name.to_ascii_lowercase());
        self.service_owner(name).is_none() && instances.any(|(node, it)| is_unassigned(it) && !is_pod(node))
    }

    /// Records that `instance` was registered or removed, which can take its name out of a namespace, or back.
    pub(crate) fn touch_assignment(&mut self, commit: &mut Commit, instance: &NodeService) {
        let name = instance.name.as_str();
        if name.contains('_') && self.service_owner(name).is_none() && is_unassigned(instance) {
            self.touch_namespace(commit, name);
        }
    }

    /// Records that the service `name` has appeared or is gone. Without a wildcard for it, no index changes, as on a
    /// server of an earlier release.
    pub(crate) fn touch_namespace(&mut self, commit: &mut Commit, name: &str) {
        let Some(pattern) = pattern_for(name) else { return };
        if self.intentions.get(&pattern).is_some() || self.intentions.of_source(&pattern).next().is_some() {
            self.indexes.changed(commit, Table::Intentions, Key::from(format!("{NAMES_PREFIX}{pattern}")));
            self.indexes.changed(commit, Table::Intentions, lowercase(name));
        }
    }

    fn index_of_entries(&self, destinations: impl Iterator<Item = String>) -> Index {
        destinations.map(|name| self.intentions.index_of(&name, &self.indexes)).max().unwrap_or_default()
    }

    /// The intentions of `destination` and of `*`, sorted.
    fn intentions_to(&self, destination: &str, expands: bool) -> Vec<Intention> {
        let destinations = BTreeSet::from([destination, WILDCARD]).into_iter();
        let mut intentions: Vec<_> = destinations.flat_map(|it| self.sources_of(it, expands)).collect();
        sort(&mut intentions);
        intentions
    }

    /// The intentions of `destination` for `source` and for `*`.
    fn intentions_from(&self, source: &str, destination: &str) -> Vec<Intention> {
        BTreeSet::from([source, WILDCARD]).into_iter().filter_map(|it| self.intention(it, destination)).collect()
    }

    /// The intentions of one destination, with those of its namespace.
    fn sources_of(&self, destination: &str, expands: bool) -> Vec<Intention> {
        if !self.entries_of(destination).any(Destination::may_have_patterns) {
            return self.entries_of(destination).flat_map(Destination::intentions).collect();
        }
        let sources = self.entries_of(destination).flat_map(Destination::source_keys).cloned();
        let sources = if expands { self.expand(sources) } else { sources.collect() };
        sources.iter().filter_map(|source| self.intention(source, destination)).collect()
    }

    pub(crate) fn entries_of(&self, destination: &str) -> impl Iterator<Item = &Destination> + use<'_> {
        let inherited = self.intentions.inherited(destination).filter(|_| !self.is_outside(destination));
        self.intentions.get(destination).into_iter().chain(inherited)
    }

    /// The intention of exactly this pair, stored or expanded. `None` also if the source `*` decides for `source`.
    fn intention(&self, source: &str, destination: &str) -> Option<Intention> {
        let applies = |it: &Intention| namespace_of(&it.source.name).is_none() || !self.is_outside(source);
        let matching = |entry: &Destination| patterns(source).filter_map(|name| entry.intention(&name)).find(applies);
        let mut intention = self.entries_of(destination).find_map(matching)?;
        let stored = &mut intention.source;
        if stored.name == WILDCARD && source != WILDCARD {
            return None;
        }
        if !stored.name.eq_ignore_ascii_case(source) || !intention.destination.eq_ignore_ascii_case(destination) {
            stored.description = describe(&stored.description, &stored.name, &intention.destination);
            stored.name = source.to_ascii_lowercase();
            intention.destination = destination.to_ascii_lowercase();
        }
        Some(intention)
    }

    /// Replaces each `NAMESPACE_*` among these lower-case names by the services of its namespace.
    pub(crate) fn expand(&self, names: impl Iterator<Item = Key>) -> BTreeSet<Key> {
        let mut expanded = BTreeSet::new();
        for name in names {
            let Some(namespace) = namespace_of(&name) else {
                expanded.insert(name);
                continue;
            };
            expanded.extend(self.names_in(namespace).filter(|name| !self.is_outside(name)).cloned());
        }
        expanded
    }

    /// The claimed and the registered names that look like services of `namespace`.
    fn names_in<'a>(&'a self, namespace: &'a str) -> impl Iterator<Item = &'a Key> {
        let prefix = Key::from(join(namespace, ""));
        let has_prefix = move |name: &&Key| name.strip_prefix(namespace).is_some_and(|rest| rest.starts_with('_'));
        let claimed = self.cluster.claims.range(prefix.clone()..).map(|(service, _)| service);
        let registered = self.services.per_service().range(prefix..).map(|(service, _)| service);
        let names = claimed.take_while(has_prefix).chain(registered.take_while(has_prefix));
        names.filter(|name| covering(name).is_some() && !name.contains(WILDCARD))
    }
}

/// Whether the name of `instance` has a namespace that its meta does not confirm.
fn is_unassigned(instance: &NodeService) -> bool {
    let meta = |key: &str| instance.meta.get(key).map(String::as_str);
    covering(&instance.name.key()).is_some_and(|namespace| is_foreign(namespace, meta))
}
