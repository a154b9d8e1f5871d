//! I/O buffers that belong to a thread and are lent only while bytes are in flight.
//!
//! An idle connection therefore holds none, whatever it has carried. A stalled one keeps its buffer, so large buffers
//! are rationed and further connections get small ones.

use std::cell::RefCell;
use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, ReadBuf};

/// Four TLS records: a bulk transfer's cost is dominated by system calls.
pub(crate) const LARGE: usize = 64 * 1024;
/// The size once [`LARGE_MAX`] are lent.
const SMALL: usize = 4 * 1024;
/// The most large buffers lent at once, 8 MiB in all.
const LARGE_MAX: usize = 128;
/// Spare buffers per thread. One task step uses at most two.
const SPARE_MAX: usize = 4;

static LARGE_LENT: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static SPARE: RefCell<Vec<Box<[u8]>>> = const { RefCell::new(Vec::new()) };
}

/// Bytes that were read and are not consumed yet. Dropping it returns the memory.
pub(crate) struct Buffer {
    memory: Box<[u8]>,
    start: usize,
    end: usize,
}

impl Buffer {
    /// Reads once from `reader`. An empty buffer means EOF. Nothing stays lent while the read is pending.
    pub(crate) fn poll_read<R: AsyncRead + Unpin + ?Sized>(
        cx: &mut Context<'_>,
        reader: &mut R,
    ) -> Poll<io::Result<Self>> {
        let mut buffer = Self::lend();
        let mut space = ReadBuf::new(&mut buffer.memory);
        ready!(Pin::new(reader).poll_read(cx, &mut space))?;
        buffer.end = space.filled().len();
        Poll::Ready(Ok(buffer))
    }

    /// The bytes that are not consumed yet.
    pub(crate) fn bytes(&self) -> &[u8] {
        &self.memory[self.start..self.end]
    }

    /// Marks `count` bytes as consumed.
    pub(crate) fn consume(&mut self, count: usize) {
        self.start += count;
    }

    fn lend() -> Self {
        // Threads may overshoot the limit by one each.
        let memory = if LARGE_LENT.load(Ordering::Relaxed) < LARGE_MAX {
            LARGE_LENT.fetch_add(1, Ordering::Relaxed);
            SPARE.with_borrow_mut(Vec::pop).unwrap_or_else(|| vec![0; LARGE].into())
        } else {
            vec![0; SMALL].into()
        };
        Self { memory, start: 0, end: 0 }
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        self.bytes()
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        if self.memory.len() == LARGE {
            LARGE_LENT.fetch_sub(1, Ordering::Relaxed);
            let memory = std::mem::take(&mut self.memory);
            // Fails only while the thread exits, and then frees the memory.
            let _ = SPARE.try_with(|spare| {
                let mut spare = spare.borrow_mut();
                if spare.len() < SPARE_MAX {
                    spare.push(memory);
                }
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stalled_connections_share_a_fixed_amount_of_large_buffers() {
        let held: Vec<Buffer> = (0..1000).map(|_| Buffer::lend()).collect();
        let large = held.iter().filter(|it| it.memory.len() == LARGE).count();
        // Other tests may hold some, or return them meanwhile.
        assert!((1..=LARGE_MAX + 16).contains(&large), "{large}");
        drop(held);
        assert_eq!(SPARE.with_borrow(Vec::len), SPARE_MAX);
    }
}
