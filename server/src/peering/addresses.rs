//! Where peers reach this datacenter's servers.

use std::time::Duration;

use futures_util::future::join_all;
use lictor_peering::limits::ADDRESSES_MAX;
use lictor_peering::names;
use lictor_rpc::extension::{ExtendedCommand, ExtendedOutcome};
use lictor_types::Credential;

use crate::datacenter::ServerDatacenter;

/// Timeout of the request for another server's port.
const REQUEST_LIMIT: Duration = Duration::from_secs(1);

impl ServerDatacenter {
    /// Collects the addresses of the mesh gateways or of the voters, and publishes them to the streams.
    pub(super) async fn refresh_peering_addresses(&self) -> Vec<String> {
        let gateways = self.published.load().peering_gateways(self.peers_through_gateways());
        let mut addresses = match gateways {
            Some(gateways) => {
                gateways.iter().take(ADDRESSES_MAX).map(|(host, port)| names::address(host, *port)).collect()
            }
            None => self.voter_addresses().await,
        };
        addresses.sort();
        self.peerings.addresses.send_if_modified(|current| std::mem::replace(current, addresses.clone()) != addresses);
        addresses
    }

    async fn voter_addresses(&self) -> Vec<String> {
        let voters = self.consensus.membership().voters;
        let addresses = voters.iter().take(ADDRESSES_MAX).map(async |voter| {
            let request = (Credential::anonymous(), ExtendedCommand::OwnPeeringPort);
            // A server that is down may lead later, and most likely has this one's port.
            let mut port = self.peerings.port();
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
