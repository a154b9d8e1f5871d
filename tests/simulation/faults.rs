//! Fault injection, determined by the seed.

mod strangers;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use lictor_rpc::Datacenter;
use lictor_runtime::{Rng, SeededRng};
use lictor_types::{Credential, Operation};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use crate::history::History;
use crate::network::{Delay, Network};
use crate::reach::at;
use crate::servers::{Loss, SERVERS, SPARE, Servers, address};

/// Biases the fault generator so that a class of bugs shows up sooner.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Bias {
    /// A random choice of everything.
    None,
    /// All machines lose power at once, and the leader comes back last.
    Power,
    /// A voter restarts between two candidates.
    Votes,
    /// The leader is cut off from the others, not from its clients.
    Leaders,
    /// Servers fall so far behind that they need snapshots.
    Snapshots,
    /// Leaders are deposed with unreplicated entries, and messages are delayed.
    Reversions,
    /// Leadership is transferred, and messages are delayed.
    Transfers,
    /// Servers join, are replaced and are removed while leaders crash.
    Members,
    /// Followers are restored from older copies of their disks.
    Backups,
    /// One server bootstraps and the others join it. Emptied, restored and foreign servers then stand in for them.
    Strangers,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    KillLeader,
    KillAny,
    KillAll,
    IsolateLeader,
    IsolateAny,
    CutOneWay,
    CutPair,
    Reset,
    Slow,
    Rewire,
    Transfer,
    BreakDisk,
    FillDisk,
    /// A server's disk takes up to two seconds per write.
    SlowDisk,
    Clock,
    CutClient,
    /// A fourth server joins, becomes a voter, and is removed again.
    Grow,
    /// A server loses its disk and comes back as a new one under its name.
    Replace,
    /// A follower restarts from an older copy of its disk.
    Restore,
    /// A server with other data has the name and the address of a member for a while.
    Stranger,
}

const ALL: [Fault; 20] = [
    Fault::KillLeader,
    Fault::KillAny,
    Fault::KillAll,
    Fault::IsolateLeader,
    Fault::IsolateAny,
    Fault::CutOneWay,
    Fault::CutPair,
    Fault::Reset,
    Fault::Slow,
    Fault::Rewire,
    Fault::Transfer,
    Fault::BreakDisk,
    Fault::FillDisk,
    Fault::SlowDisk,
    Fault::Clock,
    Fault::CutClient,
    Fault::Grow,
    Fault::Replace,
    Fault::Restore,
    Fault::Stranger,
];

/// Network latency without faults.
pub(crate) const CALM: Delay = Delay { least: 200, most: 3_000, spike_one_in: 0 };

/// Maximum wall clock offset: far beyond every delay and TTL.
const CLOCK_MOST_MILLIS: u64 = 60 * 60 * 1000;
/// Maximum number of clients per seed.
const CLIENTS_MOST: u64 = 6;

/// How long a fault waits for its precondition.
const PRECONDITION_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for a new server to become a voter or a removed one to be gone, despite other faults.
const CHANGE_LIMIT: Duration = Duration::from_secs(25);

/// Timeout for a restored server to notice that its log went back in time.
const DETECTION_LIMIT: Duration = Duration::from_secs(5);

/// Injects faults.
pub(crate) struct Nemesis {
    pub(crate) servers: Servers,
    pub(crate) network: Network,
    pub(crate) rng: SeededRng,
    pub(crate) history: History,
    pub(crate) bias: Bias,
    /// Violations found while injecting faults, such as a failed restart.
    pub(crate) broken: Arc<Mutex<Vec<String>>>,
    /// Servers that joined or were replaced.
    pub(crate) member_changes: Arc<AtomicU64>,
    /// Strangers that stood in for a member.
    pub(crate) strangers: Arc<AtomicU64>,
    pub(crate) talk: bool,
}

impl Nemesis {
    /// Injects faults until `end`, then repairs them all.
    pub(crate) async fn run(&self, end: Instant) {
        let chosen: Vec<Fault> = match self.bias {
            Bias::Power => vec![Fault::KillAll],
            Bias::Votes => vec![Fault::Rewire],
            Bias::Leaders => vec![Fault::IsolateLeader, Fault::Transfer, Fault::Slow],
            Bias::Snapshots => vec![Fault::IsolateAny, Fault::KillAny],
            Bias::Reversions => vec![Fault::IsolateLeader, Fault::Slow, Fault::CutOneWay, Fault::Reset],
            Bias::Transfers => vec![Fault::Transfer, Fault::Transfer, Fault::Slow, Fault::CutPair],
            Bias::Members => vec![Fault::Grow, Fault::Replace, Fault::KillLeader, Fault::IsolateLeader],
            Bias::Backups => vec![Fault::Restore],
            Bias::Strangers => vec![Fault::Stranger],
            Bias::None => ALL.into_iter().filter(|_| self.rng.below(3) > 0).collect(),
        };
        // Start each seed with a fault that forces a leader change.
        let first = if self.rng.below(2) == 0 { Fault::KillLeader } else { Fault::IsolateLeader };
        self.strike(first).await;
        while Instant::now() < end {
            self.millis(200, 1_500).await;
            let fault = chosen.get(self.rng.below(chosen.len() as u64) as usize).copied().unwrap_or(Fault::KillLeader);
            self.strike(fault).await;
        }
        self.network.heal();
        self.network.set_delay(CALM);
        for server in 0..SERVERS {
            self.servers.fill_disk(server, false);
            self.start(server).await;
        }
    }

    async fn strike(&self, fault: Fault) {
        if self.talk {
            println!("fault {fault:?}, the leader is {:?}", self.servers.leader());
        }
        match fault {
            Fault::KillLeader => self.kill(self.leader()).await,
            Fault::KillAny => self.kill(self.any()).await,
            Fault::KillAll => self.kill_all().await,
            Fault::IsolateLeader => self.isolate(self.leader()).await,
            Fault::IsolateAny => self.isolate(self.any()).await,
            Fault::CutOneWay => {
                let (a, b) = self.pair();
                self.network.cut(&address(a), &address(b));
                self.millis(300, 3_500).await;
                self.network.repair(&address(a), &address(b));
            }
            Fault::CutPair => {
                let (a, b) = self.pair();
                self.cut(a, b);
                self.millis(300, 3_500).await;
                self.repair(a, b);
            }
            Fault::Reset => {
                let host = address(self.any());
                self.network.reset_where(|from, to| from == host || to == host);
            }
            Fault::Slow => {
                self.network.set_delay(Delay { least: 1_000, most: 60_000, spike_one_in: 20 });
                self.millis(500, 3_000).await;
                self.network.set_delay(CALM);
            }
            Fault::Rewire => self.rewire().await,
            Fault::BreakDisk => self.break_disk().await,
            Fault::FillDisk => {
                let server = self.any();
                self.servers.fill_disk(server, true);
                self.millis(300, 3_500).await;
                self.servers.fill_disk(server, false);
            }
            Fault::SlowDisk => {
                let server = if self.rng.below(2) == 0 { self.leader() } else { self.any() };
                self.servers.slow_disk(server, Duration::from_millis(10 + self.rng.below(2_000)));
                self.millis(500, 4_000).await;
                self.servers.slow_disk(server, Duration::ZERO);
            }
            Fault::Clock => {
                let millis = self.rng.below(2 * CLOCK_MOST_MILLIS) as i64 - CLOCK_MOST_MILLIS as i64;
                self.servers.set_clock(self.any(), millis);
            }
            Fault::CutClient => self.cut_client().await,
            Fault::Transfer => self.operate(Operation::TransferLeader).await,
            Fault::Grow => self.grow().await,
            Fault::Replace => self.replace().await,
            Fault::Restore => self.restore().await,
            Fault::Stranger => self.stranger().await,
        }
    }

    async fn operate(&self, operation: Operation) {
        if let Some(handle) = self.servers.handle(self.any()) {
            let anonymous = Credential::anonymous();
            at(&handle, handle.datacenter.operate(&anonymous, operation)).await;
        }
    }

    /// An I/O error stops the process and must never lose an acknowledged write.
    async fn break_disk(&self) {
        let server = self.any();
        self.servers.break_disk(server, self.rng.below(6));
        self.millis(200, 2_000).await;
        self.kill(server).await;
    }

    async fn cut_client(&self) {
        let client = format!("client-{}", self.rng.below(CLIENTS_MOST));
        let server = address(self.any());
        self.network.cut(&client, &server);
        if self.rng.below(2) == 0 {
            self.network.cut(&server, &client);
        }
        self.millis(300, 3_500).await;
        self.network.repair(&client, &server);
        self.network.repair(&server, &client);
    }

    async fn kill(&self, server: usize) {
        self.servers.kill(server, self.loss(), self.rng.below(2) == 0);
        if self.rng.below(3) > 0 {
            self.millis(0, 3_000).await;
        }
        self.start(server).await;
    }

    /// Cuts power to all servers and restarts them one by one.
    async fn kill_all(&self) {
        if self.bias == Bias::Power || self.rng.below(2) == 0 {
            // The worst case: immediately after a write is acknowledged.
            let _either = timeout(PRECONDITION_TIMEOUT, self.history.next_write()).await;
        }
        let leader = self.leader();
        for server in 0..SERVERS {
            let loss = if self.bias == Bias::Power { Loss::All } else { self.loss() };
            self.servers.kill(server, loss, true);
        }
        let leader_last = self.bias == Bias::Power || self.rng.below(3) == 0;
        if leader_last {
            for server in (0..SERVERS).filter(|server| *server != leader) {
                self.start(server).await;
            }
            self.millis(2_500, 4_000).await;
            self.start(leader).await;
            return;
        }
        let first = self.any();
        for server in 0..SERVERS {
            self.start((first + server) % SERVERS).await;
            self.millis(0, 2_000).await;
        }
    }

    async fn isolate(&self, server: usize) {
        let others = (0..=SPARE).filter(|other| *other != server);
        others.clone().for_each(|other| self.cut(server, other));
        self.millis(500, 5_000).await;
        others.for_each(|other| self.repair(server, other));
    }

    /// Isolates the leader until a new one is elected, then restarts the voter and connects it only to the old leader.
    async fn rewire(&self) {
        let old = self.leader();
        (0..SERVERS).filter(|it| *it != old).for_each(|other| self.cut(old, other));
        let begun = Instant::now();
        let new = loop {
            match self.servers.leader() {
                Some(new) if new != old => break new,
                _ if begun.elapsed() > Duration::from_secs(4) => {
                    self.network.heal();
                    return;
                }
                _ => sleep(Duration::from_millis(5)).await,
            }
        };
        self.millis(10, 150).await;
        let voter = SERVERS - old - new;
        self.cut(voter, new);
        self.servers.kill(voter, self.loss(), false);
        self.repair(voter, old);
        self.start(voter).await;
        self.millis(500, 2_500).await;
        self.network.heal();
    }

    /// Scales from three servers to four and back, with other faults in between.
    async fn grow(&self) {
        self.servers.renew(SPARE);
        self.start(SPARE).await;
        let Some(id) = self.servers.id(SPARE) else { return };
        self.trouble_of_a_change().await;
        self.until_it_votes(&id).await;
        self.trouble_of_a_change().await;
        let begun = Instant::now();
        while self.is_member(&id) != Some(false) {
            if begun.elapsed() > CHANGE_LIMIT {
                self.broken.lock().push(format!("a fourth server is not removed within {CHANGE_LIMIT:?}"));
                break;
            }
            self.operate(Operation::RemoveServer(id.clone())).await;
            sleep(Duration::from_millis(50)).await;
        }
        self.servers.kill(SPARE, Loss::None, false);
    }

    /// Replaces a server's disk, but only once the other two hold every committed entry.
    async fn replace(&self) {
        let server = self.any();
        if !within(PRECONDITION_TIMEOUT, || self.all_hold_everything()).await {
            return;
        }
        self.servers.kill(server, Loss::All, self.rng.below(2) == 0);
        self.servers.renew(server);
        self.millis(0, 1_000).await;
        self.start(server).await;
        if let Some(id) = self.servers.id(server) {
            self.trouble_of_a_change().await;
            self.until_it_votes(&id).await;
        }
    }

    /// Restores a follower from a backup. It must stop, refuse to start from that disk again, and rejoin as a new server.
    async fn restore(&self) {
        let server = (self.leader() + 1 + self.rng.below(2) as usize) % SERVERS;
        let backup = self.servers.back_up(server);
        let last_log = || self.servers.statuses()[server].as_ref().map(|it| it.last_log);
        let leadership = || self.servers.leader().and_then(|it| Some((it, self.servers.statuses()[it].as_ref()?.term)));
        // Only a leader that saw the acknowledgements can detect their loss.
        let (backed_up, before) = (last_log(), leadership());
        let has_moved_on = || last_log() > backed_up.map(|it| it + 10) && self.all_hold_everything();
        if !within(PRECONDITION_TIMEOUT, has_moved_on).await || leadership() != before || self.leader() == server {
            return;
        }
        self.servers.kill(server, self.loss(), self.rng.below(2) == 0);
        self.servers.restore(server, backup);
        self.start(server).await;
        if !within(DETECTION_LIMIT, || self.servers.fatal_of(server).is_some()).await {
            // A server that needs a snapshot may install it before the first heartbeat, and then lacks nothing.
            if leadership() == before && !within(PRECONDITION_TIMEOUT, has_moved_on).await {
                self.broken
                    .lock()
                    .push(format!("server {server} runs from an older copy of its disk and stays behind"));
            }
            return;
        }
        self.servers.kill(server, Loss::All, false);
        if self.servers.start(server).await.is_ok() {
            self.broken.lock().push(format!("server {server} restarts with a log that lost acknowledged entries"));
            return;
        }
        // As the quarantine does on a real disk.
        self.servers.renew(server);
        self.start(server).await;
        if let Some(id) = self.servers.id(server) {
            self.until_it_votes(&id).await;
        }
    }

    /// Whether every server is a voter and has all committed entries.
    fn all_hold_everything(&self) -> bool {
        let statuses = self.servers.statuses();
        let Some(leader) = self.servers.leader().and_then(|leader| statuses[leader].clone()) else { return false };
        let voters = (0..SERVERS).filter(|it| self.servers.id(*it).is_some_and(|id| self.votes(&id) == Some(true)));
        let committed = leader.committed;
        leader.matched.values().all(|matched| *matched >= committed) && voters.count() == SERVERS
    }

    /// Injects a fault during a membership change. Never loses a second disk.
    async fn trouble_of_a_change(&self) {
        match self.rng.below(6) {
            0 => self.kill(self.leader()).await,
            1 => self.isolate(self.leader()).await,
            2 => self.operate(Operation::TransferLeader).await,
            3 => self.millis(0, 1_500).await,
            _ => {}
        }
    }

    async fn until_it_votes(&self, id: &str) {
        let begun = Instant::now();
        while self.votes(id) != Some(true) {
            if begun.elapsed() > CHANGE_LIMIT {
                self.broken.lock().push(format!("a new server does not vote within {CHANGE_LIMIT:?}"));
                return;
            }
            sleep(Duration::from_millis(20)).await;
        }
        self.member_changes.fetch_add(1, Ordering::Relaxed);
    }

    /// Whether the leader lists the server as a voter.
    fn votes(&self, id: &str) -> Option<bool> {
        let membership = self.servers.membership(self.servers.leader()?)?;
        (!membership.changing).then(|| membership.voters.iter().any(|it| it.id.to_string() == id))
    }

    fn is_member(&self, id: &str) -> Option<bool> {
        let membership = self.servers.membership(self.servers.leader()?)?;
        let mut members = membership.voters.iter().chain(&membership.learners);
        (!membership.changing).then(|| members.any(|it| it.id.to_string() == id))
    }

    async fn start(&self, server: usize) {
        if !self.servers.is_running(server)
            && let Err(error) = self.servers.start(server).await
        {
            self.broken.lock().push(error);
        }
    }

    fn cut(&self, a: usize, b: usize) {
        self.network.cut(&address(a), &address(b));
        self.network.cut(&address(b), &address(a));
    }

    fn repair(&self, a: usize, b: usize) {
        self.network.repair(&address(a), &address(b));
        self.network.repair(&address(b), &address(a));
    }

    fn any(&self) -> usize {
        self.rng.below(SERVERS as u64) as usize
    }

    fn leader(&self) -> usize {
        self.servers.leader().unwrap_or_else(|| self.any())
    }

    fn pair(&self) -> (usize, usize) {
        let a = self.any();
        (a, (a + 1 + self.rng.below(SERVERS as u64 - 1) as usize) % SERVERS)
    }

    fn loss(&self) -> Loss {
        [Loss::All, Loss::None, Loss::Some][self.rng.below(3) as usize]
    }

    async fn millis(&self, least: u64, most: u64) {
        sleep(Duration::from_millis(least + self.rng.below(most - least))).await;
    }
}

/// Returns whether `holds` becomes true within `limit`.
pub(crate) async fn within(limit: Duration, holds: impl Fn() -> bool) -> bool {
    let begun = Instant::now();
    while !holds() {
        if begun.elapsed() > limit {
            return false;
        }
        sleep(Duration::from_millis(10)).await;
    }
    true
}
