//! Serves the requests of one accepted connection, in HTTP/1.1 or HTTP/2.

mod downstream;
mod http1;
mod incoming;
mod protocol_errors;
mod pseudo_headers;
mod reply;

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::Fuse;
use hyper::http::request::Parts;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use lictor_runtime::Tasks;
use lictor_runtime::transport::Boxed;
use tokio::time::{sleep, timeout};

use super::batch::Batch;
use super::exchange::{Client, Exchange};
use super::failure::Failure;
use super::http1::TOO_LARGE;
use super::message::Refused;
use super::response::{Held, ResponseBody};
use crate::io::copy::{self, End, Traffic};
use crate::io::socket;
use crate::io::stream::Stream;
use crate::telemetry::metrics::Counters;
use crate::telemetry::span::StreamExecutor;
use downstream::{Downstream, Lent};
pub(crate) use incoming::Incoming;
use protocol_errors::ProtocolErrors;
use pseudo_headers::PseudoHeaders;

/// The largest request head unless `max_request_headers_kb` is set; Envoy's default.
pub(crate) const HEAD_MAX: usize = 60 * 1024;
/// The most concurrent HTTP/2 streams per connection.
const STREAMS_MAX: u32 = 1024;
/// The HTTP/2 flow control window of a stream.
pub(super) const STREAM_WINDOW: u32 = 256 * 1024;
/// The largest window, so that unread streams cannot stall the others. h2 also derives its budget for small frames
/// from it, and ends a connection that exceeds that.
pub(super) const CONNECTION_WINDOW: u32 = (1 << 31) - 1;
/// h2's own limit on a request head, unless the proxy's is larger. Its refusal names no cause, and a head far beyond
/// it ends the connection with all its streams.
const HEADER_LIST_MAX: usize = 256 * 1024;
/// The most streams that were reset before they were accepted: a limit against the rapid reset attack. One pooled
/// connection carries the cancellations of many clients.
const PENDING_RESETS_MAX: usize = 16 * STREAMS_MAX as usize;
/// The most bytes that are queued for sending, per HTTP/2 stream.
pub(super) const SEND_BUFFER: usize = 64 * 1024;
/// Timeout for a request head, from its first byte.
const HEAD_TIMEOUT: Duration = Duration::from_secs(30);
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// The future of a response.
pub(crate) type Responding = Boxed<'static, Result<Response<ResponseBody>, h2::Error>>;

/// Responds to the requests of one connection.
pub(crate) trait Handler: Send + Sync {
    /// Responds to one request.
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

/// An upgraded connection whose 101 is on its way to the client.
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
        let mut io = Downstream::new(stream, Arc::clone(&self.counters));
        let is_http2 = tokio::select! {
            biased;
            is_http2 = has_preface(&mut io.stream) => is_http2,
            () = &mut closing => return Box::pin(Lent(&io.into()).close()).await,
        };
        if is_http2 { Box::pin(self.http2(io, &mut closing)).await } else { self.http1(io, &mut closing).await }
    }

    async fn http2(&self, mut io: Downstream, closing: &mut Closing<'_>) {
        // HTTP/2 marks the end of each message itself, so a truncated one cannot look complete.
        socket::end_on_drop(io.stream.socket());
        io.filter = Some(Box::new((PseudoHeaders::new(), ProtocolErrors::default())));
        let mut builder = http2::Builder::new(StreamExecutor(self.tasks.clone()));
        builder.initial_stream_window_size(STREAM_WINDOW).initial_connection_window_size(CONNECTION_WINDOW);
        builder.max_concurrent_streams(STREAMS_MAX).max_send_buf_size(SEND_BUFFER).auto_date_header(false);
        builder.max_header_list_size(self.head_max.max(HEADER_LIST_MAX) as u32);
        // h2 counts its own resets for a connection's lifetime, and frames in flight after a cancellation cause them.
        builder.max_pending_accept_reset_streams(PENDING_RESETS_MAX).max_local_error_reset_streams(None);
        let service = service_fn(|mut request: Request<hyper::body::Incoming>| {
            let headers: usize = request.headers().iter().map(|(name, it)| name.as_str().len() + it.len()).sum();
            if headers + request.uri().path_and_query().map_or(0, |it| it.as_str().len()) > self.head_max {
                request.extensions_mut().insert(Refused(TOO_LARGE));
            }
            let (head, body) = request.into_parts();
            Arc::clone(&self.handler).handle(head, Incoming::Http2(body), Arc::clone(&self.client))
        });
        let (io, batch) = Batch::pair(io);
        let mut connection = pin!(builder.serve_connection(TokioIo::new(io), service));
        let serving = pin!(async {
            loop {
                tokio::select! {
                    biased;
                    ended = &mut connection => break ended,
                    () = &mut *closing => connection.as_mut().graceful_shutdown(),
                }
            }
        });
        if let Err(error) = batch.drive(serving).await.and_then(|ended| ended.map_err(std::io::Error::other)) {
            tracing::debug!(client = %self.client.remote, %error, "HTTP/2 connection failed");
        }
    }
}

/// Whether a connection starts with HTTP/2's preface. One that ends or stalls before it does is left to HTTP/1.
async fn has_preface(stream: &mut Stream) -> bool {
    if stream.peeked().is_empty() && !stream.peek_more().await.unwrap_or(false) {
        return false;
    }
    let is_undecided = |bytes: &[u8]| bytes.len() < HTTP2_PREFACE.len() && HTTP2_PREFACE.starts_with(bytes);
    let deciding = async { while is_undecided(stream.peeked()) && stream.peek_more().await.unwrap_or(false) {} };
    Box::pin(timeout(HEAD_TIMEOUT, deciding)).await.is_ok() && stream.peeked().starts_with(HTTP2_PREFACE)
}

impl Drop for Server {
    fn drop(&mut self) {
        // A tunnel refers to its client, so one that never started would keep both alive.
        let tunnel = self.client.activity.tunnel.lock().take();
        drop(tunnel);
    }
}

impl Tunnel {
    /// Copies bytes until both sides close, intentions deny the request, or its idle timeout expires.
    async fn run(mut self, mut client: Lent<'_>) {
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
            End::Finished => socket::end_on_drop(client.0.lock().stream.socket()),
            End::Broken(_) | End::Cancelled => socket::reset_on_drop(self.server.socket()),
        }
        let mut outcome = exchange.outcome();
        (outcome.received, outcome.sent) = totals();
    }
}
