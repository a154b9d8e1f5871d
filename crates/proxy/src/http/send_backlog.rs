//! Limits the small frames that one HTTP/2 stream queues in h2 while its connection cannot write.
//!
//! h2 limits only their bytes, and spends a few hundred more on each frame. A stream that waits here leaves its data in
//! its source, where small frames are joined. h2 does not report what it has written, but it drops that data.
//!
//! While very many streams move large bodies, each also queues only one large frame.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use tokio::sync::oneshot;

use super::http2_body::SMALL_FRAME;
use super::window::Budget;

/// One in this many small frames is marked, and waits for the mark before it. So at most twice as many are queued.
const MARK_INTERVAL: u8 = 8;

/// The small frames of one stream.
#[derive(Default)]
pub(super) struct SendBacklog {
    /// How many have followed the latest mark.
    unmarked: u8,
    /// Closes when h2 drops the latest marked frame.
    mark: Option<oneshot::Receiver<Infallible>>,
}

struct Marked {
    data: Bytes,
    _is_queued: oneshot::Sender<Infallible>,
}

impl SendBacklog {
    /// Whether the next frame needs [`SendBacklog::poll_ready`] first.
    pub(super) fn may_be_full(&self) -> bool {
        self.unmarked + 1 == MARK_INTERVAL
    }

    /// Ready when the stream may queue another frame.
    pub(super) fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.may_be_full()
            && let Some(mark) = &mut self.mark
        {
            let Err(_closed) = ready!(Pin::new(mark).poll(cx));
            self.mark = None;
        }

        Poll::Ready(())
    }

    /// Counts `data`, and returns what to give to h2 for it.
    pub(super) fn add(&mut self, data: Bytes) -> Bytes {
        if data.len() < SMALL_FRAME {
            self.unmarked = (self.unmarked + 1) % MARK_INTERVAL;
            if self.unmarked > 0 {
                return data;
            }
        } else if Budget::of_process().is_crowded() {
            // So the next frame waits for this one.
            self.unmarked = MARK_INTERVAL - 1;
        } else {
            return data;
        }

        let (is_queued, mark) = oneshot::channel();
        self.mark = Some(mark);
        Bytes::from_owner(Marked { data, _is_queued: is_queued })
    }
}

impl AsRef<[u8]> for Marked {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;

    /// Queues up to 1,000 frames of `size` bytes, for as long as `backlog` allows it.
    fn fill(backlog: &mut SendBacklog, size: usize) -> Vec<Bytes> {
        let mut queued = Vec::new();
        while queued.len() < 1000 && backlog.poll_ready(&mut Context::from_waker(Waker::noop())).is_ready() {
            queued.push(backlog.add(vec![7; size].into()));
        }
        queued
    }

    #[test]
    fn small_frames_wait_until_earlier_ones_are_written() {
        let (mut backlog, interval) = (SendBacklog::default(), usize::from(MARK_INTERVAL));

        let queued = fill(&mut backlog, 1);
        assert_eq!(queued.concat(), vec![7; 2 * interval - 1]);

        drop(queued);
        assert_eq!(fill(&mut backlog, 1).len(), interval);
    }

    #[test]
    fn large_frames_are_left_to_the_limit_of_bytes() {
        assert_eq!(fill(&mut SendBacklog::default(), SMALL_FRAME).len(), 1000);
    }
}
