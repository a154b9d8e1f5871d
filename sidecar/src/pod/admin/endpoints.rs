//! The endpoints of a sidecar in a pod: relayed probes, the application's `preStop` hook, merged metrics, and
//! consul-k8s' graceful endpoints.
//!
//! Invariants
//! - Only probes that the pod declares can be requested, and only their status is returned.
//! - No request here starts the drain.

use std::sync::Arc;
use std::time::Duration;

use hyper::StatusCode;
use lictor_pod::{HOLD_PATH, HttpGet, PodConfig};
use lictor_proxy::Workers;
use lictor_proxy::inbound::{ApplicationAddresses, Phase, Reach};
use tokio::time::timeout;

use super::{Health, Reply, Step};
use crate::pod::port_health::ListeningPorts;
use crate::pod::probe::{self, ProbeError, Prober};
use crate::pod::restart::Restart;

/// How long the hook waits for the drain to begin. It never does if only the container is restarted. If the
/// sidecar's own hook is slow, the operator takes the pod out of service before then.
const BEGIN_LIMIT: Duration = Duration::from_secs(5);
/// How long the hook waits for open connections. Idle ones may only close once the application is signalled.
const OPEN_CONNECTIONS_LIMIT: Duration = Duration::from_secs(5);
/// Timeout for reading the application's metrics, below Prometheus' default of 10 s.
const SCRAPE_LIMIT: Duration = Duration::from_secs(8);
/// Maximum size of the application's metrics.
const SCRAPE_BYTES_MAX: usize = 8 * 1024 * 1024;

/// What the pod's endpoints need.
pub(crate) struct PodEndpoints {
    pub(crate) config: PodConfig,
    pub(crate) prober: Prober,
    /// Where the application listens.
    pub(crate) application: ApplicationAddresses,
    pub(crate) listening: Arc<ListeningPorts>,
    /// The longest delay of the application's SIGTERM. The rest of the grace period is the application's.
    pub(crate) hold_limit: Duration,
    pub(crate) restart: Arc<Restart>,
    pub(crate) workers: Workers,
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

    /// Serves the metrics listener.
    pub(super) async fn serve_scrape(&self, path: &str) -> Reply {
        let Some(metrics) = self.pod.config.metrics.as_ref().filter(|metrics| metrics.path == path) else {
            return Reply::of(StatusCode::NOT_FOUND);
        };
        let mut body = self.render_metrics();
        if let Some((port, path)) = &metrics.application {
            match scrape(&self.pod.application, *port, path).await {
                Ok(application) => body.push_str(&application),
                Err(error) => tracing::warn!(port, path, %error, "failed to read the application's metrics"),
            }
        }
        Reply { status: StatusCode::OK, body }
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

    /// Waits until callers have left. The kubelet runs the sidecar's own hook, which begins the drain, in parallel.
    async fn hold(&self) {
        if timeout(BEGIN_LIMIT, self.drain.reached(Phase::Leaving)).await.is_ok() {
            self.drain.released_or(Phase::Refusing).await;
            // As in `serve_kubelet`.
            let _ = timeout(OPEN_CONNECTIONS_LIMIT, self.metrics.inbound.connections.all_closed()).await;
        }
    }
}

async fn scrape(application: &ApplicationAddresses, port: u16, path: &str) -> Result<String, ProbeError> {
    let headers = [("accept", "text/plain;version=0.0.4"), ("user-agent", "lictor-sidecar")];
    let headers = headers.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
    let request = HttpGet { path: path.to_owned(), is_https: false, headers };
    let exchange = async {
        let tcp = application.dial(port, Reach::All, SCRAPE_LIMIT).await.map_err(ProbeError::other)?;
        probe::get(tcp, &request, Some(SCRAPE_BYTES_MAX)).await
    };
    let response = timeout(SCRAPE_LIMIT, exchange).await.map_err(ProbeError::other)??;
    if !response.status().is_success() {
        return Err(ProbeError::Status(response.status()));
    }
    Ok(String::from_utf8_lossy(response.body()).into_owned())
}
