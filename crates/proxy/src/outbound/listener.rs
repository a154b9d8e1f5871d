//! The listeners for the application's connections: that of one upstream, and that for redirected connections.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use futures_util::FutureExt;
use lictor_runtime::AcceptFailures;
use lictor_runtime::transport::Boxed;
use tokio::net::{TcpListener, TcpStream};

use super::connection::OutboundConnection;
use super::dialer::Dialer;
use super::upstream::Upstream;
use crate::io::socket;
use crate::io::unix::SocketFile;
use crate::telemetry::span::spawn_connection;

/// The outbound side to one upstream.
pub struct Outbound {
    upstream: Arc<Upstream>,
    dialer: Dialer,
}

impl Outbound {
    /// Reaches the instances of `upstream` through `dialer`.
    pub fn new(upstream: Arc<Upstream>, dialer: Dialer) -> Self {
        Self { upstream, dialer }
    }

    /// Accepts connections from the application until cancelled.
    pub fn serve(self, listener: TcpListener) -> Boxed<'static, ()> {
        Box::pin(async move {
            let counters = Arc::clone(&self.dialer.counters);
            counters.wind_down.admit(&listener, self.accept(|| listener.accept())).await;
        })
    }

    /// As [`Outbound::serve`], on a Unix socket. Its callers have no address, and count as loopback.
    pub(crate) async fn serve_socket(self, socket: SocketFile) {
        self.accept(|| async { Ok((socket.accept().await?, (Ipv4Addr::LOCALHOST, 0).into())) }).await;
    }

    async fn accept<F: Future<Output = io::Result<(TcpStream, SocketAddr)>>>(self, next: impl Fn() -> F) {
        let Self { upstream, dialer } = self;
        dialer.counters.observe(&upstream);
        let mut failures = AcceptFailures::new(format!("a connection to {}", upstream.service()));

        loop {
            let (stream, caller) = match next().await {
                Ok(accepted) => accepted,
                Err(error) => {
                    failures.rest(&error).await;
                    continue;
                }
            };
            let Some(permit) = dialer.admit(&stream, Some(upstream.service())) else { continue };

            let proxying = OutboundConnection::explicit(Arc::clone(&upstream), dialer.clone()).proxy(stream, caller);
            spawn_connection(&dialer.tasks, "outbound", caller, proxying.map(move |()| drop(permit)));
        }
    }
}

impl Dialer {
    /// Accepts redirected connections until cancelled. `proxy` gets each with its caller and original destination.
    pub async fn serve_redirected<F: Future<Output = ()> + Send + 'static>(
        &self,
        listener: TcpListener,
        proxy: impl Fn(TcpStream, SocketAddr, SocketAddr) -> F,
    ) {
        self.counters.wind_down.admit(&listener, self.accept_redirected(&listener, proxy)).await;
    }

    async fn accept_redirected<F: Future<Output = ()> + Send + 'static>(
        &self,
        listener: &TcpListener,
        proxy: impl Fn(TcpStream, SocketAddr, SocketAddr) -> F,
    ) {
        let mut failures = AcceptFailures::new("a redirected connection");
        loop {
            match listener.accept().await {
                Ok((stream, caller)) => match socket::original_destination(&stream) {
                    Some(dialled) => {
                        spawn_connection(&self.tasks, "redirected", caller, proxy(stream, caller, dialled))
                    }
                    None => {
                        socket::reset_on_drop(&stream);
                        tracing::debug!(%caller, "rejected connection that was addressed to the outbound listener");
                    }
                },
                Err(error) => failures.rest(&error).await,
            }
        }
    }
}
