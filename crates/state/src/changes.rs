//! The keys that an apply touched, used to wake watches.

use lictor_types::{Index, Timestamp};
use minicbor::{Decode, Encode};

use crate::tables::Key;

/// A watchable table. The numbers appear in snapshots: append, never reuse.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub(crate) enum Table {
    /// Keys.
    #[n(0)]
    Kv,
    /// Rows of nodes, by node.
    #[n(1)]
    Nodes,
    /// All that is on a node, by node.
    #[n(2)]
    NodeContents,
    /// Rows of instances, by service.
    #[n(3)]
    ServiceNames,
    /// Instances with their nodes and checks, by service.
    #[n(4)]
    Services,
    /// Instances that serve a service over mutual TLS, with their nodes and checks, by that service.
    #[n(5)]
    Connect,
    /// Checks, by node.
    #[n(6)]
    Checks,
    /// Intentions, by destination.
    #[n(7)]
    Intentions,
    /// The mesh CA.
    #[n(8)]
    Authority,
    /// Sessions, by id.
    #[n(20)]
    Sessions,
    /// The sessions of a node, by node.
    #[n(21)]
    NodeSessions,
    /// The autopilot configuration.
    #[n(50)]
    Autopilot,
    /// Coordinates, by node.
    #[n(30)]
    Coordinates,
    /// Prepared queries, by id.
    #[n(40)]
    PreparedQueries,
    /// Config entries, by kind and name.
    #[n(80)]
    ConfigEntries,
    /// Config entries of a kind, by kind.
    #[n(81)]
    ConfigKinds,
    /// Gateway instances with their nodes, checks and config entries, by gateway.
    #[n(82)]
    Gateways,
    /// Virtual IPs, by service.
    #[n(83)]
    VirtualAddresses,
    /// Policies, roles, tokens, auth methods and binding rules, by id.
    #[n(150)]
    Acl,
    /// The ACL bootstrap marker.
    #[n(151)]
    Bootstrap,
    /// Peerings and the names of their imports, by peer.
    #[n(200)]
    Peerings,
    /// Imported instances, by `PEER/SERVICE`, and all of a peer by `PEER/`.
    #[n(201)]
    Imports,
    /// Trust bundles, by peer.
    #[n(202)]
    Bundles,
    /// Mesh gateways, by peer. Our own have the empty key and no index, which an earlier release would lack.
    #[n(203)]
    MeshGateways,
}

impl Table {
    /// The number of tables.
    pub(crate) const COUNT: usize = 24;
}

/// The keys that one or more commands touched.
#[derive(Clone, Debug, Default)]
pub struct Changes {
    /// Unordered, and with repetitions.
    keys: Vec<(Table, Key)>,
    everything: bool,
}

impl Changes {
    /// Everything may have changed: the state was replaced by a snapshot.
    pub(crate) fn everything() -> Self {
        Self { keys: Vec::new(), everything: true }
    }

    /// Adds the changes of another command.
    pub fn merge(&mut self, other: Self) {
        self.keys.extend(other.keys);
        self.everything |= other.everything;
    }

    #[cfg(test)]
    pub(crate) fn is_empty(&self) -> bool {
        self.keys.is_empty() && !self.everything
    }

    pub(crate) fn is_everything(&self) -> bool {
        self.everything
    }

    /// The touched KV keys.
    pub(crate) fn kv_keys(&self) -> impl Iterator<Item = &str> {
        self.keys.iter().filter(|(table, _)| *table == Table::Kv).map(|(_, key)| &**key)
    }

    /// Each touched key once, in order.
    pub(crate) fn keys(&self) -> impl Iterator<Item = (Table, &str)> {
        let mut keys: Vec<_> = self.keys.iter().map(|(table, key)| (*table, &**key)).collect();
        keys.sort_unstable();
        keys.dedup();
        keys.into_iter()
    }
}

/// The context of a command being applied: its index, its time and the keys touched so far.
pub(crate) struct Commit {
    pub(crate) at: Index,
    /// The create index for new rows. Equal to `at`, except for imported rows.
    pub(crate) made: Index,
    /// Monotonic state time, for measuring durations.
    pub(crate) now: Timestamp,
    /// The leader's wall clock, for displayed timestamps and absolute expiry times.
    pub(crate) wall: Timestamp,
    pub(crate) changes: Changes,
}

impl Commit {
    pub(crate) fn new(at: Index, now: Timestamp, wall: Timestamp) -> Self {
        Self { at, made: at, now, wall, changes: Changes::default() }
    }

    pub(crate) fn touch(&mut self, table: Table, key: Key) {
        self.changes.keys.push((table, key));
    }
}
