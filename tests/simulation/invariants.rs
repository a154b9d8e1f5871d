//! Invariants of a history and its final state.

use std::collections::{BTreeMap, BTreeSet};

use lictor_types::{Index, KvEntry};

use crate::history::{Action, Operation, Output};
use crate::linearizable::{self, Verdict};

/// Time, whether this is the operation's end, and the index that it returned.
type IndexEvent = (u64, bool, Index);

/// The result of checking a history.
#[derive(Default)]
pub(crate) struct Findings {
    pub(crate) broken: Vec<String>,
    /// Number of keys whose history exhausted the search budget.
    pub(crate) undecided: usize,
}

/// Checks `operations` against the final entries.
pub(crate) fn check(operations: &[Operation], entries: &[KvEntry]) -> Findings {
    let mut findings = Findings::default();
    let mut by_key: BTreeMap<&str, Vec<Operation>> = BTreeMap::new();
    for operation in operations {
        by_key.entry(&operation.key).or_default().push(operation.clone());
    }
    let entries: BTreeMap<&str, &KvEntry> = entries.iter().map(|entry| (&*entry.key, entry)).collect();
    for (key, operations) in by_key {
        let entry = entries.get(key).copied();
        indexes_of_reads(key, &operations, &mut findings);
        if key.starts_with("unique/") {
            unique_key(&operations, entry, &mut findings);
            continue;
        }
        if key.starts_with("counter/") {
            counter(key, &operations, entry, &mut findings);
        }
        let checked: Vec<Operation> = operations.into_iter().filter(|it| it.stale_at.is_none()).collect();
        match linearizable::check(&checked) {
            Verdict::Linearizable => {}
            Verdict::Unknown => findings.undecided += 1,
            Verdict::Broken(explained) => {
                let at = (0..checked.len()).find(|at| checked[*at].ended.is_some() && !explained.contains(at));
                let at = at.unwrap_or_default();
                let from = checked.len().min(at + 1).saturating_sub(8);
                let near: Vec<String> = checked[from..=at].iter().map(|it| format!("    {it:?}")).collect();
                let text = format!("{key} is not linearizable around the last of these:\n{}", near.join("\n"));
                findings.broken.push(text);
            }
        }
    }
    indexes_of_writes(operations, &mut findings);
    findings
}

/// Checks that every acknowledged write survives.
fn unique_key(operations: &[Operation], entry: Option<&KvEntry>, findings: &mut Findings) {
    for operation in operations {
        let (Action::Set(value), Output::Written(index)) = (operation.action, operation.output) else { continue };
        let is_right =
            entry.is_some_and(|entry| entry.value == value.to_string().into_bytes() && entry.modify_index == index);
        if !is_right {
            let there = entry.map(|entry| entry.modify_index);
            findings.broken.push(format!("{operation:?} was acknowledged, and its key has index {there:?} at the end"));
        }
    }
}

/// Checks that the counter rose once per successful CAS and at most once per CAS with an unknown outcome.
fn counter(key: &str, operations: &[Operation], entry: Option<&KvEntry>, findings: &mut Findings) {
    let count = |select: fn(&Output) -> bool| {
        operations.iter().filter(|it| matches!(it.action, Action::Cas { .. }) && select(&it.output)).count() as u64
    };
    let (written, unknown) = (count(|it| matches!(it, Output::Written(_))), count(|it| matches!(it, Output::Unknown)));
    let counted = entry.map_or(0, |entry| entry.flags);
    if counted < written || counted > written + unknown {
        findings.broken.push(format!(
            "{key} was counted up {written} times for certain and {unknown} times perhaps, but stands at {counted}"
        ));
    }
}

/// Checks that read indexes are monotonic: globally for default and consistent reads, and per server incarnation for
/// stale reads.
fn indexes_of_reads(key: &str, operations: &[Operation], findings: &mut Findings) {
    let mut by_server: BTreeMap<_, Vec<IndexEvent>> = BTreeMap::new();
    for operation in operations {
        if let (Output::Read { index, .. }, Some(ended)) = (operation.output, operation.ended) {
            let server_events = by_server.entry(operation.stale_at).or_default();
            server_events.extend([(operation.began, false, index), (ended, true, index)]);
        }
    }
    for (server, mut events) in by_server {
        events.sort_unstable();
        let mut greatest = Index(1);
        for (_, is_end, index) in events {
            if is_end {
                greatest = greatest.max(index);
            } else if index < greatest {
                findings.broken.push(format!("{key} had index {greatest} and then {index} for a reader at {server:?}"));
            }
        }
    }
}

/// Checks that write indexes are unique and follow real-time order.
fn indexes_of_writes(operations: &[Operation], findings: &mut Findings) {
    let mut events: Vec<IndexEvent> = Vec::new();
    let mut seen = BTreeSet::new();
    for operation in operations {
        if let (Output::Written(index), Some(ended)) = (operation.output, operation.ended) {
            if !seen.insert(index) {
                findings.broken.push(format!("two writes were acknowledged at index {index}, one is {operation:?}"));
            }
            events.extend([(operation.began, false, index), (ended, true, index)]);
        }
    }
    events.sort_unstable();
    let mut greatest = Index(0);
    for (_, is_end, index) in events {
        if is_end {
            greatest = greatest.max(index);
        } else if index <= greatest {
            findings.broken.push(format!("a write got index {index} after another was acknowledged at {greatest}"));
        }
    }
}
