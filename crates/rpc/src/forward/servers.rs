//! Server selection for RPC. Does no I/O.

use std::collections::VecDeque;
use std::time::Duration;

use lictor_runtime::{Rng, shuffle};
use lictor_types::archive::TransferId;
use lictor_types::rpc::{Operation, RequestBody};

/// Maximum tracked servers.
const SERVERS_MAX: usize = 32;
/// Maximum snapshot transfers pinned to a server.
const SNAPSHOTS_MAX: usize = 16;

/// Servers whose round-trip times differ by less than this count as equally near.
const EQUALLY_NEAR: Duration = Duration::from_millis(2);

/// A server discovered through gossip.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FoundServer {
    /// `host:port` of its server port.
    pub address: String,
    /// Whether gossip considers it alive.
    pub answers: bool,
    /// Whether the server left gracefully.
    pub has_left: bool,
    /// Round-trip time estimated from network coordinates; `None` until it has acknowledged a probe.
    pub round_trip: Option<Duration>,
}

/// The known servers in order of preference.
pub(super) struct Servers {
    configured: Vec<String>,
    order: VecDeque<String>,
    /// Whether a server has reported the server list. Its dial addresses take precedence over gossip's.
    has_server_list: bool,
    /// The server that holds each recent snapshot.
    snapshots: VecDeque<(TransferId, String)>,
}

impl Servers {
    /// Starts with the configured servers, shuffled to spread clients across them.
    pub(super) fn new(configured: Vec<String>, rng: &dyn Rng) -> Self {
        let order = shuffled(configured.clone(), rng).into();
        Self { configured, order, has_server_list: false, snapshots: VecDeque::new() }
    }

    /// Picks the server for a request: the preferred one, except that a snapshot read goes to the only server that
    /// holds the snapshot.
    pub(super) fn for_request(&self, body: &RequestBody) -> Option<String> {
        let RequestBody::Operate(Operation::SnapshotRead(read)) = body else { return self.first() };
        let took = self.snapshots.iter().rev().find(|(id, _)| *id == read.id);
        took.map(|(_, address)| address.clone()).or_else(|| self.first())
    }

    /// Records that the server at `address` holds this snapshot.
    pub(super) fn took(&mut self, snapshot: TransferId, address: String) {
        if self.snapshots.len() >= SNAPSHOTS_MAX {
            self.snapshots.pop_front();
        }
        self.snapshots.push_back((snapshot, address));
    }

    pub(super) fn first(&self) -> Option<String> {
        self.order.front().cloned()
    }

    pub(super) fn len(&self) -> usize {
        self.order.len()
    }

    pub(super) fn all(&self) -> Vec<String> {
        self.order.iter().cloned().collect()
    }

    /// Moves `address` to the back after a failed call. Concurrent failures move it only once.
    pub(super) fn failed(&mut self, address: &str) {
        if self.order.front().is_some_and(|first| first == address) {
            self.order.rotate_left(1);
        }
    }

    /// Moves `address` to the front, if it is known.
    pub(super) fn prefer(&mut self, address: &str) {
        if let Some(at) = self.order.iter().position(|existing| existing == address) {
            self.order.rotate_left(at);
        }
    }

    /// Adopts the server list reported by a server. The current server stays first, and configured addresses stay last
    /// as a fallback.
    pub(super) fn learn(&mut self, learned: Vec<String>, rng: &dyn Rng) {
        self.has_server_list |= !learned.is_empty();
        self.take(learned, rng);
    }

    /// Merges the servers known to gossip. Until a server has reported the list, these are the list. Afterwards gossip
    /// only demotes failed and distant servers. Servers known only to gossip go last, because all servers may have
    /// restarted with new addresses. With `rebalance`, a new preferred server is picked among the nearest, which
    /// spreads agents over recovered servers.
    pub(super) fn found(&mut self, discovered: &[FoundServer], rebalance: bool, rng: &dyn Rng) {
        if !self.has_server_list {
            self.take(discovered.iter().filter(|it| it.answers).map(|it| it.address.clone()).collect(), rng);
        }
        let discovery_of = |address: &String| discovered.iter().find(|it| it.address == *address);
        let nearest =
            discovered.iter().filter(|it| it.answers).filter_map(|it| it.round_trip).min().unwrap_or_default();
        // 0 for near servers and those unknown to gossip, 1 for distant servers, 2 for failed ones.
        let rank = |address: &String| match discovery_of(address) {
            Some(server) if !server.answers => 2,
            Some(server) if server.round_trip > Some(nearest + EQUALLY_NEAR) => 1,
            _ => 0,
        };
        let mut order: Vec<String> = if rebalance {
            // Configured addresses may be aliases of servers that are already listed, so they stay last.
            let (discovery_of, others): (Vec<_>, Vec<_>) =
                self.all().into_iter().partition(|it| discovery_of(it).is_some());
            shuffled(discovery_of, rng).into_iter().chain(others).collect()
        } else {
            self.all()
        };
        order.sort_by_key(rank);
        for server in discovered.iter().filter(|it| it.answers) {
            if !order.contains(&server.address) && order.len() < SERVERS_MAX {
                order.push(server.address.clone());
            }
        }
        self.order = order.into();
    }

    fn take(&mut self, learned: Vec<String>, rng: &dyn Rng) {
        if learned.is_empty() || learned.iter().all(|address| self.order.contains(address)) && !self.stale(&learned) {
            return;
        }
        let first = self.first();
        let is_listed = |address: &String| learned.contains(address) || self.configured.contains(address);
        let mut order: VecDeque<String> = first.filter(|first| is_listed(first)).into_iter().collect();
        let configured = self.configured.iter().filter(|address| !learned.contains(address)).cloned().collect();
        for address in shuffled(learned, rng).into_iter().chain(shuffled(configured, rng)) {
            if !order.contains(&address) && order.len() < SERVERS_MAX {
                order.push_back(address);
            }
        }
        self.order = order;
    }

    /// Whether the list holds a server that is neither reported nor configured.
    fn stale(&self, learned: &[String]) -> bool {
        self.order.iter().any(|address| !learned.contains(address) && !self.configured.contains(address))
    }
}

fn shuffled(mut addresses: Vec<String>, rng: &dyn Rng) -> Vec<String> {
    shuffle(&mut addresses, rng);
    addresses
}

#[cfg(test)]
mod tests {
    use lictor_runtime::SeededRng;

    use super::*;

    fn names(addresses: &[&str]) -> Vec<String> {
        addresses.iter().map(|&address| address.to_owned()).collect()
    }

    #[test]
    fn failed_server_moves_to_back_once() {
        let mut servers = Servers::new(names(&["a", "b", "c"]), &SeededRng::new(1));
        let order = servers.all();
        servers.failed(&order[0]);
        servers.failed(&order[0]);
        assert_eq!(servers.all(), names(&[&order[1], &order[2], &order[0]]));
    }

    fn found(address: &str, answers: bool, millis: u64) -> FoundServer {
        let round_trip = Some(Duration::from_millis(millis));
        FoundServer { address: address.into(), answers, has_left: false, round_trip }
    }

    #[test]
    fn gossip_discovers_and_demotes_servers() {
        let rng = SeededRng::new(1);
        let mut servers = Servers::new(names(&["seed"]), &rng);
        servers.found(&[found("a", true, 1), found("b", false, 1)], false, &rng);
        assert_eq!(servers.all(), names(&["seed", "a"]));
        servers.learn(names(&["a", "b", "c"]), &rng);
        servers.found(&[found("a", false, 0), found("b", true, 9), found("c", true, 1)], true, &rng);
        assert_eq!(servers.first().as_deref(), Some("c"));
        assert_eq!(servers.all().last().map(String::as_str), Some("a"));
        assert_eq!(servers.len(), 4, "a dead server is not forgotten: gossip may be wrong");
    }

    #[test]
    fn rebalance_spreads_over_near_servers() {
        let rng = SeededRng::new(1);
        let mut firsts = Vec::new();
        for _ in 0..64 {
            let mut servers = Servers::new(Vec::new(), &rng);
            servers.learn(names(&["a", "b", "c"]), &rng);
            servers.found(&[found("a", true, 1), found("b", true, 2), found("c", true, 30)], true, &rng);
            firsts.extend(servers.first());
        }
        let of = |name: &str| firsts.iter().filter(|first| *first == name).count();
        assert!(of("a") > 10 && of("b") > 10 && of("c") == 0, "{firsts:?}");
    }

    #[test]
    fn learning_servers_keeps_current_one_first() {
        let rng = SeededRng::new(1);
        let mut servers = Servers::new(names(&["seed"]), &rng);
        servers.learn(names(&["a", "b", "c"]), &rng);
        assert_eq!(servers.first().as_deref(), Some("seed"));
        assert_eq!(servers.len(), 4);
        servers.failed("seed");
        let first = servers.first().unwrap();
        servers.learn(names(&["d", "e"]), &rng);
        assert!(!servers.all().contains(&first));
        assert_eq!(servers.all().len(), 3);
        assert_eq!(servers.all().last().map(String::as_str), Some("seed"));
    }

    #[test]
    fn gossip_only_server_is_last_until_server_list_excludes_it() {
        let rng = SeededRng::new(1);
        let mut servers = Servers::new(Vec::new(), &rng);
        servers.learn(names(&["a"]), &rng);
        servers.found(&[found("moved", true, 1)], true, &rng);
        assert_eq!(servers.all(), names(&["a", "moved"]));
        servers.learn(names(&["a"]), &rng);
        assert_eq!(servers.all(), names(&["a"]));
    }

    #[test]
    fn unprobed_server_does_not_demote_others() {
        let rng = SeededRng::new(1);
        let mut servers = Servers::new(names(&["a"]), &rng);
        servers.learn(names(&["a", "new"]), &rng);
        servers.found(&[found("a", true, 9), FoundServer { round_trip: None, ..found("new", true, 0) }], false, &rng);
        assert_eq!(servers.first().as_deref(), Some("a"));
    }
}
