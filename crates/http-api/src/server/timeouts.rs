//! Connection timeouts: idle, request header and write.
//!
//! Clients pool connections. Closing one just as a request is in flight fails that request, and a client cannot retry
//! it unless it is idempotent. So the idle timeout is long, and the short header timeout starts only with a request's
//! first byte.
//!
//! An unread response stays in memory, so a client must keep reading. The kernel reports the socket writable only about
//! every 200 kB, so a client that reads less than about 7 kB/s can look stalled. The write timeout does not run while a
//! query blocks. An HTTP/2 client can stall one stream and keep reading others; that response is only charged to the
//! memory budget ([`lictor_rpc::limits::fair_queue`]), unless it is shared.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use hyper::rt::{Sleep, Timer};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Idle timeout, before the first request and between requests. It exceeds the longest blocking query, and is not a
/// round number so that it does not race a client's timeout.
pub(crate) const IDLE_LIMIT: Duration = Duration::from_secs(660);
/// Timeout for the request headers, from their first byte.
const HEAD_LIMIT: Duration = Duration::from_secs(10);
/// Timeout for a write that makes no progress.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
/// Length of the HTTP/2 preface. Fewer bytes cannot be a request.
const PREFACE_BYTES: u64 = 24;

/// The timeout state of one connection.
#[derive(Clone, Default)]
pub(crate) struct Timeouts(Arc<State>);

#[derive(Default)]
struct State {
    bytes_received: AtomicU64,
    /// Whether hyper has already waited for a request's headers.
    has_waited: AtomicBool,
    /// The timer of every request's headers. Postponing a timer takes no lock, whereas starting or dropping one takes
    /// a lock that all workers share.
    timer: Mutex<Option<Pin<Box<tokio::time::Sleep>>>>,
}

impl Timeouts {
    /// Wraps `stream` to count received bytes and to enforce the write timeout.
    pub(crate) fn with<S>(&self, stream: S) -> WriteTimeout<S> {
        WriteTimeout { stream, state: Arc::clone(&self.0), limit: None }
    }

    /// Completes after the idle timeout if the client has not sent a full preface by then.
    pub(crate) async fn with_silence(&self) {
        tokio::time::sleep(IDLE_LIMIT).await;
        if self.0.bytes_received.load(Ordering::Relaxed) >= PREFACE_BYTES {
            std::future::pending().await
        }
    }
}

/// The timer for hyper's header timeout, which hyper starts as soon as the previous request completes.
impl Timer for Timeouts {
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Sleep>> {
        self.sleep_until(self.now() + duration)
    }

    fn sleep_until(&self, deadline: Instant) -> Pin<Box<dyn Sleep>> {
        // Protocol detection has already read the start of the first request.
        let is_first = !self.0.has_waited.swap(true, Ordering::Relaxed);
        let before = if is_first { 0 } else { self.0.bytes_received.load(Ordering::Relaxed) };
        Box::pin(Waiting { state: Arc::clone(&self.0), before: Some(before), deadline: deadline.into() })
    }

    fn now(&self) -> Instant {
        tokio::time::Instant::now().into()
    }
}

/// The timeout for one request's headers.
struct Waiting {
    state: Arc<State>,
    /// Bytes received before this request; `None` once the request has started.
    before: Option<u64>,
    deadline: tokio::time::Instant,
}

impl Sleep for Waiting {}

impl Future for Waiting {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        if self.before.is_some_and(|before| before < self.state.bytes_received.load(Ordering::Relaxed)) {
            self.before = None;
            self.deadline = tokio::time::Instant::now() + HEAD_LIMIT;
        }
        let mut timer = self.state.timer.lock();
        let timer = timer.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(self.deadline)));
        if timer.deadline() != self.deadline {
            timer.as_mut().reset(self.deadline);
        }
        timer.as_mut().poll(context)
    }
}

/// A stream with a write timeout.
pub(crate) struct WriteTimeout<S> {
    stream: S,
    state: Arc<State>,
    /// Set while a write is pending.
    limit: Option<Pin<Box<tokio::time::Sleep>>>,
}

impl<S> WriteTimeout<S> {
    pub(crate) fn stream_mut(&mut self) -> &mut S {
        &mut self.stream
    }

    /// Passes a write's result through, or fails once the write has been pending too long.
    fn in_time<T>(&mut self, written: Poll<io::Result<T>>, context: &mut Context<'_>) -> Poll<io::Result<T>> {
        if written.is_ready() {
            self.limit = None;
            return written;
        }
        let limit = self.limit.get_or_insert_with(|| Box::pin(tokio::time::sleep(WRITE_TIMEOUT)));
        ready!(limit.as_mut().poll(context));
        let text = format!("write timed out: the client read nothing for {} s", WRITE_TIMEOUT.as_secs());
        Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, text)))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for WriteTimeout<S> {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = into.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(context, into);
        self.state.bytes_received.fetch_add((into.filled().len() - before) as u64, Ordering::Relaxed);
        read
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for WriteTimeout<S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.in_time(written, context)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(context, parts);
        self.in_time(written, context)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let written = Pin::new(&mut self.stream).poll_flush(context);
        self.in_time(written, context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let written = Pin::new(&mut self.stream).poll_shutdown(context);
        self.in_time(written, context)
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use axum::body::Body;
    use axum::response::Response;
    use lictor_rpc::limits::fair_queue::Source;
    use lictor_runtime::Tasks;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
    use tokio::time::Instant;

    use super::*;
    use crate::server::{Answers, Client, connection, hello};

    const REQUEST: &[u8] = b"PUT / HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\nhi";

    fn client() -> Client {
        Client { address: IpAddr::from([127, 0, 0, 1]), source: Source::default(), head_bytes: 4096 }
    }

    fn connect(tasks: &Tasks) -> DuplexStream {
        let (ours, theirs) = tokio::io::duplex(4096);
        let (client, owner) = (client(), tasks.clone());
        tasks.spawn(async move { connection(Box::new(theirs), client, hello(), &owner).await });
        ours
    }

    async fn send_request(stream: &mut DuplexStream) {
        stream.write_all(REQUEST).await.unwrap();
        let mut response = [0; 1024];
        let read = stream.read(&mut response).await.unwrap();
        assert!(response[..read].starts_with(b"HTTP/1.1 200") && response[..read].ends_with(b"hello"));
    }

    async fn closed_after(stream: &mut DuplexStream) -> Duration {
        let begun = Instant::now();
        let read = stream.read(&mut [0; 1024]).await;
        assert!(!matches!(read, Ok(1..)), "{read:?}");
        begun.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn idle_connection_stays_open_but_partial_headers_time_out() {
        let tasks = Tasks::new();
        let mut stream = connect(&tasks);
        for _ in 0..3 {
            send_request(&mut stream).await;
            tokio::time::sleep(Duration::from_secs(600)).await;
        }
        stream.write_all(&REQUEST[..20]).await.unwrap();
        tokio::time::sleep(Duration::from_secs(8)).await;
        stream.write_all(&REQUEST[20..21]).await.unwrap();
        assert_eq!(closed_after(&mut stream).await.as_secs(), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn header_timeout_of_one_request_does_not_apply_to_the_next() {
        let tasks = Tasks::new();
        let mut stream = connect(&tasks);
        stream.write_all(b"GET / HTTP/1.1\r\n").await.unwrap();
        tokio::time::sleep(Duration::from_secs(5)).await;
        stream.write_all(b"Host: x\r\n\r\n").await.unwrap();
        assert_ne!(stream.read(&mut [0; 1024]).await.unwrap(), 0);
        assert_eq!(closed_after(&mut stream).await.as_secs(), IDLE_LIMIT.as_secs());
    }

    #[tokio::test(start_paused = true)]
    async fn unresponsive_http2_client_is_disconnected() {
        let tasks = Tasks::new();
        let mut stream = connect(&tasks);
        // The preface and an empty SETTINGS frame.
        stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await.unwrap();
        let ended = async { while matches!(stream.read(&mut [0; 1024]).await, Ok(1..)) {} };
        assert!(tokio::time::timeout(IDLE_LIMIT, ended).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn requests_that_time_out_during_a_pause_leave_their_connection_open() {
        let tasks = Tasks::new();
        let mut stream = connect(&tasks);

        // The preface, SETTINGS, and sixty requests with their resets: all that a paused server finds in its socket.
        let mut frames = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0".to_vec();
        for id in (1..120).step_by(2) {
            frames.extend([0, 0, 3, 1, 5, 0, 0, 0, id, 0x82, 0x86, 0x84]);
            frames.extend([0, 0, 4, 3, 0, 0, 0, 0, id, 0, 0, 0, 8]);
        }
        stream.write_all(&frames).await.unwrap();

        let mut received = Vec::new();
        let closed = tokio::time::timeout(Duration::from_secs(5), stream.read_to_end(&mut received)).await;
        assert!(closed.is_err(), "{}", received.escape_ascii());
    }

    #[tokio::test(start_paused = true)]
    async fn silent_connection_times_out() {
        let tasks = Tasks::new();
        let mut idle = connect(&tasks);
        send_request(&mut idle).await;
        assert_eq!(closed_after(&mut idle).await.as_secs(), IDLE_LIMIT.as_secs());
        for (beginning, limit) in [(&b""[..], IDLE_LIMIT), (b"P", IDLE_LIMIT), (&REQUEST[..20], HEAD_LIMIT)] {
            let mut stream = connect(&tasks);
            stream.write_all(beginning).await.unwrap();
            assert_eq!(closed_after(&mut stream).await.as_secs(), limit.as_secs(), "{beginning:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_reader_times_out_but_slow_or_blocked_reader_does_not() {
        let (tasks, begun) = (Tasks::new(), Instant::now());
        let (mut ours, theirs) = tokio::io::duplex(4096);
        let handler = Answers::new(|_| async {
            // A blocking read.
            tokio::time::sleep(Duration::from_secs(300)).await;
            Response::new(Body::from(vec![b'x'; 1024 * 1024]))
        });
        let served = async {
            connection(Box::new(theirs), client(), handler, &tasks).await;
            begun.elapsed()
        };
        let reader = async {
            ours.write_all(REQUEST).await.unwrap();
            for _ in 0..3 {
                ours.read_exact(&mut [0; 1000]).await.unwrap();
                tokio::time::sleep(Duration::from_secs(25)).await;
            }
            ours.read_exact(&mut [0; 1000]).await.unwrap();
        };
        let (ended, ()) = tokio::join!(served, reader);
        assert_eq!(ended.as_secs(), 300 + 3 * 25 + WRITE_TIMEOUT.as_secs());
    }
}
