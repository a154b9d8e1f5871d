//! Exhaustive crash and corruption testing of snapshot files.
//!
//! In every crash state the latest snapshot must be intact, and match the latest one after some change between the last
//! one completed and the last one started.

use lictor_runtime::fs::{Crash, MemoryFs};
use lictor_runtime::{Rng, SeededRng};

use super::tests::{content, meta};
use super::*;
use crate::raft::tests::crash_points::{Moment, Recorder, check_crashes};

const DIRECTORY: &str = "/s";
/// Minimum number of crash states in a small run and with `LICTOR_FULL=1`.
const STATES_SMALL: usize = 4_000;
const STATES: usize = 20_000;
/// The disk's atomic write unit, in bytes.
const SECTOR: usize = 512;

fn open(fs: Arc<dyn Fs>) -> io::Result<SnapshotStore> {
    SnapshotStore::open(fs, PathBuf::from(DIRECTORY))
}

/// What the snapshot of this index holds.
fn content_of(index: u64) -> Vec<u8> {
    let rng = SeededRng::new(index);
    let mut bytes = vec![0; rng.below(3_000) as usize];
    rng.fill(&mut bytes);
    bytes
}

fn build(store: &SnapshotStore, index: u64) -> SnapshotFile {
    store.build(&meta(index), None, |to| to.write_all(&content_of(index))).unwrap()
}

/// The index and the content of the latest snapshot.
fn latest(store: &SnapshotStore) -> io::Result<Option<(u64, Vec<u8>)>> {
    let found = store.latest()?;
    Ok(found.map(|(meta, snapshot)| (meta.last_log_id.map_or(0, |last| last.index()), content(&snapshot))))
}

/// Receives the snapshot of this index from another server: the first half of it, or all, which is then installed.
fn receive(store: &SnapshotStore, serial: u64, index: u64, is_given_up: bool) {
    let other = MemoryFs::new();
    other.create_dir_all(Path::new(DIRECTORY)).unwrap();
    let sent = build(&open(Arc::new(other)).unwrap(), index).chunk(0).unwrap();
    let mut incoming = store.incoming(serial).unwrap();
    let received = if is_given_up { &sent[..sent.len() / 2] } else { &sent };
    for part in received.chunks(700) {
        incoming.push(part).unwrap();
    }
    if !is_given_up {
        let (meta, snapshot) = incoming.finish().unwrap();
        store.install(&meta, &snapshot).unwrap();
    }
}

/// Runs seeded builds, transfers, aborts and restarts. Returns the crash points and the latest snapshot after each
/// change.
fn workload(seed: u64) -> (Vec<Moment>, Vec<Option<u64>>) {
    let rng = SeededRng::new(seed);
    let recorder = Recorder::default();
    recorder.fs().create_dir_all(Path::new(DIRECTORY)).unwrap();
    let mut store = open(recorder.fs()).unwrap();
    let mut views: Vec<Option<u64>> = vec![None];
    for step in 0..16 {
        let number = views.len();
        let before = views[number - 1];
        // Sometimes at the same log index as the previous snapshot.
        let next = before.unwrap_or(1) + rng.below(4);
        let way = rng.below(5);
        recorder.submit(number);
        match way {
            0 => receive(&store, step, next, true),
            1 | 2 => receive(&store, step, next, false),
            _ => drop(build(&store, next)),
        }
        recorder.complete(number);
        views.push(if way == 0 { before } else { Some(next) });
        if rng.below(4) == 0 {
            store = open(recorder.fs()).unwrap();
        }
    }
    (recorder.moments(), views)
}

/// What must hold after a crash at `moment` that left `disk`.
fn check(disk: &MemoryFs, moment: &Moment, views: &[Option<u64>], continues: bool) -> Result<(), String> {
    let store = open(Arc::new(disk.clone())).map_err(|error| error.to_string())?;
    let found = latest(&store).map_err(|error| error.to_string())?;
    let index = found.as_ref().map(|(index, _)| *index);
    let allowed = &views[moment.completed..=moment.submitted];
    if !allowed.contains(&index) {
        return Err(format!("the latest snapshot is {index:?}, which is none of {allowed:?}"));
    }
    if found.is_some_and(|(index, held)| held != content_of(index)) {
        return Err(format!("the snapshot {index:?} holds something else"));
    }
    if continues {
        let next = index.unwrap_or(0) + 1;
        build(&store, next);
        disk.crash(Crash::DropUnsynced);
        let again = open(Arc::new(disk.clone())).and_then(|store| latest(&store));
        let again = again.map_err(|error| format!("a second time: {error}"))?;
        if again != Some((next, content_of(next))) {
            return Err("what was built after the crash did not survive a second".to_owned());
        }
    }
    Ok(())
}

#[test]
fn every_crash_state_has_an_intact_up_to_date_snapshot() {
    let is_full = std::env::var_os("LICTOR_FULL").is_some_and(|value| value == "1");
    check_crashes(if is_full { STATES } else { STATES_SMALL }, workload, check);
}

/// Lost and misdirected writes.
#[test]
fn a_lost_or_misdirected_sector_is_detected() {
    let disk = MemoryFs::new();
    disk.create_dir_all(Path::new(DIRECTORY)).unwrap();
    let index = (1..).find(|index| content_of(*index).len() > 2_500).unwrap();
    let snapshot = build(&open(Arc::new(disk.clone())).unwrap(), index);
    let complete = snapshot.chunk(0).unwrap();
    let sectors: Vec<&[u8]> = complete.chunks(SECTOR).collect();
    for position in 0..sectors.len() {
        let others = (0..sectors.len()).filter(|other| *other != position).map(|other| sectors[other]);
        for instead in others.chain([&[0; SECTOR][..]]) {
            let disk = disk.copy();
            let file = disk.open(&snapshot.path, Open::Existing).unwrap();
            let length = instead.len().min(sectors[position].len());
            file.write_all_at(&instead[..length], (position * SECTOR) as u64).unwrap();
            let found = open(Arc::new(disk)).unwrap().latest();
            assert!(found.is_err(), "sector {position} holds something else, undetected");
        }
    }
}
