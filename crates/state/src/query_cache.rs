//! An LRU cache of service health results, shared between readers.
//!
//! Invariants
//! - An entry is served only at the index it was computed for. A service's index advances exactly when its result
//!   changes.
//! - Only callers that may read every instance use the cache. Results for other callers are computed per request.
//! - At most [`ROWS_MAX`] rows are cached, and the least recently used entries are evicted.
//! - An entry that can no longer be served, such as a deleted service's, is removed by the next sweep.

use std::collections::BTreeMap;

use lictor_types::query::ServiceQuery;
use lictor_types::{CheckServiceNode, Index, Rows};
use parking_lot::Mutex;

/// Maximum number of rows across all entries. A row takes 2 to 4 KiB including its serialized form.
const ROWS_MAX: usize = 16_384;
/// An eviction visits every entry, so it makes room for many results at once.
const ROWS_AFTER_EVICTION: usize = ROWS_MAX / 8 * 7;

/// The query cache.
#[derive(Default)]
pub(crate) struct QueryCache {
    cache: Mutex<CacheState>,
}

#[derive(Default)]
struct CacheState {
    entries: BTreeMap<ServiceQuery, CacheEntry>,
    rows: usize,
    /// A logical clock for LRU eviction.
    uses: u64,
}

struct CacheEntry {
    index: Index,
    rows: Rows<CheckServiceNode>,
    used: u64,
}

impl QueryCache {
    /// The cached result of `query`, if it was computed at `index`.
    pub(crate) fn get(&self, query: &ServiceQuery, index: Index) -> Option<Rows<CheckServiceNode>> {
        let mut cache = self.cache.lock();
        cache.uses += 1;
        let uses = cache.uses;
        let entry = cache.entries.get_mut(query).filter(|entry| entry.index == index)?;
        entry.used = uses;
        Some(entry.rows.clone())
    }

    /// Caches a result computed at `index`, unless a newer one is cached.
    pub(crate) fn insert(&self, query: &ServiceQuery, index: Index, rows: &Rows<CheckServiceNode>) {
        if rows.is_empty() || rows.len() > ROWS_MAX {
            return;
        }
        let mut cache = self.cache.lock();
        if cache.entries.get(query).is_some_and(|entry| entry.index >= index) {
            return;
        }
        cache.rows += rows.len();
        cache.uses += 1;
        let entry = CacheEntry { index, rows: rows.clone(), used: cache.uses };
        if let Some(older) = cache.entries.insert(query.clone(), entry) {
            cache.rows -= older.rows.len();
        }
        if cache.rows > ROWS_MAX {
            cache.evict();
        }
    }

    /// Removes the entries that are older than `index_of` their query.
    pub(crate) fn sweep(&self, index_of: impl Fn(&ServiceQuery) -> Index) {
        // Readers need the lock, so the indexes are looked up and the rows are freed without it.
        let cached: Vec<_> =
            self.cache.lock().entries.iter().map(|(query, entry)| (query.clone(), entry.index)).collect();

        for (query, index) in cached {
            if index < index_of(&query) {
                let removed = self.cache.lock().remove(&query, index);
                drop(removed);
            }
        }
    }

    /// Clears the cache when the state is replaced.
    pub(crate) fn clear(&self) {
        *self.cache.lock() = CacheState::default();
    }
}

impl CacheState {
    /// Removes the entry of `query`, unless a newer one than at `index` has replaced it.
    fn remove(&mut self, query: &ServiceQuery, index: Index) -> Option<CacheEntry> {
        self.entries.get(query).filter(|entry| entry.index == index)?;

        let entry = self.entries.remove(query)?;
        self.rows -= entry.rows.len();
        Some(entry)
    }

    /// Removes the least recently used entries, but never the latest.
    fn evict(&mut self) {
        let mut by_use: Vec<_> = self.entries.values().map(|entry| (entry.used, entry.rows.len())).collect();
        by_use.sort_unstable();
        by_use.pop();
        let mut evicted_through = 0;
        for (used, rows) in by_use {
            if self.rows <= ROWS_AFTER_EVICTION {
                break;
            }
            self.rows -= rows;
            evicted_through = used;
        }
        self.entries.retain(|_, entry| entry.used > evicted_through);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rows(count: usize) -> Rows<CheckServiceNode> {
        let row: CheckServiceNode = serde_json::from_str(
            r#"{"Node":{"ID":"","Node":"n","Address":"10.0.0.1","Datacenter":"dc1"},"Service":{"Service":"web"},"Checks":[]}"#,
        )
        .unwrap();
        vec![row; count].into()
    }

    fn query(service: &str) -> ServiceQuery {
        ServiceQuery::all(service.parse().unwrap())
    }

    #[test]
    fn entry_is_served_only_at_its_index() {
        let cache = QueryCache::default();
        cache.insert(&query("web"), Index(7), &rows(1));
        assert!(cache.get(&query("web"), Index(7)).is_some());
        assert!(cache.get(&query("web"), Index(8)).is_none());
        assert!(cache.get(&ServiceQuery { passing: true, ..query("web") }, Index(7)).is_none());
        // A result from an older state does not replace a newer one.
        cache.insert(&query("web"), Index(6), &rows(2));
        assert_eq!(cache.get(&query("web"), Index(7)).unwrap().len(), 1);
        cache.clear();
        assert!(cache.get(&query("web"), Index(7)).is_none());
    }

    #[test]
    fn cache_is_bounded_and_evicts_least_recently_used() {
        let cache = QueryCache::default();
        for name in ["a", "b", "c", "d"] {
            cache.insert(&query(name), Index(1), &rows(ROWS_MAX / 4));
            assert!(cache.get(&query(name), Index(1)).is_some());
        }
        assert!(cache.get(&query("a"), Index(1)).is_some());
        cache.insert(&query("e"), Index(1), &rows(1));
        let there = ["a", "b", "c", "d", "e"].map(|name| cache.get(&query(name), Index(1)).is_some());
        assert_eq!(there, [true, false, true, true, true]);
        assert_eq!(cache.cache.lock().rows, 3 * ROWS_MAX / 4 + 1);
        // Results that are too large or empty are not cached.
        cache.insert(&query("f"), Index(1), &rows(ROWS_MAX + 1));
        cache.insert(&query("g"), Index(1), &rows(0));
        assert!(cache.get(&query("f"), Index(1)).is_none() && cache.get(&query("g"), Index(1)).is_none());
    }

    #[test]
    fn sweep_removes_only_the_entries_of_changed_services() {
        let cache = QueryCache::default();
        cache.insert(&query("deleted"), Index(7), &rows(3));
        cache.insert(&query("web"), Index(7), &rows(2));

        cache.sweep(|swept| Index(if *swept == query("deleted") { 8 } else { 7 }));

        assert!(cache.get(&query("deleted"), Index(7)).is_none());
        assert!(cache.get(&query("web"), Index(7)).is_some());
        assert_eq!(cache.cache.lock().rows, 2);
    }

    #[test]
    fn eviction_frees_an_eighth_and_spares_the_latest_entry() {
        let (entries, one) = (QueryCache::default(), rows(1));
        (0..=ROWS_MAX).for_each(|number| entries.insert(&query(&format!("s{number}")), Index(1), &one));
        let size = || {
            let cache = entries.cache.lock();
            (cache.entries.len(), cache.rows)
        };
        assert_eq!(size(), (ROWS_AFTER_EVICTION, ROWS_AFTER_EVICTION));
        entries.insert(&query("large"), Index(1), &rows(ROWS_MAX));
        assert_eq!(size(), (1, ROWS_MAX));
    }
}
