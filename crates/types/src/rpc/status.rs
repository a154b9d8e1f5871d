//! Server status, both within a cluster and during bootstrap.

use minicbor::{Decode, Encode};

use super::ServerAddress;
use crate::Index;

/// The leader and voters as seen by one server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct Status {
    /// `host:port` of the leader, if one is known.
    #[n(0)]
    pub leader: Option<String>,
    /// `host:port` of every voter.
    #[n(1)]
    pub peers: Vec<String>,
    /// The state's index at the server that answered.
    #[n(2)]
    pub index: Index,
    /// Whether the responding server is the leader.
    #[n(3)]
    pub is_leader: bool,
    /// Every server in raft.
    #[n(4)]
    #[cbor(default)]
    pub servers: Vec<RaftServer>,
    /// The responding server's raft log progress.
    #[n(130)]
    pub log: Option<LogMetrics>,
}

/// A server's raft log progress.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct LogMetrics {
    /// The server's raft role, named as in Consul.
    #[n(0)]
    pub state: String,
    /// The term.
    #[n(1)]
    pub term: u64,
    /// The index of the last entry.
    #[n(2)]
    pub last: u64,
    /// Up to which index entries are committed.
    #[n(3)]
    pub committed: u64,
    /// The index of the last applied log entry.
    #[n(4)]
    pub applied: u64,
    /// The index that the latest snapshot ends with.
    #[n(5)]
    pub snapshot: u64,
    /// The term of the last entry of the log.
    #[n(6)]
    pub last_term: u64,
    /// Milliseconds since the last contact with a leader. 0 on the leader.
    #[n(7)]
    pub contact_millis: u64,
    /// Entries that are committed and not applied yet.
    #[n(8)]
    pub pending: u64,
    /// The term of the entry that the latest snapshot ends with.
    #[n(9)]
    pub snapshot_term: Option<u64>,
}

/// A server in raft.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct RaftServer {
    /// The server's identity and address.
    #[n(0)]
    pub server: ServerAddress,
    /// Whether it is a voter rather than a learner.
    #[n(1)]
    pub voter: bool,
}

/// A server's bootstrap state.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct Probe {
    /// The responding server.
    #[n(0)]
    pub server: ServerAddress,
    /// The cluster the server is part of, if any.
    #[n(1)]
    pub cluster_id: Option<String>,
    /// How many servers the server expects.
    #[n(2)]
    pub bootstrap_expect: u32,
    /// The servers that this server has discovered, including itself.
    #[n(3)]
    pub found: Vec<ServerAddress>,
    /// Whether it is already a voter or learner, or has a log.
    #[n(4)]
    pub initialized: bool,
}
