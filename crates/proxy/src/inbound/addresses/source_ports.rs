//! Reuses the source ports of closed connections from a pod's address to itself.
//!
//! Such a port waits for a minute in TIME_WAIT. When the kernel chooses a port, it takes one of those only between
//! loopback addresses, but it accepts one that the socket was bound to. A loopback source is no remedy, because
//! applications trust it.

use std::io::{self, ErrorKind};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::time::Instant;

/// How long the proxy chooses ports after the kernel has run out of them. Each failure of the kernel scans its range.
const REUSE_TIME: Duration = Duration::from_secs(60);
const PORTS_MAX: usize = 4096;
/// The ports that rotate at first. The kernel gives a bound port to no other connection of the pod, so few are best.
const ROTATING_MIN: usize = 16;
/// The rotating ports double whenever this many in a row are in use.
const BUSY_RUN: usize = 8;
const ATTEMPTS_MAX: usize = 128;

/// A range of ports belongs to a network namespace, and so to the process.
static PORTS: Mutex<Ports> = Mutex::new(Ports { chosen: Vec::new(), rotating: ROTATING_MIN, next: 0, exhausted: None });

struct Ports {
    /// What the kernel has chosen so far. These ports are within its range, and are not reserved.
    chosen: Vec<u16>,
    rotating: usize,
    next: usize,
    exhausted: Option<Instant>,
}

/// Connects by `from_port`, whose socket must have `SO_REUSEADDR`. Port 0 leaves the choice to the kernel.
pub(super) async fn connect<F>(from_port: impl Fn(u16) -> F) -> io::Result<TcpStream>
where
    F: Future<Output = io::Result<TcpStream>>,
{
    let is_exhausted = PORTS.lock().exhausted.is_some_and(|since| since.elapsed() < REUSE_TIME);
    if is_exhausted && let Some(connected) = reuse(&from_port).await {
        return connected;
    }

    match from_port(0).await {
        Ok(stream) => {
            PORTS.lock().record(&stream);
            Ok(stream)
        }
        Err(error) if error.kind() == ErrorKind::AddrNotAvailable && !is_exhausted => {
            // An IPv6 address that is still tentative gives the same error, and then no port helps.
            let connected = reuse(&from_port).await.ok_or(error)?;
            PORTS.lock().exhausted = Some(Instant::now());
            connected
        }
        Err(error) => Err(error),
    }
}

/// `None` if it finds no free port.
async fn reuse<F>(from_port: &impl Fn(u16) -> F) -> Option<io::Result<TcpStream>>
where
    F: Future<Output = io::Result<TcpStream>>,
{
    for attempt in 1..=ATTEMPTS_MAX {
        let port = PORTS.lock().rotate(attempt % BUSY_RUN == 0)?;
        match from_port(port).await {
            Err(error) if matches!(error.kind(), ErrorKind::AddrInUse | ErrorKind::AddrNotAvailable) => {}
            connected => return Some(connected),
        }
    }
    None
}

impl Ports {
    fn record(&mut self, stream: &TcpStream) {
        if self.chosen.len() < PORTS_MAX
            && let Ok(address) = stream.local_addr()
            && !self.chosen.contains(&address.port())
        {
            self.chosen.push(address.port());
        }
    }

    fn rotate(&mut self, needs_more: bool) -> Option<u16> {
        if needs_more && self.rotating < self.chosen.len() {
            // The ports that join are the most likely to be free.
            self.next = self.rotating;
            self.rotating *= 2;
        }

        let index = self.next.checked_rem(self.rotating.min(self.chosen.len()))?;
        self.next = index + 1;
        Some(self.chosen[index])
    }
}
