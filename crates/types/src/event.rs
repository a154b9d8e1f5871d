//! User events: small messages to agents, delivered at most once and with no ordering guarantee.

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::json;

/// Maximum payload size in bytes: what Consul fits into one gossip packet.
pub const PAYLOAD_BYTES_MAX: usize = 300;
/// The event message version.
pub const EVENT_VERSION: u32 = 1;

/// One event.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cbor(map)]
#[serde(rename_all = "PascalCase")]
pub struct UserEvent {
    /// A random UUID.
    #[n(0)]
    #[serde(rename = "ID")]
    pub id: String,
    /// The event's name.
    #[n(1)]
    pub name: String,
    /// An opaque payload.
    #[cbor(n(2), with = "minicbor::bytes")]
    #[serde(with = "json::base64_or_null")]
    pub payload: Vec<u8>,
    /// Restricts delivery to agents whose node name matches this unanchored regular expression.
    #[n(3)]
    pub node_filter: String,
    /// Restricts delivery to agents with a service instance whose ID matches.
    #[n(4)]
    pub service_filter: String,
    /// Additionally requires that instance to have a matching tag.
    #[n(5)]
    pub tag_filter: String,
    /// [`EVENT_VERSION`].
    #[n(6)]
    pub version: u32,
    /// The Lamport time assigned by the leader. 0 until assigned.
    #[n(7)]
    #[serde(rename = "LTime")]
    pub lamport_time: u64,
}

impl UserEvent {
    /// The index for blocking queries.
    pub fn index(&self) -> u64 {
        index_of(&self.id)
    }
}

/// Derives an index from an event ID as Consul does, by XORing its two halves. 0 if the ID is not a UUID.
pub fn index_of(id: &str) -> u64 {
    let hex: String = id.chars().filter(|c| *c != '-').collect();
    let half = |at: std::ops::Range<usize>| hex.get(at).and_then(|hex| u64::from_str_radix(hex, 16).ok());
    match (half(0..16), half(16..32)) {
        (Some(low), Some(high)) => low ^ high,
        _ => 0,
    }
}

/// Requests the events after a position in a server's ring buffer.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct FollowEvents {
    /// The ring that `after` refers to. Empty starts at the end of the current ring.
    #[n(0)]
    pub ring: String,
    /// The position of the last event received.
    #[n(1)]
    pub after: u64,
    /// How long to block for a new event.
    #[n(2)]
    pub wait_millis: u64,
}

/// Events of one ring.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct EventBatch {
    /// The ring's ID, regenerated whenever its server starts.
    #[n(0)]
    pub ring: String,
    /// The position to resume from.
    #[n(1)]
    pub next: u64,
    /// The Lamport time of the newest event that the ring knows of.
    #[n(2)]
    pub clock: u64,
    /// The events, oldest first. If the request named another ring, all buffered events.
    #[n(3)]
    pub events: Vec<UserEvent>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn index_matches_consuls_derivation_from_id() {
        let event = |id: &str| UserEvent {
            id: id.into(),
            name: "deploy".into(),
            payload: Vec::new(),
            node_filter: String::new(),
            service_filter: String::new(),
            tag_filter: String::new(),
            version: EVENT_VERSION,
            lamport_time: 0,
        };
        // Both values come from Consul 1.8.7.
        assert_eq!(event("22342204-6fb0-44af-e497-561d3d0f062e").index(), 14_313_411_692_824_838_785);
        assert_eq!(event("no UUID").index(), 0);
    }
}
