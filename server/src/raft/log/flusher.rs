//! The flusher: the only writer of the log's files.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use lictor_runtime::Bug;
use lictor_runtime::fs::{File, Fs};

use super::record::{BATCH, Batch, PAGE, Record, page_up, zero_sectors};
use super::segment::{self, HEAD, Segment};
use super::slow_syncs::SlowSyncs;
use super::table::Location;
use super::{Change, Completion, FULL_DISK_RETRY, LogError, MARK_DELAY, SYNC, Shared, io_error};
use crate::raft::disk_pacing;

/// A segment is pre-zeroed in this many parts, 256 KiB each by default.
const PARTS: u64 = 256;
/// A batch counts as small if this many of its size fit in a part.
const BATCHES_IN_A_PART: u64 = 8;

/// What a step of the flusher did.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::raft) enum Progress {
    /// The queue was empty.
    Idle,
    /// A batch was written.
    Flushed,
    /// The disk is full: try again later.
    Full,
    /// The log is closed and flushed, or poisoned. Stop stepping.
    Ended,
}

struct Current {
    number: u64,
    file: Arc<dyn File>,
    offset: u64,
    len: u64,
    /// Whether anything was written since the last fsync.
    unsynced: bool,
    /// The offset up to which [`Current::zero_ahead`] has written.
    zeroed: u64,
}

impl Current {
    /// Pre-zeroes the next part of the segment if a small batch of `bytes` would extend past the zeroed range.
    ///
    /// Preallocated space already reads as zeros, but the first write to each block changes file system metadata, which
    /// fsync must also persist. Pre-zeroing pays that cost once for many later fsyncs. Large batches are not worth
    /// writing twice.
    fn zero_ahead(&mut self, bytes: u64) -> std::io::Result<()> {
        let end = page_up(self.offset + bytes);
        let part = self.len / PARTS / PAGE * PAGE;
        if end <= self.zeroed || bytes > part / BATCHES_IN_A_PART {
            return Ok(());
        }

        let until = self.len.min(end + part);
        // Write page by page: the kernel may cache a large write as one unit and rewrite all of it when one page
        // changes.
        for page in (end..until).step_by(PAGE as usize) {
            self.file.write_all_at(&[0; PAGE as usize], page)?;
        }
        self.zeroed = until;
        Ok(())
    }
}

/// Writes batches. Drive it with [`Flusher::drive_on_thread`], or step by step.
pub(in crate::raft) struct Flusher {
    fs: Arc<dyn Fs>,
    directory: PathBuf,
    shared: Arc<Shared>,
    current: Option<Current>,
    spare: Option<Arc<dyn File>>,
    sequence: u64,
    synced: u64,
    /// The batch being written, retained while the disk is full.
    held: VecDeque<Change>,
    /// Whether the full disk has been logged for the held batch.
    has_logged_full_disk: bool,
    /// The step before this one had something to write.
    was_busy: bool,
    written: Marks,
    slow_syncs: SlowSyncs,
}

/// The last written vote, commit and purge marks. A new segment starts with them, so it does not depend on older
/// segments. Queued marks are excluded, because they must follow the records queued before them.
#[derive(Default)]
struct Marks {
    vote: Option<Bytes>,
    committed: Option<Bytes>,
    purged: Option<(u64, Bytes)>,
}

impl Marks {
    fn note(&mut self, record: &Record) {
        match record {
            Record::Vote { body } => self.vote = Some(body.clone()),
            Record::Committed { body } => self.committed = Some(body.clone()),
            Record::Purge { through, body } => {
                if self.purged.as_ref().is_none_or(|(before, _)| before < through) {
                    self.purged = Some((*through, body.clone()));
                }
            }
            Record::Batch(_) | Record::Entry { .. } | Record::Truncate { .. } => {}
        }
    }

    fn records(&self) -> Vec<Record> {
        let vote = self.vote.clone().map(|body| Record::Vote { body });
        let committed = self.committed.clone().map(|body| Record::Committed { body });
        let purged = self.purged.clone().map(|(through, body)| Record::Purge { through, body });
        vote.into_iter().chain(committed).chain(purged).collect()
    }
}

impl Flusher {
    pub(super) fn new(fs: Arc<dyn Fs>, shared: Arc<Shared>, current: Option<(u64, u64, u64)>, sequence: u64) -> Self {
        let (current, written) = {
            let state = shared.state.lock();
            let current = current.and_then(|(number, offset, len)| {
                let file = state.segments.get(&number)?.file.clone();
                Some(Current { number, file, offset, len, unsynced: false, zeroed: 0 })
            });
            let written =
                Marks { vote: state.vote.clone(), committed: state.committed.clone(), purged: state.purged.clone() };
            (current, written)
        };
        let directory = shared.directory.clone();
        Self {
            fs,
            directory,
            shared,
            current,
            spare: None,
            sequence,
            synced: sequence,
            held: VecDeque::new(),
            has_logged_full_disk: false,
            was_busy: false,
            written,
            slow_syncs: SlowSyncs::default(),
        }
    }

    /// Writes and completes the queued changes, up to the batch limit.
    pub(in crate::raft) fn step(&mut self) -> Progress {
        let closed = {
            let mut state = self.shared.state.lock();
            if state.poisoned.is_some() {
                return Progress::Ended;
            }

            if self.held.is_empty() {
                let limit = self.shared.options.batch_bytes;
                let mut bytes = 0;
                let mut taken = 0;
                for change in &state.queue {
                    bytes += change.record.size();
                    if taken > 0 && bytes > limit {
                        bytes -= change.record.size();
                        break;
                    }
                    taken += 1;
                }
                state.queued_bytes -= bytes;
                self.held.extend(state.queue.drain(..taken));
            }

            let is_busy = !self.held.is_empty();
            state.comes_back = std::mem::replace(&mut self.was_busy, is_busy) || is_busy;
            state.closed
        };

        self.shared.room.notify_waiters();
        if self.held.is_empty() {
            return self.rest(closed);
        }

        match self.write() {
            Ok(completions) => {
                // The disk counts as full until the next segment can be preallocated, which is tried when idle.
                self.has_logged_full_disk = false;
                if self.spare.is_some() {
                    self.shared.full.store(false, Ordering::Relaxed);
                }

                for completion in completions {
                    completion(Ok(()));
                }
                self.remove_purged();

                // A flusher that is never idle must find a full disk too, while the segment still has space for marks.
                let is_half_used = self.current.as_ref().is_some_and(|current| current.offset > current.len / 2);
                if is_half_used && !self.shared.full.load(Ordering::Relaxed) && self.rest(false) == Progress::Ended {
                    return Progress::Ended;
                }
                Progress::Flushed
            }
            Err(error) if error.is_full_disk() => {
                self.shared.full.store(true, Ordering::Relaxed);
                if !std::mem::replace(&mut self.has_logged_full_disk, true) {
                    tracing::error!(%error, "the disk is full: Raft log writes are blocked until space is free");
                }
                if closed { self.end() } else { Progress::Full }
            }
            Err(error) => {
                self.poison(error);
                Progress::Ended
            }
        }
    }

    /// Idle work: finishes a close or preallocates the next segment.
    fn rest(&mut self, closed: bool) -> Progress {
        if closed {
            return self.end();
        }
        if self.spare.is_none() && self.current.is_some() {
            match segment::prepare(&*self.fs, &self.directory, self.shared.options.segment_bytes) {
                Ok(file) => {
                    self.spare = Some(file);
                    self.shared.full.store(false, Ordering::Relaxed);
                }
                Err(error) if error.is_full_disk() => {
                    if !self.shared.full.swap(true, Ordering::Relaxed) {
                        tracing::error!(%error, "the disk is nearly full: rejecting new writes");
                    }
                    return Progress::Full;
                }
                Err(error) => {
                    self.poison(error);
                    return Progress::Ended;
                }
            }
        }
        Progress::Idle
    }

    fn end(&mut self) -> Progress {
        self.shared.ended.send_replace(true);
        Progress::Ended
    }

    /// Fails every queued change with `error` and rejects new ones.
    fn poison(&mut self, error: LogError) {
        tracing::error!(%error, "Raft log write failed");
        let mut changes = std::mem::take(&mut self.held);
        {
            let mut state = self.shared.state.lock();
            state.poisoned = Some(error.clone());
            changes.extend(state.queue.drain(..));
            state.queued_bytes = 0;
        }
        for completion in changes.into_iter().filter_map(|change| change.completion) {
            completion(Err(error.clone()));
        }
        self.shared.fatal.send_replace(Some(error));
        self.shared.room.notify_waiters();
        self.end();
    }

    /// Writes the held batch and returns what to complete. On a full disk the batch stays held.
    fn write(&mut self) -> Result<Vec<Completion>, LogError> {
        let needs_sync = self.held.iter().any(|change| change.record.needs_sync());
        let bytes: usize = self.held.iter().map(|change| change.record.size()).sum();
        self.make_room(BATCH + bytes)?;

        let Some(current) = self.current.as_mut() else { return Err(LogError::Closed) };
        let path = segment::path(&self.directory, current.number);

        let mut buffer = Vec::with_capacity(BATCH + bytes + PAGE as usize);
        let batch = Batch { sequence: self.sequence + 1, synced: self.synced, length: bytes as u32, zeros: 0 };
        Record::Batch(batch).encode(current.number, current.offset, &mut buffer);
        let mut locations = Vec::with_capacity(self.held.len());
        for change in &self.held {
            let offset = current.offset + buffer.len() as u64;
            change.record.encode(current.number, current.offset, &mut buffer);
            if let Record::Entry { index, .. } = change.record {
                let location = Location { segment: current.number, offset, size: change.record.size() as u32 };
                locations.push((index, change.serial, location));
            }
        }

        // A sector that a crash left unwritten reads as zeros. Recovery needs to know how many the batch really has.
        let zeros = zero_sectors(&buffer, current.offset as usize);
        if zeros > 0 {
            let mut head = Vec::with_capacity(BATCH);
            Record::Batch(Batch { zeros, ..batch }).encode(current.number, current.offset, &mut head);
            buffer[..BATCH].copy_from_slice(&head);
        }

        // The next batch starts on a new page, so that its write cannot tear one that is already durable.
        if needs_sync {
            let end = page_up(current.offset + buffer.len() as u64);
            buffer.resize((end - current.offset) as usize, 0);
            current.zero_ahead(buffer.len() as u64).map_err(|source| io_error("write", &path, source))?;
        }

        if Bug::AckBeforeFsync.is_injected() && current.unsynced {
            current.file.sync_data().map_err(|source| io_error(SYNC, &path, source))?;
        }
        current.file.write_all_at(&buffer, current.offset).map_err(|source| io_error("write", &path, source))?;
        current.offset += buffer.len() as u64;
        current.unsynced = true;
        self.sequence += 1;

        if needs_sync && !Bug::AckBeforeFsync.is_injected() {
            // Never retry a failed fsync: the kernel may have dropped the dirty pages and marked them clean.
            self.slow_syncs.sync(&*current.file).map_err(|source| io_error(SYNC, &path, source))?;
            current.unsynced = false;
            self.synced = self.sequence;
        }

        let mut state = self.shared.state.lock();
        state.unused_bytes = current.len.saturating_sub(current.offset);
        for (index, serial, location) in locations {
            state.table.written(index, serial, location);
            if let Some(segment) = state.segments.get_mut(&location.segment) {
                segment.last_index = segment.last_index.max(Some(index));
            }
        }
        state.table.evict();
        drop(state);

        for change in &self.held {
            self.written.note(&change.record);
        }
        Ok(self.held.drain(..).filter_map(|change| change.completion).collect())
    }

    /// Rotates to a new segment if the current one cannot hold `bytes`.
    fn make_room(&mut self, bytes: usize) -> Result<(), LogError> {
        if let Some(current) = self.current.as_mut() {
            if page_up(current.offset + bytes as u64) <= current.len {
                return Ok(());
            }
            if current.unsynced {
                let path = segment::path(&self.directory, current.number);
                current.file.sync_data().map_err(|source| io_error(SYNC, &path, source))?;
                current.unsynced = false;
                self.synced = self.sequence;
            }
        }
        let number = self.current.as_ref().map_or(1, |current| current.number + 1);
        let marks = self.written.records();
        let marks_bytes: usize = marks.iter().map(Record::size).sum();
        let needed = page_up(page_up(HEAD + (BATCH + marks_bytes) as u64) + bytes as u64);
        let (file, len) = self.next_file(needed)?;
        segment::publish(&*self.fs, &self.directory, &*file, number, self.sequence + 1)?;
        let mut offset = HEAD;
        if !marks.is_empty() {
            let mut buffer = Vec::new();
            // The marks take less than a sector.
            let batch =
                Batch { sequence: self.sequence + 1, synced: self.synced, length: marks_bytes as u32, zeros: 0 };
            Record::Batch(batch).encode(number, offset, &mut buffer);
            for mark in marks {
                mark.encode(number, offset, &mut buffer);
            }
            buffer.resize((page_up(offset + buffer.len() as u64) - offset) as usize, 0);
            let path = segment::path(&self.directory, number);
            file.write_all_at(&buffer, offset)
                .and_then(|()| file.sync_data())
                .map_err(|source| io_error("begin", &path, source))?;
            offset += buffer.len() as u64;
            self.sequence += 1;
            self.synced = self.sequence;
        }
        self.shared.state.lock().segments.insert(number, Segment { file: file.clone(), last_index: None });
        self.current = Some(Current { number, file, offset, len, unsynced: false, zeroed: 0 });
        Ok(())
    }

    /// Returns a preallocated file of at least `needed` bytes, and its length.
    fn next_file(&mut self, needed: u64) -> Result<(Arc<dyn File>, u64), LogError> {
        let segment_bytes = self.shared.options.segment_bytes;
        let len = needed.max(segment_bytes);
        if let Some(spare) = self.spare.take().filter(|_| len == segment_bytes) {
            return Ok((spare, len));
        }

        let has_entries = self.held.iter().any(|change| matches!(change.record, Record::Entry { .. }));
        match segment::prepare(&*self.fs, &self.directory, len) {
            // No old segment is removed before its purge mark is written, so marks must not wait for that much space.
            Err(error) if error.is_full_disk() && !has_entries => {
                let len = needed.max(page_up(segment_bytes / PARTS));
                Ok((segment::prepare(&*self.fs, &self.directory, len)?, len))
            }
            prepared => Ok((prepared?, len)),
        }
    }

    /// Removes the oldest segments as long as all their entries are purged, durably.
    fn remove_purged(&mut self) {
        let Some(current) = self.current.as_ref().map(|current| current.number) else { return };
        let removable: Vec<(u64, Segment)> = {
            let mut state = self.shared.state.lock();
            let Some((through, _)) = self.written.purged else { return };
            let numbers: Vec<u64> = state
                .segments
                .iter()
                .take_while(|(number, segment)| {
                    **number < current && segment.last_index.is_none_or(|last| last <= through)
                })
                .map(|(number, _)| *number)
                .collect();
            numbers.iter().filter_map(|number| state.segments.remove_entry(number)).collect()
        };
        for (number, _) in &removable {
            let path = segment::path(&self.directory, *number);
            if let Err(error) = self.fs.remove(&path) {
                tracing::warn!(path = %path.display(), %error, "failed to remove a purged log segment");
                return;
            }
        }
        if removable.is_empty() {
            return;
        }

        let free_bytes = self.fs.free_bytes(&self.directory);
        match self.fs.sync_dir(&self.directory) {
            // The next segment needs the space, and closing the files frees it at once.
            Ok(()) if free_bytes.is_some_and(|free| free < self.shared.options.segment_bytes) => {}
            // Only now, so that no crash leaves a shortened segment that still has its name.
            Ok(()) => disk_pacing::free(removable.into_iter().map(|(_, segment)| segment.file).collect()),
            Err(error) => {
                tracing::warn!(path = %self.directory.display(), %error, "failed to fsync the log directory after removing segments");
            }
        }
    }

    /// The maximum time that an idle flusher sleeps.
    fn idle_limit(&self) -> Option<Duration> {
        self.shared.state.lock().comes_back.then_some(MARK_DELAY)
    }

    /// Runs the flusher on a dedicated thread until the log closes.
    pub(in crate::raft) fn drive_on_thread(mut self) -> std::io::Result<()> {
        std::thread::Builder::new().name("raft-log".to_owned()).spawn(move || {
            loop {
                let wait = match self.step() {
                    Progress::Flushed => continue,
                    Progress::Idle => self.idle_limit(),
                    Progress::Full => Some(FULL_DISK_RETRY),
                    Progress::Ended => return,
                };
                let mut waiting = self.shared.waiting.lock();
                if !*waiting {
                    match wait {
                        None => self.shared.wake_thread.wait(&mut waiting),
                        Some(limit) => {
                            self.shared.wake_thread.wait_for(&mut waiting, limit);
                        }
                    }
                }
                *waiting = false;
            }
        })?;
        Ok(())
    }

    /// Runs the flusher as a task until the log closes, for the single-threaded simulation.
    pub(in crate::raft) async fn drive_in_task(mut self) {
        let shared = self.shared.clone();
        loop {
            // Changes that arrive meanwhile join the batch, as with a busy disk.
            let latency = self.fs.latency();
            if !latency.is_zero() {
                tokio::time::sleep(latency).await;
            }
            match self.step() {
                // Lets the others run between two batches, as a disk would.
                Progress::Flushed => tokio::task::yield_now().await,
                Progress::Idle => match self.idle_limit() {
                    None => shared.wake_task.notified().await,
                    Some(limit) => tokio::time::timeout(limit, shared.wake_task.notified()).await.unwrap_or_default(),
                },
                Progress::Full => tokio::time::sleep(FULL_DISK_RETRY).await,
                Progress::Ended => return,
            }
        }
    }
}
