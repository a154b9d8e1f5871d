//! Tracks how this server reaches its leader: directly, through another datacenter, or not at all.
//!
//! The monitor also runs with the relay switched off, because requests from other datacenters move to another server
//! when this one has no direct path.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use lictor_agent_core::events::{Cursor, FOLLOW_WAIT};
use lictor_types::rpc::{Operation, Report, RequestBody, Response};
use lictor_types::{ApiError, Credential};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::envelope::{Call, Reply, Time};
use super::{Path, Route};
use crate::datacenter::ServerDatacenter;
use crate::wan::Neighbor;

/// Interval between checks of the Raft status, which need no RPC.
const STATUS_INTERVAL: Duration = Duration::from_millis(200);
/// Interval between probes of the leader or of the route, and between searches for a route.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout of a probe. Its dials continue, so the next probe gets further on a slow WAN.
const PROBE_LIMIT: Duration = Duration::from_secs(2);
/// An ordinary election ends within this time, and needs no relay.
const ELECTION_GRACE: Duration = Duration::from_secs(1);
/// Remote servers that one search probes. With [`PROBE_INTERVAL`], this is all the load of a leaderless server.
const SEARCH_WIDTH: usize = 3;

/// Runs until dropped. It is idle until the WAN pool has another datacenter.
pub(crate) async fn run(datacenter: Arc<ServerDatacenter>) {
    let path = &datacenter.wan_relay.path;
    loop {
        datacenter.remote_datacenters.until_one_exists().await;
        tokio::select! {
            biased;
            () = until_leader_is_silent(&datacenter) => {}
            () = until_leader_is_unreachable(&datacenter) => {}
        }
        path.send_replace(Path::Lost(Instant::now()));
        tokio::select! {
            biased;
            () = until_direct_path_works(&datacenter) => {}
            () = maintain_route(&datacenter), if datacenter.wan_relay.is_enabled => {}
            () = follow_events(&datacenter) => {}
        }
        if path.send_replace(Path::Direct).route().is_some() {
            tracing::info!("stopped relaying requests: the leader is reachable again");
        }
    }
}

async fn until_leader_is_silent(datacenter: &ServerDatacenter) {
    loop {
        sleep(STATUS_INTERVAL).await;
        if !datacenter.cluster.is_led() {
            return;
        }
    }
}

/// A follower can receive the log over the leader's connection while its own connections to the leader fail.
async fn until_leader_is_unreachable(datacenter: &ServerDatacenter) {
    loop {
        sleep(PROBE_INTERVAL).await;
        if !reaches_leader(datacenter).await {
            return;
        }
    }
}

async fn reaches_leader(datacenter: &ServerDatacenter) -> bool {
    let (anonymous, status) = (Credential::anonymous(), RequestBody::Operate(Operation::Status));
    datacenter.consensus.is_leader()
        || datacenter.cluster.call_leader(&anonymous, status, Instant::now() + PROBE_LIMIT).await.is_ok()
}

/// The read barrier also proves that this server has caught up, so it stays on the relay until then.
async fn until_direct_path_works(datacenter: &ServerDatacenter) {
    loop {
        if datacenter.cluster.is_led()
            && reaches_leader(datacenter).await
            && matches!(timeout(PROBE_LIMIT, datacenter.cluster.fresh()).await, Ok(Ok(())))
        {
            return;
        }
        sleep(STATUS_INTERVAL).await;
    }
}

/// Probes the route, and searches for one while there is none or it fails. Never returns.
async fn maintain_route(datacenter: &ServerDatacenter) {
    sleep(ELECTION_GRACE).await;
    let relay = &datacenter.wan_relay;
    let mut failed_searches = 0;
    loop {
        let next = Instant::now() + PROBE_INTERVAL;
        let current = relay.route();
        let is_working = match &current {
            Some(route) => refresh(datacenter, route).await,
            None => false,
        };
        // A server that has not joined a cluster has no leader to be cut off from.
        if !is_working && datacenter.cluster.is_member() {
            let found = search(datacenter, failed_searches).await;
            failed_searches = if found.is_some() { 0 } else { failed_searches + 1 };
            replace_route(datacenter, current.as_deref(), found);
        }
        sleep_until(next).await;
    }
}

fn replace_route(datacenter: &ServerDatacenter, current: Option<&Route>, found: Option<Route>) {
    let path = match (current, found) {
        (None, None) => return,
        (Some(_), None) => {
            tracing::warn!("stopped relaying requests: no other datacenter reaches a leader of this one");
            Path::Lost(Instant::now())
        }
        (Some(_), Some(route)) => Path::Relayed(Arc::new(route)),
        (None, Some(route)) => {
            tracing::warn!(
                datacenter = &*route.neighbor.name,
                via = route.via,
                home = route.home,
                "cannot reach the leader; relaying requests through another datacenter"
            );
            Path::Relayed(Arc::new(route))
        }
    };
    datacenter.wan_relay.path.send_replace(path);
}

/// Probes a route and renews its clock sample. Returns whether it works.
async fn refresh(datacenter: &ServerDatacenter, route: &Route) -> bool {
    let Ok((time, _)) = probe(datacenter, &route.neighbor, &route.via, Some(&route.home)).await else { return false };
    *route.clock.lock() = (time, Instant::now());
    true
}

/// Probes a few remote servers at once, live and near ones first. Each failed search moves on to the next few.
async fn search(datacenter: &ServerDatacenter, failed_searches: usize) -> Option<Route> {
    let neighbors = datacenter.remote_datacenters.neighbors();
    let mut candidates = Vec::new();
    for neighbor in &neighbors {
        candidates.extend(neighbor.servers.iter().map(|server| (neighbor, server)));
    }
    candidates.sort_by_key(|(_, server)| (!server.answers, server.round_trip.unwrap_or(Duration::MAX)));
    let first = (failed_searches * SEARCH_WIDTH).checked_rem(candidates.len())?;
    candidates.rotate_left(first);
    let mut probes = FuturesUnordered::new();
    for (neighbor, server) in candidates.into_iter().take(SEARCH_WIDTH) {
        probes.push(async move {
            let (time, home) = probe(datacenter, neighbor, &server.address, None).await.ok()?;
            let clock = Mutex::new((time, Instant::now()));
            Some(Route { neighbor: neighbor.clone(), via: server.address.clone(), home, clock })
        });
    }
    while let Some(found) = probes.next().await {
        if found.is_some() {
            return found;
        }
    }
    None
}

/// Returns the time and address of a home server that reaches the leader.
async fn probe(
    datacenter: &ServerDatacenter,
    neighbor: &Neighbor,
    via: &str,
    home: Option<&str>,
) -> Result<(Time, String), ApiError> {
    match datacenter.exchange(neighbor, via, home, &Call::Probe, PROBE_LIMIT).await {
        Ok((Reply::Time(time), home)) => Ok((time, home)),
        Ok((Reply::Response(_), _)) => Err(lictor_rpc::datacenter::unexpected_answer()),
        Err(error) => {
            tracing::debug!(datacenter = &*neighbor.name, via, %error, "relay probe failed");
            Err(error)
        }
    }
}

/// Mirrors the home server's user events while there is a route, because gossip may be cut too. Never returns.
async fn follow_events(datacenter: &ServerDatacenter) {
    let (relay, anonymous) = (&datacenter.wan_relay, Credential::anonymous());
    let mut cursor = Cursor::from_the_start();
    loop {
        let Some(route) = relay.route() else {
            relay.until_changed(None).await;
            continue;
        };
        let body = RequestBody::Operate(Operation::FollowEvents(cursor.question()));
        let deadline = Instant::now() + FOLLOW_WAIT + datacenter.settings.hold;
        let response = tokio::select! {
            biased;
            response = datacenter.send_home(&route, &anonymous, body, deadline) => response,
            () = relay.until_changed(Some(&route)) => continue,
        };
        let Ok(Response::Report(Report::Events(batch))) = response else {
            sleep(PROBE_INTERVAL).await;
            continue;
        };
        for event in cursor.take(batch) {
            datacenter.events.push(event);
        }
    }
}
