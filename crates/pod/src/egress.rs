//! What a sidecar's egress policies decide about a host, as it serves that to `kubectl lictor why`.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// Followed by `HOST:PORT`, the path on the health port that returns a [`Decisions`]. It serves loopback callers only.
pub const PATH: &str = "/egress/";
/// The feature in the meta `lictor-proxy-features` of a sidecar that reports hosts and applies egress policies.
pub const FEATURE: &str = "egress";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Decisions {
    /// Whether a policy selects the pod, and the host is not inside the cluster.
    pub is_governed: bool,
    /// Whether an admin namespace enforces one of those policies.
    pub is_enforced_by_admin: bool,
    /// Empty if the host does not resolve.
    pub cases: Vec<Case>,
}

/// The decision for one address and one kind of client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Case {
    pub address: IpAddr,
    /// Whether the client names the host by SNI or in an HTTP request.
    pub names_host: bool,
    pub decision: Decision,
    /// The deciding rules or policies.
    pub reason: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Decision {
    Allowed,
    /// Only audit mode allows it.
    Audited,
    Denied,
}

impl Case {
    pub fn new(address: IpAddr, names_host: bool, decision: Decision, reason: String) -> Self {
        Self { address, names_host, decision, reason }
    }
}
