//! Events that a pool delivers to subscribers.

use std::net::SocketAddr;
use std::sync::Arc;

use crate::core::{KeyReport, Question};
use crate::members::Status;
use crate::record::Record;

/// A member as others see it.
#[derive(Clone, Debug)]
pub struct Member {
    /// Name, address and tags.
    pub record: Arc<Record>,
    /// Serf status.
    pub status: Status,
}

/// The kind of a member event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// The member joined or rejoined.
    Joined,
    /// The member left gracefully or was force-left.
    Left,
    /// The member was declared dead.
    Failed,
    /// The member's tags or address changed.
    Updated,
    /// The member was removed from the member list.
    Reaped,
}

/// Something that happened in the pool.
#[derive(Clone, Debug)]
pub enum Event {
    /// A membership change.
    Member {
        /// The kind of change.
        change: Change,
        /// The affected member.
        member: Member,
    },
    /// A user event.
    User {
        /// Lamport time.
        time: u64,
        /// Event name.
        name: String,
        /// Event payload.
        payload: Vec<u8>,
        /// Whether only the latest event of this name matters.
        coalesce: bool,
    },
    /// An incoming query. Responding, with [`crate::Core::respond`] or [`crate::Gossip::respond`], is optional.
    Query(Question),
    /// A member acked a local query.
    QueryReceived {
        /// The query's Lamport time.
        query: u64,
        /// Node name.
        from: String,
    },
    /// A member responded to a local query.
    QueryAnswered {
        /// The query's Lamport time.
        query: u64,
        /// Node name.
        from: String,
        /// Response payload.
        payload: Vec<u8>,
    },
    /// A local query reached its deadline.
    QueryEnded {
        /// The query's Lamport time.
        query: u64,
    },
    /// A keyring operation finished.
    Keys {
        /// The query's Lamport time.
        query: u64,
        /// Aggregated responses.
        report: KeyReport,
    },
    /// A join finished.
    Joined {
        /// The join's ID.
        join: u64,
        /// Number of members reached.
        reached: usize,
        /// Errors for the other addresses.
        failures: Vec<String>,
    },
    /// New tags were broadcast.
    TagsTold,
    /// A force-leave broadcast finished or timed out.
    RemovalTold {
        /// The removal's ID.
        removal: u64,
        /// False if the broadcast timed out.
        told: bool,
    },
    /// Two members claim the same name. Repeated periodically while the conflict lasts.
    Conflict {
        /// The node name.
        name: String,
        /// Address of the member that keeps the name in the local view.
        holder: SocketAddr,
        /// Address of the other claimant.
        other: SocketAddr,
    },
    /// The local member has left. No further events follow.
    Gone,
}
