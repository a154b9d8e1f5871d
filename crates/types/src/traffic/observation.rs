//! A query of recent traffic, and its result as servers exchange it.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::{AvoidedInstance, Counts, Direction, Edge};
use crate::Timestamp;

/// Selects edges. Filters that are set must all match, and names are compared without regard to case.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
#[non_exhaustive]
pub struct TrafficQuery {
    /// How far to look back.
    #[n(0)]
    pub window_seconds: u32,
    /// The source.
    #[n(1)]
    pub from: Option<String>,
    /// The destination.
    #[n(2)]
    pub to: Option<String>,
    /// The source or the destination.
    #[n(3)]
    pub service: Option<String>,
    /// The Kubernetes namespace of the source or of the destination.
    #[n(4)]
    pub namespace: Option<String>,
    /// Whether to return the edges of each node, which on Kubernetes is a pod.
    #[n(5)]
    pub by_node: bool,
    /// Whether to return the counts of each step too.
    #[n(6)]
    pub with_series: bool,
}

impl TrafficQuery {
    /// Selects all edges of the last `window`.
    pub fn of_last(window: Duration) -> Self {
        Self { window_seconds: u32::try_from(window.as_secs()).unwrap_or(u32::MAX), ..Self::default() }
    }

    /// How far to look back.
    pub fn window(&self) -> Duration {
        Duration::from_secs(self.window_seconds.into())
    }
}

/// One end of an edge, or a group of them. Fields that are unknown, or that the group spans, are empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[non_exhaustive]
pub struct Workload {
    /// The Kubernetes namespace that owns the service.
    pub namespace: String,
    /// The mesh name.
    pub service: String,
    /// The node of the proxy. A pod's node is `POD.NAMESPACE`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub node: String,
    /// Whether the service is a gateway.
    #[serde(rename = "Gateway", skip_serializing_if = "std::ops::Not::not")]
    pub is_gateway: bool,
    /// As [`Edge::host`].
    #[doc(hidden)]
    #[serde(skip_serializing_if = "String::is_empty")]
    pub host: String,
}

/// The counts of one edge in the window.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
#[non_exhaustive]
pub struct ObservedEdge {
    /// The edge.
    #[n(0)]
    pub edge: Edge,
    /// The reporting node, if the query is by node.
    #[n(1)]
    pub node: String,
    /// The namespace of the edge's service.
    #[n(2)]
    pub namespace: String,
    /// The namespace of its peer.
    #[n(3)]
    pub peer_namespace: String,
    /// All counts of the window.
    #[n(4)]
    pub counts: Counts,
    /// The part of the requests that belongs to the current step. Agents of 0.3.0 leave it out of the rate.
    #[n(5)]
    pub current_requests: u64,
    /// The same part of the connections.
    #[n(6)]
    pub current_connections: u64,
    /// When the first summary with this edge arrived, even before the window.
    #[n(7)]
    pub first_seen: Timestamp,
    /// When the last one arrived.
    #[n(8)]
    pub last_seen: Timestamp,
    /// The counts of each step that has any, by the step's start.
    #[n(9)]
    pub series: BTreeMap<Timestamp, Counts>,
    /// Whether the edge's service is a gateway.
    #[n(10)]
    #[cbor(default)]
    pub is_gateway: bool,
    /// Whether its peer is one.
    #[n(11)]
    #[cbor(default)]
    pub is_peer_gateway: bool,
    /// The instances of its peer that the service's proxies avoid.
    #[doc(hidden)]
    #[n(12)]
    pub avoided: Option<BTreeSet<AvoidedInstance>>,
}

impl ObservedEdge {
    /// The source and the destination.
    pub fn ends(&self) -> (Workload, Workload) {
        let Self { edge, node, namespace, peer_namespace, .. } = self;
        let end = |namespace: &str, service: &str, node: &str, is_gateway| Workload {
            namespace: namespace.into(),
            service: service.into(),
            node: node.into(),
            is_gateway,
            host: String::new(),
        };
        let own = end(namespace, &edge.service, node, self.is_gateway);
        let host = edge.host.clone().unwrap_or_default();
        let peer = Workload { host, ..end(peer_namespace, &edge.peer, "", self.is_peer_gateway) };
        match edge.direction {
            Direction::Inbound => (peer, own),
            Direction::Outbound => (own, peer),
        }
    }

    fn add(&mut self, other: &Self) {
        self.counts.add(&other.counts);
        self.current_requests = self.current_requests.saturating_add(other.current_requests);
        self.current_connections = self.current_connections.saturating_add(other.current_connections);
        self.first_seen = self.first_seen.min(other.first_seen);
        self.last_seen = self.last_seen.max(other.last_seen);
        for (start, counts) in &other.series {
            self.series.entry(*start).or_default().add(counts);
        }
        if let Some(avoided) = &other.avoided {
            self.avoided.get_or_insert_default().extend(avoided.iter().cloned());
        }
    }
}

/// Why a part of the window is missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode, Serialize, Deserialize)]
#[cbor(index_only)]
#[non_exhaustive]
pub enum GapKind {
    /// A server did not respond, or has left the cluster.
    #[n(0)]
    ServerDown,
    /// A server started during the window.
    #[n(1)]
    ServerRestarted,
    /// A server keeps no traffic, because of its release or its configuration.
    #[n(2)]
    ServerUnsupported,
    /// A server dropped counts at its memory limit.
    #[n(3)]
    Limit,
    /// A proxy could not deliver a summary.
    #[n(4)]
    SummaryLost,
}

/// A missing part of the window.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode, Serialize, Deserialize)]
#[cbor(map)]
#[serde(rename_all = "PascalCase")]
#[non_exhaustive]
pub struct Gap {
    /// The cause.
    #[n(0)]
    pub kind: GapKind,
    /// The cause and what is missing, for the reader.
    #[n(1)]
    pub message: String,
}

impl Gap {
    /// Creates a gap.
    pub fn new(kind: GapKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into() }
    }
}

/// What one server, or all, have for a query.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
#[non_exhaustive]
pub struct Observation {
    /// The start of the window, which is rounded to a step.
    #[n(0)]
    pub start: Timestamp,
    /// The start of the current step.
    #[n(1)]
    pub current_step: Timestamp,
    /// The time of the query.
    #[n(2)]
    pub now: Timestamp,
    /// The edges, in no order.
    #[n(3)]
    pub edges: Vec<ObservedEdge>,
    /// What is missing.
    #[n(4)]
    pub gaps: Vec<Gap>,
    /// Whether the token's permissions removed an edge or hid a peer.
    #[n(5)]
    pub is_filtered: bool,
    /// When the servers began to keep traffic.
    #[n(6)]
    pub observed_since: Timestamp,
}

impl Observation {
    /// Adds the observations of other servers, and sums equal edges.
    pub fn merge(&mut self, others: impl IntoIterator<Item = Self>) {
        for other in others {
            self.edges.extend(other.edges);
            self.gaps.extend(other.gaps);
            self.is_filtered |= other.is_filtered;
            self.observed_since = self.observed_since.min(other.observed_since);
        }
        let mut merged = BTreeMap::new();
        for observed in self.edges.drain(..) {
            match merged.entry((observed.edge.clone(), observed.node.clone())) {
                Entry::Vacant(entry) => drop(entry.insert(observed)),
                Entry::Occupied(mut entry) => entry.get_mut().add(&observed),
            }
        }
        self.edges.extend(merged.into_values());
        self.gaps.sort();
        self.gaps.dedup();
    }
}
