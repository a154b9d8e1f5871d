//! Counts this server's sidecars, and sends some to another server when it has more than its share.
//!
//! Sidecars do not gossip, so only the servers can know where there is room. Each [reports](super::reports) its count
//! to the leader and gets all counts back.
//!
//! Invariants
//! - A sidecar is sent only to a server that was recently in contact with the leader and has at least two fewer, so
//!   moves end.
//! - Levelling waits until no server is busy. A stopping server sends all its sidecars away, whatever the counts.
//! - A move is advice. A sidecar that ignores it counts again at its next keepalive, and others move instead.

use std::collections::BTreeMap;
use std::time::Duration;

use lictor_rpc::forward::KEEPALIVE_INTERVAL;
use lictor_types::NodeName;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::ServerDatacenter;

/// A sidecar or a server that is silent for this long no longer counts: one interval, and a slow keepalive.
const SILENT_AFTER: Duration = KEEPALIVE_INTERVAL.saturating_add(Duration::from_secs(3));
/// A sidecar that has ignored a move, because it is older or could not reach that server, gets no other for this long.
const STAYS_FOR: Duration = Duration::from_secs(30);
/// Interval between scans for silent sidecars.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// A server sends sidecars away above this multiple of its share. The margin prevents moves under ordinary churn.
const SHARE_TOLERANCE: f64 = 1.1;
/// Moves per second and server. Each costs a TLS handshake and reopens the sidecar's watches.
const MOVES_PER_SECOND: f64 = 100.0;
/// In a larger datacenter the rate is what would move all sidecars in this time.
const MOVE_ALL_WITHIN: Duration = Duration::from_secs(60);
/// Keepalives arrive in bunches after an outage, so this much of the rate may be used at once.
const BURST: Duration = Duration::from_secs(2);
/// How long levelling waits after a server was busy. A stopped one has left the counts by then.
const CALM_FOR: Duration = Duration::from_secs(5);

/// The sidecars of this server, and the counts of the others.
#[derive(Default)]
pub(crate) struct Sidecars(Mutex<Table>);

#[derive(Default)]
struct Table {
    /// The time of each sidecar's last keepalive.
    own: BTreeMap<NodeName, Instant>,
    /// Those that were sent away since then.
    moving: BTreeMap<NodeName, Instant>,
    /// Those that have ignored a move, and when.
    staying: BTreeMap<NodeName, Instant>,
    /// The count of each other server by Raft ID, and when it was reported.
    others: BTreeMap<String, (u32, Instant)>,
    scanned_at: Option<Instant>,
    /// Until when the moves so far have used up the rate.
    rate_used_until: Option<Instant>,
    /// When a server was last reported as busy.
    busy_at: Option<Instant>,
    is_stopping: bool,
    /// How much longer than usual a sidecar waits between two heartbeats.
    interval_extension: Duration,
}

impl Table {
    fn forget_silent(&mut self, now: Instant) {
        if self.scanned_at.is_some_and(|at| now - at < SCAN_INTERVAL) {
            return;
        }
        self.scanned_at = Some(now);

        let sidecar_limit = SILENT_AFTER + self.interval_extension;
        self.own.retain(|_, at| now - *at < sidecar_limit);
        self.moving.retain(|_, at| now - *at < sidecar_limit);
        self.staying.retain(|_, at| now - *at < STAYS_FOR);
        self.others.retain(|_, (_, at)| now - *at < SILENT_AFTER);
    }

    fn total(&self) -> f64 {
        self.own.len() as f64 + self.others.values().map(|(count, _)| f64::from(*count)).sum::<f64>()
    }

    fn share(&self) -> f64 {
        self.total() / (self.others.len() + 1) as f64
    }
}

impl Sidecars {
    fn table(&self) -> parking_lot::MutexGuard<'_, Table> {
        let mut table = self.0.lock();
        table.forget_silent(Instant::now());
        table
    }

    /// Records a keepalive that a sidecar sent to this server.
    pub(crate) fn record(&self, node: &NodeName) {
        let mut table = self.table();
        if let Some((node, _)) = table.moving.remove_entry(node) {
            table.staying.insert(node, Instant::now());
        }
        table.own.insert(node.clone(), Instant::now());
    }

    /// The number of sidecars, without those that were sent away.
    pub(crate) fn count(&self) -> u32 {
        self.table().own.len() as u32
    }

    /// The number of sidecars that may still be connected, and an equal share of all.
    pub(crate) fn connected_and_share(&self) -> (usize, f64) {
        let table = self.table();
        (table.own.len() + table.moving.len(), table.share())
    }

    /// On the leader: records a follower's count.
    pub(crate) fn record_server(&self, id: String, count: u32) {
        self.table().others.insert(id, (count, Instant::now()));
    }

    /// On the leader: the counts of all servers.
    pub(crate) fn counts(&self, own_id: String) -> BTreeMap<String, u32> {
        let table = self.table();
        let others = table.others.iter().map(|(id, (count, _))| (id.clone(), *count));
        others.chain([(own_id, table.own.len() as u32)]).collect()
    }

    /// On a follower: adopts the leader's counts.
    pub(crate) fn set_counts(&self, counts: BTreeMap<String, u32>, own_id: &str) {
        let others = counts.into_iter().filter(|(id, _)| id != own_id);
        self.table().others = others.map(|(id, count)| (id, (count, Instant::now()))).collect();
    }

    pub(crate) fn set_interval_extension(&self, extension: Duration) {
        self.table().interval_extension = extension;
    }

    pub(crate) fn defer_levelling(&self) {
        self.table().busy_at = Some(Instant::now());
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.table().is_stopping
    }

    /// Decides whether `node` should move, and returns the Raft ID of the server with the fewest sidecars if so.
    fn send_away(&self, node: &NodeName) -> Option<String> {
        let (now, table) = (Instant::now(), &mut *self.table());
        let (own, used_until) = (table.own.len(), table.rate_used_until.unwrap_or(now).max(now));
        let is_calm = table.busy_at.is_none_or(|at| now - at > CALM_FOR);
        let levels = is_calm && own as f64 > table.share() * SHARE_TOLERANCE && used_until <= now + BURST;
        if !(table.is_stopping || levels && !table.staying.contains_key(node)) {
            return None;
        }
        let rate = MOVES_PER_SECOND.max(table.total() / MOVE_ALL_WITHIN.as_secs_f64());
        let (id, (count, _)) = table.others.iter_mut().min_by_key(|(_, (count, _))| *count)?;
        if own < *count as usize + 2 && !table.is_stopping {
            return None;
        }
        table.moving.insert(node.clone(), table.own.remove(node)?);
        // An estimate until that server reports again.
        *count += 1;
        table.rate_used_until = Some(used_until + Duration::from_secs_f64(1.0 / rate));
        Some(id.clone())
    }
}

impl ServerDatacenter {
    /// Completes once each sidecar was advised to move. Each stays until another server admits it.
    pub(crate) async fn hand_over_sidecars(&self) {
        let has_targets = || self.cluster.is_led() && !self.sidecars.table().others.is_empty();
        while self.sidecars.count() > 0 && has_targets() {
            self.sidecars.table().is_stopping = true;
            tokio::time::sleep(SCAN_INTERVAL).await;
        }
    }

    /// The address of the server to which the sidecar `node` should move, if any.
    pub(crate) fn move_target(&self, node: &str) -> Option<String> {
        let id = self.sidecars.send_away(&node.parse().ok()?)?;
        let server = self.cluster.servers().into_iter().find(|server| server.id == id)?;
        self.server_metrics.sidecars_moved.increment();
        Some(server.address)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TICK: Duration = Duration::from_millis(50);

    /// Simulates servers that start with these numbers of sidecars, for `time`. The first server is the leader, and
    /// every `old`th sidecar ignores a move. Returns the final counts and the number of moves.
    async fn simulate(start: &[usize], old: usize, time: Duration) -> (Vec<usize>, usize) {
        let servers: Vec<Sidecars> = start.iter().map(|_| Sidecars::default()).collect();
        let on = start.iter().enumerate().flat_map(|(server, count)| std::iter::repeat_n(server, *count));
        let mut sidecars: Vec<(NodeName, usize)> =
            on.enumerate().map(|(number, server)| (format!("pod-{number}").parse().unwrap(), server)).collect();
        sidecars.iter().for_each(|(node, server)| servers[*server].record(node));
        let (period, mut moves) = ((KEEPALIVE_INTERVAL.as_millis() / TICK.as_millis()) as usize, 0);
        for tick in 0..(time.as_millis() / TICK.as_millis()) as usize {
            for (number, (node, server)) in sidecars.iter_mut().enumerate().skip(tick % period).step_by(period) {
                servers[*server].record(node);
                if let Some(target) = servers[*server].send_away(node).filter(|_| !(number + 1).is_multiple_of(old)) {
                    *server = target.parse().unwrap();
                    servers[*server].record(node);
                    moves += 1;
                }
            }
            for (id, follower) in servers.iter().enumerate().skip(1) {
                servers[0].record_server(id.to_string(), follower.count());
                follower.set_counts(servers[0].counts("0".into()), &id.to_string());
            }
            tokio::time::advance(TICK).await;
        }
        ((0..start.len()).map(|id| sidecars.iter().filter(|(_, server)| *server == id).count()).collect(), moves)
    }

    #[tokio::test(start_paused = true)]
    async fn servers_level_within_a_minute_and_no_sidecar_moves_twice() {
        let starts: [&[usize]; 5] = [&[10_000, 0, 0], &[0, 40, 0], &[12, 0, 8], &[500, 500, 0, 500, 500], &[0, 0, 3]];
        for start in starts {
            let (counts, moves) = simulate(start, usize::MAX, Duration::from_secs(60)).await;
            let share = start.iter().sum::<usize>() as f64 / start.len() as f64;
            assert!(counts.iter().all(|count| *count as f64 <= 1.2 * share), "{start:?} became {counts:?}");
            let needed: usize = start.iter().map(|count| count.saturating_sub(share as usize)).sum();
            assert!(moves <= needed, "{start:?} took {moves} moves");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_stopping_server_sends_sidecars_away_while_one_is_busy() {
        let server = Sidecars::default();
        let nodes: Vec<NodeName> = (0..10).map(|number| format!("pod-{number}").parse().unwrap()).collect();
        nodes.iter().for_each(|node| server.record(node));
        server.record_server("other".into(), 0);
        server.defer_levelling();
        assert!(nodes.iter().all(|node| server.send_away(node).is_none()));
        server.table().is_stopping = true;
        assert!(nodes.iter().all(|node| server.send_away(node).is_some()));
    }

    #[tokio::test(start_paused = true)]
    async fn level_servers_move_nothing() {
        for start in [[105, 100, 95], [1, 0, 0], [2, 1, 1]] {
            assert_eq!(simulate(&start, usize::MAX, Duration::from_secs(30)).await, (start.to_vec(), 0));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn moves_are_rate_limited() {
        let (_, moves) = simulate(&[3_000, 0, 0], usize::MAX, Duration::from_secs(5)).await;
        assert!((500..=701).contains(&moves), "{moves}");
    }

    #[tokio::test(start_paused = true)]
    async fn new_sidecars_move_in_place_of_old_ones() {
        let (counts, _) = simulate(&[900, 0, 0], 7, Duration::from_secs(120)).await;
        assert!(counts.iter().all(|count| *count <= 360), "{counts:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn silent_server_gets_no_sidecars() {
        let (sidecars, nodes) = (Sidecars::default(), ["a", "b", "c", "d"].map(|name| name.parse().unwrap()));
        sidecars.record_server("other".into(), 0);
        nodes.iter().for_each(|node| sidecars.record(node));
        assert_eq!(sidecars.send_away(&nodes[0]).as_deref(), Some("other"));
        tokio::time::advance(SILENT_AFTER).await;
        assert_eq!(sidecars.connected_and_share(), (0, 0.0));
        nodes.iter().for_each(|node| sidecars.record(node));
        assert_eq!(sidecars.send_away(&nodes[0]), None);
    }
}
