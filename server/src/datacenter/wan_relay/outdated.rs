//! Remembers which queries returned newer results through the relay than this server's own state holds.
//!
//! If the relay fails before the partition heals, stale reads fall back to that state. These queries must fail instead:
//! their index would go backwards, and a sidecar that has seen a deny would return to the allow before it.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};

use lictor_types::{Index, Query, encoding};
use parking_lot::Mutex;

/// Beyond this many queries, every query counts as outdated.
const QUERIES_MAX: usize = 65_536;

#[derive(Default)]
pub(super) struct OutdatedQueries {
    /// The index that the local state must reach to be current for all of `queries`; 0 if there are none.
    until: AtomicU64,
    queries: Mutex<BTreeSet<Fingerprint>>,
}

/// A query's checksum. A collision only fails one more query.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Fingerprint(u32);

impl Fingerprint {
    pub(super) fn of(query: &Query) -> Self {
        Self(crc32c::crc32c(&encoding::encode(query)))
    }
}

impl OutdatedQueries {
    /// Records that the relay returned `index` for a query while the local state was at `local`.
    pub(super) fn record(&self, query: Fingerprint, index: Index, local: Index) {
        if index > local {
            let mut queries = self.queries.lock();
            self.until.fetch_max(index.0, Ordering::AcqRel);
            if queries.len() < QUERIES_MAX {
                queries.insert(query);
            }
        }
    }

    /// Whether the local state is too old for `query`. Without a partition, this is one atomic load.
    pub(super) fn contains(&self, query: &Query, local: impl FnOnce() -> Index) -> bool {
        if self.until.load(Ordering::Acquire) == 0 {
            return false;
        }
        let local = local();
        let mut queries = self.queries.lock();
        if local.0 >= self.until.load(Ordering::Acquire) {
            self.until.store(0, Ordering::Release);
            queries.clear();
        }
        queries.len() >= QUERIES_MAX || queries.contains(&Fingerprint::of(query))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_changed_queries_are_outdated_until_the_state_catches_up() {
        let [changed, unchanged] = ["a", "b"].map(|key| Query::KvGet(key.into()));
        let outdated = OutdatedQueries::default();
        outdated.record(Fingerprint::of(&changed), Index(12), Index(10));
        outdated.record(Fingerprint::of(&unchanged), Index(10), Index(10));
        let at = |local| [&changed, &unchanged].map(|query| outdated.contains(query, || Index(local)));
        assert_eq!(at(11), [true, false]);
        (0..QUERIES_MAX as u32).for_each(|other| outdated.record(Fingerprint(other), Index(13), Index(11)));
        assert_eq!(at(12), [true, true], "the set is full");
        assert_eq!(at(13), [false, false]);
    }
}
