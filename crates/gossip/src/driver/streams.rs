//! TCP streams: one message in each direction, with limits on time, concurrency and size.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use lictor_runtime::{AcceptFailures, Tasks};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::timeout;

use super::Tunnel;
use crate::wire::stream::Assembler;

/// Maximum number of concurrent inbound streams, as in memberlist.
const MAX_STREAMS: usize = 128;
/// Maximum total size of partially received streams.
const MAX_PARTIAL: usize = 64 * 1024 * 1024;
/// How much is read at a time.
const CHUNK: usize = 16 * 1024;

/// A complete inbound stream.
pub(super) struct Inbound {
    pub(super) from: SocketAddr,
    pub(super) stream: Vec<u8>,
    pub(super) reply: oneshot::Sender<Option<Vec<u8>>>,
}

/// A reservation against [`MAX_PARTIAL`], released on drop.
struct Share {
    all: Arc<AtomicUsize>,
    mine: usize,
}

impl Share {
    fn grow(&mut self, bytes: usize) -> io::Result<()> {
        self.mine += bytes;
        if self.all.fetch_add(bytes, Ordering::Relaxed) + bytes > MAX_PARTIAL {
            return Err(io::Error::other("buffer limit for inbound gossip streams exceeded"));
        }
        Ok(())
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.all.fetch_sub(self.mine, Ordering::Relaxed);
    }
}

async fn read_message(stream: &mut TcpStream, share: &mut Share) -> io::Result<Vec<u8>> {
    let (mut assembler, mut chunk) = (Assembler::default(), [0; CHUNK]);
    loop {
        let read = stream.read(&mut chunk).await?;
        if read == 0 {
            return Err(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                "connection closed before the message was complete",
            ));
        }
        share.grow(read)?;
        let is_complete = assembler
            .push(&chunk[..read])
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error.to_string()))?;
        if is_complete {
            return Ok(assembler.into_bytes());
        }
    }
}

/// Accepts inbound streams until `tasks` stops.
pub(super) fn accept(listener: TcpListener, inbound: mpsc::Sender<Inbound>, limit: Duration, tasks: &Tasks) {
    let (room, all) = (Arc::new(Semaphore::new(MAX_STREAMS)), Arc::new(AtomicUsize::new(0)));
    let own = tasks.clone();
    tasks.spawn(async move {
        let mut failures = AcceptFailures::new("a gossip stream");
        loop {
            let (stream, from) = match listener.accept().await {
                Ok(accepted) => accepted,
                Err(error) => {
                    failures.rest(&error).await;
                    continue;
                }
            };
            let Ok(permit) = room.clone().try_acquire_owned() else {
                tracing::warn!(%from, "too many inbound gossip streams; closing connection");
                continue;
            };
            let (inbound, share) = (inbound.clone(), Share { all: all.clone(), mine: 0 });
            own.spawn(async move {
                let _permit = permit;
                match timeout(limit, serve(stream, from, inbound, share)).await {
                    Ok(Ok(())) => {}
                    Ok(Err(error)) => tracing::debug!(%from, %error, "gossip stream failed"),
                    Err(_) => tracing::debug!(%from, "gossip stream timed out"),
                }
            });
        }
    });
}

async fn serve(
    mut stream: TcpStream,
    from: SocketAddr,
    inbound: mpsc::Sender<Inbound>,
    mut share: Share,
) -> io::Result<()> {
    let message = read_message(&mut stream, &mut share).await?;
    let (reply, response) = oneshot::channel();
    if inbound.send(Inbound { from, stream: message, reply }).await.is_err() {
        return Ok(());
    }
    if let Ok(Some(response)) = response.await {
        stream.write_all(&response).await?;
        stream.shutdown().await?;
    }
    Ok(())
}

/// Opens a stream, writes `bytes` and reads one message.
pub(super) async fn exchange(
    to: SocketAddr,
    tunnel: Option<Arc<dyn Tunnel>>,
    bytes: Vec<u8>,
    within: Duration,
) -> Result<Vec<u8>, String> {
    let work = async {
        if let Some(tunnel) = tunnel {
            return tunnel.exchange(to, bytes).await;
        }
        let mut stream = TcpStream::connect(to).await?;
        stream.write_all(&bytes).await?;
        let mut share = Share { all: Arc::new(AtomicUsize::new(0)), mine: 0 };
        read_message(&mut stream, &mut share).await
    };
    match timeout(within, work).await {
        Ok(result) => result.map_err(|error| error.to_string()),
        Err(_) => Err(format!("timed out after {within:?}")),
    }
}
