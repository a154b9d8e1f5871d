//! Limits the share of a server that peers take.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

/// The cost that passes without a wait after an idle time.
const BURST: Duration = Duration::from_millis(250);
/// Computing costs this multiple of its time, which leaves it a quarter of one core.
const CPU_FACTOR: u32 = 4;

/// Lets one second of cost pass per second.
#[derive(Default)]
pub(super) struct Throttle {
    paid_until: Mutex<Option<Instant>>,
}

impl Throttle {
    pub(super) fn charge(&self, cost: Duration) {
        let now = Instant::now();
        let mut paid_until = self.paid_until.lock();
        *paid_until = Some(paid_until.unwrap_or(now).max(now) + cost);
    }

    /// Charges the time of `work`.
    pub(super) fn compute<T>(&self, work: impl FnOnce() -> T) -> T {
        let begun = Instant::now();
        let result = work();
        self.charge(begun.elapsed() * CPU_FACTOR);
        result
    }

    /// Waits until more work may begin. Cancel-safe.
    pub(super) async fn ready(&self) {
        let paid_until = *self.paid_until.lock();
        match paid_until.filter(|until| *until > Instant::now() + BURST) {
            Some(until) => sleep_until(until - BURST).await,
            None => tokio::task::yield_now().await,
        }
    }
}
