//! Admits a further TCP connection on an mTLS connection whose last one has ended.
//!
//! Invariants
//! - A connection is accepted only if its handshake would be. Any other is rejected by closing, so the caller makes a
//!   handshake, which reports the cause.
//! - An idle mTLS connection counts for no limit on open connections, and prolongs no drain.

use std::time::Duration;

use tokio::time::timeout;

use super::drain::Phase;
use super::handshake::{Accepted, HANDSHAKE_LIMIT, Permits};
use super::intention::Rules;
use super::listener::{Inbound, Listener};
use super::mesh_ports::Port;
use crate::http::pool::TCP_IDLE;
use crate::io::frames::Signal;
use crate::io::wind_down::Stage;
use crate::io::{memory, socket};

/// The most idle connections of one listener.
pub(super) const MAX_IDLE: usize = 512;
/// Longer than the caller's, so that a close does not cross its next connection.
const IDLE_LIMIT: Duration = TCP_IDLE.saturating_add(Duration::from_secs(5));

impl Inbound {
    /// Whether connections to `port` may follow each other. HTTP has its own pools.
    pub(super) fn allows_reuse(&self, port: Port, rules: &Rules) -> bool {
        match port {
            // A terminating gateway can lose a service while the connection is idle.
            _ if self.external.is_some() => false,
            Port::Refused(_) => false,
            _ => !self.is_http(port, rules),
        }
    }

    /// Waits for the caller's next connection. `None` if the mTLS connection must close.
    pub(super) async fn admit_next(&self, accepted: &mut Accepted, shared: &Listener) -> Option<Permits> {
        let idle = shared.idle.enter().filter(|_| !memory::was_short())?;
        tokio::select! {
            biased;
            () = self.refusing() => return None,
            opened = timeout(IDLE_LIMIT, accepted.stream.receive(Signal::Open)) => opened.ok()?.ok()?,
        }
        drop(idle);

        // The caller has read all of the last connection, so a reset loses nothing of that.
        socket::reset_on_drop(accepted.stream.socket());
        tokio::select! {
            biased;
            () = self.tasks.stopping() => None,
            permits = timeout(HANDSHAKE_LIMIT, Box::pin(self.accept_next(accepted, shared))) => permits.ok()?,
        }
    }

    async fn accept_next(&self, Accepted { stream, port, .. }: &mut Accepted, shared: &Listener) -> Option<Permits> {
        let rules = self.intentions.clone().current()?;
        let is_same_port = *port == self.classify(self.number(*port), &rules).await;
        let is_open = is_same_port && self.allows_reuse(*port, &rules) && !self.is_closed(*port);
        if !is_open || !stream.is_reusable(&self.credentials, self.tls.clock().now()) {
            return None;
        }

        let permits = self.permits(shared, &rules)?;
        stream.send(Signal::Accepted).await.ok()?;
        stream.receive(Signal::Start).await.ok()?;
        Some(permits)
    }

    /// Completes when the listener closes.
    pub(super) async fn refusing(&self) {
        tokio::select! {
            () = self.drain.reached(Phase::Refusing) => {}
            () = self.counters.wind_down.reached(Stage::NotAdmitting) => {}
            () = self.tasks.stopping() => {}
        }
    }
}
