//! Operator-initiated snapshot restore. The new state is replicated through the log in parts, staged, and swapped in by
//! a single command.
//!
//! Invariants
//! - Staged data is invisible until the commit, and a commit with missing parts is rejected.
//! - The index never decreases. The restored state gets an index above both states', and no query returns a lower one.
//! - The cluster ID, the IDs of removed servers, the history of changes and the outcomes of recent requests are preserved.

use std::sync::Arc;
use std::time::Duration;

use lictor_types::archive::{RestoreCommit, RestorePart, TransferId};
use lictor_types::command::Effect;
use lictor_types::error::ErrorKind;
use lictor_types::{ApiError, Timestamp};
use minicbor::decode::Error as DecodeError;
use minicbor::encode::{Error as EncodeError, Write};
use minicbor::{Decode, Decoder, Encode, Encoder};

use crate::changes::{Changes, Commit};
use crate::store::Store;

/// Staged data is discarded after this long without a new part.
pub(crate) const STAGED_AGE_MAX: Duration = Duration::from_secs(10 * 60);
/// Maximum size of a row that spans several parts, in bytes.
pub(crate) const PENDING_BYTES_MAX: usize = 64 * 1024 * 1024;

/// A state that is being restored.
#[derive(Clone)]
pub(crate) struct Staged {
    id: TransferId,
    parts: u64,
    time: Timestamp,
    /// Buffered bytes of incomplete rows.
    pending: Vec<u8>,
    store: Store,
}

impl<C> Encode<C> for Staged {
    fn encode<W: Write>(&self, to: &mut Encoder<W>, _: &mut C) -> Result<(), EncodeError<W::Error>> {
        to.array(5)?.bytes(&self.id)?.u64(self.parts)?.u64(self.time.0)?;
        to.bytes(&self.pending)?.bytes(&self.store.snapshot())?;
        Ok(())
    }
}

impl<'b, C> Decode<'b, C> for Staged {
    fn decode(from: &mut Decoder<'b>, _: &mut C) -> Result<Self, DecodeError> {
        from.array()?;
        let id = from.bytes()?.try_into().map_err(|_| DecodeError::message("a restore ID must be 16 bytes"))?;
        let (parts, time) = (from.u64()?, Timestamp(from.u64()?));
        let pending = from.bytes()?.to_vec();
        let store = Store::restore(from.bytes()?).map_err(DecodeError::message)?;
        Ok(Self { id, parts, time, pending, store })
    }
}

fn conflict(text: String) -> ApiError {
    ApiError::new(ErrorKind::Conflict, text)
}

impl Store {
    /// The state to save in a backup, without the deduplication cache and staged data.
    pub fn for_archive(&self) -> Self {
        Self { replies: Default::default(), extended_replies: Arc::default(), staged: None, ..self.clone() }
    }

    /// The state as a release without the history of changes has it.
    pub(crate) fn without_history(&self) -> Self {
        let strip = |it: &Arc<Staged>| Arc::new(Staged { store: it.store.without_history(), ..Staged::clone(it) });
        let mut state = Self { history: Default::default(), staged: self.staged.as_ref().map(strip), ..self.clone() };

        // A server of 0.5.0 has neither.
        state.kv.reaped_prefixes = None;
        state.extended_replies = Arc::default();

        // A server of 0.4.0 drops these too.
        if let Some(issuer) = &mut state.cluster.issuer {
            Arc::make_mut(issuer).warnings = None;
        }
        state
    }

    pub(crate) fn restore_part(&mut self, commit: &mut Commit, part: &RestorePart) -> Result<Effect, ApiError> {
        if part.sequence == 0 {
            let store = Self::new();
            self.staged =
                Some(Arc::new(Staged { id: part.id, parts: 0, time: commit.now, pending: Vec::new(), store }));
        }
        let staged = self.staged.as_mut().filter(|staged| staged.id == part.id && staged.parts == part.sequence);
        let Some(staged) = staged.map(Arc::make_mut) else {
            return Err(conflict(format!(
                "restore part {} is out of sequence: another restore has started, or more than \
                 {STAGED_AGE_MAX:?} passed between two parts",
                part.sequence
            )));
        };
        if staged.pending.len() + part.bytes.len() > PENDING_BYTES_MAX {
            self.staged = None;
            return Err(ApiError::failed(format!("a row of the snapshot has more than {PENDING_BYTES_MAX} bytes")));
        }
        staged.parts += 1;
        staged.time = commit.now;
        staged.pending.extend_from_slice(&part.bytes);
        if !part.continues {
            let rows = std::mem::take(&mut staged.pending);
            if let Err(error) = staged.store.read_part(&rows) {
                self.staged = None;
                return Err(ApiError::failed(error.to_string()));
            }
        }
        Ok(Effect::Applied)
    }

    pub(crate) fn restore_commit(&mut self, commit: &mut Commit, what: &RestoreCommit) -> Result<Effect, ApiError> {
        let is_complete = |staged: &Arc<Staged>| {
            staged.id == what.id && staged.parts == what.parts && what.parts > 0 && staged.pending.is_empty()
        };
        let Some(staged) = self.staged.take_if(|staged| is_complete(staged)) else {
            return Err(conflict(format!("cannot commit the restore: not all of its {} parts are staged", what.parts)));
        };
        let mut next = Arc::unwrap_or_clone(staged).store;
        commit.at = commit.at.max(next.index.next());
        commit.changes = Changes::everything();
        next.index = commit.at;
        next.floor = commit.at;
        next.leader_time = next.leader_time.max(self.leader_time);
        next.replies = std::mem::take(&mut self.replies);
        next.extended_replies = std::mem::take(&mut self.extended_replies);
        next.staged = None;
        next.history = self.history.merged(std::mem::take(&mut next.history), next.leader_time);
        next.cluster.identity = self.cluster.identity.take().or(next.cluster.identity);
        if next.cluster.authority.is_none() {
            next.cluster.authority = self.cluster.authority.take();
            next.cluster.issuer = self.cluster.issuer.take();
            next.cluster.issuer_index = self.cluster.issuer_index;
            next.cluster.written_ca_config = self.cluster.written_ca_config.take();
        }
        next.cluster.removed_servers.extend(self.cluster.removed_servers.iter().cloned());
        *self = next;
        Ok(Effect::Applied)
    }

    pub(crate) fn restore_abort(&mut self, id: &TransferId) -> Effect {
        match self.staged.take_if(|staged| staged.id == *id) {
            Some(_) => Effect::Applied,
            None => Effect::NotApplied,
        }
    }

    /// Discards the staged data of an abandoned restore.
    pub(crate) fn reap_staged(&mut self) {
        let now = self.leader_time;
        drop(self.staged.take_if(|staged| now.since(staged.time) > STAGED_AGE_MAX));
    }
}

#[cfg(test)]
mod tests {
    use lictor_types::command::{ClusterIdentity, KvCommand, KvVerb};
    use lictor_types::{Command, Envelope, Index, Query};

    use super::*;
    use crate::access::{Authorized, LeaderTask};
    use crate::snapshot_chunks::Parts;

    struct Driver {
        store: Store,
        requests: u64,
        time: u64,
    }

    impl Driver {
        fn new(time: u64) -> Self {
            Self { store: Store::new(), requests: time << 32, time }
        }

        fn apply(&mut self, command: Command) -> (Index, Effect) {
            self.requests += 1;
            let mut request_id = [0; 16];
            request_id[..8].copy_from_slice(&self.requests.to_be_bytes());
            let outcome = self
                .store
                .apply(&Envelope { request_id, leader_time: Timestamp(self.time), command, ahead: None })
                .outcome;
            (outcome.index, outcome.effect)
        }

        fn put(&mut self, key: &str, value: &[u8]) {
            let command = KvCommand { verb: KvVerb::Set, key: key.into(), value: value.to_vec(), flags: 0 };
            self.apply(Command::Kv(command));
        }

        fn part(&mut self, id: u8, sequence: u64, bytes: &[u8], continues: bool) -> Effect {
            let part = RestorePart { id: [id; 16], sequence, bytes: bytes.to_vec(), continues };
            self.apply(Command::RestorePart(part)).1
        }

        fn commit(&mut self, id: u8, parts: u64) -> (Index, Effect) {
            self.apply(Command::RestoreCommit(RestoreCommit { id: [id; 16], parts }))
        }

        fn index_of(&self, key: &str) -> Index {
            let query = Authorized::system(LeaderTask::Reconcile, Query::KvGet(key.into()));
            self.store.answer(&query).index
        }
    }

    fn name(id: &str) -> Command {
        Command::ClusterInitialize(ClusterIdentity { cluster_id: id.into(), seal_key_id: "k".into() })
    }

    #[test]
    fn chunked_restore_is_atomic_and_advances_index() {
        let mut source = Driver::new(1);
        source.apply(name("old"));
        (0..300).for_each(|number| source.put(&format!("k/{number}"), &[7; 100]));
        let bytes = source.store.for_archive().snapshot();
        let parts: Vec<Vec<u8>> = Parts::new(&bytes[..], 4096).collect::<Result<_, _>>().unwrap();
        assert!(parts.len() > 5, "{}", parts.len());

        let mut target = Driver::new(2);
        target.apply(name("new"));
        target.apply(Command::ServerRemoved("gone".into()));
        target.put("k/0", b"other");
        target.put("only-here", b"x");
        let mut sequence = 0;
        for part in &parts {
            // Send each part in two halves, as for a row larger than a log entry.
            let (first, second) = part.split_at(part.len() / 2);
            assert_eq!(target.part(1, sequence, first, true), Effect::Applied);
            assert_eq!(
                target.commit(1, sequence + 1).1,
                Effect::Refused(conflict(format!(
                    "cannot commit the restore: not all of its {} parts are staged",
                    sequence + 1
                )))
            );
            assert_eq!(target.part(1, sequence + 1, second, false), Effect::Applied);
            sequence += 2;
            assert!(target.store.kv.get("only-here").is_some(), "seen before the commit");
            // A server that joins mid-restore also receives the staged data.
            let copy = Store::restore(&target.store.snapshot()).unwrap();
            assert!(copy.snapshot() == target.store.snapshot());
            target.store = copy;
        }
        let before = target.store.index();
        let (at, effect) = target.commit(1, sequence);
        assert_eq!(effect, Effect::Applied);
        assert!(at > before && at > source.store.index(), "{at:?} is not above {before:?}");
        assert_eq!(target.store.index(), at);
        assert!(target.store.kv.get("only-here").is_none());
        assert_eq!(target.store.kv.get("k/0"), source.store.kv.get("k/0"));
        assert_eq!(target.store.cluster().unwrap().cluster_id, "new");
        assert!(target.store.is_removed_server("gone"));
        assert_eq!((target.index_of("k/0"), target.index_of("absent")), (at, at));
        target.put("k/0", b"later");
        assert!(target.index_of("k/0") > at);
    }

    #[test]
    fn restore_rejects_misordered_or_foreign_parts_and_expires() {
        let mut target = Driver::new(1);
        let empty = [0xa0];
        assert!(matches!(target.part(1, 1, &empty, false), Effect::Refused(_)));
        assert_eq!(target.part(1, 0, &empty, false), Effect::Applied);
        assert!(matches!(target.part(2, 1, &empty, false), Effect::Refused(_)));
        assert!(matches!(target.part(1, 2, &empty, false), Effect::Refused(_)));
        assert!(matches!(target.commit(2, 1).1, Effect::Refused(_)));
        assert_eq!(target.part(2, 0, &empty, false), Effect::Applied, "a new one takes the place of another");
        assert!(matches!(target.commit(1, 1).1, Effect::Refused(_)));
        assert_eq!(target.apply(Command::RestoreAbort([1; 16])).1, Effect::NotApplied);
        assert_eq!(target.apply(Command::RestoreAbort([2; 16])).1, Effect::Applied);
        assert!(matches!(target.commit(2, 1).1, Effect::Refused(_)));
        assert_eq!(target.part(3, 0, &empty, false), Effect::Applied);
        target.time += STAGED_AGE_MAX.as_millis() as u64 + 1;
        assert!(matches!(target.commit(3, 1).1, Effect::Refused(_)), "too old");
        assert!(matches!(target.part(4, 0, b"not a snapshot", false), Effect::Refused(_)));
        assert!(target.store.staged.is_none());
    }
}
