//! Reads of peerings. Internal.

mod callers;
mod exports;
mod federation;
mod gateway_writes;
mod gateways;
mod imports;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::sync::Arc;

use lictor_peering::names::service_of_import;
use lictor_peering::{Peering, PeeringStatus, StreamStatus};
use lictor_types::Index;

use crate::changes::Table;
use crate::published::Published;
use crate::store::{INITIAL_INDEX, Store};
use crate::watches::{Watch, WatchKey};

#[doc(hidden)]
impl Store {
    /// The peering with this name.
    pub fn peering(&self, name: &str) -> Option<&Arc<Peering>> {
        self.peerings.get(name)
    }

    /// Whether the log has had an entry of peering, so that every server must know them.
    pub fn has_peered(&self) -> bool {
        self.indexes.of_table(Table::Peerings) > Index(0)
    }

    /// All peerings, by name.
    pub fn peerings(&self) -> impl ExactSizeIterator<Item = &Arc<Peering>> {
        self.peerings.rows()
    }

    /// The named peering, or all, without their secrets and their streams.
    pub fn peering_statuses(&self, name: Option<&str>) -> (Index, Vec<PeeringStatus>) {
        let selected = self.peerings().filter(|peering| name.is_none_or(|name| name == peering.name));
        let statuses = selected.map(|stored| {
            let mut peering = Peering { secrets: Default::default(), ..Peering::clone(stored) };
            if let Some(dialing) = &mut peering.dialing {
                dialing.sealed_secret.clear();
                dialing.spent = None;
            }
            let imported: BTreeSet<&str> = self.import_names(&stored.name).map(service_of_import).collect();
            PeeringStatus {
                imported: imported.into_iter().map(str::to_owned).collect(),
                exported: if stored.state.is_closed() { Vec::new() } else { self.exported_to(&stored.name) },
                peering,
                stream: StreamStatus::default(),
            }
        });
        (self.highest_index(&[Table::Peerings]), statuses.collect())
    }
}

impl Store {
    fn highest_index(&self, tables: &[Table]) -> Index {
        tables.iter().map(|table| self.indexes.of_table(*table)).fold(self.floor.max(INITIAL_INDEX), Index::max)
    }
}

#[doc(hidden)]
impl Published {
    /// Watches the named peering, or all.
    pub fn watch_peerings(&self, name: Option<&str>) -> Watch {
        self.watch_keys([WatchKey::new(Table::Peerings, name.unwrap_or_default(), name.is_none())])
    }
}

impl Published {
    fn watch_keys(&self, keys: impl IntoIterator<Item = WatchKey>) -> Watch {
        let mut watch = self.watches().empty();
        watch.add(keys.into_iter().collect());
        watch
    }
}
