//! Finds out whether a silent instance is slow or lost, without making a call wait for the result.
//!
//! A probe sends a ClientHello and waits for the response. It never completes the handshake, so the application sees no
//! connection.

use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::time::{Instant, sleep_until, timeout};

use super::balance::{Backend, Endpoint, Silence, TargetId};
use super::dialer::Dialer;
use super::handshake::Hello;
use super::hedge::HEDGE_DELAY;

/// Probes in a row. After them, calls try the instance again; by then the catalog usually lists it as unhealthy.
/// An unheard instance is probed until it responds or leaves the plan.
const MAX_PROBES: usize = 60;
/// The least time from one probe's start to the next.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The same after [`MAX_PROBES`]. A dead machine stays in the catalog for days.
const LATE_PROBE_INTERVAL: Duration = Duration::from_secs(15);

/// Whether `error` means that the host did not respond, so that the next attempt would wait as long.
pub(crate) fn is_silence(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::TimedOut | io::ErrorKind::HostUnreachable)
}

/// Marks `endpoint` with `silence` until it responds or leaves the plan. A probe times out after `limit`.
pub(crate) fn start(dialer: &Dialer, target: &TargetId, endpoint: &Arc<Endpoint>, silence: Silence, limit: Duration) {
    if endpoint.mark_silent(silence) {
        dialer.tasks.spawn(run(dialer.clone(), target.clone(), Arc::downgrade(endpoint), limit));
    }
}

/// Probes the unheard endpoints of a new plan. Until one responds, calls prefer the others.
pub(super) fn start_for_unheard(dialer: &Dialer, backend: &Backend) {
    for target in backend.targets.iter().filter(|target| target.take_needs_probes()) {
        for endpoint in target.endpoints().filter(|endpoint| endpoint.is_unheard()) {
            start(dialer, &target.id, endpoint, Silence::Slow, backend.connect_timeout);
        }
    }
}

/// Closes the pooled connections to `port` of `endpoint` if its proxy does not respond to a probe at once.
pub(super) fn renew_unless_responsive(dialer: &Dialer, target: &TargetId, endpoint: &Arc<Endpoint>, port: Option<u16>) {
    if !endpoint.http_pool(port).begin_verification() {
        return;
    }
    let Some(hello) = hello(dialer, target, endpoint) else { return };

    let prober = dialer.clone();
    let endpoint = Arc::clone(endpoint);
    dialer.tasks.spawn(async move {
        let probed = timeout(HEDGE_DELAY, prober.probe(endpoint.address(), hello, HEDGE_DELAY)).await;
        if !matches!(probed, Ok(Ok(()))) {
            endpoint.http_pool(port).renew();
        }
    });
}

/// `None` while the proxy has no certificate.
fn hello(dialer: &Dialer, target: &TargetId, endpoint: &Endpoint) -> Option<Hello> {
    let (port, direct) = endpoint.probed_ports();

    Some(dialer.hello_to(target, port, None).ok()?.or_at(direct))
}

async fn run(dialer: Dialer, target: TargetId, endpoint: Weak<Endpoint>, limit: Duration) {
    for probes in 1.. {
        let Some(silent) = endpoint.upgrade() else { return };
        let address = Arc::clone(silent.shared_address());
        let Some(hello) = hello(&dialer, &target, &silent) else { break };
        // The endpoint may leave the plan while the probe waits.
        drop(silent);

        let began = Instant::now();
        let probed = timeout(limit, dialer.probe(&address, hello, limit)).await;
        let Some(probed_endpoint) = endpoint.upgrade() else { return };
        match probed.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok(()) => {
                probed_endpoint.succeeded();
                break;
            }
            Err(error) if probed_endpoint.is_unheard() || is_silence(&error) && probes < MAX_PROBES => {
                tracing::debug!(%address, %error, "upstream instance does not respond");
                probed_endpoint.mark_silent(Silence::Lost);
            }
            // A refusal costs the next call no time, and may concern the main port only.
            Err(_) => break,
        }
        drop(probed_endpoint);
        sleep_until(began + if probes < MAX_PROBES { PROBE_INTERVAL } else { LATE_PROBE_INTERVAL }).await;
    }
    if let Some(endpoint) = endpoint.upgrade() {
        endpoint.end_silence();
    }
}
