//! Runs levels and prints the summary.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::lanes::{self, Lane};
use crate::levels::{self, Context, KUBERNETES, Level, Outcome};
use crate::libtest::{self, NotRun, Tally};
use crate::workspace::is_ci;

/// Tests that take at least this long are listed with their duration.
const SLOW: Duration = Duration::from_secs(3);
/// The lines of panic messages that the summary shows for one level.
const PANIC_LINES_MAX: usize = 18;

/// The result of one level.
struct LevelReport {
    name: &'static str,
    elapsed: Duration,
    detail: String,
    /// A level without tests counts as one test.
    tally: Tally,
}

/// Runs every selected level, even after a failure, and returns whether none failed.
pub(crate) fn run_levels(context: &Context) -> bool {
    let start = Instant::now();
    print_remaining(context);
    let levels = &context.selection.levels;
    let lanes: Vec<_> =
        levels.iter().map(|level| if context.options.has_lanes { level.lane } else { Lane::First }).collect();
    let mut reports = lanes::run(&lanes, |index| run_level(context, levels[index]));
    for level in &context.selection.deferred {
        let outcome = Outcome::NotRun(NotRun::deferred(level.name).reason);
        reports.push(LevelReport::new(level.name, Ok(outcome), Duration::ZERO, is_ci()));
    }
    print_remaining(context);
    println!("{}", summary(&reports, start.elapsed()).join("\n"));
    reports.iter().all(|report| report.tally.failed == 0)
}

fn run_level(context: &Context, level: &Level) -> LevelReport {
    if context.resumes_after(level.name) {
        let outcome = Outcome::NotRun(NotRun::resumed(level.name).reason);
        return LevelReport::new(level.name, Ok(outcome), Duration::ZERO, is_ci());
    }
    println!("\n==> {}: {}", level.name, level.about);
    if context.options.has_lanes {
        libtest::PREFIX.set(format!("{}| ", level.name));
    }
    let start = Instant::now();
    let result = (level.run)(context);
    let report = LevelReport::new(level.name, result, start.elapsed(), is_ci());
    println!("==> {}", report.summary_line().trim_start());
    // The Kubernetes level records each of its suites.
    if let Some(passes) = context.passes.as_ref().filter(|_| level.name != KUBERNETES) {
        passes.record(level.name, report.tally.has_passed());
    }
    report
}

fn print_remaining(context: &Context) {
    match context.passes.as_ref().map(levels::remaining) {
        Some(names) if names.is_empty() => println!("\n==> Every level and suite has passed on this commit"),
        Some(names) => println!("\n==> Left for `--full --resume` on this commit: {}", names.join(", ")),
        None => {}
    }
}

/// Returns the lines of the summary. Scripts read the start of the last one: `N passed, N failed`.
fn summary(reports: &[LevelReport], total: Duration) -> Vec<String> {
    let mut lines = Vec::new();
    let mut section = |title: &str, entries: Vec<String>| {
        if !entries.is_empty() {
            lines.push(format!("\n==> {title}"));
            lines.extend(entries);
        }
    };
    let slow_title = format!("Tests that took {} s or longer", SLOW.as_secs());
    section(&slow_title, reports.iter().flat_map(LevelReport::slow_lines).collect());
    section("Not run", reports.iter().flat_map(LevelReport::not_run_lines).collect());
    section("Summary", reports.iter().map(LevelReport::summary_line).collect());
    // Last, because a CI system may retain only the end of a log.
    let failed_levels = reports.iter().filter(|report| report.tally.failed > 0);
    section("Failed", failed_levels.flat_map(LevelReport::failure_lines).collect());

    let passed: u64 = reports.iter().map(|report| report.tally.passed).sum();
    let failed: u64 = reports.iter().map(|report| report.tally.failed).sum();
    let not_run: usize = reports.iter().map(|report| report.tally.not_run.len()).sum();
    lines.push(format!("\n{passed} passed, {failed} failed, {not_run} not run in {:.1} s", total.as_secs_f64()));
    lines
}

impl LevelReport {
    fn new(name: &'static str, result: anyhow::Result<Outcome>, elapsed: Duration, is_ci: bool) -> Self {
        let failure = || Tally { failed: 1, ..Tally::default() };
        let (tally, detail) = match result {
            Err(error) => (failure(), format!("{error:#}")),
            Ok(Outcome::Passed(detail)) => (Tally { passed: 1, ..Tally::default() }, detail),
            Ok(Outcome::Skipped(reason)) if is_ci => (failure(), format!("skipped although CI is set: {reason}")),
            Ok(Outcome::Skipped(reason) | Outcome::NotRun(reason)) => {
                (Tally { not_run: vec![NotRun::new("the entire level", &reason)], ..Tally::default() }, reason)
            }
            Ok(Outcome::Tested(tally)) => {
                let details = if tally.failed == 0 { &tally.notes } else { &tally.failures };
                let detail = [&[tally.counts()], details.as_slice()].concat().join("; ");
                (tally, detail)
            }
        };
        Self { name, elapsed, detail, tally }
    }

    fn status(&self) -> &'static str {
        if self.tally.failed > 0 {
            "FAILED"
        } else if self.tally.passed == 0 && !self.tally.not_run.is_empty() {
            "not run"
        } else {
            "passed"
        }
    }

    fn summary_line(&self) -> String {
        format!("    {:12} {:8} {:>6.1} s  {}", self.name, self.status(), self.elapsed.as_secs_f64(), self.detail)
    }

    fn failure_lines(&self) -> Vec<String> {
        let panics = self.tally.panics.iter().take(PANIC_LINES_MAX).map(|line| format!("        {line}"));
        [self.summary_line()].into_iter().chain(panics).collect()
    }

    /// Slowest first.
    fn slow_lines(&self) -> Vec<String> {
        let mut slow: Vec<_> = self.tally.durations.iter().filter(|(duration, _)| *duration >= SLOW).collect();
        slow.sort_by(|left, right| right.cmp(left));
        slow.iter().map(|(time, test)| format!("    {:12} {:>6.1} s  {test}", self.name, time.as_secs_f64())).collect()
    }

    /// Each reason, and below it the tests that it applies to.
    fn not_run_lines(&self) -> Vec<String> {
        let mut by_reason = BTreeMap::<_, Vec<_>>::new();
        for NotRun { name, reason } in &self.tally.not_run {
            by_reason.entry(reason).or_default().push(format!("    {:12}   {name}", ""));
        }
        let group = |(reason, names)| [vec![format!("    {:12} {reason}", self.name)], names].concat();
        by_reason.into_iter().flat_map(group).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(name: &'static str, outcome: Outcome, is_ci: bool) -> LevelReport {
        LevelReport::new(name, Ok(outcome), Duration::from_secs(1), is_ci)
    }

    #[test]
    fn ci_fails_on_a_skip_but_not_on_a_missing_optional_resource() {
        let status = |outcome, is_ci| report("level", outcome, is_ci).status();
        assert_eq!(status(Outcome::Skipped(String::new()), false), "not run");
        assert_eq!(status(Outcome::Skipped(String::new()), true), "FAILED");
        assert_eq!(status(Outcome::NotRun(String::new()), true), "not run");
    }

    #[test]
    fn summary_counts_and_names_what_did_not_run() {
        let not_run = vec![NotRun::deferred("a"), NotRun::new("b", "no loop device"), NotRun::deferred("c")];
        let reports = [
            report("cluster", Outcome::Tested(Tally { passed: 2, not_run, ..Tally::default() }), false),
            report("kubernetes", Outcome::Skipped("needs root".into()), false),
        ];
        let expected = "
==> Not run
    cluster      left to --full
                   a
                   c
    cluster      no loop device
                   b
    kubernetes   needs root
                   the entire level

==> Summary
    cluster      passed      1.0 s  2 passed, 0 failed, 3 not run
    kubernetes   not run     1.0 s  needs root

2 passed, 0 failed, 4 not run in 2.0 s";
        assert_eq!(summary(&reports, Duration::from_secs(2)).join("\n"), expected);
    }

    #[test]
    fn summary_ends_with_the_failures() {
        let panics = vec!["port 80 is open".into()];
        let failed = Tally { failed: 1, failures: vec!["ports::closed".into()], panics, ..Tally::default() };
        let reports = [
            report("unit", Outcome::Tested(failed), false),
            report("cluster", Outcome::Passed("a note".into()), false),
        ];

        let expected = "
==> Failed
    unit         FAILED      1.0 s  0 passed, 1 failed, 0 not run; ports::closed
        port 80 is open

1 passed, 1 failed, 0 not run in 2.0 s";
        assert!(summary(&reports, Duration::from_secs(2)).join("\n").ends_with(expected));
    }
}
