//! Announces our mesh gateways to other datacenters: to their servers in a tag of the WAN pool, and to their proxies as
//! the `wan` address of each mesh instance. So a proxy of any release calls through them, and needs no further read.

use std::collections::BTreeSet;
use std::sync::Arc;

use lictor_peering::federation::{GATEWAY_TAG, id_in};
use lictor_peering::mesh::{Address, WAN_TAG};
use lictor_peering::names;
use lictor_runtime::Tasks;
use lictor_types::rpc::{Request, RequestBody, Response};
use lictor_types::service::ServiceAddress;
use lictor_types::{Answer, Member, Query};

use super::dialer::{GATEWAYS_TAG, WanDialer};
use super::tunnel::GossipTunnel;
use crate::datacenter::ServerDatacenter;

/// Leaves room for the other tags within gossip's 512 bytes.
const TAG_BYTES_MAX: usize = 260;
/// Bounds the size of a response.
const GATEWAYS_PER_INSTANCE: usize = 4;

/// Lets the WAN pool reach servers behind gateways, and announces ours if `own` is behind them.
pub(crate) fn start(datacenter: &Arc<ServerDatacenter>, dialer: Arc<WanDialer>, own: Member, tasks: &Tasks) {
    let Some(tunnel) = GossipTunnel::start(dialer, tasks) else { return };
    if id_in(tunnel.pool.address().ip()).is_some() {
        tasks.spawn(announce(Arc::clone(datacenter), Arc::clone(&tunnel), own));
    }
    datacenter.remote_datacenters.tunnel.get_or_init(|| tunnel);
}

async fn announce(datacenter: Arc<ServerDatacenter>, tunnel: Arc<GossipTunnel>, mut own: Member) {
    let mut gateways = BTreeSet::new();
    loop {
        gateways = datacenter.next_gateways(&gateways).await;
        let mut listed: Vec<_> = gateways.iter().map(|(host, port)| names::address(host, *port)).collect();
        while listed.join(",").len() > TAG_BYTES_MAX {
            listed.pop();
        }
        // A load balancer outlives its pods, so the last addresses are the best guess.
        if listed.is_empty() {
            continue;
        }
        *tunnel.gateways.lock() = listed.join(",");
        own.tags.insert(GATEWAYS_TAG.into(), listed.join(","));
        if let Err(error) = tunnel.pool.set_tags(own.tags.clone().into_iter().collect()).await {
            tracing::warn!(%error, "failed to announce the mesh gateways in the WAN pool");
        }
    }
}

impl ServerDatacenter {
    async fn next_gateways(&self, previous: &BTreeSet<Address>) -> BTreeSet<Address> {
        let mut watch = self.published.watch_federation_gateways();
        loop {
            let (_, gateways) = self.published.load().federation_gateways();
            if gateways != *previous {
                return gateways;
            }
            watch.changed().await;
        }
    }

    /// Serves a request of another datacenter. A blocking query for mesh instances also returns for new gateways.
    pub(crate) async fn serve_with_gateways(&self, request: Request) -> Response {
        let block = match &request.body {
            RequestBody::Read(read) if lists_mesh_instances(&read.query) => read.freshness.block,
            _ => return Box::pin(self.serve_remote(request)).await,
        };
        let mut unblocked = request.clone();
        if let RequestBody::Read(read) = &mut unblocked.body {
            read.freshness.block = None;
        }
        let (index, gateways) = self.published.load().federation_gateways();
        let changed = async {
            if block.is_none_or(|block| block.after >= index) {
                self.next_gateways(&gateways).await;
            }
        };
        let mut response = tokio::select! {
            biased;
            () = changed => Box::pin(self.serve_remote(unblocked)).await,
            response = Box::pin(self.serve_remote(request)) => response,
        };
        if let Response::Read(read) = &mut response {
            // The index of the start, because a later one could hide a change of instances that the read has missed.
            read.index = read.index.max(index);
            set_wan_addresses(&mut read.answer, &self.published.load().federation_gateways().1);
        }
        response
    }
}

fn lists_mesh_instances(query: &Query) -> bool {
    match query {
        Query::Selected(selection) => lists_mesh_instances(&selection.query),
        Query::HealthService(query) => query.connect,
        query => matches!(query, Query::PreparedQueryExecute(_)),
    }
}

/// Spreads the gateways over the instances. Each also lists others, because it may be the only healthy instance.
fn set_wan_addresses(answer: &mut Answer, gateways: &BTreeSet<Address>) {
    let instances = match answer {
        _ if gateways.is_empty() => return,
        Answer::CheckServiceNodes(instances) => instances.to_mut(),
        Answer::PreparedQueryFound(result) if result.service.connect => &mut result.rows,
        _ => return,
    };

    let gateways =
        Vec::from_iter(gateways.iter().map(|(host, port)| ServiceAddress { address: host.clone(), port: *port }));
    for (number, instance) in instances.iter_mut().enumerate() {
        let tagged = &mut instance.service.tagged_addresses;
        tagged.insert(WAN_TAG.into(), gateways[number % gateways.len()].clone());

        for offset in 0..gateways.len().min(GATEWAYS_PER_INSTANCE) {
            let tag = if offset == 0 { GATEWAY_TAG.to_owned() } else { format!("{GATEWAY_TAG}_{}", offset + 1) };
            tagged.insert(tag, gateways[(number + offset) % gateways.len()].clone());
        }
    }
}
