//! WAL tests with lost, torn and corrupt writes and a full disk.

use std::path::PathBuf;
use std::sync::atomic::AtomicUsize;

use lictor_runtime::fs::{Crash, Fault, MemoryFs, Open, RealFs, read_all};
use lictor_runtime::{Rng as _, SeededRng};

use super::flusher::Progress;
use super::*;
use crate::raft::disk_pacing::tests::{LARGE, assert_freed};

const DIRECTORY: &str = "/log";

fn options() -> LogOptions {
    LogOptions { segment_bytes: 64 << 10, cache_bytes: 1 << 10, batch_bytes: 16 << 10, queue_bytes: 64 << 10 }
}

fn disk() -> MemoryFs {
    let fs = MemoryFs::new();
    fs.create_dir_all(Path::new(DIRECTORY)).unwrap();
    fs
}

fn open(fs: &MemoryFs) -> Result<(Log, Flusher), LogError> {
    Log::open(Arc::new(fs.clone()), Path::new(DIRECTORY), options())
}

fn nothing() -> Completion {
    Box::new(|outcome| outcome.unwrap())
}

fn entries(range: std::ops::Range<u64>) -> Vec<(u64, Bytes)> {
    range.map(|index| (index, Bytes::from(format!("entry {index} {}", "x".repeat(index as usize % 50))))).collect()
}

fn flush(flusher: &mut Flusher) {
    while flusher.step() == Progress::Flushed {}
}

/// Appends and flushes one batch.
fn put(log: &Log, flusher: &mut Flusher, range: std::ops::Range<u64>) {
    log.append(entries(range), nothing()).unwrap();
    assert_eq!(flusher.step(), Progress::Flushed);
}

fn held(log: &Log) -> Vec<(u64, Bytes)> {
    log.read(0, u64::MAX, usize::MAX).unwrap()
}

fn segments(fs: &MemoryFs) -> Vec<PathBuf> {
    let names = fs.list(Path::new(DIRECTORY)).unwrap();
    names.iter().filter(|name| segment::number(name).is_some()).map(|name| Path::new(DIRECTORY).join(name)).collect()
}

#[test]
fn completed_changes_survive_loss_of_unsynced_data() {
    let fs = disk();
    let (log, mut flusher) = open(&fs).unwrap();
    put(&log, &mut flusher, 1..20);
    log.save_vote(Bytes::from_static(b"vote"), nothing()).unwrap();
    log.append(entries(20..40), nothing()).unwrap();
    flush(&mut flusher);
    log.append(entries(40..50), Box::new(|_| panic!("it was never flushed"))).unwrap();
    fs.crash(Crash::DropUnsynced);
    std::mem::forget(log);
    let (log, _) = open(&fs).unwrap();
    assert_eq!(held(&log), entries(1..40));
    assert_eq!(log.vote(), Some(Bytes::from_static(b"vote")));
}

#[test]
fn truncation_purge_and_marks_survive_a_restart() {
    let fs = disk();
    let (log, mut flusher) = open(&fs).unwrap();
    put(&log, &mut flusher, 1..20);
    log.truncate(15, nothing()).unwrap();
    log.append(vec![(15, Bytes::from_static(b"other"))], nothing()).unwrap();
    log.purge(9, Bytes::from_static(b"nine"), nothing()).unwrap();
    log.save_committed(Bytes::from_static(b"fifteen")).unwrap();
    flush(&mut flusher);
    let check = |log: &Log| {
        let mut expected = entries(10..15);
        expected.push((15, Bytes::from_static(b"other")));
        assert_eq!(held(log), expected);
        assert_eq!(log.purged(), Some(Bytes::from_static(b"nine")));
        assert_eq!(log.committed(), Some(Bytes::from_static(b"fifteen")));
    };
    check(&log);
    fs.crash(Crash::DropUnsynced);
    let (log, mut flusher) = open(&fs).unwrap();
    check(&log);
    put(&log, &mut flusher, 16..18);
    log.purge(30, Bytes::from_static(b"thirty"), nothing()).unwrap();
    put(&log, &mut flusher, 31..33);
    fs.crash(Crash::DropUnsynced);
    let (log, _) = open(&fs).unwrap();
    assert_eq!(held(&log), entries(31..33));
}

#[tokio::test(start_paused = true)]
async fn commit_mark_waits_briefly_for_next_batch() {
    let fs = disk();
    let (log, flusher) = open(&fs).unwrap();
    let written = || open(&fs.copy()).unwrap().0.committed();
    let marked = async |mark: &'static [u8], wait: Duration| {
        log.save_committed(Bytes::from_static(mark)).unwrap();
        tokio::time::sleep(wait).await;
        written().is_some_and(|written| written == mark)
    };
    let moment = Duration::from_millis(1);
    let test = async {
        log.append(entries(1..3), nothing()).unwrap();
        tokio::time::sleep(moment).await;
        assert!(!marked(b"one", moment).await, "the flusher was woken for a mark");
        log.append(entries(3..4), nothing()).unwrap();
        tokio::time::sleep(moment).await;
        assert_eq!(written().unwrap(), "one");
        assert!(marked(b"two", MARK_DELAY + moment).await, "it waits for ever");
        tokio::time::sleep(3 * MARK_DELAY).await;
        assert!(marked(b"three", moment).await, "a flusher that rests must be woken");
        log.close();
    };
    tokio::join!(flusher.drive_in_task(), test);
}

#[test]
fn a_crash_at_every_sector_of_the_last_batch_keeps_all_that_was_completed() {
    let fs = disk();
    let (log, mut flusher) = open(&fs).unwrap();
    put(&log, &mut flusher, 1..10);
    put(&log, &mut flusher, 10..20);
    log.save_committed(Bytes::from_static(b"nineteen")).unwrap();
    assert_eq!(flusher.step(), Progress::Flushed);
    // The state between a batch's write and its fsync.
    fs.fail_from(1, Fault::Device);
    log.append(entries(20..60), Box::new(|outcome| assert!(outcome.is_err()))).unwrap();
    assert_eq!(flusher.step(), Progress::Ended);
    let total = fs.unsynced_bytes();
    assert!(total > 2000, "{total}");
    for kept in (0..total).step_by(512).chain([total]) {
        let fs = fs.copy();
        fs.crash(Crash::KeepPrefix(kept));
        let (log, mut flusher) = open(&fs).unwrap_or_else(|error| panic!("after {kept} bytes: {error}"));
        let last = held(&log).last().unwrap().0;
        assert!(last == 19 || last == 59, "a batch is atomic, but the last entry is {last} after {kept} bytes");
        assert_eq!(held(&log), entries(1..last + 1));
        // The log remains writable, and new writes survive too.
        put(&log, &mut flusher, last + 1..last + 3);
        fs.crash(Crash::DropUnsynced);
        let (log, _) = open(&fs).unwrap_or_else(|error| panic!("again, after {kept} bytes: {error}"));
        assert_eq!(held(&log), entries(1..last + 3));
    }
}

#[test]
fn a_log_torn_at_random_sectors_keeps_all_that_was_completed() {
    for seed in 0..400 {
        let rng = SeededRng::new(seed);
        let fs = disk();
        let mut acknowledged = 0;
        let mut next;
        for round in 0..4 {
            let (log, mut flusher) = open(&fs).unwrap_or_else(|error| panic!("seed {seed}, round {round}: {error}"));
            let found = held(&log);
            let last = found.last().map_or(0, |(index, _)| *index);
            assert!(last >= acknowledged, "seed {seed}: {last} < {acknowledged}");
            assert_eq!(found, entries(1..last + 1), "seed {seed}");
            next = last + 1;
            let count = Arc::new(AtomicUsize::new(acknowledged as usize));
            for _ in 0..rng.below(8) {
                let to = next + 1 + rng.below(60);
                let count = count.clone();
                let done = Box::new(move |outcome: Result<(), LogError>| {
                    if outcome.is_ok() {
                        count.store(to as usize - 1, Ordering::Relaxed);
                    }
                });
                log.append(entries(next..to), done).unwrap();
                next = to;
                if rng.below(2) == 0 {
                    log.save_committed(Bytes::from_static(b"mark")).unwrap();
                }
                flusher.step();
            }
            // The crash may fall between the last write and its fsync, or in the middle of a rotation.
            fs.fail_from(rng.below(4), Fault::Device);
            let _ = log.append(entries(next..next + 100), Box::new(|_| {}));
            flusher.step();
            acknowledged = count.load(Ordering::Relaxed) as u64;
            fs.crash(Crash::Random(&rng));
        }
    }
}

#[test]
fn corruption_advice_preserves_the_only_copy() {
    let error = LogError::Missing { path: "log".into() }.to_string();
    assert!(error.contains("Where it is the only one, keep the directory"), "{error}");
}

#[test]
fn every_flipped_byte_is_detected_and_never_changes_what_is_read() {
    let fs = disk();
    let (log, mut flusher) = open(&fs).unwrap();
    for batch in 0..4 {
        put(&log, &mut flusher, batch * 3 + 1..batch * 3 + 4);
    }
    log.save_committed(Bytes::from_static(b"twelve")).unwrap();
    flush(&mut flusher);
    fs.crash(Crash::KeepUnsynced);
    let path = segments(&fs).remove(0);
    // The header, four pages of batches, the mark, and one preallocated page.
    for offset in 0..PAGES * 4096 {
        let fs = fs.copy();
        fs.flip(&path, offset, 0x10);
        match open(&fs) {
            Err(LogError::Corrupt { .. }) => assert!(offset < 5 * 4096 + 512, "nothing was written at {offset}"),
            Err(other) => panic!("byte {offset}: {other}"),
            Ok((log, _)) => {
                assert!(offset >= 5 * 4096, "byte {offset} is of an entry and was not found");
                assert_eq!(held(&log), entries(1..13), "byte {offset}");
            }
        }
    }
}

const PAGES: u64 = 7;

/// Regression: corruption in a batch with zero sectors was mistaken for a torn write and truncated.
#[test]
fn last_batch_with_zeros_distinguishes_corruption_from_torn_write() {
    let fs = disk();
    let (log, mut flusher) = open(&fs).unwrap();
    put(&log, &mut flusher, 1..3);
    let body = [vec![7; 700], vec![0; 2000], vec![7; 700]].concat();
    log.append(vec![(3, Bytes::from(body))], nothing()).unwrap();
    assert_eq!(flusher.step(), Progress::Flushed);
    let path = segments(&fs).remove(0);
    let batch = 2 * record::PAGE..2 * record::PAGE + 3450;
    for offset in batch.clone() {
        let fs = fs.copy();
        fs.flip(&path, offset, 0x10);
        let found = open(&fs).map(|(log, _)| log.last_index());
        assert!(matches!(found, Err(LogError::Corrupt { .. })), "byte {offset}: {found:?}");
    }
    let last_without = |sector| {
        let fs = fs.copy();
        let file = fs.open(&path, Open::Existing).unwrap();
        file.write_all_at(&[0; record::SECTOR], sector).unwrap();
        open(&fs).unwrap().0.last_index()
    };
    let found: Vec<_> = batch.step_by(record::SECTOR).filter_map(last_without).collect();
    assert_eq!(found, [2, 2, 3, 3, 3, 2, 2], "three sectors are zeros by themselves");
}

/// The batch after a mark starts directly after it, or on the next page after a restart.
#[test]
fn damage_between_a_mark_and_what_was_written_after_a_restart_is_detected() {
    let fs = disk();
    let (log, mut flusher) = open(&fs).unwrap();
    put(&log, &mut flusher, 1..3);
    log.save_committed(Bytes::from_static(b"two")).unwrap();
    flush(&mut flusher);
    fs.crash(Crash::KeepUnsynced);
    let (log, mut flusher) = open(&fs).unwrap();
    put(&log, &mut flusher, 3..5);
    fs.flip(&segments(&fs)[0], 2 * record::PAGE + 1000, 0x10);
    let found = open(&fs).map(|(log, _)| log.last_index());
    assert!(matches!(found, Err(LogError::Corrupt { .. })), "{found:?}");
}

/// openraft #1960: completions out of order stranded the commit index.
#[test]
fn completions_come_in_order_and_one_sync_serves_many() {
    let fs = disk();
    let (log, mut flusher) = open(&fs).unwrap();
    put(&log, &mut flusher, 1..2);
    let order = Arc::new(Mutex::new(Vec::new()));
    for index in 2..12 {
        let order = order.clone();
        log.append(
            entries(index..index + 1),
            Box::new(move |outcome| {
                outcome.unwrap();
                order.lock().push(index);
            }),
        )
        .unwrap();
    }
    let before = fs.steps().len();
    assert!(order.lock().is_empty());
    assert_eq!(flusher.step(), Progress::Flushed);
    assert_eq!(*order.lock(), (2..12).collect::<Vec<_>>());
    assert_eq!(fs.steps().len() - before, 2, "one write and one sync: {:?}", &fs.steps()[before..]);
}

#[test]
fn segments_rotate_and_are_removed_when_purged() {
    let fs = disk();
    let (log, mut flusher) = open(&fs).unwrap();
    log.save_vote(Bytes::from_static(b"vote"), nothing()).unwrap();
    for batch in 0..60 {
        put(&log, &mut flusher, batch * 100 + 1..batch * 100 + 101);
        flush(&mut flusher);
    }
    assert!(segments(&fs).len() > 4);
    assert_eq!(held(&log), entries(1..6001), "what left memory is read from the files");
    log.purge(5950, Bytes::from_static(b"mark"), nothing()).unwrap();
    flush(&mut flusher);
    assert!(segments(&fs).len() <= 2, "{:?}", segments(&fs));
    fs.crash(Crash::DropUnsynced);
    let (log, mut flusher) = open(&fs).unwrap();
    assert_eq!(held(&log), entries(5951..6001));
    assert_eq!(log.vote(), Some(Bytes::from_static(b"vote")), "it was written in a segment that is gone");
    put(&log, &mut flusher, 6001..6010);
}

#[test]
fn purged_segment_is_freed_gradually() {
    let directory = tempfile::tempdir().unwrap();
    let options = LogOptions { segment_bytes: LARGE as u64, ..options() };
    let (log, mut flusher) = Log::open(Arc::new(RealFs), directory.path(), options).unwrap();
    let body = Bytes::from(vec![1; LARGE / 4 * 3]);
    for index in [1, 2] {
        log.append(vec![(index, body.clone())], nothing()).unwrap();
        flush(&mut flusher);
    }
    let observer = RealFs.open(&segment::path(directory.path(), 1), Open::Existing).unwrap();
    log.purge(1, Bytes::from_static(b"mark"), nothing()).unwrap();
    flush(&mut flusher);
    assert_freed(&*observer);
    assert!(held(&log) == [(2, body)]);
}

/// Lost and misdirected writes.
#[test]
fn a_lost_or_misdirected_sector_is_detected() {
    let fs = disk();
    let (log, mut flusher) = open(&fs).unwrap();
    for batch in 0..10 {
        put(&log, &mut flusher, batch * 100 + 1..batch * 100 + 101);
    }
    drop((log, flusher));
    let bytes = |path: &PathBuf| read_all(&*fs.open(path, Open::Existing).unwrap()).unwrap();
    let files: Vec<(PathBuf, Vec<u8>)> = segments(&fs).into_iter().map(|path| (path.clone(), bytes(&path))).collect();
    let [(first, _), (last, _)] = &files[..] else { panic!("two segments, and not {}", files.len()) };
    let (mut found, mut cut) = (0, Vec::new());
    for (path, bytes) in &files {
        let other = &files.iter().find(|(other, _)| other != path).unwrap().1;
        let written = bytes.iter().rposition(|byte| *byte != 0).unwrap();
        for at in (0..written).step_by(record::SECTOR) {
            let sector = |of: &[u8], at: usize| of[at..at + record::SECTOR].to_vec();
            let (lost, beside) = (vec![0; record::SECTOR], sector(bytes, at + record::SECTOR));
            for instead in [lost.clone(), beside, sector(bytes, at % 4096 + 4096), sector(other, at)] {
                if instead == sector(bytes, at) {
                    continue;
                }
                let fs = fs.copy();
                fs.open(path, Open::Existing).unwrap().write_all_at(&instead, at as u64).unwrap();
                match open(&fs) {
                    Err(LogError::Corrupt { .. }) => found += 1,
                    Err(error) => panic!("byte {at} of {}: {error}", path.display()),
                    Ok((log, _)) if held(&log) == entries(1..1001) => {}
                    // Damage to the very last batch is indistinguishable from a write torn by power loss.
                    Ok((log, _)) => {
                        assert!(path == last && instead == lost, "byte {at} of {}: undetected", path.display());
                        assert_eq!(held(&log), entries(1..901), "byte {at}");
                        cut.push(at);
                    }
                }
            }
        }
    }
    cut.dedup();
    assert!(first < last && found > 300, "{found} were found");
    assert_eq!(cut.len(), 11, "sectors of the last batch: {cut:?}");
}

#[test]
fn a_missing_segment_is_detected() {
    let fs = disk();
    let (log, mut flusher) = open(&fs).unwrap();
    for batch in 0..60 {
        put(&log, &mut flusher, batch * 100 + 1..batch * 100 + 101);
    }
    drop((log, flusher));
    let all = segments(&fs);
    for missing in &all[..all.len() - 1] {
        let fs = fs.copy();
        fs.remove(missing).unwrap();
        assert!(matches!(open(&fs), Err(LogError::Missing { path }) if path == *missing));
    }
}

#[test]
fn a_batch_larger_than_a_segment_gets_one_of_its_own() {
    let fs = disk();
    let (log, mut flusher) = open(&fs).unwrap();
    put(&log, &mut flusher, 1..3);
    flush(&mut flusher);
    log.append(vec![(3, Bytes::from(vec![7; 200 << 10]))], nothing()).unwrap();
    flush(&mut flusher);
    put(&log, &mut flusher, 4..6);
    fs.crash(Crash::DropUnsynced);
    let (log, _) = open(&fs).unwrap();
    assert_eq!(held(&log).len(), 5);
}

/// PostgreSQL, 2018: a failed fsync was retried and succeeded without the data.
#[test]
fn a_failed_sync_poisons_the_log_for_good() {
    let fs = disk();
    let (log, mut flusher) = open(&fs).unwrap();
    put(&log, &mut flusher, 1..3);
    fs.fail_from(1, Fault::Device);
    let failed = Arc::new(AtomicBool::new(false));
    let seen = failed.clone();
    log.append(entries(3..5), Box::new(move |outcome| seen.store(outcome.is_err(), Ordering::Relaxed))).unwrap();
    assert_eq!(flusher.step(), Progress::Ended);
    assert!(failed.load(Ordering::Relaxed));
    fs.heal();
    assert_eq!(flusher.step(), Progress::Ended);
    assert!(matches!(log.append(entries(5..6), nothing()), Err(LogError::Poisoned(_))));
    assert!(log.fatal().borrow().is_some());
}

/// The same across a restart: the new process found unwritten data in the page cache and reported it as durable.
#[test]
fn restart_ignores_cached_data_of_failed_fsync() {
    let fs = disk();
    let (log, mut flusher) = open(&fs).unwrap();
    put(&log, &mut flusher, 1..3);
    fs.fail_from(1, Fault::Device);
    log.append(entries(3..5), Box::new(|outcome| assert!(outcome.is_err()))).unwrap();
    assert_eq!(flusher.step(), Progress::Ended);
    fs.heal();
    fs.give_up_unsynced();
    let (log, _) = open(&fs).unwrap();
    let acknowledged = held(&log);
    fs.crash(Crash::DropUnsynced);
    let (log, _) = open(&fs).unwrap();
    assert_eq!(held(&log), acknowledged);
}

#[test]
fn fsync_failing_with_full_disk_poisons_the_log() {
    for syncs in 0..2 {
        let fs = disk();
        let (log, mut flusher) = open(&fs).unwrap();
        put(&log, &mut flusher, 1..3);
        flush(&mut flusher);
        if syncs == 1 {
            // A lone mark is written without an fsync, and is fsynced before the next segment starts.
            log.save_committed(Bytes::from_static(b"two")).unwrap();
            assert_eq!(flusher.step(), Progress::Flushed);
        }
        let large = vec![(3, Bytes::from(vec![1; if syncs == 1 { 60 << 10 } else { 9 }]))];
        fs.fail_from(1 - syncs, Fault::StorageFull);
        let failed = Arc::new(AtomicBool::new(false));
        let seen = failed.clone();
        log.append(large, Box::new(move |outcome| seen.store(outcome.is_err(), Ordering::Relaxed))).unwrap();
        assert_eq!(flusher.step(), Progress::Ended, "it was tried again");
        assert!(failed.load(Ordering::Relaxed) && log.fatal().borrow().is_some() && !log.is_full());
        fs.heal();
        fs.crash(Crash::DropUnsynced);
        let (log, _) = open(&fs).unwrap();
        assert_eq!(held(&log), entries(1..3));
    }
}

#[test]
fn purge_frees_a_disk_whose_last_segment_has_no_page_left() {
    let fs = disk();
    let (log, mut flusher) = open(&fs).unwrap();
    let mut next = 1;
    while log.end_of_oldest_segment().is_none() || log.unused_bytes() > 0 {
        fs.set_capacity(Some(2 * log.shared.options.segment_bytes + 4 * record::PAGE));
        log.append(vec![(next, Bytes::from_static(b"entry"))], nothing()).unwrap();
        assert_eq!(flusher.step(), Progress::Flushed);
        next += 1;
    }
    assert_eq!(flusher.step(), Progress::Full);

    log.purge(next - 2, Bytes::from_static(b"position"), nothing()).unwrap();
    assert_eq!([flusher.step(), flusher.step()], [Progress::Flushed, Progress::Idle]);
    assert!(!log.is_full());

    fs.crash(Crash::DropUnsynced);
    let (log, _) = open(&fs).unwrap();
    assert_eq!((log.first_index(), log.last_index()), (Some(next - 1), Some(next - 1)));
}

#[test]
fn full_disk_queues_changes_until_space_is_free() {
    let fs = disk();
    let (log, mut flusher) = open(&fs).unwrap();
    put(&log, &mut flusher, 1..3);
    fs.set_capacity(Some(64 << 10));
    assert_eq!(flusher.step(), Progress::Full, "there is no room for the next segment");
    assert!(log.is_full());
    // A write that fits the current segment succeeds, but the disk still counts as full.
    log.append(entries(3..4), nothing()).unwrap();
    assert_eq!(flusher.step(), Progress::Flushed);
    assert!(log.is_full());
    let done = Arc::new(AtomicBool::new(false));
    let seen = done.clone();
    log.append(
        vec![(4, Bytes::from(vec![1; 60 << 10]))],
        Box::new(move |outcome| {
            outcome.unwrap();
            seen.store(true, Ordering::Relaxed);
        }),
    )
    .unwrap();
    assert_eq!(flusher.step(), Progress::Full);
    assert!(!done.load(Ordering::Relaxed));
    fs.set_capacity(None);
    assert_eq!(flusher.step(), Progress::Flushed);
    assert!(done.load(Ordering::Relaxed));
    assert_eq!(flusher.step(), Progress::Idle);
    assert!(!log.is_full());
    fs.crash(Crash::DropUnsynced);
    let (log, _) = open(&fs).unwrap();
    assert_eq!(log.last_index(), Some(4));
}

#[test]
fn an_error_at_any_operation_never_loses_what_was_completed() {
    for at in 0..60 {
        let fs = disk();
        let (log, mut flusher) = open(&fs).unwrap();
        fs.fail_from(at, Fault::Device);
        let acknowledged = Arc::new(AtomicUsize::new(0));
        for batch in 0..12u64 {
            let to = batch * 100 + 101;
            let count = acknowledged.clone();
            let done = Box::new(move |outcome: Result<(), LogError>| {
                if outcome.is_ok() {
                    count.store(to as usize - 1, Ordering::Relaxed);
                }
            });
            if log.append(entries(batch * 100 + 1..to), done).is_err() {
                break;
            }
            flusher.step();
            flusher.step();
        }
        fs.crash(Crash::DropUnsynced);
        let (log, _) = open(&fs).unwrap_or_else(|error| panic!("after an error at {at}: {error}"));
        assert!(log.last_index().unwrap_or(0) >= acknowledged.load(Ordering::Relaxed) as u64, "error at {at}");
    }
}

#[test]
fn a_hole_is_refused() {
    let (log, mut flusher) = open(&disk()).unwrap();
    put(&log, &mut flusher, 1..3);
    assert!(matches!(log.append(entries(4..5), nothing()), Err(LogError::Hole { index: 4, next: Some(3) })));
}

#[test]
fn injected_faults_lose_completed_changes() {
    for (bug, last_index) in [(Bug::AckBeforeFsync, None), (Bug::VoteNotPersisted, Some(2))] {
        let _injected = bug.inject();
        let fs = disk();
        let (log, mut flusher) = open(&fs).unwrap();
        log.save_vote(Bytes::from_static(b"vote"), nothing()).unwrap();
        put(&log, &mut flusher, 1..3);
        fs.crash(Crash::DropUnsynced);
        let (log, _) = open(&fs).unwrap();
        assert_eq!((log.last_index(), log.vote()), (last_index, None), "{bug:?}");
    }
}

#[test]
fn the_thread_writes_and_exits() {
    let directory = std::env::temp_dir().join(format!("lictor-log-{}", std::process::id()));
    let fs = Arc::new(RealFs);
    fs.create_dir_all(&directory).unwrap();
    let (log, flusher) = Log::open(fs.clone(), &directory, options()).unwrap();
    flusher.drive_on_thread().unwrap();
    let (sender, receiver) = std::sync::mpsc::channel();
    for index in 1..50 {
        let sender = sender.clone();
        log.append(entries(index..index + 1), Box::new(move |outcome| sender.send((index, outcome.is_ok())).unwrap()))
            .unwrap();
    }
    for index in 1..50 {
        assert_eq!(receiver.recv().unwrap(), (index, true));
    }
    log.close();
    tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(log.ended());
    let (log, _) = Log::open(fs, &directory, options()).unwrap();
    assert_eq!(held(&log), entries(1..50));
    std::fs::remove_dir_all(&directory).unwrap();
}

#[test]
fn prezeroing_overwrites_no_entry_and_grows_no_segment() {
    let (fs, rng) = (disk(), SeededRng::new(1));
    let options = LogOptions { segment_bytes: 8 << 20, ..options() };
    let reopen = || Log::open(Arc::new(fs.clone()), Path::new(DIRECTORY), options).unwrap();
    let mut all = Vec::new();
    // Batches of one page and of many, over restarts and the end of a segment.
    while segments(&fs).len() < 2 {
        let (log, mut flusher) = reopen();
        assert!(held(&log) == all, "after {} entries", all.len());
        for _ in 0..100 {
            let bytes = if rng.below(4) == 0 { rng.below(100_000) } else { 100 };
            all.push((all.len() as u64 + 1, Bytes::from(vec![1; bytes as usize])));
            log.append(all[all.len() - 1..].to_vec(), nothing()).unwrap();
            // The disk is full for a moment: at the batch, or at the zeros before it.
            fs.fail_from(0, Fault::StorageFull);
            assert_eq!(flusher.step(), Progress::Full);
            fs.heal();
            flush(&mut flusher);
        }
        assert!(held(&log) == all, "after {} entries", all.len());
        drop((log, flusher));
        // The first batch after a start triggers pre-zeroing, and power is lost during it.
        let (log, mut flusher) = reopen();
        log.append(vec![(all.len() as u64 + 1, Bytes::new())], Box::new(|outcome| assert!(outcome.is_err()))).unwrap();
        fs.fail_from(3, Fault::Device);
        assert_eq!(flusher.step(), Progress::Ended);
        fs.crash(Crash::Random(&rng));
        fs.heal();
    }
    assert_eq!(fs.open(&segments(&fs)[0], Open::Existing).unwrap().len().unwrap(), options.segment_bytes);
}
