//! The requests about peerings that agents send to servers. Field numbers are permanent.

use std::collections::BTreeMap;

use lictor_types::{Credential, Timestamp};
use minicbor::{Decode, Encode};

use crate::Peering;

/// The name by which a server reports that it has peering enabled.
pub const FEATURE: &str = "peering";

/// A user's command for the leader.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct PeeringCommand {
    /// The peer's name.
    #[n(0)]
    pub name: String,
    /// Replaces the peering's metadata.
    #[n(1)]
    pub meta: BTreeMap<String, String>,
    /// What to do.
    #[n(2)]
    pub verb: Verb,
}

/// See [`PeeringCommand`].
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Verb {
    /// Makes this side the acceptor. The peer dials these addresses, if there are any, instead of the servers' own.
    #[n(0)]
    GenerateToken(#[n(0)] Vec<String>),
    /// Makes this side the dialer, with the peer's token.
    #[n(1)]
    Establish(#[n(0)] Credential),
    /// Deletes the peering.
    #[n(2)]
    Delete,
}

/// A peering as users see it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct PeeringStatus {
    /// Without its secrets.
    #[n(0)]
    pub peering: Peering,
    /// The services that have imported instances.
    #[n(1)]
    pub imported: Vec<String>,
    /// The services that the peer may see.
    #[n(2)]
    pub exported: Vec<String>,
    /// Empty if the leader did not respond.
    #[n(3)]
    pub stream: StreamStatus,
}

/// What the leader knows about a stream. It is not in the log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct StreamStatus {
    /// When the peer's last heartbeat arrived.
    #[n(0)]
    pub last_heartbeat: Option<Timestamp>,
    /// When its last message arrived.
    #[n(1)]
    pub last_receive: Option<Timestamp>,
    /// When the last message was sent to it.
    #[n(2)]
    pub last_send: Option<Timestamp>,
    /// Why the stream is not open, or the last resource that either side rejected on it.
    #[n(3)]
    pub last_error: String,
}
