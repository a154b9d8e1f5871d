//! Broadcasts log lines to the subscribers of `/v1/agent/monitor`.
//!
//! The hub is process-wide, like the log itself.
//!
//! Invariants
//! - Without subscribers nothing is formatted, and unsubscribed levels add no cost.
//! - A slow subscriber never blocks others. It misses lines and receives their count.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicU8, Ordering};

use parking_lot::Mutex;
use tokio::sync::broadcast;
use tracing::level_filters::LevelFilter;

/// Lines buffered for a slow subscriber.
const LINES_MAX: usize = 1024;
/// Maximum concurrent subscribers.
pub const LISTENERS_MAX: usize = 32;

/// A log line.
#[derive(Clone, Debug)]
pub struct Line {
    /// The line's level.
    pub level: tracing::Level,
    /// The module that logged it.
    pub target: &'static str,
    /// The message, followed by its fields.
    pub message: std::sync::Arc<str>,
}

struct Hub {
    lines: broadcast::Sender<Line>,
    levels: Mutex<Vec<LevelFilter>>,
    most: AtomicU8,
}

static HUB: LazyLock<Hub> = LazyLock::new(|| Hub {
    lines: broadcast::Sender::new(LINES_MAX),
    levels: Mutex::default(),
    most: AtomicU8::new(0),
});

const LEVELS: [LevelFilter; 6] = [
    LevelFilter::OFF,
    LevelFilter::ERROR,
    LevelFilter::WARN,
    LevelFilter::INFO,
    LevelFilter::DEBUG,
    LevelFilter::TRACE,
];

/// The most verbose level that any subscriber wants.
pub fn wanted() -> LevelFilter {
    LEVELS[usize::from(HUB.most.load(Ordering::Relaxed)).min(LEVELS.len() - 1)]
}

/// Sends a line to all subscribers.
pub fn tell(line: Line) {
    // Fails only if there are no subscribers.
    let _ = HUB.lines.send(line);
}

/// A subscription, which ends on drop.
pub struct Listener {
    level: LevelFilter,
    lines: broadcast::Receiver<Line>,
}

/// The subscriber lagged and missed lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Missed(
    /// How many lines were dropped.
    pub u64,
);

impl Listener {
    /// Subscribes to `level` and above. Returns `None` at the subscriber limit.
    pub fn new(level: LevelFilter) -> Option<Self> {
        let lines = {
            let mut levels = HUB.levels.lock();
            if levels.len() >= LISTENERS_MAX {
                return None;
            }
            levels.push(level);
            update(&levels);
            HUB.lines.subscribe()
        };
        tracing::callsite::rebuild_interest_cache();
        Some(Self { level, lines })
    }

    /// The next line.
    ///
    /// # Errors
    /// Lines were dropped before it.
    pub async fn next(&mut self) -> Result<Line, Missed> {
        loop {
            match self.lines.recv().await {
                Ok(line) if LevelFilter::from_level(line.level) <= self.level => return Ok(line),
                Ok(_) => {}
                Err(broadcast::error::RecvError::Lagged(count)) => return Err(Missed(count)),
                // The hub is never dropped.
                Err(broadcast::error::RecvError::Closed) => std::future::pending().await,
            }
        }
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        {
            let mut levels = HUB.levels.lock();
            if let Some(index) = levels.iter().position(|level| *level == self.level) {
                levels.swap_remove(index);
            }
            update(&levels);
        }
        tracing::callsite::rebuild_interest_cache();
    }
}

fn update(levels: &[LevelFilter]) {
    let most = levels.iter().max().copied().unwrap_or(LevelFilter::OFF);
    let number = LEVELS.iter().position(|level| *level == most).unwrap_or(0);
    HUB.most.store(number as u8, Ordering::Relaxed);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(level: tracing::Level, message: &str) -> Line {
        Line { level, target: "test", message: message.into() }
    }

    #[tokio::test]
    async fn listener_receives_its_level_and_missed_count() {
        assert_eq!(wanted(), LevelFilter::OFF);
        let mut listener = Listener::new(LevelFilter::INFO).unwrap();
        let detailed = Listener::new(LevelFilter::TRACE).unwrap();
        assert_eq!(wanted(), LevelFilter::TRACE);
        drop(detailed);
        assert_eq!(wanted(), LevelFilter::INFO);
        tell(line(tracing::Level::DEBUG, "too much"));
        tell(line(tracing::Level::WARN, "delivered"));
        assert_eq!(&*listener.next().await.unwrap().message, "delivered");
        (0..LINES_MAX + 5).for_each(|number| tell(line(tracing::Level::INFO, &number.to_string())));
        assert_eq!(listener.next().await.unwrap_err(), Missed(5));
        assert_eq!(&*listener.next().await.unwrap().message, "5");
        drop(listener);
        assert_eq!(wanted(), LevelFilter::OFF);
    }
}
