//! Encoded records in one queue per writer, within a budget of bytes and an age.
//!
//! Invariant: over the budget, the writer that has the most loses its oldest records. So a busy one evicts only its own.

use std::collections::BTreeSet;
use std::sync::Arc;

use imbl::{OrdMap, Vector};
use lictor_types::history::Difference;
use lictor_types::{Index, Timestamp};
use minicbor::{Decode, Decoder, Encode};

use super::DAY_MILLIS;
use crate::tables::Key;

/// Records are evicted in chunks of about this size. A clone of the state copies at most one chunk per writer.
const CHUNK_BYTES: usize = 4096;
/// For a further writer, the idlest one gives up its queue.
const WRITERS_MAX: usize = 1024;
/// The queue with the records of the writers that gave up theirs.
const SHARED: &str = "";
/// How far back a repeated report is recognized.
const RECENT_CHUNKS: usize = 64;

/// A change as it is stored.
#[derive(Encode, Decode)]
pub(super) struct Record<'a> {
    #[n(0)]
    pub index: Index,
    /// By the leader's wall clock.
    #[n(1)]
    pub time: Timestamp,
    #[b(2)]
    pub kind: &'a str,
    #[b(3)]
    pub name: &'a str,
    #[b(4)]
    pub namespace: &'a str,
    #[b(5)]
    pub action: &'a str,
    #[cbor(b(6), with = "minicbor::bytes")]
    pub actor: &'a [u8],
    #[n(7)]
    pub differences: Vec<Difference>,
}

impl<'a> Record<'a> {
    pub(super) fn new(
        index: Index,
        time: Timestamp,
        kind: &'a str,
        name: &'a str,
        action: &'a str,
        actor: &'a [u8],
    ) -> Self {
        Self { index, time, kind, name, namespace: "", action, actor, differences: Vec::new() }
    }
}

/// Consecutive records of one writer and one day.
#[derive(Clone, Encode, Decode)]
pub(crate) struct Chunk {
    /// By the state's monotonic time, so that a wrong wall clock erases nothing.
    #[n(0)]
    day: u64,
    /// The highest index of its records.
    #[n(1)]
    last: Index,
    #[cbor(n(2), with = "minicbor::bytes")]
    records: Vec<u8>,
}

impl Chunk {
    /// Each encoded record, with its index.
    fn records(&self) -> impl Iterator<Item = (Index, &[u8])> {
        let mut decoder = Decoder::new(&self.records);
        std::iter::from_fn(move || {
            let begin = decoder.position();
            let mut head = decoder.clone();
            let index = head.array().and_then(|_| head.decode()).ok()?;
            decoder.skip().ok()?;
            Some((index, &self.records[begin..decoder.position()]))
        })
    }
}

#[derive(Clone, Default)]
struct Queue {
    chunks: Vector<Arc<Chunk>>,
    bytes: usize,
}

#[derive(Clone)]
pub(crate) struct Log {
    queues: OrdMap<Key, Queue>,
    bytes: usize,
    bytes_max: usize,
    days_max: u64,
    /// The day on which it last expired records. Doing so again on that day changes nothing.
    expired_on: u64,
}

impl Log {
    pub(super) fn new(bytes_max: usize, age_max_millis: u64) -> Self {
        Self { queues: OrdMap::new(), bytes: 0, bytes_max, days_max: age_max_millis / DAY_MILLIS, expired_on: 0 }
    }

    pub(super) fn push(&mut self, writer: &str, record: &Record<'_>, now: Timestamp) {
        let day = now.0 / DAY_MILLIS;
        let queue = match self.queues.get_mut(writer) {
            Some(queue) => queue,
            None => {
                if self.queues.len() > WRITERS_MAX {
                    self.merge_idlest();
                }
                self.queues.entry(writer.into()).or_default()
            }
        };
        if queue.chunks.back().is_none_or(|it| it.day != day || it.records.len() >= CHUNK_BYTES) {
            queue.chunks.back_mut().and_then(Arc::get_mut).into_iter().for_each(|full| full.records.shrink_to_fit());
            queue.chunks.push_back(Arc::new(Chunk { day, last: record.index, records: Vec::new() }));
        }
        let Some(chunk) = queue.chunks.back_mut().map(Arc::make_mut) else { return };
        let before = chunk.records.len();
        assert!(minicbor::encode(record, &mut chunk.records).is_ok(), "encoding to memory cannot fail");
        chunk.last = chunk.last.max(record.index);
        queue.bytes += chunk.records.len() - before;
        self.bytes += chunk.records.len() - before;
        while self.bytes > self.bytes_max {
            let Some((largest, _)) = self.queues.iter().max_by_key(|(_, queue)| queue.bytes) else { return };
            self.evict(&largest.clone());
        }
    }

    /// Moves the records of the writer that has been idle for the longest to the shared queue.
    fn merge_idlest(&mut self) {
        let age = |chunk: &Arc<Chunk>| (chunk.day, chunk.last);
        let own_queues = self.queues.iter().filter(|(writer, _)| writer.as_str() != SHARED);
        let Some((idlest, _)) = own_queues.min_by_key(|(_, queue)| queue.chunks.back().map(age)) else { return };
        let Some(queue) = self.queues.remove(&idlest.clone()) else { return };

        let shared = self.queues.entry(SHARED.into()).or_default();
        shared.bytes += queue.bytes;
        for chunk in queue.chunks {
            // Eviction and expiry rely on the oldest chunks being first.
            let (Ok(position) | Err(position)) = shared.chunks.binary_search_by_key(&age(&chunk), age);
            shared.chunks.insert(position, chunk);
        }
    }

    /// Whether the last records of `writer` have one of the same object and time.
    pub(super) fn has_recent(&self, writer: &str, record: &Record<'_>) -> bool {
        let queue = self.queues.get(writer).or_else(|| self.queues.get(SHARED));
        let chunks = queue.into_iter().flat_map(|queue| queue.chunks.iter().rev().take(RECENT_CHUNKS));
        let mut records =
            chunks.flat_map(|chunk| chunk.records()).filter_map(|(_, bytes)| minicbor::decode(bytes).ok());
        records.any(|other: Record<'_>| {
            (other.time, other.namespace, other.name) == (record.time, record.namespace, record.name)
        })
    }

    /// Drops the oldest chunk of `writer`.
    fn evict(&mut self, writer: &Key) {
        let Some(queue) = self.queues.get_mut(writer) else { return };
        let bytes = queue.chunks.pop_front().map_or(0, |chunk| chunk.records.len());
        queue.bytes -= bytes;
        self.bytes -= bytes;
        if queue.chunks.is_empty() {
            self.queues.remove(writer);
        }
    }

    pub(super) fn expire(&mut self, now: Timestamp) {
        let today = now.0 / DAY_MILLIS;
        if std::mem::replace(&mut self.expired_on, today) == today {
            return;
        }
        let oldest_day = today.saturating_sub(self.days_max);
        for (writer, queue) in &self.queues.clone() {
            queue.chunks.iter().take_while(|chunk| chunk.day < oldest_day).for_each(|_| self.evict(writer));
        }
    }

    /// Each chunk with its writer, as a snapshot has them.
    pub(crate) fn chunks(&self) -> impl Iterator<Item = (&str, &Chunk)> {
        self.queues.iter().flat_map(|(writer, queue)| queue.chunks.iter().map(|chunk| (writer.as_str(), &**chunk)))
    }

    pub(crate) fn restore(&mut self, writer: &str, chunk: Chunk) {
        let queue = self.queues.entry(writer.into()).or_default();
        queue.bytes += chunk.records.len();
        self.bytes += chunk.records.len();
        queue.chunks.push_back(Arc::new(chunk));
    }

    /// The encoded records after `index`, unordered.
    pub(super) fn after(&self, index: Index) -> impl Iterator<Item = (Index, &[u8])> {
        let chunks = self.chunks().map(|(_, chunk)| chunk).filter(move |chunk| chunk.last > index);
        chunks.flat_map(Chunk::records).filter(move |(of, _)| *of > index)
    }

    /// The records that only `other` has, followed by its own.
    pub(super) fn merged(&self, other: &Self, now: Timestamp) -> Self {
        // Releases differ in how they describe one change.
        let key = |record: &Record<'_>| (record.index, record.time, record.name.to_owned(), record.action.to_owned());
        let own = self.after(Index(0)).filter_map(|(_, bytes)| minicbor::decode(bytes).ok());
        let own = BTreeSet::from_iter(own.map(|record| key(&record)));

        let mut merged = Self { queues: OrdMap::new(), bytes: 0, expired_on: 0, ..*self };
        for (log, is_own) in [(other, false), (self, true)] {
            for (writer, chunk) in log.chunks() {
                for record in chunk.records().filter_map(|(_, bytes)| minicbor::decode(bytes).ok()) {
                    if is_own || !own.contains(&key(&record)) {
                        merged.push(writer, &record, Timestamp(chunk.day * DAY_MILLIS));
                    }
                }
            }
        }

        merged.expire(now);
        merged
    }
}
