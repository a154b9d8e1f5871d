//! Lock clients. They create, renew, destroy and abandon sessions, and acquire locks with them.
//!
//! A session belongs to one client and one lock. It may expire only after its TTL, and is certainly invalid once its
//! client destroys it or fails its check. The lock model defines the consequences.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use lictor_runtime::{Rng, SeededRng};
use lictor_tests::linearizability::{
    self, BUDGET, DelayedLockInput, DelayedLockOutput, SessionEnd, SessionNumber, Verdict,
};
use lictor_types::command::{Effect, KvCommand};
use lictor_types::rpc::{Operation, Report};
use lictor_types::session::{SessionBehavior, SessionDestroy};
use lictor_types::transaction::{KvOperation, TransactionKvVerb, TransactionOperation};
use lictor_types::{
    Answer, CheckStatus, Command, Consistency, HealthCheck, Index, KvEntry, KvVerb, Outcome, Query, Session,
    Transaction,
};
use parking_lot::Mutex;
use tokio::time::sleep;

use crate::clients::{ClientContext, registration};
use crate::history::{History, Locks};
use crate::invariants::Findings;
use crate::reach::Reach;
use crate::trace::Trace;

/// Key prefix of the locks.
pub(crate) const PREFIX: &str = "locks/";
/// Search budget per lock. These histories have little concurrency, and a non-linearizable one should not exhaust
/// memory.
const SEARCH: usize = BUDGET / 10;
/// Number of locks shared by all clients.
const LOCKS: u64 = 2;
/// The shortest and the longest TTL of a session.
const TTL_LEAST: Duration = Duration::from_secs(2);
/// See [`TTL_LEAST`].
pub(crate) const TTL_MOST: Duration = Duration::from_secs(5);
/// The lock-delay of the sessions that have one.
const DELAY: Duration = Duration::from_secs(4);
/// Servers count delays in whole milliseconds.
const DELAY_STEP: Duration = Duration::from_millis(1);

/// Clients wait for expiry only for sessions with at most this TTL.
const LINGER_MOST: Duration = Duration::from_secs(3);
/// Time from the leader starting to expire a session until it is gone.
const DYING: Duration = Duration::from_millis(12);

/// A session that its client considers valid.
#[derive(Clone, Debug)]
struct Live {
    number: SessionNumber,
    ttl: Duration,
    deletes: bool,
    delay: bool,
    /// Whether the session is bound to a health check.
    checked: bool,
    /// The earliest time at which the session may expire.
    earliest: u64,
}

impl Live {
    fn id(&self) -> String {
        id(self.number)
    }

    /// The model input for this session's invalidation, no earlier than `earliest`.
    fn end(&self, earliest: u64) -> DelayedLockInput {
        let delay = if self.delay { (DELAY - DELAY_STEP).as_nanos() as u64 } else { 0 };
        DelayedLockInput::End(SessionEnd { session: self.number, earliest, delay, deletes: self.deletes })
    }
}

fn id(number: SessionNumber) -> String {
    format!("00000000-0000-4000-8000-{number:012}")
}

fn number(id: &str) -> Option<SessionNumber> {
    id.rsplit('-').next()?.parse().ok()
}

/// The outcome of a lock or session write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LockOutcome {
    Done,
    Refused,
    /// The session no longer exists.
    Gone,
    Unknown,
}

/// A client of locks.
pub(crate) struct Locker {
    number: usize,
    reach: Arc<Reach>,
    history: History,
    rng: SeededRng,
    trace: Trace,
    mine: Mutex<Mine>,
}

#[derive(Default)]
struct Mine {
    sessions: BTreeMap<String, Live>,
    /// Abandoned sessions that are still bound to the check.
    forgotten: Vec<(String, Live)>,
    /// The node for new sessions. Replaced whenever the state of its check becomes unknown.
    node: u64,
    is_registered: bool,
}

impl Mine {
    /// Takes all sessions that may still exist.
    fn take(&mut self) -> Vec<(String, Live)> {
        let mut all = std::mem::take(&mut self.forgotten);
        all.extend(std::mem::take(&mut self.sessions));
        all
    }
}

impl Locker {
    pub(crate) fn new(context: &ClientContext, number: usize, reach: Arc<Reach>, rng: SeededRng) -> Self {
        Self {
            number,
            reach,
            history: context.history.clone(),
            rng,
            trace: context.trace.clone(),
            mine: Mutex::default(),
        }
    }

    /// Runs a random operation on a random lock.
    pub(crate) async fn one(&self) {
        let lock = format!("{PREFIX}{}", self.rng.below(LOCKS));
        let live = self.mine.lock().sessions.get(&lock).cloned();
        let Some(live) = live else { return self.make(&lock).await };
        match self.rng.below(100) {
            0..36 => self.acquire(&lock, &live).await,
            36..50 => self.release(&lock, &live).await,
            50..60 => self.holder(&lock, Consistency::Consistent).await,
            60..68 => self.holder(&lock, Consistency::Default).await,
            68..88 => self.renew(&lock, &live).await,
            88..94 => self.end(&lock, &live).await,
            94..97 if live.ttl <= LINGER_MOST => self.linger(&lock, &live).await,
            _ => self.forget(&lock, &live),
        }
    }

    fn node(&self) -> String {
        format!("locker-{}-{}", self.number, self.mine.lock().node)
    }

    async fn make(&self, lock: &str) {
        let checked = self.rng.below(4) == 0;
        let is_registered = self.mine.lock().is_registered;
        if (checked || !is_registered) && !self.register(CheckStatus::Passing).await {
            return;
        }
        self.mine.lock().is_registered = true;
        let least = TTL_LEAST.as_millis() as u64;
        let ttl = Duration::from_millis(least + self.rng.below(TTL_MOST.as_millis() as u64 - least));
        let (deletes, delay) = (self.rng.below(4) == 0, self.rng.below(2) == 0);
        let number = self.history.fresh();
        let session = Session {
            id: id(number),
            name: String::new(),
            node: self.node().parse().expect("a legal name"),
            lock_delay: if delay { DELAY.as_nanos() as u64 } else { 0 },
            behavior: if deletes { SessionBehavior::Delete } else { SessionBehavior::Release },
            ttl: format!("{}ms", ttl.as_millis()),
            node_checks: if checked { vec!["mood".into()] } else { Vec::new() },
            service_checks: Vec::new(),
            create_index: Index(0),
            modify_index: Index(0),
        };
        let began = self.history.now();
        match self.change(&format!("session {number}"), Command::SessionCreate(session)).await {
            LockOutcome::Done => {}
            LockOutcome::Unknown => return,
            result => return self.history.broken(format!("the session {number} was made with {result:?}")),
        }
        let live = Live { number, ttl, deletes, delay, checked, earliest: began + ttl.as_nanos() as u64 };
        self.mine.lock().sessions.insert(lock.to_owned(), live);
    }

    /// Registers this client's node with its check.
    async fn register(&self, status: CheckStatus) -> bool {
        let node = self.node();
        let output = self.history.fresh().to_string();
        let mut registration = registration(&node);
        registration.check = Some(HealthCheck::new("mood".parse().expect("a legal id"), "mood", status, &output));
        let result = self.change(&format!("{node} {status}"), Command::Register(Box::new(registration))).await;
        if !matches!(result, LockOutcome::Done | LockOutcome::Unknown) {
            self.history.broken(format!("the registration of {node} ended with {result:?}"));
        }
        result == LockOutcome::Done
    }

    async fn acquire(&self, lock: &str, live: &Live) {
        let began = self.history.now();
        let value = self.history.fresh().to_string().into_bytes();
        let command = if self.rng.below(3) == 0 {
            let key = KvOperation {
                verb: TransactionKvVerb::Lock,
                key: lock.to_owned(),
                value,
                flags: 0,
                index: Index(0),
                session: live.id(),
            };
            Command::Transaction(Transaction::new(vec![TransactionOperation::Kv(key)]))
        } else {
            Command::Kv(KvCommand { verb: KvVerb::Lock(live.id()), key: lock.to_owned(), value, flags: 0 })
        };
        let result = self.change(&format!("{lock} for {}", live.number), command).await;
        let output = match result {
            LockOutcome::Done => Some(DelayedLockOutput::Granted),
            LockOutcome::Refused => Some(DelayedLockOutput::Refused),
            LockOutcome::Gone => return self.is_gone(lock, live, true),
            LockOutcome::Unknown => None,
        };
        let responded_at = self.history.now();
        self.history.lock(lock, DelayedLockInput::Acquire(live.number, responded_at), began, output);
    }

    async fn release(&self, lock: &str, live: &Live) {
        let began = self.history.now();
        let value = self.history.fresh().to_string().into_bytes();
        let command = KvCommand { verb: KvVerb::Unlock(live.id()), key: lock.to_owned(), value, flags: 0 };
        let output = match self.change(&format!("{lock} from {}", live.number), Command::Kv(command)).await {
            LockOutcome::Done => Some(DelayedLockOutput::Done),
            LockOutcome::Refused | LockOutcome::Gone => Some(DelayedLockOutput::Refused),
            LockOutcome::Unknown => None,
        };
        self.history.lock(lock, DelayedLockInput::Release(live.number), began, output);
    }

    async fn holder(&self, lock: &str, consistency: Consistency) {
        let Some(handle) = self.reach.handle().await else { return };
        let began = self.history.now();
        let Some(read) = self.reach.query(&handle, Query::KvGet(lock.to_owned()), consistency).await else { return };
        let Answer::KvEntry(entry) = read.answer else { return };
        let held = held(entry.as_ref());
        self.trace.note(|| format!("client {} {lock} {held:?}", self.number));
        self.history.lock(lock, DelayedLockInput::Holder, began, Some(held));
    }

    async fn renew(&self, lock: &str, live: &Live) {
        let Some(handle) = self.reach.handle().await else { return };
        let began = self.history.now();
        let report = self.reach.operate(&handle, Operation::RenewSession(live.id())).await;
        self.trace.note(|| format!("client {} renews {}: {report:?}", self.number, live.number));
        match report {
            Some(Report::Session(Some(_))) => {
                let earliest = began + live.ttl.as_nanos() as u64;
                let mut mine = self.mine.lock();
                mine.sessions.insert(lock.to_owned(), Live { earliest: earliest.max(live.earliest), ..live.clone() });
            }
            // The session is expiring or has expired.
            Some(Report::Session(None)) => self.is_gone(lock, live, false),
            Some(other) => self.history.broken(format!("a renewal returned {other:?}")),
            None => {}
        }
    }

    /// Renews a session just as it expires. A successful renewal must still be honoured.
    async fn linger(&self, lock: &str, live: &Live) {
        let renewed = live.earliest - live.ttl.as_nanos() as u64;
        let dies = renewed + (live.ttl * 19 / 10).as_nanos() as u64;
        let around = self.rng.below(DYING.as_nanos() as u64);
        let now = self.history.now();
        sleep(Duration::from_nanos((dies + around).saturating_sub(now))).await;
        self.renew(lock, live).await;
    }

    /// Invalidates a session by destroying it or failing its check.
    async fn end(&self, lock: &str, live: &Live) {
        self.mine.lock().sessions.remove(lock);
        let began = self.history.now();
        let is_over = if live.checked && self.rng.below(2) == 0 {
            let is_over = self.register(CheckStatus::Critical).await;
            let mut mine = self.mine.lock();
            // Every session bound to the check is invalidated, including abandoned ones.
            let (hang, free): (Vec<_>, Vec<_>) = mine.take().into_iter().partition(|(_, its)| its.checked);
            mine.sessions.extend(free);
            for (other, its) in hang {
                let began = began.min(its.earliest);
                self.history.lock(&other, its.end(began), began, None);
            }
            if !is_over {
                mine.node += 1;
                mine.is_registered = false;
            }
            is_over
        } else {
            let destroy = SessionDestroy { id: live.id(), authorized_node: None };
            self.change(&format!("the end of {}", live.number), Command::SessionDestroy(destroy)).await
                == LockOutcome::Done
        };
        let output = is_over.then_some(DelayedLockOutput::Done);
        self.history.lock(lock, live.end(began.min(live.earliest)), began.min(live.earliest), output);
    }

    /// Abandons a session, which expires after its TTL.
    fn forget(&self, lock: &str, live: &Live) {
        let mut mine = self.mine.lock();
        mine.sessions.remove(lock);
        if live.checked {
            // Its check may still invalidate it sooner.
            mine.forgotten.push((lock.to_owned(), live.clone()));
        } else {
            self.history.lock(lock, live.end(live.earliest), live.earliest, None);
        }
    }

    /// Abandons all sessions.
    pub(crate) fn leave(&self) {
        for (lock, live) in self.mine.lock().take() {
            self.history.lock(&lock, live.end(live.earliest), live.earliest, None);
        }
    }

    /// Handles a response that the session is gone or about to be.
    fn is_gone(&self, lock: &str, live: &Live, for_certain: bool) {
        self.mine.lock().sessions.remove(lock);
        let now = self.history.now();
        if now < live.earliest {
            let by = Duration::from_nanos(live.earliest - now);
            self.history
                .broken(format!("the session {} with a TTL of {:?} ended {by:?} too early", live.number, live.ttl));
        }
        let began = live.earliest.min(now);
        self.history.lock(lock, live.end(began), began, for_certain.then_some(DelayedLockOutput::Done));
    }

    async fn change(&self, what: &str, command: Command) -> LockOutcome {
        let Some(handle) = self.reach.handle().await else { return LockOutcome::Unknown };
        self.trace.note(|| format!("client {} {what}", self.number));
        let outcome = self.reach.send(&handle, command).await;
        let result = lock_outcome(outcome.as_ref());
        self.trace.note(|| format!("client {} {what} = {result:?}", self.number));
        if let (LockOutcome::Unknown, Some(outcome)) = (result, outcome) {
            self.history.broken(format!("{what} returned {outcome:?}"));
        }
        result
    }
}

fn lock_outcome(outcome: Option<&Outcome>) -> LockOutcome {
    let is_gone = |text: &str| text.starts_with("invalid session");
    match outcome.map(|outcome| &outcome.effect) {
        Some(Effect::Applied) => LockOutcome::Done,
        Some(Effect::NotApplied) => LockOutcome::Refused,
        Some(Effect::Refused(rejection)) if is_gone(&rejection.text) => LockOutcome::Gone,
        Some(Effect::Transaction(it)) => match it.errors.first() {
            None => LockOutcome::Done,
            Some(error) if is_gone(&error.what) => LockOutcome::Gone,
            Some(error) if error.what.starts_with("failed to lock key") => LockOutcome::Refused,
            Some(_) => LockOutcome::Unknown,
        },
        Some(Effect::Refused(_) | Effect::Unassigned(_)) | None => LockOutcome::Unknown,
    }
}

fn held(entry: Option<&KvEntry>) -> DelayedLockOutput {
    let holder = entry.and_then(|entry| entry.session.as_deref());
    DelayedLockOutput::Held(holder.map(|id| number(id).unwrap_or_default()), entry.map_or(0, |entry| entry.lock_index))
}

/// Checks the lock histories against the final entries.
pub(crate) fn check(locks: Locks, entries: &[KvEntry], findings: &mut Findings) {
    for (lock, mut operations) in locks {
        let output = Some(held(entries.iter().find(|entry| entry.key == lock)));
        let last = linearizability::Operation {
            input: DelayedLockInput::Holder,
            output,
            began: u64::MAX - 1,
            ended: Some(u64::MAX),
        };
        operations.push(last);
        match linearizability::check(&operations, SEARCH) {
            Verdict::Linearizable => {}
            Verdict::Unknown => findings.undecided += 1,
            Verdict::Broken(_) => {
                let parts = BTreeMap::from([(lock, operations)]);
                findings.broken.extend(linearizability::check_parts(&parts, SEARCH));
            }
        }
    }
}
