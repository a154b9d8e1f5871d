//! What the address table says about a dialled address. Pure.

use std::net::{IpAddr, SocketAddr};

use lictor_proxy::outbound::{Selected, ServiceCall};
use lictor_types::address_table::{EndpointGroup, PodService, Row, ServicePort};
use lictor_types::gateway::VIRTUAL_NETWORK;

use super::Table;

/// Where a connection goes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Route {
    /// To an instance of a mesh service.
    Service(ServiceCall),
    /// To any one of a Service's ready endpoints, which are not all of one mesh service.
    Endpoints(Vec<Peer>),
    /// To the mesh service that has this virtual IP.
    Virtual,
    /// To a ClusterIP that cannot lead into the mesh.
    PlainService,
    /// To this very address: a pod, or something outside the cluster.
    Direct,
    /// Nowhere, for this reason, unless the table changes.
    Unknown(&'static str),
}

/// One endpoint of a Service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Peer {
    /// The application's address.
    pub(super) address: SocketAddr,
    /// Its mesh service, if the table lists one.
    pub(super) service: Option<PodService>,
}

pub(super) fn route(table: &Table, dialled: SocketAddr) -> Route {
    let address = dialled.ip();
    match table.row(address) {
        Some(Ok(Row::Service(ports))) => match ports.into_iter().find(|it| it.port == dialled.port()) {
            Some(port) => to_service(&port),
            None => Route::Unknown("the Service has no such TCP port"),
        },
        Some(Ok(Row::NamedService(service))) => Route::Service(ServiceCall::to(service)),
        Some(Ok(Row::PlainService)) => Route::PlainService,
        Some(Ok(Row::Pod(_) | Row::PlainPod)) => Route::Direct,
        Some(Err(_)) => {
            Route::Unknown("the address table is of a newer release; restart the pod to upgrade its sidecar")
        }
        None if table.is_in_service_range(address) => Route::Unknown(
            "the ClusterIP is not in the address table; check that the Service exists and the operator runs",
        ),
        // Some clusters take their pod addresses from the virtual range.
        None if matches!(address, IpAddr::V4(it) if it >= VIRTUAL_NETWORK) && !table.is_in_pod_range(address) => {
            Route::Virtual
        }
        None => Route::Direct,
    }
}

fn to_service(port: &ServicePort) -> Route {
    fn target(group: &EndpointGroup) -> Option<(&PodService, Option<u16>)> {
        let service = group.service.as_ref()?;
        Some((service, (group.target_port != service.port).then_some(group.target_port)))
    }
    let named = |group| target(group).map(|(service, port)| (&service.name, port));
    if !port.ignores_health
        && let Some((service, extra_port)) = port.groups.first().and_then(named)
        && port.groups.iter().all(|group| named(group) == Some((service, extra_port)))
    {
        let mut selected = Selected::default();
        for (group, (of_pods, _)) in port.groups.iter().filter_map(|group| Some((group, target(group)?))) {
            let inbound = |address: &IpAddr| SocketAddr::new(*address, of_pods.inbound_port);
            selected.ready.extend(group.ready.iter().map(inbound));
            selected.unready.extend(group.unready.iter().map(inbound));
        }
        let mut call = ServiceCall::to(service.clone());
        (call.port, call.selected) = (extra_port, Some(selected));
        return Route::Service(call);
    }
    let peers = port.groups.iter().flat_map(|group| {
        let peer =
            |ip: &IpAddr| Peer { address: SocketAddr::new(*ip, group.target_port), service: group.service.clone() };
        group.ready.iter().map(peer)
    });
    match peers.collect::<Vec<_>>() {
        peers if peers.is_empty() => Route::Unknown("the Service has no ready endpoints"),
        peers => Route::Endpoints(peers),
    }
}
