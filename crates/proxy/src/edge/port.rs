//! One port: its sockets, which outlive changes of its listeners, and their accept loops.

use std::future::poll_fn;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::task::Poll;

use arc_swap::ArcSwap;
use lictor_runtime::{AcceptFailures, Tasks};
use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use super::listeners::Listeners;
use super::{Shared, connection};
use crate::http::failure::Failure;
use crate::inbound::Phase;
use crate::io::memory;
use crate::io::socket::{self, BindError, BoundPort};
use crate::telemetry::{count, spawn_connection};

const EVERY_ADDRESS: [IpAddr; 2] = [IpAddr::V4(Ipv4Addr::UNSPECIFIED), IpAddr::V6(Ipv6Addr::UNSPECIFIED)];

/// A port that accepts connections. Dropping it closes its sockets at once, so the number can be bound again, and
/// drains its connections.
pub(super) struct OpenPort {
    pub(super) port: Arc<Port>,
    accept_loops: Tasks,
}

/// A port, as its connections see it.
pub(super) struct Port {
    pub(super) shared: Arc<Shared>,
    pub(super) listeners: ArcSwap<Listeners>,
    changes: watch::Sender<()>,
    /// One per IP family. Empty once the port is closed.
    sockets: Mutex<Vec<TcpListener>>,
}

impl OpenPort {
    /// Listens on `address`, or else on every address.
    pub(super) fn open(
        shared: &Arc<Shared>,
        address: Option<IpAddr>,
        number: u16,
        listeners: Arc<Listeners>,
    ) -> Result<Self, BindError> {
        const WHAT: &str = "the gateway's clients";
        let sockets = match address.map(|ip| SocketAddr::new(ip, number)) {
            Some(address) => {
                let socket = BoundPort::bind(address).and_then(BoundPort::listen);
                vec![socket.map_err(|source| BindError { what: WHAT.into(), address, source })?]
            }
            None => {
                socket::bind_each_family(WHAT, EVERY_ADDRESS, number, |it| BoundPort::bind_one_family(it)?.listen())?
            }
        };
        let (families, accept_loops) = (sockets.len(), shared.dialer.tasks.child());
        let port = Arc::new(Port {
            shared: Arc::clone(shared),
            listeners: ArcSwap::new(listeners),
            changes: watch::Sender::new(()),
            sockets: Mutex::new(sockets),
        });
        (0..families).for_each(|family| accept_loops.spawn(Arc::clone(&port).run(family, number)));
        tracing::info!(port = number, "listening");
        Ok(Self { port, accept_loops })
    }

    /// Replaces the listeners.
    pub(super) fn update(&self, listeners: Listeners) {
        self.port.listeners.store(Arc::new(listeners));
        self.port.changes.send_replace(());
    }
}

impl Drop for OpenPort {
    fn drop(&mut self) {
        self.accept_loops.cancel();
        self.port.sockets.lock().clear();
        let last = self.port.listeners.load_full();
        self.update(Listeners::new(last.transport, Arc::clone(&last.settings)));
    }
}

impl Port {
    /// Waits until `holds` is true of the listeners.
    pub(super) async fn until(&self, holds: impl Fn(&Listeners) -> bool) {
        let mut changes = self.changes.subscribe();
        // `changed` cannot fail: `self` owns the sender.
        while !holds(&self.listeners.load()) && changes.changed().await.is_ok() {}
    }

    /// Accepts on one socket until the drain refuses connections.
    async fn run(self: Arc<Self>, family: usize, number: u16) {
        let accepting = async {
            let mut failures = AcceptFailures::new(format!("a connection on port {number}"));
            loop {
                match self.accept(family).await {
                    Ok((socket, peer)) => self.admit(socket, peer),
                    Err(error) => failures.rest(&error).await,
                }
            }
        };
        tokio::select! {
            biased;
            () = self.shared.drain.reached(Phase::Refusing) => self.sockets.lock().clear(),
            () = accepting => {}
        }
    }

    async fn accept(&self, family: usize) -> io::Result<(TcpStream, SocketAddr)> {
        poll_fn(|cx| self.sockets.lock().get(family).map_or(Poll::Pending, |socket| socket.poll_accept(cx))).await
    }

    fn admit(self: &Arc<Self>, socket: TcpStream, peer: SocketAddr) {
        let Shared { metrics, dialer, .. } = &*self.shared;
        // A failure must not look like an empty response.
        socket::reset_on_drop(&socket);
        let Some(permit) = metrics.connections.enter().filter(|_| memory::has_room()) else {
            count(&metrics.counters.full);
            if let Some(suppressed) = Failure::Overloaded.take_turn() {
                let open = metrics.connections.open();
                tracing::warn!(open, suppressed, "rejected connection: memory or file descriptor limit reached");
            }
            return;
        };
        // Keepalive is best-effort.
        let _ = socket::prepare(&socket);
        let port = Arc::clone(self);
        spawn_connection(&dialer.tasks, "gateway", peer, async move {
            connection::serve(&port, socket, peer).await;
            drop(permit);
        });
    }
}
