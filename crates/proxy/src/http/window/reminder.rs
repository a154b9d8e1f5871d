//! Pings a client that has stopped at the end of a window although it has further credit.
//!
//! The uploads of httpx wait for credit by reading their shared socket, one after the other. If one reads the update of
//! another, that other one then waits for the next frame, whatever its type. Without a ping, none may ever come.

use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::task::Context;
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep};

use super::Windows;

/// The wait before each ping, besides the two round trips in which a client would use its credit by itself.
const DELAY: Duration = Duration::from_millis(20);
/// The pings after a stream has stopped. Each wakes one of httpx's 100 streams, and the client may just have no data.
const PINGS_MAX: usize = 100;

/// When to ping the client of one connection. Servers get none: those of gRPC disconnect for frequent pings.
#[derive(Default)]
pub(in crate::http) struct Reminder {
    /// The connection's `stops` at the last poll.
    stops: usize,
    pings: usize,
    timer: Option<Pin<Box<Sleep>>>,
}

impl Reminder {
    /// Returns true once for each ping that is due.
    pub(in crate::http) fn poll_due(&mut self, windows: &Windows, cx: &mut Context<'_>) -> bool {
        if windows.stopped_streams.load(Ordering::Relaxed) == 0 {
            return false;
        }

        let delay = DELAY + 2 * windows.long_round_trip().unwrap_or_default();
        let timer = self.timer.get_or_insert_with(|| Box::pin(sleep(delay)));
        let stops = windows.stops.load(Ordering::Relaxed);
        if stops != self.stops {
            self.stops = stops;
            self.pings = 0;
            timer.as_mut().reset(Instant::now() + delay);
        }

        if self.pings == PINGS_MAX || timer.as_mut().poll(cx).is_pending() {
            return false;
        }

        self.pings += 1;
        timer.as_mut().reset(Instant::now() + delay);
        // The next poll writes the ping, and waits for the timer.
        cx.waker().wake_by_ref();
        true
    }
}
