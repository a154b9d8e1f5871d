//! Cache of encoded responses, tagged with the state version they were built from or the time a server returned them.
//!
//! Invariants
//! - An entry is served only while its state version, configuration and token are current: see
//!   [`lictor_rpc::Datacenter::standing`]. A response from a remote server is served only while no server responds, or
//!   within `dns_config.cache_max_age`: see `DnsHandler::read_for_all`.
//! - With remote state, no response is served that was requested before a local deregistration.
//! - Positive responses take at most twice [`BYTES_MAX`]. Negative responses have their own budget,
//!   [`NOTHING_BYTES_MAX`], so a flood of nonexistent names evicts no existing name.

#[cfg(test)]
pub(crate) mod tests;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use lictor_config::Config;
use lictor_types::Credential;
use parking_lot::RwLock;

use crate::encoded::EncodedResponse;
use crate::sample::Source;

/// Size of one generation of positive responses.
const BYTES_MAX: usize = 4 * 1024 * 1024;
/// Size of one generation of negative responses.
const NOTHING_BYTES_MAX: usize = 512 * 1024;
/// Approximate overhead per entry, in addition to its key and response.
const ENTRY_OVERHEAD_BYTES: usize = 128;

/// The conditions under which an entry is valid.
#[derive(Clone)]
pub(crate) struct CacheValidity {
    /// The current configuration.
    pub(crate) config: Arc<Config>,
    /// The ACL token.
    pub(crate) token: Credential,
    /// The state version.
    pub(crate) version: u64,
    /// The count of local deregistrations, for remote state: see [`lictor_rpc::Datacenter::removals`].
    pub(crate) removals: u64,
    /// Whether the server has had no recent contact with the leader.
    pub(crate) is_stale: bool,
}

impl CacheValidity {
    fn are_of(&self, state: &CacheState) -> bool {
        state.config.as_ref().is_some_and(|config| Arc::ptr_eq(config, &self.config))
            && state.token == self.token
            && state.removals == self.removals
    }
}

/// A cached response and its source.
pub(crate) struct CacheEntry {
    pub(crate) prepared: EncodedResponse,
    /// Identifies the source rows of a service lookup.
    pub(crate) source: Option<Source>,
    /// The state version at which the entry is known to be correct.
    version: AtomicU64,
    /// Whether a hit has been reported to the prefetcher.
    is_used: AtomicBool,
}

impl CacheEntry {
    pub(crate) fn new(prepared: EncodedResponse, source: Option<Source>, version: u64) -> Self {
        Self { prepared, source, version: version.into(), is_used: false.into() }
    }

    /// Records a hit. Returns true on the first hit of an entry worth prefetching, that is, one with instances
    /// of a service that is not large.
    pub(crate) fn note_use(&self) -> bool {
        // Write only once: every thread reads this flag.
        self.source.as_ref().is_some_and(|source| !source.is_large())
            && !self.prepared.is_empty()
            && !self.is_used.load(Ordering::Relaxed)
            && !self.is_used.swap(true, Ordering::Relaxed)
    }

    /// The state version, or the time, at which the entry was stored.
    pub(crate) fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }
}

/// The response cache.
#[derive(Default)]
pub(crate) struct ResponseCache {
    state: RwLock<CacheState>,
}

#[derive(Default)]
struct CacheState {
    config: Option<Arc<Config>>,
    token: Credential,
    removals: u64,
    something: Generations,
    nothing: Generations,
}

impl ResponseCache {
    /// Calls `with` on the entry for `key`, if it is valid under `validity`.
    pub(crate) fn get<T>(
        &self,
        key: &[u8],
        validity: &CacheValidity,
        with: impl FnOnce(&CacheEntry) -> T,
    ) -> Option<T> {
        let state = self.state.read();
        if !validity.are_of(&state) {
            return None;
        }
        let answer = state.something.get(key).or_else(|| state.nothing.get(key))?;
        (answer.version() == validity.version).then(|| with(answer))
    }

    /// Makes the next hit on `key` count as a first hit again.
    pub(crate) fn forget_use(&self, key: &[u8]) {
        if let Some(answer) = self.state.read().something.get(key) {
            answer.is_used.store(false, Ordering::Relaxed);
        }
    }

    /// The entry for `key` at any state version, for revalidation. Never returns NXDOMAIN: resolvers would trust it if
    /// it were served during an outage.
    pub(crate) fn older(&self, key: &[u8], validity: &CacheValidity) -> Option<Arc<CacheEntry>> {
        let state = self.state.read();
        let of_another_type = || state.nothing.get(key).filter(|answer| answer.prepared.name_exists());
        validity.are_of(&state).then(|| state.something.get(key).or_else(of_another_type).cloned())?
    }

    /// Removes the entry for `key`.
    pub(crate) fn forget(&self, key: &[u8]) {
        let mut state = self.state.write();
        state.something.remove(key);
        state.nothing.remove(key);
    }

    #[cfg(test)]
    pub(crate) fn bytes(&self) -> usize {
        let state = self.state.read();
        let all = [&state.something.young, &state.something.old, &state.nothing.young, &state.nothing.old];
        let size = |generation: &HashMap<Box<[u8]>, Arc<CacheEntry>>| -> usize {
            generation.iter().map(|(key, answer)| ENTRY_OVERHEAD_BYTES + key.len() + answer.prepared.size()).sum()
        };
        all.into_iter().map(size).sum()
    }

    /// Stores the entry for `key`, built under `validity`.
    pub(crate) fn insert(&self, key: &[u8], validity: &CacheValidity, answer: Arc<CacheEntry>) {
        let mut state = self.state.write();
        if !validity.are_of(&state) {
            *state = CacheState {
                config: Some(validity.config.clone()),
                token: validity.token.clone(),
                removals: validity.removals,
                ..CacheState::default()
            };
        }
        answer.version.store(validity.version, Ordering::Release);
        if answer.prepared.is_empty() {
            state.something.remove(key);
            state.nothing.insert(key, answer, NOTHING_BYTES_MAX);
        } else {
            state.nothing.remove(key);
            state.something.insert(key, answer, BYTES_MAX);
        }
    }
}

/// Two-generation eviction. Entries in use are reinserted when the state changes, so they stay young. The old
/// generation is dropped at once, which avoids an LRU list that every reader would have to write.
#[derive(Default)]
struct Generations {
    young: HashMap<Box<[u8]>, Arc<CacheEntry>>,
    old: HashMap<Box<[u8]>, Arc<CacheEntry>>,
    young_bytes: usize,
}

impl Generations {
    fn get(&self, key: &[u8]) -> Option<&Arc<CacheEntry>> {
        self.young.get(key).or_else(|| self.old.get(key))
    }

    fn insert(&mut self, key: &[u8], answer: Arc<CacheEntry>, bytes_max: usize) {
        let size = |answer: &CacheEntry| ENTRY_OVERHEAD_BYTES + key.len() + answer.prepared.size();
        let bytes = size(&answer);
        if bytes > bytes_max {
            return;
        }
        if self.young_bytes + bytes > bytes_max {
            self.old = std::mem::take(&mut self.young);
            self.young_bytes = 0;
        }
        self.old.remove(key);
        self.young_bytes += bytes;
        if let Some(before) = self.young.insert(key.into(), answer) {
            self.young_bytes -= size(&before);
        }
    }

    fn remove(&mut self, key: &[u8]) {
        self.old.remove(key);
        if let Some(before) = self.young.remove(key) {
            self.young_bytes -= ENTRY_OVERHEAD_BYTES + key.len() + before.prepared.size();
        }
    }
}
