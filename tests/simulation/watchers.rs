//! Blocking query watchers and their guarantees: no lost or reordered changes, monotonic indexes and timely delivery.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use lictor_rpc::Datacenter;
use lictor_types::query_options::Block;
use lictor_types::{Answer, Consistency, Credential, Index, Query, QueryOptions};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use crate::groups;
use crate::history::History;
use crate::servers::{SERVERS, Servers};

/// Blocking query wait time: long enough that a timeout cannot mask a lost wakeup.
const WAIT: Duration = Duration::from_secs(120);
/// Timeout for seeing the final state.
const CURRENT_WITHIN: Duration = Duration::from_secs(5);
/// The watched key prefixes.
pub(crate) const PREFIXES: [&str; 2] = ["register/", groups::PREFIX];

/// The keys with their indexes.
pub(crate) type KeyIndexes = BTreeMap<String, Index>;

/// A watcher on one server.
#[derive(Clone)]
pub(crate) struct Watcher {
    server: usize,
    pub(crate) prefix: &'static str,
    servers: Servers,
    history: History,
    last: Arc<Mutex<Option<KeyIndexes>>>,
}

impl Watcher {
    /// One watcher per server and prefix.
    pub(crate) fn all(servers: &Servers, history: &History) -> Vec<Self> {
        let targets = (0..SERVERS).flat_map(|server| PREFIXES.map(|prefix| (server, prefix)));
        let watcher = |(server, prefix)| Self {
            server,
            prefix,
            servers: servers.clone(),
            history: history.clone(),
            last: Arc::default(),
        };
        targets.map(watcher).collect()
    }

    /// Watches until dropped.
    pub(crate) async fn run(self) {
        let mut seen: (Index, KeyIndexes) = Default::default();
        loop {
            let Some(handle) = self.servers.handle(self.server) else {
                sleep(Duration::from_millis(50)).await;
                continue;
            };
            let after = seen.0;
            let block = (after.0 > 0).then_some(Block { after, wait_millis: WAIT.as_millis() as u64 });
            let freshness = QueryOptions { consistency: Consistency::Default, block };
            let known = self.history.known_index(self.prefix);
            let mut over = handle.over.clone();
            let anonymous = Credential::anonymous();
            let query = handle.datacenter.read(&anonymous, Query::KvList(self.prefix.into()), freshness);
            let read = tokio::select! {
                biased;
                _ = over.wait_for(|over| *over) => continue,
                read = timeout(WAIT * 2, query) => read,
            };
            let Ok(Ok(read)) = read else {
                sleep(Duration::from_millis(50)).await;
                continue;
            };
            let Answer::KvEntries(entries) = read.answer else { continue };
            let indexes: KeyIndexes = entries.iter().map(|entry| (entry.key.clone(), entry.modify_index)).collect();
            self.check(&seen, (read.index, &indexes), known);
            *self.last.lock() = Some(indexes.clone());
            seen = (read.index, indexes);
        }
    }

    fn check(&self, before: &(Index, KeyIndexes), (index, indexes): (Index, &KeyIndexes), known: Index) {
        let server = self.server;
        if index < before.0 {
            self.history.broken(format!("a watcher at server {server} went from {} back to {index}", before.0));
        }
        if index < known {
            self.history.broken(format!("a watcher at server {server} got {index} after {known} was acknowledged"));
        }
        if index == before.0 && *indexes != before.1 {
            self.history.broken(format!("a watcher at server {server} got two different results at index {index}"));
        }
        if self.prefix == groups::PREFIX
            && let Some(half) = groups::half(indexes)
        {
            self.history.broken(format!("a watcher at server {server} saw half of a transaction at {index}: {half}"));
        }
        for (key, its) in indexes {
            if *its > index || before.1.get(key).is_some_and(|earlier| its < earlier) {
                self.history.broken(format!("a watcher at server {server} saw {key} of {its} at index {index}"));
            }
        }
    }

    /// Checks that the watcher sees the final state in time.
    pub(crate) async fn is_current(&self, end: &KeyIndexes) -> Result<(), String> {
        let waited = timeout(CURRENT_WITHIN, async {
            while self.last.lock().as_ref() != Some(end) {
                sleep(Duration::from_millis(10)).await;
            }
        });
        waited.await.map_err(|_| {
            format!("the watcher at server {} has not seen the end {CURRENT_WITHIN:?} after it", self.server)
        })
    }
}
