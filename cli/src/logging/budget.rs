//! Global byte rate limit for log output.
//!
//! [`super::throttle`] limits each call site. This limits their sum, so that a burst from many call sites cannot fill a
//! disk or saturate log shipping.
//!
//! Invariants
//! - Drops are reported: the next line written is preceded by the number of dropped lines and bytes.
//! - DEBUG and TRACE lines have a separate budget and never displace other lines.

use std::io;
use std::sync::Arc;

use lictor_runtime::{Clock, SystemClock};
use parking_lot::Mutex;
use serde_json::Map;
use tracing::{Level, Metadata};
use tracing_subscriber::fmt::MakeWriter;

use super::json;

/// Sustained rate.
const BYTES_A_SECOND: u64 = 256 * 1024;
/// Burst size, enough for the startup of a large agent or a mass failure.
const BYTES_AT_ONCE: u64 = 4 * 1024 * 1024;
/// Like [`BYTES_A_SECOND`], for DEBUG and TRACE lines.
const DETAIL_BYTES_A_SECOND: u64 = 8 * 1024 * 1024;
/// Like [`BYTES_AT_ONCE`], for DEBUG and TRACE lines.
const DETAIL_BYTES_AT_ONCE: u64 = 32 * 1024 * 1024;

/// Counts of dropped output.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Dropped {
    lines: u64,
    bytes: u64,
}

/// A token bucket of bytes.
#[derive(Debug)]
struct Budget {
    a_second: u64,
    at_once: u64,
    left: u64,
    filled_millis: u64,
    dropped: Dropped,
}

impl Budget {
    fn new(a_second: u64, at_once: u64) -> Self {
        Self { a_second, at_once, left: at_once, filled_millis: 0, dropped: Dropped::default() }
    }

    /// Charges one line. Returns `None` if it must be dropped, or else the drops since the last written line.
    fn take(&mut self, now_millis: u64, bytes: u64) -> Option<Dropped> {
        // A clock that went backwards adds no tokens.
        let passed = now_millis.saturating_sub(self.filled_millis);
        self.filled_millis = now_millis;
        let filled = u128::from(passed) * u128::from(self.a_second) / 1000;
        self.left = self.left.saturating_add(u64::try_from(filled).unwrap_or(u64::MAX)).min(self.at_once);
        if bytes > self.left {
            self.dropped.lines += 1;
            self.dropped.bytes += bytes;
            return None;
        }
        self.left -= bytes;
        Some(std::mem::take(&mut self.dropped))
    }
}

/// A writer that drops lines beyond the budget.
pub(super) struct Budgeted<W> {
    to: W,
    json: bool,
    usual: Arc<Mutex<Budget>>,
    detail: Arc<Mutex<Budget>>,
}

impl<W> Budgeted<W> {
    pub(super) fn new(to: W, json: bool) -> Self {
        Self {
            to,
            json,
            usual: Arc::new(Mutex::new(Budget::new(BYTES_A_SECOND, BYTES_AT_ONCE))),
            detail: Arc::new(Mutex::new(Budget::new(DETAIL_BYTES_A_SECOND, DETAIL_BYTES_AT_ONCE))),
        }
    }
}

/// The writer for one line.
pub(super) struct Line<W> {
    to: W,
    json: bool,
    budget: Arc<Mutex<Budget>>,
}

impl<W: io::Write> io::Write for Line<W> {
    /// The formatting layer writes each line in a single call.
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let taken = self.budget.lock().take(SystemClock.unix_millis(), line.len() as u64);
        match taken {
            None => return Ok(line.len()),
            Some(Dropped { lines: 0, .. }) => {}
            Some(Dropped { lines, bytes }) => {
                let message = format!("{lines} log lines ({bytes} bytes) dropped: log rate limit exceeded");
                let message = if self.json {
                    json::line(Level::WARN, "lictor", &message, Map::new()) + "\n"
                } else {
                    format!(" WARN lictor: {message}\n")
                };
                self.to.write_all(message.as_bytes())?;
            }
        }
        self.to.write_all(line)?;
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.to.flush()
    }
}

impl<'a, W: MakeWriter<'a>> MakeWriter<'a> for Budgeted<W> {
    type Writer = Line<W::Writer>;

    fn make_writer(&'a self) -> Self::Writer {
        Line { to: self.to.make_writer(), json: self.json, budget: Arc::clone(&self.usual) }
    }

    fn make_writer_for(&'a self, metadata: &Metadata<'_>) -> Self::Writer {
        let budget = if *metadata.level() > Level::INFO { &self.detail } else { &self.usual };
        Line { to: self.to.make_writer_for(metadata), json: self.json, budget: Arc::clone(budget) }
    }
}

#[cfg(test)]
mod tests {
    use tracing_subscriber::layer::SubscriberExt;

    use super::super::throttle::tests::Written;
    use super::*;

    #[test]
    fn budget_refills_and_reports_drops() {
        let mut budget = Budget::new(1000, 5000);
        assert_eq!(budget.take(1_000_000, 4000), Some(Dropped::default()));
        assert_eq!(budget.take(1_000_000, 2000), None);
        assert_eq!(budget.take(1_000_500, 2000), None);
        assert_eq!(budget.take(1_000_900, 2000), None, "900 bytes came in 900 ms");
        assert_eq!(budget.take(1_001_000, 2000), Some(Dropped { lines: 3, bytes: 6000 }));
        assert_eq!(budget.take(999_000, 1), None, "the clock was set back");
        assert_eq!(budget.take(9_999_000, 5001), None, "idle time never raises the budget above the burst size");
        assert_eq!(budget.take(9_999_000, 5000), Some(Dropped { lines: 2, bytes: 5002 }));
    }

    #[test]
    fn log_burst_is_capped_and_debug_has_separate_budget() {
        for json in [false, true] {
            let written = Written::default();
            let mut to = Budgeted::new(written.clone(), json);
            to.usual = Arc::new(Mutex::new(Budget::new(0, 3000)));
            to.detail = Arc::new(Mutex::new(Budget::new(0, 500)));
            let usual = Arc::clone(&to.usual);
            let lines = tracing_subscriber::fmt::layer().with_writer(to).with_ansi(false);
            tracing::subscriber::with_default(tracing_subscriber::registry().with(lines), || {
                for _ in 0..100 {
                    tracing::debug!("a debug line outside of the byte budget");
                }
                for _ in 0..100 {
                    tracing::warn!("a storm that must not fill a disk");
                }
                assert!(written.0.lock().len() <= 3500, "{} bytes", written.0.lock().len());
                usual.lock().left = 1000;
                tracing::warn!("calm");
            });
            let text = String::from_utf8(written.0.lock().clone()).unwrap();
            let storm = text.lines().filter(|line| line.contains("a storm")).count();
            assert!((10..100).contains(&storm), "{storm} lines");
            let last: Vec<&str> = text.lines().rev().take(2).collect();
            assert!(last[0].contains("calm"), "{text}");
            assert!(last[1].contains(&format!("{} log lines (", 100 - storm)), "{text}");
            assert_eq!(last[1].starts_with(r#"{"@level":"warn""#), json, "{text}");
        }
    }
}
