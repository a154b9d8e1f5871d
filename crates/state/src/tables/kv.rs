//! Key/value entries.
//!
//! Invariants
//! - Writing an identical entry is a no-op: it takes no new index and wakes no watches.
//! - A delete leaves a tombstone, so a blocking query's index never decreases. Tombstones are reaped oldest first,
//!   and leave their index to the prefixes that had them (see `kv_reaped`).
//! - `lock_index` counts lock acquisitions and only grows while the key exists. No write, release or session
//!   invalidation resets it.

use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use imbl::{OrdMap, OrdSet};
use lictor_types::address_table;
use lictor_types::command::Effect;
use lictor_types::command::{KvCommand, KvVerb};
use lictor_types::{ApiError, Index, KvEntry, Timestamp};
use minicbor::{Decode, Encode};

use super::kv_blocks::{Blocks, span};
use super::kv_reaped::{ReapedPrefixes, common_prefix};
use super::lock_delays::LockDelays;
use super::sessions::Sessions;
use super::{Key, under};
use crate::changes::{Commit, Table};
use crate::indexes::Indexes;

/// Tombstone retention, which exceeds the longest blocking query.
pub(crate) const TOMBSTONE_AGE_MAX: Duration = Duration::from_secs(15 * 60);
/// Maximum number of tombstones. The oldest are reaped first.
pub(crate) const TOMBSTONES_MAX: usize = 256 * 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub(crate) struct Tombstone {
    #[n(0)]
    pub(crate) index: Index,
    #[n(1)]
    pub(crate) time: Timestamp,
}

/// A stored entry. It omits the key, which the map already holds, to save memory with many keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StoredEntry {
    lock_index: u64,
    flags: u64,
    value: Box<[u8]>,
    session: Option<Key>,
    create_index: Index,
    pub(crate) modify_index: Index,
}

impl StoredEntry {
    /// Converts to the API form.
    pub(crate) fn entry(&self, key: &str) -> KvEntry {
        KvEntry { value: self.value.to_vec(), ..self.without_value(key) }
    }

    /// Converts to the API form, without the value.
    pub(crate) fn without_value(&self, key: &str) -> KvEntry {
        KvEntry {
            lock_index: self.lock_index,
            key: key.to_owned(),
            flags: self.flags,
            value: Vec::new(),
            session: self.session.as_deref().map(str::to_owned),
            create_index: self.create_index,
            modify_index: self.modify_index,
        }
    }

    pub(crate) fn value(&self) -> &[u8] {
        &self.value
    }

    /// The session that holds the lock; empty for none.
    pub(crate) fn holder(&self) -> &str {
        self.session.as_deref().unwrap_or_default()
    }
}

#[derive(Clone, Default)]
pub(crate) struct Kv {
    rows: OrdMap<Key, Arc<StoredEntry>>,
    /// Session and key, of every lock that is held.
    held: OrdSet<(Key, Key)>,
    tombstones: OrdMap<Key, Tombstone>,
    tombstones_by_index: OrdSet<(Index, Key)>,
    /// The index of the last tombstone that was reaped.
    reaped: Index,
    /// `None` while a server may be of 0.5.0 or older. For those, `reaped` counts for every prefix.
    pub(crate) reaped_prefixes: Option<ReapedPrefixes>,
    blocks: Blocks,
    /// The rows and tombstones of the address table, by the index of their last change.
    address_changes: OrdSet<(Index, Key)>,
}

/// The contents of a write.
#[derive(Clone, Copy)]
pub(crate) struct Content<'a> {
    pub(crate) key: &'a str,
    pub(crate) value: &'a [u8],
    pub(crate) flags: u64,
}

/// The result of trying to acquire a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Locking {
    /// The lock was acquired.
    Taken,
    /// Another session holds the lock.
    HeldByOther,
    /// A lock-delay is active.
    Delayed,
}

/// The sessions and lock-delays that govern lock acquisition.
#[derive(Clone, Copy)]
pub(crate) struct Holders<'a> {
    pub(crate) sessions: &'a Sessions,
    pub(crate) delays: &'a LockDelays,
}

/// The lock holder after a write.
enum Holder<'a> {
    /// The current holder.
    AsBefore,
    Session(&'a str),
    Nobody,
}

impl Kv {
    pub(crate) fn apply(
        &mut self,
        commit: &mut Commit,
        indexes: &mut Indexes,
        holders: Holders<'_>,
        command: &KvCommand,
    ) -> Result<Effect, ApiError> {
        let key = command.key.as_str();
        if key.is_empty() && command.verb != KvVerb::DeleteTree {
            return Err(ApiError::bad_request("Missing key name"));
        }
        let content = Content { key, value: &command.value, flags: command.flags };
        let applied = match &command.verb {
            KvVerb::Set => {
                self.set(commit, indexes, content);
                true
            }
            KvVerb::Cas(expected) => self.set_if(commit, indexes, content, *expected),
            KvVerb::Lock(session) => self.lock(commit, indexes, holders, content, session)? == Locking::Taken,
            KvVerb::Unlock(session) => self.unlock(commit, indexes, content, session)?,
            KvVerb::Delete => {
                self.remove(commit, indexes, key);
                true
            }
            KvVerb::DeleteCas(expected) => self.remove_if(commit, indexes, key, *expected),
            KvVerb::DeleteTree => {
                self.remove_under(commit, indexes, key);
                true
            }
        };
        Ok(if applied { Effect::Applied } else { Effect::NotApplied })
    }

    pub(crate) fn set(&mut self, commit: &mut Commit, indexes: &mut Indexes, content: Content<'_>) {
        // A plain write preserves the lock, whose index is the holder's fencing token.
        self.store(commit, indexes, content, &Holder::AsBefore);
    }

    /// Check-and-set: writes if the modify index equals `expected` (0 for a missing key). Returns whether it did.
    pub(crate) fn set_if(
        &mut self,
        commit: &mut Commit,
        indexes: &mut Indexes,
        content: Content<'_>,
        expected: Index,
    ) -> bool {
        let fits = self.rows.get(content.key).map(|entry| entry.modify_index).unwrap_or_default() == expected;
        if fits {
            self.set(commit, indexes, content);
        }
        fits
    }

    /// Acquires the lock for a session and writes. If the session already holds it, this only writes.
    pub(crate) fn lock(
        &mut self,
        commit: &mut Commit,
        indexes: &mut Indexes,
        holders: Holders<'_>,
        content: Content<'_>,
        session: &str,
    ) -> Result<Locking, ApiError> {
        if session.is_empty() {
            return Err(missing_session());
        }
        if holders.delays.is_delayed(content.key, commit.now) {
            return Ok(Locking::Delayed);
        }
        if holders.sessions.get(session).is_none() {
            return Err(ApiError::failed(format!("invalid session {session:?}")));
        }
        let holder = self.rows.get(content.key).map_or("", |stored| stored.holder());
        if !holder.is_empty() && holder != session {
            return Ok(Locking::HeldByOther);
        }
        self.store(commit, indexes, content, &Holder::Session(session));
        Ok(Locking::Taken)
    }

    /// Releases a session's lock and writes. Returns whether the session held it.
    pub(crate) fn unlock(
        &mut self,
        commit: &mut Commit,
        indexes: &mut Indexes,
        content: Content<'_>,
        session: &str,
    ) -> Result<bool, ApiError> {
        if session.is_empty() {
            return Err(missing_session());
        }
        let holds = self.rows.get(content.key).is_some_and(|stored| stored.holder() == session);
        if holds {
            self.store(commit, indexes, content, &Holder::Nobody);
        }
        Ok(holds)
    }

    fn store(&mut self, commit: &mut Commit, indexes: &mut Indexes, content: Content<'_>, holder: &Holder<'_>) {
        let old = self.rows.get(content.key);
        let held_before = old.and_then(|old| old.session.clone());
        let session = match holder {
            Holder::AsBefore => held_before.clone(),
            Holder::Session(session) => Some(Key::from(*session)),
            Holder::Nobody => None,
        };
        let is_taken = session.is_some() && session != held_before;
        if old.is_some_and(|old| *old.value == *content.value && old.flags == content.flags) && session == held_before {
            return;
        }
        let stored = StoredEntry {
            lock_index: old.map_or(0, |old| old.lock_index) + u64::from(is_taken),
            flags: content.flags,
            value: content.value.into(),
            session,
            create_index: old.map_or(commit.at, |old| old.create_index),
            modify_index: commit.at,
        };
        let key = Key::from(content.key);
        self.put(key.clone(), stored);
        indexes.changed(commit, Table::Kv, key);
    }

    /// Inserts a row and updates the index of held locks.
    fn put(&mut self, key: Key, stored: StoredEntry) {
        self.set_tombstone(&key, None);
        let (session, index) = (stored.session.clone(), stored.modify_index);
        let old = self.rows.insert(key.clone(), Arc::new(stored));
        self.move_address_change(&key, old.as_ref().map(|old| old.modify_index), Some(index));
        let before = old.and_then(|old| old.session.clone());
        self.update_block(&key, index);
        if before == session {
            return;
        }
        if let Some(before) = before {
            self.held.remove(&(before, key.clone()));
        }
        if let Some(session) = session {
            self.held.insert((session, key));
        }
    }

    /// The keys that a session holds, in order.
    pub(crate) fn held_by(&self, session: &str) -> Vec<Key> {
        let session = Key::from(session);
        let start = (session.clone(), Key::from(""));
        self.held.range(start..).take_while(|(of, _)| *of == session).map(|(_, key)| key.clone()).collect()
    }

    /// Releases the lock of an invalidated session.
    pub(crate) fn release_lock(&mut self, commit: &mut Commit, indexes: &mut Indexes, key: &Key) {
        if let Some(stored) = self.rows.get(key) {
            let stored = StoredEntry { session: None, modify_index: commit.at, ..(**stored).clone() };
            self.put(key.clone(), stored);
            indexes.changed(commit, Table::Kv, key.clone());
        }
    }

    pub(crate) fn remove(&mut self, commit: &mut Commit, indexes: &mut Indexes, key: &str) {
        if let Some(stored) = self.rows.remove(key) {
            let key = Key::from(key);
            if let Some(session) = &stored.session {
                self.held.remove(&(session.clone(), key.clone()));
            }
            self.move_address_change(&key, Some(stored.modify_index), None);
            self.set_tombstone(&key, Some(Tombstone { index: commit.at, time: commit.now }));
            indexes.changed(commit, Table::Kv, key);
        }
    }

    /// Deletes the entry if its modify index equals `expected`. Returns whether the key is now absent.
    pub(crate) fn remove_if(&mut self, commit: &mut Commit, indexes: &mut Indexes, key: &str, expected: Index) -> bool {
        let fits = self.rows.get(key).is_none_or(|entry| entry.modify_index == expected);
        if fits {
            self.remove(commit, indexes, key);
        }
        fits
    }

    /// Removes everything that starts with `prefix`.
    pub(crate) fn remove_under(&mut self, commit: &mut Commit, indexes: &mut Indexes, prefix: &str) {
        let keys: Vec<Key> = under(&self.rows, prefix).map(|(key, _)| key.clone()).collect();
        for key in keys {
            self.remove(commit, indexes, &key);
        }
    }

    /// Sets or clears the tombstone of a key.
    fn set_tombstone(&mut self, key: &Key, tombstone: Option<Tombstone>) {
        if let Some(old) = self.tombstones.remove(key) {
            self.tombstones_by_index.remove(&(old.index, key.clone()));
            self.move_address_change(key, Some(old.index), None);
        }
        if let Some(tombstone) = tombstone {
            self.tombstones.insert(key.clone(), tombstone);
            self.tombstones_by_index.insert((tombstone.index, key.clone()));
            self.move_address_change(key, None, Some(tombstone.index));
            self.update_block(key, tombstone.index);
        }
    }

    fn update_block(&mut self, key: &Key, index: Index) {
        let Self { rows, tombstones, blocks, .. } = self;
        blocks.changed(key, index, &|start, end| highest_index(rows, tombstones, "", start, end));
    }

    fn move_address_change(&mut self, key: &Key, from: Option<Index>, to: Option<Index>) {
        if key.starts_with(address_table::PREFIX) {
            if let Some(from) = from {
                self.address_changes.remove(&(from, key.clone()));
            }
            self.address_changes.extend(to.map(|to| (to, key.clone())));
        }
    }

    /// The keys of the address table that were written or deleted after `index`, oldest first.
    pub(crate) fn address_changes_after(&self, index: Index) -> impl Iterator<Item = &(Index, Key)> {
        self.address_changes.range((Index(index.0.saturating_add(1)), Key::default())..)
    }

    /// The index of the newest row or tombstone of the address table.
    pub(crate) fn last_address_change(&self) -> Index {
        self.address_changes.get_max().map(|(index, _)| *index).unwrap_or_default()
    }

    /// Reaps tombstones that exceed the age or count limit.
    pub(crate) fn reap(&mut self, now: Timestamp) {
        while let Some((index, key)) = self.tombstones_by_index.get_min().cloned() {
            let is_old = self.tombstones.get(&key).is_none_or(|it| now.since(it.time) > TOMBSTONE_AGE_MAX);
            if !is_old && self.tombstones.len() <= TOMBSTONES_MAX {
                break;
            }
            self.set_tombstone(&key, None);
            self.blocks.reaped(&key);
            self.reaped = self.reaped.max(index);
            self.mark_reaped(&key, index);
        }
    }

    /// Makes the tombstones that are reaped from now on count only for their own prefixes.
    pub(crate) fn begin_reaped_prefixes(&mut self) {
        if self.reaped_prefixes.is_none() {
            self.reaped_prefixes.get_or_insert_default().floor = self.reaped;
        }
    }

    fn mark_reaped(&mut self, key: &Key, index: Index) {
        let Some(prefixes) = &mut self.reaped_prefixes else { return };
        // They are older, and either covered by what follows or without an entry.
        prefixes.remove_above(key);

        let neighbours = [self.rows.get_prev(key), self.rows.get_next(key)].into_iter().flatten();
        let closest = neighbours.map(|(other, stored)| (common_prefix(key, other), stored.modify_index)).max();
        // A newer neighbour gives these prefixes a higher index anyway.
        if let Some((prefix, written)) = closest
            && written < index
        {
            prefixes.insert(prefix, index);
        }
    }

    pub(crate) fn get(&self, key: &str) -> Option<&StoredEntry> {
        self.rows.get(key).map(|stored| &**stored)
    }

    /// The entries whose key starts with `prefix`, in order.
    pub(crate) fn under<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = (&'a str, &'a StoredEntry)> {
        under(&self.rows, prefix).map(|(key, stored)| (&**key, &**stored))
    }

    /// Likewise, shared with the table. A write replaces the pointer of its entry.
    pub(crate) fn shared_under(&self, prefix: &str) -> Vec<(Key, Arc<StoredEntry>)> {
        under(&self.rows, prefix).map(|(key, stored)| (key.clone(), Arc::clone(stored))).collect()
    }

    /// The entries from the key `start` on, in order.
    pub(crate) fn entries_from<'a>(
        &'a self,
        start: &str,
    ) -> impl Iterator<Item = (&'a str, &'a StoredEntry)> + use<'a> {
        let rows = self.rows.range::<_, Key>((Bound::Included(Key::from(start)), Bound::Unbounded));
        rows.map(|(key, stored)| (&**key, &**stored))
    }

    /// Their keys.
    pub(crate) fn keys_from<'a>(&'a self, start: &str) -> impl Iterator<Item = &'a str> + use<'a> {
        self.entries_from(start).map(|(key, _)| key)
    }

    /// The index of the last change under a prefix, including deletions. Falls back to the table's index.
    pub(crate) fn index_under(&self, prefix: &str, indexes: &Indexes) -> Index {
        if prefix.is_empty() {
            return indexes.of_table(Table::Kv);
        }
        let scan = |start: &str, end: Option<&str>| highest_index(&self.rows, &self.tombstones, prefix, start, end);
        let Some(index) = self.blocks.highest_under(prefix, &scan) else { return indexes.of_table(Table::Kv) };

        index.max(self.reaped_prefixes.as_ref().map_or(self.reaped, |prefixes| prefixes.index_under(prefix)))
    }

    pub(crate) fn rows(&self) -> impl ExactSizeIterator<Item = KvEntry> {
        self.rows.iter().map(|(key, stored)| stored.entry(key))
    }

    pub(crate) fn tombstones(&self) -> impl ExactSizeIterator<Item = (&Key, &Tombstone)> {
        self.tombstones.iter()
    }

    pub(crate) fn reaped(&self) -> Index {
        self.reaped
    }

    pub(crate) fn restore_entry(&mut self, entry: KvEntry) {
        let KvEntry { lock_index, key, flags, value, session, create_index, modify_index } = entry;
        let session = session.map(Key::from);
        self.put(
            key.into(),
            StoredEntry { lock_index, flags, value: value.into(), session, create_index, modify_index },
        );
    }

    pub(crate) fn restore_tombstone(&mut self, key: &str, tombstone: Tombstone) {
        self.set_tombstone(&Key::from(key), Some(tombstone));
    }

    pub(crate) fn restore_reaped(&mut self, reaped: Index) {
        self.reaped = reaped;
    }
}

/// The highest index of the entries and tombstones from `start` up to `end` that have `prefix`.
fn highest_index(
    rows: &OrdMap<Key, Arc<StoredEntry>>,
    tombstones: &OrdMap<Key, Tombstone>,
    prefix: &str,
    start: &str,
    end: Option<&str>,
) -> Option<Index> {
    let written = span(rows, prefix, start, end).map(|stored| stored.modify_index);
    written.chain(span(tombstones, prefix, start, end).map(|tombstone| tombstone.index)).max()
}

fn missing_session() -> ApiError {
    ApiError::failed("missing session")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_with_keys_has_the_index_of_its_own_last_change_at_any_age() {
        let mut store = crate::Store::new();
        store.kv.begin_reaped_prefixes();
        let mut last_changes = std::collections::BTreeMap::new();

        for step in 2..8_000_u64 {
            let random =
                step.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29).wrapping_mul(0xbf58_476d_1ce4_e5b9) >> 32;
            let key = format!("{}/{}", ["a", "é", "è"][random as usize % 3], random / 3 % 900);
            let now = Timestamp(0).after(Duration::from_secs(step * 100));
            let mut commit = Commit::new(Index(step), now, now);

            store.kv.reap(now);
            if store.kv.get(&key).is_some() {
                store.kv.remove(&mut commit, &mut store.indexes, &key);
            } else {
                store.kv.set(&mut commit, &mut store.indexes, Content { key: &key, value: b"", flags: 0 });
            }
            for prefix in (1..=key.len()).filter_map(|length| key.get(..length)) {
                last_changes.insert(prefix.to_owned(), Index(step));
            }

            if step % 500 == 0 {
                let restored = crate::Store::restore(&store.snapshot()).unwrap();
                for (prefix, index) in last_changes.iter().filter(|(prefix, _)| store.kv.under(prefix).next().is_some())
                {
                    let indexes = [&store, &restored].map(|state| state.kv.index_under(prefix, &state.indexes));
                    assert_eq!(indexes, [*index; 2], "{prefix} at {step}");
                }
            }
        }

        let mut released = store.clone();
        released.kv.reaped_prefixes = None;
        assert_eq!(store.hash(), released.hash());

        store.kv.remove_under(&mut Commit::new(Index(8_000), Timestamp(0), Timestamp(0)), &mut store.indexes, "");
        store.kv.reap(Timestamp(u64::MAX / 2));
        assert_eq!(store.kv.reaped_prefixes.unwrap().marks().len(), 0);
    }

    #[test]
    fn prefix_index_equals_a_full_scan_through_writes_deletes_and_reaping() {
        let (mut kv, mut indexes) = (Kv::default(), Indexes::default());
        for step in 2..6_000_u64 {
            let random = step.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
            let key = format!("{}/{:03}", random % 3, random / 3 % 900);
            let now = Timestamp(0).after(Duration::from_secs(step));
            let mut commit = Commit::new(Index(step), now, now);
            kv.reap(now);
            match random / 7 % 4 {
                0 => kv.remove(&mut commit, &mut indexes, &key),
                _ => kv.set(&mut commit, &mut indexes, Content { key: &key, value: b"", flags: step }),
            }
            if step % 23 != 0 {
                continue;
            }
            for prefix in ["0/", "1/", "2", "1/3", "2/88", "3"] {
                let scanned = highest_index(&kv.rows, &kv.tombstones, prefix, prefix, None);
                let expected = scanned.map_or(indexes.of_table(Table::Kv), |index| index.max(kv.reaped));
                assert_eq!(kv.index_under(prefix, &indexes), expected, "{prefix} at {step}");
            }
        }
        assert!(kv.reaped > Index(0));
    }
}
