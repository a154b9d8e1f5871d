//! The clients' operations and results, in the order observed by the single simulation thread.

use std::collections::BTreeMap;
use std::sync::Arc;

use lictor_tests::linearizability::{self, DelayedLock, DelayedLockInput, DelayedLockOutput};
use lictor_types::Index;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

/// A unique value. 0 means that the key is absent.
pub(crate) type Value = u64;

/// A request on a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Set(Value),
    /// Set if the value is the expected one.
    Cas {
        expected: Value,
        new: Value,
    },
    Delete,
    Get,
}

/// The result of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Output {
    Written(Index),
    /// The condition of a cas did not hold.
    NotApplied,
    Read {
        value: Value,
        index: Index,
    },
    /// The outcome is unknown, and the operation may still take effect.
    Unknown,
}

/// An operation on one key.
#[derive(Clone, Debug)]
pub(crate) struct Operation {
    pub(crate) key: String,
    pub(crate) action: Action,
    /// Start and end times, from [`History::now`].
    pub(crate) began: u64,
    pub(crate) ended: Option<u64>,
    pub(crate) output: Output,
    /// For a stale read, the server and its incarnation.
    pub(crate) stale_at: Option<(usize, u64)>,
}

/// The operations on each lock.
pub(crate) type Locks = BTreeMap<String, Vec<linearizability::Operation<DelayedLock>>>;

struct Inner {
    operations: Vec<Operation>,
    locks: Locks,
    begun: Instant,
    clock: u64,
    values: Value,
    nodes: Vec<String>,
    acknowledged: u64,
    /// By prefix: the greatest index of an acknowledged change that watchers look at.
    known: BTreeMap<&'static str, Index>,
    broken: Vec<String>,
}

impl Inner {
    /// Strictly increasing nanoseconds since the start.
    fn tick(&mut self) -> u64 {
        self.clock = (self.clock + 1).max(self.begun.elapsed().as_nanos() as u64);
        self.clock
    }
}

/// A history. Clones share it.
#[derive(Clone)]
pub(crate) struct History(Arc<Mutex<Inner>>, Arc<Notify>);

impl History {
    /// Starts an empty history.
    pub(crate) fn new() -> Self {
        let inner = Inner {
            operations: Vec::new(),
            locks: Locks::new(),
            begun: Instant::now(),
            clock: 0,
            values: 0,
            nodes: Vec::new(),
            acknowledged: 0,
            known: BTreeMap::new(),
            broken: Vec::new(),
        };
        Self(Arc::new(Mutex::new(inner)), Arc::default())
    }

    /// The current timestamp.
    pub(crate) fn now(&self) -> u64 {
        self.0.lock().tick()
    }

    /// Records a lock operation. `output` is `None` if the outcome is unknown.
    pub(crate) fn lock(&self, lock: &str, input: DelayedLockInput, began: u64, output: Option<DelayedLockOutput>) {
        let mut inner = self.0.lock();
        let ended = output.is_some().then(|| inner.tick());
        inner.acknowledged += u64::from(output.is_some());
        let operation = linearizability::Operation { input, output, began, ended };
        inner.locks.entry(lock.to_owned()).or_default().push(operation);
    }

    /// Returns a unique value.
    pub(crate) fn fresh(&self) -> Value {
        let mut inner = self.0.lock();
        inner.values += 1;
        inner.values
    }

    pub(crate) fn begin(&self, key: &str, action: Action, stale_at: Option<(usize, u64)>) -> usize {
        let mut inner = self.0.lock();
        let began = inner.tick();
        let key = key.to_owned();
        inner.operations.push(Operation { key, action, began, ended: None, output: Output::Unknown, stale_at });
        inner.operations.len() - 1
    }

    pub(crate) fn end(&self, operation: usize, output: Output) {
        let mut inner = self.0.lock();
        let clock = inner.tick();
        inner.operations[operation].output = output;
        let is_removal = inner.operations[operation].action == Action::Delete;
        let key = &inner.operations[operation].key;
        let prefix = crate::watchers::PREFIXES.into_iter().find(|prefix| key.starts_with(prefix));
        // Deleting an absent key consumes an index that no row reflects.
        if let (Output::Written(index), Some(prefix), false) = (output, prefix, is_removal) {
            let known = inner.known.entry(prefix).or_default();
            *known = index.max(*known);
        }
        if output != Output::Unknown {
            inner.operations[operation].ended = Some(clock);
            inner.acknowledged += 1;
        }
        drop(inner);
        if matches!(output, Output::Written(_)) {
            self.1.notify_waiters();
        }
    }

    /// The greatest index of an acknowledged change under a prefix that watchers look at.
    pub(crate) fn known_index(&self, prefix: &str) -> Index {
        self.0.lock().known.get(prefix).copied().unwrap_or_default()
    }

    /// Waits for the moment at which the next write is acknowledged.
    pub(crate) async fn next_write(&self) {
        self.1.notified().await;
    }

    /// A registration of this node was acknowledged.
    pub(crate) fn registered(&self, node: String) {
        let mut inner = self.0.lock();
        inner.nodes.push(node);
        inner.acknowledged += 1;
    }

    /// Records a violation that a client observed.
    pub(crate) fn broken(&self, what: String) {
        self.0.lock().broken.push(what);
    }

    pub(crate) fn acknowledged(&self) -> u64 {
        self.0.lock().acknowledged
    }

    /// How often a lock was granted.
    pub(crate) fn grants(&self) -> u64 {
        let inner = self.0.lock();
        let operations = inner.locks.values().flatten();
        operations.filter(|it| it.output == Some(DelayedLockOutput::Granted)).count() as u64
    }

    /// Number of acknowledged writes under a prefix.
    pub(crate) fn written(&self, prefix: &str) -> u64 {
        let inner = self.0.lock();
        let operations = inner.operations.iter().filter(|it| it.key.starts_with(prefix));
        operations.filter(|it| matches!(it.output, Output::Written(_))).count() as u64
    }

    /// Returns the KV operations, lock operations, registered nodes and observed violations.
    pub(crate) fn take(&self) -> (Vec<Operation>, Locks, Vec<String>, Vec<String>) {
        let inner = self.0.lock();
        (inner.operations.clone(), inner.locks.clone(), inner.nodes.clone(), inner.broken.clone())
    }
}
