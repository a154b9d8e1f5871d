//! The window of one stream: what its peer may still send, and when it gets more.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;

use super::budget::Promise;
use super::{INITIAL, SHORT_LINK_MAX, WIDEST, Windows};

/// A stream whose reader takes a window of data within this many round trips is limited by that window.
const LIMITED_ROUND_TRIPS: u32 = 3;
/// The same on a short link, where the round trip is mostly the wait for a core.
const LIMITED_TIME: Duration = Duration::from_millis(50);
/// Each step of growth takes a round trip or two.
const GROWTH: usize = 4;
/// An update waits until it opens one part in this many of the window.
const UPDATES_PER_WINDOW: usize = 4;
/// A body that has yielded less is not timed.
const BULK_BODY: usize = 16 * 1024;

pub(in crate::http) struct Credit {
    windows: Arc<Windows>,
    stream: u32,
    /// What `remaining` and `unread` add up to after an update.
    window: usize,
    is_fixed: bool,
    /// What the peer may still send.
    remaining: usize,
    /// The bytes that wait for the reader.
    unread: usize,
    received: usize,
    /// The values of `received` at which earlier windows end. An update opens a quarter of a window, so they are few.
    earlier_ends: VecDeque<usize>,
    is_stopped: bool,
    /// What the reader has taken of the current window, and for a bulk body since when.
    taken: usize,
    since: Option<Instant>,
    promise: Promise,
    /// The part of the first window that the stream has not shown to need yet.
    advance: usize,
    has_granted: bool,
    is_closed: bool,
}

impl Credit {
    /// Opens the window as wide as recent bodies have needed it, which saves a large body the round trips of growth.
    pub(in crate::http) fn open(windows: &Arc<Windows>, stream: u32) -> Self {
        windows.budget.open_stream();

        let fixed = windows.budget.fixed_window();
        let advance = match windows.expected_window() - INITIAL {
            desired @ 1.. if fixed.is_none() => windows.budget.advance(desired),
            _ => 0,
        };

        let mut credit = Self {
            windows: Arc::clone(windows),
            stream,
            window: fixed.unwrap_or(INITIAL + advance),
            is_fixed: fixed.is_some(),
            remaining: INITIAL,
            unread: 0,
            received: 0,
            earlier_ends: VecDeque::new(),
            is_stopped: false,
            taken: 0,
            since: None,
            promise: Promise::default(),
            advance,
            has_granted: false,
            is_closed: false,
        };
        credit.update();
        credit
    }

    /// Counts bytes that now wait for the reader.
    pub(in crate::http) fn receive(&mut self, bytes: usize) {
        if bytes > self.remaining {
            self.windows.is_exceeded.store(true, Ordering::Relaxed);
            self.windows.connection_task.wake();
        }

        self.remaining = self.remaining.saturating_sub(bytes);
        self.received = self.received.saturating_add(bytes);
        self.unread += bytes;
        self.windows.budget.hold(bytes);
        self.report_stop();
    }

    /// Counts bytes that the reader has taken or dropped, and opens the window for them.
    pub(in crate::http) fn release(&mut self, bytes: usize) {
        self.unread -= bytes;
        self.windows.budget.release(bytes);

        self.taken += bytes;
        if self.since.is_none() && self.taken >= BULK_BODY {
            self.since = Some(Instant::now());
            self.windows.budget.open_bulk();
        }

        if !self.is_closed {
            self.grow();
            self.update();
        }
    }

    /// Whether the bodies of the process hold so much unread data that each byte of overhead counts.
    pub(in crate::http) fn is_crowded(&self) -> bool {
        self.windows.budget.holds_much()
    }

    /// Gives no further credit, because the stream or its reader has ended.
    pub(in crate::http) fn close(&mut self) {
        if std::mem::replace(&mut self.is_closed, true) {
            return;
        }

        // A closed stream must get no frame.
        if self.has_granted {
            self.windows.updates.lock().remove(&self.stream);
            self.report_stop();
        }
        self.windows.budget.close_stream();
        self.windows.budget.repay(std::mem::take(&mut self.advance));
        self.windows.budget.withdraw(&mut self.promise);
        self.windows.expect(self.received.min(self.window.max(SHORT_LINK_MAX)));
    }

    /// Widens the window if the reader has taken all of it so quickly that it limits the stream.
    fn grow(&mut self) {
        let Some(since) = self.since.filter(|_| self.taken >= self.window && !self.is_fixed) else { return };
        let now = Instant::now();
        let elapsed = now - since;

        let widest = match self.windows.long_round_trip() {
            Some(round_trip) if elapsed < LIMITED_ROUND_TRIPS * round_trip => WIDEST,
            _ if elapsed < LIMITED_TIME => SHORT_LINK_MAX,
            _ => INITIAL,
        };
        if widest > INITIAL {
            self.windows.budget.repay(std::mem::take(&mut self.advance));
        }

        // A stream that got little in advance catches up in one step.
        let desired = (self.window * GROWTH).max(self.windows.expected_window());
        self.window = desired.min(widest).max(self.window);

        self.since = Some(now);
        self.taken = 0;
    }

    fn update(&mut self) {
        if self.due().is_none() {
            return;
        }

        // The initial window needs no budget.
        if !self.is_fixed && self.window > INITIAL {
            self.window = self.windows.budget.allow(self.window, self.remaining, &mut self.promise);
        }

        // A window that has just narrowed gets nothing until the peer has used its surplus.
        if let Some(increment) = self.due() {
            self.earlier_ends.push_back(self.received + self.remaining);
            self.remaining += increment;
            self.has_granted = true;
            self.windows.grant(self.stream, increment);
            self.report_stop();
        }
    }

    /// Reports to the [`Reminder`](super::Reminder) whether the peer may have overlooked an update.
    fn report_stop(&mut self) {
        while self.earlier_ends.front().is_some_and(|end| *end < self.received) {
            self.earlier_ends.pop_front();
        }

        let is_stopped = !self.is_closed && self.earlier_ends.front() == Some(&self.received);
        let was_stopped = std::mem::replace(&mut self.is_stopped, is_stopped);
        if is_stopped && !was_stopped {
            self.windows.stopped_streams.fetch_add(1, Ordering::Relaxed);
            self.windows.stops.fetch_add(1, Ordering::Relaxed);
            self.windows.connection_task.wake();
        } else if was_stopped && !is_stopped {
            self.windows.stopped_streams.fetch_sub(1, Ordering::Relaxed);
        }
    }

    /// The credit that would fill the window, if it is worth a frame.
    fn due(&self) -> Option<usize> {
        let increment = self.window.saturating_sub(self.remaining + self.unread);
        (increment >= self.window / UPDATES_PER_WINDOW).then_some(increment)
    }
}

impl Drop for Credit {
    fn drop(&mut self) {
        self.close();
        if self.since.is_some() {
            self.windows.budget.close_bulk();
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;
    use crate::io::memory::FORCED_LIMIT;

    const MIB: usize = 1 << 20;
    const ROUND_TRIP: Duration = Duration::from_millis(30);

    async fn connect(is_local: bool) -> Arc<Windows> {
        FORCED_LIMIT.set(Some(128 << 20));
        let windows = Windows::new(is_local);

        advance(ROUND_TRIP).await;
        windows.acknowledge();
        windows
    }

    /// In each round trip the peer uses all its credit up to `rate`, and the reader keeps up. Returns the last flight.
    async fn transfer(credit: &mut Credit, round_trips: usize, rate: usize) -> usize {
        let mut flight = 0;
        for _ in 0..round_trips {
            flight = credit.remaining.min(rate);
            for offset in (0..flight).step_by(BULK_BODY) {
                let frame = BULK_BODY.min(flight - offset);
                credit.receive(frame);
                credit.release(frame);
            }
            advance(ROUND_TRIP).await;
        }

        assert!(!credit.windows.is_exceeded());
        flight
    }

    #[tokio::test(start_paused = true)]
    async fn window_widens_only_while_it_limits_its_stream() {
        for (is_local, rate, expected) in
            [(false, usize::MAX, 8 * MIB), (false, 200_000, MIB), (false, 5_000, INITIAL), (true, MIB, SHORT_LINK_MAX)]
        {
            let mut credit = Credit::open(&connect(is_local).await, 1);
            transfer(&mut credit, 50, rate).await;

            assert!(credit.window.abs_diff(expected) < expected / 100, "{} at {rate}", credit.window);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn full_budget_withholds_credit_down_to_the_initial_window() {
        let windows = connect(false).await;
        let mut credit = Credit::open(&windows, 1);
        assert!(transfer(&mut credit, 8, usize::MAX).await >= 6 * MIB);

        windows.budget.hold(32 * MIB);
        assert!(transfer(&mut credit, 1, usize::MAX).await >= 6 * MIB, "the peer keeps its credit");
        assert!((INITIAL / 2..=INITIAL).contains(&transfer(&mut credit, 3, usize::MAX).await));

        windows.budget.release(32 * MIB);
        assert!(transfer(&mut credit, 8, usize::MAX).await >= 6 * MIB);
    }

    #[tokio::test(start_paused = true)]
    async fn new_stream_starts_with_the_window_of_recent_bodies() {
        let windows = connect(false).await;
        transfer(&mut Credit::open(&windows, 1), 8, usize::MAX).await;
        assert_eq!(Credit::open(&windows, 3).remaining, 8 * MIB);

        for stream in 2..100 {
            transfer(&mut Credit::open(&windows, 2 * stream + 1), 1, 100).await;
        }
        assert_eq!(Credit::open(&windows, 201).remaining, INITIAL);
        assert!(windows.updates.lock().is_empty(), "closed streams get no update");
    }

    #[tokio::test(start_paused = true)]
    async fn idle_streams_after_a_large_body_get_little_credit_and_slow_no_other() {
        let windows = connect(false).await;
        transfer(&mut Credit::open(&windows, 1), 8, usize::MAX).await;

        let mut watches = Vec::new();
        for stream in 2..50 {
            watches.push(Credit::open(&windows, 2 * stream + 1));
            advance(Duration::from_secs(1)).await;
        }
        let credit: usize = watches.iter().map(|watch| watch.remaining - INITIAL).sum();
        assert!(credit <= 16 * MIB, "{credit}");

        assert!(transfer(&mut Credit::open(&windows, 101), 3, usize::MAX).await >= 4 * MIB);
        drop(watches);
        assert!(Credit::open(&windows, 103).remaining > SHORT_LINK_MAX / 2, "closed streams have repaid their advance");
    }

    #[tokio::test(start_paused = true)]
    async fn stream_counts_as_stopped_only_at_the_end_of_an_earlier_window() {
        let windows = connect(true).await;
        let stopped = || windows.stopped_streams.load(Ordering::Relaxed);
        let mut credit = Credit::open(&windows, 1);

        credit.receive(INITIAL);
        assert_eq!(stopped(), 0, "it has no further credit");
        credit.release(INITIAL);
        assert_eq!(stopped(), 1);
        credit.receive(1);
        assert_eq!(stopped(), 0);

        transfer(&mut credit, 1, usize::MAX).await;
        assert_eq!(stopped(), 1);
        drop(credit);
        assert_eq!(stopped(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn fixed_window_neither_widens_nor_narrows() {
        let windows = connect(false).await;
        windows.budget.fix_windows(Some(1024));
        let mut credit = Credit::open(&windows, 1);

        assert_eq!(transfer(&mut credit, 8, usize::MAX).await, MIB);
        windows.budget.hold(32 * MIB);
        assert_eq!(transfer(&mut credit, 8, usize::MAX).await, MIB);
    }
}
