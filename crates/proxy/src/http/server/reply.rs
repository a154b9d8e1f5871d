//! Writes the response to one HTTP/1 request, and watches for a client that has gone.
//!
//! A client that has closed its connection sends the same FIN as one that has only finished sending. To tell them
//! apart, the first byte of the response, which is always `H`, is sent early. A closed socket answers it with a reset.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use hyper::body::{Body, Frame};
use hyper::header::{CONNECTION, CONTENT_LENGTH, HeaderValue};
use hyper::{Method, StatusCode, Version};
use parking_lot::Mutex;
use tokio::io::AsyncWrite;
use tokio::time::{Instant, Sleep, sleep};

use super::downstream::Downstream;
use super::{Responding, Timer};
use crate::head::{Response, ResponseHead};
use crate::http::exchange::Client;
use crate::http::http1::{self, Encoder, Framing, ParsedRequest};
use crate::http::response::ResponseBody;

/// How often a client that has stopped sending is checked.
const TICK: Duration = Duration::from_secs(1);

/// A response in progress.
pub(super) struct Reply<'a> {
    io: &'a Mutex<Downstream>,
    client: &'a Client,
    encoder: Encoder,
    version: Version,
    is_for_head: bool,
    /// Whether the client may still withhold its body, for want of `100 Continue`.
    awaits_continue: bool,
    /// Whether another request may follow.
    pub(super) is_persistent: bool,
    progress: Progress,
    /// Set once the client has stopped sending.
    half_closed: Option<HalfClosed>,
    /// Runs while the response waits for the client.
    stall: Timer,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Progress {
    Nothing,
    /// The first byte of the next head was sent.
    Probed,
    Begun,
}

struct HalfClosed {
    tick: Pin<Box<Sleep>>,
    /// Whether a reset would show that the client has gone. Otherwise silence ends the response.
    is_probed: bool,
    /// Whether nothing was written since the last tick.
    is_silent: bool,
}

impl<'a> Reply<'a> {
    pub(super) fn new(io: &'a Mutex<Downstream>, client: &'a Client, request: &ParsedRequest) -> Self {
        Self {
            io,
            client,
            encoder: Encoder::default(),
            version: request.head.version,
            is_for_head: request.head.method == Method::HEAD,
            awaits_continue: request.framing != Framing::Length(0) && http1::expects_continue(&request.head.headers),
            is_persistent: request.is_persistent,
            progress: Progress::Nothing,
            half_closed: None,
            stall: None,
        }
    }

    /// Waits for the handler's response, and meanwhile sends interim ones.
    pub(super) fn poll_head(
        &mut self,
        responding: &mut Responding,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<Response<ResponseBody>>> {
        let polled = responding.as_mut().poll(cx);
        while let Some(head) = self.client.activity.next_interim() {
            // The others are hints, so a client that does not read loses them.
            if head.status == StatusCode::CONTINUE || self.encoder.has_room() {
                self.awaits_continue &= head.status != StatusCode::CONTINUE;
                self.begin_head();
                self.encoder.response(&head, self.version, None);
            }
        }
        if polled.is_ready() {
            return polled.map_err(io::Error::other);
        }
        let mut io = self.io.lock();
        if !self.encoder.is_idle() {
            ready!(self.poll_flush(&mut io, cx))?;
        }
        self.poll_gone(&mut io, cx).map(Err)
    }

    /// Writes `response`, and waits until its request's body is read or abandoned.
    pub(super) async fn send(&mut self, response: Response<ResponseBody>) -> io::Result<()> {
        let Response { head, body } = response;
        let mut message = Some((head, body.size_hint().exact()));
        let (mut body, mut is_complete) = (Some(body), false);
        let mut has_yielded = false;
        poll_fn(|cx| {
            if let Some((head, length)) = message.take() {
                self.head(head, length, cx);
            }
            loop {
                let filled = match &mut body {
                    Some(body) if !is_complete => self.poll_fill(body, cx),
                    _ => Poll::Ready(Ok(true)),
                };
                if matches!(filled, Poll::Ready(Ok(true))) {
                    is_complete = true;
                    ready!(http1::poll_yield(&mut has_yielded, cx));
                }
                let flushed = self.poll_flush(&mut self.io.lock(), cx)?;
                let filled = filled?;
                if is_complete {
                    // This records the exchange, which can wait until the client has its response.
                    body = None;
                }
                ready!(flushed);
                let mut io = self.io.lock();
                if filled.is_pending() {
                    return self.poll_gone(&mut io, cx).map(Err);
                }
                if is_complete {
                    return self.poll_end_of_request(&mut io, cx).map(Ok);
                }
            }
        })
        .await
    }

    fn head(&mut self, mut head: ResponseHead, length: Option<u64>, cx: &mut Context<'_>) {
        let framing = match length {
            _ if self.is_for_head || !http1::allows_body(head.status) => None,
            Some(length) => Some(Framing::Length(length)),
            None if self.version == Version::HTTP_10 => Some(Framing::UntilClose),
            None => Some(Framing::Chunked),
        };
        if head.status == StatusCode::NO_CONTENT || head.status.is_informational() {
            head.headers.remove(CONTENT_LENGTH);
        }
        let mut io = self.io.lock();
        io.drain(cx);
        // The rest of the request will probably not be read, and the client must know before it sends another.
        let ends_upload = length.is_some() && (self.awaits_continue || head.status.as_u16() >= 400);
        let is_early = !io.upload.decoder.is_complete() && (io.upload.is_abandoned || ends_upload);
        let is_last = head.headers.get(CONNECTION).is_some_and(|it| http1::has_token(it.as_bytes(), "close"));
        self.is_persistent &= !is_early && !is_last && framing != Some(Framing::UntilClose);
        if head.status != StatusCode::SWITCHING_PROTOCOLS && self.is_persistent == (self.version == Version::HTTP_10) {
            let option = if self.is_persistent { "keep-alive" } else { "close" };
            head.headers.insert(CONNECTION, HeaderValue::from_static(option));
        }
        self.begin_head();
        self.encoder.response(&head, self.version, framing);
        self.progress = Progress::Begun;
    }

    fn begin_head(&mut self) {
        if self.progress == Progress::Probed {
            self.encoder.skip_first_byte();
            self.progress = Progress::Nothing;
        }
    }

    /// Encodes the frames that are ready. Returns true at the body's end, and false if the encoder is full.
    fn poll_fill(&mut self, body: &mut ResponseBody, cx: &mut Context<'_>) -> Poll<io::Result<bool>> {
        while self.encoder.has_room() {
            let frame = ready!(Pin::new(&mut *body).poll_frame(cx)).transpose().map_err(io::Error::other)?;
            match frame.map(Frame::into_data) {
                Some(Ok(data)) => self.encoder.data(data)?,
                Some(Err(last)) => return Poll::Ready(self.encoder.finish(last.trailers_ref()).map(|()| true)),
                None => return Poll::Ready(self.encoder.finish(None).map(|()| true)),
            }
        }
        Poll::Ready(Ok(false))
    }

    fn poll_flush(&mut self, io: &mut Downstream, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut written = 0;
        let polled = self.encoder.poll_flush(&mut io.stream, cx, &mut written);
        if written > 0 {
            io.count_sent(written);
            self.half_closed.iter_mut().for_each(|it| it.is_silent = false);
            self.stall = None;
        }
        if polled.is_pending() && self.has_stalled(cx) {
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "the client does not read its response")));
        }
        polled
    }

    /// Whether the client has made this response wait for too long since the last write.
    fn has_stalled(&mut self, cx: &mut Context<'_>) -> bool {
        let Some(timeouts) = &self.client.limits.timeouts else { return false };
        self.stall.get_or_insert_with(|| Box::pin(sleep(timeouts.stall))).as_mut().poll(cx).is_ready()
    }

    fn poll_end_of_request(&mut self, io: &mut Downstream, cx: &mut Context<'_>) -> Poll<()> {
        io.drain(cx);
        if !io.upload.decoder.is_complete() && !io.upload.is_abandoned {
            // The body's reader abandons an upload that stalls.
            io.upload.server = Some(cx.waker().clone());
            return Poll::Pending;
        }
        self.is_persistent &= io.upload.decoder.is_complete();
        Poll::Ready(())
    }

    /// Ready if the client has gone. All that was encoded must have been written.
    fn poll_gone(&mut self, io: &mut Downstream, cx: &mut Context<'_>) -> Poll<io::Error> {
        match self.poll_watch(io, cx) {
            Poll::Ready(Err(error)) => Poll::Ready(error),
            _ => Poll::Pending,
        }
    }

    fn poll_watch(&mut self, io: &mut Downstream, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !io.upload.decoder.is_complete() {
            // The body's reader notices it.
            io.upload.server = Some(cx.waker().clone());
            return Poll::Pending;
        }
        // A client that has sent its next request wants this response.
        if !io.stream.peeked().is_empty() || self.half_closed.is_none() && ready!(io.stream.poll_peek_more(cx))? {
            return Poll::Pending;
        }
        let half_closed = self.half_closed.get_or_insert_with(|| HalfClosed {
            tick: Box::pin(sleep(TICK)),
            is_probed: false,
            is_silent: false,
        });
        if self.progress == Progress::Nothing && ready!(Pin::new(&mut io.stream).poll_write(cx, b"H"))? == 1 {
            io.count_sent(1);
            (self.progress, half_closed.is_probed) = (Progress::Probed, true);
        }
        ready!(Pin::new(&mut io.stream).poll_flush(cx))?;
        loop {
            // No event announces a reset behind a FIN, so a late one is found at the next tick.
            io.stream.socket().take_error()?.map_or(Ok(()), Err)?;
            ready!(half_closed.tick.as_mut().poll(cx));
            if !half_closed.is_probed && std::mem::replace(&mut half_closed.is_silent, true) {
                return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
            }
            half_closed.tick.as_mut().reset(Instant::now() + TICK);
        }
    }
}
