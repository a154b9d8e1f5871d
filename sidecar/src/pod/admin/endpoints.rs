//! The endpoints of a sidecar in a pod: relayed probes, the application's `preStop` hook, and consul-k8s'
//! graceful endpoints.
//!
//! Invariants
//! - Only probes that the pod declares can be requested, and only their status is returned.
//! - No request here starts the drain.

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use hyper::StatusCode;
use lictor_pod::{HOLD_PATH, PodConfig};
use lictor_proxy::Workers;
use lictor_proxy::inbound::{ApplicationAddresses, Phase};
use tokio::time::timeout;

use super::{Health, Reply, Step};
use crate::pod::callers;
use crate::pod::port_health::ListeningPorts;
use crate::pod::probe::{ProbeError, Prober};
use crate::pod::restart::Restart;
use crate::pod::shutdown_switches::ShutdownSwitches;
use crate::transparent::Egress;

/// How long the hook waits for the drain to begin. It never does if only the container is restarted. If the
/// sidecar's own hook is slow, the operator takes the pod out of service before then.
const BEGIN_LIMIT: Duration = Duration::from_secs(5);
/// How long the hook waits for open requests. A stream may only end once the application is signalled.
const OPEN_REQUESTS_LIMIT: Duration = Duration::from_secs(5);

/// What the pod's endpoints need.
pub(crate) struct PodEndpoints {
    pub(crate) config: PodConfig,
    pub(crate) prober: Prober,
    /// Where the application listens.
    pub(crate) application: ApplicationAddresses,
    pub(crate) listening: Arc<ListeningPorts>,
    /// The longest delay of the application's SIGTERM. The rest of the grace period is the application's.
    pub(crate) hold_limit: Duration,
    pub(crate) shutdown_switches: Arc<ShutdownSwitches>,
    /// Set when the drain begins to deregister the services.
    pub(crate) is_withdrawing: Arc<AtomicBool>,
    pub(crate) restart: Arc<Restart>,
    pub(crate) workers: Workers,
    /// Set once a transparent sidecar has logged in.
    pub(crate) egress: Arc<OnceLock<Arc<Egress>>>,
}

impl Health {
    /// Serves a GET on the health port, if `path` is the hook's or a relayed probe's.
    pub(super) async fn serve_kubelet(&self, path: &str) -> Option<Reply> {
        if path == HOLD_PATH {
            self.pod.restart.cancel();
            // At the limit, the application is signalled with connections still open.
            let _ = timeout(self.pod.hold_limit, self.hold()).await;
            self.pod.listening.expect_exit(self.pod.hold_limit.saturating_mul(2));
            return Some(Reply::of(StatusCode::OK));
        }

        self.relay_probe(path).await
    }

    /// Runs the application's probe or hook that has this `path`, if there is one.
    pub(super) async fn relay_probe(&self, path: &str) -> Option<Reply> {
        let result = self.pod.prober.run(self.pod.config.app_health.get(path)?).await;
        if let Err(error) = &result {
            tracing::info!(path, %error, "application probe failed");
        }
        Some(Reply::of(match result {
            Ok(()) => StatusCode::OK,
            Err(ProbeError::Status(status)) if status.as_u16() >= 400 => status,
            Err(_) => StatusCode::SERVICE_UNAVAILABLE,
        }))
    }

    /// Serves the graceful endpoints. The kubelet stops a native sidecar, so the shutdown request needs no action.
    pub(super) async fn serve_graceful(&self, path: &str) -> Reply {
        match &self.pod.config.graceful {
            Some(graceful) if path == graceful.startup_path => {
                let has_started = self.step.clone().wait_for(|step| *step == Step::Started).await.is_ok();
                Reply::of(if has_started { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE })
            }
            Some(graceful) if path == graceful.shutdown_path => Reply::of(StatusCode::OK),
            _ => Reply::of(StatusCode::NOT_FOUND),
        }
    }

    /// Waits until callers have left and their requests have ended. The kubelet runs the sidecar's own hook, which begins
    /// the drain, in parallel.
    async fn hold(&self) {
        if timeout(BEGIN_LIMIT, self.drain.reached(Phase::Leaving)).await.is_ok() {
            self.drain.released_or(Phase::Refusing).await;

            // At either timeout, the application is signalled with connections still open.
            if self.pod.shutdown_switches.has_full_waits() {
                let _ = timeout(OPEN_REQUESTS_LIMIT, callers::until_connections_close(&self.metrics.inbound)).await;
            } else {
                let _ = timeout(OPEN_REQUESTS_LIMIT, callers::until_requests_end(&self.metrics.inbound)).await;
            }
        }
    }
}
