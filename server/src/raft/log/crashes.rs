//! Exhaustive crash testing of the log.
//!
//! From every crash state the log must open, and match its contents after some change between the last one completed
//! and the last one submitted.

use std::path::Path;

use lictor_runtime::fs::{Crash, MemoryFs, Open};
use lictor_runtime::{Rng, SeededRng};

use super::flusher::Progress;
use super::*;
use crate::raft::tests::crash_points::{Moment, Recorder, check_crashes};

/// Minimum number of crash states in a small run and with `LICTOR_FULL=1`.
const STATES_SMALL: usize = 2_000;
const STATES: usize = 100_000;
const DIRECTORY: &str = "/log";

/// What the log holds.
#[derive(Clone, Debug, PartialEq, Eq)]
struct View {
    entries: Vec<(u64, Bytes)>,
    vote: Option<Bytes>,
    committed: Option<Bytes>,
    purged: Option<Bytes>,
}

fn view(log: &Log) -> View {
    View {
        entries: log.read(0, u64::MAX, usize::MAX).unwrap(),
        vote: log.vote(),
        committed: log.committed(),
        purged: log.purged(),
    }
}

fn is_full() -> bool {
    std::env::var_os("LICTOR_FULL").is_some_and(|value| value == "1")
}

fn options() -> LogOptions {
    LogOptions { segment_bytes: 16 << 10, cache_bytes: 1 << 10, batch_bytes: 8 << 10, queue_bytes: 64 << 10 }
}

fn open(fs: Arc<dyn Fs>) -> Result<(Log, Flusher), LogError> {
    Log::open(fs, Path::new(DIRECTORY), options())
}

/// Runs seeded appends, votes, truncations, purges, snapshots, rotations and restarts. Returns the crash points and the
/// log's contents after each change.
fn workload(seed: u64) -> (Vec<Moment>, Vec<View>) {
    let rng = SeededRng::new(seed);
    let recorder = Recorder::default();
    recorder.fs().create_dir_all(Path::new(DIRECTORY)).unwrap();
    let (mut log, mut flusher) = open(recorder.fs()).unwrap();
    let mut views = vec![view(&log)];
    let mut next = 1;
    for step in 0..40u64 {
        // Mark the change as submitted before it can reach the disk.
        let number = views.len();
        recorder.submit(number);
        let completed = recorder.clone();
        let done: Completion = Box::new(move |outcome| {
            outcome.unwrap();
            completed.complete(number);
        });
        let mark = Bytes::from(format!("mark {step}"));
        let first = log.read(0, u64::MAX, 1).unwrap().first().map(|(index, _)| *index);
        match rng.below(12) {
            0 => log.save_vote(mark, done).unwrap(),
            1 => log.save_committed(mark).unwrap(),
            2 if first.is_some_and(|first| first + 2 < next) => {
                next -= 1 + rng.below(2);
                log.truncate(next, done).unwrap();
            }
            3 if first.is_some_and(|first| first + 1 < next) => {
                let through = next - 2;
                log.purge(through, mark, done).unwrap();
            }
            // Installing a snapshot purges beyond the end of the log.
            4 if step > 20 => {
                next += 5;
                log.purge(next - 1, mark, done).unwrap();
            }
            _ => {
                let size = if rng.below(4) == 0 { 3_000 } else { rng.below(400) as usize };
                let count = 1 + rng.below(2);
                // Sectors of zeros look as if they had not been written.
                let filler = if step % 2 == 0 { "x" } else { "\0" };
                let body = |index: u64| Bytes::from(format!("{step} {index} {}", filler.repeat(size)));
                log.append((next..next + count).map(|index| (index, body(index))).collect(), done).unwrap();
                next += count;
            }
        }
        views.push(view(&log));
        if rng.below(3) > 0 {
            while flusher.step() == Progress::Flushed {}
        }
        if rng.below(12) == 0 {
            while flusher.step() == Progress::Flushed {}
            drop((log, flusher));
            (log, flusher) = open(recorder.fs()).unwrap();
            assert_eq!(view(&log), *views.last().unwrap(), "seed {seed}: a restart changes nothing");
        }
    }
    drop((log, flusher));
    (recorder.moments(), views)
}

/// What must hold after a crash at `moment` that left `disk`.
fn check(disk: &MemoryFs, moment: &Moment, views: &[View], continues: bool) -> Result<(), String> {
    let (log, mut flusher) = open(Arc::new(disk.clone())).map_err(|error| error.to_string())?;
    let found = view(&log);
    let allowed = &views[moment.completed..=moment.submitted.min(views.len() - 1)];
    if !allowed.contains(&found) {
        return Err(format!("{found:?} is none of what may be there"));
    }
    if continues {
        let next = found.entries.last().map(|(index, _)| index + 1);
        let next = next.or_else(|| log.shared.state.lock().purged.as_ref().map(|(through, _)| through + 1));
        log.append(vec![(next.unwrap_or(1), Bytes::from_static(b"after"))], Box::new(|outcome| outcome.unwrap()))
            .map_err(|error| error.to_string())?;
        while flusher.step() == Progress::Flushed {}
        let expected = view(&log);
        disk.crash(Crash::DropUnsynced);
        let (log, _) = open(Arc::new(disk.clone())).map_err(|error| format!("a second time: {error}"))?;
        if view(&log) != expected {
            return Err("what was written after the crash did not survive a second".to_owned());
        }
    }
    Ok(())
}

/// openraft, IO ordering: votes and entries were written out of submission order.
#[test]
fn every_crash_state_recovers_completed_changes() {
    let goal = std::env::var("LICTOR_CRASH_STATES")
        .ok()
        .map_or(if is_full() { STATES } else { STATES_SMALL }, |it| it.parse().expect("a number"));
    check_crashes(goal, workload, check);
}

#[test]
fn flipped_byte_in_any_record_is_detected_or_harmless() {
    for seed in [3, 8, 21].into_iter().take(if is_full() { 3 } else { 1 }) {
        let (moments, views) = workload(seed);
        let disk = moments.last().unwrap().disk.copy();
        disk.crash(Crash::KeepUnsynced);
        let complete = view(&open(Arc::new(disk.clone())).unwrap().0);
        assert!(views.len() > 30);
        let mut found = 0u64;
        for name in disk.list(Path::new(DIRECTORY)).unwrap() {
            let path = Path::new(DIRECTORY).join(name);
            let len = disk.open(&path, Open::Existing).unwrap().len().unwrap();
            for offset in 0..len {
                let disk = disk.copy();
                disk.flip(&path, offset, 1 << (offset % 8));
                match open(Arc::new(disk)) {
                    Err(_) => found += 1,
                    Ok((log, _)) => {
                        let is_as_it_was = view(&log) == complete;
                        assert!(is_as_it_was, "{} changed at byte {offset} undetected", path.display());
                    }
                }
            }
        }
        assert!(found > 4_000, "{found}");
    }
}
