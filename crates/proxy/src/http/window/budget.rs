//! The memory that all HTTP/2 bodies of the process may hold, and the window that follows from it.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::http::server::SEND_BUFFER;
use crate::io::memory;

pub(in crate::http) const INITIAL_WINDOW: u32 = 256 * 1024;
/// One frame.
const NARROWEST: usize = 16 * 1024;
const WIDEST: usize = 32 * 1024 * 1024;
/// Each step of growth takes a few round trips.
const GROWTH: usize = 4;
/// A connection with no more unread bytes than this is not narrowed.
pub(super) const NEGLIGIBLE: usize = 64 * 1024;
/// Stands for the memory limit of a process that has none.
const ASSUMED_LIMIT: usize = 256 * 1024 * 1024;

#[derive(Default)]
pub(in crate::http) struct Budget {
    unread: AtomicUsize,
    /// The bodies that have yielded more than a few small frames.
    bulk_bodies: AtomicUsize,
}

/// What decides the window of one connection.
#[derive(Clone, Copy)]
pub(super) struct Usage {
    limit: usize,
    /// The unread bytes of the process, and of this connection.
    total: usize,
    own: usize,
    streams: usize,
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

    pub(super) fn hold(&self, bytes: usize) {
        self.unread.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(super) fn release(&self, bytes: usize) {
        self.unread.fetch_sub(bytes, Ordering::Relaxed);
    }

    pub(super) fn open_bulk(&self) {
        self.bulk_bodies.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn close_bulk(&self) {
        self.bulk_bodies.fetch_sub(1, Ordering::Relaxed);
    }

    pub(super) fn usage(&self, own: usize, streams: usize) -> Usage {
        Usage { limit: limit(), total: self.unread.load(Ordering::Relaxed), own, streams }
    }
}

/// The connection window of a gateway's client, which may ignore narrower stream windows.
pub(in crate::http) fn edge_window() -> u32 {
    (limit() / 4).min(4 * WIDEST) as u32
}

fn limit() -> usize {
    memory::limit().and_then(|limit| limit.try_into().ok()).unwrap_or(ASSUMED_LIMIT)
}

impl Usage {
    /// The window that follows one of `size`. `is_limiting` says that a stream could use more.
    pub(super) fn window(self, size: usize, is_limiting: bool) -> usize {
        let Self { limit, total, own, streams } = self;
        let budget = limit / 8 * 3;
        // The connection's streams may fill half of what the other connections leave.
        let share = budget.saturating_sub(total.saturating_sub(own)) / 2 / streams.max(1);

        // Hundreds of streams fill the rest of the budget before the peer reacts.
        let threshold = if share < INITIAL_WINDOW as usize / 2 { budget / 12 } else { budget / 3 };
        // In one step, because more streams may be on their way and the next step would come too late.
        if total >= threshold && own > NEGLIGIBLE && size > share {
            return NARROWEST;
        }

        let grown = (size * GROWTH).min(limit / 16).min(WIDEST);
        let desired = if is_limiting { grown } else { size }.max(INITIAL_WINDOW as usize);
        // While readers keep up, windows stay empty and may exceed the budget together.
        let unbacked = match size < INITIAL_WINDOW as usize {
            // Step by step, because the streams that have filled the budget may still be open.
            true if total < budget / 12 || own == 0 => 2 * size,
            false if total < budget / 12 => desired,
            _ => 0,
        };
        let allowed = desired.min(unbacked.max(share / 2));

        if allowed >= 2 * size || allowed == desired { allowed.max(size) } else { size }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn window_follows_demand_within_the_budget() {
        // MiB unread in the process and in the connection, streams, KiB before, whether it limits a stream, KiB after.
        for case @ (total, own, streams, before, is_limiting, after) in [
            (0, 0, 1, 256, false, 256),
            (0, 0, 1000, 256, true, 1024),
            (0, 0, 1, 4096, true, 8192),
            (16, 16, 2, 8192, true, 8192),
            (16, 16, 500, 256, true, 16),
            (16, 0, 500, 256, true, 256),
            (16, 16, 500, 16, true, 16),
            (16, 16, 20, 16, false, 256),
            (60, 1, 1, 256, false, 16),
            (16, 0, 1000, 16, false, 32),
            (4, 4, 500, 256, false, 16),
        ] {
            let usage = Usage { limit: 128 << 20, total: total << 20, own: own << 20, streams };
            assert_eq!(usage.window(before << 10, is_limiting) >> 10, after, "{case:?}");
        }
    }
}
