//! The KV folders that hold Lictor's own data. An operation on a tree above one leaves it out. Internal.

use crate::{Resource, address_table, route_table};

/// Each folder, and what a write in it needs besides the key permission.
pub const FOLDERS: [(&str, Resource); 3] = [
    (address_table::PREFIX, Resource::Mesh),
    ("lictor/federation/", Resource::Operator),
    (route_table::PREFIX, Resource::Mesh),
];

/// The reserved folder that has `key`.
pub fn folder_of(key: &str) -> Option<&'static str> {
    FOLDERS.into_iter().map(|(folder, _)| folder).find(|folder| key.starts_with(folder))
}

/// Whether the tree `prefix` is `folder`, with or without its slash, or lies in it.
pub fn is_within(prefix: &str, folder: &str) -> bool {
    prefix.starts_with(folder) || folder.strip_suffix('/') == Some(prefix)
}

/// The folders in the tree `prefix` that an operation on it leaves out.
pub fn hidden_under(prefix: &str) -> Vec<&'static str> {
    let folders = FOLDERS.into_iter().map(|(folder, _)| folder);
    folders.filter(|folder| folder.starts_with(prefix) && !is_within(prefix, folder)).collect()
}

/// Passes one entry to the SHA-256 of a table, which covers all its entries in the order of their keys.
pub fn digest_entry(key: &str, value: &[u8], mut update: impl FnMut(&[u8])) {
    for part in [key.as_bytes(), value] {
        update(&(part.len() as u64).to_be_bytes());
        update(part);
    }
}
