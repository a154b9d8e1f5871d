//! The phases of a graceful shutdown, which inbound listeners and their connections follow.

use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use crate::io::connections::Connections;

/// Drain progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Phase {
    /// Not draining.
    Serving,
    /// Callers are moving to other instances. Connections are still accepted.
    Leaving,
    /// New inbound connections are refused; open ones continue.
    Refusing,
    /// All inbound connections have closed or are about to be reset.
    Drained,
}

/// The drain state of a proxy. Clones share it.
#[derive(Clone, Debug)]
pub struct Drain(watch::Sender<Phase>);

impl Default for Drain {
    fn default() -> Self {
        Self::new()
    }
}

impl Drain {
    /// Starts in [`Phase::Serving`].
    pub fn new() -> Self {
        Self(watch::Sender::new(Phase::Serving))
    }

    /// Starts the drain. Idempotent.
    pub fn begin(&self) {
        self.advance(Phase::Leaving);
    }

    /// The current phase.
    pub fn phase(&self) -> Phase {
        *self.0.borrow()
    }

    /// Waits until the drain has reached or passed `phase`.
    pub async fn reached(&self, phase: Phase) {
        // Cannot fail: `self` owns the sender.
        let _ = self.0.subscribe().wait_for(|reached| *reached >= phase).await;
    }

    /// Closes the listeners, waits for the `inbound` connections until `deadline`, and resets those that remain.
    pub async fn finish(&self, inbound: &Connections, deadline: Instant) {
        self.advance(Phase::Refusing);
        if timeout_at(deadline, inbound.all_closed()).await.is_err() {
            tracing::warn!(open = inbound.open(), "drain timed out; closing inbound connections");
        }
        self.advance(Phase::Drained);
    }

    fn advance(&self, to: Phase) {
        self.0.send_if_modified(|phase| {
            let forward = *phase < to;
            *phase = to.max(*phase);
            forward
        });
    }
}
