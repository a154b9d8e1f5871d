//! Watches the HTTP/2 connection of an untrusted client for idleness and floods of resets.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use lictor_runtime::transport::Boxed;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

use crate::io::wake_filter::when_woken;

/// How long an idle client has to acknowledge the GOAWAY.
const GOAWAY_GRACE: Duration = Duration::from_secs(10);
/// A stream that the client cancels within this time, and before its response, counts as a rapid reset.
const RAPID: Duration = Duration::from_secs(1);
/// A rapid reset adds two to a connection's debt, and any other stream takes one off. This much causes a GOAWAY.
const RESET_DEBT_HIGH: u32 = 1000;
/// This much ends the connection. A client that obeys the GOAWAY has too few streams left to reach it.
const RESET_DEBT_MAX: u32 = 2000;

/// Why a connection must end.
pub(super) enum Alarm {
    /// It has had no stream for the idle timeout.
    Idle,
    /// It is still open and idle after a GOAWAY.
    Unresponsive,
    /// Its client has made many rapid resets, as when a slow backend makes calls miss their deadline.
    ManyResets,
    /// Its client has gone on with them.
    Flooded,
}

/// What the streams of one connection report.
pub(super) struct Watchdog {
    idle_timeout: Duration,
    state: Mutex<State>,
    flooded: Notify,
}

struct State {
    open: usize,
    last_closed: Instant,
    reset_debt: u32,
}

/// Counts a stream as open until it is dropped.
pub(super) struct OpenStream {
    watchdog: Arc<Watchdog>,
    began: Instant,
    has_responded: AtomicBool,
}

impl Watchdog {
    pub(super) fn new(idle_timeout: Duration) -> Arc<Self> {
        let state = Mutex::new(State { open: 0, last_closed: Instant::now(), reset_debt: 0 });
        Arc::new(Self { idle_timeout, state, flooded: Notify::new() })
    }

    /// The next alarm. `is_closing` says that an earlier one has caused a GOAWAY.
    pub(super) fn alarm(&self, is_closing: bool) -> Boxed<'_, Alarm> {
        let (grace, alarm) =
            if is_closing { (GOAWAY_GRACE, Alarm::Unresponsive) } else { (Duration::ZERO, Alarm::Idle) };
        Box::pin(when_woken(Box::pin(async move {
            tokio::select! {
                () = self.flooded.notified() => {
                    if self.state.lock().reset_debt >= RESET_DEBT_MAX { Alarm::Flooded } else { Alarm::ManyResets }
                }
                () = self.idle_for(self.idle_timeout + grace) => alarm,
            }
        })))
    }

    async fn idle_for(&self, limit: Duration) {
        loop {
            let now = Instant::now();
            let since = Some(self.state.lock()).filter(|it| it.open == 0).map_or(now, |it| it.last_closed);
            if since + limit <= now {
                return;
            }
            sleep_until(since + limit).await;
        }
    }

    pub(super) fn open_stream(self: &Arc<Self>) -> Arc<OpenStream> {
        self.state.lock().open += 1;
        Arc::new(OpenStream { watchdog: Arc::clone(self), began: Instant::now(), has_responded: false.into() })
    }
}

impl OpenStream {
    pub(super) fn mark_responded(&self) {
        self.has_responded.store(true, Ordering::Relaxed);
    }
}

impl Drop for OpenStream {
    fn drop(&mut self) {
        let (now, mut state) = (Instant::now(), self.watchdog.state.lock());
        let is_rapid_reset = !*self.has_responded.get_mut() && now < self.began + RAPID;
        state.open -= 1;
        state.last_closed = now;
        state.reset_debt = state.reset_debt.saturating_add_signed(if is_rapid_reset { 2 } else { -1 });
        if state.reset_debt >= RESET_DEBT_HIGH {
            self.watchdog.flooded.notify_one();
        }
    }
}
