//! The heartbeat stream, which replaces a sidecar's keepalives and polls. Internal. Field numbers are permanent.
//!
//! ```text
//!  sidecar                          its server                             the leader
//!    Heartbeat { keepalive }  ──>     one keepalive                  ──>
//!                             <──   Notice                                 (each second: the streams that
//!    Heartbeat { }            ──>                                           opened, closed or fell silent)
//!                             <──   Notice { only what has changed }
//!    Heartbeat { goodbye }    ──>     a leave, if it says so         ──>
//! ```

use std::time::Duration;

use futures_util::stream::BoxStream;
use lictor_types::event::EventBatch;
use lictor_types::rpc::Report;
use lictor_types::{ApiError, Credential, Index};
use minicbor::{Decode, Encode};

use crate::forward::keepalive_batch::Keepalive;

/// Path of the gRPC method. Servers of 0.3.0 and older respond with `Unimplemented`.
pub(crate) const METHOD: &str = "/lictor.Rpc/Heartbeats";

/// What a server may add to the interval between two heartbeats.
pub const INTERVAL_EXTENSION: Duration = Duration::from_secs(5);

/// A sidecar's messages. They end when it closes the stream, or the connection breaks.
pub type Heartbeats = BoxStream<'static, Heartbeat>;
/// A server's messages.
pub type Notices = BoxStream<'static, Notice>;

/// A message of the sidecar.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
#[doc(hidden)]
#[non_exhaustive]
pub struct Heartbeat {
    /// Only the first message has it.
    #[n(0)]
    pub keepalive: Option<Box<Keepalive>>,
    /// Whether it will send a [`Goodbye`], so that a close without one is a crash. Only the first message has it.
    #[n(1)]
    #[cbor(default, skip_if = "std::ops::Not::not")]
    pub says_goodbye: bool,
    /// Only the last message has it. A server of 0.4.0 takes that for a heartbeat.
    #[n(2)]
    pub goodbye: Option<Goodbye>,
    /// Whether it follows [`Notice::has_long_interval`]. Only the first message has it.
    #[n(3)]
    #[cbor(default, skip_if = "std::ops::Not::not")]
    pub takes_long_interval: bool,
    /// The token of the sidecar's last login, which may be newer than that of its keepalive. Only a leave has it.
    #[n(4)]
    pub credential: Option<Credential>,
}

/// Why a sidecar ends its stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
#[doc(hidden)]
#[non_exhaustive]
pub enum Goodbye {
    /// It goes on with another server.
    #[n(0)]
    Moving,
    /// It leaves the datacenter. The server passes that on even if the sidecar has exited by then.
    #[n(1)]
    Leaving,
}

/// A message of the server. Unless it is unsolicited, it responds to all heartbeats so far.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
#[doc(hidden)]
#[non_exhaustive]
pub struct Notice {
    /// Why the leader may not know that the sidecar is alive.
    #[n(0)]
    pub error: Option<ApiError>,
    /// The servers and the approximate number of members, if they have changed.
    #[n(1)]
    pub servers: Option<Report>,
    /// The `host:port` of the server to which the sidecar should move.
    #[n(2)]
    pub move_to: Option<String>,
    /// Whether calls that match no intention are allowed. Only the first message has it.
    #[n(3)]
    pub default_intention_allow: Option<bool>,
    /// The version of the sidecar's node, if it has changed.
    #[n(4)]
    pub node: Option<NodeVersion>,
    /// The end of the server's ring of user events, without the events, if it has changed.
    #[n(5)]
    pub events: Option<EventBatch>,
    /// Whether the server reaches its leader only through another datacenter, so that its own state is outdated.
    #[n(6)]
    #[cbor(default, skip_if = "std::ops::Not::not")]
    pub is_relayed: bool,
    /// Whether it responds to no heartbeat.
    #[n(7)]
    #[cbor(default, skip_if = "std::ops::Not::not")]
    pub is_unsolicited: bool,
    /// Whether the server carries out [`Goodbye::Leaving`]. Only the first message has it.
    #[n(8)]
    #[cbor(default, skip_if = "std::ops::Not::not")]
    pub takes_leave: bool,
    /// Whether the leader has accepted the leave.
    #[n(9)]
    #[cbor(default, skip_if = "std::ops::Not::not")]
    pub has_left: bool,
    /// Whether the next heartbeat is due [`INTERVAL_EXTENSION`] later than usual. It holds for that heartbeat alone.
    #[n(10)]
    #[cbor(default, skip_if = "std::ops::Not::not")]
    pub has_long_interval: bool,
}

/// Changes whenever a node, its services or its checks do. It is the same on every server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
#[doc(hidden)]
#[non_exhaustive]
pub struct NodeVersion {
    /// `None` if the catalog lacks the node.
    #[n(0)]
    pub index: Option<Index>,
    /// The index of the last restore.
    #[n(1)]
    pub restored_at: Index,
}
