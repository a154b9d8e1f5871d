//! One client connection: from its first bytes to its listener, and how it ends when that listener does.

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::client_hello::{self, ClientHello, HelloError};
use super::listeners::{Listener, Listeners, Mode, Transport};
use super::port::Port;
use super::proxy_protocol::{self, ProxyHeaderError};
use super::requests::{Requests, Session};
use crate::http::exchange::Client;
use crate::http::server::{ClientLimits, HEAD_MAX, Server};
use crate::inbound::Phase;
use crate::io::memory::{self, Pressure};
use crate::io::socket;
use crate::io::stream::{ReadAhead, Stream};
use crate::io::wake_filter::when_woken;
use crate::telemetry::count;

/// The timeout for the PROXY protocol header, the ClientHello and the handshake together.
pub(super) const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a TCP listener waits for an optional PROXY protocol header.
const OPTIONAL_HEADER_WAIT: Duration = Duration::from_secs(1);
/// How long a connection may outlive its listener.
pub(super) const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);
/// The TLS record of the fatal alert `unrecognized_name`.
const UNRECOGNIZED_NAME: [u8; 7] = [21, 3, 3, 0, 2, 2, 112];

/// Why a connection reaches no listener.
#[derive(Debug, thiserror::Error)]
enum OpenError {
    #[error(transparent)]
    ProxyHeader(#[from] ProxyHeaderError),
    #[error(transparent)]
    Hello(#[from] HelloError),
    #[error("no listener serves the name {0:?}")]
    NoListener(String),
    #[error("the TLS handshake failed: {0}")]
    Handshake(#[from] io::Error),
    #[error("the PROXY protocol header or the TLS handshake took more than 10 s")]
    Timeout,
    #[error("the gateway is near its memory limit")]
    Overloaded,
}

/// A connection that is ready for requests or bytes.
struct Opened {
    stream: Stream,
    client: Client,
    /// `None` for plain HTTP, where each request selects one.
    listener: Option<Arc<Listener>>,
}

/// Serves an admitted connection until it ends.
pub(super) async fn serve(port: &Arc<Port>, socket: TcpStream, peer: SocketAddr) {
    let shared = &*port.shared;
    let ended = pin!(async {
        tokio::select! {
            () = shared.dialer.tasks.stopping() => {}
            () = shared.drain.reached(Phase::Drained) => {}
        }
    });
    tokio::select! {
        biased;
        () = when_woken(ended) => {}
        () = carry(port, socket, peer) => {}
    }
}

async fn carry(port: &Arc<Port>, socket: TcpStream, peer: SocketAddr) {
    let (shared, counters) = (&*port.shared, &port.shared.metrics.counters);
    // Boxed: the handshake future is large and would otherwise occupy memory for the connection's lifetime.
    let Opened { stream, client, listener } = match Box::pin(open_within_limits(port, socket, peer)).await {
        Ok(opened) => opened,
        Err(error) => {
            count(if matches!(error, OpenError::Overloaded) { &counters.full } else { &counters.handshake_failed });
            // Scanners and health checks cause these all the time.
            return tracing::debug!(client = %peer, %error, "rejected connection");
        }
    };
    count(&counters.carried);
    let name = client.server_name.clone().unwrap_or_default();
    let retired = || port.until(|current| !continues(listener.as_deref(), &name, current));
    let cut = pin!(async {
        retired().await;
        Box::pin(sleep(DRAIN_TIMEOUT)).await;
    });
    let carrying = async {
        if let Some(listener) = listener.as_ref().filter(|it| !matches!(it.mode, Mode::Https(_))) {
            let log = port.listeners.load().settings.log.clone();
            return shared.table.relay(&listener.name, stream, client, log).await;
        }
        let session = listener.as_ref().map(|it| Session::new(Arc::clone(it), stream.peer_certificates()));
        let server = Server {
            handler: Arc::new(Requests::new(Arc::clone(port), session, &client)),
            client: Arc::new(client),
            counters: Arc::clone(counters),
            tasks: shared.dialer.tasks.clone(),
            head_max: HEAD_MAX,
        };
        let closing = pin!(async {
            tokio::select! {
                () = retired() => {}
                () = shared.drain.reached(Phase::Refusing) => {}
            }
        });
        server.serve(stream, Box::pin(when_woken(closing))).await;
    };
    tokio::select! {
        biased;
        () = when_woken(cut) => tracing::debug!(client = %peer, "closed connection whose listener was removed"),
        () = carrying => {}
    }
}

/// Whether the connection that `listener` has accepted for `name` can stay open.
fn continues(listener: Option<&Listener>, name: &str, current: &Listeners) -> bool {
    match listener {
        Some(listener) => current.select(name).is_some_and(|it| listener.continues_as(it)),
        None => current.transport == Transport::Http && current.serving().next().is_some(),
    }
}

async fn open_within_limits(port: &Port, socket: TcpStream, peer: SocketAddr) -> Result<Opened, OpenError> {
    let mut opening = pin!(open(port, socket, peer));
    // These bytes do not pass the memory guard of a `Stream`, and an unfinished handshake can hold 128 KiB.
    let guarded = poll_fn(|cx| match memory::pressure() {
        Pressure::Low | Pressure::Recovering | Pressure::High => opening.as_mut().poll(cx),
        Pressure::Critical | Pressure::Exhausted => Poll::Ready(Err(OpenError::Overloaded)),
    });
    timeout(OPEN_TIMEOUT, guarded).await.unwrap_or(Err(OpenError::Timeout))
}

async fn open(port: &Port, socket: TcpStream, mut remote: SocketAddr) -> Result<Opened, OpenError> {
    let listeners = port.listeners.load_full();
    let has_header = match (listeners.settings.proxy_protocol, listeners.settings.is_proxy_header_optional) {
        // The client of a TCP listener may wait for its server to speak.
        (true, true) if listeners.transport == Transport::Tcp => {
            timeout(OPTIONAL_HEADER_WAIT, proxy_protocol::is_next(&socket)).await.unwrap_or(Ok(false))?
        }
        (true, true) => proxy_protocol::is_next(&socket).await?,
        (is_required, _) => is_required,
    };
    let mut io = ReadAhead::from(socket);
    if has_header {
        remote = proxy_protocol::read(&mut io).await?.unwrap_or(remote);
    }
    let (stream, server_name, listener) = match listeners.transport {
        Transport::Http => (io.into_plain(&[]), None, None),
        Transport::Tcp => {
            let listener = listeners.select("").ok_or_else(|| OpenError::NoListener(String::new()))?;
            (io.into_plain(&[]), None, Some(Arc::clone(listener)))
        }
        Transport::Tls => {
            let hello = match client_hello::read(&mut io).await {
                Ok(hello) => hello,
                Err(error) => return refuse_hello(io, error).await,
            };
            let server_name = hello.server_name().map(str::to_owned);
            let (stream, listener) = open_tls(port, io, hello).await?;
            (stream, server_name, Some(listener))
        }
    };
    let dialer = &port.shared.dialer;
    let mut client = Client::of(&stream, remote, dialer.tls.clock(), &dialer.rng);
    client.server_name = server_name;
    client.limits = &ClientLimits::EDGE;
    client.idle_timeout = Some(listeners.settings.idle_timeout);
    Ok(Opened { stream, client, listener })
}

async fn open_tls(port: &Port, io: ReadAhead, hello: ClientHello) -> Result<(Stream, Arc<Listener>), OpenError> {
    let (listeners, name) = (port.listeners.load_full(), hello.server_name().unwrap_or_default());
    if let Some(listener) = listeners.select(name) {
        match &listener.mode {
            Mode::Passthrough => return Ok((io.into_plain(&hello.bytes), Arc::clone(listener))),
            Mode::Https(termination) | Mode::Terminate(termination) => {
                let stream = match hello.accept() {
                    Ok(accepted) => termination.handshake(accepted, io).await,
                    Err(error) => return refuse_hello(io, error).await,
                };
                port.shared.metrics.counters.count_handshake(stream.as_ref().ok().and_then(Stream::session));
                return Ok((stream?, Arc::clone(listener)));
            }
            Mode::Http | Mode::Tcp | Mode::Broken => {}
        }
    }
    // Gateway API expects a port with TLSRoutes alone to reject the connection itself.
    if listeners.serving().any(|it| matches!(it.mode, Mode::Https(_))) {
        refuse(io, &UNRECOGNIZED_NAME).await?;
    }
    Err(OpenError::NoListener(name.to_owned()))
}

async fn refuse_hello<T>(io: ReadAhead, error: HelloError) -> Result<T, OpenError> {
    refuse(io, error.alert()).await?;
    Err(error.into())
}

/// Closes the connection after `alert`, or resets it if that is empty.
async fn refuse(mut io: ReadAhead, alert: &[u8]) -> io::Result<()> {
    if !alert.is_empty() {
        io.write_all(alert).await?;
        socket::end_on_drop(io.into_plain(&[]).socket());
    }
    Ok(())
}
