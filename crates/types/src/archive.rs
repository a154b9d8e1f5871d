//! Snapshot save and restore. A snapshot crosses RPC in pieces and is replicated through the raft log in parts.

use minicbor::{Decode, Encode};

use crate::Index;

/// Identifies one save or restore. The agent that receives the request generates it and reuses it for retries.
pub type TransferId = [u8; 16];

/// Maximum size of one piece, in bytes.
pub const PIECE_BYTES_MAX: usize = 512 * 1024;

/// Starts saving a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct SnapshotOpen {
    /// The transfer ID.
    #[cbor(n(0), with = "minicbor::bytes")]
    pub id: TransferId,
    /// If true, any server may snapshot its local state. Otherwise a quorum first confirms that the state is current.
    #[n(1)]
    pub stale: bool,
}

/// A snapshot was taken and can be read.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct SnapshotOpened {
    /// The index of the state in the snapshot.
    #[n(0)]
    pub index: Index,
    /// Milliseconds since the server's last contact with the leader.
    #[n(1)]
    pub last_contact_millis: u64,
    /// The server knows a leader.
    #[n(2)]
    pub known_leader: bool,
}

/// Requests one piece of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct SnapshotRead {
    /// The transfer ID.
    #[cbor(n(0), with = "minicbor::bytes")]
    pub id: TransferId,
    /// The zero-based piece number. The most recent piece may be requested again.
    #[n(1)]
    pub piece: u64,
}

/// One piece of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct SnapshotPiece {
    /// The data. Empty if the piece is not ready yet, in which case the client retries.
    #[cbor(n(0), with = "minicbor::bytes")]
    pub bytes: Vec<u8>,
    /// Whether this is the last piece.
    #[n(1)]
    pub end: bool,
}

/// One piece of a snapshot to restore.
#[derive(Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct RestoreWrite {
    /// The transfer ID.
    #[cbor(n(0), with = "minicbor::bytes")]
    pub id: TransferId,
    /// The zero-based piece number. The most recent piece may be resent.
    #[n(1)]
    pub piece: u64,
    /// The piece's bytes.
    #[cbor(n(2), with = "minicbor::bytes")]
    pub bytes: Vec<u8>,
}

impl std::fmt::Debug for RestoreWrite {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RestoreWrite").field("piece", &self.piece).field("bytes", &self.bytes.len()).finish()
    }
}

/// One part of a snapshot being restored, replicated through the log. Parts are staged until the commit.
#[derive(Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct RestorePart {
    /// The transfer ID.
    #[cbor(n(0), with = "minicbor::bytes")]
    pub id: TransferId,
    /// The zero-based part number. Part 0 discards anything staged by another restore.
    #[n(1)]
    pub sequence: u64,
    /// Rows in snapshot encoding, possibly incomplete.
    #[cbor(n(2), with = "minicbor::bytes")]
    pub bytes: Vec<u8>,
    /// Whether the encoded rows continue in the next part.
    #[n(3)]
    pub continues: bool,
}

impl std::fmt::Debug for RestorePart {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RestorePart").field("sequence", &self.sequence).field("bytes", &self.bytes.len()).finish()
    }
}

/// Replaces the state with the staged parts, provided that all have arrived.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct RestoreCommit {
    /// The transfer ID.
    #[cbor(n(0), with = "minicbor::bytes")]
    pub id: TransferId,
    /// How many parts there are.
    #[n(1)]
    pub parts: u64,
}

/// Row counts of the state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct Usage {
    /// Nodes.
    #[n(0)]
    pub nodes: u64,
    /// Names of services.
    #[n(1)]
    pub services: u64,
    /// Instances of services.
    #[n(2)]
    pub service_instances: u64,
    /// Mesh instances by kind: `connect-native`, `connect-proxy`, `mesh-gateway`, ...
    #[n(3)]
    pub connect_instances: std::collections::BTreeMap<String, u64>,
    /// Instances that Consul calls billable: all except the `consul` service and mesh components.
    #[n(4)]
    pub billable_instances: u64,
    /// Keys.
    #[n(5)]
    pub keys: u64,
    /// Destinations with intentions.
    #[n(6)]
    pub intentions: u64,
    /// Checks.
    #[n(7)]
    pub checks: u64,
    /// The index of the state that was counted.
    #[n(8)]
    pub index: Index,
}
