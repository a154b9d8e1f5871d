//! The targets of an upstream that are at peers.

use lictor_peering::mesh::{PeerServiceQuery, PeerTarget, PeerTargets, target_datacenter, target_key};
use lictor_proxy_config::{AccessLog, Endpoint, Protocol, UpstreamPlan, UpstreamSettings, UpstreamSnapshot};
use lictor_rpc::blocking_query::QueryWatcher;
use lictor_rpc::extension::{ExtendedAnswer, ExtendedQuery};
use lictor_types::NodeService;
use lictor_types::discovery_chain::CompiledChain;
use lictor_types::policy::MeshGateway;
use lictor_types::service::Upstream;
use tokio::sync::watch;

use super::extension::{PlanExtension, adaptive_backends, direct_ports, reuses_connections};
use crate::proxy::state::ProxyState;
use crate::proxy::subscription::{Subscription, WatchSpec, WatchSpecs};

/// Any other mode is `remote`: a peer's pods cannot be dialled directly.
fn query(peer: &str, service: &str, mode: &str) -> Option<PeerServiceQuery> {
    (!peer.is_empty()).then(|| PeerServiceQuery {
        peer: peer.to_owned(),
        service: service.to_owned(),
        is_local_mode: mode == "local",
    })
}

fn topic(query: &PeerServiceQuery) -> Subscription {
    Subscription::Instances(target_key(&query.service, &target_datacenter(&query.peer)))
}

/// What an upstream with `DestinationPeer` calls.
pub(super) fn of_upstream(upstream: &Upstream) -> Option<PeerServiceQuery> {
    query(
        upstream.destination_peer.as_deref()?,
        &upstream.destination_name,
        &MeshGateway::mode_in(&upstream.mesh_gateway),
    )
}

pub(super) fn specs(upstream: &Upstream, chain: Option<&CompiledChain>) -> WatchSpecs {
    let targets = chain.into_iter().flat_map(|chain| chain.targets.values());
    let queries = targets.filter_map(|it| query(&it.peer, &it.service, &it.mesh_gateway)).chain(of_upstream(upstream));
    queries.map(|query| (topic(&query), WatchSpec::Peer(query))).collect()
}

pub(super) async fn follow(
    queries: &QueryWatcher,
    what: &str,
    query: PeerServiceQuery,
    state: &watch::Sender<ProxyState>,
) {
    let topic = topic(&query);
    let mut observe = |answer| {
        if let ExtendedAnswer::PeerService(service) = answer {
            state.send_modify(|state| drop(state.peer_services.insert(topic.clone(), service)));
        }
    };
    queries.follow_extended(what, ExtendedQuery::PeerService(query), &mut observe).await;
}

/// The plan of an upstream with `DestinationPeer`, which has the protocol that the peer reports.
pub(super) fn direct_plan(
    state: &ProxyState,
    proxy: &NodeService,
    upstream: &Upstream,
) -> Option<(UpstreamPlan, PlanExtension)> {
    let query = of_upstream(upstream)?;
    let mut plan = UpstreamPlan {
        protocol: Protocol::named(&state.peer_services.get(&topic(&query))?.access.protocol),
        settings: UpstreamSettings::of(upstream),
        access_log: AccessLog::of(proxy),
        ..UpstreamPlan::direct(&query.service, &target_datacenter(&query.peer), &[])
    };
    if let Some(limit) = plan.settings.connect_timeout {
        plan.backends.values_mut().for_each(|backend| backend.connect_timeout = limit);
    }

    let adaptive_backends = plan.backends.keys().cloned().collect();
    let (plan, peers) = with_gateways(state, plan);
    Some((plan, PlanExtension { peers, adaptive_backends, ..PlanExtension::default() }))
}

/// The plan of a discovery chain, whose redirects and failovers may lead to peers.
pub(super) fn chain_plan(
    state: &ProxyState,
    proxy: &NodeService,
    here: &str,
    mut snapshot: UpstreamSnapshot,
) -> (UpstreamPlan, PlanExtension) {
    for target in snapshot.chain.targets.values_mut().filter(|target| !target.peer.is_empty()) {
        target.datacenter = target_datacenter(&std::mem::take(&mut target.peer));
    }

    let (plan, peers) = with_gateways(state, UpstreamPlan::of(proxy, here, &snapshot));
    let adaptive_backends = adaptive_backends(&snapshot.chain);
    let extension = PlanExtension {
        peers,
        adaptive_backends,
        reuses_connections: reuses_connections(proxy),
        direct_ports: direct_ports(proxy, here, snapshot.instances.values().flatten()),
        assumes_direct_ports: false,
    };
    (plan, extension)
}

fn with_gateways(state: &ProxyState, mut plan: UpstreamPlan) -> (UpstreamPlan, PeerTargets) {
    let mut peers = PeerTargets::new();
    for target in plan.backends.values_mut().flat_map(|backend| &mut backend.targets) {
        let key = target_key(&target.service, &target.datacenter);
        let Some(service) = state.peer_services.get(&Subscription::Instances(key.clone())) else { continue };
        target.sni.clone_from(&service.access.sni);
        target.endpoints = Some(service.gateways.iter().cloned().map(Endpoint::at).collect());

        let identities = service.access.identities.clone();
        peers.insert(key, PeerTarget { bundle: service.bundle.clone(), identities, missing: service.missing.clone() });
    }
    (plan, peers)
}
