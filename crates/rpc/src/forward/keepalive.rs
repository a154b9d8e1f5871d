//! The task that chooses an agent's server and proves to it that the agent is alive.
//!
//! Invariants
//! - It has one server, and tries at most one other at a time.
//! - Slowness and a missing leader close no connection. The agent stays until another server acknowledges a heartbeat.
//! - The backoff grows with each attempt, and resets only once a server has acknowledged several heartbeats in a row.

use std::sync::Arc;
use std::time::Duration;

use lictor_runtime::Backoff;
use lictor_types::rpc::{Operation, Report, Request, RequestBody, Response};
use lictor_types::{Credential, Member};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

use super::contact::Choice;
use super::keepalive_batch::Keepalive;
use super::leave::LeaveRequest;
use super::link::{Acknowledgement, Event, Link, is_pod};
use super::reported::Reported;
use super::{Forwarder, completion, no_servers};
use crate::connection::RpcError;

/// Interval between keepalives.
pub const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// The search for another server starts this long after a heartbeat, when the next one is unacknowledged too.
const OVERDUE_AFTER: Duration = KEEPALIVE_INTERVAL.saturating_add(Duration::from_millis(500));
/// Backoff between attempts in a small cluster.
const RETRY: Backoff = Backoff { shortest: Duration::from_millis(100), longest: Duration::from_secs(3) };
/// Approximate cluster-wide retry rate while no server is reachable. Each retry may cost a TLS handshake.
const RETRIES_PER_SECOND: u32 = 500;
/// Upper bound on the retry delay, regardless of cluster size.
const RETRY_SPREAD_MAX: Duration = Duration::from_secs(10);
/// After this many acknowledgements in a row, the connections to the other servers are closed. While all servers are
/// overloaded, an agent soon returns to them, and each new handshake would add to the load.
const SETTLED_AFTER: usize = 3;
/// Timeout of the request whether a server has a leader.
const STATUS_LIMIT: Duration = Duration::from_secs(2);

/// Returns the maximum retry delay while no server is reachable, for a cluster of `members` agents.
pub fn retry_spread(members: usize) -> Duration {
    (Duration::from_secs(members as u64) / RETRIES_PER_SECOND).min(RETRY_SPREAD_MAX)
}

/// The longest backoff after `attempts` earlier ones. All agents of a lost server retry together, so it scales with the
/// cluster.
pub(super) fn backoff_limit(attempts: u32, members: usize) -> Duration {
    let spread = retry_spread(members);
    Backoff { shortest: RETRY.shortest.max(spread / 4), longest: RETRY.longest.max(spread) }.delay(attempts)
}

impl Forwarder {
    /// Sends a keepalive for `member` every few seconds until it leaves.
    pub fn keep_alive(self: &Arc<Self>, credential: Credential, member: Member) {
        self.pool.tolerate_slowness();
        self.contact.set(Choice::Searching(no_servers()));
        let keepalive = Arc::new((credential, member));
        if is_pod(&keepalive) {
            self.set_reported(Reported::Pending);
        }

        let (sender, leave_requests) = mpsc::channel(1);
        *self.leave_requests.lock() = Some(sender);
        let task = KeepaliveTask {
            forwarder: Arc::clone(self),
            keepalive,
            leave_requests,
            current: None,
            candidate: None,
            search_at: Some(Instant::now()),
            is_searching: true,
            tried: Vec::new(),
            attempts: 0,
            acknowledged: 0,
        };
        self.keepalive_tasks.spawn(task.run());
    }

    /// Tries one of the other servers, a different one in each `round`, and advises it if it has contact with the
    /// leader. The current server relays through another datacenter, which is slow and costs WAN traffic.
    async fn advise_server_with_leader(self: Arc<Self>, round: usize) {
        let servers = self.servers();
        let Some(offset) = round.checked_rem(servers.len().saturating_sub(1)) else { return };
        let address = &servers[1 + offset];
        let request = Request::new(Credential::anonymous(), RequestBody::Operate(Operation::Status));
        if let Ok(Response::Report(Report::Status(status))) = self.pool.call(address, request, STATUS_LIMIT).await
            && status.leader.is_some()
        {
            self.contact.advise(address);
        }
    }
}

struct KeepaliveTask {
    forwarder: Arc<Forwarder>,
    keepalive: Arc<Keepalive>,
    leave_requests: mpsc::Receiver<LeaveRequest>,
    /// The chosen server.
    current: Option<Link>,
    /// The server that replaces it by acknowledging a heartbeat, or without one by connecting.
    candidate: Option<Link>,
    /// When to try the next server, unless the current one acknowledges a heartbeat first.
    search_at: Option<Instant>,
    /// Whether the current server is missing or overdue. Otherwise a candidate comes from advice.
    is_searching: bool,
    /// The servers of this round of the search.
    tried: Vec<String>,
    attempts: u32,
    /// The current server's acknowledgements in a row.
    acknowledged: usize,
}

impl KeepaliveTask {
    async fn run(mut self) {
        loop {
            let search_at = self.search_at.filter(|_| self.candidate.is_none());
            tokio::select! {
                biased;
                Some(request) = self.leave_requests.recv() => {
                    if let Some(link) = self.current.take_if(|link| link.takes_leave()) {
                        return self.leave(link, request).await;
                    }
                }
                event = completion(self.current.as_mut().map(Link::next)) => self.handle_current(event),
                event = completion(self.candidate.as_mut().map(Link::next)) => self.handle_candidate(event),
                advice = self.forwarder.contact.next_advice() => advice.into_iter().for_each(|it| self.follow_advice(it)),
                () = completion(search_at.map(sleep_until)) => self.search(),
            }
        }
    }

    async fn leave(mut self, link: Link, request: LeaveRequest) {
        // The candidate's first keepalive may reach the leader after the leave, and only its own server can undo that.
        if let Some(candidate) = self.candidate.take() {
            self.forwarder.keepalive_tasks.spawn(self.leave_through(candidate, request.clone()));
        }

        self.leave_through(link, request).await;
    }

    fn leave_through(&self, link: Link, request: LeaveRequest) -> impl Future<Output = ()> + use<> {
        let forwarder = Arc::clone(&self.forwarder);

        async move {
            if link.leave(request.credential).await {
                forwarder.contact.set(Choice::Unmonitored);
                // The caller may have timed out, or have the other link's confirmation.
                let _ = request.confirm.try_send(());
            }
        }
    }

    fn handle_current(&mut self, event: Event) {
        let Some(server) = self.current.as_ref().map(|link| link.address.clone()) else { return };
        match event {
            Event::Connected | Event::Left => {}
            Event::Changed(versions) => self.forwarder.set_reported(Reported::Versions(*versions)),
            Event::Sent => self.search_at = self.search_at.or(Some(Instant::now() + OVERDUE_AFTER)),
            Event::Acknowledged(acknowledgement) => self.acknowledge(&server, *acknowledgement),
            Event::Unavailable(error) => {
                tracing::warn!(server, %error, "keepalive failed");
                self.acknowledged = 0;
                self.forwarder.is_reachable.send_replace(false);
                // A server that has never acknowledged gets no second heartbeat to do so.
                if self.is_searching {
                    self.search_at = self.search_at.min(Some(self.next_attempt()));
                }
            }
            Event::Lost(error) => {
                self.current = None;
                self.begin_search();
                self.tried.push(server.clone());
                self.lose(&server, error);
            }
        }
    }

    fn handle_candidate(&mut self, event: Event) {
        let Some(server) = self.candidate.as_ref().map(|link| link.address.clone()) else { return };
        match event {
            Event::Lost(error) => {
                self.candidate = None;
                self.lose(&server, error);
            }
            // Even without a leader, it serves stale reads and the stream.
            event if self.current.is_none() => {
                self.adopt_candidate(&server);
                self.search_at = Some(Instant::now() + OVERDUE_AFTER);
                self.handle_current(event);
            }
            Event::Connected | Event::Sent | Event::Changed(_) | Event::Left => {}
            Event::Acknowledged(acknowledgement) if self.is_searching => {
                self.adopt_candidate(&server);
                self.acknowledge(&server, *acknowledgement);
            }
            Event::Acknowledged(acknowledgement) if !acknowledgement.is_relayed => {
                tracing::info!(to = server, "moving to another server");
                self.adopt_candidate(&server);
                self.forwarder.pool.close_others(&server, Duration::ZERO);
                self.acknowledge(&server, *acknowledgement);
            }
            Event::Acknowledged(_) | Event::Unavailable(_) => {
                self.set_candidate(None);
                self.back_off();
            }
        }
    }

    fn adopt_candidate(&mut self, server: &str) {
        let previous = std::mem::replace(&mut self.current, self.candidate.take());
        self.retire(previous);

        self.acknowledged = 0;
        self.forwarder.contact.set(Choice::Server(server.to_owned()));
    }

    fn lose(&mut self, server: &str, error: RpcError) {
        tracing::warn!(server, %error, "keepalive failed; trying the next server");
        let forwarder = &self.forwarder;
        forwarder.record_rejection(&Err(error.clone()));
        forwarder.pool.close(server);
        forwarder.servers.lock().failed(server);
        if self.current.is_none() {
            forwarder.contact.set(Choice::Searching(error.into_refusal()));
        }
        self.back_off();
    }

    fn acknowledge(&mut self, server: &str, acknowledgement: Acknowledgement) {
        let Acknowledgement { servers, move_to, default_intention_allow: allow, is_relayed, versions } =
            acknowledgement;
        let forwarder = Arc::clone(&self.forwarder);
        forwarder.servers.lock().prefer(server);
        if let Some(Report::Servers(servers, members)) = servers {
            if let Some(members) = members.map(|members| members as usize) {
                forwarder.members.send_if_modified(|current| std::mem::replace(current, members) != members);
            }
            forwarder.servers.lock().learn(servers.into_iter().map(|it| it.address).collect(), &*forwarder.rng);
        }
        if allow.is_some() {
            forwarder.default_intention_allow.send_if_modified(|current| std::mem::replace(current, allow) != allow);
        }
        forwarder.set_reported(versions.map_or(Reported::Nothing, Reported::Versions));
        forwarder.is_reachable.send_replace(true);
        self.search_at = None;
        self.tried.clear();
        if std::mem::take(&mut self.is_searching) {
            tracing::info!(server, "reached a server");
            self.set_candidate(None);
            forwarder.reconnections.send_modify(|count| *count += 1);
        }
        self.acknowledged += 1;
        if is_relayed {
            forwarder.keepalive_tasks.spawn(Arc::clone(&forwarder).advise_server_with_leader(self.acknowledged - 1));
        } else if self.acknowledged >= SETTLED_AFTER && self.candidate.is_none() {
            self.attempts = 0;
            forwarder.pool.close_others(server, KEEPALIVE_INTERVAL);
        }
        // Another server is first only if this one has left the cluster.
        let first = forwarder.servers.lock().first();
        move_to.or(first).into_iter().for_each(|address| self.follow_advice(address));
    }

    fn follow_advice(&mut self, address: String) {
        let is_linked = self.current.iter().chain(&self.candidate).any(|link| link.address == address);
        // Without a server, the candidate may hang for the time of a dial, while the advised one is known to respond.
        let is_free = self.candidate.is_none() || self.current.is_none();
        if is_free && !is_linked && self.forwarder.servers().contains(&address) {
            self.try_server(address);
        }
    }

    fn begin_search(&mut self) {
        self.is_searching = true;
        self.acknowledged = 0;
        self.forwarder.is_reachable.send_replace(false);
    }

    fn search(&mut self) {
        if !self.is_searching {
            tracing::warn!("keepalive failed twice; trying the next server");
        }
        // The very first attempt follows no failure.
        if self.current.is_some() || self.attempts > 0 {
            self.begin_search();
        }
        let mut others = self.forwarder.servers();
        others.retain(|address| self.current.as_ref().is_none_or(|link| link.address != *address));
        if others.iter().all(|address| self.tried.contains(address)) {
            self.tried.clear();
        }
        match others.into_iter().find(|address| !self.tried.contains(address)) {
            Some(address) => {
                self.tried.push(address.clone());
                self.try_server(address);
            }
            None => self.back_off(),
        }
    }

    fn try_server(&mut self, address: String) {
        self.set_candidate(Some(Link::open(Arc::clone(&self.forwarder), address, Arc::clone(&self.keepalive))));
    }

    fn set_candidate(&mut self, link: Option<Link>) {
        let previous = std::mem::replace(&mut self.candidate, link);
        self.retire(previous);
    }

    fn retire(&self, link: Option<Link>) {
        if let Some(link) = link {
            self.forwarder.keepalive_tasks.spawn(link.retire());
        }
    }

    /// Schedules the next attempt of a search. Advice that has failed is not retried.
    fn back_off(&mut self) {
        if self.is_searching {
            self.search_at = Some(self.next_attempt());
            self.attempts = self.attempts.saturating_add(1);
        }
    }

    fn next_attempt(&self) -> Instant {
        let forwarder = &self.forwarder;
        let jitter = forwarder.jitter(backoff_limit(self.attempts, *forwarder.members.borrow()));
        // After one round, the others are probably no better than the server that is still connected.
        let is_unhurried = self.current.is_some() && self.attempts as usize >= forwarder.servers.lock().len();
        Instant::now() + jitter + if is_unhurried { KEEPALIVE_INTERVAL } else { Duration::ZERO }
    }
}
