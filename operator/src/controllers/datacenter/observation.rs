//! What the servers report about Raft.

use futures_util::future::join_all;
use k8s_openapi::jiff::Timestamp;
use serde::Deserialize;
use serde_json::Value;

use crate::k8s::names::RPC_PORT;
use crate::servers::Servers;

/// Stands for the trust domain of servers with `connect.enabled = false`, and of a state that has not been read yet.
pub(super) const UNKNOWN_DOMAIN: &str = "unknown";

/// The observed state of a datacenter's servers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Observation {
    /// One entry per server pod, by ordinal.
    pub servers: Vec<ServerState>,
    /// The leader's Raft configuration. Empty without a leader.
    pub peers: Vec<Peer>,
    /// The mesh's trust domain, if there is a leader and it has created the mesh CA.
    pub trust_domain: Option<String>,
}

/// The observed state of one server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ServerState {
    /// Server name, equal to the pod name.
    pub name: String,
    /// The server's RPC address.
    pub address: String,
    /// Whether the server responds and reports a leader, which does not itself report having none.
    pub has_leader: bool,
    /// Whether its volume has a Raft configuration. `None` if it does not respond.
    pub has_data: Option<bool>,
    /// The voters in its Raft configuration, if it has no leader.
    pub voters: usize,
    /// Its volume, if it reports that.
    pub disk: Option<Disk>,
}

/// The file system of a server's data directory, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub(super) struct Disk {
    pub total: u64,
    pub free: u64,
}

/// A member of the Raft configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Peer {
    #[serde(rename = "ID")]
    pub id: String,
    /// The server's name.
    pub node: String,
    pub leader: bool,
    pub voter: bool,
}

/// One server's response to `/v1/status/leader`.
struct LeaderReport {
    /// The server's own RPC address.
    address: String,
    /// The leader's RPC address, which is empty without one. `None` if the server does not respond.
    leader: Option<String>,
}

/// Queries the first `count` servers. Never fails: an unreachable server is part of the observation.
pub(super) async fn observe(servers: &Servers, count: i32) -> Observation {
    let reports = join_all((0..count).map(|ordinal| leader_report(servers, ordinal))).await;
    let states = (0..).zip(&reports).map(|(ordinal, report)| observe_server(servers, ordinal, report, &reports));
    let states = join_all(states).await;
    let peers = peers(servers, &states).await;

    let mut observation = Observation { servers: states, peers, trust_domain: None };
    if let Some(leader) = observation.leader_ordinal() {
        observation.trust_domain = trust_domain(servers, leader).await;
    }

    observation
}

async fn leader_report(servers: &Servers, ordinal: i32) -> LeaderReport {
    let host = servers.names().pod_host(ordinal);
    let leader = match servers.at(ordinal).get("/v1/status/leader").await {
        Ok(leader) => Some(leader.as_str().unwrap_or_default().to_owned()),
        Err(error) => {
            tracing::debug!(%error, host, "failed to query server for its leader");
            None
        }
    };

    LeaderReport { address: format!("{host}:{RPC_PORT}"), leader }
}

/// Observes the server with the report `own`, which is one of all servers' `reports`.
async fn observe_server(servers: &Servers, ordinal: i32, own: &LeaderReport, reports: &[LeaderReport]) -> ServerState {
    let mut state =
        ServerState { name: servers.names().pod(ordinal), address: own.address.clone(), ..ServerState::default() };
    let Some(leader) = &own.leader else { return state };

    // A leader without a quorum knows that it has none. Before 0.7.0, a server that it still reaches does not.
    let is_denied = reports.iter().any(|other| other.address == *leader && other.leader.as_deref() == Some(""));
    state.has_leader = !leader.is_empty() && !is_denied;

    // Without a leader, only its voters distinguish a server with data from an empty one.
    if state.has_leader {
        state.has_data = Some(true);
    } else if let Ok(Value::Array(voters)) = servers.at(ordinal).get("/v1/status/peers").await {
        state.voters = voters.len();
        state.has_data = Some(!voters.is_empty());
    }

    if state.has_data == Some(true) {
        match servers.at(ordinal).get("/v1/agent/host").await {
            Ok(machine) => state.disk = Disk::deserialize(&machine["DataDisk"]).ok(),
            Err(error) => tracing::debug!(%error, ordinal, "failed to read a server's disk usage"),
        }
    }

    state
}

/// The Raft configuration, from a server that reports a leader.
async fn peers(servers: &Servers, states: &[ServerState]) -> Vec<Peer> {
    // A second server covers one that is shutting down.
    for (ordinal, _) in (0..).zip(states).filter(|(_, server)| server.has_leader).take(2) {
        match servers.at(ordinal).get("/v1/operator/raft/configuration").await {
            Ok(mut configuration) => {
                return serde_json::from_value(configuration["Servers"].take()).unwrap_or_default();
            }
            Err(error) if error.status() == Some(403) => {
                return voters_without_token(servers, ordinal, states).await.unwrap_or_default();
            }
            Err(error) => tracing::warn!(%error, ordinal, "failed to read the Raft configuration"),
        }
    }

    Vec::new()
}

/// The request is anonymous, because another state may not know the operator's token.
async fn trust_domain(servers: &Servers, leader: i32) -> Option<String> {
    match servers.anonymous().at(leader).get("/v1/connect/ca/roots").await {
        Ok(roots) => roots["TrustDomain"].as_str().filter(|domain| !domain.is_empty()).map(str::to_owned),
        Err(error) if error.to_string().contains("Connect must be enabled") => Some(UNKNOWN_DOMAIN.to_owned()),
        Err(error) => {
            tracing::warn!(%error, "failed to read the mesh's trust domain");
            None
        }
    }
}

/// When the operator's token was created in the servers' state. That state is at least as old, because the token is
/// never replicated from a primary.
pub(super) async fn token_created_at(servers: &Servers, leader: i32) -> Option<Timestamp> {
    match servers.at(leader).get("/v1/acl/token/self").await {
        Ok(token) => token["CreateTime"].as_str()?.parse().ok(),
        Err(error) => {
            tracing::debug!(%error, "failed to read the operator's token");
            None
        }
    }
}

/// The voters without their ids. A deleted management token must not look like a lost quorum.
async fn voters_without_token(servers: &Servers, ordinal: i32, states: &[ServerState]) -> Option<Vec<Peer>> {
    let leader = servers.at(ordinal).get("/v1/status/leader").await.ok()?;
    let addresses = servers.at(ordinal).get("/v1/status/peers").await.ok()?;

    let peer = |address: &Value| {
        let matching = states.iter().find(|server| *address == server.address);
        let node = matching.map_or_else(|| address.to_string(), |server| server.name.clone());
        Peer { id: String::new(), node, leader: *address == leader, voter: true }
    };
    Some(addresses.as_array()?.iter().map(peer).collect())
}

impl Observation {
    /// The leader's name.
    pub(super) fn leader(&self) -> Option<&str> {
        self.peers.iter().find(|peer| peer.leader).map(|peer| peer.node.as_str())
    }

    /// The leader's ordinal, if it is one of the observed servers.
    pub(super) fn leader_ordinal(&self) -> Option<i32> {
        let leader = self.leader()?;
        (0..).zip(&self.servers).find(|(_, server)| server.name == leader).map(|(ordinal, _)| ordinal)
    }

    /// Whether every server responds, and none has a Raft configuration.
    pub(super) fn are_all_empty(&self) -> bool {
        !self.servers.is_empty() && self.servers.iter().all(|server| server.has_data == Some(false))
    }

    /// Whether a server has a Raft configuration.
    pub(super) fn has_data(&self) -> bool {
        self.servers.iter().any(|server| server.has_data == Some(true))
    }

    /// Whether a server responds that it has no leader, and none responds that it has one.
    pub(super) fn is_leaderless(&self) -> bool {
        let has_response = self.servers.iter().any(|server| server.has_data.is_some());
        has_response && self.servers.iter().all(|server| !server.has_leader)
    }

    /// Whether a quorum responds with its data and has no leader, and no server reports its disk usage. Without a leader
    /// they cannot learn a new token.
    pub(super) fn may_be_full(&self) -> bool {
        let voters = self.servers.iter().map(|server| server.voters).max().unwrap_or_default();
        let responding = self.servers.iter().filter(|server| server.voters > 0).count();

        responding > voters / 2 && self.is_leaderless() && self.servers.iter().all(|server| server.disk.is_none())
    }

    /// The voting peers.
    pub(super) fn voters(&self) -> impl Iterator<Item = &Peer> {
        self.peers.iter().filter(|peer| peer.voter)
    }

    /// Whether the named server responds.
    pub(super) fn responds(&self, name: &str) -> bool {
        self.servers.iter().any(|server| server.name == name && server.has_data.is_some())
    }

    /// Whether the named server responds and reports a leader.
    pub(super) fn follows(&self, name: &str) -> bool {
        self.servers.iter().any(|server| server.name == name && server.has_leader)
    }

    /// Whether the named server is a voter that [follows](Self::follows). A server with a new volume is not, while the
    /// voter of its name is still the one of the lost volume.
    pub(super) fn is_healthy_voter(&self, name: &str) -> bool {
        let named = || self.peers.iter().filter(|peer| peer.node == name);
        self.follows(name) && named().count() == 1 && named().all(|peer| peer.voter)
    }

    /// Whether the voters are exactly the observed servers, and all are healthy.
    pub(super) fn all_vote(&self) -> bool {
        self.leader().is_some()
            && self.voters().count() == self.servers.len()
            && self.servers.iter().all(|server| self.is_healthy_voter(&server.name))
    }
}
