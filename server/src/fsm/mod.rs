//! The Raft state machine: applies committed batches, and takes and restores snapshots.

mod injected_faults;

use std::io::{self, Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use lictor_runtime::{Bug, Rng};
use lictor_state::published::Published;
use lictor_state::{Applied, Changes, ExtendedEnvelope, Stamp, Store};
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
    /// Whether the last batch committed a restore.
    has_restored: AtomicBool,
}

impl Fsm {
    /// Creates the writer of `published`. It passes the state to `hasher` at each comparison marker and advances
    /// `time`.
    pub fn new(published: Arc<Published>, hasher: Arc<StateHasher>, time: Arc<MonotonicTime>, rng: &dyn Rng) -> Self {
        Self { published, hasher, faults: InjectedFaults::new(rng), time, has_restored: AtomicBool::new(false) }
    }
}

/// A command of the log.
pub(crate) enum Entry {
    Released(Envelope),
    Extended(ExtendedEnvelope),
}

impl Entry {
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, String> {
        match encoding::decode(bytes) {
            Ok(envelope) => Ok(Self::Released(envelope)),
            Err(error) => encoding::decode(bytes).map(Self::Extended).map_err(|_| error.to_string()),
        }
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
fn is_quick(command: &Command) -> bool {
    match command {
        Command::Kv(kv) => kv.verb != KvVerb::DeleteTree,
        Command::Register(_) | Command::RegisterWithin(_) | Command::NodeLogin(_) | Command::ServiceClaim(_) => true,
        Command::Transaction(transaction) => crate::namespaces::is_pod_sized(transaction),
        _ => false,
    }
}

impl Fsm {
    /// Applies the commands of one Raft entry as one change, so that readers see all of them or none.
    fn apply_batch(&self, entries: &mut [Entry], encoded: &[&[u8]], round: usize) -> Vec<Vec<u8>> {
        self.published.change(|store| {
            let mut changes = Changes::default();
            let mut outcomes = Vec::with_capacity(entries.len());
            let last = entries.len().saturating_sub(1);
            let restored_at = store.restored_at();

            for (position, entry) in entries.iter_mut().enumerate() {
                if matches!(entry, Entry::Released(Envelope { command: Command::StateCompare, .. }))
                    && encoding::decode_extra(encoded[position]) == Some(crate::features::REAPED_PREFIXES)
                {
                    store.begin_reaped_prefixes();
                }

                // The author, for the history of changes.
                let stamp = encoding::decode_extra(encoded[position]);
                let applied = match entry {
                    Entry::Released(envelope) => {
                        self.apply_released(store, envelope, stamp, round, position > 0 && position == last)
                    }
                    Entry::Extended(envelope) => store.apply_extended_stamped(envelope, stamp),
                };

                changes.merge(applied.changes);
                outcomes.push(encoding::encode::<Outcome>(&applied.outcome));
            }

            self.time.observe(store.leader_time());
            self.has_restored.store(store.restored_at() != restored_at, Ordering::Relaxed);
            (outcomes, self.faults.changes(changes))
        })
    }

    /// Applies one command of the released protocol. Only tests inject faults, and without them `round` and
    /// `is_last_of_several` have no effect.
    fn apply_released(
        &self,
        store: &mut Store,
        envelope: &mut Envelope,
        stamp: Option<Stamp<'_>>,
        round: usize,
        is_last_of_several: bool,
    ) -> Applied {
        self.faults.spoil(envelope, round);
        let undone_to = (is_last_of_several && Bug::BatchPartlyApplied.is_injected()).then(|| store.clone());

        let index_before = store.index();
        let mut applied = store.apply_stamped(envelope, stamp);
        // A repeated request takes no index, and starts no second comparison.
        if matches!(envelope.command, Command::StateCompare) && store.index() != index_before {
            self.hasher.look(store);
        }

        if let Some(half) = self.faults.half(envelope, &applied.outcome) {
            applied.changes.merge(store.apply(&half).changes);
        }
        if let Some(earlier) = undone_to {
            *store = earlier;
        }
        applied
    }
}

/// The leader decoded this command before appending it, so one that fails here must come from a newer release. Skipping
/// it would diverge silently, whereas a stopped server can be rebuilt from its peers.
fn decode_committed(bytes: &[u8]) -> Entry {
    Entry::decode(bytes).unwrap_or_else(|error| panic!("a committed command cannot be read by this release: {error}"))
}

impl StateMachine for Fsm {
    fn apply(&self, encoded: &[&[u8]]) -> Vec<Vec<u8>> {
        let mut entries: Vec<Entry> = encoded.iter().copied().map(decode_committed).collect();
        let are_quick =
            entries.iter().all(|entry| matches!(entry, Entry::Released(envelope) if is_quick(&envelope.command)));

        // One round, except under fault injection.
        let rounds = self.faults.rounds();
        let mut apply = || {
            let mut outcomes = Vec::new();
            for round in 0..rounds {
                outcomes = self.apply_batch(&mut entries, encoded, round);
            }
            outcomes
        };
        if are_quick {
            return apply();
        }

        // Publish a snapshot first, so that concurrent readers see the previous state instead of blocking.
        self.published.load();

        // Another thread takes over Raft's tasks meanwhile. A single-threaded runtime, as in the simulation, has none.
        if Handle::try_current().is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread) {
            tokio::task::block_in_place(apply)
        } else {
            apply()
        }
    }

    fn has_replaced_state(&self) -> bool {
        self.has_restored.load(Ordering::Relaxed)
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
