//! The standard `process_*` series of a Prometheus client. One whose source cannot be read is left out.

use std::fmt::Write;
use std::fs;

use rustix::process::{Resource, getrlimit};

/// The unit of times in `/proc`, on every architecture that Lictor runs on.
const TICKS_PER_SECOND: f64 = 100.0;
/// The numbers of fields of `/proc/self/stat`, as in proc(5).
const USER_TIME: usize = 14;
const SYSTEM_TIME: usize = 15;
const START_TIME: usize = 22;

/// The series in the text format.
pub(super) fn exposition() -> String {
    let read = |path| fs::read_to_string(path).unwrap_or_default();
    let stat = read("/proc/self/stat");
    let status = read("/proc/self/status");

    // The second field is the name in parentheses, which may contain anything.
    let seconds = |field: usize| {
        let ticks: f64 = stat.rsplit(')').next()?.split_whitespace().nth(field - 3)?.parse().ok()?;
        Some(ticks / TICKS_PER_SECOND)
    };
    let bytes = |key| number_after(&status, key).map(|kibibytes| kibibytes * 1024.0);
    let boot_time = number_after(&read("/proc/stat"), "btime");

    let mut lines = String::new();
    for (name, kind, value) in [
        ("process_cpu_seconds_total", "counter", [seconds(USER_TIME), seconds(SYSTEM_TIME)].into_iter().sum()),
        ("process_max_fds", "gauge", getrlimit(Resource::Nofile).current.map(|limit| limit as f64)),
        ("process_open_fds", "gauge", fs::read_dir("/proc/self/fd").ok().map(|entries| entries.count() as f64)),
        ("process_resident_memory_bytes", "gauge", bytes("VmRSS:")),
        ("process_start_time_seconds", "gauge", [boot_time, seconds(START_TIME)].into_iter().sum()),
        ("process_virtual_memory_bytes", "gauge", bytes("VmSize:")),
    ] {
        if let Some(value) = value {
            // Writing to a String cannot fail.
            let _ = writeln!(lines, "# HELP {name} {name}\n# TYPE {name} {kind}\n{name} {value}");
        }
    }
    lines
}

/// The first number on the line that begins with `key`.
fn number_after(file: &str, key: &str) -> Option<f64> {
    file.lines().find_map(|line| line.strip_prefix(key))?.split_whitespace().next()?.parse().ok()
}
