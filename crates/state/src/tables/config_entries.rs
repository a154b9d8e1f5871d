//! Config entries, by kind and name.
//!
//! Invariants
//! - Names are unique per kind and case-insensitive, like service names.

use std::ops::Bound;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use lictor_types::Index;
use lictor_types::config_entry::{ConfigEntry, ConfigKind, PROXY_DEFAULTS_NAME};

use super::{Key, lowercase};
use crate::chain;
use crate::changes::Table;
use crate::indexes::Indexes;

#[derive(Clone, Default)]
pub(crate) struct ConfigEntries {
    rows: OrdMap<Key, Arc<ConfigEntry>>,
    /// Target service, then name and kind of each router, splitter and resolver that sends requests to it.
    referrers: OrdSet<(Key, Key, &'static str)>,
}

/// The key of an entry. An empty name gives the key prefix of the kind.
pub(crate) fn config_key(kind: ConfigKind, name: &str) -> Key {
    Key::from(format!("{kind}/{}", name.to_ascii_lowercase()))
}

impl ConfigEntries {
    pub(crate) fn get(&self, kind: ConfigKind, name: &str) -> Option<&Arc<ConfigEntry>> {
        self.rows.get(&config_key(kind, name))
    }

    /// The `service-defaults` entry of a service.
    pub(crate) fn service_defaults(&self, service: &str) -> Option<&Arc<ConfigEntry>> {
        self.get(ConfigKind::ServiceDefaults, service)
    }

    /// The `proxy-defaults` entry.
    pub(crate) fn proxy_defaults(&self) -> Option<&Arc<ConfigEntry>> {
        self.get(ConfigKind::ProxyDefaults, PROXY_DEFAULTS_NAME)
    }

    /// The entries of a kind, by name.
    pub(crate) fn of_kind(&self, kind: ConfigKind) -> impl Iterator<Item = &Arc<ConfigEntry>> {
        let first = config_key(kind, "");
        let from_there = self.rows.range::<_, str>((Bound::Included(&*first), Bound::Unbounded));
        from_there.map(|(_, entry)| entry).take_while(move |entry| entry.kind == kind)
    }

    /// The services with a router, splitter or resolver that sends requests to `service`. All names are in lower case.
    pub(crate) fn referrers_of(&self, service: &str) -> impl Iterator<Item = &Key> + use<'_> {
        let service = Key::from(service);
        let from_there = self.referrers.range((service.clone(), Key::default(), "")..);
        from_there.take_while(move |(target, ..)| *target == service).map(|(_, referrer, _)| referrer)
    }

    pub(crate) fn insert(&mut self, entry: ConfigEntry) {
        self.remove(entry.kind, &entry.name);
        self.referrers.extend(references(&entry));
        self.rows.insert(config_key(entry.kind, &entry.name), Arc::new(entry));
    }

    pub(crate) fn remove(&mut self, kind: ConfigKind, name: &str) {
        let Some(old) = self.rows.remove(&config_key(kind, name)) else { return };
        for reference in references(&old) {
            self.referrers.remove(&reference);
        }
    }

    pub(crate) fn rows(&self) -> impl ExactSizeIterator<Item = &ConfigEntry> {
        self.rows.values().map(|entry| &**entry)
    }

    /// The entry's modify index, or the table's last deletion if it does not exist.
    pub(crate) fn index_of(&self, kind: ConfigKind, name: &str, indexes: &Indexes) -> Index {
        self.get(kind, name).map_or_else(|| indexes.of_extinction(Table::ConfigEntries), |entry| entry.modify_index)
    }
}

/// An entry's rows in the index of referrers.
fn references(entry: &ConfigEntry) -> impl Iterator<Item = (Key, Key, &'static str)> {
    let targets = entry.kind.is_of_chain().then(|| chain::referenced(entry)).into_iter().flatten();
    targets.map(|target| (lowercase(&target), lowercase(&entry.name), entry.kind.as_str()))
}
