//! Whether this server is too busy to hear its agents, and whether it has a leader for the requests that it holds.

use std::sync::Arc;
use std::time::Duration;

use lictor_runtime::transport::SharedTransport;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::datacenter::ServerDatacenter;

const TICK: Duration = Duration::from_millis(100);
/// A longer time between two ticks means that requests wait as long.
const LATE: Duration = Duration::from_millis(600);
/// A longer time is a stall. With less, a ping gets its response within the 20 s after which a sidecar hangs up.
const STALL: Duration = Duration::from_secs(3);
/// How long the server counts as busy afterwards, while it reads what has arrived meanwhile.
const BUSY_FOR: Duration = Duration::from_secs(2);
/// A sidecar hangs up between these two times after the last byte from its server.
const HANGS_UP_FROM: Duration = Duration::from_secs(20);
const HANGS_UP_UNTIL: Duration = Duration::from_secs(30);

/// The lateness of the request workers' timers, and the backlog of the server port.
pub(crate) struct Load {
    transport: SharedTransport,
    ticks: Mutex<Ticks>,
}

#[derive(Default)]
struct Ticks {
    last: Option<Instant>,
    last_late: Option<Instant>,
    last_stall: Option<Instant>,
}

impl Ticks {
    fn is_overdue_by(&self, gap: Duration) -> bool {
        self.last.is_some_and(|at| at.elapsed() > gap)
    }
}

impl Load {
    pub(crate) fn new(transport: SharedTransport) -> Self {
        Self { transport, ticks: Mutex::default() }
    }

    pub(crate) fn is_busy(&self) -> bool {
        self.was_late_within(BUSY_FOR) || self.transport.is_busy()
    }

    fn was_late_within(&self, period: Duration) -> bool {
        let ticks = self.ticks.lock();
        // The caller may run before the late tick does.
        ticks.is_overdue_by(LATE) || ticks.last_late.is_some_and(|at| at.elapsed() < period)
    }

    /// Whether what the server reads now may have waited through a stall.
    pub(crate) fn is_behind(&self) -> bool {
        self.has_stalled_within(HANGS_UP_UNTIL) && self.is_busy()
    }

    /// Whether a sidecar may have closed its stream because of a stall. It was last served without one at `served_at`.
    pub(crate) fn explains_close(&self, served_at: Option<Instant>) -> bool {
        self.is_behind() && served_at.is_none_or(|at| at.elapsed() >= HANGS_UP_FROM)
    }

    fn has_stalled_within(&self, period: Duration) -> bool {
        let ticks = self.ticks.lock();
        ticks.is_overdue_by(STALL) || ticks.last_stall.is_some_and(|at| at.elapsed() < period)
    }

    fn tick(&self) {
        let mut ticks = self.ticks.lock();
        if ticks.is_overdue_by(LATE) {
            ticks.last_late = Some(Instant::now());
        }
        if ticks.is_overdue_by(STALL) {
            ticks.last_stall = Some(Instant::now());
        }

        ticks.last = Some(Instant::now());
    }
}

/// Measures the load until cancelled.
pub(crate) async fn monitor(datacenter: Arc<ServerDatacenter>) {
    loop {
        datacenter.load.tick();
        datacenter.cluster.poll_leader();
        sleep(TICK).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_long_stall_explains_a_close_and_only_until_the_server_has_caught_up() {
        let server = crate::testing::server().await;
        let load = &server.datacenter.load;

        for (seconds, explains) in [(5, false), (25, true)] {
            let served_at = Some(Instant::now());
            tokio::time::advance(Duration::from_secs(seconds)).await;
            assert_eq!(load.explains_close(served_at), explains, "{seconds} s");

            sleep(BUSY_FOR + TICK).await;
            assert!(!load.explains_close(served_at), "after {seconds} s");
        }
    }
}
