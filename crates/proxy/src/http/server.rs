//! Serves the requests of one accepted connection, in HTTP/1.1 or HTTP/2.
//!
//! An idle HTTP/1.1 connection leaves hyper and its buffers, and re-enters when bytes arrive. One coarse timer per
//! connection detects that, and request heads that arrive too slowly.

use std::convert::Infallible;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{Fuse, FusedFuture};
use hyper::body::Incoming;
use hyper::http::request::Parts;
use hyper::server::conn::{http1, http2};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use lictor_runtime::Tasks;
use lictor_runtime::transport::Boxed;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::exchange::{Client, Exchange};
use super::failure::Failure;
use super::response::{Held, ResponseBody};
use crate::io::buffer::Buffer;
use crate::io::copy::{self, End, Traffic};
use crate::io::socket;
use crate::io::stream::Stream;
use crate::telemetry::metrics::Counters;
use crate::telemetry::span::StreamExecutor;

/// The largest request head unless `max_request_headers_kb` is set; Envoy's default.
pub(crate) const HEAD_MAX: usize = 60 * 1024;
/// The most concurrent HTTP/2 streams per connection.
const STREAMS_MAX: u32 = 1024;
/// The HTTP/2 flow control window of a stream.
pub(super) const STREAM_WINDOW: u32 = 256 * 1024;
/// Covers all streams, so that an unread stream cannot stall the others.
pub(super) const CONNECTION_WINDOW: u32 = STREAMS_MAX * STREAM_WINDOW;
/// The most bytes that are queued for sending, per HTTP/2 stream.
pub(super) const SEND_BUFFER: usize = 64 * 1024;
/// An HTTP/1.1 connection leaves hyper after one full interval without a request.
const TICK: Duration = Duration::from_secs(1);
/// Timeout for a request head, from its first byte.
const HEAD_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a closing connection discards what the client still sends. Unread bytes would reset it, and the client
/// could lose the response.
const LINGER: Duration = Duration::from_secs(1);
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const HEAD_TIMED_OUT: &[u8] = b"HTTP/1.1 408 Request Timeout\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";

/// The future of a response.
pub(crate) type Responding = Boxed<'static, Result<Response<ResponseBody>, Infallible>>;

/// Responds to the requests of one connection.
pub(crate) trait Handler: Send + Sync {
    /// Responds to one request. Must begin an `Exchange` before it first waits, so that the connection counts as busy.
    fn handle(self: Arc<Self>, head: Parts, body: Incoming, client: Arc<Client>) -> Responding;
}

/// The server side of one connection.
pub(crate) struct Server {
    pub(crate) handler: Arc<dyn Handler>,
    pub(crate) client: Arc<Client>,
    pub(crate) counters: Arc<Counters>,
    /// Owns the tasks of HTTP/2 streams.
    pub(crate) tasks: Tasks,
    /// The largest request head, in bytes.
    pub(crate) head_max: usize,
}

/// A WebSocket whose 101 is on its way to the client.
pub(super) struct Tunnel {
    pub(super) server: Stream,
    pub(super) exchange: Arc<Exchange>,
    pub(super) _held: Held,
}

type Closing<'a> = Fuse<Boxed<'a, ()>>;

impl Server {
    /// Serves `stream` until it closes. After `closing`, requests in progress finish and no other begins. A connection
    /// that does not end cleanly is reset, also when this future is dropped.
    pub(crate) async fn serve(self, stream: Stream, closing: Boxed<'_, ()>) {
        socket::reset_on_drop(stream.socket());
        let mut closing = closing.fuse();
        let mut io =
            Io { stream, client: Arc::clone(&self.client), counters: Arc::clone(&self.counters), is_shut: false };
        // The deadline of an incomplete head, and the number of requests before it.
        let mut head: Option<(Instant, usize)> = None;
        let mut needs_bytes = io.stream.peeked().is_empty();
        loop {
            let begun = self.client.activity.begun.load(Ordering::Relaxed);
            let is_started = !io.stream.peeked().is_empty();
            head = head.filter(|(_, before)| *before == begun);
            if is_started {
                head.get_or_insert_with(|| (Instant::now() + HEAD_TIMEOUT, begun));
            }
            let deadline = head.map_or_else(Instant::now, |(at, _)| at);
            if needs_bytes {
                tokio::select! {
                    biased;
                    () = sleep_until(deadline), if head.is_some() => {
                        if timeout(LINGER, io.write_all(HEAD_TIMED_OUT)).await.is_err() {
                            return;
                        }
                        break;
                    }
                    more = io.stream.peek_more() => if !more.unwrap_or(false) { break },
                    () = &mut closing => break,
                }
            }
            needs_bytes = true;
            if begun == 0 && io.stream.peeked().starts_with(HTTP2_PREFACE) {
                return Box::pin(self.http2(io, &mut closing)).await;
            }
            if begun > 0 || !HTTP2_PREFACE.starts_with(io.stream.peeked()) {
                let Some(idle) = Box::pin(self.http1(io, &mut closing)).await else { return };
                io = idle;
            }
        }
        io.close().await;
    }

    /// Serves requests. Returns the connection when it is idle, or `None` when it has ended.
    async fn http1(&self, io: Io, closing: &mut Closing<'_>) -> Option<Io> {
        let activity = &self.client.activity;
        let mut builder = http1::Builder::new();
        builder.header_read_timeout(None).auto_date_header(false).preserve_header_case(true).writev(true);
        builder.max_header_size(self.head_max).max_buf_size(self.head_max.max(crate::io::buffer::LARGE));
        let mut connection = builder.serve_connection(TokioIo::new(io), self.service());
        let mut tick = pin!(sleep(TICK));
        // The number of requests at the last tick, if all had ended.
        let mut quiet = None;
        let mut is_idle = false;
        let ended = loop {
            tokio::select! {
                biased;
                ended = &mut connection => break ended,
                () = &mut *closing => Pin::new(&mut connection).graceful_shutdown(),
                () = &mut tick => {
                    let begun = activity.begun.load(Ordering::Relaxed);
                    let is_quiet =
                        activity.ended.load(Ordering::Acquire) == begun && !activity.is_blocked.load(Ordering::Relaxed);
                    let before = std::mem::replace(&mut quiet, is_quiet.then_some(begun));
                    is_idle = is_quiet && before == quiet && !closing.is_terminated();
                    if is_idle {
                        break Ok(());
                    }
                    tick.as_mut().reset(Instant::now() + TICK);
                }
            }
        };
        let tunnel = activity.tunnel.lock().take();
        if let Err(error) = &ended {
            tracing::debug!(client = %self.client.remote, %error, "HTTP connection failed");
        } else if !is_idle && tunnel.is_none() {
            // After an upgrade request that was not granted, hyper finishes without its final flush and shutdown.
            let _ = (&mut connection).await;
        }
        let parts = connection.into_parts();
        let mut io = parts.io.into_inner();
        io.stream.unread(&parts.read_buf);
        drop(parts.read_buf);
        match tunnel {
            _ if is_idle => return Some(io),
            Some(tunnel) if ended.is_ok() => Box::pin(tunnel.run(io)).await,
            _ if io.is_shut => io.close().await,
            _ => {}
        }
        None
    }

    async fn http2(&self, io: Io, closing: &mut Closing<'_>) {
        // HTTP/2 marks the end of each message itself, so a truncated one cannot look complete.
        socket::end_on_drop(io.stream.socket());
        let mut builder = http2::Builder::new(StreamExecutor(self.tasks.clone()));
        builder.initial_stream_window_size(STREAM_WINDOW).initial_connection_window_size(CONNECTION_WINDOW);
        builder.max_concurrent_streams(STREAMS_MAX).max_send_buf_size(SEND_BUFFER).auto_date_header(false);
        // h2 derives its limit on CONTINUATION frames from the header limit. Streams that were reset before they were
        // accepted are limited against the rapid reset attack, but a client may cancel all that it has open.
        builder.max_header_list_size(self.head_max as u32).max_pending_accept_reset_streams(STREAMS_MAX as usize);
        let mut connection = pin!(builder.serve_connection(TokioIo::new(io), self.service()));
        let ended = loop {
            tokio::select! {
                biased;
                ended = &mut connection => break ended,
                () = &mut *closing => connection.as_mut().graceful_shutdown(),
            }
        };
        if let Err(error) = ended {
            tracing::debug!(client = %self.client.remote, %error, "HTTP/2 connection failed");
        }
    }

    fn service(&self) -> Service {
        Service { handler: Arc::clone(&self.handler), client: Arc::clone(&self.client) }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // A tunnel refers to its client, so one that never started would keep both alive.
        let tunnel = self.client.activity.tunnel.lock().take();
        drop(tunnel);
    }
}

struct Service {
    handler: Arc<dyn Handler>,
    client: Arc<Client>,
}

impl hyper::service::Service<Request<Incoming>> for Service {
    type Response = Response<ResponseBody>;
    type Error = Infallible;
    type Future = Responding;

    fn call(&self, request: Request<Incoming>) -> Responding {
        let (head, body) = request.into_parts();
        Arc::clone(&self.handler).handle(head, body, Arc::clone(&self.client))
    }
}

impl Tunnel {
    /// Copies bytes until both sides close, intentions deny the request, or its idle timeout expires.
    async fn run(mut self, mut client: Io) {
        let traffic = Traffic::default();
        let totals = || (traffic.forth.load(Ordering::Relaxed), traffic.back.load(Ordering::Relaxed));
        let exchange = &self.exchange;
        let silence = async {
            let Some(limit) = exchange.policy.timeouts.idle else { return std::future::pending().await };
            // Checked in quarters, so it fires at most a quarter late.
            let (mut before, mut silent) = (totals(), 0);
            while silent < 4 {
                sleep(limit / 4).await;
                silent = if std::mem::replace(&mut before, totals()) == before { silent + 1 } else { 0 };
            }
        };
        let cancelled = async {
            let mut denial = exchange.denial();
            exchange.fail(tokio::select! {
                failure = denial.wait() => failure,
                () = silence => Failure::IdleTimeout,
            });
        };
        match copy::copy(&mut client, &mut self.server, &traffic, cancelled).await {
            End::Finished => socket::end_on_drop(client.stream.socket()),
            End::Broken(_) | End::Cancelled => socket::reset_on_drop(self.server.socket()),
        }
        let mut outcome = exchange.outcome();
        (outcome.received, outcome.sent) = totals();
    }
}

/// The client's stream. Counts bytes, and shows the server loop what hyper is waiting for.
struct Io {
    stream: Stream,
    client: Arc<Client>,
    counters: Arc<Counters>,
    is_shut: bool,
}

impl Io {
    /// Ends the connection so that the client receives all that was written.
    async fn close(mut self) {
        socket::end_on_drop(self.stream.socket());
        let lingering = async {
            self.shutdown().await?;
            while !std::future::poll_fn(|cx| Buffer::poll_read(cx, &mut self.stream)).await?.bytes().is_empty() {}
            io::Result::Ok(())
        };
        // The client may be gone or may never close.
        let _ = timeout(LINGER, lingering).await;
    }

    fn wrote(&self, polled: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        self.client.activity.is_blocked.store(polled.is_pending(), Ordering::Relaxed);
        if let Poll::Ready(Ok(count)) = polled {
            self.counters.traffic.back.fetch_add(count as u64, Ordering::Relaxed);
        }
        polled
    }
}

impl AsyncRead for Io {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, space: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = space.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, space))?;
        self.counters.traffic.forth.fetch_add((space.filled().len() - before) as u64, Ordering::Relaxed);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Io {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.wrote(polled)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write_vectored(cx, parts);
        self.wrote(polled)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.stream).poll_flush(cx);
        self.client.activity.is_blocked.store(polled.is_pending(), Ordering::Relaxed);
        polled
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.is_shut {
            let polled = Pin::new(&mut self.stream).poll_shutdown(cx);
            self.client.activity.is_blocked.store(polled.is_pending(), Ordering::Relaxed);
            ready!(polled)?;
            self.is_shut = true;
        }
        Poll::Ready(Ok(()))
    }
}
