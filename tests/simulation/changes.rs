//! Checks the servers' history of changes against the acknowledged writes.

use std::collections::BTreeMap;

use lictor_state::Store;
use lictor_types::Index;
use lictor_types::history::{Change, HistoryQuery, LIMIT_MAX};

use crate::history::{Action, Operation, Output};
use crate::servers::Servers;

/// The keys of plain KV writes.
const PREFIXES: [&str; 3] = ["unique/", "register/", "counter/"];

fn all(store: &Store, until: Index) -> Vec<Change> {
    let mut query = HistoryQuery::default();
    query.limit = LIMIT_MAX;
    query.after = Some(Index(0));
    let mut changes = Vec::new();
    loop {
        let page = store.changes(&query, None, true);
        changes.extend(page.changes.into_iter().filter(|change| change.index <= until));
        if !page.more {
            return changes;
        }
        query.after = Some(page.next);
    }
}

/// Every server has each acknowledged write once, and no write more often than it was sent.
pub(crate) fn check(servers: &Servers, operations: &[Operation]) -> Result<(), String> {
    let states: Vec<_> = servers.states().into_iter().flatten().collect();
    let until = states.iter().map(|state| state.index()).min().unwrap_or_default();
    let histories: Vec<_> = states.iter().map(|state| all(state, until)).collect();
    let changes = histories.first().filter(|it| !it.is_empty()).ok_or("no change is recorded")?;
    if histories.iter().any(|other| other != changes) {
        return Err("the servers have recorded different changes".to_owned());
    }
    let is_plain = |key: &str| PREFIXES.iter().any(|prefix| key.starts_with(prefix));
    let mut recorded: BTreeMap<&str, Vec<Index>> = BTreeMap::new();
    for change in changes.iter().filter(|it| it.action == "set" && is_plain(&it.name)) {
        recorded.entry(&change.name).or_default().push(change.index);
    }
    let mut sent: BTreeMap<&str, usize> = BTreeMap::new();
    let is_set = |it: &&Operation| matches!(it.action, Action::Set(_) | Action::Cas { .. }) && is_plain(&it.key);
    for operation in operations.iter().filter(is_set).filter(|it| it.output != Output::NotApplied) {
        *sent.entry(&operation.key).or_default() += 1;
        let Output::Written(index) = operation.output else { continue };
        let count = recorded.get(&*operation.key).into_iter().flatten().filter(|it| **it == index).count();
        // Recording begins only when the leader has heard from every server.
        if count != 1 && (changes[0].index..=until).contains(&index) {
            return Err(format!("{operation:?} was acknowledged, and is recorded {count} times"));
        }
    }
    let excess = recorded.iter().find(|(key, indexes)| indexes.len() > sent.get(*key).copied().unwrap_or(0));
    excess.map_or(Ok(()), |(key, indexes)| Err(format!("{key} has more records than writes: {indexes:?}")))
}
