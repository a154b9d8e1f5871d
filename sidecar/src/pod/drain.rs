//! Graceful shutdown of inbound traffic.
//!
//! ```text
//! Serving ── begin ──> Leaving ── deregistered + GRACE ──> Refusing ── all closed, or timeout ──> Drained
//!            deregister services      close listeners                  reset remaining connections
//! ```
//!
//! Invariants
//! - Deregistration comes first: no connection is refused before callers have had time to see it.
//! - Every phase has a timeout, so [`Phase::Drained`] is reached regardless of servers and peers.

use std::future::Future;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

use crate::connections::Connections;

/// Deregistration timeout. Unreachable servers must not delay pod termination.
const WITHDRAW_LIMIT: Duration = Duration::from_secs(3);
/// How long new connections are accepted after deregistration. Callers' blocking queries return within tens of
/// milliseconds. Half a second covers a lost packet and a busy machine; later callers are refused and retry elsewhere.
const GRACE: Duration = Duration::from_millis(500);

/// Drain progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    /// Not draining.
    Serving,
    /// Deregistering from the catalog, while still accepting connections.
    Leaving,
    /// New inbound connections are refused; open ones continue.
    Refusing,
    /// All inbound connections have closed or are about to be reset.
    Drained,
}

/// The sidecar's drain state. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct Drain(watch::Sender<Phase>);

impl Drain {
    /// Starts in [`Phase::Serving`].
    pub(crate) fn new() -> Self {
        Self(watch::Sender::new(Phase::Serving))
    }

    /// Starts the drain. Idempotent.
    pub(crate) fn begin(&self) {
        self.advance(Phase::Leaving);
    }

    /// The current phase.
    pub(crate) fn phase(&self) -> Phase {
        *self.0.borrow()
    }

    /// Waits until the drain has reached or passed `phase`.
    pub(crate) async fn reached(&self, phase: Phase) {
        // Cannot fail: `self` owns the sender.
        let _ = self.0.subscribe().wait_for(|reached| *reached >= phase).await;
    }

    /// Waits for [`Drain::begin`], then completes the drain within `limit` of that call.
    pub(crate) async fn run(self, withdraw: impl Future<Output = ()>, inbound: Connections, limit: Duration) {
        self.reached(Phase::Leaving).await;
        let deadline = Instant::now() + limit;
        tracing::info!(open = inbound.open(), limit_seconds = limit.as_secs(), "draining; deregistering services");
        if timeout(WITHDRAW_LIMIT.min(limit), withdraw).await.is_err() {
            tracing::warn!("timed out deregistering services; continuing to drain");
        }
        tokio::time::sleep_until(deadline.min(Instant::now() + GRACE)).await;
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

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    #[tokio::test]
    async fn deregisters_before_refusing_and_waits_for_connections() {
        let (drain, connections) = (Drain::new(), Connections::limited_to(10));
        let permit = connections.enter();
        let (withdrawn, confirm) = tokio::sync::oneshot::channel::<()>();
        let withdraw = async { drop(confirm.await) };
        let tasks = lictor_runtime::Tasks::new();
        assert_eq!(drain.phase(), Phase::Serving);
        let confirmed = Arc::new(AtomicUsize::new(0));
        let watcher = {
            let (drain, confirmed) = (drain.clone(), Arc::clone(&confirmed));
            async move {
                drain.reached(Phase::Refusing).await;
                assert_eq!(confirmed.load(Ordering::SeqCst), 1);
            }
        };
        tasks.spawn(drain.clone().run(withdraw, connections.clone(), Duration::from_secs(60)));
        drain.begin();
        drain.begin();
        assert_eq!(drain.phase(), Phase::Leaving);
        confirmed.store(1, Ordering::SeqCst);
        withdrawn.send(()).unwrap();
        watcher.await;
        assert!(drain.reached(Phase::Drained).now_or_never().is_none());
        drop(permit);
        drain.reached(Phase::Drained).await;
        assert!(tasks.stop(Duration::from_secs(1)).await);
    }

    #[tokio::test]
    async fn drain_completes_within_timeout() {
        let (drain, connections) = (Drain::new(), Connections::limited_to(10));
        let _permit = connections.enter();
        drain.begin();
        let limit = Duration::from_millis(50);
        timeout(Duration::from_secs(5), drain.clone().run(std::future::pending(), connections, limit)).await.unwrap();
        assert_eq!(drain.phase(), Phase::Drained);
    }
}
