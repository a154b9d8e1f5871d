//! The HTTP server: accepts connections, enforces connection limits and shuts down gracefully.
//!
//! Invariants
//! - Connections are limited per client address (configurable) and in total ([`CONNECTIONS_MAX`]). An excess connection
//!   gets a 429 or 503 that names the limit, and is closed.
//! - A connection is closed if it idles too long, sends its request headers too slowly, or stops reading its response
//!   ([`timeouts`]).
//! - All connections from one address share one fair-queuing source ([`lictor_rpc::limits::fair_queue`]).
//! - On shutdown, in-flight requests get [`DRAIN_LIMIT`] to finish. Blocking queries are dropped after that.

mod handshake_log;
pub(crate) mod read_ahead;
pub(crate) mod timeouts;
pub(crate) mod unix;
mod unread_body;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use futures_util::FutureExt;
use hyper::ext::ReasonPhrase;
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::graceful::GracefulConnection;
use lictor_agent_core::client_address::ClientAddress;
use lictor_agent_core::listener_tls::{ActiveTls, VirtualHost};
use lictor_rpc::limits::fair_queue::Source;
use lictor_runtime::transport::{Boxed, Duplex};
use lictor_runtime::{AcceptFailures, Stream, Tasks, Within};
use parking_lot::Mutex;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpListener;
use tokio::time::{sleep, timeout};
use tokio_rustls::LazyConfigAcceptor;
use tower::ServiceExt;

use read_ahead::ReadAhead;
use timeouts::{IDLE_LIMIT, Timeouts, WriteTimeout};
use unread_body::DrainOnDrop;

/// Read buffer size as a multiple of the header limit, so that oversized headers can get a proper error.
const HEADS_BUFFERED: usize = 2;
/// The start of the HTTP/2 preface. No HTTP/1 method starts with it.
const HTTP2: &[u8; 3] = b"PRI";
/// Requests at once on one HTTP/2 connection.
const STREAMS_MAX: u32 = 256;
/// The most HTTP/2 streams that a client may cancel before they are accepted, as happens while the server is paused.
const PENDING_RESETS_MAX: usize = 1024;
/// HTTP/2 keepalive interval. A client with a watch may be silent for hours.
const PING_AFTER: Duration = Duration::from_secs(60);
/// Grace period for in-flight requests on shutdown.
const DRAIN_LIMIT: Duration = Duration::from_secs(1);
/// Maximum connections across all clients.
const CONNECTIONS_MAX: usize = 16_384;
/// `TCP_NOTSENT_LOWAT`. By default the kernel buffers megabytes and reports the socket writable only after a third has
/// drained, so a slow reader would look stalled.
#[cfg(target_os = "linux")]
const UNSENT_BYTES: u32 = 256 * 1024;
/// Buffer size of an in-process connection.
const WITHIN_BYTES: usize = 64 * 1024;

/// A raw HTTP response that closes the connection. Each line in `headers` must end with CRLF.
pub(crate) fn closing_response(status: &str, headers: &str, message: &str) -> String {
    format!("HTTP/1.1 {status}\r\nContent-Type: text/plain\r\n{headers}Connection: close\r\n\r\n{message}\n")
}

/// The raw response to a connection over the limit.
pub(crate) fn too_many(status: &str, message: &str) -> String {
    closing_response(status, "Retry-After: 1\r\n", message)
}

/// Connection limits. They are read for each new connection, so a reload takes effect.
#[derive(Clone, Copy, Debug)]
pub struct ConnectionLimits {
    /// Maximum connections per client address; 0 means unlimited.
    pub per_client: usize,
    /// Maximum size of the request line and headers, in bytes.
    pub head_bytes: usize,
    /// How long a TLS handshake may take.
    pub handshake: Duration,
}

/// A type-erased request handler. Clones share it.
#[derive(Clone)]
pub struct Answers(Arc<dyn Fn(Request) -> Boxed<'static, Response> + Send + Sync>, Option<Arc<dyn VirtualHost>>);

impl Answers {
    /// Wraps a handler function.
    pub fn new<F>(handler: impl Fn(Request) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Response> + Send + 'static,
    {
        Self(Arc::new(move |request| Box::pin(handler(request))), None)
    }

    /// Leaves the TLS connections with the server name of `host` to it.
    #[doc(hidden)]
    #[must_use]
    pub fn with_host(self, host: Option<Arc<dyn VirtualHost>>) -> Self {
        Self(self.0, host)
    }

    /// Handles one request.
    pub fn answer(&self, request: Request) -> Boxed<'static, Response> {
        (self.0)(request)
    }
}

impl From<Router> for Answers {
    fn from(router: Router) -> Self {
        Self::new(move |request| router.clone().oneshot(request).map(|Ok(response)| response))
    }
}

/// Returns the current connection limits.
pub type ActiveLimits = Arc<dyn Fn() -> ConnectionLimits + Send + Sync>;

/// A TCP listener for the HTTP API.
pub struct HttpListener {
    /// The socket.
    pub socket: TcpListener,
    /// TLS, unless it is plain HTTP.
    pub tls: Option<ActiveTls>,
}

impl HttpListener {
    /// Listens on `address`.
    ///
    /// # Errors
    /// The address is in use, not local, or privileged. The error names it.
    pub async fn bind(address: SocketAddr, tls: Option<ActiveTls>) -> io::Result<Self> {
        let socket = lictor_runtime::listen(address)
            .map_err(|error| io::Error::new(error.kind(), format!("cannot listen for HTTP on {address}: {error}")))?;
        // Accepted sockets inherit this option. The server also works without it.
        #[cfg(target_os = "linux")]
        if let Err(error) = socket2::SockRef::from(&socket).set_tcp_notsent_lowat(UNSENT_BYTES) {
            tracing::debug!(%error, %address, "failed to set TCP_NOTSENT_LOWAT");
        }
        Ok(Self { socket, tls })
    }
}

/// Serves `handler` on every listener until `tasks` shut down.
pub fn serve(listeners: Vec<HttpListener>, handler: &Answers, limits: ActiveLimits, tasks: &Tasks) {
    let clients = Arc::new(Clients { limits, open: Mutex::default() });
    for listener in listeners {
        let (handler, clients, owner) = (handler.clone(), clients.clone(), tasks.clone());
        tasks.spawn(accept(listener, handler, clients, owner));
    }
}

/// Serves `handler` to in-process clients until `tasks` shut down, regardless of which listeners are open and who may
/// use them.
pub fn serve_within(handler: &Answers, limits: &ActiveLimits, tasks: &Tasks) -> Within {
    let (handler, limits, tasks, source) = (handler.clone(), Arc::clone(limits), tasks.clone(), Source::default());
    Within::new(move || {
        let (near, far) = tokio::io::duplex(WITHIN_BYTES);
        let client =
            Client { address: Ipv4Addr::LOCALHOST.into(), source: source.clone(), head_bytes: limits().head_bytes };
        let (handler, connection_tasks) = (handler.clone(), tasks.clone());
        tasks.spawn_to_end(async move { connection(Box::new(far), client, handler, &connection_tasks).await });
        Box::new(near)
    })
}

async fn accept(listener: HttpListener, handler: Answers, clients: Arc<Clients>, tasks: Tasks) {
    let mut failures = AcceptFailures::new("an HTTP connection");
    loop {
        let (stream, peer) = match listener.socket.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                failures.rest(&error).await;
                continue;
            }
        };
        let permit = match clients.admit(peer.ip()) {
            Ok(permit) => permit,
            Err(error) => {
                tracing::debug!(%peer, "too many HTTP connections");
                refuse(stream.into_std(), &error);
                continue;
            }
        };
        let (tls, handler, connection_tasks) = (listener.tls.clone(), handler.clone(), tasks.clone());
        tasks.spawn_to_end(async move {
            let client = Client { address: peer.ip(), source: permit.source.clone(), head_bytes: permit.head_bytes };
            let handshake = permit.handshake;
            let _permit = permit;
            // Latency matters more than full packets. The connection also works without this option.
            if let Err(error) = stream.set_nodelay(true) {
                tracing::debug!(%error, %peer, "failed to set TCP_NODELAY");
            }
            through(tls, handshake, stream, client, handler, &connection_tasks).await;
        });
    }
}

/// Writes a rejection to a connection over the limit, without blocking.
pub(crate) fn refuse(stream: io::Result<impl io::Write>, error: &str) {
    // A new socket's send buffer is empty, so this fits or the client is gone; either way the connection ends.
    if let Err(error) = stream.and_then(|mut stream| io::Write::write_all(&mut stream, error.as_bytes())) {
        tracing::debug!(%error, "failed to send connection limit response");
    }
}

/// The peer of a connection.
pub(crate) struct Client {
    pub(crate) address: IpAddr,
    pub(crate) source: Source,
    pub(crate) head_bytes: usize,
}

/// Serves one connection until it closes, after a TLS handshake if the listener uses TLS.
pub(crate) async fn through(
    tls: Option<ActiveTls>,
    handshake: Duration,
    stream: impl Duplex + 'static,
    client: Client,
    handler: Answers,
    tasks: &Tasks,
) {
    let peer = client.address;
    // Box the stream, so that the HTTP stack is not monomorphized once per stream type.
    let stream: Stream = match tls {
        None => Box::new(stream),
        // Box the handshake too, to keep the future of a long-lived connection small.
        Some(tls) => match timeout(handshake, Box::pin(accept_tls(&tls, handler.1.as_deref(), stream))).await {
            Ok(Ok((stream, None))) => stream,
            Ok(Ok((stream, Some(host)))) => {
                return tokio::select! {
                    () = host.serve(stream, peer) => {}
                    () = tasks.stopping() => {}
                };
            }
            Ok(Err(error)) => return handshake_log::failed(&error, peer),
            Err(_) => return tracing::debug!(%peer, "TLS handshake timed out"),
        },
    };
    connection(stream, client, handler, tasks).await;
}

/// Performs the handshake. Also returns `host` if the client has named it.
async fn accept_tls<'a>(
    tls: &ActiveTls,
    host: Option<&'a dyn VirtualHost>,
    stream: impl Duplex + 'static,
) -> io::Result<(Stream, Option<&'a dyn VirtualHost>)> {
    let start = LazyConfigAcceptor::new(Default::default(), stream).await?;
    let of_host = host.and_then(|host| host.tls(start.client_hello().server_name()?));
    let host = host.filter(|_| of_host.is_some());
    Ok((Box::new(start.into_stream(of_host.unwrap_or_else(|| tls.load_full())).await?), host))
}

/// Serves one connection until it closes.
pub(crate) async fn connection(stream: Stream, client: Client, handler: Answers, tasks: &Tasks) {
    let Client { address, source, head_bytes } = client;
    let buffer = head_bytes * HEADS_BUFFERED;
    let mut stream = ReadAhead::new(stream, head_bytes);
    let speaks_http2 = tokio::select! {
        speaks_http2 = stream.begins_with(HTTP2) => speaks_http2,
        () = tasks.stopping() => return,
        () = sleep(IDLE_LIMIT) => return,
    };
    let timeouts = Timeouts::default();
    let stream = TokioIo::new(timeouts.with(stream));
    let service = service_fn(move |request: http::Request<hyper::body::Incoming>| {
        let mut request = match request.version() {
            http::Version::HTTP_2 => request.map(|body| DrainOnDrop::wrap(body, tasks)),
            _ => request.map(Body::new),
        };
        request.extensions_mut().insert(ClientAddress(address));
        source.clone().works(handler.answer(request)).map(|response| Ok::<_, Infallible>(with_go_reason(response)))
    });
    let ended = match speaks_http2 {
        Ok(false) => {
            let mut http1 = http1::Builder::new();
            // `ReadAhead` detects a client's half-close, so hyper need not.
            http1.half_close(true).timer(timeouts).header_read_timeout(IDLE_LIMIT).max_buf_size(buffer);
            // Go spells header names so, and some clients compare their bytes, such as nginx's upsync module.
            http1.title_case_headers(true);
            let mut served = http1.serve_connection(stream, service);
            let pinned = Pin::new(&mut served);
            let ended = drive(pinned, tasks).await;
            if let Some(error) = ended.as_ref().err().filter(|error| error.is_parse()) {
                // Box the rare path, to keep the future of a long-lived connection small.
                let rejection = Box::pin(reject(served.into_parts().io.into_inner(), error));
                rejection.await.unwrap_or_else(|error| tracing::debug!(%error, "failed to reject a malformed request"));
            }
            ended
        }
        Ok(true) => {
            let mut http2 = http2::Builder::new(tasks.executor_to_end());
            http2
                .timer(TokioTimer::new())
                .keep_alive_interval(PING_AFTER)
                .max_concurrent_streams(STREAMS_MAX)
                .max_pending_accept_reset_streams(PENDING_RESETS_MAX)
                .max_header_list_size(u32::try_from(buffer).unwrap_or(u32::MAX));
            // Box the rare HTTP/2 path, to keep the future of a long-lived connection small.
            Box::pin(async {
                let served = pin!(http2.serve_connection(stream, service));
                tokio::select! {
                    ended = drive(served, tasks) => ended,
                    () = timeouts.with_silence() => Ok(()),
                }
            })
            .await
        }
        Err(error) => return tracing::debug!(%error, "HTTP connection closed before its first request"),
    };
    if let Err(error) = ended {
        tracing::debug!(%error, "HTTP connection closed with an error");
    }
}

/// Gives a response the reason phrase of Go's HTTP server, where hyper's differs.
fn with_go_reason(mut response: Response) -> Response {
    if response.status() == http::StatusCode::PAYLOAD_TOO_LARGE {
        response.extensions_mut().insert(ReasonPhrase::from_static(b"Request Entity Too Large"));
    }
    response
}

/// Sends the response to a malformed request, with its cause.
async fn reject(mut stream: WriteTimeout<ReadAhead<Stream>>, error: &hyper::Error) -> io::Result<()> {
    let Some(response) = stream.stream_mut().take_rejection(error) else { return Ok(()) };
    stream.write_all(response.as_bytes()).await?;
    timeout(DRAIN_LIMIT, stream.shutdown()).await?
}

/// A connection of either protocol.
type Served<'a> = Pin<&'a mut (dyn GracefulConnection<Error = hyper::Error, Output = hyper::Result<()>> + Send)>;

/// Drives a connection until it closes, or for [`DRAIN_LIMIT`] after shutdown begins.
async fn drive(mut connection: Served<'_>, tasks: &Tasks) -> hyper::Result<()> {
    // Every wakeup polls `stopping`, which takes two locks. Those of the parent are shared by all connections.
    let tasks = tasks.child();
    tokio::select! {
        ended = connection.as_mut() => return ended,
        () = tasks.stopping() => {}
    }
    connection.as_mut().graceful_shutdown();
    timeout(DRAIN_LIMIT, connection).await.unwrap_or(Ok(()))
}

/// Open connections by client address.
struct Clients {
    limits: ActiveLimits,
    open: Mutex<Open>,
}

#[derive(Default)]
struct Open {
    all: usize,
    by_address: BTreeMap<IpAddr, OfAddress>,
}

#[derive(Default)]
struct OfAddress {
    connections: usize,
    source: Source,
}

/// One connection slot, released on drop.
struct ConnectionPermit {
    clients: Arc<Clients>,
    address: IpAddr,
    source: Source,
    head_bytes: usize,
    handshake: Duration,
}

impl Clients {
    /// Admits a connection from `address`, or returns the rejection to send. A limit of 0 means unlimited, as in
    /// Consul.
    fn admit(self: &Arc<Self>, address: IpAddr) -> Result<ConnectionPermit, String> {
        let ConnectionLimits { per_client: limit, head_bytes, handshake } = (self.limits)();
        let mut open = self.open.lock();
        if open.all >= CONNECTIONS_MAX {
            let message = format!("this agent serves {CONNECTIONS_MAX} HTTP connections at once; try again later");
            return Err(too_many("503 Service Unavailable", &message));
        }
        if limit > 0 && open.by_address.get(&address).is_some_and(|of_it| of_it.connections >= limit) {
            let message = format!(
                "Your IP is issuing too many concurrent connections, please rate limit your calls (at most {limit}, \
                 limits.http_max_conns_per_client)"
            );
            return Err(too_many("429 Too Many Requests", &message));
        }
        open.all += 1;
        let of_it = open.by_address.entry(address).or_default();
        of_it.connections += 1;
        Ok(ConnectionPermit { clients: self.clone(), address, source: of_it.source.clone(), head_bytes, handshake })
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut open = self.clients.open.lock();
        open.all -= 1;
        if let Some(of_it) = open.by_address.get_mut(&self.address) {
            of_it.connections -= 1;
            if of_it.connections == 0 {
                open.by_address.remove(&self.address);
            }
        }
    }
}

/// A trivial handler for connection tests.
#[cfg(test)]
pub(crate) fn hello() -> Answers {
    Answers::new(|_| async { Response::new(Body::from("hello")) })
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;
    use tokio::net::TcpStream;

    use super::*;

    fn at_most(per_client: usize) -> ConnectionLimits {
        ConnectionLimits { per_client, head_bytes: 32 * 1024, handshake: Duration::from_secs(5) }
    }

    async fn served_connection(address: SocketAddr) -> (TcpStream, String) {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n").await.unwrap();
        let mut bytes = vec![0; 4096];
        let read = stream.read(&mut bytes).await.unwrap();
        bytes.truncate(read);
        (stream, String::from_utf8(bytes).unwrap())
    }

    #[tokio::test]
    async fn excess_connection_gets_429_until_slot_is_released() {
        let tasks = Tasks::new();
        let listener = HttpListener::bind(([127, 0, 0, 1], 0).into(), None).await.unwrap();
        let address = listener.socket.local_addr().unwrap();
        let limits = || at_most(1);
        serve(vec![listener], &hello(), Arc::new(limits), &tasks);
        let (first, message) = served_connection(address).await;
        assert!(message.starts_with("HTTP/1.1 200 OK") && message.ends_with("hello"), "{message}");
        let (_second, message) = served_connection(address).await;
        assert!(
            message.starts_with("HTTP/1.1 429 ") && message.contains("limits.http_max_conns_per_client"),
            "{message}"
        );
        assert!(message.contains("Retry-After: 1\r\n"), "{message}");
        drop(first);
        while !served_connection(address).await.1.starts_with("HTTP/1.1 200") {
            tokio::task::yield_now().await;
        }
        assert!(tasks.stop(Duration::from_secs(5)).await, "a connection outlived the order to stop");
    }

    #[tokio::test]
    async fn in_process_client_needs_no_socket() {
        let tasks = Tasks::new();
        let limits: ActiveLimits = Arc::new(|| at_most(1));
        let within = serve_within(&hello(), &limits, &tasks);
        for _ in 0..2 {
            let mut stream = within.connect();
            stream.write_all(b"GET / HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").await.unwrap();
            let mut response = String::new();
            stream.read_to_string(&mut response).await.unwrap();
            assert!(response.starts_with("HTTP/1.1 200 OK") && response.ends_with("hello"), "{response}");
        }
        assert!(tasks.stop(Duration::from_secs(5)).await);
    }

    #[test]
    fn zero_limit_means_unlimited() {
        let address = IpAddr::from([127, 0, 0, 1]);
        let admitted = |limit| {
            let limits = move || at_most(limit);
            let clients = Arc::new(Clients { limits: Arc::new(limits), open: Mutex::default() });
            let permits: Vec<_> = (0..300).map(|_| clients.admit(address)).collect();
            permits.iter().filter(|permit| permit.is_ok()).count()
        };
        assert_eq!((admitted(0), admitted(200)), (300, 200));
    }

    #[tokio::test]
    async fn bind_error_names_address() {
        let held = HttpListener::bind(([127, 0, 0, 1], 0).into(), None).await.unwrap();
        let address = held.socket.local_addr().unwrap();
        let error = HttpListener::bind(address, None).await.err().unwrap();
        assert!(error.to_string().contains(&address.to_string()), "{error}");
    }
}
