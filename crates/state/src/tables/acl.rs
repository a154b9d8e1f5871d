//! A table with lookup by ID and name, for policies, roles, auth methods and binding rules.
//!
//! Invariants
//! - Names are unique.

use std::sync::Arc;

use imbl::OrdMap;
use lictor_types::Index;
use lictor_types::acl::{AclWhich, AuthMethod, BindingRule, Policy, Role};

use super::Key;
use super::case_index::CaseIndex;
use crate::changes::Commit;

/// A row of an [`AclTable`].
pub(crate) trait Listed: Clone + PartialEq {
    /// The immutable primary key.
    fn id(&self) -> &str;
    /// The name, if the row has one.
    fn name(&self) -> Option<&str>;
    /// The create and modify indexes.
    fn indexes(&mut self) -> (&mut Index, &mut Index);
}

macro_rules! listed {
    ($row:ty, $id:ident, $name:expr) => {
        impl Listed for $row {
            fn id(&self) -> &str {
                &self.$id
            }
            fn name(&self) -> Option<&str> {
                let name: fn(&$row) -> Option<&str> = $name;
                name(self)
            }
            fn indexes(&mut self) -> (&mut Index, &mut Index) {
                (&mut self.create_index, &mut self.modify_index)
            }
        }
    };
}

listed!(Policy, id, |it| Some(&it.name));
listed!(Role, id, |it| Some(&it.name));
listed!(AuthMethod, name, |it| Some(&it.name));
listed!(BindingRule, id, |_| None);

#[derive(Clone)]
pub(crate) struct AclTable<T> {
    rows: OrdMap<Key, Arc<T>>,
    by_name: OrdMap<Key, Key>,
    spellings: CaseIndex,
}

impl<T> Default for AclTable<T> {
    fn default() -> Self {
        Self { rows: OrdMap::new(), by_name: OrdMap::new(), spellings: CaseIndex::default() }
    }
}

impl<T: Listed> AclTable<T> {
    /// A copy of the rows that shares their memory.
    pub(crate) fn shared_rows(&self) -> OrdMap<Key, Arc<T>> {
        self.rows.clone()
    }

    pub(crate) fn get(&self, id: &str) -> Option<&Arc<T>> {
        self.rows.get(id)
    }

    pub(crate) fn named(&self, name: &str) -> Option<&Arc<T>> {
        self.by_name.get(name).and_then(|id| self.rows.get(id))
    }

    pub(crate) fn rows(&self) -> impl ExactSizeIterator<Item = &T> {
        self.rows.values().map(|row| &**row)
    }

    /// The rows that a query selects. IDs match in any case.
    pub(crate) fn select(&self, which: &AclWhich) -> Vec<&Arc<T>> {
        match which {
            AclWhich::All => self.rows.values().collect(),
            AclWhich::Id(id) => self.spellings.find(&self.rows, id),
            AclWhich::Name(name) => self.named(name).into_iter().collect(),
            AclWhich::Own => Vec::new(),
        }
    }

    /// Inserts or replaces a row. Returns false if it is unchanged.
    pub(crate) fn set(&mut self, commit: &Commit, mut row: T) -> bool {
        let old = self.rows.get(row.id()).map(|old| (**old).clone());
        let (create_index, modify_index) = row.indexes();
        (*create_index, *modify_index) = (commit.made, commit.at);
        if let Some(mut old) = old {
            let (old_create, old_modify) = old.indexes();
            (*create_index, *modify_index) = (*old_create, *old_modify);
            if row == old {
                return false;
            }
            *row.indexes().1 = commit.at;
        }
        self.restore(row);
        true
    }

    pub(crate) fn restore(&mut self, row: T) {
        self.remove(&Key::from(row.id()));
        let id = Key::from(row.id());
        if let Some(name) = row.name() {
            self.by_name.insert(Key::from(name), id.clone());
        }
        self.spellings.insert(&id);
        self.rows.insert(id, Arc::new(row));
    }

    /// Removes a row and returns whether it existed.
    pub(crate) fn remove(&mut self, id: &str) -> bool {
        let Some(row) = self.rows.remove(id) else { return false };
        self.spellings.remove(id);
        if let Some(name) = row.name() {
            self.by_name.remove(name);
        }
        true
    }
}
