//! Keeps the values of conditional writes that have already lost out of the Raft log.
//!
//! Such a write is replaced by a small one with the same outcome in any state. That one still passes the log under the
//! same request ID, so a retry of a write that has won gets its first outcome.

use lictor_types::command::Effect;
use lictor_types::transaction::{KvOperation, TransactionKvVerb as Verb};
use lictor_types::{Command, Index, KvVerb, Timestamp, Transaction};

use super::Authorized;
use super::reserved_keys::on_key;
use crate::changes::Commit;
use crate::store::Store;

/// Smaller values cost no more than the page that an entry takes anyway.
const LARGE_BYTES: usize = 4096;

impl Authorized<Command> {
    /// Whether this is a conditional write of large values to the KV store.
    #[doc(hidden)]
    pub fn is_large_and_conditional(&self) -> bool {
        match &self.value {
            Command::Kv(kv) => {
                kv.value.len() >= LARGE_BYTES && matches!(kv.verb, KvVerb::Cas(_) | KvVerb::Lock(_) | KvVerb::Unlock(_))
            }
            Command::Transaction(transaction) => {
                let bytes: usize = on_keys(transaction).map(|kv| kv.value.len()).sum();
                bytes >= LARGE_BYTES && on_keys(transaction).any(|kv| is_conditional(kv.verb))
            }
            _ => false,
        }
    }

    /// The first key that such a write both tests and writes. Transactions that only share a guard can all win.
    #[doc(hidden)]
    pub fn contested_key(&self) -> Option<&str> {
        match &self.value {
            Command::Kv(kv) => Some(&kv.key),
            Command::Transaction(transaction) => {
                let is_written = |key: &str| on_keys(transaction).any(|kv| kv.key == key && !kv.value.is_empty());
                on_keys(transaction).find(|kv| is_conditional(kv.verb) && is_written(&kv.key)).map(|kv| kv.key.as_str())
            }
            _ => None,
        }
    }

    /// Drops the values if the write fails in `store`, which must be current. Returns whether it does.
    #[doc(hidden)]
    pub fn forfeit_if_lost(&mut self, store: &Store, leader_time: Timestamp) -> bool {
        let mut commit = Commit::new(store.index.next(), leader_time, leader_time);
        let effect = store.clone().dispatch(&mut commit, &self.value);

        match (&mut self.value, effect) {
            (Command::Kv(kv), Ok(Effect::NotApplied)) => {
                // No key ever has this index.
                kv.verb = KvVerb::Cas(Index(u64::MAX));
                kv.value = Vec::new();
                true
            }
            (Command::Transaction(transaction), Ok(Effect::Transaction(outcome))) if !outcome.errors.is_empty() => {
                transaction.operations = Vec::new();
                transaction.denied = outcome.errors;
                true
            }
            _ => false,
        }
    }
}

fn on_keys(transaction: &Transaction) -> impl Iterator<Item = &KvOperation> {
    transaction.operations.iter().filter_map(on_key)
}

fn is_conditional(verb: Verb) -> bool {
    !matches!(verb, Verb::Set | Verb::Delete | Verb::DeleteTree | Verb::GetTree | Verb::GetOrEmpty)
}
