//! A summary of a log that outlives compaction: which leader wrote which entries.
//!
//! Entry IDs alone do not identify a log. The only voter and an old copy of it can each lead the same term from the same
//! index. So a span also has the checksum of its first write, whose request ID is random.
//!
//! Invariants
//! - Every span is true of the log. Spans may be missing at the start, and a missing span contradicts nothing.

use minicbor::{Decode, Encode};

use super::codec::Position;
use super::types::{Entry, LogId, Payload};

/// The maximum number of spans. Each takes under 50 bytes in a snapshot, and in the first request of a stream.
const SPANS_MAX: usize = 256;

/// The latest spans of a log, oldest first.
#[derive(Clone, Debug, Default, Encode, Decode)]
pub(super) struct History {
    #[n(0)]
    spans: Vec<Span>,
    /// The index after the last entry.
    #[n(1)]
    next: u64,
}

/// Consecutive entries of one leader.
#[derive(Clone, Copy, Debug, Encode, Decode)]
struct Span {
    #[n(0)]
    first: Position,
    #[n(1)]
    last_index: u64,
    #[n(2)]
    first_write: Option<Write>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
struct Write {
    #[n(0)]
    index: u64,
    #[n(1)]
    checksum: u32,
}

impl Span {
    fn first(&self) -> LogId {
        self.first.into()
    }

    fn covers(&self, index: u64) -> bool {
        (self.first().index..=self.last_index).contains(&index)
    }

    fn contradicts(&self, other: &Self) -> bool {
        let overlaps = self.covers(other.first().index) || other.covers(self.first().index);
        let has_other_leader = self.first().leader_id != other.first().leader_id;

        overlaps && (has_other_leader || self.lacks_first_write(other) || other.lacks_first_write(self))
    }

    /// Whether this span has another entry at the index of the first write of `other`.
    fn lacks_first_write(&self, other: &Self) -> bool {
        let Some(theirs) = other.first_write.filter(|write| self.covers(write.index)) else { return false };

        // A span that starts earlier may have an earlier first write, and then knows nothing of this one.
        self.first_write.is_none_or(|ours| ours.index >= theirs.index && ours != theirs)
    }
}

impl History {
    pub(super) fn next(&self) -> u64 {
        self.next
    }

    pub(super) fn append(&mut self, entry: &Entry) {
        let id = entry.log_id;
        if id.index < self.next {
            self.truncate(id.index);
        }
        self.skip_to(id.index);
        self.next = id.index + 1;

        if self.spans.last().is_none_or(|span| span.first().leader_id != id.leader_id) {
            self.spans.push(Span { first: (&id).into(), last_index: id.index, first_write: None });
            self.drop_excess();
        }

        let Some(span) = self.spans.last_mut() else { return };
        span.last_index = id.index;
        if let (None, Payload::Normal(proposals)) = (span.first_write, &entry.payload) {
            span.first_write = Some(Write { index: id.index, checksum: crc32c::crc32c(&proposals.0) });
        }
    }

    /// Removes the entries from `from` on.
    pub(super) fn truncate(&mut self, from: u64) {
        self.next = self.next.min(from);
        self.spans.retain(|span| span.first().index < from);

        if let Some(span) = self.spans.last_mut() {
            span.last_index = span.last_index.min(from - 1);
            span.first_write = span.first_write.filter(|write| write.index < from);
        }
    }

    /// Notes that the log continues at `index`. If that leaves a gap, a snapshot has replaced all its entries.
    pub(super) fn skip_to(&mut self, index: u64) {
        if index > self.next {
            *self = Self { spans: Vec::new(), next: index };
        }
    }

    /// Takes over the history of a snapshot that ends with `last`. One of a release before 0.7.0 has none.
    pub(super) fn install(&mut self, snapshot: &Self, last: LogId) {
        if self.contains(last) {
            return;
        }

        // Later entries may arrive while the snapshot is being installed.
        let later = self.spans.iter().filter(|span| span.first().index > last.index);
        self.spans = snapshot.spans.iter().chain(later).copied().collect();
        self.next = self.spans.last().map_or(0, |span| span.last_index).max(last.index) + 1;
        self.drop_excess();
    }

    /// Whether this log is known to lack the entry `id` of the log `other`, or an entry before it.
    pub(super) fn lacks(&self, id: LogId, other: &Self) -> bool {
        if id.index >= self.next || (self.spans.iter().any(|span| span.covers(id.index)) && !self.contains(id)) {
            return true;
        }
        // Until `other` has that entry, its own last ones may be those of a deposed leader.
        if !other.contains(id) {
            return false;
        }

        let mut prefix = other.clone();
        prefix.truncate(id.index + 1);
        prefix.spans.iter().any(|theirs| self.spans.iter().any(|ours| ours.contradicts(theirs)))
    }

    fn contains(&self, id: LogId) -> bool {
        self.spans.iter().any(|span| span.covers(id.index) && span.first().leader_id == id.leader_id)
    }

    fn drop_excess(&mut self) {
        self.spans.drain(..self.spans.len().saturating_sub(SPANS_MAX));
    }
}

#[cfg(test)]
mod tests {
    use openraft::vote::leader_id_adv::LeaderId;

    use super::*;
    use crate::raft::ServerId;
    use crate::raft::types::Proposals;

    fn id(term: u64, index: u64) -> LogId {
        LogId::new(LeaderId { term, node_id: ServerId([1; 16]) }, index)
    }

    /// The history of entries from index `first` on, each with its term and its data. One without data is blank.
    fn history(first: u64, entries: &[(u64, &'static str)]) -> History {
        let mut history = History::default();
        for (index, (term, data)) in (first..).zip(entries) {
            let payload = if data.is_empty() { Payload::Blank } else { Payload::Normal(Proposals((*data).into())) };
            history.append(&Entry { log_id: id(*term, index), payload });
        }
        history
    }

    const LOG: [(u64, &str); 6] = [(1, ""), (1, "a"), (1, "b"), (2, ""), (2, "c"), (2, "d")];

    #[test]
    fn parts_of_one_log_never_contradict_each_other() {
        for (ours, theirs) in (0..6).flat_map(|ours| (0..6).map(move |theirs| (ours, theirs))) {
            let leader = history(ours as u64, &LOG[ours..]);
            let follower = history(theirs as u64, &LOG[theirs..]);

            for (index, (term, _)) in (0..).zip(LOG) {
                assert!(!leader.lacks(id(term, index), &follower), "{ours}, {theirs}, {index}");
            }
        }
    }

    #[test]
    fn fork_lacks_only_the_entries_from_its_first_difference_on() {
        let forks: [&[_]; 4] = [&[], &[(3, ""), (3, "c")], &[(2, "x"), (2, "d")], &[(2, ""), (2, "c")]];

        for fork in forks {
            let leader = history(0, &[&LOG[..4], fork].concat());
            let follower = history(0, &LOG);

            assert!(!leader.lacks(id(2, 3), &follower), "{fork:?}");
            assert!(leader.lacks(id(2, 4), &follower), "{fork:?}");
            assert!(leader.lacks(id(2, 5), &follower), "{fork:?}");
        }
    }

    #[test]
    fn snapshot_replaces_the_entries_of_a_deposed_leader() {
        let leader = history(0, &LOG);

        for snapshot in [history(0, &LOG[..5]), History::default()] {
            let mut follower = history(0, &[(1, ""), (1, "a"), (1, "b"), (1, "never committed")]);
            assert!(!leader.lacks(id(2, 4), &follower));

            follower.install(&snapshot, id(2, 4));
            assert_eq!(follower.next(), 5);
            assert!(!leader.lacks(id(2, 4), &follower));
            assert!(!follower.lacks(id(2, 4), &leader));
        }
    }

    #[test]
    fn oldest_spans_are_dropped() {
        let entries = Vec::from_iter((0..1_000).map(|term| (term, "a")));
        let history = history(0, &entries);

        assert_eq!(history.spans.len(), SPANS_MAX);
        assert!(history.contains(id(999, 999)));
    }
}
