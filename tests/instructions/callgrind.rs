//! Reads the instruction counter of a process that runs under callgrind.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime};

/// Valgrind slows a process down about fifty times.
pub(crate) const START_LIMIT: Duration = Duration::from_secs(180);

/// The functions of the C library and of jemalloc that allocate.
const ALLOCATORS: [&str; 5] = ["malloc", "mallocx", "calloc", "realloc", "rallocx"];

/// Parts of the names of the functions that check openraft's state, and of the comparison that takes a third of their time.
const DEBUG_CHECKS: [&str; 2] = ["validit::", "IOId<C> as core::cmp::PartialOrd"];

/// The counter of one process.
pub(crate) struct Callgrind {
    /// Where callgrind writes its counts: this name with `.1`, `.2` and so on.
    counts: PathBuf,
    dumps: u32,
    /// Time of the last dump.
    since: SystemTime,
}

/// The work between two dumps.
pub(crate) struct Count {
    pub(crate) instructions: f64,
    pub(crate) allocations: u64,
    pub(crate) seconds: f64,
}

impl Callgrind {
    pub(crate) fn new(directory: &Path) -> Self {
        Self { counts: directory.join("counts"), dumps: 0, since: SystemTime::UNIX_EPOCH }
    }

    /// Returns the words that precede the counted command.
    pub(crate) fn runner(&self) -> [String; 4] {
        let output = format!("--callgrind-out-file={}", self.counts.display());
        ["valgrind".into(), "--tool=callgrind".into(), "--compress-strings=no".into(), output]
    }

    /// Dumps the counters and returns the work since the last dump.
    pub(crate) fn count(&mut self, process_id: u32) -> Count {
        let dump = Command::new("callgrind_control").args(["--dump", &process_id.to_string()]).output();
        let dump = dump.expect("valgrind's tools");
        assert!(dump.status.success(), "callgrind does not count: {dump:?}");
        self.dumps += 1;
        let file = self.counts.with_extension(self.dumps.to_string());
        let text = std::fs::read_to_string(&file).expect("callgrind wrote its counts");
        // Use the file's mtime, because `callgrind_control` returns seconds later.
        let at = file.metadata().and_then(|it| it.modified()).expect("a time");
        let since = std::mem::replace(&mut self.since, at);
        let seconds = at.duration_since(since).expect("a later time").as_secs_f64();
        let total = text.lines().find_map(|line| line.strip_prefix("totals: ")).expect("a total in callgrind's file");
        let instructions = total.trim().parse::<u64>().expect("a number") - in_debug_checks(&text);
        Count { instructions: instructions as f64, allocations: allocations(&text), seconds }
    }
}

/// Sums the instructions of openraft's checks of its own state. Only a build with debug assertions has them, and they
/// would be two thirds of a write.
fn in_debug_checks(dump: &str) -> u64 {
    let mut is_in_check = false;
    let mut sum = 0;

    for (previous, line) in dump.lines().zip(dump.lines().skip(1)) {
        // A position and its cost. After a number of calls, that cost is the callee's.
        let is_own_cost = line.starts_with(|first: char| first.is_ascii_digit() || "+-*".contains(first))
            && !previous.starts_with("calls=");

        if let Some(function) = line.strip_prefix("fn=") {
            is_in_check = DEBUG_CHECKS.iter().any(|part| function.contains(part));
        } else if is_in_check && is_own_cost {
            sum += line.split(' ').nth(1).map_or(0, |cost| cost.parse().expect("a number"));
        }
    }
    sum
}

/// Sums the calls of [`ALLOCATORS`] in a dump, where the number of calls follows the name of the callee.
fn allocations(dump: &str) -> u64 {
    let calls = |(callee, calls): (&str, &str)| {
        let name = callee.strip_prefix("cfn=")?.trim_start_matches("_rjem_");
        let count = calls.strip_prefix("calls=")?.split(' ').next()?.parse::<u64>().ok();
        count.filter(|_| ALLOCATORS.contains(&name))
    };
    dump.lines().zip(dump.lines().skip(1)).filter_map(calls).sum()
}
