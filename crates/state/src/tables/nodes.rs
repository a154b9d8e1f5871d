//! Nodes of the catalog, by name, ID and address.
//!
//! Invariants
//! - Names are unique and case-insensitive. IDs are unique.

use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use lictor_types::{Node, NodeName};

use super::{Key, address_key, under};

#[derive(Clone, Default)]
pub(crate) struct Nodes {
    rows: OrdMap<Key, Arc<Node>>,
    by_id: OrdMap<Key, Key>,
    by_address: OrdSet<(Key, Key)>,
}

/// The key of a node.
pub(crate) fn node_key(name: &NodeName) -> Key {
    Key::from(name.key())
}

impl Nodes {
    pub(crate) fn get(&self, key: &str) -> Option<&Arc<Node>> {
        self.rows.get(key)
    }

    /// The node with this id, whatever its case.
    pub(crate) fn by_id(&self, id: &str) -> Option<&Arc<Node>> {
        self.by_id.get(&*id.to_ascii_lowercase()).and_then(|key| self.rows.get(key))
    }

    /// The nodes with this address, by name.
    pub(crate) fn at_address(&self, address: &str) -> impl Iterator<Item = &Arc<Node>> + use<'_> {
        let address = address_key(address);
        let from_there = self.by_address.range((address.clone(), Key::default())..);
        from_there.take_while(move |(of, _)| *of == address).filter_map(|(_, key)| self.rows.get(key))
    }

    /// Looks up a node by name, then by ID or unique ID prefix.
    pub(crate) fn find(&self, name: &NodeName) -> Option<&Arc<Node>> {
        if let Some(node) = self.rows.get(&*name.key()) {
            return Some(node);
        }
        if !may_be_id(name.as_str()) {
            return None;
        }
        let prefix = name.key();
        let mut matching = under(&self.by_id, &prefix);
        let (_, key) = matching.next()?;
        match matching.next() {
            Some(_) => None,
            None => self.rows.get(key),
        }
    }

    pub(crate) fn insert(&mut self, node: Node) {
        let key = node_key(&node.name);
        self.remove(&key);
        self.by_address.insert((address_key(&node.address), key.clone()));
        if !node.id.is_empty() {
            self.by_id.insert(Key::from(node.id.to_ascii_lowercase()), key.clone());
        }
        self.rows.insert(key, Arc::new(node));
    }

    pub(crate) fn remove(&mut self, key: &str) -> Option<Arc<Node>> {
        let node = self.rows.remove(key)?;
        self.by_address.remove(&(address_key(&node.address), Key::from(key)));
        if !node.id.is_empty() {
            self.by_id.remove(&*node.id.to_ascii_lowercase());
        }
        Some(node)
    }

    pub(crate) fn rows(&self) -> impl ExactSizeIterator<Item = &Node> {
        self.rows.values().map(|node| &**node)
    }
}

/// Whether `text` could be a node ID or ID prefix. Consul accepts two or more hex digits.
pub(crate) fn may_be_id(text: &str) -> bool {
    text.len() >= 2 && text.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-')
}
