//! The application's sessions with Services that have `sessionAffinity: ClientIP`. A pod is one client.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use lictor_proxy::outbound::{Affinity, Recent};
use parking_lot::Mutex;

/// By ClusterIP and port, as kube-proxy has them.
#[derive(Default)]
pub(super) struct Sessions(Mutex<Recent<SocketAddr, Arc<Affinity>>>);

impl Sessions {
    /// The session of a new connection. It expires after `timeout` without one.
    pub(super) fn join(&self, dialled: SocketAddr, timeout: Duration) -> Arc<Affinity> {
        let mut sessions = self.0.lock();
        let current = sessions.get(dialled).filter(|(_, idle)| *idle < timeout);
        let affinity = current.map(|(affinity, _)| affinity).unwrap_or_default();
        sessions.insert(dialled, Arc::clone(&affinity));
        affinity
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn session_expires_after_its_timeout_without_a_connection() {
        let sessions = Sessions::default();
        let join = |port| sessions.join(SocketAddr::from(([10, 96, 0, 1], port)), Duration::from_secs(60));
        let first = join(80);
        assert!(!Arc::ptr_eq(&first, &join(81)));
        for (idle, is_same) in [(59, true), (59, true), (60, false)] {
            tokio::time::advance(Duration::from_secs(idle)).await;
            assert_eq!(Arc::ptr_eq(&first, &join(80)), is_same);
        }
    }
}
