//! How long the sidecar's threads were ready to run and had no core. A small CPU request beside a busy application,
//! or a CPU limit, makes that most of the time.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::time::Duration;

use parking_lot::Mutex;

const NAME: &str = "lictor_sidecar_cpu_wait_seconds_total";
const HELP: &str = "Time that the sidecar's threads have waited for a core.";

/// The kernel's counts are those of the process, so this is too.
static WAITS: Mutex<Waits> = Mutex::new(Waits { by_thread: BTreeMap::new(), total: Duration::ZERO });

struct Waits {
    /// As of the last scrape.
    by_thread: BTreeMap<OsString, Duration>,
    /// It includes the threads that have ended.
    total: Duration,
}

impl Waits {
    fn advance(&mut self, by_thread: BTreeMap<OsString, Duration>) -> Duration {
        for (thread, waited) in &by_thread {
            self.total += waited.saturating_sub(self.by_thread.get(thread).copied().unwrap_or_default());
        }

        self.by_thread = by_thread;
        self.total
    }
}

/// The counter in Prometheus' text format. Empty on a kernel that does not count the waits.
pub(super) fn render() -> String {
    let mut waits = WAITS.lock();
    let by_thread = read_threads();
    if by_thread.is_empty() {
        return String::new();
    }

    let seconds = waits.advance(by_thread).as_secs_f64();
    format!("# HELP {NAME} {HELP}\n# TYPE {NAME} counter\n{NAME} {seconds}\n")
}

fn read_threads() -> BTreeMap<OsString, Duration> {
    let wait_of = |thread: std::fs::DirEntry| {
        // The fields are the time on a core, the time in its queue, and the number of time slices.
        let fields = std::fs::read_to_string(thread.path().join("schedstat")).ok()?;
        Some((thread.file_name(), Duration::from_nanos(fields.split(' ').nth(1)?.parse().ok()?)))
    };

    std::fs::read_dir("/proc/self/task").into_iter().flatten().flatten().filter_map(wait_of).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn total_does_not_fall_when_a_thread_ends() {
        let mut waits = Waits { by_thread: BTreeMap::new(), total: Duration::ZERO };
        let mut advance = |threads: &[(&str, u64)]| {
            let by_thread = threads.iter().map(|(thread, seconds)| (thread.into(), Duration::from_secs(*seconds)));
            waits.advance(by_thread.collect()).as_secs()
        };

        assert_eq!([advance(&[("1", 2), ("2", 5)]), advance(&[("1", 3)]), advance(&[("1", 3), ("3", 1)])], [7, 8, 9]);
    }
}
