//! Reads of the address table. Its storage is the KV table: design/decisions/0035.
//!
//! Invariants
//! - A read costs what has changed since its cursor, not what the table holds.
//! - A page ends between two commands, so its cursor is an index.
//! - A reader whose cursor cannot be continued gets the complete table again.

use core::net::IpAddr;
use std::collections::BTreeMap;

use lictor_types::address_table::{
    ANY_PORT_META, AddressEntry, Cursor, ExtraPort, GATEWAY_META, HEADER_KEY, MeshPod, POD_UID_META, PREFIX, Page,
    PodService, Row, row_key,
};
use lictor_types::check::SERF_HEALTH;
use lictor_types::encoding::decode;
use lictor_types::gateway::VIRTUAL_NETWORK;
use lictor_types::service::KIND_CONNECT_PROXY;
use lictor_types::{Access, Answer, ApiError, CheckStatus, Index, Node, Query, Resource};

use crate::access::Authorized;
use crate::changes::Table;
use crate::published::Published;
use crate::query::Filter;
use crate::store::Store;
use crate::tables::nodes::node_key;
use crate::tables::{Key, address_key};
use crate::watches::{Watch, WatchKey};

/// The size at which a page ends. It bounds the memory that a sidecar needs beside the table itself.
const PAGE_BYTES: usize = 64 * 1024;
/// What a row costs beside its value.
const ROW_OVERHEAD_BYTES: usize = 48;

/// The key of [`Table::Nodes`] that is touched when a node with this address is written or removed.
pub(crate) fn occupancy_key(address: &str) -> Key {
    format!("@{}", address_key(address)).into()
}

/// Reads single keys of the address table. Each read adds what its result depends on to the watch.
pub struct AddressReader<'a> {
    published: &'a Published,
    watch: &'a mut Watch,
}

impl Published {
    /// A reader for a caller that has passed the authorization of [`Query::AddressTable`].
    ///
    /// # Errors
    /// `query` is another query.
    pub fn address_reader<'a>(
        &'a self,
        query: &Authorized<Query>,
        watch: &'a mut Watch,
    ) -> Result<AddressReader<'a>, ApiError> {
        match query.get() {
            Query::AddressTable(_) => Ok(AddressReader { published: self, watch }),
            _ => Err(ApiError::permission_denied("the caller is not authorized for the address table")),
        }
    }
}

impl AddressReader<'_> {
    /// The value of `key`, if it is one of the table's and exists.
    pub fn value(&mut self, key: &str) -> Option<Vec<u8>> {
        self.follow(Table::Kv, key);
        self.published.load().kv.get(key).filter(|_| key.starts_with(PREFIX)).map(|stored| stored.value().to_vec())
    }

    /// What the table and the catalog say about `address`.
    pub fn entry(&mut self, address: IpAddr) -> AddressEntry {
        let (mut entry, key) = (AddressEntry::default(), row_key(address));
        entry.row = self.value(&key);
        if entry.row.is_none() {
            // From one state: a table that is published between two reads must not look like one without the row.
            self.follow(Table::Kv, HEADER_KEY);
            let store = self.published.load();
            entry.row = store.kv.get(&key).map(|stored| stored.value().to_vec());
            entry.is_table_missing = entry.row.is_none() && store.kv.get(HEADER_KEY).is_none();
        }
        if entry.row.as_ref().is_none_or(|row| matches!(decode(row), Ok(Row::PlainPod))) {
            self.follow(Table::Nodes, &occupancy_key(&address.to_string()));
            entry.has_pod = self.published.load().pod_nodes_at(address).next().is_some();
        }
        if entry.row.is_none() && matches!(address, IpAddr::V4(it) if it >= VIRTUAL_NETWORK) {
            entry.virtual_owner = self.virtual_owner(address).and_then(|service| service.parse().ok());
        }
        entry
    }

    fn virtual_owner(&mut self, address: IpAddr) -> Option<String> {
        let published = self.published;
        let owner =
            || Some(published.load().virtual_addresses.rows().find(|it| it.address() == address)?.service.clone());
        // A service keeps its address, so only an address without an owner depends on other services.
        if let Some(service) = owner() {
            self.follow(Table::VirtualAddresses, &service.to_ascii_lowercase());
            if owner().as_ref() == Some(&service) {
                return Some(service);
            }
        }
        self.watch.add(vec![WatchKey::new(Table::VirtualAddresses, "", true)]);
        owner()
    }

    fn follow(&mut self, table: Table, key: &str) {
        self.watch.add(vec![WatchKey::new(table, key, false)]);
    }
}

impl Store {
    /// The changes after `cursor`, or no page while no table is published.
    pub(crate) fn address_table(&self, cursor: Option<Cursor>) -> (Index, Answer) {
        let last_change = self.kv.last_address_change();
        let Some(header) = self.kv.get(HEADER_KEY) else { return (last_change, Answer::AddressTable(None)) };
        let epoch = header.without_value(HEADER_KEY).create_index;
        // Deletions before `oldest` have left no tombstone.
        let oldest = self.kv.reaped().max(self.floor);
        let continued = cursor.filter(|it| it.epoch == epoch && (oldest..=self.index).contains(&it.as_of));
        let from = continued.unwrap_or(Cursor { epoch, after: Index(0), as_of: self.index });
        let mut page = Page {
            is_reset: continued.is_none(),
            header: None,
            rows: Vec::new(),
            next: Cursor { epoch, after: self.index, as_of: self.index },
            has_more: false,
        };
        let (mut bytes, mut previous) = (0, from.after);
        for (index, key) in self.kv.address_changes_after(from.after) {
            if bytes >= PAGE_BYTES && *index > previous {
                page.next = Cursor { epoch, after: previous, as_of: from.as_of.max(previous) };
                page.has_more = true;
                break;
            }
            previous = *index;
            let value = self.kv.get(key).map(|stored| stored.value().to_vec());
            if value.is_none() && *index <= from.as_of {
                continue;
            }
            bytes += ROW_OVERHEAD_BYTES + value.as_ref().map_or(0, Vec::len);
            if key == HEADER_KEY {
                page.header = value.map(Into::into);
            } else if let Ok(address) = key[PREFIX.len()..].parse() {
                page.rows.push((address, value.map(Into::into)));
            }
        }
        (if page.is_reset { self.index } else { last_change }, Answer::AddressTable(Some(page)))
    }

    /// The pod that is registered at `address`, with the services that it has registered so far.
    pub(crate) fn pod_at(&self, filter: &mut Filter<'_>, address: IpAddr) -> (Index, Answer) {
        let rules = filter.rules;
        // A failed node stays in the catalog for minutes, in which its address can go to a pod outside the mesh.
        let health = |node: &Node| self.checks.get(&node_key(&node.name), SERF_HEALTH).map(|check| check.status);
        let nodes = self.pod_nodes_at(address).filter(|node| health(node) != Some(CheckStatus::Critical));
        // Of two nodes, the older belongs to a pod that had the address before.
        let node = nodes.max_by_key(|node| node.modify_index);
        let pod = node.filter(|node| filter.may_read(Resource::Node, node.name.as_str())).map(|node| {
            let proxies = self.services.on_node(&node.name.key()).filter(|service| service.kind == KIND_CONNECT_PROXY);
            let services = proxies.filter_map(|proxy| {
                let name = &proxy.proxy.destination_service_name;
                let name = name.parse().ok().filter(|_| rules.permits(Resource::Service, name, Access::Read))?;
                Some(PodService { name, port: proxy.proxy.local_service_port, inbound_port: proxy.port })
            });
            let is_marked = |meta: &BTreeMap<String, String>| meta.get(ANY_PORT_META).is_some_and(|it| it == "true");
            let accepts_any_port =
                is_marked(&node.meta) || self.services.on_node(&node.name.key()).any(|it| is_marked(&it.meta));
            let extra_ports = accepts_any_port.then(ExtraPort::any).into_iter().collect();
            MeshPod { address, services: services.collect(), extra_ports }
        });
        (self.indexes.of_table(Table::NodeContents), Answer::Pod(pod))
    }

    fn pod_nodes_at(&self, address: IpAddr) -> impl Iterator<Item = &Node> {
        let nodes = self.nodes.at_address(&address.to_string()).map(|node| &**node);
        nodes.filter(|node| node.meta.contains_key(POD_UID_META) && !node.meta.contains_key(GATEWAY_META))
    }
}
