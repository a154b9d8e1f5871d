//! Records the clients' requests and responses, and checks them for violations.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Instant;

use lictor_tests::linearizability::{
    BUDGET, Catalog, Entry, KeyValue, KvInput, KvOutput, KvStep, Lock, Model, Operation, check_parts,
};
use serde_json::Value;

use crate::watch_checks::{ALL_KEYS, WatchResponse, Watches};

/// An observed value and its ModifyIndex.
pub(crate) type Seen = (String, u64);

/// Operations by the object they are on.
type Parts<M> = BTreeMap<String, Vec<Operation<M>>>;

/// Operation kinds other than single-key KV. A history must contain some of each.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    Transaction,
    Lock,
    Catalog,
}

/// All kinds.
pub(crate) const KINDS: [Kind; 3] = [Kind::Transaction, Kind::Lock, Kind::Catalog];

/// One history. Times are microseconds since its beginning.
pub(crate) struct Journal {
    origin: Instant,
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    parts: Parts<KeyValue>,
    locks: Parts<Lock>,
    catalog: Parts<Catalog>,
    indexes: BTreeMap<String, u64>,
    watches: Watches,
    wrong: Vec<String>,
    completed: u64,
    completed_of: BTreeMap<Kind, u64>,
    values: u64,
}

impl Journal {
    pub(crate) fn new() -> Self {
        Self { origin: Instant::now(), inner: Mutex::default() }
    }

    fn inner(&self) -> std::sync::MutexGuard<'_, Inner> {
        self.inner.lock().expect("the lock is not poisoned")
    }

    pub(crate) fn now(&self) -> u64 {
        self.origin.elapsed().as_micros() as u64
    }

    /// Returns a unique value.
    pub(crate) fn fresh(&self) -> String {
        let mut inner = self.inner();
        inner.values += 1;
        format!("v{}", inner.values)
    }

    /// Number of completed operations.
    pub(crate) fn completed(&self) -> u64 {
        self.inner().completed
    }

    /// Number of completed operations of one kind.
    pub(crate) fn completed_of(&self, kind: Kind) -> u64 {
        self.inner().completed_of.get(&kind).copied().unwrap_or_default()
    }

    /// Records a KV operation on `group`. `output` is `None` if the outcome is unknown.
    pub(crate) fn note(&self, group: &str, input: KvInput, began: u64, output: Option<KvOutput>) {
        let kind = matches!(input, KvInput::Transaction(_)).then_some(Kind::Transaction);
        self.ended(kind, group, input, began, output, |inner| &mut inner.parts);
    }

    /// Records a lock operation.
    pub(crate) fn note_lock(
        &self,
        key: &str,
        input: <Lock as Model>::Input,
        began: u64,
        output: Option<<Lock as Model>::Output>,
    ) {
        self.ended(Some(Kind::Lock), key, input, began, output, |inner| &mut inner.locks);
    }

    /// Records a catalog operation.
    pub(crate) fn note_catalog(
        &self,
        service: &str,
        input: <Catalog as Model>::Input,
        began: u64,
        output: Option<<Catalog as Model>::Output>,
    ) {
        self.ended(Some(Kind::Catalog), service, input, began, output, |inner| &mut inner.catalog);
    }

    fn ended<M: Model>(
        &self,
        kind: Option<Kind>,
        object: &str,
        input: M::Input,
        began: u64,
        output: Option<M::Output>,
        of: impl Fn(&mut Inner) -> &mut Parts<M>,
    ) {
        let ended = output.is_some().then(|| self.now());
        let mut inner = self.inner();
        inner.completed += u64::from(ended.is_some());
        if let Some(kind) = kind {
            *inner.completed_of.entry(kind).or_default() += u64::from(ended.is_some());
        }
        of(&mut inner).entry(object.to_owned()).or_default().push(Operation { input, output, began, ended });
    }

    /// Records observed entries. A value's index must never change.
    pub(crate) fn saw<'a>(&self, entries: impl Iterator<Item = &'a Seen>) {
        let now = self.now();
        let mut inner = self.inner();
        let mut greatest = 0;
        for (value, index) in entries {
            greatest = greatest.max(*index);
            let first_index = *inner.indexes.entry(value.clone()).or_insert(*index);
            if first_index != *index {
                inner.wrong.push(format!("{value} was seen with ModifyIndex {first_index} and with {index}"));
            }
        }
        inner.watches.observed(ALL_KEYS, now, greatest);
    }

    /// Records a watch response.
    pub(crate) fn sight(&self, sight: WatchResponse) {
        if sight.subject == ALL_KEYS {
            self.saw(sight.entries.values());
        } else {
            let greatest = sight.entries.values().map(|(_, index)| *index).max().unwrap_or_default();
            self.inner().watches.observed(&sight.subject, sight.ended, greatest);
        }
        self.inner().watches.sights.push(sight);
    }

    /// Records an empty watch response, for which the client returns no index.
    pub(crate) fn saw_nothing(&self, watcher: usize) {
        let now = self.now();
        self.inner().watches.nothing.push((watcher, now));
    }

    /// Marks the start or end of the fault-free period.
    pub(crate) fn calm(&self, is_calm: bool) {
        let now = self.now();
        let watches = &mut self.inner().watches;
        if is_calm { watches.calm_from = Some(now) } else { watches.calm_until = Some(now) }
    }

    /// The entries in a watcher's last response.
    pub(crate) fn last_sight(&self, watcher: usize) -> Option<BTreeMap<String, Seen>> {
        let inner = self.inner();
        inner.watches.sights.iter().rev().find(|it| it.watcher == watcher).map(|it| it.entries.clone())
    }

    /// Checks the history and returns all violations.
    pub(crate) fn violations(&self) -> Vec<String> {
        let inner = &mut *self.inner();
        for operation in inner.parts.values_mut().flatten() {
            let entries: Vec<&mut Entry> = match &mut operation.input {
                KvInput::Put(_, entry) | KvInput::Cas(_, _, entry) => vec![entry],
                KvInput::Transaction(steps) => steps
                    .iter_mut()
                    .filter_map(|step| match step {
                        KvStep::Set(_, entry) | KvStep::Cas(_, _, entry) => Some(entry),
                        KvStep::Delete(_) | KvStep::Is(..) | KvStep::List => None,
                    })
                    .collect(),
                KvInput::Delete(_) | KvInput::DeleteCas(..) | KvInput::Get(_) | KvInput::List => Vec::new(),
            };
            for entry in entries {
                entry.index = inner.indexes.get(&entry.value).copied();
            }
        }
        let mut wrong = std::mem::take(&mut inner.wrong);
        wrong.extend(check_parts(&inner.parts, BUDGET));
        wrong.extend(check_parts(&inner.locks, BUDGET));
        wrong.extend(check_parts(&inner.catalog, BUDGET));
        inner.watches.writes(inner.parts.values().flatten());
        wrong.extend(inner.watches.violations());
        wrong
    }
}

/// Decodes a KV response into values and indexes by key.
pub(crate) fn entries(items: &[Value]) -> BTreeMap<String, Seen> {
    items
        .iter()
        .map(|item| {
            use base64::Engine;
            let text = item["Value"].as_str().unwrap_or_default();
            let bytes = base64::engine::general_purpose::STANDARD.decode(text).expect("base64");
            let value = String::from_utf8(bytes).expect("text");
            (item["Key"].as_str().unwrap_or_default().to_owned(), (value, item["ModifyIndex"].as_u64().unwrap_or(0)))
        })
        .collect()
}
