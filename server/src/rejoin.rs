//! Checks this server's membership with its peers while it has no contact with a leader.
//!
//! A leader stops replicating to a removed server, which therefore cannot learn of the removal from its own log. If the
//! peers report a permanent removal, the server stops with an error. If it left or was cleaned up while down, it
//! rejoins as a learner with its existing log. If it is still a member, it reports its address, which may have changed.
//! If no peer has a leader, many addresses may have changed, so the servers learn them from each other.
//!
//! Invariants
//! - Only a server of the cluster that the log belongs to can make this one stop or rejoin.
//! - A server of another cluster is only logged. Without a leader, this server cannot know which of the two is astray.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use lictor_rpc::forward::RpcPool;
use lictor_types::autopilot::PeerStatus;
use lictor_types::rpc::{Credential, Operation, Probe, Report, Request, RequestBody, Response, ServerAddress};
use lictor_types::{ApiError, Member, MemberStatus};
use tokio::sync::watch;

use crate::bootstrap::{WarningThrottle, probe, request_join};
use crate::cluster::LEADER_SILENT_AFTER;
use crate::datacenter::ServerDatacenter;
use crate::raft::DataDirectory;
use crate::raft_operations::removed_for_ever;

/// Timeout of one status request.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// A server that has responded to a probe.
struct Peer {
    address: String,
    probe: Probe,
    /// This server's status there; `None` unless that server has a leader.
    status: Option<PeerStatus>,
}

struct Watcher {
    datacenter: Arc<ServerDatacenter>,
    directory: Arc<DataDirectory>,
    join: Vec<String>,
    own: ServerAddress,
    join_warnings: WarningThrottle,
    /// The addresses outside the membership that were probed while this server had a leader.
    outsiders: BTreeSet<String>,
    /// The last error that was logged for each address.
    logged: BTreeMap<String, String>,
}

/// Runs for the server's lifetime. Sends the reason to `fatal` if the server must stop.
pub(crate) async fn watch(
    datacenter: Arc<ServerDatacenter>,
    directory: Arc<DataDirectory>,
    join: Vec<String>,
    own: ServerAddress,
    fatal: watch::Sender<Option<String>>,
) {
    let mut watcher = Watcher {
        datacenter,
        directory,
        join,
        own,
        join_warnings: WarningThrottle::default(),
        outsiders: BTreeSet::new(),
        logged: BTreeMap::new(),
    };

    loop {
        tokio::time::sleep(LEADER_SILENT_AFTER).await;

        if watcher.datacenter.cluster.is_led() {
            watcher.datacenter.consensus.set_verified_peers(&[]);
            watcher.report_other_clusters().await;
            continue;
        }
        // A server without a log cannot have been removed, and is still discovering a cluster.
        if !watcher.datacenter.consensus.is_initialized().await {
            continue;
        }

        let peers = watcher.peers_of_own_cluster().await;
        if peers.iter().any(|peer| peer.status == Some(PeerStatus::Removed)) {
            let reason = removed_for_ever(&watcher.own.id, watcher.own.name.as_str());
            tracing::error!("{reason}");
            fatal.send_replace(Some(reason));
            return;
        }
        watcher.find_the_leader(&peers).await;
    }
}

impl Watcher {
    /// Probes each join address and each server in gossip that is no member, once.
    async fn report_other_clusters(&mut self) {
        let members = self.datacenter.cluster.servers();
        let joined = self.join.iter().filter(|address| members.iter().all(|member| member.address != **address));
        let mut gossiped = self.datacenter.members.servers();
        gossiped.retain(|server| members.iter().all(|member| member.id != server.id));
        let outsiders: BTreeSet<String> = joined.cloned().chain(gossiped.iter().filter_map(server_address)).collect();

        let probed = std::mem::replace(&mut self.outsiders, outsiders.clone());
        for address in outsiders.difference(&probed) {
            if let Ok(probe) = probe(&self.datacenter, address).await {
                self.report_other_cluster(address, &probe);
            }
        }
        self.logged.retain(|address, _| outsiders.contains(address));
    }

    /// Logs an error if the server at `address` has another cluster ID.
    fn report_other_cluster(&mut self, address: &str, probe: &Probe) {
        if let (Some(own), Some(other)) = (self.directory.cluster_id(), &probe.cluster_id)
            && own != *other
        {
            self.log_once(
                address,
                format!(
                    "this server's data directory belongs to the cluster {own}, but the server at {address} belongs to \
                     the cluster {other}: correct retry_join, or restart the server that is in the wrong cluster with \
                     an empty data directory, with retry_join and without bootstrap"
                ),
            );
        }
    }

    fn log_once(&mut self, address: &str, error: String) {
        if self.logged.get(address) != Some(&error) {
            tracing::error!("{error}");
            self.logged.insert(address.to_owned(), error);
        }
    }

    /// Contacts every server that this one knows of, and returns those of its own cluster.
    async fn peers_of_own_cluster(&mut self) -> Vec<Peer> {
        let datacenter = &self.datacenter;
        let mut addresses: BTreeSet<String> = datacenter.peers.all_behind(&self.join).await.into_iter().collect();
        addresses.extend(datacenter.cluster.servers().into_iter().map(|server| server.address));
        addresses.extend(datacenter.members.servers().iter().filter_map(server_address));
        addresses.remove(&self.own.address);
        self.logged.retain(|address, _| addresses.contains(address));

        let own_id = &self.own.id;
        let contact = async |address: String| {
            let probe = probe(datacenter, &address).await.ok()?;
            let status = fetch_peer_status(&datacenter.peers, &address, own_id).await.ok();
            Some(Peer { address, probe, status })
        };
        let responses = join_all(addresses.into_iter().map(contact)).await;

        let mut peers = Vec::new();
        for peer in responses.into_iter().flatten() {
            if self.is_of_own_cluster(&peer) {
                peers.push(peer);
            } else {
                self.report_other_cluster(&peer.address, &peer.probe);
            }
        }
        peers
    }

    fn is_of_own_cluster(&self, peer: &Peer) -> bool {
        if let Some(own) = self.directory.cluster_id() {
            return peer.probe.cluster_id == Some(own);
        }

        // This server stopped before it had applied its cluster's ID. Server IDs are random, so they are evidence too.
        let is_listed = self.datacenter.cluster.servers().iter().any(|member| member.id == peer.probe.server.id);
        is_listed || peer.status == Some(PeerStatus::Member)
    }

    /// Reports this server's address to a cluster that has a leader. Without one, gives Raft the members' addresses.
    async fn find_the_leader(&mut self, peers: &[Peer]) {
        let with_status = |status| peers.iter().filter(move |peer| peer.status == Some(status));

        let mut verified: Vec<&Peer> = with_status(PeerStatus::Member).collect();
        for peer in with_status(PeerStatus::Stranger) {
            if self.has_reached_our_log(&peer.address).await {
                verified.push(peer);
            }
        }
        let ids = Vec::from_iter(verified.iter().filter_map(|peer| peer.probe.server.id.parse().ok()));
        self.datacenter.consensus.set_verified_peers(&ids);

        if let Some(peer) = verified.first() {
            if peer.status == Some(PeerStatus::Stranger) {
                tracing::info!(address = peer.address, "this server is no longer in the Raft configuration; rejoining");
            }
            return self.join_at(peer).await;
        }

        let members = self.datacenter.cluster.servers();
        for server in peers.iter().map(|peer| &peer.probe.server) {
            if members.iter().any(|member| member.id == server.id)
                && let Ok(id) = server.id.parse()
            {
                self.datacenter.consensus.told(id, &server.address);
            }
        }
    }

    async fn join_at(&mut self, peer: &Peer) {
        // Without the ID, Raft would reject a leader that this server's log does not list yet.
        if let Some(cluster_id) = &peer.probe.cluster_id
            && let Err(error) = self.directory.adopt_cluster_id(cluster_id)
        {
            tracing::error!(%error, "failed to write the cluster id to the data directory");
        }

        request_join(&self.datacenter, &peer.address, self.own.clone(), &mut self.join_warnings).await;
    }

    /// Whether the log at `address` is at least as far as this server's, as that of a cluster is that has removed it.
    /// An old copy of the first server has this cluster's ID too, and leads alone. It would overwrite this server's log.
    async fn has_reached_our_log(&mut self, address: &str) -> bool {
        let Ok(Report::Status(status)) = operate(&self.datacenter.peers, address, Operation::Status).await else {
            return false;
        };
        let Some(theirs) = status.log else { return false };

        let ours = self.datacenter.consensus.status();
        let has_reached = theirs.term >= ours.last_log_term && theirs.last >= ours.committed;
        if !has_reached {
            let error = format!(
                "the server at {address} does not list this one, but its Raft log is older: if it runs from an old \
                 copy of its data directory, restart it with an empty one and with retry_join"
            );
            self.log_once(address, error);
        }
        has_reached
    }
}

/// The RPC address of a live server, from its gossip tags.
pub(crate) fn server_address(member: &Member) -> Option<String> {
    let port = member.tags.get("port").filter(|_| member.is_server() && member.status == MemberStatus::Alive)?;
    Some(SocketAddr::new(member.address.parse().ok()?, port.parse().ok()?).to_string())
}

/// The status of the server `id` in the Raft configuration of the server at `address`.
pub(crate) async fn fetch_peer_status(peers: &RpcPool, address: &str, id: &str) -> Result<PeerStatus, ApiError> {
    match operate(peers, address, Operation::Standing(id.to_owned())).await? {
        Report::Standing(status) => Ok(status),
        other => Err(Response::Report(other).unexpected()),
    }
}

pub(crate) async fn operate(peers: &RpcPool, address: &str, operation: Operation) -> Result<Report, ApiError> {
    let request = Request::between_servers(Credential::anonymous(), RequestBody::Operate(operation));

    match peers.call(address, request, PROBE_TIMEOUT).await {
        Ok(Response::Report(report)) => Ok(report),
        Ok(Response::Refused(error)) => Err(error),
        Ok(other) => Err(other.unexpected()),
        Err(error) => Err(error.into_refusal()),
    }
}
