//! Concurrent writers and a record of their acknowledged writes.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use lictor_client::Client;
use lictor_tests::{Agent, eventually};
use serde_json::Value;
use tokio::task::JoinSet;

/// Number of concurrent writers.
pub(crate) const WRITERS: usize = 8;
/// Timeout for one phase of writes.
const PHASE_LIMIT: Duration = Duration::from_secs(120);
/// Size of a large value, close to the KV limit.
const LARGE_BYTES: usize = 500_000;

/// The results of all writes.
#[derive(Default)]
pub(crate) struct Journal {
    acknowledged: Mutex<BTreeMap<String, String>>,
    pub(crate) count: AtomicU64,
    failures: Mutex<Vec<String>>,
    stop: AtomicBool,
    /// Set once no more writes will be acknowledged.
    pub(crate) is_closed: AtomicBool,
}

impl Journal {
    /// Returns the writes acknowledged so far.
    pub(crate) fn acknowledged(&self) -> MutexGuard<'_, BTreeMap<String, String>> {
        self.acknowledged.lock().expect("no writer panicked")
    }

    /// Returns the errors of the writes that failed so far.
    pub(crate) fn failures(&self) -> Vec<String> {
        self.failures.lock().expect("no writer panicked").clone()
    }

    /// Waits for `more` additional acknowledged writes.
    pub(crate) async fn until_more(&self, more: u64) {
        let goal = self.count.load(Ordering::Relaxed) + more;
        eventually("enough acknowledged writes", PHASE_LIMIT, || async {
            let count = self.count.load(Ordering::Relaxed);
            if count >= goal { Ok(()) } else { Err(format!("{count} of {goal}")) }
        })
        .await;
    }
}

/// Writers that share a journal. Each writes its own keys.
pub(crate) struct Writers {
    pub(crate) journal: Arc<Journal>,
    tasks: JoinSet<()>,
}

impl Writers {
    /// Starts the writers on `client`.
    pub(crate) fn start(client: &Client) -> Self {
        let journal = Arc::new(Journal::default());
        let mut tasks = JoinSet::new();
        for writer in 0..WRITERS {
            tasks.spawn(write_until_stopped(Arc::clone(&journal), client.clone(), writer));
        }
        Self { journal, tasks }
    }

    /// Aborts the writers, for when their pending requests can no longer complete.
    pub(crate) fn end_without_waiting(mut self) {
        self.tasks.abort_all();
    }

    /// Stops the writers and returns the acknowledged writes.
    pub(crate) async fn stop(mut self) -> BTreeMap<String, String> {
        self.journal.stop.store(true, Ordering::Relaxed);
        while let Some(ended) = self.tasks.join_next().await {
            ended.expect("a writer does not panic");
        }
        self.journal.is_closed.store(true, Ordering::Relaxed);
        self.journal.acknowledged().clone()
    }
}

async fn write_until_stopped(journal: Arc<Journal>, client: Client, writer: usize) {
    let mut number = 0u64;
    while !journal.stop.load(Ordering::Relaxed) {
        let key = format!("writers/{writer}/{number:06}");
        let value = format!("{writer}-{number}");
        number += 1;
        match client.put_bytes(&format!("/v1/kv/{key}"), &[], Bytes::from(value.clone())).await {
            Ok(reply) if reply.starts_with(b"true") => {
                journal.acknowledged().insert(key, value);
                journal.count.fetch_add(1, Ordering::Relaxed);
            }
            // An unacknowledged write may or may not have been applied, so it is not checked.
            Ok(reply) => journal.failures.lock().expect("no writer panicked").push(format!("{reply:?}")),
            Err(error) => journal.failures.lock().expect("no writer panicked").push(error.to_string()),
        }
    }
}

/// Reads all of the writers' keys through this agent.
pub(crate) async fn everything(client: &Client, query: &[(&str, &str)]) -> BTreeMap<String, String> {
    let entries = eventually("all entries can be read", Duration::from_secs(30), || async {
        client.get_json::<Vec<Value>>("/v1/kv/writers", query).await.map_err(|error| error.to_string())
    })
    .await
    .0;
    entries.iter().map(entry).collect()
}

/// Asserts that every agent returns every acknowledged write.
pub(crate) async fn nothing_is_lost<'a>(
    agents: impl IntoIterator<Item = &'a Agent>,
    acknowledged: &BTreeMap<String, String>,
) {
    for agent in agents {
        let stored = everything(&agent.client(), &[("recurse", ""), ("consistent", "")]).await;
        for (key, value) in acknowledged {
            assert_eq!(stored.get(key), Some(value), "{key} was acknowledged, and {} lost it", agent.name);
        }
    }
}

/// Runs two writers of large values until dropped, each over `keys` keys. Few keys grow only the log, many the state.
pub(crate) fn write_large_values(client: &Client, keys: u64) -> JoinSet<()> {
    let mut tasks = JoinSet::new();
    for writer in 0..2 {
        let client = client.clone();
        tasks.spawn(async move {
            for number in 0_u64.. {
                let path = format!("/v1/kv/large/{writer}/{}", number % keys);
                if client.put_bytes(&path, &[], Bytes::from(vec![b'x'; LARGE_BYTES])).await.is_err() {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
            }
        });
    }
    tasks
}

/// Key and value of a row.
pub(crate) fn entry(entry: &Value) -> (String, String) {
    let text = |field: &str| entry[field].as_str().unwrap_or_default().to_owned();
    (text("Key"), decode_base64(&text("Value")))
}

fn decode_base64(text: &str) -> String {
    use base64::Engine;
    let bytes = base64::engine::general_purpose::STANDARD.decode(text).expect("base64");
    String::from_utf8(bytes).expect("text")
}
