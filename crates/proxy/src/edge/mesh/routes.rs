//! A mesh gateway's routes. Those exported by name are loaded in advance. Any other follows its instances from its first
//! connection on, so that a wildcard costs nothing for unused services.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use lictor_agent_core::proxy::plans::PlanExtension;
use lictor_agent_core::proxy::plans::registration;
use lictor_identity::SpiffeId;
use lictor_identity::tls::peering::PeerTrust;
use lictor_peering::federation::{named_server, named_target};
use lictor_peering::mesh::{Address, GatewayRoutes, Subset};
use lictor_peering::names::{self, ExportedName};
use lictor_proxy_config::{Endpoint, UpstreamPlan};
use lictor_rpc::blocking_query::QueryWatcher;
use lictor_runtime::ConnLimit;
use lictor_types::{ServiceName, service};
use parking_lot::Mutex;

use super::Side;
use super::exports::{follow_subset, for_peer, greet_sidecars};
use crate::edge::connection_limit;
use crate::io::connections::Connections;
use crate::outbound::{Dialer, Upstream};
use crate::plans::PlanSource;

/// On a machine, each route holds one of the 200 connections that an agent allows an address.
const PRELOADED_MAX: usize = 100;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Key {
    /// For peers.
    Servers,
    /// For the federation, by ID.
    Server(u64),
    /// For the federation, whose proxies have applied the chain already.
    Target(String, Subset),
    Export {
        peer: String,
        service: String,
    },
    /// By the suffix of a peer's names.
    Egress(String),
}

/// Where a server name leads.
#[derive(Clone)]
pub(super) struct Route {
    pub(super) upstream: Arc<Upstream>,
    /// Its tasks stop when the route is removed.
    pub(super) dialer: Dialer,
    /// Shared by the routes of one peer.
    pub(super) connections: Connections,
    /// For a server port, the new connections of each source.
    pub(super) sources: Option<Arc<ConnLimit>>,
}

pub(super) struct Routes {
    gateway: ServiceName,
    dialer: Dialer,
    plans: Arc<dyn PlanSource>,
    queries: QueryWatcher,
    /// Shared by the calls of other datacenters.
    federated: Connections,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    desired: GatewayRoutes,
    peers: BTreeMap<String, (PeerTrust, Connections)>,
    running: BTreeMap<Key, Route>,
    /// The running routes whose sidecars are greeted.
    preloaded: BTreeSet<Key>,
}

/// One peer cannot take the connections of all others.
fn half_of_connections() -> Connections {
    Connections::limited_to(connection_limit() / 2)
}

impl Key {
    fn exists_in(&self, routes: &GatewayRoutes) -> bool {
        match self {
            Self::Export { peer, service } => routes.exports.get(peer).is_some_and(|it| it.services.contains(service)),
            Self::Target(name, subset) => {
                routes.federation.as_ref().and_then(|it| it.targets.get(name)) == Some(subset)
            }
            _ => self.addresses(routes).is_some_and(|addresses| !addresses.is_empty()),
        }
    }

    /// A service follows its instances instead.
    fn addresses<'a>(&self, routes: &'a GatewayRoutes) -> Option<&'a BTreeSet<Address>> {
        match self {
            Self::Servers => Some(&routes.servers),
            Self::Egress(suffix) => routes.egress.get(suffix),
            Self::Server(id) => routes.federation.as_ref()?.servers.get(id),
            Self::Export { .. } | Self::Target(..) => None,
        }
    }
}

impl Route {
    fn set_addresses(&self, addresses: &BTreeSet<Address>) {
        let mut plan = UpstreamPlan::direct(self.upstream.service().as_str(), "", &[]);
        for target in plan.backends.values_mut().flat_map(|backend| &mut backend.targets) {
            target.endpoints = Some(addresses.iter().cloned().map(Endpoint::at).collect());
        }
        self.upstream.apply(plan);
    }
}

impl Routes {
    pub(super) fn new(gateway: ServiceName, dialer: Dialer, plans: Arc<dyn PlanSource>, queries: QueryWatcher) -> Self {
        Self { gateway, dialer, plans, queries, federated: half_of_connections(), state: Mutex::default() }
    }

    pub(super) fn apply(&self, desired: GatewayRoutes) {
        let state = &mut *self.state.lock();
        let mut before = std::mem::take(&mut state.peers);
        for (peer, exports) in &desired.exports {
            // The servers have validated the bundle. Without one, the peer has no route.
            if let Ok(trust) = PeerTrust::new(
                &exports.bundle.trust_domain,
                &exports.bundle.roots,
                exports.bundle.tls12_suites.as_deref(),
            ) {
                let connections = before.remove(peer).map_or_else(half_of_connections, |(_, connections)| connections);
                state.peers.insert(peer.clone(), (trust, connections));
            }
        }
        state.running.retain(|key, route| {
            let exists = key.exists_in(&desired);
            if !exists {
                route.dialer.tasks.cancel();
            } else if let Some(addresses) = key.addresses(&desired) {
                route.set_addresses(addresses);
            }
            exists
        });
        state.preloaded.retain(|key| state.running.contains_key(key));
        state.desired = desired;
    }

    pub(super) fn preload(&self) {
        let Some(own) = self.dialer.credentials.current() else { return };
        let state = &mut *self.state.lock();

        for (peer, exports) in &state.desired.exports {
            let Some((_, connections)) = state.peers.get(peer) else { continue };
            for service in exports.named.iter().flatten() {
                let key = Key::Export { peer: peer.clone(), service: service.clone() };
                if state.preloaded.contains(&key) {
                    continue;
                }
                if state.preloaded.len() >= PRELOADED_MAX {
                    tracing::warn!(peer, service, "this and further exports are loaded only at their first call");
                    return;
                }

                let running = state.running.get(&key).cloned();
                let Some(route) = running.or_else(|| self.start(&key, own.id(), connections.clone())) else { continue };
                route.dialer.tasks.spawn(greet_sidecars(route.dialer.clone(), Arc::clone(&route.upstream)));
                state.running.insert(key.clone(), route);
                state.preloaded.insert(key);
            }
        }
    }

    /// The route of a server name and, for an export, the roots of its peer.
    pub(super) fn select(&self, server_name: &str, side: Side) -> Option<(Route, Option<PeerTrust>)> {
        let own = self.dialer.credentials.current()?;
        let SpiffeId::Service { trust_domain, datacenter, .. } = own.id() else { return None };
        let state = &mut *self.state.lock();
        let (key, peer) = match (side, ExportedName::parse(server_name)) {
            (Side::Egress, Some(name)) => (Key::Egress(name.suffix()), None),
            (Side::Peers, Some(name)) if name.trust_domain == trust_domain.as_str() => {
                (Key::Export { peer: name.peer.to_owned(), service: name.service }, Some(state.peers.get(name.peer)?))
            }
            (Side::Peers, None) if server_name == names::server_name(datacenter.as_str(), trust_domain.as_str()) => {
                (Key::Servers, None)
            }
            (Side::Peers, None) => match named_target(server_name, datacenter.as_str(), trust_domain.as_str()) {
                Some(name) => {
                    let subset = state.desired.federation.as_ref()?.targets.get(&name)?;
                    (Key::Target(name, subset.clone()), None)
                }
                None => (Key::Server(named_server(server_name, datacenter.as_str())?), None),
            },
            _ => return None,
        };
        if !state.running.contains_key(&key) && key.exists_in(&state.desired) {
            let connections = match (peer, &key) {
                (Some((_, connections)), _) => connections.clone(),
                (None, Key::Target(..)) => self.federated.clone(),
                (None, _) => half_of_connections(),
            };
            let route = self.start(&key, own.id(), connections)?;
            key.addresses(&state.desired).inspect(|addresses| route.set_addresses(addresses));
            state.running.insert(key.clone(), route);
        }
        Some((state.running.get(&key)?.clone(), peer.map(|(trust, _)| trust.clone())))
    }

    fn start(&self, key: &Key, own: &SpiffeId, connections: Connections) -> Option<Route> {
        let name = match key {
            Key::Servers | Key::Server(_) => "consul",
            Key::Target(_, subset) => &subset.service,
            Key::Export { service: name, .. } | Key::Egress(name) => name,
        };
        let upstream = Arc::new(Upstream::new(name.parse().ok()?, own.clone()));
        let dialer = Dialer { tasks: self.dialer.tasks.child(), ..self.dialer.clone() };
        dialer.counters.observe(&upstream);
        if let Key::Export { peer, service } = key.clone() {
            let plans = Arc::clone(&self.plans);
            let proxy = registration(&self.gateway);
            let upstream = Arc::clone(&upstream);
            let own = own.clone();
            dialer.tasks.spawn(async move {
                let mut apply = |plan, mut extension: PlanExtension| {
                    // The targets at peers are skipped, so only what concerns the whole plan remains.
                    extension.peers.retain(|key, _| key.is_empty());
                    upstream.apply_extended(for_peer(plan, &peer, &own), &extension);
                };
                plans.peered_upstream(proxy, service::Upstream::new(service), &mut apply).await;
            });
        }
        if let Key::Target(_, subset) = key {
            dialer.tasks.spawn(follow_subset(self.queries.clone(), subset.clone(), Arc::clone(&upstream)));
        }
        Some(Route { upstream, dialer, connections, sources: matches!(key, Key::Server(_)).then(Arc::default) })
    }
}
