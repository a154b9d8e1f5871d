//! Reads of the route table. Its storage is the KV table: design/decisions/0076.
//!
//! Invariants
//! - A scope without its header has no rows for a reader.
//! - Reading a scope and comparing two of its states copy no value, and compare only values that were written.

use std::cmp::Ordering;
use std::sync::Arc;

use lictor_types::route_table::{HEADER_ROW, Scope};

use crate::access::Authorized;
use crate::changes::Table;
use crate::published::Published;
use crate::tables::Key;
use crate::tables::kv::StoredEntry;
use crate::watches::{Watch, WatchKey};

/// The rows of a scope in one state. It shares them with the store.
#[derive(Default)]
pub struct StoredScope {
    prefix_bytes: usize,
    /// By key.
    entries: Vec<(Key, Arc<StoredEntry>)>,
}

/// A row that differs between two states.
#[derive(Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RowChange<'a> {
    /// The row's name.
    pub name: &'a str,
    /// Its earlier value, if it had one.
    pub before: Option<&'a [u8]>,
    /// Its later value, unless it was deleted.
    pub after: Option<&'a [u8]>,
}

impl Published {
    /// The rows of `scope`. Only a change inside the scope wakes `watch` for them.
    pub fn scope(&self, scope: &Authorized<Scope>, watch: &mut Watch) -> StoredScope {
        let prefix = scope.get().prefix();
        watch.add(vec![WatchKey::new(Table::Kv, &prefix, true)]);
        let store = self.load();
        let is_complete = store.kv.get(&scope.get().key(HEADER_ROW)).is_some();
        let entries = if is_complete { store.kv.shared_under(&prefix) } else { Vec::new() };
        StoredScope { prefix_bytes: prefix.len(), entries }
    }
}

impl StoredScope {
    /// The names and values, by name.
    pub fn rows(&self) -> impl Iterator<Item = (&str, &[u8])> {
        self.entries.iter().map(|(key, stored)| (&key[self.prefix_bytes..], stored.value()))
    }

    /// How this state differs from an `earlier` one of the same scope, by name.
    pub fn changes_since<'a>(&'a self, earlier: &'a Self) -> Vec<RowChange<'a>> {
        let (mut old, mut new) = (earlier.entries.iter().peekable(), self.entries.iter().peekable());
        let mut changes = Vec::new();
        loop {
            let (key, order) = match (old.peek().copied(), new.peek().copied()) {
                (Some((_, before)), Some((_, after))) if Arc::ptr_eq(before, after) => {
                    old.next();
                    new.next();
                    continue;
                }
                (Some((before, _)), Some((after, _))) => (before.min(after), before.cmp(after)),
                (Some((key, _)), None) => (key, Ordering::Less),
                (None, Some((key, _))) => (key, Ordering::Greater),
                (None, None) => return changes,
            };
            let before = old.next_if(|_| order.is_le()).map(|(_, stored)| stored.value());
            let after = new.next_if(|_| order.is_ge()).map(|(_, stored)| stored.value());
            if before != after {
                changes.push(RowChange { name: &key[self.prefix_bytes..], before, after });
            }
        }
    }
}
