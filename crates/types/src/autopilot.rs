//! Autopilot configuration and the leader's view of raft server health.

use minicbor::{Decode, Encode};

use crate::rpc::ServerAddress;
use crate::{Index, Timestamp};

#[doc(hidden)]
pub use crate::compat::autopilot::*;

/// Autopilot configuration.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct AutopilotConfig {
    /// Whether failed servers are removed from raft.
    #[n(0)]
    pub cleanup_dead_servers: bool,
    /// A server is unhealthy after this many milliseconds without contact with the leader.
    #[n(1)]
    pub last_contact_threshold_millis: u64,
    /// A server is unhealthy if its log trails by more than this many entries.
    #[n(2)]
    pub max_trailing_logs: u64,
    /// Failed servers are not removed if fewer voters would remain. With 0, the only limit is that a majority must be
    /// healthy.
    #[n(3)]
    pub min_quorum: u64,
    /// Milliseconds that a new server must be healthy before it is promoted to voter.
    #[n(4)]
    pub server_stabilization_millis: u64,
    /// The index at which the configuration was first set; 0 if it never was.
    #[n(5)]
    pub create_index: Index,
    /// The index of the configuration's last modification.
    #[n(6)]
    pub modify_index: Index,
    /// The node meta key that holds a server's redundancy zone (failure domain). One healthy server per zone votes and
    /// the others stand by. `None` disables zones.
    #[n(7)]
    pub redundancy_zone_tag: Option<String>,
}

impl Default for AutopilotConfig {
    /// Consul's defaults.
    fn default() -> Self {
        Self {
            cleanup_dead_servers: true,
            last_contact_threshold_millis: 200,
            max_trailing_logs: 250,
            min_quorum: 0,
            server_stabilization_millis: 10_000,
            create_index: Index(0),
            modify_index: Index(0),
            redundancy_zone_tag: None,
        }
    }
}

/// Updates the autopilot configuration.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct AutopilotSet {
    /// The new configuration. Its indexes are ignored.
    #[n(0)]
    pub config: AutopilotConfig,
    /// Check-and-set: the expected modify index. 0 requires that none is stored.
    #[n(1)]
    pub cas: Option<Index>,
}

/// The servers of raft as the leader sees them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct AutopilotState {
    /// Every server is healthy.
    #[n(0)]
    pub healthy: bool,
    /// How many healthy voters can fail without losing quorum.
    #[n(1)]
    pub failure_tolerance: u32,
    /// Every server in raft, by id.
    #[n(2)]
    pub servers: Vec<ServerHealth>,
}

/// One server as the leader sees it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct ServerHealth {
    /// The server's identity and address.
    #[n(0)]
    pub server: ServerAddress,
    /// The server's member status: `alive`, `left`, `failed`, or `none` if it has not reported yet.
    #[n(1)]
    pub member_status: String,
    /// The version that the server reports.
    #[n(2)]
    pub version: String,
    /// Whether the server is the leader.
    #[n(3)]
    pub leader: bool,
    /// Whether it is a voter rather than a learner.
    #[n(4)]
    pub voter: bool,
    /// Milliseconds since it last responded to the leader. `None` if it never has.
    #[n(5)]
    pub last_contact_millis: Option<u64>,
    /// The term of the last entry of its log, as far as the leader knows.
    #[n(6)]
    pub last_term: u64,
    /// The index of the server's last log entry.
    #[n(7)]
    pub last_index: u64,
    /// Whether it is alive, responsive and caught up.
    #[n(8)]
    pub healthy: bool,
    /// When `healthy` last changed, or when this leader started monitoring it.
    #[n(9)]
    pub stable_since: Timestamp,
    /// Set if its state hash differed from the majority's at the last comparison: the index of that comparison.
    #[n(90)]
    pub differs_at: Option<Index>,
    /// The server's redundancy zone, if zones are enabled and it has one.
    #[n(91)]
    pub redundancy_zone: Option<String>,
    /// Whether it is a read replica, which never votes. `None` if not reported.
    #[n(92)]
    pub read_replica: Option<bool>,
}

/// A server in raft, as the leader sees it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct RaftPeer {
    /// The server's identity and address.
    #[n(0)]
    pub server: ServerAddress,
    /// Whether the server is the leader.
    #[n(1)]
    pub leader: bool,
    /// Whether it is a voter rather than a learner.
    #[n(2)]
    pub voter: bool,
    /// The index of the last raft entry it is known to have. 0 if the responding server does not know.
    #[n(3)]
    pub last_index: u64,
}

/// The raft configuration.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct RaftPeers {
    /// Every server, by id.
    #[n(0)]
    pub servers: Vec<RaftPeer>,
    /// The raft index up to which the log was committed when this was looked up.
    #[n(1)]
    pub index: u64,
}

/// A server's membership status in a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum PeerStatus {
    /// A voter or learner.
    #[n(0)]
    Member,
    /// Not in the raft configuration, and free to join.
    #[n(1)]
    Stranger,
    /// Permanently removed.
    #[n(2)]
    Removed,
}
