//! The current rows of all scopes, and their differences since the last report.

use std::collections::BTreeMap;

use lictor_route_table::Row;

use crate::{ObjectKey, RowChange};

#[derive(Default)]
pub(super) struct Table {
    /// By scope and name. None is a [`RowChange::Delete`].
    rows: BTreeMap<ObjectKey, BTreeMap<String, RowChange>>,
    /// What the rows that were set since the last report held then.
    reported: BTreeMap<(ObjectKey, String), Option<RowChange>>,
}

impl Table {
    pub(super) fn set(&mut self, scope: &ObjectKey, name: &str, row: Option<RowChange>) {
        let rows = self.rows.entry(scope.clone()).or_default();
        let previous = match row {
            Some(row) => rows.insert(name.to_owned(), row),
            None => rows.remove(name),
        };
        if rows.is_empty() {
            self.rows.remove(scope);
        }
        self.reported.entry((scope.clone(), name.to_owned())).or_insert(previous);
    }

    pub(super) fn take_changes(&mut self) -> BTreeMap<ObjectKey, Vec<RowChange>> {
        let mut changes = BTreeMap::<_, Vec<_>>::new();
        for ((scope, name), previous) in std::mem::take(&mut self.reported) {
            let current = self.rows.get(&scope).and_then(|rows| rows.get(&name));
            if current != previous.as_ref() {
                changes.entry(scope).or_default().push(current.cloned().unwrap_or(RowChange::Delete(name)));
            }
        }
        changes.values_mut().for_each(|rows| rows.sort_by_key(position));
        changes
    }

    pub(super) fn rows(&self, scope: &ObjectKey) -> Vec<RowChange> {
        let mut rows: Vec<_> = self.rows.get(scope).into_iter().flat_map(BTreeMap::values).cloned().collect();
        rows.sort_by_key(position);
        rows
    }

    pub(super) fn scopes(&self) -> Vec<ObjectKey> {
        self.rows.keys().cloned().collect()
    }
}

/// Orders writes so that no row ever names one that is missing.
fn position(change: &RowChange) -> u8 {
    match change {
        RowChange::Put(Row::Route(_)) => 1,
        RowChange::Put(Row::Header(_)) => 2,
        RowChange::Put(_) | RowChange::PutCertificate(_) => 0,
        RowChange::Delete(name) if name == Row::HEADER => 3,
        RowChange::Delete(name) if name.starts_with(Row::ROUTE_PREFIX) => 4,
        RowChange::Delete(_) => 5,
    }
}
