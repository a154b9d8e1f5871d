//! Stops the growth of sockets' buffers at a share of the memory limit, against which cgroup v2 counts them.
//!
//! The kernel grows a receive buffer while its reader is fast, up to megabytes, and fills it once that reader stalls.
//! `SO_RCVBUF` would end that tuning for good, and at a size too small for a long link. `SO_BUF_LOCK` only pauses it.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

#[cfg(target_os = "linux")]
use nix::{libc, setsockopt_impl, sockopt_impl, sys::socket::setsockopt};
use parking_lot::Mutex;
use socket2::SockRef;
use tokio::net::TcpStream;

use super::memory;
use super::socket::{UNSENT_BYTES, limit_unsent};

/// The bytes between two reviews of a socket. The kernel grows a buffer by a multiple of what was read.
const REVIEW_BYTES: u32 = 128 * 1024;
/// Replaces [`UNSENT_BYTES`] while the budget is used up.
const TIGHT_UNSENT_BYTES: u32 = 16 * 1024;
/// From Linux 5.14.
#[cfg(target_os = "linux")]
const SO_BUF_LOCK: libc::c_int = 72;
#[cfg(target_os = "linux")]
const SOCK_RCVBUF_LOCK: usize = 2;

#[cfg(target_os = "linux")]
sockopt_impl!(BufferLock, SetOnly, libc::SOL_SOCKET, SO_BUF_LOCK, usize);

/// The sizes of the receive buffers that may be full.
static BACKLOG: AtomicUsize = AtomicUsize::new(0);
static ACTIVE: Mutex<Active> = Mutex::new(Active { second: 0, current: 0, previous: 0 });
static STARTED: LazyLock<Instant> = LazyLock::new(Instant::now);

/// The number of open sockets whose latest review was in this second, and in the one before.
struct Active {
    second: u32,
    current: usize,
    previous: usize,
}

/// One socket's part of the budget.
#[derive(Default)]
pub(super) struct SocketShare {
    /// Of its receive buffer, at the latest review.
    size: u32,
    until_review: u32,
    reviewed: Option<u32>,
    /// Whether `size` counts in [`BACKLOG`].
    is_backlogged: bool,
    is_locked: bool,
    is_tight: bool,
}

fn budget() -> Option<usize> {
    usize::try_from(memory::limit()? / 4).ok()
}

impl SocketShare {
    /// Counts a read of bulk data.
    pub(super) fn add_read(&mut self, socket: &TcpStream, bytes: usize) {
        let Some(budget) = budget() else { return };

        self.until_review = self.until_review.saturating_sub(bytes as u32);
        if self.until_review == 0 {
            self.mark_drained();
            self.review(socket, budget);
        }
        if !std::mem::replace(&mut self.is_backlogged, true) {
            BACKLOG.fetch_add(self.size as usize, Ordering::Relaxed);
        }
    }

    /// A read has found nothing.
    #[inline]
    pub(super) fn mark_drained(&mut self) {
        if self.is_backlogged {
            self.is_backlogged = false;
            BACKLOG.fetch_sub(self.size as usize, Ordering::Relaxed);
        }
    }

    /// Call it before a write of bulk data.
    pub(super) fn limit_unsent(&mut self, socket: &TcpStream) {
        let is_tight = budget().is_some_and(|budget| BACKLOG.load(Ordering::Relaxed) > budget / 2);

        if std::mem::replace(&mut self.is_tight, is_tight) != is_tight {
            limit_unsent(socket, if is_tight { TIGHT_UNSENT_BYTES } else { UNSENT_BYTES });
        }
    }

    fn review(&mut self, socket: &TcpStream, budget: usize) {
        self.until_review = REVIEW_BYTES;
        self.size = SockRef::from(socket).recv_buffer_size().unwrap_or(0) as u32;

        // The readers of all active sockets may stall together.
        let active = ACTIVE.lock().renew(&mut self.reviewed, STARTED.elapsed().as_secs() as u32);
        let share = budget.saturating_sub(BACKLOG.load(Ordering::Relaxed)) / active.max(2);

        let is_locked = self.size as usize >= share;
        if std::mem::replace(&mut self.is_locked, is_locked) != is_locked {
            // An older kernel leaves the socket to the memory guard.
            #[cfg(target_os = "linux")]
            let _ = setsockopt(socket, BufferLock, &if is_locked { SOCK_RCVBUF_LOCK } else { 0 });
        }
    }
}

impl Drop for SocketShare {
    fn drop(&mut self) {
        self.mark_drained();
        if let Some(second) = self.reviewed {
            ACTIVE.lock().remove(second);
        }
    }
}

impl Active {
    /// Moves a socket to the second `now`. Returns the number of active sockets.
    fn renew(&mut self, reviewed: &mut Option<u32>, now: u32) -> usize {
        if now != self.second {
            let previous = if now == self.second + 1 { self.current } else { 0 };
            *self = Self { second: now, current: 0, previous };
        }

        if let Some(second) = reviewed.replace(now) {
            self.remove(second);
        }
        self.current += 1;
        self.current + self.previous
    }

    fn remove(&mut self, second: u32) {
        match self.second - second {
            0 => self.current -= 1,
            1 => self.previous -= 1,
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn socket_is_active_once_until_it_closes_or_rests_for_a_second() {
        let mut active = Active { second: 0, current: 0, previous: 0 };
        let [mut busy, mut resting, mut closed] = [None; 3];

        assert_eq!([&mut busy, &mut resting, &mut closed].map(|socket| active.renew(socket, 0)), [1, 2, 3]);
        assert_eq!(active.renew(&mut busy, 1), 3);

        active.remove(0);
        assert_eq!(active.renew(&mut busy, 1), 2);
        assert_eq!(active.renew(&mut busy, 2), 1);
        assert_eq!(active.renew(&mut resting, 9), 1);
    }
}
