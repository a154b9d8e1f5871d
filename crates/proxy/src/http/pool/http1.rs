//! An HTTP/1.1 connection to the next hop. It has no task: the request that borrows it polls it.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use hyper::body::{Body, Frame};
use hyper::{Method, StatusCode};
use lictor_runtime::Tasks;
use tokio::time::{Instant, sleep};

use super::Pool;
use super::error::{SendError, SendErrorKind};
use super::link::Link;
use crate::head::{Head, Response};
use crate::http::exchange::Exchange;
use crate::http::http1::{self, Decoder, Encoder, Framing, ParsedResponse};
use crate::http::request_body::RequestBody;
use crate::http::response::BodyError;

/// How long a client waits for the server's `100 Continue`, which not every server sends. curl waits as long.
const CONTINUE_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) struct Http1 {
    pub(super) link: Link,
    pub(super) pool: Weak<Pool>,
    pub(super) tasks: Tasks,
    encoder: Encoder,
    /// The request's body, until all of it is encoded.
    body: Option<RequestBody>,
    is_persistent: bool,
    /// Whether the latest response is an error, so that the server needs no more of its request.
    is_rejected: bool,
    /// How long it stays in its pool.
    pub(super) idle_timeout: Duration,
    /// How long the connection is safe to reuse, if the server has announced its timeout.
    pub(super) announced_idle: Option<Duration>,
}

/// The body of a response.
pub(crate) struct Reader {
    link: Link,
    pub(super) decoder: Decoder,
}

impl Http1 {
    pub(super) fn new(link: Link, idle_timeout: Duration, pool: Weak<Pool>, tasks: Tasks) -> Box<Self> {
        let encoder = Encoder::default();
        Box::new(Self {
            link,
            pool,
            tasks,
            encoder,
            body: None,
            is_persistent: false,
            is_rejected: false,
            idle_timeout,
            announced_idle: None,
        })
    }

    /// Sends a request and waits for its final response head. Interim ones go to the client of `exchange`.
    pub(super) async fn send(
        &mut self,
        (head, body): (&Head, RequestBody),
        exchange: &Exchange,
        is_reused: bool,
    ) -> Result<Response<Reader>, SendError> {
        self.encoder.request(head, body.size_hint().exact().map_or(Framing::Chunked, Framing::Length));
        self.body = Some(body).filter(|body| !body.is_end_stream());
        let mut go_ahead = None;
        if self.body.is_some() {
            // A filter may have removed the header, and then the server decides nothing.
            if http1::expects_continue(&head.headers) {
                go_ahead = Some(Box::pin(sleep(CONTINUE_TIMEOUT)));
            } else {
                exchange.send_continue();
            }
        }
        let (mut has_read, mut searched) = (false, 0);
        let mut has_yielded = false;
        let ParsedResponse { head: received, framing, is_persistent, keep_alive } = poll_fn(|cx| {
            ready!(http1::poll_yield(&mut has_yielded, cx));
            loop {
                let sent = self.poll_send(cx);
                let received = self.poll_head(head.method == Method::HEAD, &mut searched, cx);
                has_read |= searched > 0;
                let response = match (received, sent) {
                    (Poll::Ready(Ok(response)), Poll::Pending | Poll::Ready(Ok(()))) => response,
                    (_, Poll::Ready(Err(error))) => {
                        return Poll::Ready(Err(SendError::new(SendErrorKind::Broken, error)));
                    }
                    (Poll::Ready(Err(mut error)), _) => {
                        if error.kind == SendErrorKind::Broken && is_reused && !has_read {
                            error.kind = SendErrorKind::Stale;
                        }
                        return Poll::Ready(Err(error));
                    }
                    (Poll::Pending, _) => {
                        if self.body.is_some() && go_ahead.take_if(|it| it.as_mut().poll(cx).is_ready()).is_some() {
                            exchange.send_continue();
                        }
                        return Poll::Pending;
                    }
                };
                has_read = true;
                match response.head.status {
                    StatusCode::CONTINUE => exchange.send_continue(),
                    StatusCode::SWITCHING_PROTOCOLS => return Poll::Ready(Ok(response)),
                    status if status.is_informational() => exchange.inform(response.head),
                    _ => return Poll::Ready(Ok(response)),
                }
            }
        })
        .await?;
        self.is_persistent = is_persistent && received.status != StatusCode::SWITCHING_PROTOCOLS;
        self.is_rejected = received.status.as_u16() >= 400;
        // The server's timer starts before ours, and the next request must reach it in time.
        self.announced_idle = keep_alive.map(|timeout| timeout - (timeout / 2).min(Duration::from_secs(1)));
        Ok(Response { head: received, body: Reader { link: self.link.clone(), decoder: framing.into() } })
    }

    /// Ready when all of the request has been written. After an error the connection must be dropped.
    pub(super) fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BodyError>> {
        while !self.is_sent() {
            let filled = self.poll_fill(cx)?;
            if self.encoder.poll_flush(&mut self.link, cx, &mut 0).map_err(BodyError::Http1)?.is_pending() {
                let interrupted = self.body.as_ref().map_or(Poll::Pending, |body| body.poll_interrupted(cx));
                return interrupted.map(|failure| Err(failure.into()));
            }
            ready!(filled);
        }
        Poll::Ready(Ok(()))
    }

    /// Whether the server has accepted a request that it has not received completely.
    pub(super) fn owes_upload(&self) -> bool {
        !self.is_sent() && !self.is_rejected
    }

    /// Sends the rest of a request whose response is complete, until the server closes or the upload stalls.
    pub(super) async fn finish_upload(mut self: Box<Self>, exchange: Arc<Exchange>) {
        let sending = poll_fn(|cx| match self.poll_send(cx) {
            // Writes to a closed connection are discarded, so they do not fail.
            Poll::Pending if self.link.is_retired() => Poll::Ready(false),
            polled => polled.map(|sent| sent.is_ok()),
        });
        let is_sent = tokio::select! {
            biased;
            is_sent = sending => is_sent,
            () = exchange.upload_stalled() => false,
        };
        if is_sent {
            self.recycle();
        }
    }

    /// Returns the connection to its pool after a complete response, if it can take another request.
    pub(super) fn recycle(self: Box<Self>) {
        let is_reusable = self.is_persistent && self.is_sent() && self.link.is_clean();
        if let Some(pool) = self.pool.upgrade().filter(|_| is_reusable) {
            let tasks = self.tasks.clone();
            pool.put(&tasks, |connections| connections.idle.push((Instant::now(), self)));
        }
    }

    fn is_sent(&self) -> bool {
        self.body.is_none() && self.encoder.is_idle()
    }

    /// Encodes the frames that are ready, until the encoder is full or the body ends.
    fn poll_fill(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BodyError>> {
        while let Some(body) = self.body.as_mut().filter(|_| self.encoder.has_room()) {
            let frame = ready!(Pin::new(body).poll_frame(cx)).transpose()?;
            if let Some(Ok(data)) = frame.map(Frame::into_data) {
                self.encoder.data(data).map_err(BodyError::Http1)?;
            } else {
                self.encoder.finish(None).map_err(BodyError::Http1)?;
                self.body = None;
            }
        }
        Poll::Ready(Ok(()))
    }

    fn poll_head(
        &self,
        is_for_head: bool,
        searched: &mut usize,
        cx: &mut Context<'_>,
    ) -> Poll<Result<ParsedResponse, SendError>> {
        let mut state = self.link.lock();
        loop {
            let input = state.stream.peeked_mut();
            if input.len() > *searched {
                let parsed = http1::parse_response(input, *searched, is_for_head).map_err(SendError::malformed)?;
                *searched = if parsed.is_some() { 0 } else { input.len() };
                if let Some((length, response)) = parsed {
                    http1::take(input, length);
                    return Poll::Ready(Ok(response));
                }
            }

            // An incomplete or invalid head is left to the code above.
            let mut complete = None;
            let polled = state.stream.poll_parse_more(cx, |bytes| {
                complete = http1::parse_response(bytes, 0, is_for_head).ok().flatten();
                complete.as_ref().map_or(0, |(length, _)| *length)
            });
            if let Some((_, response)) = complete {
                return Poll::Ready(Ok(response));
            }

            let broken = |error| SendError::new(SendErrorKind::Broken, error);
            if !ready!(polled).map_err(broken)? {
                return Poll::Ready(Err(broken(std::io::ErrorKind::UnexpectedEof.into())));
            }
        }
    }
}

impl Reader {
    pub(super) fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        if self.decoder.is_complete() {
            return Poll::Ready(None);
        }
        let mut state = self.link.lock();
        let end = state.end_of_stream();
        let polled = http1::poll_frame(&mut self.decoder, &mut state.stream, cx, |stream, cx| {
            let has_more = ready!(stream.poll_peek_more(cx))?;
            Poll::Ready(if has_more { Ok(true) } else { end.map(|()| false).map_err(Into::into) })
        });
        polled.map_err(BodyError::Http1).map(Result::transpose)
    }
}
