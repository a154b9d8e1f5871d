//! Delays new entries while the log grows faster than compaction shortens it.

use tokio::sync::watch;

use super::log::Extent;

/// The bytes that may still be appended. Compaction renews them, and the first entry waits for that.
#[derive(Clone, Default)]
pub(super) struct Throttle(watch::Sender<i64>);

impl Throttle {
    /// Waits until any space is left, and takes that of `entries`. The caller limits the wait.
    pub(super) async fn admit(&self, entries: Extent) {
        while !self.try_admit(entries) {
            // The sender lives in `self`, so waiting cannot fail.
            let _ = self.0.subscribe().wait_for(|room| *room > 0).await;
        }
    }

    fn try_admit(&self, entries: Extent) -> bool {
        let mut is_admitted = false;
        self.0.send_if_modified(|room| {
            is_admitted = *room > 0;
            if is_admitted {
                *room = room.saturating_sub_unsigned(entries.disk_bytes());
            }
            // Less space wakes no waiter.
            false
        });
        is_admitted
    }

    /// Allows `below_limit` more bytes. At the limit, the log still grows by `credit`, less what it has overdrawn.
    pub(super) fn renew(&self, below_limit: u64, credit: u64) {
        self.0.send_modify(|room| {
            let overdrawn = if below_limit > 0 { 0 } else { (*room).min(0) };
            *room = overdrawn.saturating_add_unsigned(below_limit.max(credit));
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_at_its_limit_grows_as_fast_as_the_credit() {
        let throttle = Throttle::default();
        let mut admitted = 0;

        for _ in 0..100 {
            throttle.renew(0, 100);
            while throttle.try_admit(Extent { entries: 0, bytes: 1000 }) {
                admitted += 1000;
            }
        }

        assert_eq!(admitted, 100 * 100);
    }
}
