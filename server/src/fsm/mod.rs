//! The Raft state machine: applies committed batches, and takes and restores snapshots.

mod injected_faults;

use std::io::{self, Read, Write};
use std::sync::Arc;

use lictor_runtime::{Bug, Rng};
use lictor_state::published::Published;
use lictor_state::{Changes, ExtendedEnvelope, Store};
use lictor_types::{Command, Envelope, KvVerb, Outcome, Timestamp, encoding};
use tokio::runtime::{Handle, RuntimeFlavor};

use crate::monotonic_time::MonotonicTime;
use crate::raft::{SnapshotView, StateMachine};
use crate::state_hash::StateHasher;
use injected_faults::InjectedFaults;

/// The only writer of the published state. Raft calls it sequentially.
pub struct Fsm {
    published: Arc<Published>,
    hasher: Arc<StateHasher>,
    faults: InjectedFaults,
    time: Arc<MonotonicTime>,
}

impl Fsm {
    /// Creates the writer of `published`. It passes the state to `hasher` at each comparison marker and advances
    /// `time`.
    pub fn new(published: Arc<Published>, hasher: Arc<StateHasher>, time: Arc<MonotonicTime>, rng: &dyn Rng) -> Self {
        Self { published, hasher, faults: InjectedFaults::new(rng), time }
    }
}

/// A command of the log.
pub(crate) enum Entry {
    Released(Envelope),
    Extended(ExtendedEnvelope),
}

impl Entry {
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, String> {
        let extended = |error: String| encoding::decode(bytes).map(Self::Extended).map_err(|_| error);
        encoding::decode(bytes).map(Self::Released).or_else(|error| extended(error.to_string()))
    }

    /// The leader's wall clock.
    pub(crate) fn wall_time(&self) -> Timestamp {
        match self {
            Self::Released(envelope) => envelope.wall_time(),
            Self::Extended(envelope) => envelope.wall_time,
        }
    }
}

/// Returns whether a command changes few enough rows that readers and heartbeats may wait for it.
fn takes_a_moment(command: &Command) -> bool {
    match command {
        Command::Kv(it) => it.verb != KvVerb::DeleteTree,
        Command::Register(_) | Command::RegisterWithin(_) | Command::NodeLogin(_) | Command::ServiceClaim(_) => true,
        Command::Transaction(it) => crate::namespaces::is_pod_sized(it),
        _ => false,
    }
}

impl Fsm {
    fn apply_once(&self, envelopes: &mut [Entry], encoded: &[&[u8]], round: usize) -> Vec<Vec<u8>> {
        self.published.change(|store| {
            let mut changes = Changes::default();
            let mut outcomes = Vec::with_capacity(envelopes.len());
            let last = envelopes.len().saturating_sub(1);
            for (at, entry) in envelopes.iter_mut().enumerate() {
                let stamp = encoding::decode_extra(encoded[at]);
                let envelope = match entry {
                    Entry::Released(envelope) => envelope,
                    Entry::Extended(envelope) => {
                        let applied = store.apply_extended_stamped(envelope, stamp);
                        changes.merge(applied.changes);
                        outcomes.push(encoding::encode(&applied.outcome));
                        continue;
                    }
                };
                self.faults.spoil(envelope, round);
                let before = (at > 0 && at == last && Bug::BatchPartlyApplied.is_injected()).then(|| store.clone());
                let index = store.index();
                let applied = store.apply_stamped(envelope, stamp);
                if matches!(envelope.command, Command::StateCompare) && store.index() != index {
                    self.hasher.look(store);
                }
                changes.merge(applied.changes);
                if let Some(half) = self.faults.half(envelope, &applied.outcome) {
                    changes.merge(store.apply(&half).changes);
                }
                outcomes.push(encoding::encode::<Outcome>(&applied.outcome));
                if let Some(before) = before {
                    *store = before;
                }
            }
            self.time.observe(store.leader_time());
            (outcomes, self.faults.changes(changes))
        })
    }
}

impl StateMachine for Fsm {
    fn apply(&self, encoded: &[&[u8]]) -> Vec<Vec<u8>> {
        // The leader decoded this command before appending it, so it must come from a newer release. Skipping it would
        // diverge silently, whereas a stopped server can be rebuilt from its peers.
        let read = |bytes: &&[u8]| {
            Entry::decode(bytes)
                .unwrap_or_else(|error| panic!("a committed command cannot be read by this release: {error}"))
        };
        let mut envelopes: Vec<Entry> = encoded.iter().map(read).collect();
        let is_quick =
            envelopes.iter().all(|entry| matches!(entry, Entry::Released(it) if takes_a_moment(&it.command)));
        let rounds = self.faults.rounds();
        let mut apply =
            || (0..rounds).map(|round| self.apply_once(&mut envelopes, encoded, round)).last().unwrap_or_default();
        if is_quick {
            return apply();
        }
        // Publish a snapshot first, so that concurrent readers see the previous state instead of blocking.
        self.published.load();
        // Another thread takes over Raft's tasks meanwhile. A single-threaded runtime, as in the simulation, has none.
        if Handle::try_current().is_ok_and(|it| it.runtime_flavor() == RuntimeFlavor::MultiThread) {
            tokio::task::block_in_place(apply)
        } else {
            apply()
        }
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        Box::new(View(self.faults.frozen(Store::clone(&self.published.load()))))
    }

    fn restore(&self, from: &mut dyn Read) -> io::Result<()> {
        let mut bytes = Vec::new();
        from.read_to_end(&mut bytes)?;
        let bytes = self.faults.restored(bytes)?;
        let store = Store::restore(&bytes).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
        self.time.observe(store.leader_time());
        self.published.replace(store);
        Ok(())
    }
}

struct View(Store);

impl SnapshotView for View {
    fn write(&self, to: &mut dyn Write) -> io::Result<()> {
        self.0.write_snapshot(to)
    }
}
