//! Runs tests and extracts counts, durations, `summary:` notes and `not run:` lines from libtest's output.

use std::cell::RefCell;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use crate::panics::{Panics, StderrWatcher};
use crate::process;
use crate::workspace::is_ci;

thread_local! {
    /// Starts each line of test output, so that the output of concurrent levels is distinguishable.
    pub(crate) static PREFIX: RefCell<String> = const { RefCell::new(String::new()) };
}

/// The results of one or more test executables.
#[derive(Default)]
pub(crate) struct Tally {
    pub(crate) passed: u64,
    /// Failed tests; a compile error or a crashed test binary counts as one.
    pub(crate) failed: u64,
    /// The names of the failed tests, where the output has them.
    pub(crate) failures: Vec<String>,
    /// The first lines of what they panicked with.
    pub(crate) panics: Vec<String>,
    /// Ignored tests, tests that returned early, and parts of tests. None of them counts as passed.
    pub(crate) not_run: Vec<NotRun>,
    /// What tests printed after `summary:`.
    pub(crate) notes: Vec<String>,
    /// Wall-clock time by test name.
    pub(crate) durations: Vec<(Duration, String)>,
}

/// A test or a level that did not run.
#[derive(Debug, PartialEq)]
pub(crate) struct NotRun {
    pub(crate) name: String,
    pub(crate) reason: String,
}

impl NotRun {
    pub(crate) fn new(name: &str, reason: &str) -> Self {
        Self { name: name.to_owned(), reason: reason.to_owned() }
    }

    /// One that `--resume` leaves out.
    pub(crate) fn resumed(name: &str) -> Self {
        Self::new(name, "passed earlier on this commit")
    }

    /// One that only `--full` includes.
    pub(crate) fn deferred(name: &str) -> Self {
        Self::new(name, "left to --full")
    }
}

impl Tally {
    /// Whether no test was selected.
    pub(crate) fn is_empty(&self) -> bool {
        self.passed + self.failed == 0 && self.not_run.is_empty()
    }

    /// Whether tests ran, and none failed.
    pub(crate) fn has_passed(&self) -> bool {
        self.passed > 0 && self.failed == 0
    }

    pub(crate) fn counts(&self) -> String {
        format!("{} passed, {} failed, {} not run", self.passed, self.failed, self.not_run.len())
    }

    pub(crate) fn add(&mut self, other: Self) {
        let Self { passed, failed, failures, panics, not_run, notes, durations } = other;
        self.passed += passed;
        self.failed += failed;
        self.failures.extend(failures);
        self.panics.extend(panics);
        self.not_run.extend(not_run);
        self.notes.extend(notes);
        self.durations.extend(durations);
    }
}

/// Runs tests on `threads` threads and echoes their output. A `cargo test` must already have its `--` separator.
pub(crate) fn run(command: &mut Command, threads: usize) -> Result<Tally> {
    let tally = run_allowing_none(command, threads)?;
    ensure!(!tally.is_empty(), "found no test");
    Ok(tally)
}

/// Like [`run`], but finding no test is not an error.
pub(crate) fn run_allowing_none(command: &mut Command, threads: usize) -> Result<Tally> {
    // libtest rejects the flag twice, and `cargo xtask unit` passes the user's flags on.
    if !command.get_args().any(|argument| argument.to_string_lossy().starts_with("--test-threads")) {
        command.arg(format!("--test-threads={threads}"));
    }
    let line = process::display(command);
    println!("    $ {}", line.split_once(" --exact ").map_or(line.as_str(), |(before_names, _)| before_names));

    // Under `--nocapture`, panics go to stderr. Outside CI it stays the terminal's, for cargo's progress bar.
    if is_ci() {
        command.stderr(Stdio::piped());
    }
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().context("failed to start the tests")?;
    let output = child.stdout.take().context("the tests have no stdout pipe")?;
    let stderr = child.stderr.take().map(StderrWatcher::start);

    let (start, mut parser, mut panics) = (Instant::now(), Parser::new(threads), Panics::default());
    for line in BufReader::new(output).split(b'\n') {
        let line = line.context("failed to read the test output")?;
        let line = String::from_utf8_lossy(&line);
        PREFIX.with_borrow(|prefix| println!("{prefix}{line}"));
        parser.push(&line, start.elapsed());
        panics.push(&line);
    }

    let mut tally = parser.tally;
    if !child.wait()?.success() && tally.failed == 0 {
        tally.failed = 1;
        tally.failures.push("compile error or crashed test binary".into());
    }

    for panics in [panics].into_iter().chain(stderr.map(StderrWatcher::finish)) {
        tally.panics.extend(panics.of_tests(&tally.failures));
    }
    Ok(tally)
}

/// Returns the names of the tests that `command` would run.
pub(crate) fn list(command: &mut Command) -> Result<Vec<String>> {
    let output = process::stdout(command.args(["--list", "--format=terse"]))?;
    Ok(output.lines().filter_map(|line| line.strip_suffix(": test")).map(String::from).collect())
}

/// Returns the number of CPU cores.
pub(crate) fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// Parses libtest's output line by line.
///
/// Stable libtest prints no durations. It starts tests in name order, one whenever a thread becomes free, so the
/// times at which results arrive determine when each test started.
#[derive(Default)]
struct Parser {
    threads: usize,
    tally: Tally,
    /// When the current binary started its first test.
    started: Duration,
    /// The tests of the current binary, in the order they finished.
    finished: Vec<(String, Duration)>,
    /// The tests of the current binary that libtest reported as `ok`.
    reported_ok: Vec<String>,
    /// The `not run:` lines of the current binary, one for each name.
    skips: Vec<NotRun>,
    /// The test whose name was printed, but whose own output precedes its result.
    pending: Option<String>,
}

impl Parser {
    fn new(threads: usize) -> Self {
        Self { threads, ..Self::default() }
    }

    fn push(&mut self, line: &str, now: Duration) {
        // A note can follow the name of a running test on the same line.
        if let Some((_, note)) = line.split_once("summary: ") {
            self.tally.notes.push(note.trim().to_owned());
        }
        if let Some((name, reason)) = line.strip_prefix("not run: ").and_then(|rest| rest.split_once(": ")) {
            if self.skips.iter().all(|skip| skip.name != name) {
                self.skips.push(NotRun::new(name, reason));
            }
        } else if line.starts_with("running ") && (line.ends_with(" tests") || line.ends_with(" test")) {
            // A binary that crashed has printed no counts to correct.
            self.tally.not_run.append(&mut self.skips);
            self.reported_ok.clear();
            (self.started, self.finished, self.pending) = (now, Vec::new(), None);
        } else if let Some(counts) = line.strip_prefix("test result: ") {
            self.finish_binary(counts);
        } else if let Some((name, rest)) = line.strip_prefix("test ").and_then(|rest| rest.split_once(" ... ")) {
            self.pending = Some(name.to_owned());
            self.finish_test(rest, now);
        } else {
            self.finish_test(line, now);
        }
    }

    fn finish_test(&mut self, result: &str, now: Duration) {
        let is_result = matches!(result, "ok" | "FAILED" | "ignored") || result.starts_with("ignored, ");
        let Some(name) = self.pending.take_if(|_| is_result) else { return };
        match result {
            "ok" => self.reported_ok.push(name.clone()),
            "FAILED" => self.tally.failures.push(name.clone()),
            ignored => self.tally.not_run.push(NotRun::new(&name, ignored.trim_start_matches("ignored, "))),
        }
        self.finished.push((name, now));
    }

    fn finish_binary(&mut self, counts: &str) {
        let count = |label: &str| {
            let number = counts.split(';').find_map(|part| part.strip_suffix(label)?.rsplit(' ').next());
            number.and_then(|number| number.parse::<u64>().ok()).unwrap_or_default()
        };
        let returned_early = self.skips.iter().filter(|skip| self.reported_ok.contains(&skip.name)).count();
        self.tally.passed += count(" passed").saturating_sub(returned_early as u64);
        // A test that failed after it skipped a part has run.
        self.skips.retain(|skip| !self.tally.failures.contains(&skip.name));
        self.tally.not_run.append(&mut self.skips);
        self.tally.failed += count(" failed");
        let finished = std::mem::take(&mut self.finished);
        let starts = std::iter::repeat_n(self.started, self.threads).chain(finished.iter().map(|(_, end)| *end));
        let mut by_name = finished.clone();
        by_name.sort();
        let durations = by_name.into_iter().zip(starts).map(|((name, end), start)| (end.saturating_sub(start), name));
        self.tally.durations.extend(durations);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(threads: usize, lines: &[(u64, &str)]) -> Tally {
        let mut parser = Parser::new(threads);
        lines.iter().for_each(|(second, line)| parser.push(line, Duration::from_secs(*second)));
        parser.tally
    }

    fn seconds(tally: &Tally) -> Vec<(&str, u64)> {
        tally.durations.iter().map(|(duration, name)| (name.as_str(), duration.as_secs())).collect()
    }

    #[test]
    fn concurrent_test_starts_when_a_thread_becomes_free() {
        let lines = [
            (10, "running 3 tests"),
            (12, "test b ... ok"),
            (15, "test c ... FAILED"),
            (19, "test a ... ok"),
            (19, "test result: FAILED. 2 passed; 1 failed; 0 ignored; 0 measured; 0 filtered out; finished in 9.00s"),
        ];
        let tally = parse(2, &lines);
        assert_eq!(seconds(&tally), [("a", 9), ("b", 2), ("c", 3)]);
        assert_eq!((tally.passed, tally.failed, tally.failures), (2, 1, vec!["c".to_owned()]));
    }

    fn parse_output(output: &str) -> Tally {
        parse(2, &output.lines().map(|line| (0, line.trim())).collect::<Vec<_>>())
    }

    #[test]
    fn ignored_test_is_not_run_with_its_reason() {
        let tally = parse_output(
            "running 3 tests
             test a ... ignored, left to --full: slow
             test b ... ignored
             test c ... ok
             test result: ok. 1 passed; 0 failed; 2 ignored; 0 measured; 0 filtered out; finished in 0.00s",
        );
        assert_eq!(tally.passed, 1);
        assert_eq!(tally.not_run, [NotRun::new("a", "left to --full: slow"), NotRun::new("b", "ignored")]);
    }

    #[test]
    fn test_that_returns_early_counts_once_as_not_run_and_only_in_its_binary() {
        let tally = parse_output(
            "running 2 tests
             not run: disk::a: mount failed: no root
             test b ... ok
             not run: disk::a: another reason
             test disk::a ... ok
             test result: ok. 2 passed; 0 failed; 0 ignored; 0 measured; 0 filtered out; finished in 0.00s
             running 1 test
             test disk::a ... ok
             test result: ok. 1 passed; 0 failed; 0 ignored; 0 measured; 0 filtered out; finished in 0.00s",
        );
        assert_eq!((tally.passed, tally.not_run), (2, vec![NotRun::new("disk::a", "mount failed: no root")]));
    }

    #[test]
    fn part_that_did_not_run_leaves_the_result_of_its_test() {
        let tally = parse_output(
            "running 2 tests
             test backup ... starting
             not run: backup/stop: backup/start failed
             not run: backup: no S3 server
             FAILED
             test mesh ... starting
             not run: mesh/outage: left to --full
             ok
             test result: FAILED. 1 passed; 1 failed; 0 ignored; 0 measured; 0 filtered out; finished in 0.00s",
        );
        assert_eq!((tally.passed, tally.failed), (1, 1));
        assert_eq!(tally.not_run, [NotRun::new("backup/stop", "backup/start failed"), NotRun::deferred("mesh/outage")]);
    }

    #[test]
    fn output_may_separate_name_and_result() {
        let lines = [
            (0, "running 2 tests"),
            (1, "test a ... summary: 5 writes"),
            (4, "ok"),
            (5, "test b ... ok"),
            (5, "test result: ok. 2 passed; 0 failed; 0 ignored; 0 measured; 0 filtered out; finished in 5.00s"),
        ];
        let tally = parse(1, &lines);
        assert_eq!(seconds(&tally), [("a", 4), ("b", 1)]);
        assert_eq!(tally.notes, ["5 writes"]);
    }
}
