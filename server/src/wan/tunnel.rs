//! WAN gossip with virtual addresses, over `gossip/1` on the server port.
//!
//! A connection begins with a [`Hello`]. Then it has one stream's message and its response, or packets in both
//! directions. So a new secondary gossips, and replicates the ACLs that its own gateway needs, before it can be dialled.
//!
//! Invariants
//! - Sending never waits: a packet is dropped if the queue to its server is full.
//! - A server announces only addresses and gateways of the datacenter in its certificate.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{SinkExt, StreamExt};
use lictor_gossip::driver::Tunnel;
use lictor_gossip::{Gossip, Status};
use lictor_identity::gateway_path::ALPN_GOSSIP;
use lictor_peering::federation::{ANY_SERVER, id_in, is_in, split_join_address, virtual_ip};
use lictor_rpc::login::{read_frame, write_frame};
use lictor_runtime::transport::{Accepted, Boxed, Stream};
use lictor_runtime::{PeerIdentity, Tasks};
use minicbor::{Decode, Encode};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::timeout;
use tokio_util::codec::{Framed, LengthDelimitedCodec};

use super::dialer::WanDialer;

const PACKET_BYTES_MAX: usize = 64 * 1024;
/// Holds the state of 1,000 servers.
const MESSAGE_BYTES_MAX: usize = 1024 * 1024;
const QUEUED_PACKETS_MAX: usize = 64;
/// Accepted connections, and servers that are dialled.
const CONNECTIONS_MAX: usize = 512;
/// An idle connection sends an empty packet this often, because a load balancer may drop it silently.
const KEEPALIVE: Duration = Duration::from_secs(3);
const TIMEOUT: Duration = Duration::from_secs(10);
const REDIAL_BACKOFF: Duration = Duration::from_secs(1);

/// Field numbers are permanent.
#[derive(Encode, Decode)]
#[cbor(map)]
struct Hello {
    /// The sender's WAN address.
    #[n(0)]
    from: String,
    /// As in its tag, which may not have arrived.
    #[n(1)]
    gateways: String,
    #[n(2)]
    is_exchange: bool,
}

type Queue = (mpsc::Sender<Bytes>, mpsc::Receiver<Bytes>);

pub(crate) struct GossipTunnel {
    pub(super) pool: Gossip,
    /// The value of our own tag.
    pub(super) gateways: Mutex<String>,
    dialer: Arc<WanDialer>,
    /// For each server, the connection that it used last, or else the one being dialled.
    queues: Mutex<HashMap<SocketAddr, mpsc::Sender<Bytes>>>,
    accepted: Semaphore,
    tasks: Tasks,
}

fn framed(stream: Stream, limit: usize) -> Framed<Stream, LengthDelimitedCodec> {
    LengthDelimitedCodec::builder().max_frame_length(limit).new_framed(stream)
}

impl GossipTunnel {
    /// `None` without a WAN pool.
    pub(super) fn start(dialer: Arc<WanDialer>, tasks: &Tasks) -> Option<Arc<Self>> {
        let tunnel = Arc::new(Self {
            pool: dialer.pools.wan()?,
            gateways: Mutex::default(),
            dialer,
            queues: Mutex::default(),
            accepted: Semaphore::new(CONNECTIONS_MAX),
            tasks: tasks.clone(),
        });
        tunnel.pool.set_tunnel(&(tunnel.clone() as Arc<dyn Tunnel>));
        Some(tunnel)
    }

    /// Serves a connection that a server has dialled.
    pub(crate) fn accept(self: &Arc<Self>, Accepted { peer, address, stream, .. }: Accepted) {
        let tunnel = Arc::clone(self);
        self.tasks.spawn(async move {
            if let Err(error) = tunnel.serve(peer, stream).await {
                tracing::debug!(address, %error, "WAN gossip connection closed");
            }
        });
    }

    async fn serve(&self, peer: PeerIdentity, mut stream: Stream) -> io::Result<()> {
        let _permit = self.accepted.try_acquire().map_err(io::Error::other)?;
        let datacenter = match &peer {
            PeerIdentity::Server => &self.dialer.datacenter,
            PeerIdentity::ServerElsewhere { datacenter } => datacenter,
            _ => return Err(io::ErrorKind::PermissionDenied.into()),
        };
        let hello: Hello = timeout(TIMEOUT, read_frame(&mut stream)).await??;
        let from: SocketAddr = hello.from.parse().map_err(io::Error::other)?;
        if self.reaches(from) && !is_in(from.ip(), datacenter) {
            return Err(io::Error::other(format!("{from} is not an address of {datacenter}")));
        }
        self.dialer.add_gateways(datacenter, &hello.gateways);
        if hello.is_exchange {
            return timeout(TIMEOUT, self.respond(from, stream)).await?;
        }
        // A restart keeps our address, so the other side may not notice that we have forgotten it.
        let rejoin = self.pool.with_core(move |core, now| {
            if !core.members().any(|it| it.record.address() == from && it.status == Status::Alive) {
                core.join(now, &[from], true);
            }
        });
        rejoin.await.map_err(io::Error::other)?;
        self.pass_packets(from, stream, &mut mpsc::channel(QUEUED_PACKETS_MAX)).await
    }

    async fn respond(&self, from: SocketAddr, stream: Stream) -> io::Result<()> {
        let mut frames = framed(stream, MESSAGE_BYTES_MAX);
        let message = frames.next().await.ok_or(io::ErrorKind::UnexpectedEof)??;
        let response = self.pool.with_core(move |core, now| core.serve_stream(now, from, &message)).await;
        if let Ok(Some(response)) = response {
            frames.send(Bytes::from(response)).await?;
            // The other side closes first, because a reset could overtake the response at a gateway.
            frames.next().await;
        }
        Ok(())
    }

    async fn open(&self, to: SocketAddr, is_exchange: bool) -> io::Result<Stream> {
        let mut stream = self.dialer.dial(to.ip(), ALPN_GOSSIP).await?;
        let hello =
            Hello { from: self.pool.address().to_string(), gateways: self.gateways.lock().clone(), is_exchange };
        write_frame(&mut stream, &hello).await?;
        Ok(stream)
    }

    /// Runs until the connection fails.
    async fn pass_packets(&self, server: SocketAddr, stream: Stream, (queue, queued): &mut Queue) -> io::Result<()> {
        let (mut outgoing, mut incoming) = framed(stream, PACKET_BYTES_MAX).split();
        let write = async {
            loop {
                let packet = timeout(KEEPALIVE, queued.recv()).await.unwrap_or_default().unwrap_or_default();
                timeout(TIMEOUT, outgoing.send(packet)).await??;
            }
        };
        let read = async {
            while let Some(packet) = timeout(TIMEOUT, incoming.next()).await?.transpose()? {
                if self.reaches(server) {
                    self.queues.lock().insert(server, queue.clone());
                }
                if !packet.is_empty() {
                    let handled = self.pool.with_core(move |core, now| core.handle_packet(now, server, &packet));
                    handled.await.map_err(io::Error::other)?;
                }
            }
            Ok(())
        };
        tokio::select! {
            result = write => result,
            result = read => result,
        }
    }

    async fn connect(self: Arc<Self>, to: SocketAddr, mut queue: Queue) {
        let redial = tokio::time::Instant::now() + REDIAL_BACKOFF;
        let connection =
            async { self.pass_packets(to, timeout(TIMEOUT, self.open(to, false)).await??, &mut queue).await };
        if let Err(error) = connection.await {
            tracing::debug!(%to, %error, "WAN gossip connection failed");
        }
        // The open queue prevents the next dial.
        tokio::time::sleep_until(redial).await;
    }
}

impl Tunnel for GossipTunnel {
    fn reaches(&self, member: SocketAddr) -> bool {
        id_in(member.ip()).is_some()
    }

    fn resolve(&self, join_address: &str) -> Option<SocketAddr> {
        let (datacenter, gateway) = split_join_address(join_address)?;
        self.dialer.add_gateways(datacenter, gateway);
        Some(SocketAddr::new(virtual_ip(datacenter, ANY_SERVER), 0))
    }

    fn send(self: Arc<Self>, to: SocketAddr, packet: &[u8]) {
        let mut queues = self.queues.lock();
        queues.retain(|_, queue| !queue.is_closed());
        if !queues.contains_key(&to) && queues.len() < CONNECTIONS_MAX {
            let queue = mpsc::channel(QUEUED_PACKETS_MAX);
            queues.insert(to, queue.0.clone());
            self.tasks.spawn(Arc::clone(&self).connect(to, queue));
        }
        if queues.get(&to).is_none_or(|queue| queue.try_send(Bytes::copy_from_slice(packet)).is_err()) {
            tracing::debug!(%to, "dropped a WAN gossip packet");
        }
    }

    fn exchange(&self, to: SocketAddr, message: Vec<u8>) -> Boxed<'_, io::Result<Vec<u8>>> {
        Box::pin(async move {
            let mut frames = framed(self.open(to, true).await?, MESSAGE_BYTES_MAX);
            frames.send(Bytes::from(message)).await?;
            Ok(frames.next().await.ok_or(io::ErrorKind::UnexpectedEof)??.into())
        })
    }
}
