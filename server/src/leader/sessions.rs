//! Session TTL timers, held in the leader's memory only.
//!
//! A renewal resets a timer on the leader and writes nothing to Raft. A new leader restarts every timer in full, so an
//! election can extend a session but never shorten it. Expiry is an ordinary Raft command.
//!
//! Invariants
//! - No session expires before its TTL has elapsed, by this leader's clock, since its creation or last acknowledged
//!   renewal.
//! - A session that is being expired cannot be renewed, so a client never loses a session right after a successful
//!   renewal.
//! - Timers follow the state store, never the reverse. Timers of destroyed sessions are dropped by the next full scan,
//!   within `FULL_SCAN_INTERVAL`. New and restored sessions get timers immediately, and the cost for new ones does
//!   not grow with the number of existing sessions.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use lictor_runtime::Bug;
use lictor_state::Store;
use lictor_state::access::{Authorized, LeaderTask};
use lictor_types::rpc::Report;
use lictor_types::session::LOCK_DELAY_MAX;
use lictor_types::{ApiError, Command, Credential, Index, Query, Requirement, Resource, Session};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

use crate::cluster::refuse_read;
use crate::datacenter::ServerDatacenter;

/// The maximum number of sessions that one command expires.
const EXPIRED_AT_ONCE: usize = 256;
/// Backoff after a failed expiry.
const RETRY_BACKOFF: Duration = Duration::from_millis(500);
/// Interval between scans of all sessions. Other scans cover only new ones.
const FULL_SCAN_INTERVAL: Duration = Duration::from_secs(10);

/// A timer for every session with a TTL.
#[derive(Default)]
pub struct SessionTimers {
    timers: Mutex<Timers>,
}

#[derive(Default)]
struct Timers {
    deadlines: BTreeMap<String, Instant>,
    by_deadline: BTreeSet<(Instant, String)>,
    /// Sessions whose timer fired and whose expiry is not applied yet.
    ending: BTreeSet<String>,
    /// The create index of the newest session that has a timer.
    seen: Index,
    /// The time of the last full scan.
    looked: Option<Instant>,
}

/// How long an unrenewed session lives. The guarantee is between one and two TTLs; a tenth of a TTL is left for the
/// expiry command.
fn life(ttl: Duration) -> Duration {
    ttl.saturating_mul(2) - ttl / 10
}

impl Timers {
    fn set(&mut self, id: &str, deadline: Instant) {
        if let Some(old) = self.deadlines.insert(id.to_owned(), deadline) {
            self.by_deadline.remove(&(old, id.to_owned()));
        }
        self.by_deadline.insert((deadline, id.to_owned()));
    }

    fn stop(&mut self, id: &str) {
        if let Some(old) = self.deadlines.remove(id) {
            self.by_deadline.remove(&(old, id.to_owned()));
        }
    }

    /// Gives every session a timer that has none.
    fn follow(&mut self, store: &Store, now: Instant) {
        let is_full = self.looked.is_none_or(|looked| now.duration_since(looked) >= FULL_SCAN_INTERVAL);
        if is_full {
            self.looked = Some(now);
            self.seen = Index(0);
            let over: Vec<String> = self.deadlines.keys().filter(|id| store.session(id).is_none()).cloned().collect();
            over.iter().for_each(|id| self.stop(id));
        }
        for session in store.sessions_with_ttl_after(self.seen) {
            self.seen = session.create_index;
            let has_timer = self.deadlines.contains_key(&session.id) || self.ending.contains(&session.id);
            if let Some(ttl) = session.time_to_live().filter(|_| !has_timer) {
                self.set(&session.id, now + life(ttl));
            }
        }
        self.ending.retain(|id| store.session(id).is_some());
    }

    /// Takes up to [`EXPIRED_AT_ONCE`] sessions whose deadline has passed.
    fn take_due(&mut self, now: Instant) -> Vec<String> {
        let mut due = Vec::new();
        while let Some((deadline, _)) = self.by_deadline.first()
            && *deadline <= now
            && due.len() < EXPIRED_AT_ONCE
            && let Some((_, id)) = self.by_deadline.pop_first()
        {
            self.deadlines.remove(&id);
            self.ending.insert(id.clone());
            due.push(id);
        }
        due
    }

    /// When to wake up if the state does not change.
    fn next_look(&self) -> Option<Instant> {
        let (deadline, _) = self.by_deadline.first()?;
        Some(self.looked.map_or(*deadline, |looked| (*deadline).min(looked + FULL_SCAN_INTERVAL)))
    }
}

impl SessionTimers {
    /// Starts a full timer for every session on becoming leader, and after a restore.
    pub(crate) fn start(&self, store: &Store) {
        let mut timers = self.timers.lock();
        if !Bug::TimersNotReset.is_injected() {
            *timers = Timers::default();
        }
        if Bug::TimersNotStarted.is_injected() {
            (timers.seen, timers.looked) = (store.index(), Some(Instant::now() + Duration::from_secs(3600)));
        }
        timers.follow(store, Instant::now());
    }

    /// Drops all timers when leadership is lost.
    pub(crate) fn end(&self) {
        if !Bug::TimersNotReset.is_injected() {
            *self.timers.lock() = Timers::default();
        }
    }

    /// Resets a session's timer. Returns false if the session is already expiring.
    fn renew(&self, session: &Session) -> bool {
        let mut timers = self.timers.lock();
        if timers.ending.contains(&session.id) {
            return Bug::RenewalOfTheEnding.is_injected();
        }
        if let Some(ttl) = session.time_to_live()
            && !Bug::RenewalForgotten.is_injected()
        {
            timers.set(&session.id, Instant::now() + life(ttl));
        }
        true
    }

    /// How many timers run.
    pub fn count(&self) -> usize {
        self.timers.lock().deadlines.len()
    }
}

/// Expires unrenewed sessions while this server is the leader.
pub(crate) async fn expire(datacenter: &ServerDatacenter) {
    let timers = &datacenter.sessions;
    let mut watch = datacenter.published.watches().register(&Query::Sessions);
    loop {
        let due = {
            let mut timers = timers.timers.lock();
            timers.follow(&datacenter.published.load(), Instant::now());
            timers.take_due(Instant::now())
        };
        if !due.is_empty() {
            end(datacenter, due).await;
            continue;
        }
        let next = timers.timers.lock().next_look();
        match next {
            Some(next) => drop(timeout_at(next, watch.changed()).await),
            None => watch.changed().await,
        }
    }
}

/// Injected fault: a new leader forgets all lock delays.
pub(crate) async fn forget_lock_delays(datacenter: &ServerDatacenter) {
    if Bug::LockDelaysLostOnFailover.is_injected() {
        let nothing = Authorized::system(LeaderTask::ExpireSessions, Command::SessionsExpire(Vec::new()));
        let beyond = datacenter.published.load().leader_time().after(LOCK_DELAY_MAX);
        let id = datacenter.writer.new_request_id();
        let _either = datacenter.writer.propose_at(id, nothing, beyond).await;
    }
}

async fn end(datacenter: &ServerDatacenter, ids: Vec<String>) {
    tracing::info!(sessions = ids.len(), first = ids.first(), "expiring sessions that were not renewed");
    if let Err(error) =
        datacenter.writer.write_as(LeaderTask::ExpireSessions, Command::SessionsExpire(ids.clone())).await
    {
        tracing::warn!(%error, "failed to expire sessions; retrying");
        let mut timers = datacenter.sessions.timers.lock();
        // They stay marked as expiring, so that they cannot be renewed before the retry.
        for id in &ids {
            timers.set(id, Instant::now() + RETRY_BACKOFF);
        }
    }
}

impl ServerDatacenter {
    /// Renews a session. The report is empty if the session does not exist.
    pub(crate) async fn renew_session(&self, credential: &Credential, id: &str) -> Result<Report, ApiError> {
        // A deposed leader could report sessions that have already expired.
        self.consensus.lease_read().await.map_err(refuse_read)?;
        // A newer leader may have confirmed the read, and it owns the timers now.
        self.cluster.require_leader()?;
        let store = self.published.load();
        let Some(session) = store.session(id) else { return Ok(Report::Session(None)) };
        self.permissions.rules(credential)?.require(&Requirement::write(Resource::Session, session.node.as_str()))?;
        let renewed = self.sessions.renew(session).then(|| Box::new(session.clone()));
        Ok(Report::Session(renewed))
    }
}

#[cfg(test)]
mod tests {
    use lictor_types::archive::{RestoreCommit, RestorePart};
    use lictor_types::command::Effect;
    use lictor_types::session::{SessionBehavior, SessionDestroy};
    use lictor_types::{Envelope, Timestamp};

    use super::*;

    const TTL: Duration = Duration::from_secs(10);

    struct TimedStore {
        store: Store,
        timers: Timers,
        start: Instant,
        requests: u64,
    }

    impl TimedStore {
        fn new() -> Self {
            let fixture = Self { store: Store::new(), timers: Timers::default(), start: Instant::now(), requests: 0 };
            let registration = serde_json::from_str(r#"{"Node":"n1","Address":"10.0.0.1"}"#).unwrap();
            fixture.then(Command::Register(Box::new(registration)))
        }

        fn then(mut self, command: Command) -> Self {
            self.apply(command);
            self
        }

        fn apply(&mut self, command: Command) {
            self.requests += 1;
            let mut request_id = [0; 16];
            request_id[..8].copy_from_slice(&self.requests.to_be_bytes());
            let applied = self.store.apply(&Envelope { request_id, leader_time: Timestamp(0), command, ahead: None });
            assert_eq!(applied.outcome.effect, Effect::Applied);
        }

        fn make(&mut self, id: &str) {
            self.apply(Command::SessionCreate(Session {
                id: id.into(),
                name: String::new(),
                node: "n1".parse().unwrap(),
                lock_delay: 0,
                behavior: SessionBehavior::Release,
                ttl: "10s".into(),
                node_checks: Vec::new(),
                service_checks: Vec::new(),
                create_index: Index(0),
                modify_index: Index(0),
            }));
        }

        /// The sessions that are due this many seconds after the start.
        fn due(&mut self, seconds: f64) -> Vec<String> {
            let now = self.start + Duration::from_secs_f64(seconds);
            self.timers.follow(&self.store, now);
            self.timers.take_due(now)
        }
    }

    #[test]
    fn session_expires_between_one_and_two_ttls_after_renewal() {
        let mut fixture = TimedStore::new();
        fixture.make("a");
        fixture.make("b");
        assert!(fixture.due(0.0).is_empty());
        let renewal = fixture.start + TTL;
        fixture.timers.set("b", renewal + life(TTL));
        assert!(fixture.due(10.0).is_empty());
        assert_eq!(fixture.due(20.0), ["a"]);
        assert!(fixture.due(20.0 + 0.5).is_empty());
        assert_eq!(fixture.due(30.0), ["b"]);
        assert!(life(TTL) > TTL && life(TTL) < TTL * 2);
    }

    #[test]
    fn new_leader_restarts_session_timers() {
        let mut fixture = TimedStore::new();
        fixture.make("a");
        assert!(fixture.due(0.0).is_empty());
        fixture.timers = Timers::default();
        assert!(fixture.due(15.0).is_empty());
        assert!(fixture.due(25.0).is_empty());
        assert_eq!(fixture.due(35.0), ["a"]);
    }

    #[test]
    fn expiring_session_cannot_be_renewed() {
        let mut fixture = TimedStore::new();
        fixture.make("a");
        let timers = SessionTimers::default();
        timers.start(&fixture.store);
        let session = fixture.store.session("a").unwrap().clone();
        assert!(timers.renew(&session));
        let later = Instant::now() + TTL * 2;
        assert_eq!(timers.timers.lock().take_due(later), ["a"]);
        assert!(!timers.renew(&session));
        assert_eq!(timers.count(), 0);
    }

    #[test]
    fn timers_of_destroyed_sessions_are_dropped() {
        let mut fixture = TimedStore::new();
        fixture.make("a");
        fixture.make("b");
        assert!(fixture.due(0.0).is_empty());
        fixture.apply(Command::SessionDestroy(SessionDestroy { id: "a".into(), authorized_node: None }));
        assert!(fixture.due(11.0).is_empty());
        assert_eq!(fixture.timers.deadlines.keys().collect::<Vec<_>>(), ["b"]);
        assert_eq!(fixture.timers.by_deadline.len(), 1);
    }

    /// Regression: restored sessions are older than the newest one seen, and got no timer until something else caused a
    /// scan.
    #[test]
    fn restored_sessions_get_timers_immediately() {
        let mut fixture = TimedStore::new();
        let timers = SessionTimers::default();
        fixture.make("old");
        let bytes = fixture.store.for_archive().snapshot();
        fixture.apply(Command::SessionDestroy(SessionDestroy { id: "old".into(), authorized_node: None }));
        fixture.make("younger");
        timers.start(&fixture.store);

        let id = [1; 16];
        fixture.apply(Command::RestorePart(RestorePart { id, sequence: 0, bytes, continues: false }));
        fixture.apply(Command::RestoreCommit(RestoreCommit { id, parts: 1 }));
        timers.start(&fixture.store);

        assert_eq!(timers.timers.lock().deadlines.keys().collect::<Vec<_>>(), ["old"]);
    }
}
