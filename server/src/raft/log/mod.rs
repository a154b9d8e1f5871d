//! The write-ahead log (WAL): one server's entries, votes and marks, in one ordered stream over preallocated segments.
//!
//! Callers change the log through [`Log`], and readers see a change immediately. The [`Flusher`] does group commit: it
//! writes all queued changes as one batch, fsyncs once, and only then completes them in order.
//!
//! Invariants
//! - A change is completed with success only after it is durable, and never before a change that was made earlier.
//! - Votes and entries share the stream, so they are never reordered.
//! - Every segment begins with the vote, the commit mark and the purge mark, so an old segment can be removed whole.
//! - After a failed fsync nothing more is written: the log is poisoned, and its owner must exit the process.
//! - While the disk is full, changes stay queued and nothing is lost. They resume when space is available.

#[cfg(test)]
mod crashes;
#[cfg(test)]
mod differential;
mod flusher;
mod record;
mod recovery;
mod segment;
mod slow_syncs;
mod store;
mod table;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use lictor_runtime::Bug;
use lictor_runtime::fs::Fs;
use parking_lot::{Condvar, Mutex};
use thiserror::Error;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

pub(super) use flusher::{Flusher, Progress};
use record::Record;
use segment::Segment;
pub(super) use store::LogStore;
pub(super) use table::Extent;
use table::{EntrySource, Table};

/// Interval between retries while the disk is full.
const FULL_DISK_RETRY: Duration = Duration::from_millis(500);
/// How long a commit mark waits to share a batch while the log is busy.
const MARK_DELAY: Duration = Duration::from_millis(5);
/// More than the votes, marks and first entry of a term take.
const TERM_BYTES: u64 = 32 << 10;

/// The advice for a corrupt data directory.
pub(super) const REMEDY: &str = "Where other servers hold the data, remove this one from the cluster, empty its data directory and \
     let it join again as a new server. Where it is the only one, keep the directory, start with an empty one, and restore a snapshot";

/// Why the log cannot be used.
#[derive(Clone, Debug, Error)]
pub enum LogError {
    /// An I/O operation failed.
    #[error("cannot {what} {path}: {source}", path = .path.display())]
    Io {
        /// The operation.
        what: &'static str,
        /// On which file or directory.
        path: PathBuf,
        /// The OS error.
        source: Arc<io::Error>,
    },
    /// Durable data is corrupt.
    #[error(
        "{path} is damaged at byte {offset}: {why}. {REMEDY}",
        path = .path.display()
    )]
    Corrupt {
        /// The file.
        path: PathBuf,
        /// Where in it.
        offset: u64,
        /// What is wrong.
        why: String,
    },
    /// A file that should be there is not.
    #[error(
        "{path} is missing. {REMEDY}",
        path = .path.display()
    )]
    Missing {
        /// The file.
        path: PathBuf,
    },
    /// An earlier write failed, so nothing is known about what is on the disk.
    #[error("the log stopped after an earlier failure: {0}")]
    Poisoned(String),
    /// The log was closed.
    #[error("the log is closed")]
    Closed,
    /// A change would leave a hole in the log.
    #[error("entry {index} does not follow the log, whose next entry is {next:?}")]
    Hole {
        /// The index of the entry.
        index: u64,
        /// The index that would fit.
        next: Option<u64>,
    },
}

impl From<LogError> for io::Error {
    fn from(error: LogError) -> Self {
        Self::other(error)
    }
}

fn io_error(what: &'static str, path: &Path, source: io::Error) -> LogError {
    LogError::Io { what, path: path.to_path_buf(), source: Arc::new(source) }
}

/// The operation name of an fsync in errors. A failed fsync is never retried, whatever the cause: the kernel may have
/// dropped the dirty pages and marked them clean.
const SYNC: &str = "sync";

impl LogError {
    /// Whether the operation can be retried once space is free. An fsync never can, although thin provisioning or a
    /// network file system's quota can fail it with the same error as a write.
    fn is_full_disk(&self) -> bool {
        matches!(self, Self::Io { what, source, .. }
            if *what != SYNC && matches!(source.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded))
    }
}

/// Sizes of the log.
#[derive(Clone, Copy, Debug)]
pub struct LogOptions {
    /// The preallocated size of a segment. A larger batch gets a segment of its own size.
    pub segment_bytes: u64,
    /// The size of the in-memory cache of recent entries.
    pub cache_bytes: usize,
    /// The largest batch written with one fsync.
    pub batch_bytes: usize,
    /// The queue size at which appends block.
    pub queue_bytes: usize,
}

impl LogOptions {
    /// Options for an in-memory log, where preallocated segments cost memory.
    pub fn in_memory() -> Self {
        Self { segment_bytes: 1 << 20, ..Self::default() }
    }
}

impl Default for LogOptions {
    fn default() -> Self {
        Self { segment_bytes: 64 << 20, cache_bytes: 2 << 20, batch_bytes: 8 << 20, queue_bytes: 64 << 20 }
    }
}

/// Called once with the outcome of a change.
type Completion = Box<dyn FnOnce(Result<(), LogError>) + Send>;

/// A queued change.
struct Change {
    record: Record,
    /// The serial of an entry in the table.
    serial: u64,
    completion: Option<Completion>,
}

struct State {
    table: Table,
    vote: Option<Bytes>,
    committed: Option<Bytes>,
    purged: Option<(u64, Bytes)>,
    segments: BTreeMap<u64, Segment>,
    queue: Vec<Change>,
    queued_bytes: usize,
    /// The space that is left in the current segment.
    unused_bytes: u64,
    /// Whether the flusher will run within [`MARK_DELAY`] without being woken.
    comes_back: bool,
    /// Cancelled once the latest append has completed.
    last_append: Option<CancellationToken>,
    poisoned: Option<LogError>,
    closed: bool,
}

struct Shared {
    directory: PathBuf,
    state: Mutex<State>,
    options: LogOptions,
    /// Wakes the flusher: the condvar for a thread, the `Notify` for a task.
    waiting: Mutex<bool>,
    wake_thread: Condvar,
    wake_task: Notify,
    /// Signals that the queue has shrunk.
    room: Notify,
    full: AtomicBool,
    fatal: watch::Sender<Option<LogError>>,
    ended: watch::Sender<bool>,
}

impl Shared {
    fn wake(&self) {
        *self.waiting.lock() = true;
        self.wake_thread.notify_one();
        self.wake_task.notify_one();
    }
}

/// The handle of a log. Clones share it.
#[derive(Clone)]
pub(super) struct Log {
    shared: Arc<Shared>,
}

impl Log {
    /// Opens the log in `directory`, which must exist, and recovers it. Nothing is written before the flusher is
    /// driven.
    pub(super) fn open(fs: Arc<dyn Fs>, directory: &Path, options: LogOptions) -> Result<(Self, Flusher), LogError> {
        let recovered = recovery::recover(&*fs, directory, &options)?;
        let shared = Arc::new(Shared {
            directory: directory.to_path_buf(),
            state: Mutex::new(State {
                table: recovered.table,
                vote: recovered.vote,
                committed: recovered.committed,
                purged: recovered.purged,
                segments: recovered.segments,
                queue: Vec::new(),
                queued_bytes: 0,
                unused_bytes: recovered.current.map_or(0, |(_, offset, len)| len.saturating_sub(offset)),
                comes_back: false,
                last_append: None,
                poisoned: None,
                closed: false,
            }),
            options,
            waiting: Mutex::new(false),
            wake_thread: Condvar::new(),
            wake_task: Notify::new(),
            room: Notify::new(),
            full: AtomicBool::new(false),
            fatal: watch::Sender::new(None),
            ended: watch::Sender::new(false),
        });
        let flusher = Flusher::new(fs, shared.clone(), recovered.current, recovered.sequence);
        Ok((Self { shared }, flusher))
    }

    /// Waits until the queue has room. Votes and marks do not wait: they are small and few.
    pub(super) async fn room(&self) {
        loop {
            let freed = self.shared.room.notified();
            {
                let state = self.shared.state.lock();
                if state.queued_bytes < self.shared.options.queue_bytes || state.closed || state.poisoned.is_some() {
                    return;
                }
            }
            freed.await;
        }
    }

    fn submit(&self, change: impl FnOnce(&mut State) -> Result<(), LogError>) -> Result<(), LogError> {
        {
            let mut state = self.shared.state.lock();
            if let Some(error) = &state.poisoned {
                return Err(LogError::Poisoned(error.to_string()));
            }
            if state.closed {
                return Err(LogError::Closed);
            }
            change(&mut state)?;
            if state.comes_back && state.queue.last().is_some_and(|change| !change.record.needs_sync()) {
                return Ok(());
            }
        }
        self.shared.wake();
        Ok(())
    }

    /// Adds entries. They are readable when this returns; `completion` is called when they are durable.
    pub(super) fn append(&self, entries: Vec<(u64, Bytes)>, completion: Completion) -> Result<(), LogError> {
        let completed = CancellationToken::new();
        let guard = completed.clone().drop_guard();
        let mut completion: Option<Completion> = Some(Box::new(move |result| {
            completion(result);
            drop(guard);
        }));

        self.submit(|state| {
            let mut next = state.table.next();
            for (index, _) in &entries {
                if next.is_some_and(|next| next != *index) {
                    return Err(LogError::Hole { index: *index, next });
                }
                next = Some(index + 1);
            }

            if !entries.is_empty() {
                state.last_append = Some(completed);
            }

            // Records become durable in order, so the last one completes the append.
            let last = entries.len().saturating_sub(1);
            for (at, (index, body)) in entries.into_iter().enumerate() {
                let serial = state.table.push(index, body.clone(), None);
                let completion = if at == last { completion.take() } else { None };
                state.enqueue(Record::Entry { index, body }, serial, completion);
            }
            Ok(())
        })?;

        if let Some(nothing_to_do) = completion {
            nothing_to_do(Ok(()));
        }
        Ok(())
    }

    /// Completes once the entries that were appended before this call are durable, or have failed.
    pub(super) fn flushed(&self) -> impl Future<Output = ()> + use<> {
        let last_append = self.shared.state.lock().last_append.clone();

        async move {
            if let Some(completed) = last_append {
                completed.cancelled().await;
            }
        }
    }

    /// Saves the vote; `completion` is called when it is durable.
    pub(super) fn save_vote(&self, body: Bytes, completion: Completion) -> Result<(), LogError> {
        self.submit(|state| {
            state.vote = Some(body.clone());
            if Bug::VoteNotPersisted.is_injected() {
                completion(Ok(()));
                return Ok(());
            }
            state.enqueue(Record::Vote { body }, 0, Some(completion));
            Ok(())
        })
    }

    /// Records the commit index. It is written with the next batch, or shortly afterwards without an fsync.
    pub(super) fn save_committed(&self, body: Bytes) -> Result<(), LogError> {
        self.submit(|state| {
            state.committed = Some(body.clone());
            state.enqueue(Record::Committed { body }, 0, None);
            Ok(())
        })
    }

    /// Removes the entries from `from` on.
    pub(super) fn truncate(&self, from: u64, completion: Completion) -> Result<(), LogError> {
        self.submit(|state| {
            state.table.truncate(from);
            state.enqueue(Record::Truncate { from }, 0, Some(completion));
            Ok(())
        })
    }

    /// Removes the entries up to and including `through`; `body` is the position of the last of them.
    pub(super) fn purge(&self, through: u64, body: Bytes, completion: Completion) -> Result<(), LogError> {
        self.submit(|state| {
            state.table.purge(through);
            if state.purged.as_ref().is_none_or(|(before, _)| *before < through) {
                state.purged = Some((through, body.clone()));
            }
            state.enqueue(Record::Purge { through, body }, 0, Some(completion));
            Ok(())
        })
    }

    /// Reads the entries in `from..to`, up to about `byte_limit` bytes but at least one.
    pub(super) fn read(&self, from: u64, to: u64, byte_limit: usize) -> Result<Vec<(u64, Bytes)>, LogError> {
        let (found, files) = {
            let state = self.shared.state.lock();
            let found = state.table.read(from, to, byte_limit);
            let files: BTreeMap<u64, Segment> = found
                .iter()
                .filter_map(|(_, entry)| match entry {
                    EntrySource::At(location) => Some(location.segment),
                    EntrySource::Cached(_) => None,
                })
                .filter_map(|number| Some((number, state.segments.get(&number)?.clone())))
                .collect();
            (found, files)
        };
        let mut entries = Vec::with_capacity(found.len());
        for (index, entry) in found {
            let body = match entry {
                EntrySource::Cached(body) => body,
                EntrySource::At(location) => {
                    // A segment is removed only after all its entries are purged.
                    let Some(segment) = files.get(&location.segment) else { break };
                    segment::read_entry(&self.shared.directory, &*segment.file, index, location)?
                }
            };
            entries.push((index, body));
        }
        Ok(entries)
    }

    /// The vote that was saved last.
    pub(super) fn vote(&self) -> Option<Bytes> {
        self.shared.state.lock().vote.clone()
    }

    /// The commit mark that was saved last.
    pub(super) fn committed(&self) -> Option<Bytes> {
        self.shared.state.lock().committed.clone()
    }

    /// The position of the last entry that was purged.
    pub(super) fn purged(&self) -> Option<Bytes> {
        self.shared.state.lock().purged.as_ref().map(|(_, body)| body.clone())
    }

    /// The index of the last entry that is held.
    pub(super) fn last_index(&self) -> Option<u64> {
        self.shared.state.lock().table.last()
    }

    /// The index of the first entry that is held.
    pub(super) fn first_index(&self) -> Option<u64> {
        self.shared.state.lock().table.first()
    }

    /// The size of the entries in `from..to` that are held.
    pub(super) fn extent(&self, from: u64, to: u64) -> Extent {
        self.shared.state.lock().table.extent(from, to)
    }

    /// The lowest index from which the rest of the log takes at most `disk_bytes`.
    pub(super) fn start_of_newest(&self, disk_bytes: u64) -> u64 {
        self.shared.state.lock().table.start_of_newest(disk_bytes)
    }

    /// The index before which all entries must be purged to free a segment. `None` if only the current one is left.
    pub(super) fn end_of_oldest_segment(&self) -> Option<u64> {
        let state = self.shared.state.lock();
        let oldest = state.segments.values().next().filter(|_| state.segments.len() > 1)?;
        Some(oldest.last_index? + 1)
    }

    /// What can still be written without another segment.
    pub(super) fn unused_bytes(&self) -> u64 {
        let state = self.shared.state.lock();
        state.unused_bytes.saturating_sub(state.queued_bytes as u64)
    }

    /// Whether a vote and the first entry of a term can be written.
    pub(super) fn has_space_for_a_term(&self) -> bool {
        !self.is_full() || self.unused_bytes() >= TERM_BYTES
    }

    /// Whether the log is neither poisoned nor closed, so that no completed change has failed.
    pub(super) fn is_writable(&self) -> bool {
        let state = self.shared.state.lock();
        state.poisoned.is_none() && !state.closed
    }

    /// Whether the disk has no space for another segment.
    pub(super) fn is_full(&self) -> bool {
        self.shared.full.load(Ordering::Relaxed)
    }

    /// Becomes `Some` when the log fails permanently.
    pub(super) fn fatal(&self) -> watch::Receiver<Option<LogError>> {
        self.shared.fatal.subscribe()
    }

    /// Makes the flusher drain the queue and exit.
    pub(super) fn close(&self) {
        self.shared.state.lock().closed = true;
        self.shared.wake();
    }

    /// Waits for the flusher to exit.
    pub(super) async fn ended(&self) {
        // The sender lives in `self`, so waiting cannot fail.
        let _ = self.shared.ended.subscribe().wait_for(|ended| *ended).await;
    }
}

impl State {
    fn enqueue(&mut self, record: Record, serial: u64, completion: Option<Completion>) {
        self.queued_bytes += record.size();
        self.queue.push(Change { record, serial, completion });
    }
}
