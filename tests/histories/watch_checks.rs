//! Checks the guarantees of blocking queries: no lost or reordered changes, no partial transactions, the same result
//! for all watchers at one index, monotonic indexes and timely delivery.
//!
//! A stale watcher may see old data, and may go backwards when its agent switches servers. Its result at a given index
//! must still match every other watcher's.

use std::collections::BTreeMap;

use lictor_tests::linearizability::{KeyValue, KvInput, KvStep, Operation};

use crate::journal::Seen;

/// The subject of KV watchers.
pub(crate) const ALL_KEYS: &str = "keys";
/// Without faults, a watcher must see a change within this many microseconds of its first observation.
const SOON_MICROS: u64 = 5_000_000;
/// Maximum number of watch violations reported per history.
const WRONG_MAX: usize = 20;

/// One response to a watcher.
#[derive(Clone, Debug)]
pub(crate) struct WatchResponse {
    pub(crate) watcher: usize,
    /// [`ALL_KEYS`], or the service whose instances are watched.
    pub(crate) subject: String,
    pub(crate) stale: bool,
    pub(crate) began: u64,
    pub(crate) ended: u64,
    pub(crate) after: u64,
    pub(crate) index: u64,
    pub(crate) entries: BTreeMap<String, Seen>,
}

/// All watch responses of one history, and the related writes.
#[derive(Default)]
pub(crate) struct Watches {
    pub(crate) sights: Vec<WatchResponse>,
    /// The watcher and time of each empty response.
    pub(crate) nothing: Vec<(usize, u64)>,
    /// By subject: the time and highest ModifyIndex of each observation.
    observed: BTreeMap<String, Vec<(u64, u64)>>,
    /// By key: the indexes of known writes and deletes.
    changed: BTreeMap<String, Vec<u64>>,
    pub(crate) calm_from: Option<u64>,
    pub(crate) calm_until: Option<u64>,
}

impl Watches {
    /// Records that a client observed `index` for a subject.
    pub(crate) fn observed(&mut self, subject: &str, when: u64, index: u64) {
        self.observed.entry(subject.to_owned()).or_default().push((when, index));
    }

    /// Records the indexes of KV writes. All writes and deletes of one transaction share an index.
    pub(crate) fn writes<'a>(&mut self, operations: impl Iterator<Item = &'a Operation<KeyValue>>) {
        for operation in operations {
            match &operation.input {
                KvInput::Put(key, entry) | KvInput::Cas(key, _, entry) => {
                    self.changed.entry(key.clone()).or_default().extend(entry.index);
                }
                KvInput::Transaction(steps) => {
                    let index = steps.iter().find_map(|step| match step {
                        KvStep::Set(_, entry) | KvStep::Cas(_, _, entry) => entry.index,
                        KvStep::Delete(_) | KvStep::Is(..) | KvStep::List => None,
                    });
                    for step in steps {
                        if let KvStep::Set(key, _) | KvStep::Cas(key, _, _) | KvStep::Delete(key) = step {
                            self.changed.entry(key.clone()).or_default().extend(index);
                        }
                    }
                }
                KvInput::Delete(_) | KvInput::DeleteCas(..) | KvInput::Get(_) | KvInput::List => {}
            }
        }
    }

    /// Returns all watch violations.
    pub(crate) fn violations(&mut self) -> Vec<String> {
        for (key, (_, index)) in self.sights.iter().flat_map(|sight| &sight.entries) {
            self.changed.entry(key.clone()).or_default().push(*index);
        }
        for indexes in self.changed.values_mut() {
            indexes.sort_unstable();
            indexes.dedup();
        }
        let mut wrong = Vec::new();
        let mut last: BTreeMap<usize, &WatchResponse> = BTreeMap::new();
        let mut same: BTreeMap<(&str, u64), &WatchResponse> = BTreeMap::new();
        for sight in &self.sights {
            self.alone(sight, &mut wrong);
            let WatchResponse { watcher, subject, index, entries, .. } = sight;
            let first = same.entry((subject, *index)).or_insert(sight);
            if first.entries != *entries {
                wrong.push(format!(
                    "at index {index} of {subject} watcher {} got {:?} and watcher {watcher} {entries:?}",
                    first.watcher, first.entries
                ));
            }
            if let Some(before) = last.insert(*watcher, sight)
                && !sight.stale
            {
                later(before, sight, &mut wrong);
            }
        }
        self.soon(&mut wrong);
        wrong.truncate(WRONG_MAX);
        wrong
    }

    /// Checks one response on its own.
    fn alone(&self, sight: &WatchResponse, wrong: &mut Vec<String>) {
        let WatchResponse { watcher, subject, began, after, index, entries, .. } = sight;
        if *index == 0 || (index < after && !sight.stale) {
            wrong.push(format!("watcher {watcher} blocked on index {after} and got index {index}"));
        }
        for (key, (_, its)) in entries {
            if its > index {
                wrong.push(format!("watcher {watcher} got index {index} with {key} of index {its}"));
            }
            // The key had already changed again at this index, so the response is partial or lost a change.
            let changed = self.changed.get(key).map_or(&[][..], Vec::as_slice);
            if let Some(missed) = changed.iter().find(|changed| *changed > its && *changed <= index) {
                wrong.push(format!(
                    "watcher {watcher} got index {index} with {key} as it was at {its}, before its change at {missed}: half \
                     of a transaction, or a lost change"
                ));
            }
        }
        // The response must include any change observed before the request began.
        let observed = self.observed.get(subject).map_or(&[][..], Vec::as_slice);
        let observed_index =
            observed.iter().filter(|(when, _)| when < began).map(|(_, index)| *index).max().unwrap_or(0);
        if *index < observed_index && !sight.stale {
            wrong.push(format!(
                "watcher {watcher} got index {index} though {observed_index} was known before its request"
            ));
        }
    }

    /// Checks that, without faults, every watcher sees every change in time.
    fn soon(&self, wrong: &mut Vec<String>) {
        let (Some(from), Some(until)) = (self.calm_from, self.calm_until) else { return };
        let mut watchers: BTreeMap<usize, &str> = BTreeMap::new();
        for sight in &self.sights {
            watchers.insert(sight.watcher, &sight.subject);
        }
        for (watcher, subject) in watchers {
            let received = self.sights.iter().filter(|it| it.watcher == watcher).map(|it| (it.ended, it.index));
            let nothing = self.nothing.iter().filter(|it| it.0 == watcher).map(|(_, when)| (*when, u64::MAX));
            let received: Vec<(u64, u64)> = received.chain(nothing).collect();
            let observed = self.observed.get(subject).map_or(&[][..], Vec::as_slice);
            let mut greatest = 0;
            for (when, index) in observed.iter().filter(|(when, _)| *when >= from && when + SOON_MICROS <= until) {
                // Only the first observation of an index counts.
                if *index <= greatest {
                    continue;
                }
                greatest = *index;
                let is_soon = received.iter().any(|(received, its)| its >= index && *received <= when + SOON_MICROS);
                if !is_soon {
                    wrong.push(format!(
                        "watcher {watcher} did not see index {index} of {subject} within {} s of others",
                        SOON_MICROS / 1_000_000
                    ));
                    break;
                }
            }
        }
    }
}

/// Checks a response against the same watcher's previous one.
fn later(before: &WatchResponse, sight: &WatchResponse, wrong: &mut Vec<String>) {
    let WatchResponse { watcher, index, entries, .. } = sight;
    if index < &before.index {
        wrong.push(format!("watcher {watcher} went from index {} back to {index}", before.index));
    }
    for (key, (value, its)) in entries {
        if before.entries.get(key).is_some_and(|(_, earlier)| its < earlier) {
            wrong.push(format!("watcher {watcher} saw {key} go back to {value} of index {its}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use lictor_tests::linearizability::history_of_keys;

    use super::*;

    fn sight(began: u64, after: u64, index: u64, entries: &[(&str, &str, u64)]) -> WatchResponse {
        let entries = entries.iter().map(|(key, value, its)| ((*key).into(), ((*value).into(), *its))).collect();
        let subject = ALL_KEYS.to_owned();
        WatchResponse { watcher: 0, subject, stale: false, began, ended: began + 1, after, index, entries }
    }

    fn of(watcher: usize, stale: bool, sight: WatchResponse) -> WatchResponse {
        WatchResponse { watcher, stale, ..sight }
    }

    fn violations(sights: &[WatchResponse], observed: &[(u64, u64)], writes: &str) -> usize {
        let mut watches = Watches { sights: sights.to_vec(), ..Watches::default() };
        observed.iter().for_each(|(when, index)| watches.observed(ALL_KEYS, *when, *index));
        watches.writes(history_of_keys(writes).iter());
        watches.violations().len()
    }

    #[test]
    fn watch_checks_detect_violations() {
        let violations = |sights: &[WatchResponse], observed: &[(u64, u64)]| violations(sights, observed, "");
        assert_eq!(violations(&[sight(1, 0, 5, &[("a", "1", 5)]), sight(3, 5, 6, &[("a", "2", 6)])], &[(2, 5)]), 0);
        assert_eq!(violations(&[sight(1, 0, 6, &[]), sight(3, 0, 5, &[])], &[]), 1, "an index that goes back");
        assert_eq!(violations(&[sight(3, 0, 5, &[])], &[(2, 6)]), 1, "a lost update");
        assert_eq!(violations(&[sight(1, 0, 5, &[("a", "1", 6)])], &[]), 1, "an entry from the future");
        let back = [sight(1, 0, 5, &[("a", "2", 5)]), sight(3, 5, 6, &[("a", "1", 4)])];
        assert_eq!(violations(&back, &[]), 2, "a key that goes back, and is older than it may be");
        let two = [sight(1, 0, 5, &[("a", "1", 5)]), sight(3, 0, 5, &[])];
        assert_eq!(violations(&two, &[]), 1, "two contents of one index");
        assert_eq!(violations(&[sight(1, 0, 0, &[])], &[]), 1, "index 0");
        assert_eq!(violations(&[sight(1, 9, 8, &[])], &[]), 1, "lower than the requested index");
    }

    #[test]
    fn partial_transaction_is_detected() {
        let writes = "put b 0#4 @1-2; [ set a 1#7 , set b 2#7 , del c ] yes @3-4";
        let complete = [("a", "1", 7), ("b", "2", 7)];
        assert_eq!(violations(&[sight(1, 0, 4, &[("b", "0", 4)]), sight(2, 4, 7, &complete)], &[], writes), 0);
        let later = [("a", "1", 7), ("b", "3", 8)];
        assert_eq!(violations(&[sight(1, 0, 8, &later)], &[], writes), 0, "one of its keys was written again");
        assert_eq!(violations(&[sight(1, 0, 7, &[("a", "1", 7), ("b", "0", 4)])], &[], writes), 1, "one of two writes");
        let without_removal = [("a", "1", 7), ("b", "2", 7), ("c", "9", 3)];
        assert_eq!(violations(&[sight(1, 0, 7, &without_removal)], &[], writes), 1, "its writes without its removal");
    }

    #[test]
    fn different_results_at_one_index_are_detected() {
        let one = sight(1, 0, 5, &[("a", "1", 5)]);
        let other = sight(2, 0, 5, &[("a", "1", 5), ("b", "1", 4)]);
        assert_eq!(violations(&[one.clone(), of(1, false, one.clone())], &[], ""), 0);
        assert_eq!(violations(&[one.clone(), of(1, false, other.clone())], &[], ""), 1);
        assert_eq!(violations(&[one.clone(), of(1, true, other)], &[], ""), 1, "a stale one too");
        let other_subject = WatchResponse { subject: "web".into(), ..of(1, false, sight(2, 0, 5, &[])) };
        assert_eq!(violations(&[one, other_subject], &[], ""), 0, "indexes of other subjects are others");
    }

    #[test]
    fn stale_watcher_may_lag_but_not_see_partial_transactions() {
        let stale = |sight: WatchResponse| of(0, true, sight);
        let old = [stale(sight(1, 0, 6, &[("a", "2", 6)])), stale(sight(3, 6, 5, &[("a", "1", 5)]))];
        assert_eq!(violations(&old, &[(2, 9)], ""), 0);
        let writes = "[ set a 1#7 , set b 2#7 ] yes @3-4";
        assert_eq!(violations(&[stale(sight(1, 0, 7, &[("a", "1", 7), ("b", "0", 4)]))], &[], writes), 1);
        assert_eq!(violations(&[stale(sight(1, 0, 0, &[]))], &[], ""), 1, "index 0");
    }

    #[test]
    fn late_delivery_without_faults_is_detected() {
        let late = |received: u64| {
            let mut watches =
                Watches { calm_from: Some(10), calm_until: Some(10 + 3 * SOON_MICROS), ..Watches::default() };
            watches.observed(ALL_KEYS, 20, 5);
            watches.sights = vec![sight(1, 0, 4, &[]), sight(received - 1, 4, 5, &[])];
            watches
        };
        assert_eq!(late(20 + SOON_MICROS).violations().len(), 0);
        let lateness: Vec<String> = late(21 + SOON_MICROS).violations();
        assert!(lateness.iter().any(|it| it.contains("did not see index")), "{lateness:?}");
        let mut emptied = late(21 + SOON_MICROS);
        emptied.sights.truncate(1);
        emptied.nothing.push((0, 30));
        assert_eq!(emptied.violations().len(), 0, "there was nothing any more");
    }
}
