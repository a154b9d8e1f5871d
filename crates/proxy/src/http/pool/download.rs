//! The body of an HTTP/2 response.
//!
//! Windows count bytes, but h2 spends a few hundred more on each frame that it buffers. So frames leave h2 as they
//! arrive and small ones are joined here, while the window opens only for what the client has taken.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::{Bytes, BytesMut};
use h2::RecvStream;
use hyper::HeaderMap;
use hyper::body::{Body, Frame, SizeHint};
use hyper::header::CONTENT_LENGTH;
use lictor_runtime::Tasks;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::http::failure::Failure;
use crate::http::response::BodyError;

/// Frames below this size are copied together.
pub(super) const SMALL_FRAME: usize = 4 * 1024;
/// The size up to which they are joined: HTTP/2's default frame size.
pub(super) const JOINED_MAX: usize = 16 * 1024;

pub(crate) struct Download {
    queue: Arc<Mutex<Queue>>,
    /// What is left of `Content-Length`, which h2 enforces.
    remaining: Option<u64>,
    /// Set while a task fills the queue. Dropping it ends the task.
    filler: Option<oneshot::Sender<Infallible>>,
    tasks: Tasks,
}

struct Queue {
    stream: RecvStream,
    chunks: VecDeque<Bytes>,
    /// The small frames that follow `chunks`.
    tail: BytesMut,
    /// The trailers or the error, once the stream has ended.
    end: Option<Result<Option<HeaderMap>, h2::Error>>,
    /// Tells the request's upload that it may outlive the response.
    completion: Option<oneshot::Sender<()>>,
    reader: Option<Waker>,
}

impl Download {
    pub(super) fn new(
        stream: RecvStream,
        headers: &HeaderMap,
        completion: Option<oneshot::Sender<()>>,
        tasks: &Tasks,
    ) -> Self {
        let mut remaining = headers.get(CONTENT_LENGTH).and_then(|it| it.to_str().ok()?.parse().ok());
        let mut queue =
            Queue { stream, chunks: VecDeque::new(), tail: BytesMut::new(), end: None, completion, reader: None };
        if queue.stream.is_end_stream() {
            queue.finish(Ok(None));
            remaining = remaining.or(Some(0));
        }
        Self { queue: Arc::new(Mutex::new(queue)), remaining, filler: None, tasks: tasks.clone() }
    }

    /// Whether the stream has ended and all its data has been taken. Trailers may remain.
    pub(super) fn is_drained(&self) -> bool {
        let queue = self.queue.lock();
        queue.is_empty() && queue.end.is_some()
    }

    /// Fills the queue while the reader waits for its client. Returns the handle that ends the task.
    fn spawn_filler(&self) -> oneshot::Sender<Infallible> {
        let (queue, (handle, mut dropped)) = (Arc::downgrade(&self.queue), oneshot::channel());
        self.tasks.spawn(poll_fn(move |cx| {
            let Some(queue) = queue.upgrade() else { return Poll::Ready(()) };
            let mut queue = queue.lock();
            queue.fill(cx);
            if queue.end.is_some() || !queue.is_empty() {
                queue.reader.take().into_iter().for_each(Waker::wake);
            }
            if queue.end.is_some() { Poll::Ready(()) } else { Pin::new(&mut dropped).poll(cx).map(drop) }
        }));
        handle
    }
}

impl Queue {
    /// Takes all that h2 has received.
    fn fill(&mut self, cx: &mut Context<'_>) {
        while self.end.is_none() {
            match self.stream.poll_data(cx) {
                Poll::Ready(Some(Ok(data))) => self.push(data),
                Poll::Ready(Some(Err(error))) => self.finish(Err(error)),
                Poll::Ready(None) => match self.stream.poll_trailers(cx) {
                    Poll::Ready(end) => self.finish(end),
                    Poll::Pending => return,
                },
                Poll::Pending => return,
            }
        }
    }

    fn push(&mut self, data: Bytes) {
        let is_joined = data.len() < SMALL_FRAME && !self.is_empty();
        if !self.tail.is_empty() && (!is_joined || self.tail.len() + data.len() > JOINED_MAX) {
            self.chunks.push_back(std::mem::take(&mut self.tail).freeze());
        }
        if is_joined {
            self.tail.extend_from_slice(&data);
        } else if !data.is_empty() {
            self.chunks.push_back(data);
        }
    }

    fn pop(&mut self) -> Option<Bytes> {
        let data = self.chunks.pop_front().unwrap_or_else(|| std::mem::take(&mut self.tail).freeze());
        if data.is_empty() {
            return None;
        }
        // Fails only if the stream has ended, and needs no window.
        let _ = self.stream.flow_control().release_capacity(data.len());
        Some(data)
    }

    fn finish(&mut self, end: Result<Option<HeaderMap>, h2::Error>) {
        if let Some(completion) = self.completion.take().filter(|_| end.is_ok()) {
            // The upload may have ended.
            let _ = completion.send(());
        }
        self.end = Some(end);
    }

    fn is_empty(&self) -> bool {
        self.chunks.is_empty() && self.tail.is_empty()
    }
}

impl Body for Download {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let this = self.get_mut();
        let mut queue = this.queue.lock();
        if this.filler.is_none() {
            queue.fill(cx);
        }
        if let Some(data) = queue.pop() {
            if this.filler.is_none() && queue.end.is_none() {
                this.filler = Some(this.spawn_filler());
            }
            this.remaining = this.remaining.map(|it| it.saturating_sub(data.len() as u64));
            return Poll::Ready(Some(Ok(Frame::data(data))));
        }
        let Some(end) = &mut queue.end else {
            queue.reader = this.filler.is_some().then(|| cx.waker().clone());
            return Poll::Pending;
        };
        Poll::Ready(match std::mem::replace(end, Ok(None)) {
            Ok(trailers) => trailers.map(|it| Ok(Frame::trailers(it))),
            // In mid-body, `NO_ERROR` would let the client take the response for complete.
            Err(error) if error.is_remote() && error.is_reset() && error.reason() != Some(h2::Reason::NO_ERROR) => {
                Some(Err(BodyError::Reset(error)))
            }
            Err(error) => {
                tracing::debug!(%error, "HTTP/2 response broke off");
                Some(Err(Failure::Reset.into()))
            }
        })
    }

    fn is_end_stream(&self) -> bool {
        let queue = self.queue.lock();
        queue.is_empty() && matches!(queue.end, Some(Ok(None)))
    }

    fn size_hint(&self) -> SizeHint {
        self.remaining.map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}
