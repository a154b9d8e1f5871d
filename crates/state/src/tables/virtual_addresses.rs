//! Virtual IP allocation.
//!
//! Invariants
//! - No two services share an offset. An offset is reused only after it is released.
//! - Allocation takes the lowest released offset, or else the next unused one.

use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use lictor_types::gateway::{VIRTUAL_LAST, VirtualAddress};

use super::Key;

#[derive(Clone, Default)]
pub(crate) struct VirtualAddresses {
    /// By service, in lower case.
    rows: OrdMap<Key, Arc<VirtualAddress>>,
    /// Released offsets.
    free: OrdSet<u32>,
    /// The highest offset ever allocated, or 0.
    highest: u32,
}

impl VirtualAddresses {
    pub(crate) fn get(&self, service: &str) -> Option<&Arc<VirtualAddress>> {
        self.rows.get(service)
    }

    /// Whether this many offsets are available.
    pub(crate) fn has_room(&self, for_services: usize) -> bool {
        let never_given = (VIRTUAL_LAST - self.highest) as usize;
        self.free.len() + never_given >= for_services
    }

    /// Allocates an offset. `None` if the range is exhausted.
    pub(crate) fn allocate_offset(&mut self) -> Option<u32> {
        if let Some(offset) = self.free.get_min().copied() {
            self.free.remove(&offset);
            return Some(offset);
        }
        if self.highest == VIRTUAL_LAST {
            return None;
        }
        self.highest += 1;
        Some(self.highest)
    }

    pub(crate) fn insert(&mut self, service: Key, row: VirtualAddress) {
        self.rows.insert(service, Arc::new(row));
    }

    /// Releases a service's offset.
    pub(crate) fn remove(&mut self, service: &str) -> bool {
        let Some(row) = self.rows.remove(service) else { return false };
        self.free.insert(row.place);
        true
    }

    pub(crate) fn rows(&self) -> impl ExactSizeIterator<Item = &VirtualAddress> {
        self.rows.values().map(|row| &**row)
    }

    pub(crate) fn free(&self) -> impl ExactSizeIterator<Item = &u32> {
        self.free.iter()
    }

    pub(crate) fn highest(&self) -> u32 {
        self.highest
    }

    pub(crate) fn restore_free(&mut self, offset: u32) {
        self.free.insert(offset);
    }

    pub(crate) fn restore_highest(&mut self, highest: u32) {
        self.highest = highest.min(VIRTUAL_LAST);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exhausted_range_allocates_again_after_release() {
        let mut addresses = VirtualAddresses::default();
        addresses.restore_highest(VIRTUAL_LAST - 2);
        assert!(addresses.has_room(2) && !addresses.has_room(3));
        assert_eq!(addresses.allocate_offset(), Some(VIRTUAL_LAST - 1));
        assert_eq!(addresses.allocate_offset(), Some(VIRTUAL_LAST));
        assert_eq!(addresses.allocate_offset(), None);
        assert!(!addresses.has_room(1));
        addresses.restore_free(7);
        assert!(addresses.has_room(1));
        assert_eq!((addresses.allocate_offset(), addresses.allocate_offset()), (Some(7), None));
    }
}
