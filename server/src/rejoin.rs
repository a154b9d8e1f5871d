//! Checks this server's membership with its peers while it has no contact with a leader.
//!
//! A leader stops replicating to a removed server, which therefore cannot learn of the removal from its own log. If the
//! peers report a permanent removal, the server stops with an error. If it left or was cleaned up while down, it
//! rejoins as a learner with its existing log. If it is still a member, it reports its address, which may have changed.
//! If no peer has a leader, many addresses may have changed, so the servers learn them from each other.
//!
//! Invariant: a server never joins a cluster other than the one that its log belongs to. It stops with an error.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use lictor_types::autopilot::PeerStatus;
use lictor_types::rpc::{Credential, Operation, Report, Request, RequestBody, Response, ServerAddress};
use lictor_types::{Member, MemberStatus};
use tokio::sync::watch;

use crate::bootstrap::{WarningThrottle, probe, request_join};
use crate::cluster::LEADER_SILENT_AFTER;
use crate::datacenter::ServerDatacenter;
use crate::raft::DataDirectory;
use crate::raft_operations::removed_for_ever;

/// Timeout of one status request.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs for the server's lifetime. Sends the reason to `fatal` if the server must stop.
pub(crate) async fn watch(
    datacenter: Arc<ServerDatacenter>,
    directory: Arc<DataDirectory>,
    join: Vec<String>,
    own: ServerAddress,
    fatal: watch::Sender<Option<String>>,
) {
    let (mut join_is_checked, mut join_warnings) = (false, WarningThrottle::default());
    loop {
        tokio::time::sleep(LEADER_SILENT_AFTER).await;
        if datacenter.cluster.is_led() && !join_is_checked {
            join_is_checked = true;
            let members = datacenter.cluster.servers();
            let others: Vec<String> =
                join.iter().filter(|address| members.iter().all(|it| it.address != **address)).cloned().collect();
            // Not fatal: the server may be serving its own cluster correctly, with only a wrong join address.
            if let Some(foreign) = another_cluster(&datacenter, &directory, &others).await {
                tracing::error!("{foreign}");
            }
        }
        // A server without a log cannot have been removed, and is still discovering a cluster.
        if datacenter.cluster.is_led() || !datacenter.consensus.is_initialized().await {
            continue;
        }
        let mut addresses: BTreeSet<String> = join.iter().cloned().collect();
        addresses.extend(datacenter.cluster.servers().into_iter().map(|server| server.address));
        addresses.extend(datacenter.members.servers().iter().filter_map(server_address));
        addresses.remove(&own.address);
        let statuses = join_all(addresses.iter().map(|address| fetch_peer_status(&datacenter, address, &own.id))).await;
        let found = |expected: PeerStatus| {
            addresses.iter().zip(&statuses).find(|(_, it)| **it == Some(expected)).map(|(address, _)| address)
        };
        if found(PeerStatus::Removed).is_some() {
            let reason = removed_for_ever(&own.id, own.name.as_str());
            tracing::error!("{reason}");
            fatal.send_replace(Some(reason));
            return;
        }
        if let Some(address) = found(PeerStatus::Stranger)
            && found(PeerStatus::Member).is_none()
        {
            if let Some(reason) = another_cluster(&datacenter, &directory, std::slice::from_ref(address)).await {
                tracing::error!("{reason}");
                fatal.send_replace(Some(reason));
                return;
            }
            tracing::info!(%address, "this server is no longer in the Raft configuration; rejoining");
            request_join(&datacenter, address, own.clone(), &mut join_warnings).await;
        } else if let Some(address) = found(PeerStatus::Member) {
            request_join(&datacenter, address, own.clone(), &mut join_warnings).await;
        } else {
            learn_where_others_are(&datacenter, &addresses).await;
        }
    }
}

/// Returns an error message if a server at one of these addresses belongs to a different cluster than this data
/// directory.
async fn another_cluster(
    datacenter: &ServerDatacenter,
    directory: &DataDirectory,
    addresses: &[String],
) -> Option<String> {
    let own = directory.cluster_id()?;
    for address in addresses {
        if let Ok(probe) = probe(datacenter, address).await
            && let Some(other) = probe.cluster_id.filter(|other| *other != own)
        {
            return Some(format!(
                "this server's data directory belongs to the cluster {own}, but the server at {address} belongs to the \
                 cluster {other}: give this server the addresses of its own cluster, or an empty data directory to join \
                 the other"
            ));
        }
    }
    None
}

/// The RPC address of a live server, from its gossip tags.
pub(crate) fn server_address(member: &Member) -> Option<String> {
    let port = member.tags.get("port").filter(|_| member.is_server() && member.status == MemberStatus::Alive)?;
    Some(SocketAddr::new(member.address.parse().ok()?, port.parse().ok()?).to_string())
}

/// Probes these addresses and gives Raft the current address of each member found.
async fn learn_where_others_are(datacenter: &ServerDatacenter, addresses: &BTreeSet<String>) {
    let known = datacenter.cluster.servers();
    let probes = join_all(addresses.iter().map(|address| probe(datacenter, address))).await;
    for server in probes.into_iter().flatten().map(|probe| probe.server) {
        if known.iter().any(|it| it.id == server.id)
            && let Ok(id) = server.id.parse()
        {
            datacenter.consensus.told(id, &server.address);
        }
    }
}

async fn fetch_peer_status(datacenter: &ServerDatacenter, address: &str, id: &str) -> Option<PeerStatus> {
    let request =
        Request::between_servers(Credential::anonymous(), RequestBody::Operate(Operation::Standing(id.to_owned())));
    match datacenter.peers.call(address, request, PROBE_TIMEOUT).await {
        Ok(Response::Report(Report::Standing(status))) => Some(status),
        _ => None,
    }
}
