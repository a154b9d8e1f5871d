//! Reads the verbose output of the suite, which is a Go test.

use std::fmt;

use crate::harness::{Outcome, tail};

/// How many lines of the log follow each failed assertion in an error.
const CONTEXT_LINES: usize = 6;
/// How many failed assertions an error shows.
const SHOWN_MAX: usize = 12;

/// The names of the tests, by result.
#[derive(Default)]
pub(super) struct Results<'a> {
    passed: Vec<&'a str>,
    failed: Vec<&'a str>,
    skipped: Vec<&'a str>,
}

impl<'a> Results<'a> {
    pub(super) fn parse(output: &'a str) -> Self {
        let mut results = Self::default();
        // Subtests are indented further.
        for line in output.lines().filter_map(|line| line.strip_prefix("    --- ")) {
            let Some((result, rest)) = line.split_once(": TestConformance/") else { continue };
            let name = rest.split(' ').next().unwrap_or_default();
            match result {
                "PASS" => results.passed.push(name),
                "SKIP" => results.skipped.push(name),
                _ => results.failed.push(name),
            }
        }
        results
    }

    /// The suite also passes if it skips tests, or if a filter matches none. Lictor has every feature but UDPRoute.
    pub(super) fn require_complete(&self, chosen: &[String], has_mesh: bool) -> Outcome {
        let is_excused = |name: &str| name.starts_with("UDPRoute") || (!has_mesh && name.starts_with("Mesh"));
        let skipped = self.skipped.iter().copied().filter(|name| !is_excused(name));
        let absent = chosen.iter().map(String::as_str).filter(|name| !self.passed.contains(name));
        let missing = Vec::from_iter(skipped.chain(absent));
        if missing.is_empty() && !self.passed.is_empty() {
            return Ok(());
        }
        Err(format!("{self}; these tests did not run: {missing:?}"))
    }

    /// The first failed assertions, or the end of the output if the set-up failed.
    pub(super) fn explain(&self, output: &str) -> String {
        if self.failed.is_empty() {
            return tail(output, 4000);
        }
        let lines = Vec::from_iter(output.lines());
        let starts = (0..lines.len()).filter(|index| lines[*index].trim_start().starts_with("Error:"));
        let excerpts = starts.take(SHOWN_MAX).flat_map(|start| lines.iter().skip(start).take(CONTEXT_LINES));
        Vec::from_iter(excerpts.map(|line| tail(line, 300))).join("\n")
    }
}

impl fmt::Display for Results<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { passed, failed, skipped } = self;
        write!(formatter, "{} passed, {} skipped, {} failed", passed.len(), skipped.len(), failed.len())?;
        if failed.is_empty() { Ok(()) } else { write!(formatter, ": {}", failed.join(",")) }
    }
}
