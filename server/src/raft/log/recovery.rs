//! WAL recovery: rebuilds the log's state from its segments.
//!
//! The last batch may be torn by a crash. It was never acknowledged, so it is truncated entirely. Any other damage
//! affects durable data: the log then fails to open and reports the location, because continuing would silently lose
//! acknowledged writes.
//!
//! Telling the two apart: a disk writes each sector atomically, and unwritten sectors are zeros. A batch header records
//! how many of its sectors are legitimately zero, so a damaged batch with no additional zero sectors was not torn. If
//! the header is unreadable, its own sectors decide, since they are never zero. One limit remains: a disk that returns
//! zeros for a sector that it once wrote looks like a torn write, and only a later batch reveals the difference.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use lictor_runtime::fs::{File, Fs, Open, read_all};

use super::record::{self, BATCH, Batch, Decoded, PAGE, Record, SECTOR, zero_sectors};
use super::segment::{self, HEAD, Segment};
use super::table::{Location, Table};
use super::{LogError, LogOptions, io_error};

/// What the files held.
pub(super) struct Recovered {
    pub table: Table,
    pub vote: Option<Bytes>,
    pub committed: Option<Bytes>,
    pub purged: Option<(u64, Bytes)>,
    pub segments: BTreeMap<u64, Segment>,
    /// The active segment's number, write offset and length; `None` if there is no segment.
    pub current: Option<(u64, u64, u64)>,
    /// The sequence of the last batch.
    pub sequence: u64,
}

/// Reads the log in `directory`, truncates a torn tail, and fsyncs what was read.
pub(super) fn recover(fs: &dyn Fs, directory: &Path, options: &LogOptions) -> Result<Recovered, LogError> {
    let names = fs.list(directory).map_err(|source| io_error("list", directory, source))?;
    if names.iter().any(|name| name == segment::SPARE) {
        let path = directory.join(segment::SPARE);
        fs.remove(&path).map_err(|source| io_error("remove", &path, source))?;
    }
    let numbers: Vec<u64> = names.iter().filter_map(|name| segment::number(name)).collect();
    if let Some(pair) = numbers.windows(2).find(|pair| pair[1] != pair[0] + 1) {
        return Err(LogError::Missing { path: segment::path(directory, pair[0] + 1) });
    }
    let mut replay = Replay {
        recovered: Recovered {
            table: Table::new(options.cache_bytes),
            vote: None,
            committed: None,
            purged: None,
            segments: BTreeMap::new(),
            current: None,
            sequence: 0,
        },
        needs_purged: None,
    };
    for (at, number) in numbers.iter().enumerate() {
        let path = segment::path(directory, *number);
        let file = fs.open(&path, Open::Existing).map_err(|source| io_error("open", &path, source))?;
        let is_last = at + 1 == numbers.len();
        if is_last {
            // The previous process may have exited on a failed fsync. Its last write may then exist only in the page
            // cache, marked clean, where no later fsync would persist it.
            file.forget_cached();
        }
        let end = replay.segment(*number, &path, &file, at == 0, is_last)?;
        if is_last {
            let len = settle_tail(&*file, &path, end, options)?;
            replay.recovered.current = Some((*number, record::page_up(end), len));
        }
    }
    let purged = replay.recovered.purged.as_ref().map(|(through, _)| *through);
    if numbers.first().is_some_and(|first| *first > 1) && purged.is_none() {
        return Err(LogError::Missing { path: segment::path(directory, numbers[0] - 1) });
    }
    if let Some((through, path, offset)) = replay.needs_purged
        && purged.is_none_or(|purged| purged < through)
    {
        return Err(hole(&path, offset, through + 1, purged.map(|purged| purged + 1)));
    }
    fs.sync_dir(directory).map_err(|source| io_error("fsync the directory", directory, source))?;
    Ok(replay.recovered)
}

/// Zeroes everything after `end` and fsyncs the rest, which may so far exist only in the page cache.
fn settle_tail(file: &dyn File, path: &Path, end: u64, options: &LogOptions) -> Result<u64, LogError> {
    let settle = || {
        let len = file.len()?;
        file.set_len(end)?;
        file.sync_data()?;
        // Without room for the rest the segment simply ends here, and the next batch goes to a new one.
        let file_len = match file.allocate(len.max(options.segment_bytes)) {
            Ok(()) => len.max(options.segment_bytes),
            Err(error) if error.kind() == std::io::ErrorKind::StorageFull => end,
            Err(error) => return Err(error),
        };
        file.sync_data()?;
        Ok(file_len)
    };
    settle().map_err(|source| io_error("prepare", path, source))
}

struct Replay {
    recovered: Recovered,
    /// The oldest segment may begin later than the purges it knows of: a later record must account for the difference.
    needs_purged: Option<(u64, PathBuf, u64)>,
}

/// The batch being read. Its records apply only once it is complete.
struct OpenBatch {
    sequence: u64,
    start: usize,
    end: usize,
    zeros: u32,
    records: Vec<(Record, Location)>,
}

impl OpenBatch {
    /// A batch of only commit marks is not fsynced or padded, so the next batch follows it directly.
    fn needed_no_sync(&self) -> bool {
        self.records.iter().all(|(record, _)| matches!(record, Record::Committed { .. }))
    }
}

/// Whether `start..end` was only partly written: it has more zero sectors than the expected `zeros`.
fn lacks_a_sector(bytes: &[u8], start: usize, end: usize, zeros: u32) -> bool {
    bytes.get(start..end).is_none_or(|batch| zero_sectors(batch, start) > zeros)
}

impl Replay {
    /// Replays one segment and returns where its last whole batch ends.
    fn segment(
        &mut self,
        number: u64,
        path: &Path,
        file: &Arc<dyn File>,
        is_first: bool,
        is_last: bool,
    ) -> Result<u64, LogError> {
        let bytes = read_all(&**file).map_err(|source| io_error("read", path, source))?;
        let corrupt =
            |offset: usize, why: String| LogError::Corrupt { path: path.to_path_buf(), offset: offset as u64, why };
        let first_sequence = record::read_segment_header(number, &bytes).map_err(|why| corrupt(0, why.to_owned()))?;
        if is_first {
            self.recovered.sequence = first_sequence.saturating_sub(1);
        } else if self.recovered.sequence + 1 != first_sequence {
            return Err(corrupt(
                0,
                format!(
                    "the segment begins with batch {first_sequence}, but the one before ends with batch {}",
                    self.recovered.sequence
                ),
            ));
        }
        self.recovered.segments.insert(number, Segment { file: file.clone(), last_index: None });
        let mut open: Option<OpenBatch> = None;
        let mut at = HEAD as usize;
        // Where the last whole batch ends, and whether the next one follows it in the same page.
        let mut last = (at, false);
        let broken = loop {
            if open.as_ref().is_some_and(|batch| at == batch.end)
                && let Some(batch) = open.take()
            {
                last = (at, batch.needed_no_sync());
                self.finish(number, batch, path)?;
            }
            if at >= bytes.len() {
                break open.as_ref().map(|_| "the segment ends inside a batch");
            }
            match record::parse(number, 0, &bytes, at) {
                Decoded::Padding if open.is_some() => break Some("a batch ends before its length"),
                Decoded::Padding if (at as u64).is_multiple_of(PAGE) => break None,
                Decoded::Padding => at = record::page_up(at as u64) as usize,
                Decoded::Bad { why } => break Some(why),
                Decoded::Record(Record::Batch(batch), size) => {
                    if open.is_some() {
                        break Some("a batch begins inside another");
                    }
                    if batch.sequence != self.recovered.sequence + 1 {
                        break Some("a batch is missing before this one");
                    }
                    let end = at + size + batch.length as usize;
                    let Batch { sequence, zeros, .. } = batch;
                    open = Some(OpenBatch { sequence, start: at, end, zeros, records: Vec::new() });
                    at += size;
                }
                Decoded::Record(record, size) => {
                    let Some(batch) = open.as_mut().filter(|batch| at + size <= batch.end) else {
                        break Some("a record is outside of any batch");
                    };
                    let location = Location { segment: number, offset: at as u64, size: size as u32 };
                    batch.records.push((record, location));
                    at += size;
                }
            }
        };
        let end = open.as_ref().map_or(at, |batch| batch.start);
        if let (Some(why), false) = (broken, is_last) {
            return Err(corrupt(at, why.to_owned()));
        }
        if let Some(later) = record::find_later_batch(number, &bytes, end, self.recovered.sequence + 1) {
            let why = broken.unwrap_or("a batch that was durable is gone");
            return Err(corrupt(at, format!("{why}; the batch at byte {later} proves that it was durable")));
        }
        if let Some(why) = broken {
            let is_torn = if let Some(batch) = open {
                lacks_a_sector(&bytes, batch.start, batch.end, batch.zeros)
            } else {
                let start = self.next_start(number, &bytes, last);
                let end = (start + BATCH).next_multiple_of(SECTOR).min(bytes.len());
                lacks_a_sector(&bytes, start, end, 0)
            };
            if !is_torn {
                return Err(corrupt(at, format!("{why}; no part of this batch is missing, so it is not a torn write")));
            }
        }
        Ok(end as u64)
    }

    /// Locates a batch with an unreadable header: directly after the last complete one, or on the next page after an
    /// fsync or a restart.
    fn next_start(&self, number: u64, bytes: &[u8], last: (usize, bool)) -> usize {
        let (end, continues) = last;
        let next_page = record::page_up(end as u64) as usize;
        let is_there = record::begins(number, bytes, next_page, self.recovered.sequence + 1);
        if continues && !is_there { end } else { next_page }
    }

    fn finish(&mut self, number: u64, batch: OpenBatch, path: &Path) -> Result<(), LogError> {
        let recovered = &mut self.recovered;
        recovered.sequence = batch.sequence;
        for (record, location) in batch.records {
            match record {
                Record::Batch(_) => {}
                Record::Entry { index, body } => {
                    if let Some(segment) = recovered.segments.get_mut(&number) {
                        segment.last_index = segment.last_index.max(Some(index));
                    }
                    if recovered.purged.as_ref().is_some_and(|(through, _)| index <= *through) {
                        continue;
                    }
                    if !recovered.table.accepts(index) {
                        let next = recovered.table.next();
                        if recovered.table.last().is_some() || next.is_none_or(|next| index < next) {
                            return Err(hole(path, location.offset, index, next));
                        }
                        self.needs_purged = Some((index - 1, path.to_path_buf(), location.offset));
                    }
                    recovered.table.push(index, body, Some(location));
                }
                Record::Vote { body } => recovered.vote = Some(body),
                Record::Truncate { from } => recovered.table.truncate(from),
                Record::Purge { through, body } => {
                    recovered.table.purge(through);
                    if recovered.purged.as_ref().is_none_or(|(before, _)| *before < through) {
                        recovered.purged = Some((through, body));
                    }
                }
                Record::Committed { body } => recovered.committed = Some(body),
            }
        }
        Ok(())
    }
}

fn hole(path: &Path, offset: u64, index: u64, expected: Option<u64>) -> LogError {
    let expected = expected.map_or_else(|| "any".to_owned(), |index| index.to_string());
    LogError::Corrupt {
        path: PathBuf::from(path),
        offset,
        why: format!("entry {index} is here where entry {expected} should be"),
    }
}
