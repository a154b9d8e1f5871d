//! A transport for members that UDP and TCP do not reach.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use lictor_runtime::transport::Boxed;

/// Sends for a pool. It passes what it receives to [`Core::handle_packet`](crate::Core::handle_packet) and
/// [`Core::serve_stream`](crate::Core::serve_stream).
#[doc(hidden)]
pub trait Tunnel: Send + Sync {
    /// Whether `member` is reached through the tunnel.
    fn reaches(&self, member: SocketAddr) -> bool;

    /// The member's address for a join address, if that leads through the tunnel.
    fn resolve(&self, join_address: &str) -> Option<SocketAddr>;

    /// Queues a packet, or drops it.
    fn send(self: Arc<Self>, to: SocketAddr, packet: &[u8]);

    /// Sends one stream's message, and returns the response.
    fn exchange(&self, to: SocketAddr, message: Vec<u8>) -> Boxed<'_, io::Result<Vec<u8>>>;
}

/// Weak, because a tunnel holds a handle of its pool.
#[derive(Clone, Default)]
pub(super) struct TunnelSlot(Arc<OnceLock<std::sync::Weak<dyn Tunnel>>>);

impl TunnelSlot {
    pub(super) fn set(&self, tunnel: &Arc<dyn Tunnel>) {
        self.0.get_or_init(|| Arc::downgrade(tunnel));
    }

    pub(super) fn get(&self) -> Option<Arc<dyn Tunnel>> {
        self.0.get()?.upgrade()
    }

    pub(super) fn to(&self, member: SocketAddr) -> Option<Arc<dyn Tunnel>> {
        self.get().filter(|tunnel| tunnel.reaches(member))
    }
}
