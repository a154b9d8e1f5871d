//! Keeps users' writes out of the [reserved folders](lictor_types::reserved_keys).
//!
//! Invariant: all of this happens before the log, so servers of every release apply the same entries.

use std::collections::BTreeSet;

use lictor_types::command::Effect;
use lictor_types::reserved_keys::{FOLDERS, folder_of, hidden_under, is_within};
use lictor_types::route_table::{HEADER_ROW, Scope};
use lictor_types::transaction::{KvOperation, TransactionKvVerb as Verb, TransactionOperation, TransactionResult};
use lictor_types::{ApiError, Command, Index, KvVerb, Requirement, Resource, Transaction, address_table};

use super::{Authorized, Rules};
use crate::kv_keys::after_prefix;
use crate::store::Store;

/// The folder that has the reserved ones.
const PARENT: &str = "lictor/";

/// How a command was rewritten, so that its caller gets the effect of the original.
#[doc(hidden)]
#[derive(Default)]
#[non_exhaustive]
pub struct Rewrite {
    is_single: bool,
    /// For each operation, the offset of the caller's that it comes from.
    origins: Vec<u64>,
    /// The reserved folders that the caller has named.
    named: Vec<&'static str>,
}

/// Requires the permissions for the reserved folders that `command` writes in.
pub(super) fn authorize(rules: &Rules, command: &Command) -> Result<(), ApiError> {
    let check = |key: &str, is_tree: bool| {
        let written = FOLDERS.iter().find(|(folder, _)| key.starts_with(folder) || is_tree && is_within(key, folder));
        written.map_or(Ok(()), |(_, resource)| rules.require(&Requirement::write(*resource, "")))
    };
    match command {
        Command::Kv(kv) => check(&kv.key, kv.verb == KvVerb::DeleteTree),
        Command::Transaction(transaction) => {
            let mut writes = transaction.operations.iter().filter(|it| !it.is_read()).filter_map(on_key);
            writes.try_for_each(|it| check(&it.key, it.verb == Verb::DeleteTree))
        }
        _ => Ok(()),
    }
}

/// The reserved folders in which `operations` name a key or a tree. Only their keys are among the results.
pub(crate) fn named_folders(operations: &[TransactionOperation]) -> Vec<&'static str> {
    let is_named = |folder: &&str| operations.iter().filter_map(on_key).any(|it| is_within(&it.key, folder));
    FOLDERS.into_iter().map(|(folder, _)| folder).filter(is_named).collect()
}

pub(crate) fn hide_results(results: &mut Vec<TransactionResult>, named: &[&str]) {
    let is_hidden = |key: &str| folder_of(key).is_some_and(|folder| !named.contains(&folder));
    results.retain(|result| !matches!(result, TransactionResult::Kv(entry) if is_hidden(&entry.key)));
}

impl Authorized<Command> {
    /// Replaces the deletion of a tree above reserved keys by deletions around them. The deletion of a tree inside a table
    /// takes its header too, so that no proxy loads the rest.
    #[doc(hidden)]
    pub fn spare_reserved_keys(&mut self, store: &Store) -> Rewrite {
        match &mut self.value {
            Command::Kv(kv) if kv.verb == KvVerb::DeleteTree => {
                if let Some(deletions) = replacement(store, &kv.key, &[], true) {
                    let operations = deletions.into_iter().map(TransactionOperation::Kv).collect();
                    self.value = Command::Transaction(Transaction::new(operations));
                }
                // A retry gets the effect of the first attempt, which may have been rewritten.
                Rewrite { is_single: true, ..Rewrite::default() }
            }
            Command::Transaction(transaction) => rewrite(store, transaction),
            _ => Rewrite::default(),
        }
    }
}

impl Rewrite {
    /// Turns the effect of the rewritten command into that of the original.
    pub fn restore(&self, effect: &mut Effect) {
        match effect {
            Effect::Transaction(_) if self.is_single => *effect = Effect::Applied,
            Effect::Transaction(outcome) => {
                hide_results(&mut outcome.results, &self.named);
                for error in &mut outcome.errors {
                    error.op_index = self.origins.get(error.op_index as usize).copied().unwrap_or(error.op_index);
                }
            }
            _ => {}
        }
    }
}

fn rewrite(store: &Store, transaction: &mut Transaction) -> Rewrite {
    let mut rewrite = Rewrite { named: named_folders(&transaction.operations), ..Rewrite::default() };
    let on_keys = || transaction.operations.iter().filter_map(on_key);
    if on_keys().all(|it| it.verb != Verb::DeleteTree) {
        return rewrite;
    }
    let own_keys: Vec<String> = on_keys().map(|it| it.key.clone()).collect();
    let mut needs = BTreeSet::new();
    for (origin, operation) in (0..).zip(std::mem::take(&mut transaction.operations)) {
        let tree = on_key(&operation).filter(|it| it.verb == Verb::DeleteTree);
        // Only the first is padded, which bounds the size of the entry.
        match tree.and_then(|tree| replacement(store, &tree.key, &own_keys, needs.is_empty())) {
            Some(deletions) => {
                let resource = |verb| if verb == Verb::DeleteTree { Resource::KeyPrefix } else { Resource::Key };
                needs.extend(deletions.iter().map(|it| Requirement::write(resource(it.verb), it.key.as_str())));
                transaction.operations.extend(deletions.into_iter().map(TransactionOperation::Kv));
            }
            None => transaction.operations.push(operation),
        }
        rewrite.origins.resize(transaction.operations.len(), origin);
    }
    if let Some(granted) = &mut transaction.granted {
        granted.extend(needs);
    }
    rewrite
}

/// What replaces the deletion of the tree `prefix`, if anything. It covers the stored keys and `own_keys`. With
/// `is_padded` it also covers the ASCII keys of concurrent writes, which `store` does not have yet.
fn replacement(store: &Store, prefix: &str, own_keys: &[String], is_padded: bool) -> Option<Vec<KvOperation>> {
    if let Some(header) = header_of(prefix) {
        return Some(vec![deletion(Verb::Delete, header), deletion(Verb::DeleteTree, prefix.to_owned())]);
    }
    let spared = hidden_under(prefix);
    spared.iter().find_map(|folder| store.kv.under(folder).next())?;
    // The prefixes from `prefix` down to each folder.
    let stems: BTreeSet<&str> =
        spared.iter().flat_map(|folder| (prefix.len()..folder.len()).map(|length| &folder[..length])).collect();
    let mut deletions = Vec::new();
    for stem in &stems {
        let next_of = |key: &str| key.strip_prefix(stem)?.chars().next();
        let mut branches: BTreeSet<char> = own_keys.iter().filter_map(|key| next_of(key)).collect();
        branches.extend((' '..='~').filter(|_| is_padded && stem.len() < PARENT.len()));
        let mut start = Some(format!("{stem}\0"));
        while let Some(next) = start.and_then(|start| next_of(store.kv.keys_from(&start).next()?)) {
            branches.insert(next);
            start = after_prefix(&format!("{stem}{next}"));
        }
        let trees = branches.into_iter().map(|next| format!("{stem}{next}"));
        let trees = trees.filter(|tree| spared.iter().all(|folder| !folder.starts_with(tree)));
        deletions.extend(trees.map(|tree| deletion(Verb::DeleteTree, tree)));
        deletions.extend((!stem.is_empty()).then(|| deletion(Verb::Delete, (*stem).to_owned())));
    }
    Some(deletions)
}

/// The header of the address table or the scope that `prefix` lies in.
fn header_of(prefix: &str) -> Option<String> {
    let of_addresses = prefix.starts_with(address_table::PREFIX).then(|| address_table::HEADER_KEY.to_owned());
    of_addresses.or_else(|| Some(Scope::of_key(prefix)?.0.key(HEADER_ROW)))
}

fn deletion(verb: Verb, key: String) -> KvOperation {
    KvOperation { verb, key, value: Vec::new(), flags: 0, index: Index(0), session: String::new() }
}

pub(super) fn on_key(operation: &TransactionOperation) -> Option<&KvOperation> {
    if let TransactionOperation::Kv(operation) = operation { Some(operation) } else { None }
}
