//! The drain and the stop of a sidecar whose application goes on.
//!
//! ```text
//! hook      refuse inbound connections ─> finish their requests
//! SIGTERM   hold the application's new connections ─> finish its requests ─> end its blocking queries ─> exit
//! ```
//!
//! Invariants
//! - Nothing is deregistered, no check changes and the node does not leave, so every session stays.
//! - The application's calls wait only after the last inbound request, which may need them.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::Shared;

/// The time for callers without a sidecar to leave: three failed readiness probes, and the update of the endpoints.
const PLAIN_CALLERS_GRACE: Duration = Duration::from_secs(12);
/// How long responses announce the close of their connection before idle ones are closed.
const ANNOUNCE_FOR: Duration = Duration::from_secs(1);
/// The time for a client that has just connected to send its request.
const FIRST_REQUEST_GRACE: Duration = Duration::from_millis(100);
/// The longest wait for inbound connections. Those of TCP may never end, and the pod takes no call meanwhile.
const INBOUND_LIMIT: Duration = Duration::from_secs(20);
/// The longest waits for the application's HTTP requests, and for its other connections. Its new calls wait as long.
const OUTBOUND_HTTP_LIMIT: Duration = Duration::from_secs(5);
const OUTBOUND_TCP_LIMIT: Duration = Duration::from_secs(1);
/// Timeout for the requests of the HTTP API.
const API_LIMIT: Duration = Duration::from_secs(2);

impl Shared {
    /// Sends the callers to other instances, and waits for their requests.
    pub(super) async fn drain_for_restart(&self) {
        let inbound = &self.metrics.inbound;
        // The rest of the grace period is for the application's own calls.
        let limit = self.settings.drain_limit * 4 / 5;
        let deadline = Instant::now() + limit;
        tracing::info!(open = inbound.connections.open(), "draining for a restart; the registrations stay");

        // They follow the pod's readiness, and a refused connection is an error for them.
        if inbound.counters.plaintext.load(Ordering::Relaxed) > 0 {
            sleep(PLAIN_CALLERS_GRACE.min(limit * 3 / 4)).await;
        }

        inbound.counters.wind_down.announce_close();
        inbound.counters.wind_down.stop_admitting();
        let _open_ones_follow_below = timeout(ANNOUNCE_FOR, inbound.connections.all_closed()).await;

        self.drain.finish(&inbound.connections, deadline.min(Instant::now() + INBOUND_LIMIT)).await;
    }

    /// Holds the application's new connections, and waits for its requests.
    pub(super) async fn finish_outbound_for_restart(&self) {
        let outbound = &self.metrics.outbound;
        let wind_down = &outbound.counters.wind_down;

        wind_down.announce_close();
        sleep(ANNOUNCE_FOR).await;
        wind_down.stop_admitting();
        sleep(FIRST_REQUEST_GRACE).await;

        let (http, tcp) = tokio::join!(
            timeout(OUTBOUND_HTTP_LIMIT, wind_down.close_http()),
            timeout(OUTBOUND_TCP_LIMIT, outbound.connections.all_closed()),
        );
        if (http.is_err() || tcp.is_err()) && outbound.connections.open() > 0 {
            tracing::warn!(open = outbound.connections.open(), "closing the application's connections for a restart");
        }

        // Cancelled first, so that the queries' responses close their connections.
        self.api_tasks.cancel();
        if let Some(member) = self.member.get() {
            member.forwarder.end_blocking_queries();
        }
        self.api_tasks.stop(API_LIMIT).await;
    }
}
