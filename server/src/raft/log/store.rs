//! Implements openraft's log storage traits for the WAL.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;

use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{LogState, RaftLogReader};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::{Completion, Log, LogError};
use crate::raft::codec;
use crate::raft::lineage::Lineage;
use crate::raft::timeouts::Timeouts;
use crate::raft::types::{Entry, LogId, Types, Vote};

/// The approximate size limit of one replication read, so that it fits in a network frame.
const REPLICATION_BYTES: usize = 4 << 20;

/// Raft's view of a [`Log`].
#[derive(Clone)]
pub(in crate::raft) struct LogStore {
    log: Log,
    lineage: Arc<Lineage>,
    timeouts: Arc<Timeouts>,
}

impl LogStore {
    pub(in crate::raft) fn new(log: Log, lineage: Arc<Lineage>, timeouts: Arc<Timeouts>) -> Self {
        Self { log, lineage, timeouts }
    }

    /// Wraps `completion` to report the write's latency to the adaptive timeouts.
    fn timed(&self, completion: Completion) -> Completion {
        let timeouts = Arc::clone(&self.timeouts);
        let begun = Instant::now();

        Box::new(move |outcome| {
            timeouts.observe(begun.elapsed());
            completion(outcome);
        })
    }

    fn entries(&self, from: u64, to: u64, byte_limit: usize) -> Result<Vec<Entry>, io::Error> {
        let records = self.log.read(from, to, byte_limit)?;
        records.iter().map(|(_, body)| codec::decode_entry(body).map_err(io::Error::from)).collect()
    }
}

/// A completion that can be waited for.
fn awaited() -> (Completion, impl Future<Output = Result<(), io::Error>>) {
    let (sender, receiver) = oneshot::channel();
    let completion: Completion = Box::new(move |outcome| {
        // The caller may be gone.
        let _ = sender.send(outcome);
    });
    let outcome =
        async move { receiver.await.map_err(|_| io::Error::from(LogError::Closed))?.map_err(io::Error::from) };
    (completion, outcome)
}

fn bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let from = match range.start_bound() {
        Bound::Included(from) => *from,
        Bound::Excluded(before) => before.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let to = match range.end_bound() {
        Bound::Included(last) => last.saturating_add(1),
        Bound::Excluded(to) => *to,
        Bound::Unbounded => u64::MAX,
    };
    (from, to)
}

impl RaftLogReader<Types> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, io::Error> {
        let (from, to) = bounds(&range);
        self.entries(from, to, usize::MAX)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, io::Error> {
        self.entries(start, end, REPLICATION_BYTES)
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.log.vote().map(|body| codec::decode_vote(&body)).transpose()?)
    }
}

impl RaftLogStorage<Types> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<Types>, io::Error> {
        let purged = self.log.purged().map(|body| codec::decode_position(&body)).transpose()?;
        let last = match self.log.last_index() {
            None => purged,
            Some(index) => self.entries(index, index + 1, usize::MAX)?.first().map(|entry| entry.log_id),
        };
        Ok(LogState { last_purged_log_id: purged, last_log_id: last })
    }

    async fn get_log_reader(&mut self) -> Self::LogReader {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        let (completion, outcome) = awaited();
        self.log.save_vote(codec::encode_vote(vote), self.timed(completion))?;
        outcome.await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        if let Some(committed) = committed {
            self.lineage.save_committed(committed)?;
        }
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(self.log.committed().map(|body| codec::decode_position(&body)).transpose()?)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + Send,
        I::IntoIter: Send,
    {
        let mut records = Vec::new();
        for entry in entries {
            self.lineage.append(&entry);
            records.push((entry.log_id.index(), codec::encode_entry(&entry)));
        }
        self.log.room().await;

        // Raft counts the entries as stored here only when the flusher calls this, after its fsync.
        let completion: Completion = Box::new(move |outcome| callback.io_completed(outcome.map_err(io::Error::from)));
        self.log.append(records, self.timed(completion))?;
        Ok(())
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> Result<(), io::Error> {
        let (completion, outcome) = awaited();
        let from = last_log_id.map_or(0, |last| last.index() + 1);
        self.lineage.truncate(from);
        self.log.truncate(from, completion)?;
        outcome.await
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), io::Error> {
        let (completion, outcome) = awaited();
        self.lineage.purge(log_id.index());
        self.log.purge(log_id.index(), codec::encode_position(&log_id), completion)?;
        outcome.await
    }
}
