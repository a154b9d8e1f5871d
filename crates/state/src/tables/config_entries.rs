//! Config entries, by kind and name.
//!
//! Invariants
//! - Names are unique per kind and case-insensitive, like service names.

use std::ops::Bound;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use lictor_types::Index;
use lictor_types::config_entry::{ConfigEntry, ConfigKind, MESH_NAME, PROXY_DEFAULTS_NAME};
use lictor_types::policy::{Body, DecodeError, KindView, Mesh, ProxyDefaults};

use super::{Key, lowercase};
use crate::chain;
use crate::changes::Table;
use crate::indexes::Indexes;

#[derive(Clone, Default)]
pub(crate) struct ConfigEntries {
    rows: OrdMap<Key, Arc<Row>>,
    /// Target service, then name and kind of each router, splitter and resolver that sends requests to it.
    referrers: OrdSet<(Key, Key, &'static str)>,
}

/// An entry with its view, which is decoded once.
pub(crate) struct Row {
    pub(crate) entry: ConfigEntry,
    /// Without the fields that cannot be decoded. Only a write may rely on it without a look at `problem`.
    pub(crate) body: Body,
    pub(crate) problem: Option<DecodeError>,
}

impl Row {
    pub(crate) fn new(entry: ConfigEntry) -> Self {
        let (body, problem) = entry.readable_body();

        Self { entry, body, problem }
    }

    /// `None` for an entry of another kind.
    pub(crate) fn view<V: KindView>(&self) -> Option<&V> {
        V::within(&self.body)
    }

    /// Like [`Self::view`], for an entry that grants something. One that cannot be decoded grants nothing.
    pub(crate) fn grants<V: KindView>(&self) -> Option<&V> {
        self.view().filter(|_| self.problem.is_none())
    }
}

/// The key of an entry. An empty name gives the key prefix of the kind.
pub(crate) fn config_key(kind: ConfigKind, name: &str) -> Key {
    Key::from(format!("{kind}/{}", name.to_ascii_lowercase()))
}

impl ConfigEntries {
    pub(crate) fn row(&self, kind: ConfigKind, name: &str) -> Option<&Arc<Row>> {
        self.rows.get(&config_key(kind, name))
    }

    pub(crate) fn get(&self, kind: ConfigKind, name: &str) -> Option<&ConfigEntry> {
        self.row(kind, name).map(|row| &row.entry)
    }

    pub(crate) fn view<V: KindView>(&self, name: &str) -> Option<&V> {
        self.row(V::KIND, name)?.view()
    }

    /// The `proxy-defaults` entry.
    pub(crate) fn proxy_defaults(&self) -> Option<&ProxyDefaults> {
        self.view(PROXY_DEFAULTS_NAME)
    }

    /// The `mesh` entry.
    pub(crate) fn mesh(&self) -> Option<&Mesh> {
        self.view(MESH_NAME)
    }

    /// Why the entry cannot be decoded, if it exists and cannot.
    pub(crate) fn problem(&self, kind: ConfigKind, name: &str) -> Option<&DecodeError> {
        self.row(kind, name)?.problem.as_ref()
    }

    /// The entries of a kind, by name.
    pub(crate) fn of_kind(&self, kind: ConfigKind) -> impl Iterator<Item = &Row> {
        let first = config_key(kind, "");
        let from_there = self.rows.range::<_, str>((Bound::Included(&*first), Bound::Unbounded));
        from_there.map(|(_, row)| &**row).take_while(move |row| row.entry.kind == kind)
    }

    /// The services with a router, splitter or resolver that sends requests to `service`. All names are in lower case.
    pub(crate) fn referrers_of(&self, service: &str) -> impl Iterator<Item = &Key> + use<'_> {
        let service = Key::from(service);
        let from_there = self.referrers.range((service.clone(), Key::default(), "")..);
        from_there.take_while(move |(target, ..)| *target == service).map(|(_, referrer, _)| referrer)
    }

    pub(crate) fn insert(&mut self, row: Arc<Row>) {
        self.remove(row.entry.kind, &row.entry.name);
        self.referrers.extend(references(&row));
        self.rows.insert(config_key(row.entry.kind, &row.entry.name), row);
    }

    pub(crate) fn remove(&mut self, kind: ConfigKind, name: &str) {
        let Some(old) = self.rows.remove(&config_key(kind, name)) else { return };
        for reference in references(&old) {
            self.referrers.remove(&reference);
        }
    }

    pub(crate) fn rows(&self) -> impl ExactSizeIterator<Item = &ConfigEntry> {
        self.rows.values().map(|row| &row.entry)
    }

    /// The entry's modify index, or the table's last deletion if it does not exist.
    pub(crate) fn index_of(&self, kind: ConfigKind, name: &str, indexes: &Indexes) -> Index {
        self.get(kind, name).map_or_else(|| indexes.of_extinction(Table::ConfigEntries), |entry| entry.modify_index)
    }
}

/// An entry's rows in the index of referrers.
fn references(Row { entry, body, .. }: &Row) -> impl Iterator<Item = (Key, Key, &'static str)> {
    let targets = entry.kind.is_of_chain().then(|| chain::referenced(body)).into_iter().flatten();
    targets.map(|target| (lowercase(&target), lowercase(&entry.name), entry.kind.as_str()))
}
