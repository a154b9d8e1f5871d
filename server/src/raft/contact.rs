//! A follower's contact with its leader, and the start of its election timer.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::types::Vote;

/// When this server last heard from a leader or took part in an election.
pub(super) struct Contact(Mutex<State>);

struct State {
    /// The last accepted message of a leader, or the start of this server.
    last_contact: Instant,
    /// The sender of that message.
    leader: Option<Vote>,
    timer_started: Instant,
    /// Requests that this server has not answered yet.
    handling: usize,
}

/// Stops the election timer until it is dropped: a peer that waits for this server's fsync is not silent.
pub(super) struct Handling<'a>(&'a Contact);

impl Drop for Handling<'_> {
    fn drop(&mut self) {
        self.0.0.lock().handling -= 1;
    }
}

impl Contact {
    pub(super) fn new() -> Self {
        let now = Instant::now();
        Self(Mutex::new(State { last_contact: now, leader: None, timer_started: now, handling: 0 }))
    }

    /// Marks a request as in progress.
    pub(super) fn handling(&self) -> Handling<'_> {
        self.0.lock().handling += 1;
        Handling(self)
    }

    /// Records an accepted message of `leader`.
    pub(super) fn record_contact(&self, leader: Vote) {
        let (now, mut state) = (Instant::now(), self.0.lock());
        (state.last_contact, state.leader, state.timer_started) = (now, Some(leader), now);
    }

    /// Restarts the election timer, because an election is making progress, or a leader may regain its quorum.
    pub(super) fn restart_timer(&self) {
        self.0.lock().timer_started = Instant::now();
    }

    /// How long the election timer has run.
    pub(super) fn timer(&self) -> Duration {
        let state = self.0.lock();
        if state.handling > 0 { Duration::ZERO } else { state.timer_started.elapsed() }
    }

    /// How long this server has waited for the next message of `leader`; zero if the last one was another leader's.
    pub(super) fn waited_for(&self, leader: &Vote) -> Duration {
        let state = self.0.lock();
        let is_waiting = state.handling == 0 && state.leader.as_ref() == Some(leader);
        if is_waiting { state.last_contact.elapsed() } else { Duration::ZERO }
    }

    /// The time since the last leader contact, or since the start.
    pub(super) fn age(&self) -> Duration {
        self.0.lock().last_contact.elapsed()
    }

    /// Whether a leader was heard within `limit`. The leader that a restarted server remembers does not count.
    pub(super) fn is_within(&self, limit: Duration) -> bool {
        let state = self.0.lock();
        state.leader.is_some() && state.last_contact.elapsed() < limit
    }
}
