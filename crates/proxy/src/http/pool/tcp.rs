//! The mTLS connections that wait for a further TCP connection of the application.

use std::sync::Arc;
use std::time::Duration;

use lictor_runtime::Tasks;
use tokio::time::Instant;

use super::Pool;
use crate::io::connections::ConnectionGuard;
use crate::io::stream::Stream;

/// Their idle timeout. A caller that connects less often spends little on handshakes.
pub(crate) const TCP_IDLE: Duration = Duration::from_secs(15);

pub(super) struct IdleTcp {
    since: Instant,
    /// The application's port that the handshake has named.
    port: Option<u16>,
    stream: Stream,
    _slot: ConnectionGuard,
}

impl IdleTcp {
    pub(super) fn is_alive(&mut self, now: Instant) -> bool {
        now.duration_since(self.since) < TCP_IDLE && self.stream.is_quiet()
    }
}

impl Pool {
    /// The newest idle connection to `port` that `is_usable`, so that surplus ones expire.
    pub(crate) fn take_tcp(&self, port: Option<u16>, is_usable: impl Fn(&Stream) -> bool) -> Option<Stream> {
        let now = Instant::now();
        let pooled = &mut self.connections.lock().tcp;

        loop {
            let mut idle = pooled.remove(pooled.iter().rposition(|idle| idle.port == port)?);
            if is_usable(&idle.stream) && idle.is_alive(now) {
                return Some(idle.stream);
            }
        }
    }

    /// Adds an idle connection to `port`, which holds `slot` meanwhile.
    pub(crate) fn put_tcp(self: &Arc<Self>, port: Option<u16>, stream: Stream, slot: ConnectionGuard, tasks: &Tasks) {
        let idle = IdleTcp { since: Instant::now(), port, stream, _slot: slot };
        self.put(tasks, |connections| connections.tcp.push(idle));
    }

    /// Closes the idle connections of TCP.
    pub(crate) fn clear_tcp(&self) {
        self.connections.lock().tcp.clear();
    }
}
