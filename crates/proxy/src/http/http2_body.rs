//! The body of an HTTP/2 request or response, as it arrives.
//!
//! Windows count bytes, but h2 spends a few hundred more on each frame that it buffers, and keeps that memory until the
//! connection closes. So frames leave h2 as they arrive and small ones are joined here, while the window opens only for
//! what the reader has taken.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::{Bytes, BytesMut};
use h2::{Reason, RecvStream};
use hyper::HeaderMap;
use hyper::body::{Frame, SizeHint};
use hyper::header::CONTENT_LENGTH;
use lictor_runtime::Tasks;
use parking_lot::Mutex;
use tokio::sync::oneshot;

/// Frames below this size are copied together.
pub(super) const SMALL_FRAME: usize = 4 * 1024;
/// The size up to which they are joined: HTTP/2's default frame size.
pub(super) const JOINED_MAX: usize = 16 * 1024;

pub(super) struct Http2Body {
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
    /// Signalled when the body is complete.
    completion: Option<oneshot::Sender<()>>,
    reader: Option<Waker>,
}

impl Http2Body {
    /// The body of the message with `headers`. It reads ahead once its first data has been taken.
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

    /// Reads ahead from now on, for a body whose reader may come late.
    pub(super) fn read_ahead(&mut self) {
        let mut queue = self.queue.lock();
        // The filler or the reader replaces this waker.
        queue.fill(&mut Context::from_waker(Waker::noop()));

        if queue.end.is_none() {
            self.filler = Some(self.spawn_filler());
        }
    }

    /// The next data, or the trailers. A body that has failed fails on every later poll.
    pub(super) fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, h2::Error>>> {
        let mut queue = self.queue.lock();
        if self.filler.is_none() {
            queue.fill(cx);
        }

        if let Some(data) = queue.pop() {
            if self.filler.is_none() && queue.end.is_none() {
                self.filler = Some(self.spawn_filler());
            }
            self.remaining = self.remaining.map(|remaining| remaining.saturating_sub(data.len() as u64));
            return Poll::Ready(Some(Ok(Frame::data(data))));
        }

        match &mut queue.end {
            Some(Ok(trailers)) => Poll::Ready(trailers.take().map(Frame::trailers).map(Ok)),
            Some(Err(error)) => Poll::Ready(Some(Err(std::mem::replace(error, Reason::CANCEL.into())))),
            None => {
                // Without a filler, h2 wakes the reader.
                if self.filler.is_some() {
                    queue.reader = Some(cx.waker().clone());
                }
                Poll::Pending
            }
        }
    }

    pub(super) fn is_end_stream(&self) -> bool {
        let queue = self.queue.lock();
        queue.is_empty() && matches!(queue.end, Some(Ok(None)))
    }

    pub(super) fn size_hint(&self) -> SizeHint {
        self.remaining.map_or_else(SizeHint::default, SizeHint::with_exact)
    }

    /// Fills the queue while the reader waits for its receiver. Returns the handle that ends the task.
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
            // The receiver may have gone.
            let _ = completion.send(());
        }
        self.end = Some(end);
    }

    fn is_empty(&self) -> bool {
        self.chunks.is_empty() && self.tail.is_empty()
    }

    /// The bytes that wait for the reader.
    fn unread(&self) -> usize {
        self.tail.len() + self.chunks.iter().map(Bytes::len).sum::<usize>()
    }
}

impl Drop for Queue {
    /// h2 would count the unread data against the connection's window for as long as the stream's other half is open.
    fn drop(&mut self) {
        let unread = self.unread();
        if unread > 0 {
            // Fails only if the stream has ended, and h2 has released the data.
            let _ = self.stream.flow_control().release_capacity(unread);
        }
    }
}

#[cfg(test)]
mod tests {
    use h2::SendStream;
    use h2::client::{ResponseFuture, SendRequest};
    use h2::server::SendResponse;
    use hyper::Request;
    use tokio::io::duplex;
    use tokio::sync::mpsc;
    use tokio::time::timeout;

    use super::*;
    use crate::testing::LIMIT;

    /// HTTP/2's default window, of a stream and of the connection.
    const WINDOW: usize = 65_535;

    /// Both ends of a connection.
    struct Pair {
        client: SendRequest<Bytes>,
        requests: mpsc::Receiver<(Request<RecvStream>, SendResponse<Bytes>)>,
        tasks: Tasks,
    }

    /// A request that the server has not responded to.
    struct Call {
        upload: SendStream<Bytes>,
        body: Http2Body,
        _response: (ResponseFuture, SendResponse<Bytes>),
    }

    impl Pair {
        async fn connect() -> Self {
            let ((near, far), (sender, requests), tasks) = (duplex(WINDOW), mpsc::channel(8), Tasks::new());
            let (client, connection) = h2::client::handshake(near).await.unwrap();
            tasks.spawn(async move { drop(connection.await) });

            let mut server = h2::server::handshake(far).await.unwrap();
            tasks.spawn(async move {
                while let Some(Ok(request)) = server.accept().await {
                    sender.try_send(request).unwrap();
                }
            });
            Self { client, requests, tasks }
        }

        async fn call(&mut self) -> Call {
            let request = Request::post("http://web/").body(()).unwrap();
            let (response, upload) = self.client.send_request(request, false).unwrap();

            let (request, reply) = timeout(LIMIT, self.requests.recv()).await.unwrap().unwrap();
            let mut body = Http2Body::new(request.into_body(), &HeaderMap::new(), None, &self.tasks);
            body.read_ahead();
            Call { upload, body, _response: (response, reply) }
        }
    }

    async fn next(body: &mut Http2Body) -> Option<Result<Frame<Bytes>, h2::Error>> {
        timeout(LIMIT, poll_fn(|cx| body.poll_frame(cx))).await.expect("a frame arrives")
    }

    async fn wait_until_queued(body: &Http2Body, bytes: usize) {
        let is_queued = || lictor_eventually::holds(body.queue.lock().unread() == bytes);
        lictor_eventually::eventually("the data is queued", LIMIT, is_queued).await;
    }

    #[tokio::test]
    async fn small_frames_are_joined_before_the_first_read() {
        let mut pair = Pair::connect().await;
        let mut call = pair.call().await;
        for data in ["a", "b", "c"] {
            call.upload.send_data(data.into(), false).unwrap();
        }
        wait_until_queued(&call.body, 3).await;

        for expected in ["a", "bc"] {
            assert_eq!(next(&mut call.body).await.unwrap().unwrap().into_data().unwrap(), expected);
        }
    }

    #[tokio::test]
    async fn dropped_body_frees_the_window_of_its_connection() {
        let mut pair = Pair::connect().await;
        let mut abandoned = pair.call().await;
        abandoned.upload.send_data(vec![0; WINDOW].into(), false).unwrap();
        wait_until_queued(&abandoned.body, WINDOW).await;
        drop(abandoned.body);

        let mut call = pair.call().await;
        call.upload.send_data("next".into(), true).unwrap();
        assert_eq!(next(&mut call.body).await.unwrap().unwrap().into_data().unwrap(), "next");
    }

    #[tokio::test]
    async fn body_that_broke_off_never_looks_complete() {
        let mut pair = Pair::connect().await;
        let mut call = pair.call().await;
        call.upload.send_reset(Reason::CANCEL);

        for _ in 0..2 {
            assert!(matches!(next(&mut call.body).await, Some(Err(_))));
            assert!(!call.body.is_end_stream());
        }
    }
}
