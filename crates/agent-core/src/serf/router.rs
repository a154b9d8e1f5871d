//! Derives server selection and network coordinates from the gossip pools.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use lictor_gossip::{Core, Event, Gossip, Record};
use lictor_rpc::forward::{Forwarder, FoundServer};
use lictor_runtime::Rng;
use lictor_types::rpc::Operation;
use lictor_types::{Coordinate, DatacenterMap, Member, MemberStatus, NodeCoordinate};
use tokio::sync::broadcast;
use tokio::sync::broadcast::error::RecvError;

use super::Pools;
use crate::agent::Agent;

/// Target cluster-wide rate of coordinate updates, as in Consul.
const COORDINATES_PER_SECOND: usize = 64;
/// Interval between coordinate updates in a small datacenter.
const COORDINATE_INTERVAL: Duration = Duration::from_secs(15);
/// Debounce delay between a membership change and refreshing the server list.
const GATHER: Duration = Duration::from_millis(250);
/// Consul's area id for the WAN pool.
const AREA: &str = "wan";
/// The value of the tag `role` of a server.
const ROLE_SERVER: &[u8] = b"consul";
/// Interval between server rebalances in a small datacenter.
const REBALANCE_INTERVAL: Duration = Duration::from_secs(300);
/// Target cluster-wide rate of rebalances in a large datacenter.
const REBALANCED_PER_SECOND: usize = 16;

/// Periodically sends this agent's coordinate to the servers. The interval scales with the datacenter's size.
pub(super) async fn send_coordinates(pools: Arc<Pools>, agent: Arc<Agent>) {
    let pool = pools.lan_opened().await;
    let mut reported: Option<lictor_gossip::Coordinate> = None;
    loop {
        let Ok((members, coordinate)) = pool.with_core(|core, _| (core.member_count(), core.coordinate())).await else {
            return;
        };
        let interval = COORDINATE_INTERVAL.max(Duration::from_secs((members / COORDINATES_PER_SECOND) as u64));
        let spread = Duration::from_millis(agent.rng.below(interval.as_millis() as u64));
        tokio::time::sleep(interval / 2 + spread).await;
        // Skip the update if the coordinate is unchanged.
        if reported == Some(coordinate) {
            continue;
        }
        let update = NodeCoordinate {
            node: agent.identity.node_name.clone(),
            segment: String::new(),
            coord: as_coordinate(&coordinate),
        };
        match agent.datacenter.operate(&agent.tokens.agent(), Operation::UpdateCoordinate(update)).await {
            Ok(_) => reported = Some(coordinate),
            Err(error) => tracing::debug!(%error, "failed to update the network coordinate"),
        }
    }
}

/// Converts a gossip coordinate into the API type.
pub fn as_coordinate(coordinate: &lictor_gossip::Coordinate) -> Coordinate {
    Coordinate {
        vec: coordinate.vector.to_vec(),
        error: coordinate.error,
        adjustment: coordinate.adjustment,
        height: coordinate.height,
    }
}

/// Keeps a client's server list in sync with the pool, preferring alive and nearby servers.
pub(super) async fn find_servers(pools: Arc<Pools>, agent: Arc<Agent>, forwarder: Arc<Forwarder>) {
    let pool = pools.lan_opened().await;
    let own = &agent.identity.datacenter;
    let found = |found: &ServersByDatacenter, rebalance| {
        forwarder.found(found.get(own).map(Vec::as_slice).unwrap_or_default(), rebalance);
    };
    follow_servers(&pool, &*agent.rng, found).await;
}

/// Servers, by datacenter.
pub type ServersByDatacenter = BTreeMap<String, Vec<FoundServer>>;

/// Reports the servers in `pool` immediately and on every change, and every few minutes with `true` to request a
/// rebalance. Returns when the pool closes.
pub async fn follow_servers(pool: &Gossip, rng: &dyn Rng, notify: impl Fn(&ServersByDatacenter, bool)) {
    let mut events = pool.events();
    let mut rebalance = false;
    loop {
        let Ok((discovered, members)) = pool.with_core(|core, _| (servers(core), core.member_count())).await else {
            return;
        };
        notify(&discovered, rebalance);
        let interval = REBALANCE_INTERVAL.max(Duration::from_secs((members / REBALANCED_PER_SECOND) as u64));
        let spread = Duration::from_millis(rng.below(interval.as_millis() as u64));
        let Ok(cause) = tokio::time::timeout(interval + spread, until_a_server_changes(&mut events)).await else {
            rebalance = true;
            continue;
        };
        if cause == Cause::Closed {
            return;
        }
        rebalance = false;
        // The pool lists a further datacenter already, so requests for it must find a path.
        if let Ok(now) = pool.with_core(|core, _| servers(core)).await
            && now.len() > discovered.len().max(1)
        {
            notify(&now, false);
        }
        tokio::time::sleep(GATHER).await;
        // Drop the queued events; the next refresh covers them.
        events = events.resubscribe();
    }
}

/// Why the wait for a server change returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cause {
    Changed,
    Closed,
}

async fn until_a_server_changes(events: &mut broadcast::Receiver<Event>) -> Cause {
    loop {
        match events.recv().await {
            // Thousands of clients come and go, so avoid parsing their tags.
            Ok(Event::Member { member, .. }) if may_be_server(&member.record) => return Cause::Changed,
            Err(RecvError::Lagged(_)) => return Cause::Changed,
            Ok(_) => {}
            Err(RecvError::Closed) => return Cause::Closed,
        }
    }
}

/// A cheap prefilter: whether a member's raw tags could be a server's.
fn may_be_server(record: &Record) -> bool {
    record.meta().windows(ROLE_SERVER.len()).any(|bytes| bytes == ROLE_SERVER)
}

/// Whether a member runs as a server.
pub(super) fn is_server(record: &Record) -> bool {
    may_be_server(record) && record.tags().get("role").is_some_and(|role| role.as_bytes() == ROLE_SERVER)
}

/// The members of a pool that run as servers.
pub(super) fn members_that_serve(core: &Core) -> impl Iterator<Item = Member> {
    let candidates = core.members().filter(|member| may_be_server(&member.record));
    candidates.filter_map(|member| super::as_member(&member)).filter(Member::is_server)
}

fn servers(core: &Core) -> ServersByDatacenter {
    let here = core.coordinate();
    let mut by_datacenter = ServersByDatacenter::new();
    for server in members_that_serve(core) {
        let port: Option<u16> = server.tags.get("port").and_then(|port| port.parse().ok());
        let (Some(datacenter), Some(port), Ok(ip)) = (server.tags.get("dc"), port, server.address.parse()) else {
            continue;
        };
        let distance = core.coordinate_of(server.name.as_str()).map(|there| here.distance(&there));
        by_datacenter.entry(datacenter.clone()).or_default().push(FoundServer {
            address: std::net::SocketAddr::new(ip, port).to_string(),
            answers: server.status == MemberStatus::Alive,
            has_left: server.status == MemberStatus::Left,
            round_trip: distance.and_then(|seconds| Duration::try_from_secs_f64(seconds).ok()),
        });
    }
    by_datacenter
}

impl Pools {
    /// Lists the datacenters in the WAN pool: `own` first, then by median distance to their servers. Without a WAN
    /// pool, lists only `own`.
    pub async fn datacenters(&self, own: &str) -> Vec<DatacenterMap> {
        let coordinates = match self.wan() {
            Some(pool) => pool.with_core(|core, _| maps(core)).await.unwrap_or_default(),
            None => Vec::new(),
        };
        let (mut maps, others): (Vec<_>, Vec<_>) = coordinates.into_iter().partition(|map| map.datacenter == own);
        if maps.is_empty() {
            maps.push(DatacenterMap { datacenter: own.to_owned(), area_id: AREA.to_owned(), coordinates: Vec::new() });
        }
        maps.extend(others);
        maps
    }
}

/// The datacenters of a pool with servers that have not left, the nearest first.
fn maps(core: &Core) -> Vec<DatacenterMap> {
    let here = core.coordinate();
    let mut by_datacenter = BTreeMap::<String, Vec<(f64, NodeCoordinate)>>::new();
    for server in members_that_serve(core).filter(|it| it.status != MemberStatus::Left) {
        let Some(datacenter) = server.tags.get("dc") else { continue };
        let there = core.coordinate_of(server.name.as_str());
        let distance = there.as_ref().map_or(f64::INFINITY, |there| here.distance(there));
        let coord = there.as_ref().map(as_coordinate).unwrap_or_default();
        let entry = NodeCoordinate { node: server.name.clone(), segment: String::new(), coord };
        by_datacenter.entry(datacenter.clone()).or_default().push((distance, entry));
    }
    let mut maps: Vec<(f64, DatacenterMap)> = by_datacenter
        .into_iter()
        .map(|(datacenter, mut servers)| {
            servers.sort_by(|(one, _), (other, _)| one.total_cmp(other));
            let median = servers[servers.len() / 2].0;
            servers.sort_by(|(_, one), (_, other)| one.node.as_str().cmp(other.node.as_str()));
            let coordinates = servers.into_iter().map(|(_, entry)| entry).collect();
            (median, DatacenterMap { datacenter, area_id: AREA.to_owned(), coordinates })
        })
        .collect();
    maps.sort_by(|(one, _), (other, _)| one.total_cmp(other));
    maps.into_iter().map(|(_, map)| map).collect()
}
