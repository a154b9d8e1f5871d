//! Which computation read what, and which must therefore run again.

use std::collections::{BTreeMap, BTreeSet};

use crate::backend::BackendKey;
use crate::{Call, Kind, ObjectKey, Reference};

/// One computation. Earlier variants run first, because later ones read their results.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Task {
    Gateway(ObjectKey),
    /// What a route would cost.
    Demand(ObjectKey),
    /// Which routes of a namespace fit its budget.
    Budget(String),
    Route(ObjectKey),
    Backend(BackendKey),
    Status(ObjectKey),
}

/// Something that a task can read. [`Store`](crate::store::Store) describes each.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Key {
    Object(ObjectKey),
    Attached(Kind, ObjectKey),
    Namespace(String),
    ServesConsulClass,
    BundleVersions,
    Endpoints(ObjectKey),
    EndpointCount(ObjectKey),
    Workload(ObjectKey),
    MeshName(ObjectKey),
    JwtProvider(String, String),
    ChainTargets(String, String),
    Call(Call),
    OldSidecars(String),
    Gateway(ObjectKey),
    Parent(ObjectKey),
    Route(ObjectKey),
    RouteCounts(ObjectKey),
    WinningKind(ObjectKey, String),
    Destinations(BackendKey),
    BackendUsers(ObjectKey),
}

#[derive(Default)]
pub(crate) struct Graph {
    reads: BTreeMap<Task, BTreeSet<Key>>,
    readers: BTreeMap<Key, BTreeSet<Task>>,
    pending: BTreeSet<Task>,
    references: BTreeMap<Reference, bool>,
}

impl Graph {
    pub(crate) fn schedule(&mut self, task: Task) {
        self.pending.insert(task);
    }

    pub(crate) fn has_read(&self, task: &Task, key: &Key) -> bool {
        self.reads.get(task).is_some_and(|reads| reads.contains(key))
    }

    /// Schedules the readers of something that changed.
    pub(crate) fn invalidate(&mut self, key: &Key) {
        self.pending.extend(self.readers.get(key).into_iter().flatten().cloned());
    }

    pub(crate) fn is_pending(&self, task: &Task) -> bool {
        self.pending.contains(task)
    }

    pub(crate) fn pop(&mut self) -> Option<Task> {
        self.pending.pop_first()
    }

    /// Replaces what a task has read.
    pub(crate) fn record(&mut self, task: &Task, reads: BTreeSet<Key>) {
        let previous = self.reads.remove(task).unwrap_or_default();
        for key in previous.difference(&reads) {
            let Some(readers) = self.readers.get_mut(key) else { continue };
            readers.remove(task);
            if readers.is_empty() {
                self.readers.remove(key);
                self.note_reference(key, false);
            }
        }
        for key in reads.difference(&previous) {
            if !self.readers.contains_key(key) {
                self.note_reference(key, true);
            }
            self.readers.entry(key.clone()).or_default().insert(task.clone());
        }
        if !reads.is_empty() {
            self.reads.insert(task.clone(), reads);
        }
    }

    pub(crate) fn take_references(&mut self) -> BTreeMap<Reference, bool> {
        std::mem::take(&mut self.references)
    }

    fn note_reference(&mut self, key: &Key, is_read: bool) {
        let reference = match key {
            Key::Object(key) if matches!(key.kind, Kind::Secret | Kind::ConfigMap) => Reference::Object(key.clone()),
            // Either keeps the endpoints supplied.
            Key::Endpoints(key) if self.readers.contains_key(&Key::EndpointCount(key.clone())) => return,
            Key::EndpointCount(key) if self.readers.contains_key(&Key::Endpoints(key.clone())) => return,
            Key::Endpoints(key) | Key::EndpointCount(key) => Reference::Endpoints(key.clone()),
            Key::Call(call) => Reference::Call(call.clone()),
            _ => return,
        };
        // The two transitions alternate, so a second one cancels the first.
        if self.references.remove(&reference).is_none() {
            self.references.insert(reference, is_read);
        }
    }

    #[cfg(test)]
    pub(crate) fn is_empty(&self) -> bool {
        self.reads.is_empty() && self.readers.is_empty()
    }
}
