//! The member table: compact slots, indexed by name.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};
use std::sync::Arc;
use std::time::Duration;

use hashbrown::HashTable;

use crate::record::{Record, RecordPool};

/// A member's SWIM state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Life {
    /// Responds to probes.
    Alive,
    /// Failed a probe, and may still refute.
    Suspect,
    /// Declared dead.
    Dead,
    /// Left gracefully.
    Left,
    /// Dead or left for so long that it is no longer gossiped. The incarnation is retained so that a stale `alive`
    /// cannot resurrect it.
    Forgotten,
}

/// A member's Serf status, as shown to operators.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Status {
    /// The member is alive.
    Alive,
    /// A graceful leave is in progress.
    Leaving,
    /// The member has left.
    Left,
    /// The member stopped responding without leaving.
    Failed,
}

impl Status {
    /// Serf's name for the status.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Alive => "alive",
            Self::Leaving => "leaving",
            Self::Left => "left",
            Self::Failed => "failed",
        }
    }

    /// Serf's numeric code for the status.
    pub const fn number(self) -> u8 {
        match self {
            Self::Alive => 1,
            Self::Leaving => 2,
            Self::Left => 3,
            Self::Failed => 4,
        }
    }
}

/// A timestamp in tenths of a second since startup: precise enough for timeouts of seconds to hours, in half the space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Moment(u32);

impl Moment {
    pub(crate) fn of(now: Duration) -> Self {
        Self(u32::try_from(now.as_millis() / 100).unwrap_or(u32::MAX))
    }

    /// How long ago it was, within a tenth of a second.
    pub(crate) fn age(self, now: Duration) -> Duration {
        Duration::from_millis(u64::from(Self::of(now).0.saturating_sub(self.0)) * 100)
    }
}

/// Number of members sampled to estimate a buffer size.
const MEASURED: usize = 16;

/// Per-member state.
#[derive(Clone, Debug)]
pub(crate) struct Slot {
    pub(crate) record: Arc<Record>,
    /// The Lamport time of the member's last join or leave.
    pub(crate) status_time: u64,
    pub(crate) incarnation: u32,
    /// When `life` changed last.
    pub(crate) changed: Moment,
    pub(crate) life: Life,
    pub(crate) status: Status,
}

impl Slot {
    /// Whether the failure detector considers the member dead or left.
    pub(crate) fn is_gone(&self) -> bool {
        matches!(self.life, Life::Dead | Life::Left | Life::Forgotten)
    }
}

/// Index into the member table. Reused after the member is reaped.
pub(crate) type SlotIndex = u32;

/// A map keyed by slot index.
pub(crate) type SlotMap<T> = HashMap<SlotIndex, T, BuildHasherDefault<SlotHasher>>;

/// Hasher for slot indexes. They are assigned locally and sequentially, so HashDoS resistance is not needed.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SlotHasher(u64);

impl Hasher for SlotHasher {
    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.write_u32((*byte).into());
        }
    }

    fn write_u32(&mut self, number: u32) {
        // Fibonacci hashing spreads consecutive indexes.
        self.0 = (self.0 ^ u64::from(number)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

/// All members, by name and by slot index.
#[derive(Debug)]
pub(crate) struct Members {
    pool: RecordPool,
    slots: Vec<Option<Slot>>,
    by_name: HashTable<SlotIndex>,
    free: Vec<SlotIndex>,
}

impl Members {
    pub(crate) fn new(pool: RecordPool) -> Self {
        Self { pool, slots: Vec::new(), by_name: HashTable::new(), free: Vec::new() }
    }

    pub(crate) fn pool(&self) -> &RecordPool {
        &self.pool
    }

    pub(crate) fn len(&self) -> usize {
        self.by_name.len()
    }

    pub(crate) fn reserve(&mut self, more: usize) {
        self.slots.reserve_exact(more);
        let slots = &self.slots;
        self.by_name.reserve(more, |index| hash_of(slots, *index));
    }

    pub(crate) fn index_of(&self, name: &str) -> Option<SlotIndex> {
        let hash = self.pool.hash_name(name);
        self.by_name.find(hash, |index| self.is_named(*index, name)).copied()
    }

    /// Looks up a name, trying slot `guess` first: member lists tend to arrive in the same order.
    pub(crate) fn index_near(&self, name: &str, guess: SlotIndex) -> Option<SlotIndex> {
        if self.is_named(guess, name) { Some(guess) } else { self.index_of(name) }
    }

    fn is_named(&self, index: SlotIndex, name: &str) -> bool {
        matches!(self.slots.get(index as usize), Some(Some(slot)) if slot.record.is_named(name))
    }

    pub(crate) fn get(&self, index: SlotIndex) -> Option<&Slot> {
        self.slots.get(index as usize).and_then(Option::as_ref)
    }

    pub(crate) fn get_mut(&mut self, index: SlotIndex) -> Option<&mut Slot> {
        self.slots.get_mut(index as usize).and_then(Option::as_mut)
    }

    /// Adds a member whose name is not in the table.
    pub(crate) fn insert(&mut self, slot: Slot) -> SlotIndex {
        let hash = slot.record.name_hash();
        let index = match self.free.pop() {
            Some(index) => {
                self.slots[index as usize] = Some(slot);
                index
            }
            None => {
                self.slots.push(Some(slot));
                (self.slots.len() - 1) as SlotIndex
            }
        };
        let slots = &self.slots;
        self.by_name.insert_unique(hash, index, |index| hash_of(slots, *index));
        index
    }

    pub(crate) fn remove(&mut self, index: SlotIndex) -> Option<Slot> {
        let slot = self.slots.get_mut(index as usize)?.take()?;
        if let Ok(entry) = self.by_name.find_entry(slot.record.name_hash(), |it| *it == index) {
            entry.remove();
        }
        self.free.push(index);
        Some(slot)
    }

    /// The maximum of `size` over the first few members, as an estimate for preallocation.
    pub(crate) fn largest_of_first(&self, size: impl Fn(&Record) -> usize) -> usize {
        self.iter().take(MEASURED).map(|(_, slot)| size(&slot.record)).max().unwrap_or_default()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (SlotIndex, &Slot)> + Clone {
        self.slots.iter().enumerate().filter_map(|(index, slot)| Some((index as SlotIndex, slot.as_ref()?)))
    }
}

fn hash_of(slots: &[Option<Slot>], index: SlotIndex) -> u64 {
    slots[index as usize].as_ref().map_or(0, |slot| slot.record.name_hash())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::Versions;
    use crate::wire::swim::Alive;

    fn slot(pool: &RecordPool, node: &str) -> Slot {
        let address = "10.0.0.1:8301".parse().unwrap();
        Slot {
            record: pool.record(&Alive { incarnation: 1, node, address, meta: b"", versions: Versions::default() }),
            status_time: 0,
            incarnation: 1,
            changed: Moment::of(Duration::ZERO),
            life: Life::Alive,
            status: Status::Alive,
        }
    }

    #[test]
    fn members_are_found_by_name_until_they_are_removed() {
        let pool = RecordPool::new();
        let mut members = Members::new(pool.clone());
        let indexes: Vec<_> = (0..100).map(|number| members.insert(slot(&pool, &format!("n{number}")))).collect();
        assert_eq!(members.index_of("n42"), Some(indexes[42]));
        assert_eq!(members.index_near("n42", indexes[42]), Some(indexes[42]));
        assert_eq!(members.index_near("n42", indexes[41]), Some(indexes[42]));
        members.remove(indexes[42]);
        assert_eq!((members.index_of("n42"), members.len()), (None, 99));
        assert_eq!(members.insert(slot(&pool, "again")), indexes[42], "a free slot is reused");
        assert_eq!(members.index_of("again"), Some(indexes[42]));
    }

    #[test]
    fn slot_fits_in_32_bytes() {
        assert!(size_of::<Option<Slot>>() <= 32, "{}", size_of::<Option<Slot>>());
    }
}
