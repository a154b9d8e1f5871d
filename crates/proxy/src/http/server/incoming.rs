//! The body of a client's request, in either version.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker, ready};

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use parking_lot::Mutex;

use super::downstream::Downstream;
use super::http2;
use crate::http::failure::Failure;
use crate::http::http1::{self, Decoder};
use crate::http::response::BodyError;

/// A request body that a handler reads.
pub(crate) enum Incoming {
    /// An HTTP/1 body that arrived with its head. Usually empty.
    Complete(Bytes),
    Http1(Reader),
    Http2(http2::Reader),
    /// A body that a filter has wrapped.
    Filtered(Pin<Box<dyn Body<Data = Bytes, Error = BodyError> + Send + Sync>>),
}

/// Reads an HTTP/1 body from its connection, in whichever task sends it on.
pub(crate) struct Reader {
    io: Weak<Mutex<Downstream>>,
    /// A copy of the connection's. Once it is complete, the connection belongs to the next request.
    decoder: Decoder,
}

/// What a [`Reader`] shares with the server of its connection.
pub(super) struct Upload {
    pub(super) decoder: Decoder,
    /// Whether the body has lost its reader.
    pub(super) is_abandoned: bool,
    /// Woken when any of the above needs the server.
    pub(super) server: Option<Waker>,
}

impl Upload {
    pub(super) fn new(decoder: Decoder) -> Self {
        Self { decoder, is_abandoned: false, server: None }
    }

    fn wake_server(&mut self) {
        self.server.take().into_iter().for_each(Waker::wake);
    }
}

impl Downstream {
    /// Skips the rest of an abandoned body, as far as it has arrived.
    pub(super) fn drain(&mut self, cx: &mut Context<'_>) {
        /// A large body is not worth reading to save a connection.
        const FRAMES_MAX: usize = 8;
        for _ in 0..FRAMES_MAX {
            if !self.upload.is_abandoned || !matches!(self.poll_body(cx), Poll::Ready(Ok(Some(_)))) {
                return;
            }
        }
    }

    fn poll_body(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Option<Frame<Bytes>>>> {
        let (before, mut arrived) = (self.stream.peeked().len(), 0);
        let polled = http1::poll_frame(&mut self.upload.decoder, &mut self.stream, cx, |stream, cx| {
            let before = stream.peeked().len();
            let polled = stream.poll_peek_more(cx);
            arrived += stream.peeked().len() - before;
            polled
        });
        self.count_received(before + arrived - self.stream.peeked().len());
        polled
    }
}

impl Reader {
    pub(super) fn new(io: &Arc<Mutex<Downstream>>, decoder: Decoder) -> Self {
        Self { io: Arc::downgrade(io), decoder }
    }

    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Frame<Bytes>>, BodyError>> {
        if self.decoder.is_complete() {
            return Poll::Ready(Ok(None));
        }
        let io = self.io.upgrade().ok_or(Failure::Cancelled)?;
        let mut io = io.lock();
        let frame = ready!(io.poll_body(cx));
        self.decoder = io.upload.decoder;
        if self.decoder.is_complete() {
            io.upload.wake_server();
        }
        Poll::Ready(frame.map_err(BodyError::Http1))
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        if let Some(io) = self.io.upgrade().filter(|_| !self.decoder.is_complete()) {
            let upload = &mut io.lock().upload;
            upload.is_abandoned = true;
            upload.wake_server();
        }
    }
}

impl Body for Incoming {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        match self.get_mut() {
            Self::Complete(data) => Poll::Ready((!data.is_empty()).then(|| Ok(Frame::data(std::mem::take(data))))),
            Self::Http1(reader) => reader.poll_frame(cx).map(Result::transpose),
            Self::Http2(body) => body.poll_frame(cx),
            Self::Filtered(body) => body.as_mut().poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Complete(data) => data.is_empty(),
            Self::Http1(reader) => reader.decoder.is_complete(),
            Self::Http2(body) => body.is_end_stream(),
            Self::Filtered(body) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Complete(data) => SizeHint::with_exact(data.len() as u64),
            Self::Http1(reader) => reader.decoder.size_hint(),
            Self::Http2(body) => body.size_hint(),
            Self::Filtered(body) => body.size_hint(),
        }
    }
}
