//! A request body that streams to the next hop and can be replayed for a retry.
//!
//! Invariants
//! - Only the latest attempt reads. An earlier one gets an error, never a shorter body.
//! - A replay is offered only if every byte read so far was retained.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker, ready};

use bytes::Bytes;
use hyper::HeaderMap;
use hyper::body::{Body, Frame, SizeHint};
use lictor_runtime::transport::Boxed;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::exchange::{Exchange, Interrupt};
use super::failure::Failure;
use super::message::{CLIENT_CERT, Hop};
use super::response::BodyError;
use super::server::Incoming;
use crate::io::holders::Holder;

/// The most bytes that all requests of the process retain for retries.
const RETAINED_MAX: usize = 16 * 1024 * 1024;
/// What is retained without a retry policy in HTTP/2. A server may refuse a stream that has filled its window.
const RESEND_HTTP2_MAX: usize = 512 * 1024;
/// The same for an idempotent request in HTTP/1.1, whose connection the server may be closing.
const RESEND_HTTP1_MAX: usize = 64 * 1024;
/// The size of replayed frames.
const REPLAY_FRAME: usize = 16 * 1024;

static RETAINED: AtomicUsize = AtomicUsize::new(0);

/// The client's body, from which each attempt gets a [`RequestBody`].
pub(crate) struct Replay<B = Incoming>(Option<Arc<Mutex<Source<B>>>>);

/// The body of one attempt.
pub(crate) struct RequestBody<B = Incoming> {
    source: Option<Arc<Mutex<Source<B>>>>,
    attempt: u32,
    /// The bytes that this attempt has yielded.
    position: usize,
    passes_trailers: bool,
    is_done: bool,
}

struct Source<B> {
    /// `None` once the memory guard has ended the request.
    incoming: Option<B>,
    length: Option<u64>,
    /// A copy of what was read, because a frame may pin a much larger buffer. `None` once it would exceed the limits.
    retained: Option<Vec<u8>>,
    limit: usize,
    trailers: Option<HeaderMap>,
    has_ended: bool,
    attempt: u32,
    denial: Interrupt,
    holder: Option<Holder>,
    /// The attempt that waits for its server, to be woken if the memory guard ends the request.
    stalled: Option<Waker>,
    exchange: Arc<Exchange>,
}

impl<B: Body> Replay<B> {
    /// Wraps `incoming`, and retains what a safe resend needs, or for a retry policy up to `retry_limit` bytes.
    pub(crate) fn new(incoming: B, exchange: &Arc<Exchange>, hop: Hop, retry_limit: usize) -> Self {
        if incoming.is_end_stream() {
            exchange.outcome().request_ended = Some(exchange.began);
            return Self(None);
        }
        let length = incoming.size_hint().exact();
        let fits = |limit: &usize| length.is_none_or(|length| length <= *limit as u64);
        let resend_limit = match hop {
            Hop::Http2 => Some(RESEND_HTTP2_MAX),
            Hop::Http1 => Some(RESEND_HTTP1_MAX).filter(|limit| exchange.head.method.is_idempotent() && fits(limit)),
        };
        Self(Some(Arc::new(Mutex::new(Source {
            limit: resend_limit.max(Some(retry_limit).filter(fits)).unwrap_or(0),
            incoming: Some(incoming),
            length,
            retained: Some(Vec::new()),
            trailers: None,
            has_ended: false,
            attempt: 0,
            denial: exchange.denial(),
            holder: None,
            stalled: None,
            exchange: Arc::clone(exchange),
        }))))
    }

    /// Ends the current attempt's reading, so that the body stays replayable. Returns false, and changes nothing, if it
    /// no longer is.
    pub(crate) fn rewind(&self) -> bool {
        self.0.as_ref().is_none_or(|source| {
            let mut source = source.lock();
            source.attempt += u32::from(source.retained.is_some());
            source.retained.is_some()
        })
    }

    /// Whether the request has no body.
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// The body for the first attempt, or for the one after a successful [`Replay::rewind`].
    pub(crate) fn attempt(&self, hop: Hop) -> RequestBody<B> {
        let attempt = self.0.as_ref().map_or(0, |source| source.lock().attempt);
        let (source, is_done) = (self.0.clone(), self.0.is_none());
        RequestBody { source, attempt, position: 0, passes_trailers: hop == Hop::Http2, is_done }
    }
}

impl<B> RequestBody<B> {
    /// See [`Exchange::upload_stalled`].
    pub(super) fn stalled(&self) -> Boxed<'static, ()> {
        match &self.source {
            Some(source) => Box::pin(Arc::clone(&source.lock().exchange).upload_stalled()),
            None => Box::pin(std::future::pending()),
        }
    }

    /// Ready when this attempt must end. For a sender that cannot take another frame yet.
    pub(super) fn poll_interrupted(&self, cx: &mut Context<'_>) -> Poll<Failure> {
        let Some(source) = &self.source else { return Poll::Pending };
        let mut source = source.lock();
        let polled = source.poll_interrupted(self.attempt, cx);
        if polled.is_pending() {
            source.stalled = Some(cx.waker().clone());
        }
        polled
    }
}

impl<B> Source<B> {
    fn poll_interrupted(&mut self, attempt: u32, cx: &mut Context<'_>) -> Poll<Failure> {
        if self.attempt != attempt {
            return Poll::Ready(Failure::Cancelled);
        }
        if self.incoming.is_none() {
            return Poll::Ready(Failure::Overloaded);
        }
        self.denial.poll(cx).map(|failure| {
            self.fail(failure);
            failure
        })
    }

    /// Frees what the client has sent, for the memory guard.
    fn shed(&mut self) {
        self.incoming = None;
        self.fail(Failure::Overloaded);
        self.stalled.take().into_iter().for_each(Waker::wake);
    }

    fn retain(&mut self, data: &[u8]) {
        let Some(retained) = &mut self.retained else { return };
        let reserve = |total: usize| Some(total + data.len()).filter(|total| *total <= RETAINED_MAX);
        if retained.len() + data.len() <= self.limit
            && RETAINED.fetch_update(Ordering::Relaxed, Ordering::Relaxed, reserve).is_ok()
        {
            if retained.spare_capacity_mut().len() < data.len() {
                // Doubling would take up to twice the limit.
                retained.reserve_exact(data.len() + retained.len() / 8);
            }
            retained.extend_from_slice(data);
        } else {
            self.release();
        }
    }

    fn release(&mut self) {
        RETAINED.fetch_sub(self.retained.take().map_or(0, |it| it.len()), Ordering::Relaxed);
    }

    fn end(&mut self) {
        self.has_ended = true;
        self.holder = None;
        self.exchange.outcome().request_ended = Some(Instant::now());
    }

    fn fail(&mut self, failure: Failure) {
        self.release();
        self.exchange.fail(failure);
    }
}

impl<B> Drop for Source<B> {
    fn drop(&mut self) {
        self.release();
    }
}

impl<B: Body<Data = Bytes, Error = BodyError> + Unpin> Source<B> {
    /// The client's next frame.
    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let Some(incoming) = &mut self.incoming else { return Poll::Ready(Some(Err(Failure::Overloaded.into()))) };
        match Pin::new(&mut *incoming).poll_frame(cx) {
            Poll::Ready(frame) => Poll::Ready(frame),
            Poll::Pending => {
                self.holder.iter().for_each(Holder::caught_up);
                Poll::Pending
            }
        }
    }
}

impl<B: Body<Data = Bytes, Error = BodyError> + Unpin + Send + 'static> Body for RequestBody<B> {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let this = self.get_mut();
        let Some(shared) = this.source.as_ref().filter(|_| !this.is_done) else { return Poll::Ready(None) };
        // Once the `Replay` is dropped, no retry can follow.
        let is_last_attempt = Arc::strong_count(shared) == 1;
        let mut source = shared.lock();
        if let Poll::Ready(failure) = source.poll_interrupted(this.attempt, cx) {
            return Poll::Ready(Some(Err(failure.into())));
        }
        if let Some(rest) = source.retained.as_ref().and_then(|it| it.get(this.position..)).filter(|it| !it.is_empty())
        {
            let frame = Bytes::copy_from_slice(&rest[..rest.len().min(REPLAY_FRAME)]);
            this.position += frame.len();
            return Poll::Ready(Some(Ok(Frame::data(frame))));
        }
        if is_last_attempt {
            source.release();
        }
        if !source.has_ended {
            match ready!(source.poll_frame(cx)).map(|frame| frame.map(Frame::into_data)) {
                Some(Ok(Ok(data))) => {
                    source.retain(&data);
                    source.exchange.moved(data.len(), 0);
                    this.position += data.len();
                    // A body of known length may not be polled after its last byte.
                    this.is_done = source.incoming.as_ref().is_some_and(Body::is_end_stream);
                    if this.is_done || source.length == Some(this.position as u64) && !this.passes_trailers {
                        source.end();
                    } else {
                        let register = || {
                            let shared = Arc::downgrade(shared);
                            Holder::register(move || shared.upgrade().into_iter().for_each(|it| it.lock().shed()))
                        };
                        source.holder.get_or_insert_with(register).behind();
                    }
                    return Poll::Ready(Some(Ok(Frame::data(data))));
                }
                Some(Ok(Err(trailers))) => {
                    source.trailers = trailers.into_trailers().ok();
                    // Some servers merge trailers into the headers.
                    source.trailers.iter_mut().for_each(|trailers| drop(trailers.remove(CLIENT_CERT)));
                }
                Some(Err(error)) => {
                    source.fail(error.request_failure());
                    return Poll::Ready(Some(Err(error)));
                }
                None => {}
            }
            source.end();
        }
        this.is_done = true;
        Poll::Ready(source.trailers.clone().filter(|_| this.passes_trailers).map(|it| Ok(Frame::trailers(it))))
    }

    fn is_end_stream(&self) -> bool {
        self.is_done
    }

    fn size_hint(&self) -> SizeHint {
        match self.source.as_ref().map_or(Some(0), |source| source.lock().length) {
            Some(length) => SizeHint::with_exact(length.saturating_sub(self.position as u64)),
            None => SizeHint::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;
    use crate::http::exchange::RequestPolicy;
    use crate::testing::{client, head};

    /// Yields its frames, and `Pending` for each `None`.
    struct Scripted(VecDeque<Option<Frame<Bytes>>>);

    impl Body for Scripted {
        type Data = Bytes;
        type Error = BodyError;

        fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
            match self.0.pop_front() {
                Some(None) => Poll::Pending,
                frame => Poll::Ready(frame.flatten().map(Ok)),
            }
        }
    }

    /// The body `abcdef` with one trailer, pending before each frame whose bit is set in `pauses`.
    fn replay(pauses: u8, limit: usize) -> Replay<Scripted> {
        let data = ["ab", "c", "def"].map(|it| Frame::data(Bytes::from(it)));
        let frames = data.into_iter().chain([Frame::trailers(head("GET /\nx: 1").headers.into_map())]).enumerate();
        let script =
            frames.flat_map(|(at, frame)| (pauses >> at & 1 == 1).then_some(None).into_iter().chain([Some(frame)]));
        let exchange = Exchange::begin(head("POST /"), Arc::new(client()), RequestPolicy::default());
        Replay::new(Scripted(script.collect()), &exchange, Hop::Http1, limit)
    }

    fn read(body: &mut RequestBody<Scripted>, polls: usize) -> String {
        let polled =
            (0..polls).map(|_| match Pin::new(&mut *body).poll_frame(&mut Context::from_waker(Waker::noop())) {
                Poll::Ready(Some(Ok(frame))) => {
                    frame.into_data().map_or("+".into(), |it| String::from_utf8_lossy(&it).into())
                }
                Poll::Ready(Some(Err(_))) => "!".into(),
                Poll::Ready(None) | Poll::Pending => String::new(),
            });
        polled.collect()
    }

    /// linkerd2-proxy #3947: a retry lost the first frame.
    #[test]
    fn replay_is_complete_wherever_the_first_attempt_stopped() {
        for pauses in 0..16 {
            for polls in 0..10 {
                let replay = replay(pauses, 6);
                let mut first = replay.attempt(Hop::Http2);
                let is_finished = read(&mut first, polls).ends_with('+');
                assert!(replay.rewind());
                assert_eq!(read(&mut first, 1), if is_finished { "" } else { "!" });
                assert_eq!(read(&mut replay.attempt(Hop::Http2), 12), "abcdef+", "{pauses:04b}, {polls} polls");
            }
        }
    }

    #[test]
    fn body_beyond_the_limit_streams_on_but_is_not_replayed() {
        let replay = replay(0, 5);
        let mut first = replay.attempt(Hop::Http1);
        assert_eq!(read(&mut first, 3), "abcdef");
        assert!(!replay.rewind());
        assert_eq!(read(&mut first, 2), "", "HTTP/1.1 gets no trailers, and no error");
    }
}
