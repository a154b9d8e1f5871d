//! TCP socket setup for the proxy: options, connect, bind and reset.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use lictor_runtime::Tasks;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpSocket, TcpStream};

use crate::io::workers::Workers;

/// Idle time before the first keepalive probe. A pod's connection tracking forgets a half-closed connection after 60 s.
const KEEPALIVE_AFTER: Duration = Duration::from_secs(45);
/// Interval between keepalive probes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
/// Unanswered probes before the connection is dropped. A dead peer is detected within two minutes.
const KEEPALIVE_TRIES: u32 = 5;
/// How long one address of a name gets before the next is dialled too, as RFC 8305 advises.
const STAGGER: Duration = Duration::from_millis(250);
/// The most bytes that a socket queues beyond those in flight. The kernel would take megabytes for a slow reader,
/// charge them to the cgroup, and send them before any other stream's.
pub(super) const UNSENT_BYTES: u32 = 128 * 1024;
/// Listen backlog; the default of `net.core.somaxconn`, which caps it.
pub(super) const BACKLOG: u32 = 4096;

/// The loopback address of each IP family.
pub const LOOPBACK: [IpAddr; 2] = [IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)];

/// Enables `TCP_NODELAY`, and keepalive in place of an idle timeout. Limits the unsent bytes.
pub fn prepare(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    limit_unsent(stream, UNSENT_BYTES);

    let keepalive =
        TcpKeepalive::new().with_time(KEEPALIVE_AFTER).with_interval(KEEPALIVE_INTERVAL).with_retries(KEEPALIVE_TRIES);
    SockRef::from(stream).set_tcp_keepalive(&keepalive)
}

/// Limits the bytes that `stream` queues beyond those in flight.
#[cfg_attr(not(target_os = "linux"), allow(unused_variables, reason = "the option is Linux's"))]
pub(super) fn limit_unsent(stream: &TcpStream, bytes: u32) {
    // Some sandboxes lack the option.
    #[cfg(target_os = "linux")]
    let _ = SockRef::from(stream).set_tcp_notsent_lowat(bytes);
}

/// Fails the connection when sent bytes stay unacknowledged for `limit`, which otherwise takes a quarter of an hour.
/// The kernel also applies it to a peer that does not read.
#[cfg_attr(not(target_os = "linux"), allow(unused_variables, reason = "the option is Linux's"))]
pub(crate) fn limit_unacknowledged(stream: &TcpStream, limit: Option<Duration>) {
    // Best-effort, as keepalive is.
    #[cfg(target_os = "linux")]
    let _ = SockRef::from(stream).set_tcp_user_timeout(limit);
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn ignore_new_connections(_: &TcpListener) {}

/// Drops each SYN, which its sender repeats later. The connections in the backlog can still be accepted.
#[cfg(target_os = "linux")]
pub(crate) fn ignore_new_connections(listener: &TcpListener) {
    use socket2::SockFilter;

    // Classic BPF, on the TCP header.
    const LOAD_BYTE: u16 = 0x30;
    const JUMP_IF_SET: u16 = 0x45;
    const RETURN: u16 = 0x06;
    const FLAGS_OFFSET: u32 = 13;
    const SYN: u32 = 0x02;
    let program = [
        SockFilter::new(LOAD_BYTE, 0, 0, FLAGS_OFFSET),
        SockFilter::new(JUMP_IF_SET, 0, 1, SYN),
        SockFilter::new(RETURN, 0, 0, 0),
        SockFilter::new(RETURN, 0, 0, u32::MAX),
    ];

    if let Err(error) = SockRef::from(listener).attach_filter(&program) {
        tracing::warn!(%error, "failed to hold new connections; the exit resets those that arrive until then");
    }
}

/// Makes dropping the stream send RST, so the peer sees an error and not EOF.
pub fn reset_on_drop(stream: &TcpStream) {
    // Fails only if the socket is already closed, which the peer has seen.
    let _ = stream.set_zero_linger();
}

/// Undoes [`reset_on_drop`]: dropping the stream delivers pending data and sends FIN.
pub fn end_on_drop(stream: &TcpStream) {
    // As above.
    let _ = SockRef::from(stream).set_linger(None);
}

/// Connects within `limit`.
pub async fn dial(address: SocketAddr, limit: Duration) -> io::Result<TcpStream> {
    let stream = tokio::time::timeout(limit, TcpStream::connect(address)).await.map_err(|_| {
        io::Error::new(
            io::ErrorKind::TimedOut,
            format!("connection to {address} timed out after {}ms", limit.as_millis()),
        )
    })??;
    prepare(&stream)?;
    Ok(stream)
}

/// Connects to the first of a name's `addresses` that accepts.
pub(crate) async fn dial_any(addresses: &[SocketAddr], limit: Duration) -> io::Result<TcpStream> {
    first_of(addresses, |address| dial(address, limit)).await
}

/// The first `attempt` that succeeds for a name's `addresses`. One that is silent delays the next by [`STAGGER`].
pub(crate) async fn first_of<T, F: Future<Output = io::Result<T>>>(
    addresses: &[SocketAddr],
    attempt: impl Fn(SocketAddr) -> F,
) -> io::Result<T> {
    match addresses {
        [only] => attempt(*only).await,
        // Boxed, because it would enlarge every connection's future.
        _ => Box::pin(staggered(addresses, attempt)).await,
    }
}

async fn staggered<T, F: Future<Output = io::Result<T>>>(
    addresses: &[SocketAddr],
    attempt: impl Fn(SocketAddr) -> F,
) -> io::Result<T> {
    let mut waiting = addresses.iter();
    let mut running = FuturesUnordered::new();
    let mut error = io::Error::new(io::ErrorKind::NotFound, "the name has no address");
    loop {
        running.extend(waiting.next().map(|address| attempt(*address)));
        match tokio::time::timeout(STAGGER, running.next()).await {
            Ok(Some(Ok(stream))) => return Ok(stream),
            Ok(Some(Err(latest))) => error = latest,
            Ok(None) => return Err(error),
            Err(_) => {}
        }
    }
}

/// A listener's port could not be bound.
#[derive(Debug, thiserror::Error)]
#[error("cannot listen on {address} for {what}: {source}")]
pub struct BindError {
    /// The listener's purpose.
    pub what: String,
    /// The listen address.
    pub address: SocketAddr,
    /// The error of the system call.
    pub source: io::Error,
}

/// Binds `address` for the listener `what`.
pub fn bind(what: &str, address: SocketAddr) -> Result<BoundPort, BindError> {
    BoundPort::bind(address).map_err(|source| BindError { what: what.into(), address, source })
}

/// Binds `port` on an IPv4 and an IPv6 address. Without IPv6, the kernel resets what the rules redirect.
pub fn bind_each_family<T>(
    what: &str,
    addresses: [IpAddr; 2],
    port: u16,
    bind: fn(SocketAddr) -> io::Result<T>,
) -> Result<Vec<T>, BindError> {
    let mut bound = Vec::new();
    for address in addresses.map(|ip| SocketAddr::new(ip, port)) {
        match bind(address) {
            Ok(socket) => bound.push(socket),
            Err(error) if address.is_ipv6() && error.kind() != io::ErrorKind::AddrInUse => {
                tracing::debug!(%address, %error, what, "not listening on IPv6");
            }
            Err(source) => return Err(BindError { what: what.into(), address, source }),
        }
    }
    Ok(bound)
}

/// The address that the peer dialled, or `None` if no rule has redirected the connection.
#[cfg(target_os = "linux")]
pub fn original_destination(stream: &TcpStream) -> Option<SocketAddr> {
    let (local, socket) = (stream.local_addr().ok()?, SockRef::from(stream));
    let original = if local.is_ipv4() { socket.original_dst_v4() } else { socket.original_dst_v6() };
    original.ok()?.as_socket().filter(|original| (original.ip(), original.port()) != (local.ip(), local.port()))
}

/// No rule redirects a connection outside Linux.
#[cfg(not(target_os = "linux"))]
pub fn original_destination(_: &TcpStream) -> Option<SocketAddr> {
    None
}

/// A socket that is bound but not listening, so connections are refused immediately.
#[derive(Debug)]
pub struct BoundPort {
    socket: TcpSocket,
    address: SocketAddr,
}

impl BoundPort {
    /// Binds `address`.
    pub fn bind(address: SocketAddr) -> io::Result<Self> {
        let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
        Self::bind_socket(socket, address)
    }

    /// Binds `address` for its own address family only, so that `0.0.0.0` and `::` can share a port.
    pub fn bind_one_family(address: SocketAddr) -> io::Result<Self> {
        if address.is_ipv4() {
            return Self::bind(address);
        }
        let socket = TcpSocket::new_v6()?;
        SockRef::from(&socket).set_only_v6(true)?;
        Self::bind_socket(socket, address)
    }

    fn bind_socket(socket: TcpSocket, address: SocketAddr) -> io::Result<Self> {
        // Without it a restarted proxy could not listen while old connections are in TIME_WAIT.
        socket.set_reuseaddr(true)?;
        socket.bind(address)?;
        let address = socket.local_addr()?;
        Ok(Self { socket, address })
    }

    /// The bound address, with port 0 resolved to the actual port.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Starts listening.
    pub fn listen(self) -> io::Result<TcpListener> {
        self.socket.listen(BACKLOG)
    }

    /// Starts listening, and runs `serve` on `workers` as one of `tasks`.
    pub fn serve_on<F: Future<Output = ()> + Send + 'static>(
        self,
        workers: &Workers,
        tasks: &Tasks,
        serve: impl FnOnce(TcpListener) -> F,
    ) -> io::Result<()> {
        workers.run(|| self.listen().map(|listener| tasks.spawn(serve(listener))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncReadExt;

    #[tokio::test]
    async fn bound_port_refuses_until_listening() {
        let port = BoundPort::bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = port.address();
        let refused = dial(address, Duration::from_secs(5)).await.unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused);
        let listener = port.listen().unwrap();
        let (dialled, accepted) = tokio::join!(dial(address, Duration::from_secs(5)), listener.accept());
        assert_eq!(dialled.unwrap().local_addr().unwrap(), accepted.unwrap().1);
    }

    #[tokio::test]
    async fn any_address_of_a_name_serves_while_the_others_refuse_or_are_silent() {
        let any_port = || BoundPort::bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let (refusing, serving) = (any_port(), any_port().listen().unwrap());
        let limit = Duration::from_secs(3600);

        // The kernel ignores a connection while the backlog is full.
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let silent = socket.listen(0).unwrap();
        let _backlog = dial(silent.local_addr().unwrap(), limit).await.unwrap();

        let addresses = [refusing.address(), silent.local_addr().unwrap(), serving.local_addr().unwrap()];
        assert_eq!(dial_any(&addresses, limit).await.unwrap().peer_addr().unwrap(), addresses[2]);
        let error = dial_any(&[addresses[0]; 2], limit).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
    }

    #[tokio::test]
    async fn port_in_use_cannot_be_bound() {
        let taken = BoundPort::bind("127.0.0.1:0".parse().unwrap()).unwrap().listen().unwrap();
        let error = BoundPort::bind(taken.local_addr().unwrap()).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::AddrInUse);
    }

    #[tokio::test]
    async fn reset_is_error_at_peer() {
        let listener = BoundPort::bind("127.0.0.1:0".parse().unwrap()).unwrap().listen().unwrap();
        let address = listener.local_addr().unwrap();
        let (dialled, accepted) = tokio::join!(dial(address, Duration::from_secs(5)), listener.accept());
        reset_on_drop(&accepted.as_ref().unwrap().0);
        drop(accepted);
        let error = dialled.unwrap().read(&mut [0; 1]).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
    }
}
