//! Per-call-site rate limit for log lines.
//!
//! Invariants
//! - A call site that logs on every occurrence cannot fill a disk. Lines beyond its limit are dropped, and the next
//!   line written reports how many.
//! - DEBUG and TRACE lines are never dropped here, and one call site never suppresses another.

use std::collections::HashMap;
use std::fmt;
use std::time::Duration;

use lictor_runtime::{Clock, SystemClock};
use parking_lot::Mutex;
use serde_json::Map;
use tracing::callsite::Identifier;
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::fmt::FmtContext;
use tracing_subscriber::fmt::format::{FormatEvent, FormatFields, Writer};
use tracing_subscriber::registry::LookupSpan;

use super::json;

/// Lines allowed per call site and interval.
struct Rate {
    lines: u32,
    interval: Duration,
}

/// Limit for Lictor's call sites.
const OWN: Rate = Rate { lines: 100, interval: Duration::from_secs(10) };
/// Limit for libraries. While a server is down, the Raft library logs its failed requests for days.
const OTHERS: Rate = Rate { lines: 3, interval: Duration::from_secs(60) };

/// An event formatter that drops lines beyond a call site's limit.
pub(super) struct Throttled<F> {
    format: F,
    json: bool,
    /// Keyed by call site, so its size is bounded.
    call_sites: Mutex<HashMap<Identifier, CallSite>>,
}

#[derive(Default)]
struct CallSite {
    begin_millis: u64,
    lines: u32,
    suppressed: u64,
}

impl CallSite {
    /// Counts a line. Returns `None` if it must be dropped, or else the number dropped since the last written line.
    fn take(&mut self, now_millis: u64, rate: &Rate) -> Option<u64> {
        // A clock that went backwards starts a new interval.
        if now_millis.abs_diff(self.begin_millis) >= rate.interval.as_millis() as u64 {
            self.begin_millis = now_millis;
            self.lines = 0;
        }
        if self.lines >= rate.lines {
            self.suppressed += 1;
            return None;
        }
        self.lines += 1;
        Some(std::mem::take(&mut self.suppressed))
    }
}

impl<F> Throttled<F> {
    pub(super) fn new(format: F, json: bool) -> Self {
        Self { format, json, call_sites: Mutex::default() }
    }

    fn take(&self, metadata: &'static Metadata<'static>, now_millis: u64) -> Option<u64> {
        if *metadata.level() > Level::INFO {
            return Some(0);
        }
        let rate = if metadata.target().starts_with("lictor") { &OWN } else { &OTHERS };
        self.call_sites.lock().entry(metadata.callsite()).or_default().take(now_millis, rate)
    }
}

impl<S, N, F> FormatEvent<S, N> for Throttled<F>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
    F: FormatEvent<S, N>,
{
    fn format_event(&self, context: &FmtContext<'_, S, N>, mut writer: Writer<'_>, event: &Event<'_>) -> fmt::Result {
        let metadata = event.metadata();
        match self.take(metadata, SystemClock.unix_millis()) {
            None => return Ok(()),
            Some(0) => {}
            Some(suppressed) => {
                let (level, target) = (metadata.level(), metadata.target());
                let message = format!("{suppressed} lines like the next one were suppressed");
                if self.json {
                    writeln!(writer, "{}", json::line(*level, target, &message, Map::new()))?;
                } else {
                    writeln!(writer, "{level:>5} {target}: {message}")?;
                }
            }
        }
        self.format.format_event(context, writer, event)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::io;
    use std::sync::Arc;

    use tracing_subscriber::Layer;
    use tracing_subscriber::fmt::MakeWriter;
    use tracing_subscriber::layer::SubscriberExt;

    use super::super::json::{JsonLines, SpanFields};
    use super::*;

    /// Captures written output.
    #[derive(Clone, Default)]
    pub(in super::super) struct Written(pub(in super::super) Arc<Mutex<Vec<u8>>>);

    impl io::Write for Written {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().extend_from_slice(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    impl<'a> MakeWriter<'a> for Written {
        type Writer = Self;

        fn make_writer(&'a self) -> Self {
            self.clone()
        }
    }

    pub(in super::super) fn lines_of(json: bool, speak: impl FnOnce()) -> Vec<String> {
        let written = Written::default();
        let lines = tracing_subscriber::fmt::layer().with_writer(written.clone()).with_ansi(false);
        let lines = if json {
            lines.fmt_fields(SpanFields).event_format(Throttled::new(JsonLines, true)).boxed()
        } else {
            lines.map_event_format(|format| Throttled::new(format, false)).boxed()
        };
        tracing::subscriber::with_default(tracing_subscriber::registry().with(lines), speak);
        let text = String::from_utf8(written.0.lock().clone()).unwrap();
        text.lines().map(str::to_owned).collect()
    }

    #[test]
    fn repeated_library_line_is_throttled_independently() {
        for json in [false, true] {
            let lines = lines_of(json, || {
                for _ in 0..500 {
                    tracing::warn!(target: "a_library::replication", "stalled");
                }
                tracing::warn!(target: "a_library::replication", "another call site");
                for number in 0..300 {
                    tracing::debug!(target: "lictor_server", number, "verbose");
                }
            });
            let of = |message: &str| lines.iter().filter(|line| line.contains(message)).count();
            assert_eq!((of("stalled"), of("another call site"), of("verbose")), (3, 1, 300), "json: {json}");
        }
    }

    #[test]
    fn suppressed_count_is_reported_with_next_line() {
        let mut call_site = CallSite::default();
        let now = 1_000_000;
        let rate = Rate { lines: 10, interval: Duration::from_secs(10) };
        assert_eq!((0..25).filter(|_| call_site.take(now, &rate).is_some()).count(), 10);
        assert_eq!(call_site.take(now + 9_999, &rate), None);
        assert_eq!(call_site.take(now + 10_000, &rate), Some(16));
        assert_eq!(call_site.take(now + 10_001, &rate), Some(0));
        assert_eq!(call_site.take(5, &rate), Some(0), "the clock was set back");
    }
}
