//! Leader election through a Lease. Only the leader reconciles.
//!
//! Losing the Lease exits the process: a restart is easier to get right than cancelling work in progress.
//!
//! Invariant: the leader's last write has completed or timed out before another replica can take the Lease. The leader
//! starts none later than [`RENEW_DEADLINE`] after the start of its last successful renewal.

use std::future::Future;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use http::{Method, Request};
use kube::Client;
use kube::client::Body;
use kube_lease_manager::LeaseManagerBuilder;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::OperatorError;
use crate::k8s::api_client::{CALL_TIMEOUT, with_deadline};
use crate::k8s::names::LEASE;

/// Lease duration.
const LEASE_SECONDS: u64 = 30;
/// How long before expiry the Lease is renewed, which makes one renewal every 5 s.
const GRACE_SECONDS: u64 = 25;
/// Deadline of a Lease call, short enough for a second attempt before the renew deadline.
const LEASE_CALL_TIMEOUT: Duration = Duration::from_secs(6);
/// Backoff after a failed attempt.
const RETRY_BACKOFF: Duration = Duration::from_secs(1);
/// How long a renewal lets the leader start writes.
const RENEW_DEADLINE: Duration = Duration::from_secs(LEASE_SECONDS - CALL_TIMEOUT.as_secs());

/// The moment until which this replica may start writes. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct Tenure(Arc<Mutex<Option<Instant>>>);

/// A write was attempted after the renew deadline.
#[derive(Debug, thiserror::Error)]
#[error("the leader Lease was not renewed in time")]
struct Fenced;

impl Tenure {
    /// Wraps `client` so that it rejects writes outside the tenure. Reconciles run as tasks of their own, and may be
    /// polled before the election loop when a frozen process resumes.
    pub(crate) fn fence(&self, client: Client) -> Client {
        let (tenure, namespace) = (self.clone(), client.default_namespace().to_owned());
        let service = tower::service_fn(move |request: Request<Body>| {
            let (tenure, client) = (tenure.clone(), client.clone());
            async move {
                if request.method() != Method::GET && tenure.has_expired() {
                    return Err(kube::Error::Service(Box::new(Fenced)));
                }
                client.send(request).await
            }
        });
        Client::new(service, namespace)
    }

    /// Wraps the Lease manager's client so that each successful write extends the tenure. The manager itself does not
    /// report renewals.
    fn extend_by_writes_of(&self, client: Client) -> Client {
        let (tenure, namespace) = (self.clone(), client.default_namespace().to_owned());
        let service = tower::service_fn(move |request: Request<Body>| {
            let (tenure, client) = (tenure.clone(), client.clone());
            async move {
                let (began, is_write) = (Instant::now(), request.method() == Method::PATCH);
                let response = client.send(request).await?;
                if is_write && response.status().is_success() {
                    *tenure.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(began + RENEW_DEADLINE);
                }
                Ok::<_, kube::Error>(response)
            }
        });
        Client::new(service, namespace)
    }

    fn deadline(&self) -> Option<Instant> {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether this replica is the leader.
    pub(crate) fn is_held(&self) -> bool {
        !self.has_expired()
    }

    fn has_expired(&self) -> bool {
        self.deadline().is_none_or(|deadline| deadline <= Instant::now())
    }

    async fn expired(&self) {
        while let Some(deadline) = self.deadline().filter(|_| !self.has_expired()) {
            tokio::time::sleep_until(deadline).await;
        }
    }
}

/// Acquires the Lease, then runs `task` while holding it. Releases the Lease at shutdown.
pub(crate) async fn while_leading(
    client: Client,
    tenure: Tenure,
    namespace: &str,
    identity: &str,
    shutdown: CancellationToken,
    task: impl Future<Output = ()>,
) -> Result<(), OperatorError> {
    let manager =
        LeaseManagerBuilder::new(tenure.extend_by_writes_of(with_deadline(client, LEASE_CALL_TIMEOUT)), LEASE)
            .with_namespace(namespace)
            .with_identity(identity)
            .with_duration(LEASE_SECONDS)
            .with_grace(GRACE_SECONDS)
            .build()
            .await
            .map_err(|source| OperatorError::Lease { lease: LEASE.to_owned(), source })?;
    let becomes = |wanted: bool| {
        let manager = &manager;
        async move {
            loop {
                match manager.changed().await {
                    Ok(is_leader) if is_leader == wanted => return,
                    Ok(_) => {}
                    Err(error) => {
                        tracing::warn!(%error, "failed to acquire or renew leader Lease");
                        tokio::time::sleep(RETRY_BACKOFF).await;
                    }
                }
            }
        }
    };
    let leading = async {
        // A restarted container finds its own name in the Lease, and must renew it before it may write.
        while tenure.has_expired() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        tracing::info!(identity, "acquired leader Lease");
        tokio::select! {
            biased;
            () = tenure.expired() => false,
            () = task => true,
        }
    };
    if shutdown.run_until_cancelled(becomes(true)).await.is_none() {
        return Ok(());
    }
    let is_held = tokio::select! {
        biased;
        () = shutdown.cancelled() => true,
        is_held = leading => is_held,
        () = becomes(false) => false,
    };
    if !is_held {
        return Err(OperatorError::LeadershipLost { lease: LEASE.to_owned() });
    }
    if let Err(error) = manager.release().await {
        tracing::debug!(%error, "failed to release leader Lease; it will expire");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::ConfigMap;
    use kube::Api;
    use kube::api::{Patch, PatchParams};
    use serde_json::json;

    use super::*;
    use crate::testing::FakeApi;

    async fn write(client: Client) -> Result<ConfigMap, kube::Error> {
        let object = json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": { "name": "a" } });
        Api::namespaced(client, "lictor").patch("a", &PatchParams::apply("test"), &Patch::Apply(object)).await
    }

    #[tokio::test(start_paused = true)]
    async fn leader_stops_writing_before_lease_expires_when_renewals_hang() {
        let (api, tenure) = (FakeApi::default(), Tenure::default());
        let fenced = tenure.fence(api.client());
        write(fenced.clone()).await.expect_err("not the leader yet");
        let hung = Mutex::new(None);
        let task = async {
            // Longer than the renew deadline, so that renewals must have counted.
            tokio::time::sleep(Duration::from_secs(60)).await;
            api.hang("/leases");
            *hung.lock().expect("not poisoned") = Some(Instant::now());
            write(fenced.clone()).await.expect("still the leader");
            std::future::pending().await
        };
        let led = while_leading(api.client(), tenure.clone(), "lictor", "a", CancellationToken::new(), task);
        let ended = tokio::time::timeout(Duration::from_secs(120), led).await.expect("it gives up");
        assert!(matches!(ended, Err(OperatorError::LeadershipLost { .. })), "{ended:?}");
        let hung = hung.lock().expect("not poisoned").expect("it led for a minute");
        assert!(hung.elapsed() + CALL_TIMEOUT <= Duration::from_secs(LEASE_SECONDS), "{:?}", hung.elapsed());
        let error = write(fenced).await.expect_err("fenced");
        assert!(error.to_string().contains("not renewed in time"), "{error}");
    }
}
