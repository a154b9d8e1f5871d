//! Listening sockets.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::net::{TcpListener, TcpSocket};
use tokio::time::Instant;

/// Listen backlog. If it overflows when all clients reconnect at once, the kernel drops their SYNs and they retry only
/// after whole seconds. `net.core.somaxconn` (4096 by default) also caps it.
const BACKLOG: u32 = 4_096;
/// Backoff after an accept error, usually file descriptor exhaustion. Without it the loop would spin.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
/// Minimum interval between logged accept errors.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Listens on `address` with a large backlog.
///
/// # Errors
/// The address is in use, is not local, or requires privileges.
pub fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    // Lets a restarted server rebind immediately.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

/// Backoff and rate-limited logging for a listener's accept errors.
#[derive(Debug)]
pub struct AcceptFailures {
    what: String,
    last_logged: Option<Instant>,
    suppressed: u32,
}

impl AcceptFailures {
    /// `what` describes the accepted connections in log messages, for example "an HTTP connection".
    pub fn new(what: impl Into<String>) -> Self {
        Self { what: what.into(), last_logged: None, suppressed: 0 }
    }

    /// Logs `error`, at most once per interval, and backs off.
    pub async fn rest(&mut self, error: &io::Error) {
        if self.last_logged.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
            tracing::warn!(%error, suppressed = self.suppressed, "cannot accept {}", self.what);
            (self.last_logged, self.suppressed) = (Some(Instant::now()), 0);
        } else {
            self.suppressed += 1;
        }
        tokio::time::sleep(ACCEPT_BACKOFF).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn accept_errors_are_logged_immediately_then_rate_limited() {
        let (mut failures, error) = (AcceptFailures::new("a call"), io::Error::from_raw_os_error(24));
        let begun = Instant::now();
        let mut logged_at = Vec::new();
        while begun.elapsed() < Duration::from_secs(25) {
            let before = failures.last_logged;
            failures.rest(&error).await;
            logged_at.extend((failures.last_logged != before).then(|| begun.elapsed().as_secs()));
        }
        assert_eq!(logged_at, [0, 10, 20]);
        assert_eq!(begun.elapsed(), Duration::from_secs(25), "each failure rests");
    }

    #[tokio::test]
    async fn backlog_holds_over_a_thousand_clients() {
        let listener = listen(([127, 0, 0, 1], 0).into()).unwrap();
        let address = listener.local_addr().unwrap();
        let somaxconn = std::fs::read_to_string("/proc/sys/net/core/somaxconn").unwrap();
        // Both ends are ours: two descriptors each.
        let clients = somaxconn.trim().parse::<usize>().unwrap().min(1_500);
        let mut waiting = Vec::with_capacity(clients);
        for _ in 0..clients {
            let connect = tokio::net::TcpStream::connect(address);
            let limit = std::time::Duration::from_millis(900);
            waiting.push(tokio::time::timeout(limit, connect).await.expect("the line was full").unwrap());
        }
    }
}
