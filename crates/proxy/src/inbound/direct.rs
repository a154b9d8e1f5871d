//! mTLS at the application's own ports, which a pod's rules redirect to the sidecar together with plain connections.
//!
//! Invariants
//! - Nothing is consumed, so a plain connection reaches the application unchanged.
//! - A connection is admitted only while the inbound port would admit it.

use std::io;
use std::net::SocketAddr;
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use lictor_runtime::transport::Boxed;
use nix::sys::socket::{MsgFlags, recv};
use tokio::io::Interest;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use super::listener::{Inbound, Listener, MAX_UNAUTHENTICATED};
use super::opening::Opening;
use crate::io::alpn::replaced_inbound_port;
use crate::io::client_hello::{self, Offer};
use crate::io::connections::{ConnectionGuard, Connections};

/// The most bytes that are examined: one TLS record. A sidecar's ClientHello has under 2 KiB.
const PEEK_BYTES_MAX: usize = 16 * 1024;

/// The inbound side of a service, for the connections of its inbound port and of the application's ports alike.
#[doc(hidden)]
#[derive(Clone)]
pub struct Entrance {
    inbound: Inbound,
    shared: Arc<Listener>,
}

/// What a redirected connection begins with.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum FirstBytes {
    /// The ClientHello of a proxy that dials in place of this inbound port.
    Mesh(u16),
    /// Anything else, such as the application's own TLS, or the end of the stream.
    Other,
    /// Nothing so far.
    Silence,
}

/// Limits the redirected connections that are being examined or have not completed their handshake.
#[doc(hidden)]
pub struct Unauthenticated(Connections);

impl Default for Unauthenticated {
    fn default() -> Self {
        Self(Connections::limited_to(MAX_UNAUTHENTICATED))
    }
}

impl Unauthenticated {
    /// Waits for a permit. Cancel-safe.
    pub async fn acquire(&self) -> ConnectionGuard {
        self.0.acquire().await
    }
}

impl Entrance {
    /// Gives `inbound` the limits and pools that all of its connections share.
    pub fn new(inbound: Inbound) -> Self {
        Self { shared: Arc::new(inbound.listener()), inbound }
    }

    /// As [`Inbound::serve`].
    pub fn serve(self, listener: TcpListener) -> Boxed<'static, ()> {
        Box::pin(self.inbound.accept(listener, self.shared))
    }

    /// Proxies a connection that began with [`FirstBytes::Mesh`] at the application's port `dialled`.
    pub fn proxy(&self, stream: TcpStream, caller: SocketAddr, dialled: u16, permit: ConnectionGuard) -> Boxed<'_, ()> {
        Box::pin(async move {
            let opening = Opening::redirected(stream, dialled);
            // The inbound port has closed. The reset sends the caller to another instance.
            if self.inbound.refusing().now_or_never().is_some() {
                return;
            }

            self.inbound.clone().proxy(opening, caller, &self.shared, permit).await;
        })
    }
}

/// Waits at most `limit` for the first bytes of `stream`, and leaves them unread.
///
/// # Errors
/// The connection has failed.
#[doc(hidden)]
pub async fn first_bytes(stream: TcpStream, limit: Duration) -> io::Result<(TcpStream, FirstBytes)> {
    let mut is_partial = false;
    if let Ok(examined) = timeout(limit, examine(&stream, &mut is_partial)).await {
        return Ok((stream, examined?));
    }
    if !is_partial {
        return Ok((stream, FirstBytes::Silence));
    }

    // The runtime counts the partial record as read, and would wait for further bytes before it reports that one.
    Ok((TcpStream::from_std(stream.into_std()?)?, FirstBytes::Other))
}

async fn examine(stream: &TcpStream, is_partial: &mut bool) -> io::Result<FirstBytes> {
    loop {
        let has_ended = stream.ready(Interest::READABLE).await?.is_read_closed();

        let examined = stream.try_io(Interest::READABLE, || match peek_offer(stream)? {
            Offer::Protocols(port) => Ok(port.map_or(FirstBytes::Other, FirstBytes::Mesh)),
            Offer::Incomplete if !has_ended => {
                *is_partial = true;
                Err(io::ErrorKind::WouldBlock.into())
            }
            Offer::Incomplete | Offer::NoClientHello => Ok(FirstBytes::Other),
        });
        match examined {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            examined => return examined,
        }
    }
}

fn peek_offer(stream: &TcpStream) -> io::Result<Offer<Option<u16>>> {
    let mut buffer = [0; PEEK_BYTES_MAX];
    let length = recv(stream.as_raw_fd(), &mut buffer, MsgFlags::MSG_PEEK)?;
    if length == 0 {
        return Ok(Offer::NoClientHello);
    }

    Ok(match client_hello::offer(&buffer[..length], replaced_inbound_port) {
        Offer::Incomplete if length == PEEK_BYTES_MAX => Offer::NoClientHello,
        offer => offer,
    })
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn bytes_that_are_not_the_meshs_stay_readable() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();

        for (opening, expected) in [
            (&b""[..], FirstBytes::Silence),
            (b"PING\r\n", FirstBytes::Other),
            // The start of a TLS record, and a whole record that is no ClientHello.
            (b"\x16\x03\x01\x02", FirstBytes::Other),
            (b"\x16\x03\x01\x00\x04\x02\x00\x00\x00", FirstBytes::Other),
        ] {
            let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            client.write_all(opening).await.unwrap();
            let (accepted, _) = listener.accept().await.unwrap();
            if !opening.is_empty() {
                accepted.readable().await.unwrap();
            }

            let (mut accepted, first) = first_bytes(accepted, Duration::from_millis(20)).await.unwrap();
            let mut received = vec![0; opening.len()];
            timeout(Duration::from_secs(10), accepted.read_exact(&mut received)).await.unwrap().unwrap();
            assert_eq!((first, &received[..]), (expected, opening));
        }
    }
}
