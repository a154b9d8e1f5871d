//! Pooled HTTP connections to one address.
//!
//! An HTTP/1.1 connection has no task: the request that borrows it polls it. HTTP/2 connections are shared.
//!
//! Invariants
//! - Only a connection whose exchange has finished returns to the pool.
//! - Dropping the pool closes its idle connections, and the others when their requests end.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_util::FutureExt;
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use lictor_runtime::Tasks;
use lictor_runtime::transport::Boxed;
use parking_lot::Mutex;
use tokio::io::AsyncWrite;
use tokio::time::{Instant, sleep};

use super::message::Hop;
use super::request_body::RequestBody;
use super::server::{CONNECTION_WINDOW, SEND_BUFFER, STREAM_WINDOW};
use crate::io::socket;
use crate::io::stream::Stream;
use crate::io::wake_filter::WakeFilter;

/// How often idle connections are checked. After one interval, an HTTP/1.1 connection also frees hyper's buffers.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// Idle timeout towards an application: below the keep-alive timeout of most servers, 5 s in Node.js and Apache. A
/// request that crosses the server's close would fail.
pub(crate) const APPLICATION_IDLE: Duration = Duration::from_secs(3);
/// Idle timeout towards another proxy, where a new connection costs a handshake.
pub(crate) const MESH_IDLE: Duration = Duration::from_secs(60);
/// How often a request that was not processed is sent again, without any policy.
pub(crate) const RESENDS_MAX: u32 = 2;
/// The largest response head, and with it the largest read buffer.
const RESPONSE_HEAD_MAX: usize = 64 * 1024;
/// The concurrent streams assumed until the server's settings arrive; the minimum that RFC 9113 recommends.
const INITIAL_STREAMS: usize = 100;

/// The connections to one address.
pub(crate) struct Pool {
    connections: Mutex<Connections>,
    /// Held while an HTTP/2 connection is established, so that concurrent requests share it.
    dialing: tokio::sync::Mutex<()>,
    idle_timeout: Duration,
}

#[derive(Default)]
struct Connections {
    /// Oldest first. The newest is reused first, so that surplus connections expire.
    idle: Vec<(Instant, Idle)>,
    /// Each with the time of its last use.
    shared: Vec<(Instant, Http2)>,
    has_sweeper: bool,
}

enum Idle {
    Warm(Box<Http1>),
    Cold(Stream),
}

/// A connection that is lent to one request.
pub(crate) struct Connection {
    kind: Kind,
    /// Whether it has carried a request before, so that the server may have closed it since.
    pub(crate) is_reused: bool,
}

enum Kind {
    Http1(Box<Http1>),
    Http2(Http2),
}

struct Http1 {
    sender: http1::SendRequest<RequestBody>,
    /// `None` once it has closed.
    connection: Option<http1::Connection<TokioIo<Stream>, RequestBody>>,
    wakes: WakeFilter,
    /// The stream after a 101.
    upgraded: Option<Stream>,
    pool: Weak<Pool>,
    tasks: Tasks,
}

#[derive(Clone)]
struct Http2 {
    sender: http2::SendRequest<RequestBody>,
    /// The server's limit on concurrent streams. Each request holds a reference, as does the pool.
    streams_max: Arc<AtomicUsize>,
}

/// A request that got no response.
#[derive(Debug)]
pub(crate) struct SendError {
    pub(crate) error: hyper::Error,
    /// The server has certainly not acted on it: it was never written, or HTTP/2 refused it.
    pub(crate) is_unprocessed: bool,
}

impl Pool {
    /// An empty pool that closes HTTP/1.1 connections after `idle_timeout`.
    pub(crate) fn new(idle_timeout: Duration) -> Arc<Self> {
        Arc::new(Self { connections: Mutex::default(), dialing: tokio::sync::Mutex::new(()), idle_timeout })
    }

    /// The number of idle connections, and of active ones.
    pub(crate) fn counts(self: &Arc<Self>) -> [usize; 2] {
        let connections = self.connections.lock();
        let busy = connections.shared.iter().filter(|(_, it)| it.streams() > 0).count();
        // Each connection that is in hyper has a weak reference to the pool, and so has the sweeper.
        let warm = connections.idle.iter().filter(|(_, it)| matches!(it, Idle::Warm(_))).count();
        let lent = Arc::weak_count(self).saturating_sub(warm + usize::from(connections.has_sweeper));
        [connections.idle.len() + connections.shared.len() - busy, busy + lent]
    }

    /// A pooled connection, if there is one.
    pub(crate) fn take(self: &Arc<Self>, hop: Hop, tasks: &Tasks) -> Option<Connection> {
        let kind = match hop {
            Hop::Http2 => {
                let mut connections = self.connections.lock();
                connections.shared.retain(|(_, it)| !it.sender.is_closed());
                let mut shared = connections.shared.iter_mut();
                let (used, http2) = shared.find(|(_, it)| it.streams() < it.streams_max.load(Ordering::Relaxed))?;
                *used = Instant::now();
                Kind::Http2(http2.clone())
            }
            Hop::Http1 => loop {
                let (_, mut idle) = self.connections.lock().idle.pop()?;
                if idle.is_open() {
                    break Kind::Http1(match idle {
                        Idle::Warm(http1) => http1,
                        Idle::Cold(stream) => self.http1(stream, tasks).ok()?,
                    });
                }
            },
        };
        Some(Connection { kind, is_reused: true })
    }

    /// A new connection from `dial`, or the HTTP/2 connection that another request has just established.
    pub(crate) async fn connect(
        self: &Arc<Self>,
        hop: Hop,
        dial: Boxed<'_, io::Result<Stream>>,
        tasks: &Tasks,
    ) -> io::Result<Connection> {
        if hop == Hop::Http1 {
            return Ok(Connection { kind: Kind::Http1(self.http1(dial.await?, tasks)?), is_reused: false });
        }
        let _dialing = self.dialing.lock().await;
        if let Some(connection) = self.take(hop, tasks) {
            return Ok(connection);
        }
        let mut builder = http2::Builder::new(tasks.executor());
        builder.initial_stream_window_size(STREAM_WINDOW).initial_connection_window_size(CONNECTION_WINDOW);
        builder.initial_max_send_streams(INITIAL_STREAMS).max_send_buf_size(SEND_BUFFER);
        builder.max_header_list_size(RESPONSE_HEAD_MAX as u32);
        // No pings: an older sidecar passes them to the application, and gRPC servers disconnect for frequent ones.
        let (sender, mut connection) = builder.handshake(TokioIo::new(dial.await?)).await.map_err(io::Error::other)?;
        let http2 = Http2 { sender, streams_max: Arc::new(AtomicUsize::new(INITIAL_STREAMS)) };
        let streams_max = Arc::downgrade(&http2.streams_max);
        tasks.spawn(poll_fn(move |cx| {
            // Requests report the connection's errors.
            let polled = Pin::new(&mut connection).poll(cx).map(drop);
            if let Some(streams_max) = streams_max.upgrade() {
                streams_max.store(connection.current_max_send_streams().max(1), Ordering::Relaxed);
            }
            polled
        }));
        self.put(tasks, |connections| connections.shared.push((Instant::now(), http2.clone())));
        Ok(Connection { kind: Kind::Http2(http2), is_reused: false })
    }

    fn http1(self: &Arc<Self>, stream: Stream, tasks: &Tasks) -> io::Result<Box<Http1>> {
        let mut builder = http1::Builder::new();
        builder.max_buf_size(RESPONSE_HEAD_MAX).preserve_header_case(true).writev(true);
        // HTTP/1.1 has no handshake, so this is ready at once.
        let handshake = builder.handshake(TokioIo::new(stream)).now_or_never().ok_or(io::ErrorKind::WouldBlock)?;
        let (sender, connection) = handshake.map_err(io::Error::other)?;
        let (pool, tasks) = (Arc::downgrade(self), tasks.clone());
        Ok(Box::new(Http1 {
            sender,
            connection: Some(connection),
            wakes: WakeFilter::new(),
            upgraded: None,
            pool,
            tasks,
        }))
    }

    /// Adds a connection, and starts the sweeper unless it runs.
    fn put(self: &Arc<Self>, tasks: &Tasks, add: impl FnOnce(&mut Connections)) {
        let mut connections = self.connections.lock();
        add(&mut connections);
        if !std::mem::replace(&mut connections.has_sweeper, true) {
            let pool = Arc::downgrade(self);
            tasks.spawn(async move {
                loop {
                    sleep(SWEEP_INTERVAL).await;
                    if !pool.upgrade().is_some_and(|pool| pool.sweep(Instant::now())) {
                        return;
                    }
                }
            });
        }
    }

    /// Closes dead and expired connections. Returns whether any remain.
    fn sweep(&self, now: Instant) -> bool {
        let mut connections = self.connections.lock();
        let remaining = std::mem::take(&mut connections.idle).into_iter().filter_map(|(since, mut idle)| {
            let age = now.duration_since(since);
            if !idle.is_open() {
                return None;
            }
            if age < SWEEP_INTERVAL {
                return Some((since, idle));
            }
            let mut stream = idle.into_stream()?;
            if age + SWEEP_INTERVAL > self.idle_timeout {
                // Best effort: without TLS's close_notify, the peer takes the close for an error.
                let _ = Pin::new(&mut stream).poll_shutdown(&mut Context::from_waker(Waker::noop()));
                return None;
            }
            Some((since, Idle::Cold(stream)))
        });
        connections.idle = remaining.collect();
        // HTTP/2 closes without losing requests, so the application's short timeout does not apply.
        let is_needed = |(used, it): &(Instant, Http2)| it.streams() > 0 || now.duration_since(*used) < MESH_IDLE;
        connections.shared.retain(|shared| !shared.1.sender.is_closed() && is_needed(shared));
        connections.has_sweeper = !connections.idle.is_empty() || !connections.shared.is_empty();
        connections.has_sweeper
    }
}

impl Idle {
    /// False once the server has closed the connection or sent anything. Costs no system call unless it has.
    fn is_open(&mut self) -> bool {
        let cx = &mut Context::from_waker(Waker::noop());
        match self {
            Self::Warm(http1) => {
                http1.drive(cx);
                http1.connection.is_some()
            }
            Self::Cold(stream) => stream.poll_peek_more(cx).is_pending(),
        }
    }

    fn into_stream(self) -> Option<Stream> {
        match self {
            Self::Warm(http1) => http1.connection.map(|it| it.into_parts().io.into_inner()),
            Self::Cold(stream) => Some(stream),
        }
    }
}

impl Http1 {
    /// Moves bytes in both directions. The response and its body report errors.
    fn drive(&mut self, cx: &mut Context<'_>) {
        let Some(connection) = &mut self.connection else { return };
        let Poll::Ready(ended) = self.wakes.poll(cx, |cx| connection.poll_without_shutdown(cx)) else { return };
        // Dropping hyper's state fails whatever still waits for it.
        if let Some(parts) = self.connection.take().filter(|_| ended.is_ok()).map(http1::Connection::into_parts) {
            let mut stream = parts.io.into_inner();
            stream.unread(&parts.read_buf);
            self.upgraded = Some(stream);
        }
    }
}

impl Http2 {
    fn streams(&self) -> usize {
        Arc::strong_count(&self.streams_max) - 1
    }
}

impl Connection {
    pub(super) fn is_http2(&self) -> bool {
        matches!(self.kind, Kind::Http2(_))
    }

    /// Lets the server leave an HTTP/1.1 connection unread for any time. Call it before sending.
    pub(crate) fn tolerate_stalls(&mut self) {
        let Kind::Http1(http1) = &mut self.kind else { return };
        let Some(pool) = http1.pool.upgrade() else { return };
        // hyper lends the socket only by giving it up. Without a connection, the request fails as unprocessed.
        let Some(stream) = http1.connection.take().map(|it| it.into_parts().io.into_inner()) else { return };
        socket::limit_unacknowledged(stream.socket(), None);
        if let Ok(renewed) = pool.http1(stream, &http1.tasks) {
            *http1 = renewed;
        }
    }

    /// Sends `request` and waits for the response head.
    pub(crate) async fn send(&mut self, request: Request<RequestBody>) -> Result<Response<Incoming>, SendError> {
        let sent = match &mut self.kind {
            Kind::Http2(http2) => http2.sender.try_send_request(request).await,
            Kind::Http1(http1) => {
                let mut response = pin!(http1.sender.try_send_request(request));
                poll_fn(|cx| {
                    http1.drive(cx);
                    // Only `drive` completes the response, so a wake-up from it would poll this task again for nothing.
                    response.as_mut().poll(&mut Context::from_waker(Waker::noop()))
                })
                .await
            }
        };
        sent.map_err(|mut error| {
            let is_unwritten = error.take_message().is_some();
            let error = error.into_error();
            SendError { is_unprocessed: is_unwritten || is_refused(&error), error }
        })
    }

    /// Lets an HTTP/1.1 connection make progress.
    pub(super) fn drive(&mut self, cx: &mut Context<'_>) {
        if let Kind::Http1(http1) = &mut self.kind {
            http1.drive(cx);
        }
    }

    /// Returns the connection to its pool after a complete response, unless the request is still being sent.
    pub(super) fn release(self) {
        let Kind::Http1(mut http1) = self.kind else { return };
        // Dropping the response's body wakes the connection, which is no longer this task's concern.
        http1.wakes.detach();
        if !http1.sender.is_ready() {
            http1.drive(&mut Context::from_waker(Waker::noop()));
        }
        if let Some(pool) = http1.pool.upgrade().filter(|_| http1.connection.is_some() && http1.sender.is_ready()) {
            let tasks = http1.tasks.clone();
            pool.put(&tasks, |connections| connections.idle.push((Instant::now(), Idle::Warm(http1))));
        }
    }

    /// The raw stream after a 101 response.
    pub(super) async fn upgraded(self) -> Option<Stream> {
        let Kind::Http1(mut http1) = self.kind else { return None };
        poll_fn(|cx| {
            http1.drive(cx);
            if http1.connection.is_some() { Poll::Pending } else { Poll::Ready(http1.upgraded.take()) }
        })
        .await
    }
}

impl SendError {
    /// Whether the peer stopped acknowledging, as a host does that is cut off.
    pub(crate) fn is_silence(&self) -> bool {
        let source = std::error::Error::source(&self.error);
        let io =
            source.and_then(|it| it.downcast_ref::<io::Error>().or_else(|| it.downcast_ref::<h2::Error>()?.get_io()));
        io.is_some_and(|it| matches!(it.kind(), io::ErrorKind::TimedOut | io::ErrorKind::HostUnreachable))
    }
}

/// Whether an HTTP/2 server has declared that it did not process the stream (RFC 9113, section 8.7).
fn is_refused(error: &hyper::Error) -> bool {
    let source = std::error::Error::source(error).and_then(|it| it.downcast_ref::<h2::Error>());
    source.is_some_and(|it| {
        it.is_remote()
            && (it.reason() == Some(h2::Reason::REFUSED_STREAM)
                || it.is_go_away() && it.reason() == Some(h2::Reason::NO_ERROR))
    })
}
