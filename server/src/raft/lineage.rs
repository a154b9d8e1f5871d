//! What a server knows of its log beyond the entries: the log's [`History`], and the last entry that is final.
//!
//! An entry is final if every later leader must have it. That holds for a committed entry. It also holds for one on the
//! disk of a leader that is part of every quorum, as the only voter is. Such a leader acknowledges a write before its
//! learners know of the commit, so it marks the entries that it sends as final.
//!
//! Invariants
//! - The history follows every change of the log.
//! - The mark of a final entry reaches the disk no later than the entry.

use std::io;

use parking_lot::Mutex;

use super::codec;
use super::history::History;
use super::log::Log;
use super::types::{Entry, LogId};

/// The approximate read size for scanning the log.
const SCAN_BYTES: usize = 4 << 20;

/// Shared by the log store, the state machine and both sides of the transport.
pub(super) struct Lineage {
    log: Log,
    history: Mutex<History>,
    /// The last entry that a leader has marked as final. Its lock orders the writes of the commit mark.
    marked: Mutex<Option<LogId>>,
}

impl Lineage {
    /// The history is empty until Raft has installed its snapshot, and [`Self::read_log`] has run.
    pub(super) fn open(log: Log) -> io::Result<Self> {
        let marked = log.committed().map(|body| codec::decode_final(&body)).transpose()?.flatten();
        Ok(Self { log, history: Mutex::default(), marked: Mutex::new(marked) })
    }

    /// Adds the entries that follow the snapshot to the history.
    pub(super) fn read_log(&self) -> io::Result<()> {
        let mut history = self.history.lock();
        loop {
            let records = self.log.read(history.next(), u64::MAX, SCAN_BYTES)?;
            if records.is_empty() {
                return Ok(());
            }
            for (_, body) in &records {
                history.append(&codec::decode_entry(body)?);
            }
        }
    }

    pub(super) fn history(&self) -> History {
        self.history.lock().clone()
    }

    pub(super) fn append(&self, entry: &Entry) {
        self.history.lock().append(entry);
    }

    pub(super) fn truncate(&self, from: u64) {
        self.history.lock().truncate(from);
    }

    pub(super) fn purge(&self, through: u64) {
        self.history.lock().skip_to(through + 1);
    }

    pub(super) fn install(&self, snapshot: &History, last: LogId) {
        self.history.lock().install(snapshot, last);
    }

    /// The last entry that is final according to the log's marks.
    pub(super) fn last_final(&self) -> io::Result<Option<LogId>> {
        let marked = self.marked.lock();
        Ok(self.committed()?.max(*marked))
    }

    pub(super) fn save_committed(&self, committed: LogId) -> io::Result<()> {
        let marked = self.marked.lock();
        Ok(self.log.save_committed(codec::encode_commit_mark(&committed, *marked))?)
    }

    /// Records that `id` is final. Call it before appending that entry.
    pub(super) fn mark_final(&self, id: LogId) -> io::Result<()> {
        let mut marked = self.marked.lock();
        *marked = marked.max(Some(id));

        // A server that has committed nothing stores the mark with its first commit.
        if let Some(committed) = self.committed()? {
            self.log.save_committed(codec::encode_commit_mark(&committed, *marked))?;
        }
        Ok(())
    }

    /// The commit mark, or the end of an installed snapshot if that is later.
    pub(super) fn committed(&self) -> io::Result<Option<LogId>> {
        let committed = self.log.committed().map(|body| codec::decode_position(&body)).transpose()?;
        let purged = self.log.purged().map(|body| codec::decode_position(&body)).transpose()?;
        Ok(committed.max(purged))
    }
}
