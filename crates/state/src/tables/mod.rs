//! The tables, one file each: rows behind `Arc` in persistent ordered maps, so that a clone of all of them is cheap.

use core::net::Ipv6Addr;
use std::ops::Bound;

use imbl::OrdMap;
use smol_str::SmolStr;

pub(crate) mod acl;
mod case_index;
pub(crate) mod checks;
pub(crate) mod cluster;
pub(crate) mod config_entries;
pub(crate) mod coordinates;
pub(crate) mod intentions;
pub(crate) mod kv;
mod kv_blocks;
mod kv_reaped;
pub(crate) mod lock_delays;
pub(crate) mod nodes;
pub(crate) mod peerings;
pub(crate) mod prepared_queries;
pub(crate) mod services;
pub(crate) mod sessions;
pub(crate) mod tokens;
pub(crate) mod virtual_addresses;

/// A table key. It is cheap to clone, because persistent maps copy their nodes. Up to 23 bytes are stored inline, so
/// lookups avoid a pointer dereference per comparison.
pub(crate) type Key = SmolStr;

/// The key of a case-insensitive name.
pub(crate) fn lowercase(name: &str) -> Key {
    Key::from(name.to_ascii_lowercase())
}

/// The key of a node's or instance's address. All notations of an IPv6 address have the same key.
pub(crate) fn address_key(address: &str) -> Key {
    let parsed = address.contains(':').then(|| address.parse::<Ipv6Addr>().ok()).flatten();
    parsed.map_or_else(|| Key::from(address), |address| Key::from(address.to_string()))
}

/// The rows whose key starts with `prefix`, in order.
pub(crate) fn under<'a, V: Clone>(map: &'a OrdMap<Key, V>, prefix: &'a str) -> impl Iterator<Item = (&'a Key, &'a V)> {
    map.range::<_, str>((Bound::Included(prefix), Bound::Unbounded)).take_while(move |(key, _)| key.starts_with(prefix))
}

/// The rows of a map with three-part keys that share the first part, in order.
pub(crate) fn of_first<'a, V: Clone>(
    map: &'a OrdMap<(Key, Key, Key), V>,
    first: &str,
) -> impl Iterator<Item = (&'a (Key, Key, Key), &'a V)> + use<'a, V> {
    let first = Key::from(first);
    map.range((first.clone(), Key::from(""), Key::from(""))..).take_while(move |(key, _)| key.0 == first)
}

/// The rows of a map with two-part keys that share the first part, in order.
pub(crate) fn of_pair<'a, V: Clone>(
    map: &'a OrdMap<(Key, Key), V>,
    first: &str,
) -> impl Iterator<Item = (&'a (Key, Key), &'a V)> + use<'a, V> {
    let first = Key::from(first);
    map.range((first.clone(), Key::from(""))..).take_while(move |(key, _)| key.0 == first)
}
