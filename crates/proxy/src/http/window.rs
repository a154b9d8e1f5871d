//! Sizes the stream windows of one HTTP/2 connection: wide on a long link, and narrow while unread data fills the budget.
//!
//! h2 has one size for all streams of a connection, which a SETTINGS frame changes at any time. Unlike a WINDOW_UPDATE,
//! that can be taken back. The peer may take long to react, so windows also narrow as soon as many streams open.

mod budget;
mod settings_ack;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::Context;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use budget::USUAL;
pub(super) use budget::{Budget, edge_window};
pub(super) use settings_ack::SettingsAck;

/// A stream whose reader takes a window of data within this many round trips is limited by that window.
const LIMITED_ROUND_TRIPS: u32 = 3;
/// On a shorter link, the initial window allows more than a core can proxy.
const LONG_ROUND_TRIP: Duration = Duration::from_micros(500);
/// How long each step of a narrowed window stays. Some servers limit the rate of SETTINGS frames.
const NARROW_TIME: Duration = Duration::from_secs(1);
/// How long the largest number of streams limits growth.
const PEAK_TIME: Duration = Duration::from_secs(5);

/// What a connection and its bodies share.
pub(super) struct Window {
    budget: Arc<Budget>,
    /// The bytes that wait for the readers of this connection.
    unread: AtomicUsize,
    /// Whether the size may have to change. Most connections never set it.
    needs_review: AtomicBool,
    /// The number of streams at which it narrows.
    streams_max: AtomicUsize,
    is_urgent: AtomicBool,
    state: Mutex<State>,
}

struct State {
    size: usize,
    /// When the latest SETTINGS frame was queued.
    changed: Instant,
    is_acknowledged: bool,
    has_narrowed: bool,
    /// Whether any change has narrowed it.
    was_narrow: bool,
    /// The shortest time until an acknowledgement. TCP's own estimate would end at a mesh gateway.
    round_trip: Option<Duration>,
    /// Whether the size has limited a stream since then.
    is_limiting: bool,
    peak_streams: usize,
    peaked: Instant,
}

/// Measures how fast the reader of a large body takes its data.
pub(super) struct Pace {
    budget: Arc<Budget>,
    since: Instant,
    taken: usize,
}

impl Default for Window {
    fn default() -> Self {
        let budget = Budget::of_process();
        let size = budget.open_connection();
        let state = State {
            size,
            peak_streams: 0,
            peaked: Instant::now(),
            changed: Instant::now(),
            is_acknowledged: false,
            has_narrowed: false,
            was_narrow: false,
            round_trip: None,
            is_limiting: false,
        };

        Self {
            budget,
            streams_max: budget::streams_max(size).into(),
            unread: 0.into(),
            needs_review: false.into(),
            is_urgent: false.into(),
            state: Mutex::new(state),
        }
    }
}

impl Drop for Window {
    fn drop(&mut self) {
        self.budget.close_connection();
    }
}

impl Window {
    pub(super) fn size(&self) -> u32 {
        self.state.lock().size as u32
    }

    /// Counts bytes that now wait for their reader.
    pub(super) fn hold(&self, bytes: usize) {
        self.budget.hold(bytes);
        if self.unread.fetch_add(bytes, Ordering::Relaxed) + bytes > budget::NEGLIGIBLE {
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

    /// The connection window of a client. It lets the unread data grow only so far before the next review, so a client
    /// that is too busy sending to read a SETTINGS frame must pause.
    pub(super) fn connection_window(&self, maximum: u32) -> u32 {
        let headroom = budget::headroom().max(2 * self.state.lock().size);
        (self.unread.load(Ordering::Relaxed) + headroom).min(maximum as usize) as u32
    }

    /// Calls `resize` if the connection's `streams` need another size. Its task calls this after each poll.
    /// Returns true if a review has found that the peer uses the right size.
    pub(super) fn review(
        &self,
        streams: usize,
        cx: &Context<'_>,
        resize: impl FnOnce(u32) -> Result<(), h2::Error>,
    ) -> bool {
        let has_too_many = streams >= self.streams_max.load(Ordering::Relaxed);
        if !has_too_many && !self.needs_review.load(Ordering::Relaxed) {
            return false;
        }
        let mut state = self.state.lock();
        if !state.is_acknowledged {
            return false;
        }

        let usage = self.budget.usage(self.unread.load(Ordering::Relaxed), state.peak(streams));
        let mut size = usage.window(state.size, state.is_limiting);
        if has_too_many {
            size = size.min(usage.narrower(state.size));
        }
        if size > state.size && state.size < USUAL && state.was_narrow && state.changed.elapsed() < NARROW_TIME {
            return true;
        }

        if size != state.size {
            // It fails until h2 has seen the last acknowledgement.
            if resize(size as u32).is_err() {
                return false;
            }
            tracing::debug!(size, streams, "resized HTTP/2 stream windows");

            // A window that has grown beside that many streams stays until as many more open.
            let idle = if size > state.size && size <= USUAL { streams } else { 0 };
            self.streams_max.store(budget::streams_max(size).saturating_add(idle), Ordering::Relaxed);

            state.has_narrowed = size < state.size;
            state.was_narrow |= state.has_narrowed;
            state.size = size;
            state.changed = Instant::now();
            state.is_acknowledged = false;
            self.set_urgent(true);
            cx.waker().wake_by_ref();
        }

        state.is_limiting = false;
        self.needs_review.store(size < USUAL || !state.is_acknowledged, Ordering::Relaxed);
        state.is_acknowledged
    }

    /// Records the peer's acknowledgement of a SETTINGS frame. Returns whether that frame has narrowed the windows.
    fn acknowledge(&self) -> bool {
        let mut state = self.state.lock();
        let elapsed = state.changed.elapsed();

        state.round_trip = Some(state.round_trip.map_or(elapsed, |shortest| shortest.min(elapsed)));
        !std::mem::replace(&mut state.is_acknowledged, true) && state.has_narrowed
    }
}

impl State {
    /// Records the number of open streams, and returns its recent maximum.
    fn peak(&mut self, streams: usize) -> usize {
        if streams >= self.peak_streams || self.peaked.elapsed() >= PEAK_TIME {
            self.peak_streams = streams;
            self.peaked = Instant::now();
        }
        self.peak_streams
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
