//! The DNS listeners, UDP and TCP.
//!
//! Invariants
//! - A UDP worker stops receiving while [`QUERIES_MAX`] queries are in flight. Further packets wait in the kernel's
//!   buffer or are dropped there.
//! - UDP queries are rate-limited per source, except from loopback.
//! - A UDP response to a public source is at most a configured multiple of the query's size: design/decisions/0024.
//! - There are at most [`CONNECTIONS_MAX`] TCP connections, and [`CONNECTIONS_PER_SOURCE`] per source. Each handles one
//!   query at a time and closes after idling for [`IDLE_LIMIT`].

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use lictor_runtime::{AcceptFailures, ConnLimit, Tasks};
use socket2::{Domain, Protocol, Socket, Type};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::encoded::Scratch;
use crate::handler::DnsHandler;
use crate::limit::{Sources, response_bytes_max};
use crate::mmsg::{ClientAddr, PACKETS_MAX, ReceiveBatch, SendBatch, enable_packet_info};
use crate::packet;
use crate::resolve::{Transport, reply};

/// Maximum in-flight queries per UDP worker.
pub(crate) const QUERIES_MAX: usize = 512;
/// Open TCP connections of one listener.
const CONNECTIONS_MAX: usize = 256;
/// Maximum TCP connections per source. Resolvers use TCP only to retry truncated responses.
const CONNECTIONS_PER_SOURCE: usize = 32;
/// How long a TCP connection may be idle, or take for one message.
const IDLE_LIMIT: Duration = Duration::from_secs(10);
/// Backoff after a socket error.
const ERROR_BACKOFF: Duration = Duration::from_millis(100);
/// How often to look for a port that is free for both UDP and TCP.
const PORT_TRIES: usize = 16;

/// The sockets of one address.
pub struct DnsListener {
    tcp: TcpListener,
    udp: Vec<UdpSocket>,
}

impl DnsListener {
    /// Binds `address` over TCP, and over UDP with `workers` sockets (at least one). Port 0 picks a free port.
    ///
    /// # Errors
    /// The address is in use, not local, or privileged. The error names it.
    pub async fn bind(address: SocketAddr, workers: usize) -> io::Result<Self> {
        let mut tried = 1;
        loop {
            // TCP first: it does not share its port, so a second agent on the same port is noticed here.
            let bound = match lictor_runtime::listen(address) {
                Ok(tcp) => Self::with_udp(tcp, workers),
                Err(error) => Err(error),
            };
            match bound {
                Ok(listener) => return Ok(listener),
                Err(error) if address.port() == 0 && error.kind() == io::ErrorKind::AddrInUse && tried < PORT_TRIES => {
                    tried += 1;
                }
                Err(error) => {
                    return Err(io::Error::new(error.kind(), format!("cannot listen for DNS on {address}: {error}")));
                }
            }
        }
    }

    fn with_udp(tcp: TcpListener, workers: usize) -> io::Result<Self> {
        let address = tcp.local_addr()?;
        let udp = (0..workers.max(1)).map(|_| udp_socket(address)).collect::<io::Result<_>>()?;
        Ok(Self { tcp, udp })
    }

    /// The address with its port.
    ///
    /// # Errors
    /// The `getsockname` call fails.
    pub fn local_address(&self) -> io::Result<SocketAddr> {
        self.tcp.local_addr()
    }
}

fn udp_socket(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, Some(Protocol::UDP))?;
    socket.set_reuse_port(true)?;
    socket.set_nonblocking(true)?;
    enable_packet_info(&socket, address.ip())?;
    socket.bind(&address.into())?;
    UdpSocket::from_std(socket.into())
}

/// Serves DNS on every listener until `tasks` shut down.
pub fn serve(listeners: Vec<DnsListener>, handler: &Arc<DnsHandler>, tasks: &Tasks) {
    let sources = Arc::new(Sources::default());
    let connections = Arc::new(ConnLimit::default());
    for DnsListener { tcp, udp } in listeners {
        for socket in udp {
            tasks.spawn(udp_worker(socket, Arc::clone(handler), Arc::clone(&sources)));
        }
        tasks.spawn(accept(tcp, Arc::clone(handler), Arc::clone(&connections), tasks.clone()));
    }
}

/// An in-flight query.
type UnderWay = BoxFuture<'static, (Option<Vec<u8>>, ClientAddr)>;

async fn udp_worker(socket: UdpSocket, handler: Arc<DnsHandler>, sources: Arc<Sources>) {
    let mut queries = ReceiveBatch::new();
    let mut responses = SendBatch::default();
    let mut scratch = Scratch::default();
    let mut under_way = FuturesUnordered::<UnderWay>::new();
    loop {
        tokio::select! {
            Some(done) = under_way.next(), if !under_way.is_empty() => add(done, &mut responses),
            received = queries.receive(&socket), if under_way.len() < QUERIES_MAX => match received {
                Ok(()) => handle_batch(&handler, &sources, &queries, &mut scratch, &mut responses, &under_way),
                Err(error) => {
                    tracing::debug!(%error, "failed to receive DNS packets");
                    tokio::time::sleep(ERROR_BACKOFF).await;
                }
            },
        }
        // Add responses that have completed meanwhile to the same batch.
        while responses.len() < PACKETS_MAX
            && let Some(Some(done)) = under_way.next().now_or_never()
        {
            add(done, &mut responses);
        }
        responses.send(&socket).await;
    }
}

fn add((bytes, to): (Option<Vec<u8>>, ClientAddr), responses: &mut SendBatch) {
    if let Some(bytes) = bytes {
        responses.push(bytes, to);
    }
}

/// Handles one batch. Queries that hit the cache or resolve without waiting are answered now; the rest go to
/// `under_way`.
fn handle_batch(
    handler: &Arc<DnsHandler>,
    sources: &Sources,
    queries: &ReceiveBatch,
    scratch: &mut Scratch,
    responses: &mut SendBatch,
    under_way: &FuturesUnordered<UnderWay>,
) {
    let begin = Instant::now();
    let (limit, most) = {
        let config = handler.agent.config.load();
        (config.dns.max_queries_per_client, config.dns.max_amplification)
    };
    // Read after the queries arrived, so that no response is older than its query.
    let validity = handler.validity();
    let mut cache_hits = 0;
    for (packet, from) in queries.packets() {
        // Drop rate-limited queries silently: the source may be a spoofed victim.
        let Some(source) = from.ip().filter(|source| sources.admit(*source, limit, begin)) else { continue };
        let transport = Transport::Udp(response_bytes_max(Some(source), packet.len(), most));
        if let (Some(validity), Some(query)) = (&validity, packet::read(packet))
            && handler.write_cached(&query, validity, transport, scratch, responses.next_buffer())
        {
            responses.add(from);
            cache_hits += 1;
            continue;
        }
        let (handler, packet) = (Arc::clone(handler), packet.to_vec());
        let mut reply: UnderWay =
            async move { (reply(&handler, &packet, transport, Some(source)).await, from) }.boxed();
        // With local state the future completes immediately.
        match (&mut reply).now_or_never() {
            Some(done) => add(done, responses),
            None => under_way.push(reply),
        }
    }
    handler.agent.figures.dns.took_each(begin.elapsed(), cache_hits);
}

async fn accept(listener: TcpListener, handler: Arc<DnsHandler>, connections: Arc<ConnLimit>, tasks: Tasks) {
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let mut failures = AcceptFailures::new("a DNS connection");
    loop {
        let Ok(permit) = permits.clone().acquire_owned().await else { return };
        match listener.accept().await {
            Ok((stream, from)) => {
                // Close an excess connection immediately. The client can still get a truncated response over UDP.
                let Some(own) = connections.take(from.ip(), CONNECTIONS_PER_SOURCE) else { continue };
                let handler = Arc::clone(&handler);
                tasks.spawn(async move {
                    let _permits = (permit, own);
                    if let Err(error) = connection(stream, &handler).await {
                        tracing::debug!(%error, "DNS connection closed with an error");
                    }
                });
            }
            Err(error) => failures.rest(&error).await,
        }
    }
}

async fn connection(mut stream: TcpStream, handler: &Arc<DnsHandler>) -> io::Result<()> {
    let from = stream.peer_addr()?.ip();
    loop {
        let packet = match tokio::time::timeout(IDLE_LIMIT, read_message(&mut stream)).await {
            Ok(Ok(packet)) => packet,
            // The client is done, or has been silent too long.
            Ok(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
            Ok(Err(error)) => return Err(error),
            Err(_) => return Ok(()),
        };
        let Some(bytes) = reply(handler, &packet, Transport::Tcp, Some(from)).await else { return Ok(()) };
        let mut framed = Vec::with_capacity(bytes.len() + 2);
        // TCP responses are truncated to fit the 16-bit length prefix.
        framed.extend_from_slice(&(bytes.len() as u16).to_be_bytes());
        framed.extend_from_slice(&bytes);
        tokio::time::timeout(IDLE_LIMIT, stream.write_all(&framed)).await.map_err(io::Error::from)??;
    }
}

async fn read_message(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let length = stream.read_u16().await?;
    let mut packet = vec![0; usize::from(length)];
    stream.read_exact(&mut packet).await?;
    Ok(packet)
}
