//! Admits the handshakes of a server port by priority, at a pace that leaves the workers to open connections. Internal.
//!
//! Invariants
//! - The newest handshake of a priority is first: its peer is the least likely to give up before it ends.
//! - A permit rests for as long as its task waited for a worker and computed, so a late runtime admits few. It never
//!   waits for the peer.
//! - No handshake is admitted that would end after its peer's timeout, if it takes as long as the last one did.
//! - A peer claims its priority before it is authenticated, so each priority has a share that no other can take.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

/// Maximum waiting handshakes. Beyond it, the oldest of the longest queue is turned away.
const WAITING_MAX: usize = 3_072;
/// Leaves a quarter of a client's timeout for the handshake itself.
const WAIT_LIMIT: Duration = Duration::from_secs(15);
/// Leaves a third of a login's timeout for the login itself.
const LOGIN_WAIT_LIMIT: Duration = Duration::from_secs(10);
/// A client's timeout for a dial.
const DIAL_LIMIT: Duration = Duration::from_secs(20);
const REST_MAX: Duration = Duration::from_secs(1);
/// Each lower priority is first once in this many permits.
const ROUND: u64 = 8;
/// An agent that waits this long may miss a heartbeat.
const LONG_WAIT: Duration = Duration::from_secs(1);
/// How long the queue counts as busy after it has lost an agent, which now backs off.
const BUSY_FOR: Duration = Duration::from_secs(5);

/// The order in which handshakes are admitted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[doc(hidden)]
#[non_exhaustive]
pub enum Priority {
    /// Raft, and the RPC of other servers.
    Server,
    /// An agent that has a certificate.
    Agent,
    /// An agent that starts.
    Login,
}

/// The handshakes of one listener. Clones share them.
#[derive(Clone, Debug)]
pub struct HandshakeQueue(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    permits: usize,
    /// For each priority, by ticket: the arrival, and where to send the time of the admission.
    waiting: [BTreeMap<u64, (Instant, oneshot::Sender<Instant>)>; 3],
    admitted: BTreeSet<u64>,
    tickets: u64,
    admissions: u64,
    turned_away_at: Option<Instant>,
    /// How long the last permit was held.
    last_took: Duration,
    holds_logins: bool,
}

/// The right to compute a handshake.
pub struct Permit {
    queue: HandshakeQueue,
    priority: Priority,
    ticket: u64,
    since: Instant,
}

impl HandshakeQueue {
    /// A queue that admits `permits` handshakes at a time.
    pub fn new(permits: usize) -> Self {
        Self(Arc::new(Mutex::new(State { permits, ..State::default() })))
    }

    /// Waits for a permit; `None` if the connection must be closed. Drop the future when the peer hangs up.
    pub async fn admit(&self, priority: Priority) -> Option<Permit> {
        let (sender, admission) = oneshot::channel();
        let ticket = self.0.lock().enqueue(priority, sender);
        let mut permit = Permit { queue: self.clone(), priority, ticket, since: Instant::now() };
        let limit = if priority == Priority::Login { LOGIN_WAIT_LIMIT } else { WAIT_LIMIT };
        permit.since = timeout(limit, admission).await.ok()?.ok()?;
        Some(permit)
    }

    /// Sets whether the handshakes of logins wait, because the server could not serve their logins in time.
    pub fn hold_logins(&self, is_held: bool) {
        let mut state = self.0.lock();
        state.holds_logins = is_held;
        state.dispatch();
    }

    /// Whether agents wait long, or were recently turned away.
    pub fn is_busy(&self) -> bool {
        let state = self.0.lock();
        let oldest = state.waiting[Priority::Agent as usize].values().next();
        oldest.is_some_and(|(arrival, _)| arrival.elapsed() > LONG_WAIT)
            || state.turned_away_at.is_some_and(|at| at.elapsed() < BUSY_FOR)
    }
}

impl State {
    fn enqueue(&mut self, priority: Priority, admission: oneshot::Sender<Instant>) -> u64 {
        self.tickets += 1;
        self.waiting[priority as usize].insert(self.tickets, (Instant::now(), admission));
        if self.waiting.iter().map(BTreeMap::len).sum::<usize>() > WAITING_MAX {
            self.waiting.iter_mut().max_by_key(|queue| queue.len()).and_then(BTreeMap::pop_first);
        }
        self.dispatch();
        self.tickets
    }

    fn dispatch(&mut self) {
        while self.admitted.len() < self.permits {
            let first = match self.admissions % ROUND {
                3 => Priority::Agent,
                7 => Priority::Login,
                _ => Priority::Server,
            };
            let open = &mut self.waiting[..Priority::Login as usize + usize::from(!self.holds_logins)];
            let next = open.get_mut(first as usize).and_then(BTreeMap::pop_last);
            let next = next.or_else(|| open.iter_mut().find_map(BTreeMap::pop_last));
            let Some((ticket, (arrival, admission))) = next else { return };
            // A new one always gets its chance, or a single stall would close the port for good.
            if arrival.elapsed() > DIAL_LIMIT.saturating_sub(self.last_took).max(LONG_WAIT) {
                continue;
            }
            self.admissions += 1;
            self.admitted.insert(ticket);
            // A waiter that is gone drops its permit next, which frees the ticket.
            let _ = admission.send(Instant::now());
        }
    }
}

impl Permit {
    /// Call this once the handshake is computed. It returns the permit after the rest.
    pub async fn rest(self) {
        sleep(self.since.elapsed().min(REST_MAX)).await;
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut state = self.queue.0.lock();
        if state.admitted.remove(&self.ticket) {
            state.last_took = self.since.elapsed();
            return state.dispatch();
        }
        let was_evicted = state.waiting[self.priority as usize].remove(&self.ticket).is_none();
        if self.priority == Priority::Agent && (was_evicted || self.since.elapsed() > LONG_WAIT) {
            state.turned_away_at = Some(Instant::now());
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::task::JoinSet;

    use super::*;

    /// The positions of `arrivals` in the order of their admission.
    async fn admissions(arrivals: impl IntoIterator<Item = Priority>) -> Vec<usize> {
        let queue = HandshakeQueue::new(1);
        let held = queue.admit(Priority::Server).await;
        let mut waiters = JoinSet::new();
        for (position, priority) in arrivals.into_iter().enumerate() {
            let queue = queue.clone();
            waiters.spawn(async move { queue.admit(priority).await.map(|_| position) });
            sleep(Duration::from_millis(1)).await;
        }
        drop(held);
        waiters.join_all().await.into_iter().flatten().collect()
    }

    #[tokio::test(start_paused = true)]
    async fn servers_come_first_and_then_the_newest() {
        let arrivals = [Priority::Server, Priority::Agent, Priority::Agent, Priority::Login];
        assert_eq!(admissions(arrivals).await, [0, 2, 1, 3]);
    }

    #[tokio::test(start_paused = true)]
    async fn flood_that_claims_to_be_servers_neither_starves_nor_evicts_others() {
        let order =
            admissions([Priority::Login, Priority::Agent].into_iter().chain([Priority::Server; WAITING_MAX])).await;
        assert_eq!(order.len(), WAITING_MAX);
        assert!([0, 1].iter().all(|other| order[..ROUND as usize].contains(other)));
    }

    #[tokio::test(start_paused = true)]
    async fn held_logins_wait_while_agents_pass() {
        let queue = HandshakeQueue::new(1);
        queue.hold_logins(true);
        let mut login = std::pin::pin!(queue.admit(Priority::Login));
        assert!(timeout(LONG_WAIT, &mut login).await.is_err());
        assert!(queue.admit(Priority::Agent).await.is_some());
        queue.hold_logins(false);
        assert!(login.await.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn agent_that_waits_too_long_is_turned_away_and_makes_the_queue_busy() {
        let queue = HandshakeQueue::new(1);
        let held = queue.admit(Priority::Agent).await;
        assert!(queue.admit(Priority::Login).await.is_none() && !queue.is_busy());
        assert!(queue.admit(Priority::Agent).await.is_none() && queue.is_busy());
        drop(held);
        sleep(BUSY_FOR).await;
        assert!(queue.admit(Priority::Agent).await.is_some() && !queue.is_busy());
    }
}
