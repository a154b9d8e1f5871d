//! Interned member records: name, address, tags and protocol versions.
//!
//! Invariants
//! - A record is immutable: a member with new tags has a new record.
//! - Equal records in one `RecordPool` share an allocation while any reference exists. Ten thousand simulated members
//!   in one process therefore hold ten thousand records, not a hundred million.

use std::collections::hash_map::RandomState;
use std::fmt;
use std::hash::BuildHasher;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};

use hashbrown::HashTable;
use parking_lot::Mutex;

use crate::wire::Versions;
use crate::wire::swim::{Alive, FixedOffsets, encode_fixed};
use crate::wire::tags::{self, Tags};

/// A member's name, address, tags and protocol versions.
pub struct Record {
    /// The pre-encoded fixed part of the push/pull entry, which contains the name and metadata.
    bytes: Box<[u8]>,
    offsets: FixedOffsets,
    versions: Versions,
    address: SocketAddr,
    name_hash: u64,
    record_hash: u64,
}

impl fmt::Debug for Record {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} at {}", self.name(), self.address)
    }
}

impl Record {
    /// The member's name.
    pub fn name(&self) -> &str {
        std::str::from_utf8(self.name_bytes()).unwrap_or_default()
    }

    fn name_bytes(&self) -> &[u8] {
        &self.bytes[usize::from(self.offsets.name_start)..usize::from(self.offsets.name_end)]
    }

    /// The name as MessagePack.
    pub(crate) fn encoded_name(&self) -> &[u8] {
        &self.bytes[usize::from(self.offsets.encoded_name_starts)..usize::from(self.offsets.name_end)]
    }

    /// The member's tags, encoded.
    pub fn meta(&self) -> &[u8] {
        &self.bytes[usize::from(self.offsets.meta_start)..usize::from(self.offsets.meta_end)]
    }

    /// The member's tags.
    pub fn tags(&self) -> Tags {
        tags::decode(self.meta())
    }

    /// The advertise address for UDP and TCP.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The supported protocol versions.
    pub fn versions(&self) -> Versions {
        self.versions
    }

    pub(crate) fn name_hash(&self) -> u64 {
        self.name_hash
    }

    /// The part of a push/pull's state that only changes with the record.
    pub(crate) fn fixed(&self) -> &[u8] {
        &self.bytes
    }

    pub(crate) fn is_named(&self, name: &str) -> bool {
        self.name_bytes() == name.as_bytes()
    }

    /// Whether this record matches `alive`.
    pub(crate) fn matches_alive(&self, alive: &Alive<'_>) -> bool {
        self.address == alive.address
            && self.versions == alive.versions
            && self.is_named(alive.node)
            && self.meta() == alive.meta
    }
}

/// Interns records. Clones share the same table.
#[derive(Clone, Default)]
pub struct RecordPool {
    hasher: RandomState,
    interned: Arc<Mutex<InternedRecords>>,
}

#[derive(Default)]
struct InternedRecords {
    records: HashTable<(u64, Weak<Record>)>,
    /// Table size at which dead weak references are swept.
    sweep_at: usize,
}

/// Minimum table size for a sweep.
const SMALLEST_SWEEP: usize = 256;

impl fmt::Debug for RecordPool {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("RecordPool").finish_non_exhaustive()
    }
}

impl RecordPool {
    /// An empty pool.
    pub fn new() -> Self {
        Self::default()
    }

    pub(crate) fn hash_name(&self, name: &str) -> u64 {
        self.hasher.hash_one(name)
    }

    /// Returns the interned record for `alive`.
    pub(crate) fn record(&self, alive: &Alive<'_>) -> Arc<Record> {
        let versions = alive.versions.bytes();
        let record_hash = self.hasher.hash_one((alive.node, alive.address, alive.meta, versions));
        let mut interned = self.interned.lock();
        let found = interned.records.find(record_hash, |(hash, record)| {
            *hash == record_hash && record.upgrade().is_some_and(|it| it.matches_alive(alive))
        });
        if let Some(record) = found.and_then(|(_, record)| record.upgrade()) {
            return record;
        }
        let mut bytes = Vec::with_capacity(alive.node.len() + alive.meta.len() + 96);
        let offsets = encode_fixed(alive, &mut bytes);
        let record = Arc::new(Record {
            bytes: bytes.into_boxed_slice(),
            offsets,
            versions: alive.versions,
            address: alive.address,
            name_hash: self.hash_name(alive.node),
            record_hash,
        });
        if interned.records.len() >= interned.sweep_at.max(SMALLEST_SWEEP) {
            interned.records.retain(|(_, record)| record.strong_count() > 0);
            interned.sweep_at = 2 * interned.records.len();
        }
        let entry = (record.record_hash, Arc::downgrade(&record));
        interned.records.insert_unique(record_hash, entry, |(hash, _)| *hash);
        record
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_records_share_one_allocation() {
        let pool = RecordPool::new();
        let address = "10.0.0.1:8301".parse().unwrap();
        let alive = Alive { incarnation: 1, node: "a", address, meta: b"web", versions: Versions::default() };
        let first = pool.record(&alive);
        assert!(Arc::ptr_eq(&first, &pool.record(&Alive { incarnation: 9, ..alive.clone() })));
        assert!(!Arc::ptr_eq(&first, &pool.record(&Alive { meta: b"db", ..alive.clone() })));
        assert_eq!((first.name(), first.meta(), first.address()), ("a", &b"web"[..], address));
        assert!(first.matches_alive(&alive));
    }

    #[test]
    fn unreferenced_records_are_swept() {
        let pool = RecordPool::new();
        let address = "10.0.0.1:8301".parse().unwrap();
        for number in 0..10_000 {
            let node = format!("node-{number}");
            let versions = Versions::default();
            pool.record(&Alive { incarnation: 1, node: &node, address, meta: b"", versions });
        }
        assert!(pool.interned.lock().records.len() <= 2 * SMALLEST_SWEEP);
    }
}
