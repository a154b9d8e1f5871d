//! Where peers reach this datacenter's servers.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::join_all;
use lictor_peering::limits::ADDRESSES_MAX;
use lictor_peering::names;
use lictor_rpc::extension::{ExtendedCommand, ExtendedOutcome};
use lictor_types::{ApiError, Credential};

use super::Peerings;

/// Timeout of the request for another server's port.
const REQUEST_LIMIT: Duration = Duration::from_secs(1);

impl Peerings {
    /// Collects the addresses of the mesh gateways or of the voters, and publishes them to the streams.
    pub(super) async fn refresh_addresses(&self) -> Vec<String> {
        let gateways = self.published.load().peering_gateways(self.peers_through_gateways());
        let mut addresses = match gateways {
            Some(gateways) => {
                gateways.iter().take(ADDRESSES_MAX).map(|(host, port)| names::address(host, *port)).collect()
            }
            None => self.voter_addresses().await,
        };
        addresses.sort();
        self.addresses.send_if_modified(|current| std::mem::replace(current, addresses.clone()) != addresses);
        addresses
    }

    /// Fails if this server advertises another address than the loopback one on which it serves peers.
    pub(super) fn check_listener(&self) -> Result<(), ApiError> {
        let listeners = self.network.get().map_or(&[][..], |network| &network.listeners);
        let voters = self.consensus.membership().voters;
        let own = voters.iter().find(|voter| voter.id == self.consensus.id());
        let Some(own) = own.and_then(|own| own.server.address.parse::<SocketAddr>().ok()) else { return Ok(()) };

        let is_unreachable = |listener: &SocketAddr| listener.ip().is_loopback() && listener.ip() != own.ip();
        match listeners.first() {
            Some(listener) if listeners.iter().all(is_unreachable) => Err(ApiError::bad_request(format!(
                "peers would dial {}, but the leader listens for them only on {listener}: set addresses.grpc_tls on \
                 the servers",
                own.ip()
            ))),
            _ => Ok(()),
        }
    }

    async fn voter_addresses(&self) -> Vec<String> {
        let voters = self.consensus.membership().voters;
        let addresses = voters.iter().take(ADDRESSES_MAX).map(async |voter| {
            let request = (Credential::anonymous(), ExtendedCommand::OwnPeeringPort);
            // A server that is down may lead later, and most likely has this one's port.
            let mut port = self.port();
            if voter.id != self.consensus.id()
                && let Ok(ExtendedOutcome::Port(its)) =
                    self.peers.execute(&voter.server.address, request, REQUEST_LIMIT).await
            {
                port = its;
            }
            Some(format!("{}:{}", voter.server.address.rsplit_once(':')?.0, port?))
        });
        join_all(addresses).await.into_iter().flatten().collect()
    }
}
