//! The WAL's in-memory index: each entry's location, and a cache of recent entries.
//!
//! Invariants
//! - Indexes are contiguous.
//! - An entry that is not yet written is in memory.

use std::collections::VecDeque;

use bytes::Bytes;

use super::record::PAGE;

/// The most entries that stay cached once written. Only a follower that lags needs older ones, and the page cache has them.
const CACHED_MAX: usize = 128;

/// Where an entry is on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Location {
    pub segment: u64,
    pub offset: u64,
    pub size: u32,
}

/// The size of consecutive entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::raft) struct Extent {
    pub entries: u64,
    pub bytes: u64,
}

impl Extent {
    /// The space that they take if each has its own fsync, which pads it to a page.
    pub(in crate::raft) fn disk_bytes(self) -> u64 {
        self.bytes + self.entries * PAGE
    }
}

/// A cached entry.
struct Slot {
    /// Distinguishes this entry from one that had the same index before a truncation.
    serial: u64,
    location: Option<Location>,
    body: Bytes,
}

/// An entry as far as the table knows it.
#[derive(Clone, Debug)]
pub(super) enum EntrySource {
    /// In memory.
    Cached(Bytes),
    /// On disk.
    At(Location),
}

/// The index and cache of the log's entries.
pub(super) struct Table {
    first: u64,
    /// The entries from `first` on that are only on disk.
    evicted: VecDeque<Location>,
    /// The entries that follow them.
    cached: VecDeque<Slot>,
    /// For each entry and for the end of the log, the total size of the entries that were added before it.
    offsets: VecDeque<u64>,
    purged: Option<u64>,
    next_serial: u64,
    cached_bytes: usize,
    cache_limit: usize,
}

impl Table {
    pub(super) fn new(cache_limit: usize) -> Self {
        Self {
            first: 0,
            evicted: VecDeque::new(),
            cached: VecDeque::new(),
            offsets: VecDeque::from([0]),
            purged: None,
            next_serial: 0,
            cached_bytes: 0,
            cache_limit,
        }
    }

    fn is_empty(&self) -> bool {
        self.evicted.is_empty() && self.cached.is_empty()
    }

    /// The index after the last entry; `None` in a log that never held one.
    pub(super) fn next(&self) -> Option<u64> {
        if self.is_empty() { self.purged.map(|purged| purged + 1) } else { Some(self.end()) }
    }

    fn end(&self) -> u64 {
        self.first_cached() + self.cached.len() as u64
    }

    fn first_cached(&self) -> u64 {
        self.first + self.evicted.len() as u64
    }

    /// The index of the last entry that is held.
    pub(super) fn last(&self) -> Option<u64> {
        (!self.is_empty()).then(|| self.end() - 1)
    }

    /// The index of the first entry that is held.
    pub(super) fn first(&self) -> Option<u64> {
        (!self.is_empty()).then_some(self.first)
    }

    /// Whether an entry of this index would leave no hole.
    pub(super) fn accepts(&self, index: u64) -> bool {
        self.next().is_none_or(|next| next == index)
    }

    /// Adds an entry and returns its serial.
    pub(super) fn push(&mut self, index: u64, body: Bytes, location: Option<Location>) -> u64 {
        if self.is_empty() {
            self.first = index;
        }
        let serial = self.next_serial;
        self.next_serial += 1;
        self.cached_bytes += body.len();
        self.offsets.push_back(self.offsets[self.offsets.len() - 1] + body.len() as u64);
        self.cached.push_back(Slot { serial, location, body });
        self.evict();
        serial
    }

    /// Notes where an entry was written, unless it was truncated meanwhile.
    pub(super) fn written(&mut self, index: u64, serial: u64, location: Location) {
        let slot = index.checked_sub(self.first_cached()).and_then(|at| self.cached.get_mut(at as usize));
        if let Some(slot) = slot.filter(|slot| slot.serial == serial) {
            slot.location = Some(location);
        }
    }

    /// Evicts written entries, oldest first, until the cache is within its limits.
    pub(super) fn evict(&mut self) {
        while self.cached_bytes > self.cache_limit || self.cached.len() > CACHED_MAX {
            let Some(Slot { location: Some(location), body, .. }) = self.cached.front() else { return };
            self.cached_bytes -= body.len();
            self.evicted.push_back(*location);
            self.cached.pop_front();
        }
    }

    /// Removes the entries from `from` on.
    pub(super) fn truncate(&mut self, from: u64) {
        let (evicted, cached) = self.before(from);
        self.evicted.truncate(evicted);
        self.offsets.truncate(evicted + cached + 1);
        self.cached_bytes -= self.cached.drain(cached..).map(|slot| slot.body.len()).sum::<usize>();
    }

    /// Removes the entries up to and including `through`.
    pub(super) fn purge(&mut self, through: u64) {
        let (evicted, cached) = self.before(through.saturating_add(1));
        self.evicted.drain(..evicted);
        self.evicted.shrink_to(2 * self.evicted.len());
        self.offsets.drain(..evicted + cached);
        self.offsets.shrink_to(2 * self.offsets.len());
        self.cached_bytes -= self.cached.drain(..cached).map(|slot| slot.body.len()).sum::<usize>();
        self.first += (evicted + cached) as u64;
        self.purged = self.purged.max(Some(through));
    }

    /// The size of the entries in `from..to` that are held.
    pub(super) fn extent(&self, from: u64, to: u64) -> Extent {
        let from = from.clamp(self.first, self.end());
        let to = to.clamp(from, self.end());
        let offset = |index: u64| self.offsets[(index - self.first) as usize];
        Extent { entries: to - from, bytes: offset(to) - offset(from) }
    }

    /// The lowest index from which the rest of the log takes at most `disk_bytes`.
    pub(super) fn start_of_newest(&self, disk_bytes: u64) -> u64 {
        let mut candidates = self.first..self.end();
        while !candidates.is_empty() {
            let middle = candidates.start.midpoint(candidates.end);
            if self.extent(middle, u64::MAX).disk_bytes() <= disk_bytes {
                candidates.end = middle;
            } else {
                candidates.start = middle + 1;
            }
        }
        candidates.start
    }

    /// How many evicted and how many cached entries precede `index`.
    fn before(&self, index: u64) -> (usize, usize) {
        let count = (index.clamp(self.first, self.end()) - self.first) as usize;
        (count.min(self.evicted.len()), count.saturating_sub(self.evicted.len()))
    }

    /// The entries of `range` that are held, in order, up to about `byte_limit` bytes but at least one.
    pub(super) fn read(&self, from: u64, to: u64, byte_limit: usize) -> Vec<(u64, EntrySource)> {
        let mut found = Vec::new();
        let mut bytes = 0;
        for index in from.max(self.first)..to.min(self.end()) {
            let at = (index - self.first) as usize;
            let (entry, size) = match self.evicted.get(at) {
                Some(location) => (EntrySource::At(*location), location.size as usize),
                None => {
                    let body = &self.cached[at - self.evicted.len()].body;
                    (EntrySource::Cached(body.clone()), body.len())
                }
            };
            if !found.is_empty() && bytes + size > byte_limit {
                break;
            }
            bytes += size;
            found.push((index, entry));
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOCATION: Location = Location { segment: 1, offset: 4096, size: 10 };

    fn table(limit: usize, entries: std::ops::Range<u64>) -> Table {
        let mut table = Table::new(limit);
        for index in entries {
            assert!(table.accepts(index));
            table.push(index, Bytes::from(vec![0; 10]), None);
        }
        table
    }

    fn cached(table: &Table, index: u64) -> bool {
        matches!(table.read(index, index + 1, usize::MAX)[0].1, EntrySource::Cached(_))
    }

    #[test]
    fn only_written_entries_are_evicted() {
        let mut table = table(20, 1..5);
        assert!((1..5).all(|index| cached(&table, index)));
        table.written(1, 0, LOCATION);
        table.evict();
        assert!(!cached(&table, 1));
        assert!(cached(&table, 2), "it was not written");
        table.written(2, 1, LOCATION);
        table.evict();
        assert!(!cached(&table, 2));
    }

    #[test]
    fn truncate_and_purge_span_evicted_and_cached_entries() {
        let end = 11 + CACHED_MAX as u64;
        let written = || {
            let mut table = table(usize::MAX, 1..end);
            (1..end).for_each(|index| table.written(index, index - 1, Location { offset: index, ..LOCATION }));
            table.evict();
            table
        };
        assert!(!cached(&written(), 10) && cached(&written(), 11));
        for at in [1, 5, 10, 11, 12, end - 1] {
            let (mut truncated, mut purged) = (written(), written());
            truncated.truncate(at + 1);
            assert_eq!((truncated.last(), truncated.cached_bytes as u64), (Some(at), 10 * at.saturating_sub(10)));
            purged.purge(at - 1);
            assert_eq!((purged.first(), purged.cached_bytes as u64), (Some(at), 10 * (end - at.max(11))));
            match purged.read(0, end, 1)[0] {
                (index, EntrySource::At(location)) => assert_eq!((index, location.offset), (at, at)),
                (index, EntrySource::Cached(_)) => assert!(index == at && at > 10),
            }
        }
    }

    #[test]
    fn a_location_of_a_truncated_entry_is_not_given_to_its_successor() {
        let mut table = table(0, 1..3);
        table.truncate(2);
        table.push(2, Bytes::from_static(b"second"), None);
        table.written(2, 1, LOCATION);
        table.evict();
        assert!(cached(&table, 2));
    }

    #[test]
    fn purging_beyond_the_end_moves_the_next_index() {
        let mut table = table(100, 1..3);
        table.purge(9);
        assert_eq!(table.last(), None);
        assert!(table.accepts(10) && !table.accepts(3));
    }

    #[test]
    fn a_read_is_bounded_but_never_empty() {
        let table = table(100, 1..9);
        assert_eq!(table.read(2, 9, 1).len(), 1);
        assert_eq!(table.read(2, 9, 30).len(), 3);
        assert_eq!(table.read(0, 99, usize::MAX).len(), 8);
    }

    #[test]
    fn sizes_follow_truncation_and_purge() {
        let mut table = Table::new(0);
        for index in 1..=5 {
            table.push(index, vec![0; 100 * index as usize].into(), None);
        }
        table.purge(1);
        table.truncate(5);
        table.push(5, vec![0; 7].into(), None);

        assert_eq!(table.extent(0, u64::MAX), Extent { entries: 4, bytes: 907 });
        assert_eq!(table.extent(3, 5), Extent { entries: 2, bytes: 700 });
        assert_eq!(
            [0, 2 * PAGE + 406, 2 * PAGE + 407, u64::MAX].map(|bytes| table.start_of_newest(bytes)),
            [6, 5, 4, 2]
        );

        table.purge(9);
        table.push(10, vec![0; 3].into(), None);
        assert_eq!(table.extent(0, u64::MAX), Extent { entries: 1, bytes: 3 });
    }
}
