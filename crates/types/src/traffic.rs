//! Recent traffic: the summaries that proxies report, and what servers return of them.
//!
//! ```text
//! proxy ─Summary─> its server (memory) ─Observation─> the reader's server (merge) ─> HTTP API ─Table─> commands, UI
//! ```
//!
//! Invariant
//! - Counts are deltas and add up in any order, so a summary may go to any server.

mod avoided;
mod histogram;
mod observation;
mod table;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

#[doc(hidden)]
pub use avoided::{AVOIDED_MAX, AvoidedInstance, AvoidedRow};
pub use histogram::Histogram;
pub use observation::{Gap, GapKind, Observation, ObservedEdge, TrafficQuery, Workload};
pub use table::{GroupBy, Metrics, Point, Reporter, Row, Table};

/// Interval between the summaries of a proxy that has traffic.
pub const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum edges of one summary.
pub const SUMMARY_EDGES_MAX: usize = 1024;
/// The longest window with a time series.
pub const RECENT_WINDOW: Duration = Duration::from_secs(15 * 60);
/// The resolution of that time series.
pub const STEP: Duration = Duration::from_secs(10);
/// The longest window.
pub const WINDOW_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// The peer of the calls that exceeded a proxy's limit of peers.
pub const OTHER_PEERS: &str = "(other)";
/// Replaces the name of a peer that the reader's token cannot read.
pub const HIDDEN_PEER: &str = "(hidden)";
/// Maximum hosts outside the cluster that one service's calls are counted by. Further ones count as [`OTHER_PEERS`].
#[doc(hidden)]
pub const HOSTS_MAX: usize = 64;
/// Maximum addresses that are retained of the peers without a name.
const ADDRESSES_MAX: usize = 16;

/// The side of a call that a proxy is on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Serialize, Deserialize)]
#[cbor(index_only)]
pub enum Direction {
    /// The peer called the proxy's service.
    #[default]
    #[n(0)]
    Inbound,
    /// The proxy's service called the peer.
    #[n(1)]
    Outbound,
}

/// The calls between a service and one peer, as the service's proxies see them.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
#[non_exhaustive]
pub struct Edge {
    /// The proxy's own service. Reporting needs `service:write` on it.
    #[n(0)]
    pub service: String,
    /// Who called whom.
    #[n(1)]
    pub direction: Direction,
    /// The other service. Empty if it has no name: a plain-text caller, or an address outside the mesh.
    #[n(2)]
    pub peer: String,
    /// Whether the calls used mTLS.
    #[n(3)]
    #[serde(rename = "MTLS")]
    pub is_mtls: bool,
    /// The called port, if the edge is inbound and the port is declared.
    #[doc(hidden)]
    #[n(4)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<CalledPort>,
    /// `HOST:PORT` or [`OTHER_PEERS`], if the calls leave the cluster. The host is an address if it has no name.
    #[doc(hidden)]
    #[n(5)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
}

/// A port of a called application.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
#[non_exhaustive]
pub struct CalledPort {
    #[n(0)]
    pub number: u16,
    /// Whether it is the main port of its service.
    #[n(1)]
    #[serde(rename = "Main")]
    pub is_main: bool,
}

impl CalledPort {
    pub const fn main(number: u16) -> Self {
        Self { number, is_main: true }
    }

    pub const fn other(number: u16) -> Self {
        Self { number, is_main: false }
    }
}

impl Edge {
    /// Creates an edge.
    pub fn new(service: impl Into<String>, direction: Direction, peer: impl Into<String>, is_mtls: bool) -> Self {
        Self { service: service.into(), direction, peer: peer.into(), is_mtls, port: None, host: None }
    }
}

/// Whether `name` is a host name in lower case, without a final dot. No other name from DNS or a client is retained.
#[doc(hidden)]
pub fn is_host_name(name: &str) -> bool {
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_'))
    };
    // Otherwise it could be an address.
    let ends_in_a_name =
        name.rsplit('.').next().is_some_and(|last| last.starts_with(|first: char| first.is_ascii_lowercase()));

    name.len() <= 253 && name.split('.').all(is_label) && ends_in_a_name
}

/// What happened on an edge during an interval. A *call* is a request if the edge has any, else a connection.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[non_exhaustive]
pub struct Counts {
    /// HTTP requests, including failed, denied and unreached ones.
    #[n(0)]
    pub requests: u64,
    /// Requests that ended in a 5xx status, a gRPC server error or a failure of the proxy. Denials are not failures.
    #[n(1)]
    pub failed_requests: u64,
    /// Connections opened, including failed, denied and unreached ones.
    #[n(2)]
    pub connections: u64,
    /// Connections that failed.
    #[n(3)]
    pub failed_connections: u64,
    /// Inbound calls that were denied, or outbound ones that an egress policy denied.
    #[n(4)]
    pub denied: u64,
    /// Calls of those two kinds that only audit mode allowed.
    #[n(5)]
    pub audited: u64,
    /// Outbound calls that reached no instance, so that no other proxy has counted them. They are failures too.
    #[n(6)]
    pub unreached: u64,
    /// Bytes from the source to the destination.
    #[n(7)]
    pub request_bytes: u64,
    /// Bytes from the destination to the source.
    #[n(8)]
    pub response_bytes: u64,
    /// The latencies of finished requests.
    #[n(9)]
    pub latency: Histogram,
    /// Of a peer without a name, the first few addresses: a caller's IP, or a destination's with its port.
    #[doc(hidden)]
    #[n(10)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub addresses: Option<BTreeSet<String>>,
    /// The reason for each instance of the peer that the caller avoids, by its address. Only a summary has it.
    #[doc(hidden)]
    #[n(11)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub avoided: Option<BTreeMap<String, String>>,
    /// Outbound requests that the caller's proxy timed out. They are failures too, but the destination has seen only
    /// a cancellation.
    #[doc(hidden)]
    #[n(12)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timed_out: Option<u64>,
}

impl Counts {
    /// Adds `other`. Sums saturate, because a proxy can report any number.
    pub fn add(&mut self, other: &Self) {
        let Self {
            requests,
            failed_requests,
            connections,
            failed_connections,
            denied,
            audited,
            unreached,
            request_bytes,
            response_bytes,
            latency,
            addresses,
            avoided,
            timed_out,
        } = other;
        for (sum, count) in [
            (&mut self.requests, requests),
            (&mut self.failed_requests, failed_requests),
            (&mut self.connections, connections),
            (&mut self.failed_connections, failed_connections),
            (&mut self.denied, denied),
            (&mut self.audited, audited),
            (&mut self.unreached, unreached),
            (&mut self.request_bytes, request_bytes),
            (&mut self.response_bytes, response_bytes),
        ] {
            *sum = sum.saturating_add(*count);
        }
        self.latency.add(latency);
        addresses.iter().flatten().for_each(|address| self.add_address(address));
        if let Some(count) = timed_out {
            self.timed_out = Some(self.timed_out.unwrap_or(0).saturating_add(*count));
        }

        // A state, of which only the latest report counts.
        if avoided.is_some() {
            self.avoided.clone_from(avoided);
        }
    }

    /// Retains `address` unless there are too many.
    #[doc(hidden)]
    pub fn add_address(&mut self, address: &dyn std::fmt::Display) {
        let addresses = self.addresses.get_or_insert_default();
        if addresses.len() < ADDRESSES_MAX {
            addresses.insert(address.to_string());
        }
    }

    /// Whether nothing happened.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// What a proxy has counted since its last summary.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cbor(map)]
#[serde(rename_all = "PascalCase", default)]
#[non_exhaustive]
pub struct Summary {
    /// At most [`SUMMARY_EDGES_MAX`] edges.
    #[n(0)]
    pub edges: Vec<(Edge, Counts)>,
    /// Whether counts since the last acknowledged summary may have been lost.
    #[n(1)]
    pub follows_loss: bool,
}

impl Summary {
    /// Creates a summary that follows no loss.
    pub fn new(edges: Vec<(Edge, Counts)>) -> Self {
        Self { edges, follows_loss: false }
    }
}
