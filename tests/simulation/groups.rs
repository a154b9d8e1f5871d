//! Transaction clients. A group is two keys, a node and an instance that are always written together with one value.
//!
//! A group is modelled as a register. Every transaction writes all of it or nothing, so a reader that finds differing
//! parts has seen a partial transaction.

use std::collections::BTreeMap;
use std::sync::Arc;

use lictor_runtime::{Rng, SeededRng};
use lictor_types::command::Effect;
use lictor_types::transaction::{
    KvOperation, NodeOperation, RowVerb, ServiceOperation, TransactionKvVerb, TransactionOperation, TransactionOutcome,
    TransactionResult,
};
use lictor_types::{Answer, Command, Consistency, Index, Node, NodeService, Query, Transaction};
use parking_lot::Mutex;

use crate::clients::{ClientContext, registration};
use crate::history::{Action, History, Output, Value};
use crate::reach::Reach;
use crate::trace::Trace;
use crate::watchers::KeyIndexes;

/// Key prefix of the groups.
pub(crate) const PREFIX: &str = "group/";
/// Number of groups shared by all clients.
const GROUPS: u64 = 3;
/// An index that no key has.
const NEVER: Index = Index(1);

/// The key that represents the group's value.
pub(crate) fn first_key(group: &str) -> String {
    format!("{group}/a")
}

/// Describes the first group whose two keys have different indexes.
pub(crate) fn half(entries: &KeyIndexes) -> Option<String> {
    (0..GROUPS).find_map(|group| {
        let keys = ["a", "b"].map(|key| format!("{PREFIX}{group}/{key}"));
        let indexes = [entries.get(&keys[0]), entries.get(&keys[1])];
        (indexes[0] != indexes[1]).then(|| format!("{keys:?} have the indexes {indexes:?}"))
    })
}

/// A client of groups.
pub(crate) struct Groups {
    number: usize,
    reach: Arc<Reach>,
    history: History,
    rng: SeededRng,
    trace: Trace,
    /// The last observed state of each group, for CAS.
    seen: Mutex<BTreeMap<String, (Value, Index)>>,
}

impl Groups {
    pub(crate) fn new(context: &ClientContext, number: usize, reach: Arc<Reach>, rng: SeededRng) -> Self {
        let (history, trace) = (context.history.clone(), context.trace.clone());
        Self { number, reach, history, rng, trace, seen: Mutex::default() }
    }

    /// Runs a random operation on a random group.
    pub(crate) async fn one(&self) {
        let group = format!("{PREFIX}{}", self.rng.below(GROUPS));
        match self.rng.below(100) {
            0..30 => self.set(&group).await,
            30..45 => self.swap(&group).await,
            45..60 => self.fail(&group).await,
            60..66 => self.remove(&group).await,
            66..85 => self.get(&group, Consistency::Consistent).await,
            _ => self.get(&group, Consistency::Default).await,
        }
    }

    /// Writes all of a group.
    async fn set(&self, group: &str) {
        let value = self.history.fresh();
        self.write(group, Action::Set(value), content(group, value, TransactionKvVerb::Set, Index(0))).await;
    }

    /// Writes all of a group if it is unchanged since this client last read it.
    async fn swap(&self, group: &str) {
        let Some((expected, index)) = self.seen.lock().get(group).copied() else {
            return self.get(group, Consistency::Default).await;
        };
        let new = self.history.fresh();
        self.write(group, Action::Cas { expected, new }, content(group, new, TransactionKvVerb::Cas, index)).await;
    }

    /// Writes all of a group, followed by a failing check, so the transaction must roll back.
    async fn fail(&self, group: &str) {
        let new = self.history.fresh();
        let mut operations = content(group, new, TransactionKvVerb::Set, Index(0));
        operations.push(kv(TransactionKvVerb::CheckIndex, first_key(group), 0, NEVER));
        self.write(group, Action::Cas { expected: Value::MAX, new }, operations).await;
    }

    async fn remove(&self, group: &str) {
        let keys = kv(TransactionKvVerb::DeleteTree, format!("{group}/"), 0, Index(0));
        let node = TransactionOperation::Node(NodeOperation { verb: RowVerb::Delete, node: node(group) });
        self.write(group, Action::Delete, vec![keys, node]).await;
    }

    async fn write(&self, group: &str, action: Action, operations: Vec<TransactionOperation>) {
        let Some(handle) = self.reach.handle().await else { return };
        let operation = self.history.begin(group, action, None);
        self.trace.note(|| format!("client {} {group} {action:?}", self.number));
        let outcome = self.reach.send(&handle, Command::Transaction(Transaction::new(operations))).await;
        let output = match outcome.map(|outcome| (outcome.index, outcome.effect)) {
            Some((index, Effect::Transaction(it))) if it.errors.is_empty() => {
                self.written(group, index, &it);
                Output::Written(index)
            }
            Some((_, Effect::Transaction(it))) => {
                let whys = ["index is stale", "failed index check"];
                if !it.errors.iter().all(|error| whys.iter().any(|why| error.what.contains(why))) {
                    self.history.broken(format!("{group} {action:?} failed: {:?}", it.errors));
                }
                Output::NotApplied
            }
            Some((_, other)) => {
                self.history.broken(format!("{group} {action:?} returned {other:?}"));
                Output::Unknown
            }
            None => Output::Unknown,
        };
        self.trace.note(|| format!("client {} {group} {action:?} = {output:?}", self.number));
        self.history.end(operation, output);
    }

    /// Checks that every written row has the transaction's index.
    fn written(&self, group: &str, index: Index, outcome: &TransactionOutcome) {
        let others: Vec<_> = outcome.results.iter().map(modified).filter(|modified| *modified != index).collect();
        if !others.is_empty() {
            self.history
                .broken(format!("a transaction on {group} at {index} returned entries with indexes {others:?}"));
        }
    }

    /// Reads all of a group at once.
    async fn get(&self, group: &str, consistency: Consistency) {
        let Some(handle) = self.reach.handle().await else { return };
        let operation = self.history.begin(group, Action::Get, None);
        let service = ServiceOperation { verb: RowVerb::Get, node: node(group).name, service: instance(group, 0) };
        let tree = kv(TransactionKvVerb::GetTree, format!("{group}/"), 0, Index(0));
        let query = Query::Transaction(vec![tree, TransactionOperation::Service(Box::new(service))]);
        let read = self.reach.query(&handle, query, consistency).await;
        let found = read.and_then(|read| match read.answer {
            Answer::Transaction(outcome) => Some((read.index, outcome)),
            _ => None,
        });
        let output = match found {
            None => Output::Unknown,
            // A missing instance means that the group does not exist.
            Some((index, outcome)) if !outcome.errors.is_empty() => Output::Read { value: 0, index },
            Some((index, outcome)) => Output::Read { value: self.same(group, &outcome), index },
        };
        self.trace.note(|| format!("client {} {group} = {output:?}", self.number));
        self.history.end(operation, output);
    }

    /// Returns the group's value after checking that all parts agree.
    fn same(&self, group: &str, outcome: &TransactionOutcome) -> Value {
        let values: Vec<_> = outcome.results.iter().map(|result| (value_of(result), modified(result))).collect();
        let first = values.first().copied().unwrap_or_default();
        if values.len() != 3 || values.iter().any(|its| *its != first) {
            self.history.broken(format!("the parts of {group} were read as {values:?}"));
        }
        if first.0 > 0 {
            self.seen.lock().insert(group.to_owned(), first);
        }
        first.0
    }
}

fn kv(verb: TransactionKvVerb, key: String, value: Value, index: Index) -> TransactionOperation {
    let value = value.to_string().into_bytes();
    TransactionOperation::Kv(KvOperation { verb, key, value, flags: 0, index, session: String::new() })
}

/// The operations that write all of a group.
fn content(group: &str, value: Value, verb: TransactionKvVerb, index: Index) -> Vec<TransactionOperation> {
    let mut node = node(group);
    node.meta.insert("value".into(), value.to_string());
    let service = ServiceOperation { verb: RowVerb::Set, node: node.name.clone(), service: instance(group, value) };
    vec![
        kv(verb, first_key(group), value, index),
        TransactionOperation::Node(NodeOperation { verb: RowVerb::Set, node }),
        kv(TransactionKvVerb::Set, format!("{group}/b"), value, Index(0)),
        TransactionOperation::Service(Box::new(service)),
    ]
}

fn node(group: &str) -> Node {
    let registration = registration(&group.replace('/', "-"));
    Node {
        id: String::new(),
        name: registration.node,
        address: registration.address,
        datacenter: registration.datacenter,
        tagged_addresses: BTreeMap::new(),
        meta: BTreeMap::new(),
        create_index: Index(0),
        modify_index: Index(0),
        locality: None,
    }
}

fn instance(group: &str, value: Value) -> NodeService {
    let mut service = NodeService::new(group.replace('/', "-").parse().expect("a legal name"));
    service.meta.insert("value".into(), value.to_string());
    service
}

fn modified(result: &TransactionResult) -> Index {
    match result {
        TransactionResult::Kv(it) => it.modify_index,
        TransactionResult::Node(it) => it.modify_index,
        TransactionResult::Service(it) => it.modify_index,
        TransactionResult::Check(it) => it.modify_index,
    }
}

fn value_of(result: &TransactionResult) -> Value {
    let text = match result {
        TransactionResult::Kv(it) => std::str::from_utf8(&it.value).ok(),
        TransactionResult::Service(it) => it.meta.get("value").map(String::as_str),
        TransactionResult::Node(_) | TransactionResult::Check(_) => None,
    };
    text.and_then(|text| text.parse().ok()).unwrap_or_default()
}
