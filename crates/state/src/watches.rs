//! Watches for blocking queries, woken by the keys that a commit touched.
//!
//! To avoid lost wakeups: register, then read, then wait. A change after registration stores a permit, so a later wait
//! returns immediately. Spurious wakeups are allowed, because the reader compares indexes.
//!
//! Invariants
//! - The cost of a commit depends on the keys it touched and the watches it wakes, never on the size of the data. Only
//!   replacing the entire state wakes all watches.
//! - Dropping a [`Watch`] unregisters it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use lictor_types::Query;
use lictor_types::config_entry::ConfigKind;
use lictor_types::gateway::destinations_query;
use lictor_types::query::SampleQuery;
use parking_lot::Mutex;

use crate::changes::{Changes, Table};
use crate::config_entry::DESTINATIONS;
use crate::discovery::EXPORTS;
use crate::intention_queries::{NAMES_PREFIX, entry_keys};
use crate::tables::config_entries::config_key;
use crate::tables::intentions::intentions_key;
use crate::tables::nodes::may_be_id;
use crate::trie::Trie;
pub use crate::wakeups::Pacer;
use crate::wakeups::{Signal, Wakeups};

/// Maximum watched key length, which bounds the trie's depth. Longer keys are truncated and watched as a prefix.
const WATCHED_BYTES_MAX: usize = 1024;

/// Where a watch is registered.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct WatchKey {
    table: Table,
    key: Vec<u8>,
    is_prefix: bool,
}

impl WatchKey {
    pub(crate) fn new(table: Table, key: &str, is_prefix: bool) -> Self {
        let key = key.as_bytes();
        match key.get(..WATCHED_BYTES_MAX) {
            Some(start) => Self { table, key: start.into(), is_prefix: true },
            None => Self { table, key: key.into(), is_prefix },
        }
    }
}

#[derive(Default)]
struct Shared {
    tries: [Mutex<Trie>; Table::COUNT],
    next_id: AtomicU64,
    wakeups: Arc<Wakeups>,
}

/// All registered watches.
#[derive(Default)]
pub struct Watches {
    shared: Arc<Shared>,
}

impl Watches {
    /// Watches everything that the result of `query` can depend on in any state, until the watch is dropped.
    /// [`crate::published::Published::watch`] wakes less often.
    pub fn register(&self, query: &Query) -> Watch {
        let mut watch = self.empty();
        watch.add(watch_keys(query));
        watch
    }

    /// Returns a watch without keys, for [`crate::published::Published::extend_watch`].
    pub fn empty(&self) -> Watch {
        let id = self.shared.next_id.fetch_add(1, Ordering::Relaxed);
        Watch { shared: self.shared.clone(), id, signal: Arc::default(), watch_keys: Vec::new() }
    }

    /// Wakes large numbers of watches in batches from now on. The caller must run the returned pacer.
    pub fn pace(&self) -> Pacer {
        Pacer::new(Arc::clone(&self.shared.wakeups))
    }

    /// Wakes the watches on what changed. Call it after the changed state was published.
    pub fn notify(&self, changes: &Changes) {
        let mut woken = Vec::new();
        if changes.is_everything() {
            for trie in &self.shared.tries {
                trie.lock().collect_all(&mut woken);
            }
        } else {
            for (table, key) in changes.keys() {
                self.shared.tries[table as usize].lock().collect(key.as_bytes(), &mut woken);
            }
        }
        self.shared.wakeups.wake(woken);
    }
}

/// One registered watch.
pub struct Watch {
    shared: Arc<Shared>,
    id: u64,
    signal: Arc<Signal>,
    /// Sorted.
    watch_keys: Vec<WatchKey>,
}

impl Watch {
    /// Completes when something has changed since the last completion or since registration. Cancel-safe.
    pub async fn changed(&mut self) {
        self.signal.changed.notified().await;
    }

    /// Registers those of `keys` that are new, and returns them.
    pub(crate) fn add(&mut self, mut keys: Vec<WatchKey>) -> Vec<WatchKey> {
        keys.sort_unstable();
        keys.dedup();
        keys.retain(|key| self.watch_keys.binary_search(key).is_err());
        for location in &keys {
            let mut trie = self.shared.tries[location.table as usize].lock();
            trie.insert(&location.key, location.is_prefix, self.id, self.signal.clone());
        }
        self.watch_keys.reserve_exact(keys.len());
        self.watch_keys.extend_from_slice(&keys);
        self.watch_keys.sort_unstable();
        keys
    }

    /// Unregisters the keys that `is_needed` rejects.
    pub(crate) fn retain(&mut self, is_needed: impl Fn(&WatchKey) -> bool) {
        self.watch_keys.retain(|location| {
            is_needed(location) || {
                let mut trie = self.shared.tries[location.table as usize].lock();
                trie.remove(&location.key, location.is_prefix, self.id);
                false
            }
        });
        self.watch_keys.shrink_to_fit();
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.retain(|_| false);
    }
}

/// The entries merged into proxy registrations. Only the state knows which services are involved, so all are watched.
fn central() -> Vec<WatchKey> {
    vec![
        WatchKey::new(Table::ConfigEntries, &config_key(ConfigKind::ServiceDefaults, ""), true),
        WatchKey::new(Table::ConfigEntries, &config_key(ConfigKind::ProxyDefaults, ""), true),
    ]
}

/// The keys that the result of a query can depend on in any state.
pub(crate) fn watch_keys(query: &Query) -> Vec<WatchKey> {
    let exact = |table, key: &str| WatchKey::new(table, key, false);
    let under = |table, key: &str| WatchKey::new(table, key, true);
    let all = |table| under(table, "");
    match query {
        // Every transparent sidecar follows this, so other `service-defaults` must not wake it.
        Query::Selected(_) if *query == destinations_query() => vec![exact(Table::ConfigKinds, DESTINATIONS)],
        Query::Selected(it) => {
            let mut watch_keys = watch_keys(&it.query);
            if it.merge.is_some() {
                watch_keys.extend(central());
            }
            // A filter over services reads their nodes too.
            if matches!(it.query, Query::Services(_)) && !it.filter.is_empty() {
                watch_keys.push(all(Table::Nodes));
            }
            watch_keys
        }
        Query::Completed(_) => central(),
        Query::DiscoveryChain(it) => {
            // Only the state knows which entries the chain uses, so watch all of them.
            let mut watch_keys = central();
            for kind in [ConfigKind::ServiceRouter, ConfigKind::ServiceSplitter, ConfigKind::ServiceResolver] {
                watch_keys.push(under(Table::ConfigEntries, &config_key(kind, "")));
            }
            watch_keys.extend([exact(Table::VirtualAddresses, &it.service.key()), all(Table::Authority)]);
            watch_keys
        }
        Query::ExportedServices => vec![
            exact(Table::ConfigEntries, &config_key(ConfigKind::ExportedServices, EXPORTS)),
            // A wildcard export depends on the set of services.
            all(Table::ServiceNames),
        ],
        Query::ConfigEntry(key) => vec![exact(Table::ConfigEntries, &config_key(key.kind, &key.name))],
        Query::ConfigEntries(kind) => vec![exact(Table::ConfigKinds, kind.as_str())],
        Query::GatewayServices(gateway) => vec![
            exact(Table::ConfigEntries, &config_key(ConfigKind::TerminatingGateway, gateway.as_str())),
            exact(Table::ConfigEntries, &config_key(ConfigKind::IngressGateway, gateway.as_str())),
            // A wildcard gateway depends on the set of services and their protocols.
            all(Table::ServiceNames),
            exact(Table::ConfigKinds, ConfigKind::ServiceDefaults.as_str()),
            exact(Table::ConfigKinds, ConfigKind::ProxyDefaults.as_str()),
        ],
        Query::HealthIngress(it) => vec![
            all(Table::Gateways),
            exact(Table::ConfigEntries, &config_key(ConfigKind::ServiceDefaults, it.service.as_str())),
            exact(Table::ConfigKinds, ConfigKind::ProxyDefaults.as_str()),
        ],
        Query::AddressTable(_) => vec![under(Table::Kv, lictor_types::address_table::PREFIX)],
        Query::PodAt(_) => vec![all(Table::NodeContents)],
        Query::AddressNames(_) => vec![all(Table::Nodes), all(Table::Services)],
        Query::VirtualAddress(service) => vec![exact(Table::VirtualAddresses, &service.key())],
        Query::VirtualAddresses => vec![all(Table::VirtualAddresses)],
        Query::Coordinates => vec![all(Table::Coordinates)],
        Query::CoordinatesOf(name) => vec![exact(Table::Coordinates, &name.key())],
        Query::KvGet(key) => vec![exact(Table::Kv, key)],
        Query::KvList(prefix) => vec![under(Table::Kv, prefix)],
        Query::KvKeys(it) => vec![under(Table::Kv, &it.prefix)],
        Query::Nodes(_) => vec![all(Table::Nodes)],
        Query::Node(name) => vec![exact(Table::Nodes, &name.key())],
        Query::Services(meta) if meta.is_empty() => vec![all(Table::ServiceNames)],
        Query::Services(_) => vec![all(Table::ServiceNames), all(Table::Nodes)],
        Query::ServiceNodes(it)
        | Query::HealthService(it)
        | Query::HealthChecks(it)
        | Query::HealthSample(SampleQuery { of: it, .. }) => {
            if !it.connect {
                return vec![exact(Table::Services, &it.service.key())];
            }
            // Only the state knows which gateways front the service.
            vec![exact(Table::Connect, &it.service.key()), all(Table::Gateways)]
        }
        // If the name could be an ID prefix, only the state knows which node it matches.
        Query::NodeServices(name) if may_be_id(name.as_str()) => vec![all(Table::NodeContents)],
        Query::NodeServices(name) | Query::HealthNode(name) | Query::Overview(Some(name)) => {
            vec![exact(Table::NodeContents, &name.key())]
        }
        Query::Overview(None) => vec![all(Table::NodeContents), all(Table::ConfigEntries)],
        Query::HealthState(it) if it.node_meta.is_empty() => vec![all(Table::Checks)],
        Query::HealthState(_) => vec![all(Table::Checks), all(Table::Nodes)],
        Query::CaRoots | Query::AuthoritySettings => vec![all(Table::Authority)],
        Query::Autopilot => vec![all(Table::Autopilot)],
        Query::Intentions | Query::ServiceIntentionsList => vec![all(Table::Intentions)],
        Query::IntentionExact(it) | Query::IntentionCheck(it) => entry_keys(&it.destination),
        Query::IntentionMatch(it) if it.by_source => vec![all(Table::Intentions)],
        Query::IntentionMatch(it) => [entry_keys(&it.name), vec![under(Table::Intentions, NAMES_PREFIX)]].concat(),
        Query::Session(id) => vec![exact(Table::Sessions, id)],
        Query::NodeSessions(node) => vec![exact(Table::NodeSessions, &node.key())],
        Query::Sessions => vec![all(Table::Sessions)],
        Query::Acl(_) => vec![all(Table::Acl)],
        // Transactions never block.
        Query::Transaction(_) => Vec::new(),
        Query::ServiceIntentions(name) => vec![exact(Table::Intentions, &intentions_key(name))],
        // Execution never blocks on its results. The other reads use the table's index.
        Query::PreparedQuery(_)
        | Query::PreparedQueries
        | Query::PreparedQueryExplain(_)
        | Query::PreparedQueryExecute(_) => vec![all(Table::PreparedQueries)],
    }
}
