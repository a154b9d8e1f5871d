//! Watchdog for stalled runtime workers. A task that blocks on a file, lock or device, or computes without yielding,
//! silently starves the other tasks on its thread.
//!
//! The watchdog samples from its own thread, so it reports even when every worker is blocked.
//!
//! Invariants
//! - A worker that is parked, or has finished a task since the last sample, is not stalled. Load alone raises no alarm.
//! - Time is counted in samples, not by a clock, so a suspended machine raises no alarm.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::{Builder, Handle, RuntimeMetrics};

/// Sampling interval.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
/// Number of samples without progress after which a worker is stalled.
const STALL_SAMPLES: u32 = 5;
/// Clock ticks per second in `/proc`, which is constant on Linux.
const TICKS_A_SECOND: u64 = 100;

/// The kernel's ids of a runtime's threads, by thread name.
///
/// Tokio's stable metrics do not name a worker's thread. The runtime starts its workers first and in order, so numbering
/// threads as they are spawned gives worker `n` the name `lictor-n`.
#[derive(Clone, Default)]
pub(super) struct Threads(Arc<Mutex<HashMap<String, String>>>);

impl Threads {
    /// Makes `builder` name its threads and record them in the returned table.
    pub(super) fn of(builder: &mut Builder) -> Self {
        let (threads, spawned) = (Self::default(), AtomicUsize::new(0));
        let (started, stopped) = (threads.clone(), threads.clone());
        builder
            .thread_name_fn(move || thread_name(spawned.fetch_add(1, Ordering::Relaxed)))
            .on_thread_start(move || started.insert_current())
            .on_thread_stop(move || stopped.remove_current());
        threads
    }

    fn insert_current(&self) {
        // `<process>/task/<thread>`
        let Ok(link) = std::fs::read_link("/proc/thread-self") else { return };
        if let (Some(name), Some(id)) = (std::thread::current().name(), link.file_name()) {
            self.0.lock().insert(name.to_owned(), id.to_string_lossy().into_owned());
        }
    }

    fn remove_current(&self) {
        if let Some(name) = std::thread::current().name() {
            self.0.lock().remove(name);
        }
    }

    fn kernel_id(&self, worker: usize) -> Option<String> {
        self.0.lock().get(&thread_name(worker)).cloned()
    }
}

fn thread_name(number: usize) -> String {
    format!("lictor-{number}")
}

/// A worker's progress counters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Progress {
    /// Odd while it is parked.
    parks: u64,
    /// Grows whenever the worker finishes a batch of tasks.
    busy: Duration,
}

impl Progress {
    fn is_parked(self) -> bool {
        self.parks % 2 == 1
    }
}

/// A change in a worker's state that should be logged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StallEvent {
    /// The worker has made no progress for this many samples.
    Stalled(u32),
    /// The worker has resumed after this many samples.
    Moves(u32),
}

/// Sampling state of one worker.
#[derive(Clone, Copy, Default)]
struct WorkerHistory {
    last: Option<Progress>,
    unmoved: u32,
}

impl WorkerHistory {
    fn look(&mut self, now: Progress) -> Option<StallEvent> {
        let stands = !now.is_parked() && self.last == Some(now);
        self.last = Some(now);
        if !stands {
            let unmoved = std::mem::take(&mut self.unmoved);
            return (unmoved >= STALL_SAMPLES).then_some(StallEvent::Moves(unmoved));
        }
        self.unmoved += 1;
        // Report again each time the stall's duration doubles.
        let is_time = self.unmoved >= STALL_SAMPLES
            && self.unmoved.is_multiple_of(STALL_SAMPLES)
            && (self.unmoved / STALL_SAMPLES).is_power_of_two();
        is_time.then_some(StallEvent::Stalled(self.unmoved))
    }

    fn has_stalled(&self) -> bool {
        self.unmoved >= STALL_SAMPLES
    }
}

/// A thread's status according to the kernel.
#[derive(Debug, Default, PartialEq, Eq)]
struct ThreadStatus {
    state: &'static str,
    /// The kernel function that the thread is blocked in (`wchan`). Empty if there is none or it is hidden.
    waits_in: String,
    processor_seconds: u64,
}

impl ThreadStatus {
    fn of(kernel_id: &str) -> Self {
        let read = |name: &str| std::fs::read_to_string(format!("/proc/self/task/{kernel_id}/{name}"));
        let waits_in = read("wchan").unwrap_or_default();
        let (state, processor_seconds) = read("stat").ok().and_then(|text| parse(&text)).unwrap_or(("unknown", 0));
        Self { state, waits_in: waits_in.trim_matches(['0', '\n']).to_owned(), processor_seconds }
    }
}

/// Parses a thread's state and CPU seconds from its `stat` line in `/proc`.
fn parse(stat: &str) -> Option<(&'static str, u64)> {
    // The preceding thread name may contain anything, including parentheses.
    let (_, rest) = stat.rsplit_once(") ")?;
    let fields: Vec<&str> = rest.split(' ').collect();
    let state = match *fields.first()? {
        "R" => "running",
        "S" => "asleep",
        "D" => "waiting for a device",
        "T" | "t" => "stopped",
        _ => "unknown",
    };
    let ticks = fields.get(11)?.parse::<u64>().ok()? + fields.get(12)?.parse::<u64>().ok()?;
    Some((state, ticks / TICKS_A_SECOND))
}

/// Monitors one runtime's workers until dropped.
pub(super) struct StallWatch {
    stopping: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl StallWatch {
    /// Starts the watchdog, which stores the current number of stalled workers in `stalled`.
    ///
    /// # Errors
    /// The thread cannot be spawned.
    pub(super) fn begin(runtime: &Handle, threads: Threads, stalled: Arc<AtomicUsize>) -> io::Result<Self> {
        Self::looking_every(SAMPLE_INTERVAL, runtime, threads, stalled)
    }

    fn looking_every(
        interval: Duration,
        runtime: &Handle,
        threads: Threads,
        stalled: Arc<AtomicUsize>,
    ) -> io::Result<Self> {
        let stopping = Arc::new(AtomicBool::new(false));
        let (metrics, is_over) = (runtime.metrics(), Arc::clone(&stopping));
        let look = move || {
            let mut seen = vec![WorkerHistory::default(); metrics.num_workers()];
            loop {
                std::thread::park_timeout(interval);
                if is_over.load(Ordering::Acquire) {
                    return;
                }
                sample_workers(&metrics, &mut seen, &threads, interval);
                stalled.store(seen.iter().filter(|seen| seen.has_stalled()).count(), Ordering::Relaxed);
            }
        };
        let thread = std::thread::Builder::new().name("lictor-stalls".to_owned()).spawn(look)?;
        Ok(Self { stopping, thread: Some(thread) })
    }
}

impl Drop for StallWatch {
    fn drop(&mut self) {
        self.stopping.store(true, Ordering::Release);
        if let Some(thread) = self.thread.take() {
            thread.thread().unpark();
            // A panic in the watchdog thread has already been reported.
            let _ = thread.join();
        }
    }
}

fn sample_workers(metrics: &RuntimeMetrics, seen: &mut [WorkerHistory], threads: &Threads, interval: Duration) {
    for (worker, seen) in seen.iter_mut().enumerate() {
        let now = Progress {
            parks: metrics.worker_park_unpark_count(worker),
            busy: metrics.worker_total_busy_duration(worker),
        };
        match seen.look(now) {
            None => {}
            Some(StallEvent::Moves(samples)) => {
                tracing::warn!(worker, stalled_for = ?(interval * samples), "runtime worker resumed after a stall");
            }
            Some(StallEvent::Stalled(samples)) => {
                let kernel_id = threads.kernel_id(worker);
                let doing = kernel_id.as_deref().map(ThreadStatus::of).unwrap_or_default();
                tracing::error!(
                    worker,
                    thread = kernel_id.unwrap_or_default(),
                    state = doing.state,
                    waits_in = doing.waits_in,
                    processor_seconds = doing.processor_seconds,
                    tasks = metrics.num_alive_tasks(),
                    queued = metrics.global_queue_depth(),
                    stalled_for = ?(interval * samples), "runtime worker is stalled; its tasks are not running"
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn worker_is_stalled_only_when_neither_parked_nor_progressing() {
        let mut seen = WorkerHistory::default();
        let at = |parks, millis| Progress { parks, busy: Duration::from_millis(millis) };
        for round in 0..100 {
            assert_eq!(seen.look(at(1, 7)), None, "parked, round {round}");
        }
        for round in 0..100 {
            assert_eq!(seen.look(at(2, round)), None, "busy, round {round}");
        }
        let found: Vec<_> = (0..41).map(|_| seen.look(at(2, 99))).enumerate().filter(|(_, it)| it.is_some()).collect();
        let expected =
            [(4, 5), (9, 10), (19, 20), (39, 40)].map(|(round, samples)| (round, Some(StallEvent::Stalled(samples))));
        assert_eq!(found, expected);
        assert!(seen.has_stalled());
        assert_eq!(seen.look(at(2, 100)), Some(StallEvent::Moves(41)));
        assert!(!seen.has_stalled());
    }

    #[test]
    fn proc_stat_is_parsed_with_any_thread_name() {
        let line = "12 (a) R (b) D 1 1 1 0 -1 4194368 8 0 0 0 250 150 0 0 20 0 9 0 7 8 9";
        assert_eq!(parse(line), Some(("waiting for a device", 4)));
        assert_eq!(parse("12 (a) R 1"), None);
    }

    /// Fly.io, 1 September 2024: a lock guard held too long deadlocked every proxy.
    ///
    /// The watchdog and the blocked worker run on real threads. Each wait is on the other's progress, not on time.
    #[test]
    fn blocked_worker_is_detected_and_recovers() {
        let mut builder = Builder::new_multi_thread();
        let threads = Threads::of(builder.worker_threads(1));
        let runtime = builder.build().unwrap();
        let stalled = Arc::new(AtomicUsize::new(0));
        let interval = Duration::from_millis(1);
        let watch =
            StallWatch::looking_every(interval, runtime.handle(), threads.clone(), Arc::clone(&stalled)).unwrap();
        let (release, held) = mpsc::channel::<()>();
        let (entered, inside) = mpsc::channel();
        let tasks = runtime.block_on(async { lictor_runtime::Tasks::new() });
        runtime.block_on(async {
            tasks.spawn(async move {
                entered.send(std::fs::read_link("/proc/thread-self").unwrap()).unwrap();
                held.recv().unwrap();
            });
        });
        let thread = inside.recv().unwrap();
        while stalled.load(Ordering::Relaxed) == 0 {
            std::thread::yield_now();
        }
        let kernel_id = threads.kernel_id(0).unwrap();
        assert!(thread.ends_with(&kernel_id), "{thread:?} is not {kernel_id}");
        let doing = ThreadStatus::of(&kernel_id);
        assert_eq!(doing.state, "asleep", "{doing:?}");
        release.send(()).unwrap();
        while stalled.load(Ordering::Relaxed) > 0 {
            std::thread::yield_now();
        }
        drop(watch);
        runtime.shutdown_background();
        assert!(threads.0.lock().len() <= 1);
    }
}
