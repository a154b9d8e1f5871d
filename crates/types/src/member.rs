//! Members: who is alive, failed or left.

use std::collections::BTreeMap;
use std::time::Duration;

use minicbor::{Decode, Encode};

use crate::{NodeName, duration};

/// The tag that sets how long a failed agent is retained, as a Go duration.
pub const RECONNECT_TIMEOUT_TAG: &str = "rc_tm";

/// The tag that marks a server as a non-voting read replica when set to `1`.
pub const READ_REPLICA_TAG: &str = "read_replica";

/// How long to retain a failed member, if its tags override the default.
pub fn reconnect_timeout(tags: &BTreeMap<String, String>) -> Option<Duration> {
    duration::parse(tags.get(RECONNECT_TIMEOUT_TAG)?).ok().filter(|timeout| !timeout.is_zero())
}

/// A member's status. The numbers are Serf's, which Consul's API exposes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum MemberStatus {
    /// Responding.
    #[n(1)]
    Alive,
    /// Leaving gracefully.
    #[n(2)]
    Leaving,
    /// Left gracefully.
    #[n(3)]
    Left,
    /// Stopped responding.
    #[n(4)]
    Failed,
}

impl MemberStatus {
    /// Serf's number.
    pub fn number(self) -> u8 {
        match self {
            Self::Alive => 1,
            Self::Leaving => 2,
            Self::Left => 3,
            Self::Failed => 4,
        }
    }

    /// Serf's name for the status.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Alive => "alive",
            Self::Leaving => "leaving",
            Self::Left => "left",
            Self::Failed => "failed",
        }
    }
}

/// The protocol versions advertised in gossip: memberlist's minimum, maximum and current, then Serf's.
pub const PROTOCOLS: [u8; 6] = [1, 5, 2, 2, 5, 5];

/// An agent as seen by other members.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct Member {
    /// The member's node name.
    #[n(0)]
    pub name: NodeName,
    /// The member's node id, a UUID.
    #[n(1)]
    pub id: String,
    /// The member's IP address.
    #[n(2)]
    pub address: String,
    /// The member's LAN gossip port, which Consul's API shows.
    #[n(3)]
    pub port: u16,
    /// Consul's tags: `role`, `dc`, `id`, `build`, `vsn`, `port` and so on.
    #[n(4)]
    pub tags: BTreeMap<String, String>,
    /// Node meta that goes into the catalog.
    #[n(5)]
    pub meta: BTreeMap<String, String>,
    /// The member's status.
    #[n(6)]
    pub status: MemberStatus,
    /// The member's protocol versions, if they differ from [`PROTOCOLS`].
    #[n(130)]
    pub protocols: Option<[u8; 6]>,
}

impl Member {
    /// Whether it runs as a server.
    pub fn is_server(&self) -> bool {
        self.tags.get("role").is_some_and(|role| role == "consul")
    }

    /// The Consul version it is compatible with: its `build` tag up to the colon.
    pub fn release(&self) -> Option<&str> {
        self.tags.get("build")?.split(':').next()
    }
}
