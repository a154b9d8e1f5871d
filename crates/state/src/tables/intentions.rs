//! Intentions: one entry per destination with all its sources.
//!
//! Invariants
//! - Destinations, and the sources within one, are unique and case-insensitive, like service names.
//! - Sources are sorted, the most specific first, with their precedence; an entry has at least one, or a peer's.
//! - A source with L7 permissions has the L4 action deny, and its destination uses HTTP.

mod destination;

use std::cmp::Reverse;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use lictor_peering::names::is_label;
use lictor_peering::{PeerSources, PeeredIntentions, SetIntentions};
use lictor_types::command::{Effect, IntentionDelete, IntentionUpsert, IntentionsDelete, IntentionsSet};
use lictor_types::intention::{Action, WILDCARD, precedence};
use lictor_types::namespace_wildcard::{ENABLING_META, namespace_of, pattern_for};
use lictor_types::{ApiError, Index, Intention, ServiceIntentions, SourceIntention};

pub(crate) use destination::Destination;

use super::config_entries::ConfigEntries;
use super::{Key, lowercase};
use crate::chain;
use crate::changes::{Commit, Table};
use crate::indexes::Indexes;

#[derive(Clone, Default)]
pub(crate) struct Intentions {
    rows: OrdMap<Key, Destination>,
    /// Source and destination of every intention.
    by_source: OrdSet<(Key, Key)>,
}

/// The key of the entry of a destination.
pub(crate) fn intentions_key(destination: &str) -> Key {
    Key::from(destination.to_ascii_lowercase())
}

impl Intentions {
    pub(crate) fn get(&self, destination: &str) -> Option<&Destination> {
        self.rows.get(&intentions_key(destination))
    }

    pub(crate) fn rows(&self) -> impl ExactSizeIterator<Item = &Destination> {
        self.rows.values()
    }

    /// The intentions with exactly this source.
    pub(crate) fn of_source(&self, source: &str) -> impl Iterator<Item = Intention> + use<'_> {
        let source = lowercase(source);
        let pairs = self.by_source.range((source.clone(), Key::default())..).take_while(move |(of, _)| *of == source);
        pairs.filter_map(|(source, destination)| self.rows.get(destination)?.intention(source))
    }

    /// The entry for all services of the namespace of `destination`, unless an entry of the API replaces it.
    pub(crate) fn inherited(&self, destination: &str) -> Option<&Destination> {
        self.get(&pattern_for(destination)?).filter(|_| self.get(destination).is_none_or(Destination::inherits))
    }

    /// The entry's modify index, or the table's last deletion if it does not exist.
    pub(crate) fn index_of(&self, destination: &str, indexes: &Indexes) -> Index {
        self.get(destination).map_or_else(|| indexes.of_extinction(Table::Intentions), Destination::modify_index)
    }

    /// Restores an entry from a snapshot. Older snapshots may have entries that differ only in case. They are merged,
    /// and a source on which they conflict is denied.
    pub(crate) fn restore(&mut self, mut entry: ServiceIntentions) {
        let key = intentions_key(&entry.name);
        if let Some(other) = self.rows.get(&key).map(Destination::entry) {
            entry.sources.extend(other.sources);
            entry.create_index = entry.create_index.min(other.create_index);
            entry.modify_index = entry.modify_index.max(other.modify_index);
        }
        sort_sources(&mut entry.sources);
        entry.sources.dedup_by(|other, retained| {
            let is_same = other.name.eq_ignore_ascii_case(&retained.name);
            if is_same && (other.action, &other.permissions) != (retained.action, &retained.permissions) {
                (retained.action, retained.permissions) = (Action::Deny, Vec::new());
            }
            is_same
        });
        self.replace(&key, Some(entry));
    }

    pub(crate) fn set_entry(
        &mut self,
        commit: &mut Commit,
        indexes: &mut Indexes,
        config: &ConfigEntries,
        command: &IntentionsSet,
    ) -> Result<Effect, ApiError> {
        let stored = self.get(&command.entry.name).map(Destination::modify_index).unwrap_or_default();
        if command.cas.is_some_and(|expected| expected != stored) {
            return Ok(Effect::NotApplied);
        }
        let entry = normalize(command.entry.clone(), config)?;
        self.store(commit, indexes, entry, None);
        Ok(Effect::Applied)
    }

    /// Like [`Self::set_entry`], with sources of peers.
    pub(crate) fn set_peered(
        &mut self,
        commit: &mut Commit,
        indexes: &mut Indexes,
        config: &ConfigEntries,
        SetIntentions { intentions, cas }: &SetIntentions,
    ) -> Result<Effect, ApiError> {
        let PeeredIntentions { mut entry, mut peers } = intentions.clone();
        if cas.is_some_and(|expected| {
            expected != self.get(&entry.name).map(Destination::modify_index).unwrap_or_default()
        }) {
            return Ok(Effect::NotApplied);
        }
        for (peer, sources) in &mut peers {
            if !is_label(peer) {
                return Err(ApiError::bad_request(format!(
                    "Sources: {peer:?} is not the name of a peer; a Peer has no wildcard"
                )));
            }
            *sources =
                normalize(ServiceIntentions { sources: std::mem::take(sources), ..entry.clone() }, config)?.sources;
        }
        if !entry.sources.is_empty() || peers.is_empty() {
            entry = normalize(entry, config)?;
        }
        self.store(commit, indexes, entry, Some(Arc::new(peers)).filter(|peers| !peers.is_empty()));
        Ok(Effect::Applied)
    }

    /// Sets the sources of peers of a stored entry.
    pub(crate) fn attach_peers(&mut self, destination: &str, peers: Arc<PeerSources>) {
        if let Some(stored) = self.rows.get_mut(&intentions_key(destination)) {
            stored.peers = Some(peers);
        }
    }

    pub(crate) fn delete_entry(
        &mut self,
        commit: &mut Commit,
        indexes: &mut Indexes,
        command: &IntentionsDelete,
    ) -> Effect {
        let stored = self.get(&command.name).map(Destination::modify_index);
        match (command.cas, stored) {
            (Some(expected), Some(stored)) if expected != stored => return Effect::NotApplied,
            (Some(expected), None) if expected != Index(0) => return Effect::NotApplied,
            _ => {}
        }
        self.remove(commit, indexes, &command.name);
        Effect::Applied
    }

    pub(crate) fn upsert(
        &mut self,
        commit: &mut Commit,
        indexes: &mut Indexes,
        config: &ConfigEntries,
        command: &IntentionUpsert,
    ) -> Result<Effect, ApiError> {
        let key = intentions_key(&command.destination);
        let Some(old) = self.rows.get(&key).filter(|old| old.is_normal()) else {
            return self.upsert_in_entry(commit, indexes, config, command);
        };
        let mut source = command.source.clone();
        let before = old.source(&source.name);
        normalize_source(&mut source, old.len() - usize::from(before.is_some()), old.name(), old.may_have_patterns())?;
        stamp(&mut source, before, commit);
        let is_changed = before != Some(&source);
        let (name, mut new) = (lowercase(&source.name), old.clone());
        new.insert(source, commit.at);
        if new.has_permissions() {
            chain::check_permissions(config, new.name()).map_err(ApiError::failed)?;
        }
        if is_changed {
            self.by_source.insert((name, key.clone()));
            self.rows.insert(key.clone(), new);
            indexes.changed(commit, Table::Intentions, key);
        }
        Ok(Effect::Applied)
    }

    /// Upserts by rewriting the whole entry, which creates it or normalizes its other sources.
    fn upsert_in_entry(
        &mut self,
        commit: &mut Commit,
        indexes: &mut Indexes,
        config: &ConfigEntries,
        command: &IntentionUpsert,
    ) -> Result<Effect, ApiError> {
        // One more intention must not detach a service from its namespace's.
        let meta = self.inherited(&command.destination).map(|_| (ENABLING_META.to_owned(), "true".to_owned()));
        let mut entry = self.get(&command.destination).map_or_else(
            || ServiceIntentions {
                kind: ServiceIntentions::KIND.into(),
                name: command.destination.clone(),
                sources: Vec::new(),
                meta: meta.into_iter().collect(),
                create_index: Index(0),
                modify_index: Index(0),
            },
            Destination::entry,
        );
        entry.sources.retain(|source| !source.name.eq_ignore_ascii_case(&command.source.name));
        entry.sources.push(command.source.clone());
        let entry = normalize(entry, config)?;
        self.store(commit, indexes, entry, self.get(&command.destination).and_then(|old| old.peers.clone()));
        Ok(Effect::Applied)
    }

    pub(crate) fn delete(&mut self, commit: &mut Commit, indexes: &mut Indexes, command: &IntentionDelete) -> Effect {
        let key = intentions_key(&command.destination);
        let Some(entry) = self.rows.get_mut(&key) else { return Effect::Applied };
        let is_removed = entry.remove(&command.source, commit.at);
        self.by_source.remove(&(lowercase(&command.source), key.clone()));
        if entry.len() == 0 && entry.peers.is_none() {
            self.remove(commit, indexes, &command.destination);
        } else if is_removed {
            indexes.changed(commit, Table::Intentions, key);
        }
        Effect::Applied
    }

    /// Stores an entry unless it is unchanged. Unchanged sources keep their timestamps.
    fn store(
        &mut self,
        commit: &mut Commit,
        indexes: &mut Indexes,
        mut entry: ServiceIntentions,
        peers: Option<Arc<PeerSources>>,
    ) {
        let old = self.get(&entry.name);
        let has_same_peers = old.and_then(Destination::peers) == peers.as_deref();
        for source in &mut entry.sources {
            stamp(source, old.and_then(|old| old.source(&source.name)), commit);
        }
        if let Some(old) = old.map(Destination::entry) {
            entry.create_index = old.create_index;
            entry.modify_index = old.modify_index;
            if old == entry && has_same_peers {
                return;
            }
        } else {
            entry.create_index = commit.made;
        }
        entry.modify_index = commit.at;
        let key = intentions_key(&entry.name);
        self.replace(&key, Some(entry));
        if let Some(peers) = peers {
            self.attach_peers(&key, peers);
        }
        indexes.changed(commit, Table::Intentions, key);
    }

    fn remove(&mut self, commit: &mut Commit, indexes: &mut Indexes, destination: &str) {
        let key = intentions_key(destination);
        if self.replace(&key, None) {
            indexes.removed(commit, Table::Intentions, key);
        }
    }

    /// Replaces or removes a whole entry. Returns whether there was one.
    fn replace(&mut self, key: &Key, entry: Option<ServiceIntentions>) -> bool {
        let old = self.rows.remove(key);
        for source in old.iter().flat_map(Destination::source_keys) {
            self.by_source.remove(&(source.clone(), key.clone()));
        }
        if let Some(entry) = entry {
            let is_normal = normalize_sources(entry.clone()).is_ok_and(|normal| normal == entry);
            let new = Destination::new(entry, is_normal);
            self.by_source.extend(new.source_keys().map(|source| (source.clone(), key.clone())));
            self.rows.insert(key.clone(), new);
        }
        old.is_some()
    }
}

/// Sets a source's timestamps. An unchanged source keeps them.
fn stamp(source: &mut SourceIntention, before: Option<&SourceIntention>, commit: &Commit) {
    source.created_at = before.map_or(commit.wall, |before| before.created_at);
    source.updated_at = match before {
        Some(before) if is_same_source(before, source) => before.updated_at,
        _ => commit.wall,
    };
}

fn is_same_source(one: &SourceIntention, other: &SourceIntention) -> bool {
    one.name == other.name
        && one.action == other.action
        && one.permissions == other.permissions
        && one.description == other.description
        && one.own_meta == other.own_meta
        && one.precedence == other.precedence
}

/// Normalizes an entry, and checks its L7 permissions against the destination's protocol.
fn normalize(entry: ServiceIntentions, config: &ConfigEntries) -> Result<ServiceIntentions, ApiError> {
    let entry = normalize_sources(entry)?;
    if entry.sources.iter().any(|source| !source.permissions.is_empty()) {
        chain::check_permissions(config, &entry.name).map_err(ApiError::failed)?;
    }
    Ok(entry)
}

/// Checks an entry, computes precedences, and sorts the sources.
fn normalize_sources(mut entry: ServiceIntentions) -> Result<ServiceIntentions, ApiError> {
    let refused = |text: String| Err(ApiError::failed(text));
    if entry.name.is_empty() {
        return refused("Name is required".into());
    }
    let may_have_patterns = entry.meta.contains_key(ENABLING_META);
    if is_partial_wildcard(&entry.name, may_have_patterns) {
        return refused("Name: wildcard character '*' cannot be used with partial values".into());
    }
    if entry.sources.is_empty() {
        return refused("At least one source must be specified".into());
    }
    for (position, source) in entry.sources.iter_mut().enumerate() {
        normalize_source(source, position, &entry.name, may_have_patterns)?;
    }
    entry.kind = ServiceIntentions::KIND.into();
    sort_sources(&mut entry.sources);
    if let Some(pair) = entry.sources.windows(2).find(|pair| pair[0].name.eq_ignore_ascii_case(&pair[1].name)) {
        return refused(format!("Sources define {:?} more than once: keep one of them", pair[0].name));
    }
    Ok(entry)
}

/// Checks the source at `position` of an entry and computes its precedence.
fn normalize_source(
    source: &mut SourceIntention,
    position: usize,
    destination: &str,
    may_have_patterns: bool,
) -> Result<(), ApiError> {
    let refused = |text: String| Err(ApiError::failed(text));
    if source.name.is_empty() {
        return refused(format!("Sources[{position}].Name is required"));
    }
    if is_partial_wildcard(&source.name, may_have_patterns) {
        return refused(format!("Sources[{position}].Name: wildcard character '*' cannot be used with partial values"));
    }
    if source.kind.is_empty() {
        source.kind = SourceIntention::consul_type();
    }
    if source.kind != "consul" {
        return refused(format!("Sources[{position}].Type must be set to 'consul'"));
    }
    if !source.permissions.is_empty() {
        if destination.ends_with(WILDCARD) {
            return refused(format!(
                "Sources[{position}].Permissions cannot be specified on intentions with wildcarded destinations"
            ));
        }
        source.action = Action::Deny;
    }
    for (at, permission) in source.permissions.iter_mut().enumerate() {
        permission
            .normalize()
            .map_err(|problem| ApiError::failed(format!("Sources[{position}].Permissions[{at}].{problem}")))?;
    }
    source.precedence = precedence(&source.name, destination);
    Ok(())
}

/// Sorts sources by precedence, highest first. Names that differ only in case end up adjacent.
fn sort_sources(sources: &mut [SourceIntention]) {
    sources.sort_by_cached_key(|source| (Reverse(source.precedence), source.name.to_ascii_lowercase()));
}

fn is_partial_wildcard(name: &str, may_be_pattern: bool) -> bool {
    name != WILDCARD && name.contains('*') && !(may_be_pattern && namespace_of(name).is_some())
}

/// Sorts intentions, the most specific first.
pub(crate) fn sort(intentions: &mut [Intention]) {
    intentions.sort_by(|one, other| {
        let key = |it: &Intention| (Reverse(it.source.precedence), it.destination.clone(), it.source.name.clone());
        key(one).cmp(&key(other))
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn source_meta_overrides_entry_meta() {
        let entry: ServiceIntentions = serde_json::from_value(serde_json::json!({
            "Name": "api", "Meta": {"of": "all"},
            "Sources": [{"Name": "web", "Action": "allow", "LegacyMeta": {"of": "one"}}, {"Name": "db", "Action": "deny"}]
        }))
        .unwrap();
        let shown: Vec<String> = Destination::new(entry, false).intentions().map(|it| it.meta["of"].clone()).collect();
        assert_eq!(shown, ["all", "one"]);
    }

    /// Servers of 0.1.0 rewrite the whole entry, and must reach the same state and errors.
    #[test]
    fn upsert_of_one_source_equals_rewriting_the_entry() {
        let config = ConfigEntries::default();
        let (mut fast, mut rebuilt) = <(Intentions, Intentions)>::default();
        let (mut fast_indexes, mut rebuilt_indexes) = <(Indexes, Indexes)>::default();
        let sources = [
            r#"{"Name": "web", "Action": "allow"}"#,
            r#"{"Name": "*", "Action": "deny"}"#,
            r#"{"Name": "db", "Action": "deny"}"#,
            r#"{"Name": "db", "Action": "deny"}"#,
            r#"{"Name": "WEB", "Action": "deny", "Description": "respelled"}"#,
            r#"{"Name": "a*", "Action": "deny"}"#,
            r#"{"Name": "db", "Action": "deny", "Type": "other"}"#,
            r#"{"Name": "l7", "Permissions": [{"Action": "allow", "HTTP": {"PathPrefix": "/"}}]}"#,
        ];
        for (step, source) in (2..).zip(sources) {
            let command = IntentionUpsert { destination: "api".into(), source: serde_json::from_str(source).unwrap() };
            let commit = || Commit::new(Index(step), lictor_types::Timestamp(step), lictor_types::Timestamp(step));
            assert_eq!(
                fast.upsert(&mut commit(), &mut fast_indexes, &config, &command),
                rebuilt.upsert_in_entry(&mut commit(), &mut rebuilt_indexes, &config, &command),
                "{source}"
            );
            assert_eq!(fast.get("api").unwrap().entry(), rebuilt.get("api").unwrap().entry(), "{source}");
            assert_eq!(fast_indexes.of_table(Table::Intentions), rebuilt_indexes.of_table(Table::Intentions));
            assert_eq!(fast.by_source, rebuilt.by_source);
        }
        assert!(fast.get("api").unwrap().is_normal());
        assert_eq!(fast.of_source("Web").map(|it| it.source.name).collect::<Vec<_>>(), ["WEB"]);
    }
}
