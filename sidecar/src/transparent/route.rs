//! What the address table says about a dialled address. Pure.

use std::net::{IpAddr, SocketAddr};

use lictor_proxy::outbound::{Callee, Selected, ServiceCall};
use lictor_types::address_table::{EndpointGroup, PodService, Row, RowOptions, ServicePort};

use super::Table;
use super::outbound::Origin;

/// Why a call fails while its address is pending.
pub(super) const NO_RESPONSE: &str = "no server has responded about the address, which this pod has not called lately; check that the servers are reachable";
pub(super) const NO_VIRTUAL_OWNER: &str = "no service has this virtual IP";

/// Where a connection goes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Route {
    /// To an instance of a mesh service.
    Service(ServiceCall),
    /// To any one of a Service's ready endpoints, which are not all of one mesh service.
    Endpoints(Vec<Peer>),
    /// To the mesh service that has this virtual IP, which a complete table does not know.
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
    /// Whether it has a sidecar. Without `service`, its own row decides how it is reached.
    pub(super) is_mesh_pod: bool,
}

pub(super) fn route(table: &Table, dialled: SocketAddr, origin: &Origin) -> Route {
    let address = dialled.ip();
    match table.row(address) {
        Some(Ok(Row::Service(mut ports))) => {
            let options = table.options(address);
            let position = |number: u16| ports.iter().position(|it| it.port == number);
            let Some(position) = position(dialled.port()).or_else(|| position(options.fallback_port?)) else {
                return Route::Unknown("the Service has no such TCP port");
            };
            let port = &mut ports[position];
            if let (Some(node), Some(by_node)) = (&origin.node, &options.endpoints_by_node) {
                retain(port, by_node.get(node).map_or(&[], Vec::as_slice));
            }
            to_service(table, port, &options, preferred(table, &options, origin))
        }
        Some(Ok(Row::NamedService(service))) => Route::Service(ServiceCall::to(service)),
        Some(Ok(Row::PlainService)) => Route::PlainService,
        Some(Ok(Row::Pod(_) | Row::PlainPod)) => Route::Direct,
        Some(Err(_)) => {
            Route::Unknown("the address table is of a newer release; restart the pod to upgrade its sidecar")
        }
        None if table.is_pending(address) => Route::Unknown(NO_RESPONSE),
        None if table.is_in_service_range(address) => Route::Unknown(
            "the ClusterIP is not in the address table; check that the Service exists and the operator runs",
        ),
        None if table.is_virtual(address) => match table.virtual_owner(address) {
            Some(service) => Route::Service(ServiceCall::to(service.clone())),
            None if table.is_on_demand() => Route::Unknown(NO_VIRTUAL_OWNER),
            None => Route::Virtual,
        },
        None => Route::Direct,
    }
}

/// Why a plain connection to `address`, for a call to `dialled`, deserves a warning. `None` if plain text is expected.
pub(super) fn fallback_reason(table: &Table, dialled: SocketAddr, address: SocketAddr) -> Option<&'static str> {
    let options = table.options(address.ip());
    if is_mesh_pod(table, address.ip()) {
        let reason = match options.default_service {
            Some(_) => "the pod's sidecar takes mTLS only for the ports that a Service names; upgrade it",
            None => "the pod is not transparent, and the port is not one of its services' ports",
        };
        return (!options.unredirected_ports.contains(&address.port())).then_some(reason);
    }
    // An endpoint that is not a pod has no row of its own.
    let is_mixed = || match table.row(dialled.ip()) {
        Some(Ok(Row::Service(ports))) => ports.iter().flat_map(|port| &port.groups).any(|it| it.service.is_some()),
        _ => false,
    };
    (options.is_behind_mesh_service || is_mixed()).then_some(lictor_proxy::outbound::FallbackLog::MIXED_SERVICE)
}

/// Whether the pod at `address` redirects that port to its sidecar, by its own row or by that of the Service at `dialled`.
pub(super) fn is_redirected(table: &Table, dialled: SocketAddr, address: SocketAddr) -> bool {
    let pod = table.options(address.ip());
    if pod.default_service.is_some() {
        return !pod.unredirected_ports.contains(&address.port());
    }

    table.options(dialled.ip()).redirected_ports.contains(&dialled.port())
}

/// What a connection to `dialled` was meant for, which is not a call of one mesh service.
pub(super) fn callee(table: &Table, dialled: SocketAddr) -> Callee {
    let address = dialled.ip();

    match table.row(address) {
        Some(Ok(Row::Pod(pod))) => {
            let options = table.options(address);
            let of_any_port = options.default_service.filter(|_| !options.unredirected_ports.contains(&dialled.port()));
            pod.service_at(dialled.port())
                .cloned()
                .or(of_any_port)
                .map_or(Callee::Outside, |service| Callee::Service(service.name))
        }
        Some(Ok(Row::PlainPod | Row::PlainService)) => Callee::Outside,
        // A pod that is starting or has gone has no row.
        None if !table.may_lead_into_mesh(address) => Callee::Outside,
        _ => Callee::Undetermined,
    }
}

fn is_mesh_pod(table: &Table, address: IpAddr) -> bool {
    matches!(table.row(address), Some(Ok(Row::Pod(_))))
}

fn retain(port: &mut ServicePort, endpoints: &[IpAddr]) {
    for addresses in port.groups.iter_mut().flat_map(|group| [&mut group.ready, &mut group.unready]) {
        addresses.retain(|address| endpoints.contains(address));
    }
}

/// The endpoints that the Service's topology hints assign to the caller.
fn preferred<'a>(table: &Table, options: &'a RowOptions, origin: &Origin) -> &'a [IpAddr] {
    let of_node = || options.node_hints.as_ref()?.get(origin.node.as_ref()?);
    let of_zone = || options.zone_hints.as_ref()?.get(&table.options(origin.address).zone?);
    of_node().or_else(of_zone).map_or(&[], Vec::as_slice)
}

/// The one target port of `port`, if all of its pods redirect that to their sidecars.
fn direct_port(port: &ServicePort, options: &RowOptions) -> Option<u16> {
    let target = port.groups.first()?.target_port;
    let is_uniform = port.groups.iter().all(|group| group.target_port == target);

    (is_uniform && options.redirected_ports.contains(&port.port)).then_some(target)
}

fn to_service(table: &Table, port: &ServicePort, options: &RowOptions, preferred: &[IpAddr]) -> Route {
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
        selected.is_all = options.selects_all;
        selected.direct_port = direct_port(port, options);
        for (group, (of_pods, _)) in port.groups.iter().filter_map(|group| Some((group, target(group)?))) {
            let inbound = |address: &IpAddr| SocketAddr::new(*address, of_pods.inbound_port);
            selected.ready.extend(group.ready.iter().map(inbound));
            selected.unready.extend(group.unready.iter().map(inbound));
            // The group may be only a sample, so each address counts with its port.
            selected.preferred.extend(preferred.iter().map(inbound));
        }
        let mut call = ServiceCall::to(service.clone());
        (call.port, call.selected) = (extra_port, Some(selected));
        call.is_http_port = extra_port.is_some() && options.http_ports.contains(&port.port);
        return Route::Service(call);
    }
    let peers = port.groups.iter().flat_map(|group| {
        let peer = move |ip: &IpAddr| Peer {
            address: SocketAddr::new(*ip, group.target_port),
            service: group.service.clone(),
            is_mesh_pod: group.service.is_some() || options.mesh_endpoints.contains(ip) || is_mesh_pod(table, *ip),
        };
        group.ready.iter().map(peer)
    });
    let is_preferred = |peer: &Peer| preferred.contains(&peer.address.ip());
    match peers.collect::<Vec<_>>() {
        peers if peers.is_empty() => Route::Unknown("the Service has no ready endpoints"),
        peers if peers.iter().any(is_preferred) => Route::Endpoints(peers.into_iter().filter(is_preferred).collect()),
        peers => Route::Endpoints(peers),
    }
}
