//! Recent traffic: each server keeps the summaries that it receives, and a read merges all servers (decision 0073).
//!
//! Invariants
//! - Nothing here enters raft or needs a leader. Tokens are resolved as for a stale read.
//! - A proxy reports only edges of services that its token writes, and its node comes from its certificate.
//! - A reader gets only the edges of services that its token reads. Other peers lose their name before any filter of the
//!   query sees it, except for a namespace's viewer, who needs them to write intentions.

mod avoided;
mod series;
mod store;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use lictor_config::Extensions;
use lictor_rpc::forward::RpcPool;
use lictor_rpc::limits::offload;
use lictor_rpc::traffic::{self, TrafficCall, TrafficRequest, TrafficResponse};
use lictor_runtime::PeerIdentity;
use lictor_state::access::Rules;
use lictor_state::published::Published;
use lictor_types::name::NAME_BYTES_MAX;
use lictor_types::rpc::Probe;
use lictor_types::traffic::{
    Direction, Edge, Gap, GapKind, HIDDEN_PEER, OTHER_PEERS, Observation, ObservedEdge, RECENT_WINDOW, STEP,
    SUMMARY_EDGES_MAX, Summary, TrafficQuery, WINDOW_MAX, is_host_name,
};
use lictor_types::{ApiError, Credential, Requirement, Resource, Timestamp, gateway};
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::permissions::Permissions;
use crate::raft::{Consensus, Member, ServerId};
use crate::shared::Shared;
use avoided::Avoided;
use series::Resolution;
use store::{Store, Tenant, Window};

/// Traffic may use this fraction of the server's memory, up to the maximum.
const MEMORY_DIVISOR: u64 = 16;
const MEMORY_BYTES_MAX: u64 = 256 * 1024 * 1024;
/// How long a read waits for another server.
const SERVER_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum edges that one server returns for a query, without and with their series.
const EDGES_MAX: usize = 50_000;
const SERIES_MAX: usize = 5_000;
/// A port can be written with any number of leading zeros.
const ADDRESS_BYTES_MAX: usize = 64;
/// The service meta with the namespace of a service that none has claimed.
const NAMESPACE_META: &str = "lictor-namespace";

struct State {
    store: Store,
    avoided: Avoided,
    /// When this server began to keep traffic.
    since: Timestamp,
    /// Whether proxies may have reported to it before that.
    has_lost_data: bool,
    /// The name of each server, and when it was last a member.
    servers: BTreeMap<ServerId, (String, Timestamp)>,
}

impl State {
    fn new(since: Timestamp, has_lost_data: bool, limit_bytes: usize) -> Self {
        Self {
            store: Store::new(limit_bytes),
            avoided: Avoided::default(),
            since,
            has_lost_data,
            servers: BTreeMap::new(),
        }
    }

    fn record_members(&mut self, now: Timestamp, members: &[Member]) {
        self.servers.extend(members.iter().map(|member| (member.id, (member.server.name.clone(), now))));
        self.servers.retain(|_, (_, seen)| *seen >= Resolution::Hourly.oldest_step(now));
    }
}

/// A server's recent traffic.
pub(crate) struct Traffic {
    /// The wall clock at the start. Steps line up across servers, and no later change of the clock moves them.
    started: (Timestamp, Instant),
    limit_bytes: usize,
    state: Mutex<State>,
    /// Has this server's name.
    probe: watch::Receiver<Probe>,
    permissions: Arc<Permissions>,
    consensus: Consensus,
    published: Arc<Published>,
    peers: Arc<RpcPool>,
    extensions: Arc<RwLock<Extensions>>,
}

impl Traffic {
    pub(crate) fn new(shared: &Shared, permissions: &Arc<Permissions>, probe: watch::Receiver<Probe>) -> Self {
        let now = Timestamp::from(shared.clock.now());
        let memory_bytes = shared.options.memory_bytes.unwrap_or(u64::MAX);
        let limit_bytes = (memory_bytes / MEMORY_DIVISOR).min(MEMORY_BYTES_MAX) as usize;
        // No proxy has reported yet to a server without a log.
        let is_restart = probe.borrow().initialized;

        Self {
            started: (now, Instant::now()),
            limit_bytes,
            state: Mutex::new(State::new(now, is_restart, limit_bytes)),
            probe,
            permissions: Arc::clone(permissions),
            consensus: shared.consensus.clone(),
            published: Arc::clone(&shared.published),
            peers: Arc::clone(&shared.peers),
            extensions: Arc::clone(&shared.options.extensions),
        }
    }

    /// Serves a call that arrived by RPC.
    pub(crate) async fn serve(&self, peer: PeerIdentity, request: TrafficRequest) -> TrafficResponse {
        let TrafficRequest { credential, call, .. } = request;
        match (peer, call) {
            (PeerIdentity::Client { node }, TrafficCall::Report(summary)) => {
                self.add_summary(&credential, &node, summary)
            }
            (PeerIdentity::Client { .. }, TrafficCall::Read(query)) => self.read_traffic(&credential, query).await,
            (PeerIdentity::Server, TrafficCall::ReadLocal(query)) => self.read_local_traffic(&credential, &query).await,
            _ => Err(ApiError::permission_denied("only this datacenter's agents may report and read its traffic")),
        }
    }

    /// Serves a call of this server's own agent.
    pub(crate) async fn serve_own(&self, credential: &Credential, call: TrafficCall) -> TrafficResponse {
        let peer = PeerIdentity::Client { node: self.own_name() };
        self.serve(peer, TrafficRequest::new(credential.clone(), call)).await
    }

    fn add_summary(&self, credential: &Credential, node: &str, summary: Summary) -> TrafficResponse {
        let now = self.require_traffic()?;
        validate(&summary)?;
        let rules = self.permissions.rules(credential)?;
        let services: BTreeSet<_> = summary.edges.iter().map(|(edge, _)| edge.service.to_ascii_lowercase()).collect();
        let mut tenants = BTreeMap::new();
        for service in services {
            rules.require(&Requirement::write(Resource::Service, &service))?;
            let owner = self.published.look(|store| store.service_owner(&service).map(str::to_owned));
            tenants.insert(service.clone(), owner.map_or(Tenant::Service(service), Tenant::Namespace));
        }
        let mut state = self.state.lock();
        if state.store.sweep(now) {
            state.record_members(now, &self.raft_members());
            state.avoided.expire(now);
        }
        for (mut edge, mut counts) in summary.edges {
            edge.service.make_ascii_lowercase();
            edge.peer.make_ascii_lowercase();
            if let Some(reasons) = counts.avoided.take() {
                state.avoided.add(now, &edge, reasons);
            }
            state.store.add(now, &tenants[&edge.service], node, edge, &counts);
        }
        if summary.follows_loss {
            tenants.keys().for_each(|service| state.store.record_loss(now, service));
        }
        Ok(Observation::default())
    }

    async fn read_traffic(&self, credential: &Credential, query: TrafficQuery) -> TrafficResponse {
        // An invalid query or token costs the other servers nothing.
        resolution(&query)?;
        self.permissions.rules(credential)?;
        let members = self.raft_members();
        let others = members.iter().filter(|member| member.id != self.consensus.id()).map(async |member| {
            let request = TrafficRequest::new(credential.clone(), TrafficCall::ReadLocal(query.clone()));
            let response = traffic::flatten(self.peers.traffic(&member.server.address, request, SERVER_TIMEOUT).await);
            response.unwrap_or_else(|error| missing_part(&member.server.name, &error))
        });
        self.require_traffic()?;
        let (others, own) = tokio::join!(join_all(others), self.read_local_traffic(credential, &query));
        let mut merged = own?;
        offload::run(true, || merged.merge(others)).await?;
        Ok(merged)
    }

    async fn read_local_traffic(&self, credential: &Credential, query: &TrafficQuery) -> TrafficResponse {
        let (now, resolution) = (self.require_traffic()?, resolution(query)?);
        let rules = self.permissions.rules(credential)?;
        let (start, current_step) = (resolution.window_start(now, query.window()), resolution.current_step(now));
        let window = Window { resolution, start, current_step, with_series: query.with_series };
        let mut observation = Observation::default();
        (observation.start, observation.current_step, observation.now) = (start, current_step, now);
        self.add_server_gaps(&mut observation);
        offload::run(true, || {
            let rules = rules.for_listing();
            self.add_edges(&mut observation, &rules, query, window);
            self.add_avoided(&mut observation, &rules);
        })
        .await?;
        Ok(observation)
    }

    fn add_server_gaps(&self, observation: &mut Observation) {
        let members = self.raft_members();
        let mut state = self.state.lock();
        state.store.sweep(observation.now);
        state.avoided.expire(observation.now);
        state.record_members(observation.now, &members);
        observation.observed_since = state.since;
        if state.has_lost_data && state.since > observation.start {
            let message = format!("server {} has no calls from before {}", self.own_name(), state.since.to_rfc3339());
            observation.gaps.push(Gap::new(GapKind::ServerRestarted, message));
        }
        for (id, (name, seen)) in &state.servers {
            if *seen >= observation.start && members.iter().all(|member| member.id != *id) {
                let message = format!("server {name} was removed, and with it the calls that it held");
                observation.gaps.push(Gap::new(GapKind::ServerDown, message));
            }
        }
    }

    fn add_edges(&self, observation: &mut Observation, rules: &Rules, query: &TrafficQuery, window: Window) {
        let catalog = self.published.load();
        let namespace = |service: &str| {
            let registered = || catalog.instances_and_proxies(service).find_map(|(_, it)| it.meta.get(NAMESPACE_META));
            catalog.service_owner(service).or_else(|| registered().map(String::as_str)).unwrap_or_default().to_owned()
        };
        let is_gateway = |service: &str| {
            // A terminating gateway is among the proxies of the services behind it, after their own instances.
            let first = catalog.instances_and_proxies(service).next();
            first.is_some_and(|(_, it)| gateway::is_gateway(&it.kind) && it.name.as_str().eq_ignore_ascii_case(service))
        };
        let is_readable = |service: &str| rules.allows(&Requirement::read(Resource::Service, service));
        let limit = if query.with_series { SERIES_MAX } else { EDGES_MAX };
        let services = self.state.lock().store.services();
        for service in services {
            if !is_readable(&service) {
                observation.is_filtered = true;
                continue;
            }
            let (own_namespace, is_own_gateway) = (namespace(&service), is_gateway(&service));
            let select = |edge: &Edge| {
                let mut observed = ObservedEdge::default();
                (observed.edge, observed.namespace) = (edge.clone(), own_namespace.clone());
                observed.is_gateway = is_own_gateway;
                if edge.peer.is_empty() || edge.peer == OTHER_PEERS || rules.is_viewer() || is_readable(&edge.peer) {
                    observed.peer_namespace = namespace(&edge.peer);
                    observed.is_peer_gateway = is_gateway(&edge.peer);
                } else {
                    HIDDEN_PEER.clone_into(&mut observed.edge.peer);
                    observation.is_filtered = true;
                }
                matches(query, &observed).then_some(observed)
            };
            // Locked for one service at a time, so that summaries do not wait for a large read.
            let state = self.state.lock();
            let edges = state.store.read(&service, window, select);
            if !edges.is_empty() || may_concern(query, &service, &own_namespace) {
                observation.gaps.extend(state.store.gaps(&service, window));
            }
            observation.edges.extend(edges);
            if observation.edges.len() > limit {
                observation.edges.truncate(limit);
                let message = format!("more than {limit} edges match: select a namespace or a service");
                observation.gaps.push(Gap::new(GapKind::Limit, message));
                break;
            }
        }
    }

    /// A hidden peer has lost its name, so none of its instances is found.
    fn add_avoided(&self, observation: &mut Observation, rules: &Rules) {
        let catalog = self.published.load();
        let mut nodes_by_peer = BTreeMap::new();

        for observed in &mut observation.edges {
            let peer = &observed.edge.peer;
            let node_at = |address: &str| {
                let nodes = nodes_by_peer
                    .entry(peer.clone())
                    .or_insert_with(|| avoided::nodes_by_address(catalog.instances_and_proxies(peer)));
                let node = nodes.get(address).filter(|node| rules.allows(&Requirement::read(Resource::Node, **node)));
                node.copied().unwrap_or_default().to_owned()
            };
            // A namespace's viewer sees the names of other peers, but not their instances.
            if peer.is_empty() || rules.allows(&Requirement::read(Resource::Service, peer)) {
                observed.avoided = self.state.lock().avoided.instances(observation.now, &observed.edge, node_at);
            }
        }
    }

    /// Returns the time, unless recent traffic is switched off. A reload that does so frees the memory.
    fn require_traffic(&self) -> Result<Timestamp, ApiError> {
        let now = self.now();
        if self.extensions.read().recent_traffic_enabled {
            return Ok(now);
        }
        *self.state.lock() = State::new(now, true, self.limit_bytes);
        Err(traffic::disabled())
    }

    fn now(&self) -> Timestamp {
        self.started.0.after(self.started.1.elapsed())
    }

    fn raft_members(&self) -> Vec<Member> {
        let membership = self.consensus.membership();
        [membership.voters, membership.learners].concat()
    }

    fn own_name(&self) -> String {
        self.probe.borrow().server.name.to_string()
    }
}

fn validate(summary: &Summary) -> Result<(), ApiError> {
    if summary.edges.len() > SUMMARY_EDGES_MAX {
        let text = format!("{} edges in one summary: the limit is {SUMMARY_EDGES_MAX}", summary.edges.len());
        return Err(ApiError::bad_request(text));
    }
    let mut addresses = summary.edges.iter().flat_map(|(_, counts)| counts.addresses.iter().flatten());
    let is_address = |it: &String| it.parse::<IpAddr>().is_ok() || it.parse::<SocketAddr>().is_ok();
    if !addresses.all(|it| it.len() <= ADDRESS_BYTES_MAX && is_address(it)) {
        return Err(ApiError::bad_request("a peer's address must be an IP address, with or without a port"));
    }
    if !summary.edges.iter().all(|(edge, _)| has_valid_host(edge)) {
        return Err(ApiError::bad_request(
            "a host must be HOST:PORT in lower case, on an outbound edge without a peer",
        ));
    }
    let is_name = |name: &str| name.len() <= NAME_BYTES_MAX && !name.chars().any(char::is_control);
    if summary.edges.iter().all(|(edge, _)| !edge.service.is_empty() && is_name(&edge.service) && is_name(&edge.peer)) {
        return Ok(());
    }
    Err(ApiError::bad_request(format!(
        "an edge needs a service, and names have at most {NAME_BYTES_MAX} bytes and no control character"
    )))
}

fn has_valid_host(edge: &Edge) -> bool {
    let Some(host) = &edge.host else { return true };
    let is_name = |(name, port): (&str, &str)| is_host_name(name) && port.len() <= 5 && port.parse::<u16>().is_ok();
    let is_address = host.len() <= ADDRESS_BYTES_MAX && host.parse::<SocketAddr>().is_ok();

    edge.direction == Direction::Outbound
        && edge.peer.is_empty()
        && (host == OTHER_PEERS || is_address || host.rsplit_once(':').is_some_and(is_name))
}

/// Validates `query`, and returns the resolution that serves it.
fn resolution(query: &TrafficQuery) -> Result<Resolution, ApiError> {
    let invalid = |text: &str| Err(ApiError::bad_request(text));
    let has_service = query.from.is_some() || query.to.is_some() || query.service.is_some();
    match query.window() {
        window if !(STEP..=WINDOW_MAX).contains(&window) => invalid("the window must be between 10s and 24h"),
        _ if query.with_series && (query.by_node || !has_service) => {
            invalid("a series needs from, to or service, and cannot be by node")
        }
        window if window <= RECENT_WINDOW => Ok(if query.by_node { Resolution::Node } else { Resolution::Recent }),
        _ if query.by_node || query.with_series => {
            invalid("servers keep series, and the calls of each pod or node, for 15m: shorten the window")
        }
        _ => Ok(Resolution::Hourly),
    }
}

fn matches(query: &TrafficQuery, observed: &ObservedEdge) -> bool {
    let Edge { service, peer, direction, .. } = &observed.edge;
    let (source, destination) = if *direction == Direction::Inbound { (peer, service) } else { (service, peer) };
    is_among(query.from.as_ref(), &[source])
        && is_among(query.to.as_ref(), &[destination])
        && is_among(query.service.as_ref(), &[source, destination])
        && is_among(query.namespace.as_ref(), &[&observed.namespace, &observed.peer_namespace])
}

/// Whether `query` is about `service`, even if none of its edges is left.
fn may_concern(query: &TrafficQuery, service: &str, namespace: &str) -> bool {
    let mut names = [&query.from, &query.to, &query.service].into_iter().flatten().peekable();
    (names.peek().is_none() || names.any(|name| name.eq_ignore_ascii_case(service)))
        && is_among(query.namespace.as_ref(), &[namespace])
}

fn is_among(filter: Option<&String>, names: &[&str]) -> bool {
    filter.is_none_or(|filter| names.iter().any(|name| name.eq_ignore_ascii_case(filter)))
}

/// Stands for the part of a server that returned none.
fn missing_part(server: &str, error: &ApiError) -> Observation {
    let kind = if traffic::is_not_kept(error) { GapKind::ServerUnsupported } else { GapKind::ServerDown };
    let mut part = Observation::default();
    part.observed_since = Timestamp::NEVER;
    part.gaps.push(Gap::new(kind, format!("the calls that proxies reported to server {server} are missing: {error}")));
    part
}

#[cfg(test)]
mod tests {
    use lictor_state::access::{Authorizer, LeaderTask};
    use lictor_types::Command;
    use lictor_types::command::ServiceClaim;
    use lictor_types::traffic::Counts;

    use super::*;
    use crate::testing;

    fn report(service: &str, peer: &str) -> TrafficCall {
        let mut counts = Counts::default();
        counts.requests = 5;
        TrafficCall::Report(Summary::new(vec![(Edge::new(service, Direction::Inbound, peer, true), counts)]))
    }

    fn read(change: impl FnOnce(&mut TrafficQuery)) -> TrafficCall {
        let mut query = TrafficQuery::of_last(Duration::from_secs(60));
        change(&mut query);
        TrafficCall::Read(query)
    }

    async fn call(server: &crate::core::Core, call: TrafficCall) -> TrafficResponse {
        server.datacenter.traffic.serve_own(&Credential::anonymous(), call).await
    }

    #[tokio::test(start_paused = true)]
    async fn summaries_are_summed_and_filtered_without_a_write() {
        let server = testing::server().await;
        let claim = ServiceClaim { service: "api".into(), namespace: "shop".into() };
        server.datacenter.writer.carry_out(LeaderTask::Login, Command::ServiceClaim(claim)).await.unwrap();
        for (service, peer) in [("api", "web"), ("API", "Web"), ("db", "batch")] {
            call(&server, report(service, peer)).await.unwrap();
        }
        let observation = call(&server, read(|query| query.namespace = Some("shop".into()))).await.unwrap();
        let edges: Vec<_> = observation.edges.iter().map(|it| (&*it.edge.peer, it.counts.requests)).collect();
        assert_eq!((edges, &observation.gaps[..]), (vec![("web", 10)], &[][..]));
        let by_node = call(&server, read(|query| (query.by_node, query.from) = (true, Some("batch".into())))).await;
        assert_eq!(by_node.unwrap().edges.iter().map(|it| &*it.node).collect::<Vec<_>>(), ["server-0"]);
    }

    #[tokio::test(start_paused = true)]
    async fn report_needs_write_permission_and_valid_names() {
        let server = testing::guarded(Authorizer { acl_enabled: true, ..Authorizer::default() }).await;
        assert_eq!(call(&server, report("api", "web")).await.unwrap_err().status(), 403);
        assert_eq!(call(&server, report("api", "\x1b[2J")).await.unwrap_err().status(), 400);
        assert_eq!(call(&server, report("", "web")).await.unwrap_err().status(), 400);
    }

    #[tokio::test(start_paused = true)]
    async fn only_agents_of_this_datacenter_are_served() {
        let server = testing::server().await;
        let local = TrafficCall::ReadLocal(TrafficQuery::of_last(STEP));
        for (peer, call) in [
            (PeerIdentity::Workload { service: "api".into() }, report("api", "web")),
            (PeerIdentity::ServerElsewhere { datacenter: "dc9".into() }, read(|_| {})),
            (PeerIdentity::Client { node: "a".into() }, local),
        ] {
            let response = server.datacenter.traffic.serve(peer, TrafficRequest::new(Credential::anonymous(), call));
            assert_eq!(response.await.unwrap_err().status(), 403);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn switching_off_drops_the_traffic_and_leaves_a_gap() {
        let server = testing::server().await;
        call(&server, report("api", "web")).await.unwrap();
        server.datacenter.options.extensions.write().recent_traffic_enabled = false;
        assert_eq!(call(&server, read(|_| {})).await, Err(traffic::disabled()));
        server.datacenter.options.extensions.write().recent_traffic_enabled = true;
        let observation = call(&server, read(|_| {})).await.unwrap();
        assert_eq!((observation.edges.len(), observation.gaps[0].kind), (0, GapKind::ServerRestarted));
    }

    #[test]
    fn long_window_has_neither_nodes_nor_series() {
        let mut query = TrafficQuery::of_last(WINDOW_MAX);
        assert_eq!(resolution(&query), Ok(Resolution::Hourly));
        query.by_node = true;
        assert!(resolution(&query).unwrap_err().text.contains("15m"));
        assert!(resolution(&TrafficQuery::default()).unwrap_err().text.contains("between 10s and 24h"));
    }
}
