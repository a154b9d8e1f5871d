//! Graceful shutdown of inbound traffic.
//!
//! ```text
//! Serving ── begin ──> Leaving ── deregistered + GRACE ──> Refusing ── all closed, or timeout ──> Drained
//!            deregister services      close listeners                  reset remaining connections
//! ```
//!
//! In a pod, the listeners stay open until the application has exited: its peers may still dial its address.
//!
//! Invariants
//! - Deregistration comes first: no connection is refused before callers have had time to see it.
//! - Every wait but that for the application has a timeout, so [`Phase::Drained`] is reached regardless of servers and peers.

use std::future::Future;
use std::time::Duration;

use lictor_proxy::inbound::{Drain, Phase};
use lictor_proxy::io::Connections;
use tokio::time::{Instant, timeout};

/// Deregistration timeout. Unreachable servers must not delay pod termination.
const WITHDRAW_LIMIT: Duration = Duration::from_secs(3);
/// How long new connections are accepted after deregistration. Callers' blocking queries return within tens of
/// milliseconds. Half a second covers a lost packet and a busy machine; later callers are refused and retry elsewhere.
pub(crate) const GRACE: Duration = Duration::from_millis(500);

/// The least time that open connections get after the application has exited, to deliver its last bytes.
pub(crate) const FLUSH_LIMIT: Duration = Duration::from_secs(1);

/// Waits for [`Drain::begin`], then deregisters, and accepts connections for `grace`. It then awaits `linger`, with
/// whether the deregistration was in time. Apart from that, the drain takes at most `limit`.
pub(crate) async fn run<Linger: Future<Output = ()>>(
    drain: Drain,
    withdraw: impl Future<Output = ()>,
    linger: impl FnOnce(bool) -> Linger,
    inbound: Connections,
    grace: Duration,
    limit: Duration,
) {
    drain.reached(Phase::Leaving).await;
    let deadline = Instant::now() + limit;

    tracing::info!(open = inbound.open(), limit_seconds = limit.as_secs(), "draining; deregistering services");
    let is_withdrawn = timeout(WITHDRAW_LIMIT.min(limit), withdraw).await.is_ok();
    if !is_withdrawn {
        tracing::warn!("timed out deregistering services; continuing to drain");
    }
    tokio::time::sleep_until(deadline.min(Instant::now() + grace)).await;

    let lingering_since = Instant::now();
    linger(is_withdrawn).await;
    let flushed_at = Instant::now() + FLUSH_LIMIT.min(lingering_since.elapsed());

    drain.finish(&inbound, deadline.max(flushed_at)).await;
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
        tasks.spawn(run(drain.clone(), withdraw, |_| async {}, connections.clone(), GRACE, Duration::from_secs(60)));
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
        timeout(
            Duration::from_secs(5),
            run(drain.clone(), std::future::pending(), |_| async {}, connections, GRACE, limit),
        )
        .await
        .unwrap();
        assert_eq!(drain.phase(), Phase::Drained);
    }
}
