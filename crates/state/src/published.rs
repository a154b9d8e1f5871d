//! Publishes the state to readers and notifies their watches.
//!
//! The writer mutates the newest state in place. A reader takes a cheap clone, after which the writer copies on write.
//! Without readers, as on most followers, nothing is copied.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use arc_swap::ArcSwapOption;
use lictor_types::{Answer, Query};
use parking_lot::Mutex;

use crate::access::Authorized;
use crate::changes::Changes;
use crate::dependencies::superset;
use crate::query::Answered;
use crate::query_cache::QueryCache;
use crate::store::Store;
use crate::watches::{Watch, Watches, watch_keys};

/// The newest applied state.
#[derive(Default)]
pub struct Published {
    newest: Mutex<Store>,
    /// The readers' clone of the newest state, created on first use. It stays readable during the next write.
    shown: ArcSwapOption<Store>,
    watches: Watches,
    cache: QueryCache,
    /// The results of callers that get no check details.
    redacted_cache: QueryCache,
    /// A sequence counter that is odd while the state is being swapped. See [`Published::version`].
    version: AtomicU64,
}

impl Published {
    /// Returns a consistent snapshot of the newest state. The first reader after a change blocks while a write is in
    /// progress.
    pub fn load(&self) -> Arc<Store> {
        if let Some(store) = self.shown.load_full() {
            return store;
        }
        let newest = self.newest.lock();
        // Another reader may have won the race.
        self.shown.load_full().unwrap_or_else(|| {
            let store = Arc::new(newest.clone());
            self.shown.store(Some(Arc::clone(&store)));
            store
        })
    }

    /// Calls `look` with the newest state. It may block the writer, so it must be short and must not re-enter. Unlike
    /// [`Published::load`], it causes no copy-on-write.
    pub fn look<T>(&self, look: impl FnOnce(&Store) -> T) -> T {
        match &*self.shown.load() {
            Some(store) => look(store),
            None => look(&self.newest.lock()),
        }
    }

    /// The version of the newest state, or `None` during a swap. Data read after obtaining a version is current for as
    /// long as the version is unchanged. It counts local changes, not commands, so it is only meaningful in this
    /// process.
    pub fn version(&self) -> Option<u64> {
        let version = self.version.load(Ordering::SeqCst);
        version.is_multiple_of(2).then_some(version)
    }

    /// Mutates the newest state, then wakes the watches on what changed. Only one thread may write.
    pub fn change<T>(&self, change: impl FnOnce(&mut Store) -> (T, Changes)) -> T {
        let mut newest = self.newest.lock();
        let (outcome, changes) = change(&mut newest);
        // Seqlock: the version is odd before any reader can see the new state, and even again once all do. A reader
        // that sees the same even version twice saw exactly one state in between.
        self.version.fetch_add(1, Ordering::SeqCst);
        let before = self.shown.swap(None);
        self.version.fetch_add(1, Ordering::SeqCst);
        drop(newest);
        // Freeing the old state can be slow, so do it outside the lock.
        drop(before);
        self.watches.notify(&changes);
        outcome
    }

    /// Like [`Store::answer`], but uses the query cache. `store` must have been loaded from this value.
    pub fn answer(&self, store: &Store, query: &Authorized<Query>) -> Answered {
        let Query::HealthService(service_query) = query.get() else { return store.answer(query) };
        if !query.rules().reads_every_instance() {
            return store.answer(query);
        }
        let index = store.index_of_service(service_query);
        let cache = if query.rules().hides_check_details() { &self.redacted_cache } else { &self.cache };
        if let Some(rows) = cache.get(service_query, index) {
            return Answered { index, answer: Answer::CheckServiceNodes(rows), filtered: false };
        }
        let answered = store.answer(query);
        if let Answer::CheckServiceNodes(rows) = &answered.answer {
            cache.insert(service_query, index, rows);
        }
        answered
    }

    /// Frees the cached results of services that have changed or were deleted.
    #[doc(hidden)]
    pub fn sweep_caches(&self) {
        for cache in [&self.cache, &self.redacted_cache] {
            cache.sweep(|query| self.look(|store| store.index_of_service(query)));
        }
    }

    /// Replaces the state with one restored from a snapshot, and wakes all watches.
    pub fn replace(&self, store: Store) {
        self.cache.clear();
        self.redacted_cache.clear();
        let before = self.change(|newest| (std::mem::replace(newest, store), Changes::everything()));
        drop(before);
    }

    /// The watches on this state.
    pub fn watches(&self) -> &Watches {
        &self.watches
    }

    /// Watches only what `query` consults in the newest state. Call it before the read. A change can make the query
    /// consult other keys, so call [`Published::refresh_watch`] after each wake-up, or make a new watch.
    pub fn watch(&self, query: &Query) -> Watch {
        let mut watch = self.watches.empty();
        self.extend_watch(&mut watch, query);
        watch
    }

    /// Like [`Published::watch`], but adds the keys to `watch`.
    pub fn extend_watch(&self, watch: &mut Watch, query: &Query) {
        let Some(superset) = superset(query) else {
            watch.add(watch_keys(query));
            return;
        };
        // The superset catches a commit between loading the state and registering its keys.
        let temporary = watch.add(superset);
        let keys = self.load().dependencies(query);
        watch.add(keys.clone());
        watch.retain(|key| !temporary.contains(key) || keys.contains(key));
    }

    /// Updates a watch of `query` alone to what the query consults now. Call it before the read.
    pub fn refresh_watch(&self, watch: &mut Watch, query: &Query) {
        if superset(query).is_some() {
            *watch = self.watch(query);
        }
    }
}

#[cfg(test)]
mod tests {
    use lictor_types::{Command, Envelope, Index, Timestamp};

    use super::*;

    fn advance(published: &Published, number: u64) {
        let request_id = u128::from(number).to_be_bytes();
        let envelope = Envelope { request_id, leader_time: Timestamp(0), command: Command::StateCompare, ahead: None };
        published.change(|store| ((), store.apply(&envelope).changes));
    }

    #[test]
    fn version_identifies_one_state() {
        let published = Published::default();
        let first = published.version();
        assert!(first.is_some());
        assert_eq!(published.version(), first);
        advance(&published, 1);
        let second = published.version();
        assert!(second.is_some() && second != first);
        published.replace(Store::default());
        assert!(published.version().is_some() && published.version() != second);
    }

    #[test]
    fn loaded_state_is_isolated_from_later_writes() {
        let published = Published::default();
        let before = published.load();
        advance(&published, 1);
        let after = before.index().next();
        assert_eq!(published.look(Store::index), after);
        assert_eq!(published.load().index(), after);
        assert!(before.index() < after);
    }

    /// After seeing a state, a reader never gets a version under which an older state was read, and never goes back.
    #[test]
    fn reader_never_sees_old_version_after_new_state() {
        use std::sync::atomic::AtomicBool;
        const ROUNDS: u64 = 20_000;
        let (published, done) = (Published::default(), AtomicBool::new(false));
        std::thread::scope(|scope| {
            scope.spawn(|| {
                (1..=ROUNDS).for_each(|number| advance(&published, number));
                done.store(true, Ordering::SeqCst);
            });
            scope.spawn(|| {
                let mut last = Index::default();
                while !done.load(Ordering::SeqCst) {
                    let version = published.version();
                    let made_of = published.load();
                    let current = published.load();
                    if version.is_some() && published.version() == version {
                        assert!(Arc::ptr_eq(&made_of, &current), "two states under one version");
                    }
                    assert!(last <= made_of.index() && made_of.index() <= current.index(), "a state went back");
                    last = published.look(Store::index);
                    assert!(current.index() <= last, "a look shows less than was shown before");
                }
            });
        });
        assert_eq!(published.version(), Some(2 * ROUNDS));
    }
}
