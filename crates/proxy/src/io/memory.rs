//! The memory guard: sheds load before the kernel would kill the process.
//!
//! Usage is the process's private memory plus its cgroup's socket buffers. It is sampled on demand. The limit is read
//! periodically, because a cgroup can be resized in place.
//!
//! At the first threshold the guard does the least harmful thing that helps: it makes the allocator return its free
//! pages, then pauses bulk data while it ends the [holders](super::holders) of memory, and only then refuses work.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{LazyLock, OnceLock};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use lictor_runtime::memory_limit::{cgroup_limit, read_bytes};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::holders::{Holders, Shed};

/// Overrides the cgroup's limit, in bytes.
const LIMIT_VARIABLE: &str = "LICTOR_MEMORY_LIMIT";
/// How long a sample is used. At 1 GB/s of inflow, usage grows by 5 MB in that time.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(5);
/// Interval at which the cgroup's limit is read.
const LIMIT_INTERVAL: Duration = Duration::from_secs(5);
/// How long a holder must have been behind to be shed. Any receiver is behind for a moment.
const HOLDER_AGE: Duration = Duration::from_millis(50);
/// How long the memory of a shed holder may take to come back.
const SHED_GRACE: Duration = Duration::from_millis(250);
/// How long a new shortage may take to show its holders. A burst fills memory before any of them has [`HOLDER_AGE`], and
/// a proxy that is short of CPU runs their tasks late.
const ONSET_GRACE: Duration = Duration::from_secs(2);
/// Interval of samples while memory is short, so that the guard also acts and recovers without traffic.
const SHORT_INTERVAL: Duration = Duration::from_millis(10);

static GUARD: LazyLock<Guard> = LazyLock::new(Guard::detect);
static PURGE: OnceLock<fn()> = OnceLock::new();

#[cfg(test)]
thread_local! {
    /// Replaces the measurement for one test, which runs on one thread.
    pub(crate) static FORCED: std::cell::Cell<Option<Pressure>> = const { std::cell::Cell::new(None) };
    /// The same for [`limit`].
    pub(crate) static FORCED_LIMIT: std::cell::Cell<Option<u64>> = const { std::cell::Cell::new(None) };
}

/// How close the process is to its memory limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Pressure {
    /// Below 75 %, or there is no limit.
    Low,
    /// Memory is expected back. Connections that bring in bulk data wait for it, and all other work goes on.
    Recovering,
    /// New connections and requests are refused.
    High,
    /// From 85 %: connections that bring in bulk data are reset too.
    Critical,
    /// From 93 %: connections that bring in any data are reset.
    Exhausted,
}

/// The current pressure.
pub(crate) fn pressure() -> Pressure {
    #[cfg(test)]
    if let Some(forced) = FORCED.get() {
        return forced;
    }
    GUARD.pressure()
}

/// Whether the latest sample, however old, was at 75 % or more. Cheaper than [`pressure`].
pub(crate) fn was_short() -> bool {
    #[cfg(test)]
    if let Some(forced) = FORCED.get() {
        return forced > Pressure::Low;
    }
    GUARD.was_short.load(Ordering::Relaxed)
}

/// The memory limit in bytes, if there is one.
pub(crate) fn limit() -> Option<u64> {
    #[cfg(test)]
    if let Some(forced) = FORCED_LIMIT.get() {
        return Some(forced);
    }
    Some(GUARD.limit.load(Ordering::Relaxed)).filter(|limit| *limit > 0)
}

/// Whether there is room for another connection or request.
pub(crate) fn has_room() -> bool {
    pressure() <= Pressure::Recovering
}

/// Pending while connections that bring in bulk data must wait.
pub(crate) fn poll_bulk(cx: &Context<'_>) -> Poll<()> {
    GUARD.poll_bulk(cx)
}

/// Sets the function that makes the allocator return its free pages to the kernel. Only the first call counts.
///
/// An allocator that returns them in the course of later allocations never does so in a proxy that refuses all work.
pub fn set_allocator_purge(purge: fn()) {
    PURGE.get_or_init(|| purge);
}

/// Runs the memory guard until cancelled: follows the cgroup's limit, and ends the holders that the guard has chosen.
pub async fn follow_memory_limit() {
    let mut reload = tokio::time::interval(LIMIT_INTERVAL);
    reload.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            biased;
            () = GUARD.alarm.notified() => GUARD.shed_chosen(),
            _ = reload.tick() => {
                GUARD.reload();
                // An idle proxy would otherwise keep the pages of its last burst.
                purge();
            }
            () = tokio::time::sleep(SHORT_INTERVAL), if was_short() => GUARD.resample(),
        }
        GUARD.resume_bulk();
    }
}

fn purge() {
    if let Some(purge) = PURGE.get() {
        purge();
    }
}

impl Pressure {
    fn of(used: u64, limit: u64) -> Self {
        match used.saturating_mul(100) / limit {
            ..75 => Self::Low,
            75..85 => Self::High,
            85..93 => Self::Critical,
            _ => Self::Exhausted,
        }
    }

    /// Memory is on its way back, so other calls are spared for as long as that is safe.
    fn while_shedding(used: u64, limit: u64) -> Self {
        match used.saturating_mul(100) / limit {
            ..75 => Self::Low,
            75..93 => Self::Recovering,
            93..97 => Self::High,
            _ => Self::Exhausted,
        }
    }

    /// No holder has shown yet. If none does, what is admitted now stays, so it must remain below [`Self::Critical`].
    fn at_onset(used: u64, limit: u64) -> Self {
        match used.saturating_mul(100) / limit {
            ..75 => Self::Low,
            75..84 => Self::Recovering,
            84..93 => Self::High,
            _ => Self::Exhausted,
        }
    }
}

#[derive(Default)]
struct Guard {
    /// In bytes; 0 without a limit.
    limit: AtomicU64,
    /// Whether [`LIMIT_VARIABLE`] sets it.
    is_configured: bool,
    /// The cgroup v2 directory that sets the limit.
    cgroup: Mutex<Option<PathBuf>>,
    sample: Mutex<Option<Sample>>,
    was_short: AtomicBool,
    /// Holders to end. A sample is taken in the middle of a read, where ending one could deadlock.
    chosen: Mutex<Vec<Shed>>,
    /// The connections that wait in [`poll_bulk`]. [`follow_memory_limit`] wakes them.
    paused: Mutex<Vec<Waker>>,
    /// Raised when memory is short.
    alarm: Notify,
}

#[derive(Clone, Copy)]
struct Sample {
    at: Instant,
    pressure: Pressure,
    /// When holders were last chosen, and how many.
    shed: Option<(Instant, usize)>,
    /// When the current shortage began.
    short_since: Option<Instant>,
    /// Whether memory is short and expected back.
    pauses_bulk: bool,
}

impl Guard {
    fn detect() -> Self {
        let configured = std::env::var(LIMIT_VARIABLE).ok().and_then(|text| {
            let limit = text.parse::<u64>().ok().filter(|limit| *limit > 0);
            if limit.is_none() {
                tracing::warn!(value = text, "ignoring {LIMIT_VARIABLE}: expected a positive number of bytes");
            }
            limit
        });
        let guard =
            Self { limit: configured.unwrap_or(0).into(), is_configured: configured.is_some(), ..Self::default() };
        guard.reload();
        guard
    }

    fn reload(&self) {
        // Without a descriptor to spare, the previous limit stays.
        if let Ok(membership) = std::fs::read_to_string("/proc/self/cgroup") {
            self.read_limit(Path::new("/sys/fs/cgroup"), &membership);
        }
    }

    fn read_limit(&self, mount: &Path, membership: &str) {
        if self.is_configured {
            return;
        }
        let (limit, cgroup) = cgroup_limit(mount, membership).unwrap_or_default();
        *self.cgroup.lock() = cgroup;
        if self.limit.swap(limit, Ordering::Relaxed) != limit {
            *self.sample.lock() = None;
            self.was_short.store(false, Ordering::Relaxed);
        }
    }

    fn pressure(&self) -> Pressure {
        let limit @ 1.. = self.limit.load(Ordering::Relaxed) else { return Pressure::Low };
        let now = Instant::now();
        let mut sample = self.sample.lock();
        if let Some(recent) = sample.filter(|it| now.duration_since(it.at) < SAMPLE_INTERVAL) {
            return recent.pressure;
        }
        let measure = || private_bytes().map(|private| private + self.socket_bytes(limit));
        // Without a descriptor to spare, the previous sample is the best guess.
        *sample = self.next_sample(*sample, now, limit, measure, purge).or(*sample);
        sample.map_or(Pressure::Low, |it| it.pressure)
    }

    fn next_sample(
        &self,
        before: Option<Sample>,
        now: Instant,
        limit: u64,
        measure: impl Fn() -> Option<u64>,
        purge: impl FnOnce(),
    ) -> Option<Sample> {
        let mut used = measure()?;
        if Pressure::of(used, limit) > Pressure::Low {
            purge();
            used = measure()?;
        }
        let level = Pressure::of(used, limit);
        let mut shed = before.and_then(|it| it.shed).filter(|(at, _)| now.duration_since(*at) < SHED_GRACE);
        self.was_short.store(level > Pressure::Low, Ordering::Relaxed);
        if level > Pressure::Low {
            // A holder's size is unknown, so the number doubles until it is enough.
            let doubled = shed.map_or(1, |(_, count)| count * 2);
            let count = match level {
                Pressure::Low | Pressure::Recovering | Pressure::High => doubled,
                Pressure::Critical => doubled.max(16),
                Pressure::Exhausted => usize::MAX,
            };
            let chosen = Holders::of_process().take(count, HOLDER_AGE);
            if !chosen.is_empty() {
                if shed.is_none() {
                    tracing::warn!(used, limit, "memory is short; ending the streams whose receivers are slowest");
                }
                shed = Some((now, chosen.len()));
                self.chosen.lock().extend(chosen);
            }
            self.alarm.notify_one();
        } else {
            shed = shed.map(|(at, _)| (at, 1));
            if before.is_some_and(|it| it.pauses_bulk) {
                self.alarm.notify_one();
            }
        }
        let short_since = (level > Pressure::Low).then(|| before.and_then(|it| it.short_since).unwrap_or(now));
        let is_onset = short_since.is_some_and(|since| now.duration_since(since) < ONSET_GRACE);
        let pressure = match (shed, is_onset) {
            (Some(_), _) => Pressure::while_shedding(used, limit),
            (None, true) => Pressure::at_onset(used, limit),
            (None, false) => level,
        };
        let pauses_bulk = level > Pressure::Low && (shed.is_some() || is_onset);
        match (before.is_some_and(|it| it.pressure >= Pressure::High), pressure >= Pressure::High) {
            (false, true) => tracing::warn!(used, limit, "memory is short; refusing new connections and requests"),
            (true, false) => tracing::info!(used, limit, "accepting new connections and requests again"),
            _ => {}
        }
        // A purge takes time, and the next sample must not follow it at once.
        Some(Sample { at: now.max(Instant::now()), pressure, shed, short_since, pauses_bulk })
    }

    fn resample(&self) {
        self.pressure();
    }

    fn pauses_bulk(&self) -> bool {
        self.sample.lock().is_some_and(|it| it.pauses_bulk)
    }

    fn poll_bulk(&self, cx: &Context<'_>) -> Poll<()> {
        let mut paused = self.paused.lock();
        if !self.pauses_bulk() {
            return Poll::Ready(());
        }
        // A task that is polled for other reasons registers only once.
        if !paused.iter().any(|waker| waker.will_wake(cx.waker())) {
            paused.push(cx.waker().clone());
        }
        Poll::Pending
    }

    fn resume_bulk(&self) {
        let mut paused = self.paused.lock();
        let resumed = if self.pauses_bulk() { Vec::new() } else { std::mem::take(&mut *paused) };
        drop(paused);
        resumed.into_iter().for_each(Waker::wake);
    }

    fn shed_chosen(&self) {
        let chosen = std::mem::take(&mut *self.chosen.lock());
        chosen.into_iter().for_each(|shed| shed());
    }

    fn socket_bytes(&self, limit: u64) -> u64 {
        // `memory.stat` is slow to read, and irrelevant while the total is low.
        let is_busy = |cgroup: &&PathBuf| read_bytes(&cgroup.join("memory.current")).is_some_and(|it| it > limit / 2);
        let stat =
            self.cgroup.lock().as_ref().filter(is_busy).map(|it| std::fs::read_to_string(it.join("memory.stat")));
        let stat = stat.and_then(Result::ok).unwrap_or_default();
        stat.lines().find_map(|line| line.strip_prefix("sock ")?.parse().ok()).unwrap_or(0)
    }
}

/// Resident memory that is not backed by a file.
fn private_bytes() -> Option<u64> {
    let text = std::fs::read_to_string("/proc/self/status").ok()?;
    let kib: u64 =
        text.lines().find_map(|line| line.strip_prefix("RssAnon:"))?.split_whitespace().next()?.parse().ok()?;
    Some(kib * 1024)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::sync::Arc;

    use super::*;
    use crate::io::holders::Holder;

    #[test]
    fn freed_pages_are_purged_before_work_is_refused() {
        let (guard, resident) = (Guard::default(), Cell::new(0));
        let mut sample = None;
        for (before, in_use, expected) in [(88, 86, Pressure::High), (82, 10, Pressure::Low), (99, 74, Pressure::Low)] {
            resident.set(before);
            sample = guard.next_sample(sample, Instant::now(), 100, || Some(resident.get()), || resident.set(in_use));
            assert_eq!(sample.unwrap().pressure, expected, "{in_use} of {before} in use");
        }
    }

    #[test]
    fn holders_are_shed_until_there_is_room_and_other_work_is_refused_only_without_any() {
        let (guard, used) = (Guard::default(), Arc::new(AtomicU64::new(80)));
        let holders = [(); 8].map(|()| {
            let used = Arc::clone(&used);
            Holder::register(move || _ = used.fetch_sub(2, Ordering::Relaxed))
        });
        holders.iter().for_each(|holder| holder.behind_for(HOLDER_AGE));
        let (mut sample, began) = (None, Instant::now());
        let mut step = |after| {
            sample = guard.next_sample(sample, began + after, 100, || Some(used.load(Ordering::Relaxed)), || ());
            guard.shed_chosen();
            (sample.unwrap().pressure, used.load(Ordering::Relaxed))
        };
        let expected = [(Pressure::Recovering, 78), (Pressure::Recovering, 74), (Pressure::Low, 74)];
        assert_eq!([1, 2, 3].map(|n| step(SAMPLE_INTERVAL * n)), expected);
        holders.iter().for_each(Holder::caught_up);
        used.store(80, Ordering::Relaxed);
        assert_eq!(step(SHED_GRACE * 2), (Pressure::Recovering, 80));
        assert_eq!(step(SHED_GRACE * 2 + ONSET_GRACE), (Pressure::High, 80));
    }

    #[test]
    fn bulk_data_waits_until_memory_is_back_or_no_holder_has_shown() {
        struct Woken(AtomicU64);
        impl std::task::Wake for Woken {
            fn wake(self: Arc<Self>) {
                self.0.fetch_add(1, Ordering::Relaxed);
            }
        }
        for (after, used, expected) in [(SHED_GRACE, 70, Pressure::Low), (ONSET_GRACE, 80, Pressure::High)] {
            let (guard, woken, began) = (Guard::default(), Arc::new(Woken(0.into())), Instant::now());
            let waker = Waker::from(Arc::clone(&woken));
            let step = |after, used| {
                let before = *guard.sample.lock();
                let sample = guard.next_sample(before, began + after, 100, || Some(used), || ());
                *guard.sample.lock() = sample;
                guard.resume_bulk();
                let is_paused = guard.poll_bulk(&Context::from_waker(&waker)).is_pending();
                (sample.unwrap().pressure, is_paused, woken.0.load(Ordering::Relaxed))
            };
            assert_eq!(step(Duration::ZERO, 80), (Pressure::Recovering, true, 0));
            assert_eq!(step(SAMPLE_INTERVAL, 86), (Pressure::High, true, 0));
            assert_eq!(step(after, used), (expected, false, 1));
        }
    }

    #[test]
    fn lowest_limit_of_cgroup_and_ancestors_applies() {
        let mount = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            let file = mount.path().join(path);
            std::fs::create_dir_all(file.parent().unwrap()).unwrap();
            std::fs::write(file, text).unwrap();
        };
        write("pod/memory.max", "2000\n");
        write("pod/sidecar/memory.max", "max\n");
        write("memory/memory.limit_in_bytes", "9223372036854771712\n");
        write("memory/old/memory.limit_in_bytes", "3000\n");
        let limit = |membership| cgroup_limit(mount.path(), membership);
        assert_eq!(limit("0::/pod/sidecar\n"), Some((2000, Some(mount.path().join("pod")))));
        assert_eq!(limit("5:cpu:/pod\n4:memory:/old\n"), Some((3000, None)));
        assert_eq!(limit("4:memory:/\n0::/\n"), None);
        // In a cgroup namespace, the container's group is the root.
        write("memory.max", "1000\n");
        assert_eq!(limit("0::/\n").unwrap().0, 1000);
    }

    #[test]
    fn resized_limit_applies_unless_one_is_configured() {
        let mount = tempfile::tempdir().unwrap();
        let configured = Guard { limit: 4096.into(), is_configured: true, ..Guard::default() };
        let guard = Guard::default();
        for (limit, expected) in [
            ("max", Pressure::Low),
            ("4096", Pressure::Exhausted),
            ("1000000000000000", Pressure::Low),
            ("4096", Pressure::Exhausted),
            ("max", Pressure::Low),
        ] {
            std::fs::write(mount.path().join("memory.max"), limit).unwrap();
            [&guard, &configured].iter().for_each(|it| it.read_limit(mount.path(), "0::/\n"));
            assert_eq!((guard.pressure(), configured.pressure()), (expected, Pressure::Exhausted), "{limit}");
            assert_eq!(guard.was_short.load(Ordering::Relaxed), expected > Pressure::Low, "{limit}");
        }
    }

    #[test]
    fn pressure_follows_private_memory() {
        assert_eq!(
            [74, 75, 85].map(|used| Pressure::of(used, 100)),
            [Pressure::Low, Pressure::High, Pressure::Critical]
        );
        let at = |limit: u64| Guard { limit: limit.into(), ..Guard::default() }.pressure();
        assert_eq!((at(4096), at(1 << 50)), (Pressure::Exhausted, Pressure::Low));
    }
}
