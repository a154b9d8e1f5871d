//! The body of an HTTP/2 request or response, as it arrives.
//!
//! Windows count bytes, but h2 spends a few hundred more on each frame that it buffers, and keeps that memory until the
//! connection closes. So frames leave h2 as they arrive and small ones are joined here, while the window opens only for
//! what the reader has taken.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Wake, Waker};

use bytes::{Bytes, BytesMut};
use h2::{Reason, RecvStream};
use hyper::HeaderMap;
use hyper::body::{Frame, SizeHint};
use hyper::header::CONTENT_LENGTH;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::window::{Credit, Windows};

/// Frames below this size are copied together.
pub(super) const SMALL_FRAME: usize = 4 * 1024;
/// The size up to which they are joined: HTTP/2's default frame size.
pub(super) const JOINED_MAX: usize = 16 * 1024;

pub(super) struct Http2Body {
    queue: Arc<Mutex<Queue>>,
    /// What is left of `Content-Length`, which h2 enforces.
    remaining: Option<u64>,
    /// Set until the first poll, unless the head has ended the stream. Otherwise the head of an empty body would end the
    /// stream at the next hop too, and a gRPC server in Go then waits for a message forever.
    hides_end: bool,
}

/// The bodies of one connection for which h2 has frames. The connection's task collects them between two reads.
#[derive(Clone)]
pub(super) struct Arrivals(Arc<Bodies>);

struct Bodies {
    woken: Mutex<Vec<Weak<Mutex<Queue>>>>,
    windows: Arc<Windows>,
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
    discards_on_reset: bool,
    notifier: Arc<Notifier>,
    credit: Credit,
}

/// What h2 wakes when a body has a frame. h2 holds its own lock then, so this must not lock the queue.
struct Notifier {
    queue: Weak<Mutex<Queue>>,
    arrivals: Arrivals,
    reader: Mutex<Option<Waker>>,
}

/// What a frame of `length` bytes counts towards the limit on those that wait in h2.
pub(super) fn frame_weight(length: usize) -> usize {
    1 + length / SMALL_FRAME
}

impl Http2Body {
    /// The body of the message with `headers`, on the connection of `arrivals`.
    pub(super) fn new(
        stream: RecvStream,
        credit: Credit,
        headers: &HeaderMap,
        completion: Option<oneshot::Sender<()>>,
        arrivals: &Arrivals,
    ) -> Self {
        let length = headers.get(CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse().ok());
        let is_empty = stream.is_end_stream();

        let queue = Arc::new_cyclic(|queue| {
            let notifier = Notifier { queue: queue.clone(), arrivals: arrivals.clone(), reader: Mutex::default() };
            let (chunks, tail, notifier) = (VecDeque::new(), BytesMut::new(), Arc::new(notifier));
            Mutex::new(Queue {
                stream,
                chunks,
                tail,
                end: None,
                completion,
                discards_on_reset: false,
                notifier,
                credit,
            })
        });

        if is_empty {
            queue.lock().finish(Ok(None));
            return Self { queue, remaining: length.or(Some(0)), hides_end: false };
        }

        queue.lock().fill();
        Self { queue, remaining: length, hides_end: true }
    }

    /// Makes a reset before the end discard the unread data. A cancelled upload would otherwise hold its
    /// memory for as long as its server does not read.
    pub(super) fn discarding_on_reset(self) -> Self {
        self.queue.lock().discards_on_reset = true;
        self
    }

    /// Another handle of the body, for a reader that takes over from this one.
    pub(super) fn successor(&self) -> Self {
        Self { queue: Arc::clone(&self.queue), remaining: self.remaining, hides_end: self.hides_end }
    }

    /// Whether the stream has ended and all its data has been taken. Trailers may remain.
    pub(super) fn is_drained(&self) -> bool {
        let queue = self.queue.lock();
        queue.is_empty() && queue.end.is_some()
    }

    /// The next data, or the trailers. A body that has failed fails on every later poll.
    pub(super) fn poll_frame(&mut self, cx: &Context<'_>) -> Poll<Option<Result<Frame<Bytes>, h2::Error>>> {
        self.hides_end = false;

        let mut queue = self.queue.lock();
        if queue.is_empty() && queue.end.is_none() {
            // First, so that a frame that arrives during the fill wakes the reader.
            *queue.notifier.reader.lock() = Some(cx.waker().clone());
            queue.fill();
        }

        if let Some(data) = queue.pop() {
            self.remaining = self.remaining.map(|remaining| remaining.saturating_sub(data.len() as u64));
            return Poll::Ready(Some(Ok(Frame::data(data))));
        }

        match &mut queue.end {
            Some(Ok(trailers)) => Poll::Ready(trailers.take().map(Frame::trailers).map(Ok)),
            Some(Err(error)) => Poll::Ready(Some(Err(std::mem::replace(error, Reason::CANCEL.into())))),
            None => Poll::Pending,
        }
    }

    pub(super) fn is_end_stream(&self) -> bool {
        let queue = self.queue.lock();
        !self.hides_end && queue.is_empty() && matches!(queue.end, Some(Ok(None)))
    }

    pub(super) fn size_hint(&self) -> SizeHint {
        self.remaining.map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}

impl Arrivals {
    /// For a new connection. See [`is_local`](super::window::is_local).
    pub(super) fn new(is_local: bool) -> Self {
        Self(Arc::new(Bodies { woken: Mutex::default(), windows: Windows::new(is_local) }))
    }

    pub(super) fn windows(&self) -> &Arc<Windows> {
        &self.0.windows
    }

    /// Moves the frames from h2 to their bodies, and returns their [weight](frame_weight).
    pub(super) fn collect(&self) -> usize {
        // The list must not stay locked during a fill, because h2 locks it while it holds its own lock.
        let next = || self.0.woken.lock().pop();

        let mut frames = 0;
        while let Some(queue) = next() {
            frames += queue.upgrade().map_or(0, |queue| queue.lock().fill());
        }
        frames
    }
}

impl Wake for Notifier {
    fn wake(self: Arc<Self>) {
        self.arrivals.0.woken.lock().push(self.queue.clone());

        let reader = self.reader.lock().take();
        if let Some(reader) = reader {
            reader.wake();
        }
    }
}

impl Queue {
    /// Takes all that h2 has received, and returns the [weight](frame_weight) of its DATA frames.
    fn fill(&mut self) -> usize {
        let waker = Waker::from(Arc::clone(&self.notifier));
        let (cx, mut frames) = (&mut Context::from_waker(&waker), 0);

        while self.end.is_none() {
            match self.stream.poll_data(cx) {
                Poll::Ready(Some(Ok(data))) => {
                    frames += frame_weight(data.len());
                    self.push(data);
                }
                Poll::Ready(Some(Err(error))) => self.finish(Err(error)),
                Poll::Ready(None) => match self.stream.poll_trailers(cx) {
                    Poll::Ready(end) => self.finish(end),
                    Poll::Pending => break,
                },
                Poll::Pending => break,
            }
        }
        frames
    }

    fn push(&mut self, data: Bytes) {
        self.credit.receive(data.len());

        // Even a lone one is copied, because it would keep h2's whole read buffer alive.
        let is_small = data.len() < SMALL_FRAME;
        if !self.tail.is_empty() && (!is_small || self.tail.len() + data.len() > JOINED_MAX) {
            self.chunks.push_back(std::mem::take(&mut self.tail).freeze());
        }

        if is_small {
            self.tail.extend_from_slice(&data);
        } else if self.credit.is_crowded() {
            // The frame will wait, and would meanwhile keep a read buffer alive that can be twice its size.
            self.chunks.push_back(Bytes::copy_from_slice(&data));
        } else {
            self.chunks.push_back(data);
        }
    }

    fn pop(&mut self) -> Option<Bytes> {
        let data = self.chunks.pop_front().unwrap_or_else(|| std::mem::take(&mut self.tail).freeze());
        if data.is_empty() {
            return None;
        }

        self.release(data.len());
        Some(data)
    }

    /// Opens the windows of the connection, which is h2's, and of the stream.
    fn release(&mut self, bytes: usize) {
        // Fails only if the stream has ended, and h2 has released the data.
        let _ = self.stream.flow_control().release_capacity(bytes);
        self.credit.release(bytes);
    }

    fn finish(&mut self, end: Result<Option<HeaderMap>, h2::Error>) {
        if let Some(completion) = self.completion.take().filter(|_| end.is_ok()) {
            // The receiver may have gone.
            let _ = completion.send(());
        }

        self.credit.close();
        if end.is_err() && self.discards_on_reset {
            self.discard();
        }
        self.end = Some(end);
    }

    /// Drops the unread data, and opens the connection's window for it.
    fn discard(&mut self) {
        let unread = self.unread();
        if unread == 0 {
            return;
        }

        (self.chunks, self.tail) = Default::default();
        self.release(unread);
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
        self.credit.close();
        self.discard();
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use h2::SendStream;
    use h2::client::{ResponseFuture, SendRequest};
    use h2::server::SendResponse;
    use hyper::Request;
    use lictor_runtime::Tasks;
    use tokio::io::duplex;
    use tokio::sync::mpsc;
    use tokio::time::timeout;

    use super::*;
    use crate::http::batch::Batch;
    use crate::testing::LIMIT;

    /// HTTP/2's default window, of a stream and of the connection.
    const WINDOW: usize = 65_535;
    const PREFACE_BYTES: usize = 24;

    /// Both ends of a connection.
    struct Pair {
        client: SendRequest<Bytes>,
        requests: mpsc::Receiver<(Request<RecvStream>, SendResponse<Bytes>)>,
        arrivals: Arrivals,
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

            let arrivals = Arrivals::new(true);
            let (io, batch) = Batch::pair(far, PREFACE_BYTES, arrivals.clone());
            let serving = Box::pin(async move {
                let mut server = h2::server::handshake(io).await.unwrap();
                while let Some(Ok(request)) = server.accept().await {
                    sender.try_send(request).unwrap();
                }
            });
            tasks.spawn(async move { drop(batch.drive(serving).await) });

            Self { client, requests, arrivals }
        }

        async fn call(&mut self) -> Call {
            let request = Request::post("http://web/").body(()).unwrap();
            let (response, upload) = self.client.send_request(request, false).unwrap();

            let (request, reply) = timeout(LIMIT, self.requests.recv()).await.unwrap().unwrap();
            let credit = Credit::open(self.arrivals.windows(), reply.stream_id().into());
            let body = Http2Body::new(request.into_body(), credit, &HeaderMap::new(), None, &self.arrivals);
            Call { upload, body, _response: (response, reply) }
        }
    }

    /// Nothing but the connection's task fills the queue meanwhile.
    async fn wait_until_queued(body: &Http2Body, bytes: usize) {
        let is_queued = || lictor_eventually::holds(body.queue.lock().unread() == bytes);
        lictor_eventually::eventually("the data is queued", LIMIT, is_queued).await;
    }

    async fn next(body: &mut Http2Body) -> Option<Result<Frame<Bytes>, h2::Error>> {
        timeout(LIMIT, poll_fn(|cx| body.poll_frame(cx))).await.expect("a frame arrives")
    }

    #[tokio::test]
    async fn small_frames_are_joined_before_the_first_read() {
        let mut pair = Pair::connect().await;
        let mut call = pair.call().await;
        for data in ["a", "b", "c"] {
            call.upload.send_data(data.into(), false).unwrap();
        }
        wait_until_queued(&call.body, 3).await;

        assert_eq!(next(&mut call.body).await.unwrap().unwrap().into_data().unwrap(), "abc");
    }

    #[tokio::test]
    async fn lone_small_frame_shares_no_buffer() {
        let mut pair = Pair::connect().await;
        let mut call = pair.call().await;
        call.upload.send_data("a".into(), false).unwrap();

        assert!(next(&mut call.body).await.unwrap().unwrap().into_data().unwrap().is_unique());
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
    async fn cancelled_upload_frees_its_unread_data() {
        let mut pair = Pair::connect().await;
        let Call { mut upload, body, _response } = pair.call().await;
        let body = body.discarding_on_reset();
        upload.send_data(vec![0; WINDOW].into(), false).unwrap();
        wait_until_queued(&body, WINDOW).await;

        upload.send_reset(Reason::CANCEL);
        wait_until_queued(&body, 0).await;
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
