//! The memory guard: sheds load before the kernel would kill the process.
//!
//! Usage is the process's private memory plus its cgroup's socket buffers. It is sampled on demand, so an idle proxy
//! reads nothing.

use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Overrides the cgroup's limit, in bytes.
const LIMIT_VARIABLE: &str = "LICTOR_MEMORY_LIMIT";
/// How long a sample is used. At 1 GB/s of inflow, usage grows by 5 MB in that time.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(5);
/// cgroup v1 reports no limit as a number near `i64::MAX`.
const UNLIMITED: u64 = 1 << 60;

static GUARD: LazyLock<Option<Guard>> = LazyLock::new(Guard::detect);

#[cfg(test)]
thread_local! {
    /// Replaces the measurement for one test, which runs on one thread.
    pub(crate) static FORCED: std::cell::Cell<Option<Pressure>> = const { std::cell::Cell::new(None) };
}

/// How close the process is to its memory limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Pressure {
    /// Below 75 %, or there is no limit.
    Low,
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
    GUARD.as_ref().map_or(Pressure::Low, Guard::pressure)
}

/// Whether the latest sample, however old, was above [`Pressure::Low`]. Cheaper than [`pressure`].
pub(crate) fn was_short() -> bool {
    #[cfg(test)]
    if let Some(forced) = FORCED.get() {
        return forced > Pressure::Low;
    }
    GUARD.as_ref().is_some_and(|guard| guard.was_short.load(Ordering::Relaxed))
}

/// Whether there is room for another connection or request.
pub(crate) fn has_room() -> bool {
    pressure() == Pressure::Low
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
}

struct Guard {
    limit: u64,
    /// The cgroup v2 directory that sets the limit.
    cgroup: Option<PathBuf>,
    sample: Mutex<Option<(Instant, Pressure)>>,
    was_short: AtomicBool,
}

impl Guard {
    fn detect() -> Option<Self> {
        let configured = std::env::var(LIMIT_VARIABLE).ok().and_then(|text| {
            let limit = text.parse().ok().filter(|limit| *limit > 0);
            if limit.is_none() {
                tracing::warn!(value = text, "ignoring {LIMIT_VARIABLE}: expected a positive number of bytes");
            }
            limit
        });
        let membership = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        let (limit, cgroup) = match configured {
            Some(limit) => (limit, None),
            None => cgroup_limit(Path::new("/sys/fs/cgroup"), &membership)?,
        };
        Some(Self { limit, cgroup, sample: Mutex::new(None), was_short: AtomicBool::new(false) })
    }

    fn pressure(&self) -> Pressure {
        let now = Instant::now();
        let mut sample = self.sample.lock();
        if let Some((_, pressure)) = sample.filter(|(at, _)| now.duration_since(*at) < SAMPLE_INTERVAL) {
            return pressure;
        }
        // Without a descriptor to spare, the previous sample is the best guess.
        let before = sample.map_or(Pressure::Low, |(_, pressure)| pressure);
        let Some(used) = private_bytes().map(|private| private + self.socket_bytes()) else { return before };
        let pressure = Pressure::of(used, self.limit);
        if before == Pressure::Low && pressure > before {
            tracing::warn!(used, limit = self.limit, "memory is short; refusing new connections and requests");
        }
        *sample = Some((now, pressure));
        self.was_short.store(pressure > Pressure::Low, Ordering::Relaxed);
        pressure
    }

    fn socket_bytes(&self) -> u64 {
        // `memory.stat` is slow to read, and irrelevant while the total is low.
        let is_busy = |cgroup: &&PathBuf| number(&cgroup.join("memory.current")).is_some_and(|it| it > self.limit / 2);
        let stat = self.cgroup.as_ref().filter(is_busy).map(|it| std::fs::read_to_string(it.join("memory.stat")));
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

/// The lowest limit of the process's cgroup and its ancestors, with that directory for cgroup v2. `membership` is the
/// text of `/proc/self/cgroup`.
fn cgroup_limit(mount: &Path, membership: &str) -> Option<(u64, Option<PathBuf>)> {
    let limits = membership.lines().flat_map(|line| {
        let (controllers, path) = line.split_once(':').and_then(|(_, rest)| rest.split_once(':')).unwrap_or(("-", ""));
        Path::new(path.trim_start_matches('/')).ancestors().filter_map(move |group| match controllers {
            "" => Some((number(&mount.join(group).join("memory.max"))?, Some(mount.join(group)))),
            "memory" => Some((number(&mount.join("memory").join(group).join("memory.limit_in_bytes"))?, None)),
            _ => None,
        })
    });
    limits.filter(|(limit, _)| (1..UNLIMITED).contains(limit)).min()
}

fn number(file: &Path) -> Option<u64> {
    std::fs::read_to_string(file).ok()?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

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
    fn pressure_follows_private_memory() {
        assert_eq!(
            [74, 75, 85].map(|used| Pressure::of(used, 100)),
            [Pressure::Low, Pressure::High, Pressure::Critical]
        );
        let at = |limit| {
            Guard { limit, cgroup: None, sample: Mutex::new(None), was_short: AtomicBool::new(false) }.pressure()
        };
        assert_eq!((at(4096), at(1 << 50)), (Pressure::Exhausted, Pressure::Low));
    }
}
