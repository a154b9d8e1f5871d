//! Serves the requests of one accepted connection, in HTTP/1.1 or HTTP/2.

mod abandoned;
mod downstream;
mod header_block;
mod http1;
mod http2;
mod incoming;
mod limits;
mod path_aliases;
mod protocol_errors;
mod pseudo_headers;
mod reply;
mod watchdog;

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{Fuse, OptionFuture};
use lictor_runtime::Tasks;
use lictor_runtime::transport::Boxed;
use tokio::time::{Sleep, sleep, timeout};

use super::exchange::{Client, Exchange};
use super::failure::Failure;
use super::response::{Held, ResponseBody};
use crate::head::{Head, Response};
use crate::io::copy::{self, End, Traffic};
use crate::io::socket;
use crate::io::stream::Stream;
use crate::telemetry::metrics::Counters;
use downstream::{Downstream, Lent};
pub(crate) use incoming::Incoming;
pub(crate) use limits::ClientLimits;

/// The largest request head unless `max_request_headers_kb` is set; Envoy's default.
pub(crate) const HEAD_MAX: usize = 60 * 1024;
/// The largest window, so that unread streams cannot stall the others.
pub(super) const CONNECTION_WINDOW: u32 = (1 << 31) - 1;
/// The most bytes that are queued for sending, per HTTP/2 stream.
pub(super) const SEND_BUFFER: usize = 64 * 1024;
/// The streams whose frames h2 ignores for a second after their reset. For others it sends a reset for each frame, which
/// both ends count as an attack, and a request's trailers end the connection.
pub(super) const RESET_STREAMS_MAX: usize = 4096;
/// Timeout for a request head, from its first byte.
const HEAD_TIMEOUT: Duration = Duration::from_secs(30);
pub(super) const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// The future of a response.
pub(crate) type Responding = Boxed<'static, Result<Response<ResponseBody>, h2::Error>>;

/// Responds to the requests of one connection.
pub(crate) trait Handler: Send + Sync {
    /// Responds to one request.
    fn handle(self: Arc<Self>, head: Head, body: Incoming, client: Arc<Client>) -> Responding;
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
/// A timer that only some connections have. Boxed, so that the others stay small.
type Timer = Option<Pin<Box<Sleep>>>;

impl Server {
    /// Serves `stream` until it closes. After `closing`, requests in progress finish and no other begins. A connection
    /// that does not end cleanly is reset, also when this future is dropped.
    pub(crate) async fn serve(self, stream: Stream, closing: Boxed<'_, ()>) {
        socket::reset_on_drop(stream.socket());
        let mut closing = closing.fuse();
        let mut io = Downstream::new(stream, Arc::clone(&self.counters));
        let mut idle: Timer = self.client.idle_timeout.map(|it| Box::pin(sleep(it)));
        let is_http2 = tokio::select! {
            biased;
            is_http2 = has_preface(&mut io.stream) => Some(is_http2),
            () = &mut closing => None,
            Some(()) = OptionFuture::from(idle.as_mut()) => None,
        };
        match is_http2 {
            Some(true) => Box::pin(self.http2(io, &mut closing)).await,
            Some(false) => self.http1(io, idle, &mut closing).await,
            None => Box::pin(Lent(&io.into()).close()).await,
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
    async fn run(mut self, mut client: Lent<'_>, counters: &Counters) {
        let traffic = Traffic::default();
        let totals = || (traffic.forth.load(Ordering::Relaxed), traffic.back.load(Ordering::Relaxed));
        let exchange = &self.exchange;
        let silence = async {
            let Some(limit) = exchange.timeouts().idle else { return std::future::pending().await };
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

        let tracked = counters.byte_streams.track();
        let (end, _) =
            copy::copy_counted(&mut client, &mut self.server, &[&traffic], Some(tracked.turn()), pin!(cancelled)).await;
        match end {
            End::Finished => socket::end_on_drop(client.0.lock().stream.socket()),
            End::Broken(_) | End::Cancelled => socket::reset_on_drop(self.server.socket()),
        }
        let mut outcome = exchange.outcome();
        (outcome.received, outcome.sent) = totals();
    }
}
