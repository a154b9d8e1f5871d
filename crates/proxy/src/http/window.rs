//! Sizes the stream windows of one HTTP/2 connection: wide on a long link, and narrow while unread data fills the budget.
//!
//! h2 has one size for all streams of a connection, which a SETTINGS frame changes at any time. Unlike a WINDOW_UPDATE,
//! that can be taken back, so idle streams cost the budget nothing.

mod budget;
mod settings_ack;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::Context;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

pub(super) use budget::{Budget, INITIAL_WINDOW, edge_window};
pub(super) use settings_ack::SettingsAck;

/// A stream whose reader takes a window of data within this many round trips is limited by that window.
const LIMITED_ROUND_TRIPS: u32 = 3;
/// On a shorter link, the initial window allows more than a core can proxy.
const LONG_ROUND_TRIP: Duration = Duration::from_micros(500);
/// How long each step of a narrowed window stays. Some servers limit the rate of SETTINGS frames.
const NARROW_TIME: Duration = Duration::from_secs(1);

/// What a connection and its bodies share.
pub(super) struct Window {
    budget: Arc<Budget>,
    /// The bytes that wait for the readers of this connection.
    unread: AtomicUsize,
    /// Whether the size may have to change. Most connections never set it.
    needs_review: AtomicBool,
    is_urgent: AtomicBool,
    state: Mutex<State>,
}

struct State {
    size: usize,
    /// When the latest SETTINGS frame was queued.
    changed: Instant,
    is_acknowledged: bool,
    has_narrowed: bool,
    /// The shortest time until an acknowledgement. TCP's own estimate would end at a mesh gateway.
    round_trip: Option<Duration>,
    /// Whether the size has limited a stream since then.
    is_limiting: bool,
}

/// Measures how fast the reader of a large body takes its data.
pub(super) struct Pace {
    budget: Arc<Budget>,
    since: Instant,
    taken: usize,
}

impl Default for Window {
    fn default() -> Self {
        let state = State {
            size: INITIAL_WINDOW as usize,
            changed: Instant::now(),
            is_acknowledged: false,
            has_narrowed: false,
            round_trip: None,
            is_limiting: false,
        };
        Self {
            budget: Budget::of_process(),
            unread: 0.into(),
            needs_review: false.into(),
            is_urgent: false.into(),
            state: Mutex::new(state),
        }
    }
}

impl Window {
    /// Counts bytes that now wait for their reader.
    pub(super) fn hold(&self, bytes: usize) {
        self.budget.hold(bytes);
        if self.unread.fetch_add(bytes, Ordering::Relaxed) > budget::NEGLIGIBLE {
            self.needs_review.store(true, Ordering::Relaxed);
        }
    }

    pub(super) fn release(&self, bytes: usize) {
        self.budget.release(bytes);
        self.unread.fetch_sub(bytes, Ordering::Relaxed);
    }

    /// Whether h2 has stopped reading until it can write a SETTINGS frame or an acknowledgement.
    pub(super) fn is_urgent(&self) -> bool {
        self.is_urgent.load(Ordering::Relaxed)
    }

    pub(super) fn set_urgent(&self, is_urgent: bool) {
        self.is_urgent.store(is_urgent, Ordering::Relaxed);
    }

    /// Whether the peer has acknowledged the first SETTINGS frame, and so has sent its own.
    pub(super) fn is_settled(&self) -> bool {
        self.state.lock().round_trip.is_some()
    }

    /// Calls `resize` if the connection's `streams` need another size. Its task calls this after each poll.
    pub(super) fn review(&self, streams: usize, cx: &Context<'_>, resize: impl FnOnce(u32) -> Result<(), h2::Error>) {
        if !self.needs_review.load(Ordering::Relaxed) {
            return;
        }
        let mut state = self.state.lock();
        if !state.is_acknowledged {
            return;
        }

        let size =
            self.budget.usage(self.unread.load(Ordering::Relaxed), streams).window(state.size, state.is_limiting);
        if size > state.size && state.size < INITIAL_WINDOW as usize && state.changed.elapsed() < NARROW_TIME {
            return;
        }

        if size != state.size {
            // It fails until h2 has seen the last acknowledgement.
            if resize(size as u32).is_err() {
                return;
            }
            tracing::debug!(size, streams, "resized HTTP/2 stream windows");

            state.has_narrowed = size < state.size;
            state.size = size;
            state.changed = Instant::now();
            state.is_acknowledged = false;
            self.set_urgent(true);
            cx.waker().wake_by_ref();
        }

        state.is_limiting = false;
        self.needs_review.store(size < INITIAL_WINDOW as usize, Ordering::Relaxed);
    }

    /// Records the peer's acknowledgement of a SETTINGS frame. Returns whether that frame has narrowed the windows.
    fn acknowledge(&self) -> bool {
        let mut state = self.state.lock();
        let elapsed = state.changed.elapsed();

        state.round_trip = Some(state.round_trip.map_or(elapsed, |shortest| shortest.min(elapsed)));
        !std::mem::replace(&mut state.is_acknowledged, true) && state.has_narrowed
    }
}

impl Pace {
    pub(super) fn new(window: &Window) -> Self {
        window.budget.open_bulk();
        Self { budget: Arc::clone(&window.budget), since: Instant::now(), taken: 0 }
    }

    /// Counts bytes that the reader has taken.
    pub(super) fn add(&mut self, bytes: usize, window: &Window) {
        self.taken += bytes;
        let mut state = window.state.lock();
        if self.taken < state.size {
            return;
        }

        let round_trip = state.round_trip.unwrap_or_default();
        if round_trip >= LONG_ROUND_TRIP && self.since.elapsed() < LIMITED_ROUND_TRIPS * round_trip {
            state.is_limiting = true;
            window.needs_review.store(true, Ordering::Relaxed);
        }
        self.since = Instant::now();
        self.taken = 0;
    }
}

impl Drop for Pace {
    fn drop(&mut self) {
        self.budget.close_bulk();
    }
}
