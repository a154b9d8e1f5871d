//! Logs the calls that leave in plain text although their destination belongs to the mesh.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Minimum interval between two lines for one destination.
const INTERVAL: Duration = Duration::from_secs(10 * 60);
/// Maximum lines per interval.
const LINES_MAX: usize = 256;

/// The destinations that were logged within the interval.
#[derive(Default)]
pub struct FallbackLog(Mutex<BTreeMap<SocketAddr, Instant>>);

impl FallbackLog {
    /// The reason for a plain endpoint beside ones in the mesh.
    pub const MIXED_SERVICE: &str = "the endpoint has no sidecar, unlike others of its Service";

    /// Logs a plain connection to `destination` for a call to `dialled`, within the limits.
    pub fn warn(&self, dialled: SocketAddr, destination: SocketAddr, reason: &'static str) {
        if self.admit(destination) {
            tracing::warn!(%dialled, %destination, reason, "connected in plain text, so no intention applies");
        }
    }

    /// Whether a line for `destination` is due. It then counts as written.
    pub fn admit(&self, destination: SocketAddr) -> bool {
        let mut logged = self.0.lock();
        if logged.get(&destination).is_some_and(|at| at.elapsed() < INTERVAL) {
            return false;
        }
        logged.retain(|_, at| at.elapsed() < INTERVAL);
        logged.len() < LINES_MAX && logged.insert(destination, Instant::now()).is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn lines_are_limited_per_destination_and_in_total() {
        let log = FallbackLog::default();
        let lines = |ports: &mut dyn Iterator<Item = u16>| {
            ports.filter(|port| log.admit(SocketAddr::from(([10, 1, 0, 1], *port)))).count()
        };
        assert_eq!(lines(&mut [1, 1, 2, 1].into_iter()), 2);
        assert_eq!(lines(&mut (1..1000)), LINES_MAX - 2);
        tokio::time::advance(INTERVAL).await;
        assert_eq!(lines(&mut [1, 999, 1].into_iter()), 2);
    }
}
