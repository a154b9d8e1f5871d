//! The memory that all HTTP/2 bodies of the process may hold, and the window that follows from it.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::{INITIAL, WIDEST};
use crate::http::server::SEND_BUFFER;
use crate::io::memory;

/// Stands for the memory limit of a process that has none.
const ASSUMED_LIMIT: usize = 256 * 1024 * 1024;
/// A window takes at most one part in this many of what the other streams leave.
const SHARES: usize = 4;
/// A promise counts for one to two of these. Otherwise idle streams, which keep their credit, would use the budget up.
const PERIOD: Duration = Duration::from_secs(2);

pub(in crate::http) struct Budget {
    unread: AtomicUsize,
    streams: AtomicUsize,
    /// The bodies that have yielded more than a few small frames.
    bulk_bodies: AtomicUsize,
    /// The credit that streams have got before they showed that they need it. Unlike a promise, it does not expire.
    advanced: AtomicUsize,
    /// The window of every stream, or 0 if windows adapt.
    fixed: AtomicUsize,
    began: Instant,
    /// The sums of the promises of the latest even and odd period.
    promised: Mutex<[Promise; 2]>,
}

/// Credit beyond the initial window, with the period in which it was given.
#[derive(Clone, Copy, Default)]
pub(super) struct Promise {
    period: u64,
    bytes: usize,
}

impl Default for Budget {
    fn default() -> Self {
        Self {
            unread: AtomicUsize::new(0),
            streams: AtomicUsize::new(0),
            bulk_bodies: AtomicUsize::new(0),
            advanced: AtomicUsize::new(0),
            fixed: AtomicUsize::new(0),
            began: Instant::now(),
            promised: Mutex::default(),
        }
    }
}

impl Budget {
    /// Each test has its own, for its thread.
    pub(in crate::http) fn of_process() -> Arc<Self> {
        #[cfg(not(test))]
        {
            static BUDGET: std::sync::LazyLock<Arc<Budget>> = std::sync::LazyLock::new(Arc::default);
            Arc::clone(&BUDGET)
        }
        #[cfg(test)]
        {
            thread_local!(static BUDGET: Arc<Budget> = Arc::default());
            BUDGET.with(Arc::clone)
        }
    }

    /// Whether full send buffers for all large bodies would take too much memory.
    pub(in crate::http) fn is_crowded(&self) -> bool {
        self.bulk_bodies.load(Ordering::Relaxed) * SEND_BUFFER > limit() / 16
    }

    /// Whether a quarter of the budget is unread.
    pub(super) fn holds_much(&self) -> bool {
        self.unread.load(Ordering::Relaxed) > total() / 4
    }

    /// Gives each new stream a window of `kibibytes`, outside the budget. With `None`, windows adapt.
    pub(super) fn fix_windows(&self, kibibytes: Option<u32>) {
        let size = kibibytes.map_or(0, |kibibytes| (kibibytes as usize).saturating_mul(1024).clamp(INITIAL, WIDEST));
        self.fixed.store(size, Ordering::Relaxed);
    }

    pub(super) fn fixed_window(&self) -> Option<usize> {
        Some(self.fixed.load(Ordering::Relaxed)).filter(|size| *size > 0)
    }

    pub(super) fn hold(&self, bytes: usize) {
        self.unread.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(super) fn release(&self, bytes: usize) {
        self.unread.fetch_sub(bytes, Ordering::Relaxed);
    }

    pub(super) fn open_stream(&self) {
        self.streams.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn close_stream(&self) {
        self.streams.fetch_sub(1, Ordering::Relaxed);
    }

    pub(super) fn open_bulk(&self) {
        self.bulk_bodies.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn close_bulk(&self) {
        self.bulk_bodies.fetch_sub(1, Ordering::Relaxed);
    }

    /// Returns how much of the `desired` credit a new stream gets in advance. It may be a watch that stays idle for hours
    /// and then uses all of it, so all advances together stay within half of the budget.
    pub(super) fn advance(&self, desired: usize) -> usize {
        let share = |advanced: usize| desired.min((total() / 2).saturating_sub(advanced) / 2);
        let add = |advanced: usize| Some(advanced + share(advanced));

        self.advanced.fetch_update(Ordering::Relaxed, Ordering::Relaxed, add).map_or(0, share)
    }

    pub(super) fn repay(&self, advance: usize) {
        if advance > 0 {
            self.advanced.fetch_sub(advance, Ordering::Relaxed);
        }
    }

    /// Returns how much of the `desired` window a stream may have, and renews its `promise`. The peer already has
    /// `credit` on that stream.
    pub(super) fn allow(&self, desired: usize, credit: usize, promise: &mut Promise) -> usize {
        self.withdraw(promise);
        let mut promised = self.promised.lock();
        let period = self.began.elapsed().as_secs() / PERIOD.as_secs();

        let recent: usize = promised.iter().filter(|sum| sum.period + 1 >= period).map(|sum| sum.bytes).sum();
        // A burst of streams is about to fill their initial windows. They may also be idle, so they leave a quarter.
        let others = self.streams.load(Ordering::Relaxed).saturating_sub(1);
        let reserved = (others * INITIAL).min(total() / 4 * 3);
        let free = total().saturating_sub(recent + reserved.max(self.unread.load(Ordering::Relaxed)));
        let window = desired.min(free / SHARES).max(INITIAL);

        *promise = Promise { period, bytes: window.max(credit) - INITIAL };
        let sum = &mut promised[period as usize % 2];
        if sum.period != period {
            *sum = Promise { period, bytes: 0 };
        }
        sum.bytes += promise.bytes;
        window
    }

    pub(super) fn withdraw(&self, promise: &mut Promise) {
        let Promise { period, bytes } = std::mem::take(promise);
        if bytes == 0 {
            return;
        }

        // The sum of a later period never included it.
        let sum = &mut self.promised.lock()[period as usize % 2];
        if sum.period == period {
            sum.bytes -= bytes;
        }
    }
}

/// The connection window of a gateway's client with up to `streams`. It bounds what expired promises add up to.
pub(in crate::http) fn edge_window(streams: u32) -> u32 {
    // Unread streams must not use up the connection's window, whatever window the user has given each.
    let stream_window = Budget::of_process().fixed_window().unwrap_or(INITIAL);

    (total() + streams as usize * stream_window).min(i32::MAX as usize) as u32
}

/// The unread data and the promises from which no window widens.
fn total() -> usize {
    (limit() / 4).min(SHARES * WIDEST)
}

fn limit() -> usize {
    memory::limit().and_then(|limit| limit.try_into().ok()).unwrap_or(ASSUMED_LIMIT)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    fn sidecar_budget() -> Budget {
        memory::FORCED_LIMIT.set(Some(128 << 20));
        Budget::default()
    }

    #[tokio::test(start_paused = true)]
    async fn moving_streams_share_the_budget_evenly() {
        for streams in [1, 5, 50] {
            let budget = sidecar_budget();
            let mut promises = vec![Promise::default(); streams];

            let mut windows = Vec::new();
            for _ in 0..200 {
                windows = promises.iter_mut().map(|promise| budget.allow(WIDEST, 0, promise)).collect();
            }

            let even = 32 * MIB / (streams + SHARES - 1);
            assert!(windows.iter().all(|window| (even..=even + INITIAL).contains(window)), "{windows:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn burst_of_streams_leaves_a_quarter_of_the_budget_for_wider_windows() {
        let budget = sidecar_budget();
        let mut promises = [Promise::default(); 500];
        for _ in &promises {
            budget.open_stream();
        }

        let windows = promises.each_mut().map(|promise| budget.allow(WIDEST, 0, promise));

        assert_eq!(windows[0], 2 * MIB);
        assert!(windows.iter().sum::<usize>() <= 500 * INITIAL + 8 * MIB);
    }

    #[tokio::test]
    async fn connection_window_of_a_gateway_covers_fixed_stream_windows() {
        Budget::of_process().fix_windows(Some(1024));
        assert!(edge_window(100) as usize > 100 * MIB);

        Budget::of_process().fix_windows(Some(32 * 1024));
        assert_eq!(edge_window(100), i32::MAX as u32);
    }

    #[tokio::test(start_paused = true)]
    async fn idle_streams_free_the_budget_and_unread_data_does_not() {
        let budget = sidecar_budget();
        let mut idle = [Promise::default(); 500];
        let promised: usize = idle.iter_mut().map(|promise| budget.allow(WIDEST, 0, promise) - INITIAL).sum();
        assert!(promised <= 32 * MIB, "{promised}");

        let mut moving = Promise::default();
        tokio::time::advance(PERIOD).await;
        assert!(budget.allow(WIDEST, 0, &mut moving) < 2 * INITIAL);
        tokio::time::advance(PERIOD).await;
        assert_eq!(budget.allow(WIDEST, 0, &mut moving), 8 * MIB);

        for promise in &mut idle {
            budget.withdraw(promise);
        }
        budget.hold(16 * MIB);
        assert_eq!(budget.allow(WIDEST, 0, &mut moving), 4 * MIB);
        budget.hold(100 * MIB);
        assert_eq!(budget.allow(WIDEST, 0, &mut moving), INITIAL);
    }
}
