//! A recording file system that enumerates every state that a crash could leave.
//!
//! During a workload, the disk is captured before each file operation. Each such crash point yields crash states: any
//! subset of the unsynced 512-byte sectors, and any prefix of the directory changes. All states are tried if there are
//! few, and a random sample of the same size otherwise.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use lictor_runtime::fs::{Crash, File, Fs, MemoryFs, Open};
use lictor_runtime::{Rng, SeededRng};
use parking_lot::Mutex;

/// The maximum number of states tried per crash point.
const STATES_OF_A_MOMENT: usize = 512;

/// A fake random source that enumerates a crash's choices, one path through the decision tree at a time.
#[derive(Default)]
struct Choices {
    path: Mutex<(Vec<(u64, u64)>, usize)>,
}

impl Choices {
    /// The approximate number of paths, since later choices may depend on earlier ones.
    fn all(&self) -> u64 {
        self.path.lock().0.iter().fold(1u64, |all, (_, limit)| all.saturating_mul(*limit))
    }

    /// Goes to the next path; `false` after the last.
    fn advance(&self) -> bool {
        let mut path = self.path.lock();
        path.1 = 0;
        while let Some((chosen, limit)) = path.0.pop() {
            if chosen + 1 < limit {
                path.0.push((chosen + 1, limit));
                return true;
            }
        }
        false
    }
}

impl Rng for Choices {
    fn fill(&self, _: &mut [u8]) {
        unreachable!("a crash asks for choices only");
    }

    fn below(&self, limit: u64) -> u64 {
        let mut path = self.path.lock();
        let at = path.1;
        if at == path.0.len() {
            path.0.push((0, limit));
        }
        path.1 += 1;
        path.0[at].0
    }
}

/// A crash point between two file operations.
pub(in crate::raft) struct Moment {
    pub disk: MemoryFs,
    /// The number of the last change that was completed.
    pub completed: usize,
    /// The number of the last change that was submitted.
    pub submitted: usize,
}

impl Moment {
    /// Calls `check` with each crash state of this point and its number. Returns the number of states.
    fn after_each_crash(&self, seed: u64, mut check: impl FnMut(&MemoryFs, usize)) -> usize {
        let rng = SeededRng::new(seed);
        let choices = Choices::default();
        self.disk.copy().crash(Crash::Random(&choices));
        let few = choices.all() <= STATES_OF_A_MOMENT as u64;
        let choices = Choices::default();
        for state in 0..STATES_OF_A_MOMENT {
            let disk = self.disk.copy();
            disk.crash(Crash::Random(if few { &choices } else { &rng }));
            check(&disk, state);
            if few && !choices.advance() {
                return state + 1;
            }
        }
        STATES_OF_A_MOMENT
    }
}

/// Runs workloads and calls `check` on every crash state until enough states are covered. It receives the disk, the
/// crash point, the contents after each change, and whether to continue writing to the disk.
pub(in crate::raft) fn check_crashes<View>(
    least: usize,
    workload: impl Fn(u64) -> (Vec<Moment>, Vec<View>),
    check: impl Fn(&MemoryFs, &Moment, &[View], bool) -> Result<(), String>,
) {
    let (mut states, mut workloads, mut moments_seen) = (0, 0, 0);
    while states < least {
        workloads += 1;
        let (moments, views) = workload(workloads);
        moments_seen += moments.len();
        for (at, moment) in moments.iter().enumerate() {
            states += moment.after_each_crash(workloads << 32 | at as u64, |disk, state| {
                check(disk, moment, &views, state % 16 == 0)
                    .unwrap_or_else(|why| panic!("workload {workloads}, moment {at}, state {state}: {why}"));
            });
        }
    }
    println!(
        "summary: {states} states after a crash, at {moments_seen} moments of {workloads} workloads, all recovered"
    );
}

/// Records every crash point of a disk. Clones share it.
#[derive(Clone, Default)]
pub(in crate::raft) struct Recorder(Arc<Recording>);

#[derive(Default)]
struct Recording {
    disk: MemoryFs,
    moments: Mutex<Vec<Moment>>,
    completed: AtomicUsize,
    submitted: AtomicUsize,
}

impl Recorder {
    /// The recording file system.
    pub(in crate::raft) fn fs(&self) -> Arc<dyn Fs> {
        Arc::new(self.clone())
    }

    /// The change of this number may reach the disk from now on.
    pub(in crate::raft) fn submit(&self, number: usize) {
        self.0.submitted.store(number, Ordering::Relaxed);
    }

    /// The change of this number must survive from now on.
    pub(in crate::raft) fn complete(&self, number: usize) {
        self.0.completed.store(number, Ordering::Relaxed);
    }

    /// The crash points so far.
    pub(in crate::raft) fn moments(&self) -> Vec<Moment> {
        std::mem::take(&mut *self.0.moments.lock())
    }

    fn remember(&self) {
        self.0.moments.lock().push(Moment {
            disk: self.0.disk.copy(),
            completed: self.0.completed.load(Ordering::Relaxed),
            submitted: self.0.submitted.load(Ordering::Relaxed),
        });
    }
}

struct RecordedFile {
    file: Arc<dyn File>,
    recorder: Recorder,
}

impl File for RecordedFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.file.read_at(buffer, offset)
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.recorder.remember();
        self.file.write_all_at(bytes, offset)
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        self.recorder.remember();
        self.file.allocate(len)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.recorder.remember();
        self.file.sync_data()
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.recorder.remember();
        self.file.set_len(len)
    }
}

impl Fs for Recorder {
    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.0.disk.create_dir_all(path)
    }

    fn open(&self, path: &Path, how: Open) -> io::Result<Arc<dyn File>> {
        self.remember();
        Ok(Arc::new(RecordedFile { file: self.0.disk.open(path, how)?, recorder: self.clone() }))
    }

    fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        self.0.disk.list(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.remember();
        self.0.disk.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.remember();
        self.0.disk.remove(path)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.remember();
        self.0.disk.sync_dir(path)
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>> {
        self.0.disk.lock(path)
    }
}
