//! Watches the HTTP/2 connection of an untrusted client for idleness, unread responses and floods of resets.
//!
//! hyper reports none of these, and does not poll a response body while the client's window is closed. So each
//! stream's task is wrapped, and the response marks what it waits for while that task polls it.

use std::cell::Cell;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt;
use hyper::rt::Executor;
use lictor_runtime::transport::Boxed;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until};

use super::limits::ClientTimeouts;
use super::{Responding, Timer};
use crate::io::wake_filter::when_woken;
use crate::telemetry::span::StreamExecutor;

/// How long an idle client has to acknowledge the GOAWAY.
const GOAWAY_GRACE: Duration = Duration::from_secs(10);
/// A stream that the client cancels within this time, and before its response, counts as a rapid reset.
const RAPID: Duration = Duration::from_secs(1);
/// A rapid reset adds two to a connection's debt, and any other stream takes one off. This much ends the connection.
const RESET_DEBT_MAX: u32 = 1000;

thread_local! {
    /// The latest mark of the stream that this thread polls.
    static MARK: Cell<Option<Awaited>> = const { Cell::new(None) };
}

/// Whose turn it is in a response.
#[derive(Clone, Copy)]
pub(crate) enum Awaited {
    Client,
    NextHop,
}

/// Why a connection must end.
pub(super) enum Alarm {
    /// It has had no stream for the idle timeout.
    Idle,
    /// It is still open and idle after a GOAWAY.
    Unresponsive,
    /// Its client has made too many rapid resets.
    Flooded,
}

/// Spawns the streams of one connection, under its watchdog if it has one.
#[derive(Clone)]
pub(super) struct Streams(pub(super) StreamExecutor, pub(super) Option<Arc<Watchdog>>);

/// What the streams of one connection report.
pub(super) struct Watchdog {
    timeouts: ClientTimeouts,
    state: Mutex<State>,
    flooded: Notify,
}

struct State {
    open: usize,
    last_closed: Instant,
    reset_debt: u32,
}

/// An open stream.
struct Watched {
    watchdog: Arc<Watchdog>,
    began: Instant,
    has_responded: bool,
    /// Runs while the response waits for the client.
    stall: Timer,
}

impl Awaited {
    pub(crate) fn mark(self) {
        MARK.set(Some(self));
    }
}

/// Marks the moment at which `responding` has its head.
pub(super) fn observe_head(responding: Responding) -> Responding {
    Box::pin(responding.inspect(|_| Awaited::Client.mark()))
}

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for Streams {
    fn execute(&self, stream: F) {
        match &self.1 {
            None => self.0.execute(stream),
            Some(watchdog) => self.0.execute(Arc::clone(watchdog).watch(Box::pin(stream))),
        }
    }
}

impl Watchdog {
    pub(super) fn new(timeouts: ClientTimeouts) -> Arc<Self> {
        let state = Mutex::new(State { open: 0, last_closed: Instant::now(), reset_debt: 0 });
        Arc::new(Self { timeouts, state, flooded: Notify::new() })
    }

    /// The next alarm. `is_closing` says that [`Alarm::Idle`] was raised before.
    pub(super) fn alarm(&self, is_closing: bool) -> Boxed<'_, Alarm> {
        let (grace, alarm) =
            if is_closing { (GOAWAY_GRACE, Alarm::Unresponsive) } else { (Duration::ZERO, Alarm::Idle) };
        Box::pin(when_woken(Box::pin(async move {
            tokio::select! {
                () = self.flooded.notified() => Alarm::Flooded,
                () = self.idle_for(self.timeouts.idle + grace) => alarm,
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

    /// Runs `stream` until it ends or stalls. Dropping it resets the stream.
    fn watch(self: Arc<Self>, mut stream: Boxed<'static, ()>) -> impl Future<Output = ()> + Send + 'static {
        self.state.lock().open += 1;
        let mut watched = Watched { watchdog: self, began: Instant::now(), has_responded: false, stall: None };
        poll_fn(move |cx| watched.poll(&mut stream, cx))
    }
}

impl Watched {
    fn poll(&mut self, stream: &mut Boxed<'static, ()>, cx: &mut Context<'_>) -> Poll<()> {
        MARK.set(None);
        let polled = stream.as_mut().poll(cx);
        let mark = MARK.take();
        self.has_responded |= mark.is_some();
        match mark {
            _ if polled.is_ready() => return polled,
            Some(Awaited::Client) => self.stall = Some(Box::pin(sleep(self.watchdog.timeouts.stall))),
            Some(Awaited::NextHop) => self.stall = None,
            None => {}
        }
        self.stall.as_mut().map_or(Poll::Pending, |stall| stall.as_mut().poll(cx))
    }
}

impl Drop for Watched {
    fn drop(&mut self) {
        let (now, mut state) = (Instant::now(), self.watchdog.state.lock());
        let is_rapid_reset = !self.has_responded && now < self.began + RAPID;
        state.open -= 1;
        state.last_closed = now;
        state.reset_debt = state.reset_debt.saturating_add_signed(if is_rapid_reset { 2 } else { -1 });
        if state.reset_debt >= RESET_DEBT_MAX {
            self.watchdog.flooded.notify_one();
        }
    }
}
