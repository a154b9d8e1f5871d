//! The memory that all HTTP/2 bodies of the process may hold, and the window that follows from it.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::http::server::SEND_BUFFER;
use crate::io::memory;

pub(super) const USUAL: usize = 256 * 1024;
/// The window of very many streams or connections: about the default of HTTP/2.
const CROWDED: usize = 64 * 1024;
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
    connections: AtomicUsize,
}

/// What decides the window of one connection.
#[derive(Clone, Copy)]
pub(super) struct Usage {
    limit: usize,
    /// The unread bytes of the process, and of this connection.
    total: usize,
    own: usize,
    /// The most that it has recently had open.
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

    /// Returns the connection's first window. A burst of connections could fill theirs before any narrows.
    pub(super) fn open_connection(&self) -> usize {
        let others = self.connections.fetch_add(1, Ordering::Relaxed);
        if 2 * others * USUAL < commitment(limit()) { USUAL } else { CROWDED }
    }

    pub(super) fn close_connection(&self) {
        self.connections.fetch_sub(1, Ordering::Relaxed);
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

/// The largest connection window of a gateway's client, which may ignore narrower stream windows.
pub(in crate::http) fn edge_window() -> u32 {
    commitment(limit()) as u32
}

/// What a client may send between two reviews of its windows.
pub(super) fn headroom() -> usize {
    commitment(limit()) / 8
}

/// The number of streams at which windows of `size` narrow, before any data has arrived.
pub(super) fn streams_max(size: usize) -> usize {
    if size <= CROWDED { usize::MAX } else { commitment(limit()) / size }
}

/// What the windows of one connection may add up to.
fn commitment(limit: usize) -> usize {
    (limit / 4).min(4 * WIDEST)
}

fn limit() -> usize {
    memory::limit().and_then(|limit| limit.try_into().ok()).unwrap_or(ASSUMED_LIMIT)
}

impl Usage {
    /// The window that follows one of `size` at [`streams_max`]. A large step, because more streams may be on their way.
    pub(super) fn narrower(self, size: usize) -> usize {
        if size > USUAL && 2 * self.streams * USUAL < commitment(self.limit) {
            USUAL
        } else if self.own > NEGLIGIBLE {
            NARROWEST
        } else {
            CROWDED / 2
        }
    }

    /// The window that follows one of `size`. `is_limiting` says that a stream could use more.
    pub(super) fn window(self, size: usize, is_limiting: bool) -> usize {
        let Self { limit, total, own, streams } = self;
        let budget = limit / 4;
        // The connection's streams may fill half of what the other connections leave.
        let share = budget.saturating_sub(total.saturating_sub(own)) / 2 / streams.max(1);

        // Hundreds of streams fill the rest of the budget before the peer reacts.
        let threshold = if share < USUAL / 2 { budget / 12 } else { budget / 3 };
        // In one step, because more streams may be on their way and the next step would come too late.
        if total >= threshold && own > NEGLIGIBLE && size > share {
            return NARROWEST;
        }

        // It leaves room for twice the streams.
        let committed = commitment(limit) / 2 / streams.max(2);
        // Most of many streams may be idle, so they do not keep a moving one below the usual window.
        let desired =
            if is_limiting { (size * GROWTH).min(committed).max(USUAL) } else { committed.clamp(CROWDED, USUAL) };

        let allowed = desired.min(if total < budget / 12 || own == 0 && size < USUAL {
            // Step by step, because the streams that have filled the budget may still be open.
            if size < USUAL { 2 * size } else { desired }
        } else if size < USUAL {
            // Many narrowed connections would each take the same free memory.
            (share / 2).min(budget / 2 / (total / own).max(1) / streams.max(1))
        } else {
            share / 2
        });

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
            (0, 0, 1, 256, true, 1024),
            (0, 0, 1000, 256, true, 256),
            (0, 0, 1000, 64, false, 64),
            (0, 0, 1000, 64, true, 128),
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
