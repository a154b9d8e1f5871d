//! Leader election through a Lease. Only the leader reconciles.
//!
//! A leader that loses the Lease drops its task and campaigns again. The rest of the process, such as the webhook,
//! continues. Every controller tolerates being stopped after any call, as it would be by a crash.
//!
//! Invariant: the leader's last write has completed or timed out before another replica can take the Lease. The leader
//! starts none later than [`RENEW_DEADLINE`] after the start of its last successful renewal.

use std::future::Future;
use std::time::Duration;

use http::{Method, Request, Response};
use kube::Client;
use kube::client::Body;
use kube_lease_manager::{LeaseManager, LeaseManagerBuilder, LeaseManagerError};
use serde_json::Value;
use tokio::sync::watch;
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
pub(crate) struct Tenure(watch::Sender<Option<Instant>>);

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

    /// Wraps the Lease manager's client so that each successful write extends the tenure if the Lease then names
    /// `identity`, and otherwise ends it. The manager itself does not report renewals.
    fn follow_writes_of(&self, client: Client, identity: &str) -> Client {
        let (tenure, identity, namespace) = (self.clone(), identity.to_owned(), client.default_namespace().to_owned());
        let service = tower::service_fn(move |request: Request<Body>| {
            let (tenure, identity, client) = (tenure.clone(), identity.clone(), client.clone());
            async move {
                let (began, is_write) = (Instant::now(), request.method() == Method::PATCH);
                let (head, body) = client.send(request).await?.into_parts();
                let body = body.collect_bytes().await?;
                if is_write && head.status.is_success() {
                    let lease = serde_json::from_slice::<Value>(&body).map_err(kube::Error::SerdeError)?;
                    let is_holder = lease["spec"]["holderIdentity"] == identity;
                    tenure.0.send_replace(is_holder.then_some(began + RENEW_DEADLINE));
                }
                Ok::<_, kube::Error>(Response::from_parts(head, Body::from(body)))
            }
        });
        Client::new(service, namespace)
    }

    fn end(&self) {
        self.0.send_replace(None);
    }

    fn deadline(&self) -> Option<Instant> {
        *self.0.borrow()
    }

    /// Whether this replica is the leader.
    pub(crate) fn is_held(&self) -> bool {
        !self.has_expired()
    }

    fn has_expired(&self) -> bool {
        self.deadline().is_none_or(|deadline| deadline <= Instant::now())
    }

    async fn begun(&self) {
        // Cannot fail: `self` owns the sender.
        let _ = self.0.subscribe().wait_for(|deadline| deadline.is_some_and(|it| it > Instant::now())).await;
    }

    async fn expired(&self) {
        let mut changes = self.0.subscribe();
        while let Some(deadline) = self.deadline().filter(|_| !self.has_expired()) {
            // Either outcome calls for another look.
            let _ = tokio::time::timeout_at(deadline, changes.changed()).await;
        }
    }
}

/// Campaigns for the Lease until `shutdown`, and then releases it. Each tenure runs a new task from `start`, which is
/// dropped when the tenure ends.
pub(crate) async fn while_leading<Task: Future<Output = ()>>(
    client: Client,
    tenure: Tenure,
    namespace: &str,
    identity: &str,
    shutdown: CancellationToken,
    start: impl Fn() -> Task,
) -> Result<(), OperatorError> {
    let client = tenure.follow_writes_of(with_deadline(client, LEASE_CALL_TIMEOUT), identity);
    let opened = open(&client, namespace, identity).await;
    let mut manager = opened.map_err(|source| OperatorError::Lease { lease: LEASE.to_owned(), source })?;
    loop {
        let leading = async {
            // A replica that finds its own name in the Lease must renew it before it may write.
            tenure.begun().await;
            tracing::info!(identity, "acquired leader Lease");
            tokio::select! {
                biased;
                () = tenure.expired() => true,
                () = start() => false,
            }
        };
        let is_lost = tokio::select! {
            biased;
            () = shutdown.cancelled() => false,
            is_lost = leading => is_lost,
            () = campaign(&manager, &tenure) => true,
        };
        if !is_lost {
            break;
        }
        tenure.end();
        tracing::warn!(identity, "lost leader Lease; stepping down");
        // A new manager has no stale view of the Lease, and creates it again if it was deleted.
        match shutdown.run_until_cancelled(reopen(&client, namespace, identity)).await {
            Some(reopened) => manager = reopened,
            None => return Ok(()),
        }
    }
    if tenure.is_held() {
        tenure.end();
        if let Err(error) = manager.release().await {
            tracing::debug!(%error, "failed to release leader Lease; it will expire");
        }
    }
    Ok(())
}

/// Reads or creates the Lease.
async fn open(client: &Client, namespace: &str, identity: &str) -> Result<LeaseManager, LeaseManagerError> {
    let builder = LeaseManagerBuilder::new(client.clone(), LEASE).with_namespace(namespace).with_identity(identity);
    builder.with_duration(LEASE_SECONDS).with_grace(GRACE_SECONDS).build().await
}

async fn reopen(client: &Client, namespace: &str, identity: &str) -> LeaseManager {
    loop {
        tokio::time::sleep(RETRY_BACKOFF).await;
        match open(client, namespace, identity).await {
            Ok(manager) => return manager,
            Err(error) => tracing::warn!(%error, "failed to read leader Lease; retrying"),
        }
    }
}

/// Acquires and renews the Lease. Never returns.
async fn campaign(manager: &LeaseManager, tenure: &Tenure) {
    loop {
        match manager.changed().await {
            Ok(true) => {}
            Ok(false) => tenure.end(),
            Err(error) => {
                tracing::warn!(%error, "failed to acquire or renew leader Lease");
                tokio::time::sleep(RETRY_BACKOFF).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::sync::{Arc, Weak};

    use k8s_openapi::api::core::v1::ConfigMap;
    use kube::Api;
    use kube::api::{Patch, PatchParams};
    use serde_json::json;

    use super::*;
    use crate::testing::{FakeApi, run_for};

    const PATH: &str = "/apis/coordination.k8s.io/v1/namespaces/lictor/leases/lictor-operator";
    const MINUTE: Duration = Duration::from_secs(60);

    async fn write(client: Client) -> Result<ConfigMap, kube::Error> {
        let object = json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": { "name": "a" } });
        Api::namespaced(client, "lictor").patch("a", &PatchParams::apply("test"), &Patch::Apply(object)).await
    }

    /// The replica `a`.
    #[derive(Default)]
    struct Replica {
        api: FakeApi,
        tenure: Tenure,
        shutdown: CancellationToken,
        tasks: RefCell<Vec<Weak<()>>>,
    }

    impl Replica {
        async fn run(&self) -> Result<(), OperatorError> {
            let start = || {
                let alive = Arc::new(());
                self.tasks.borrow_mut().push(Arc::downgrade(&alive));
                async move {
                    let _alive = alive;
                    std::future::pending().await
                }
            };
            while_leading(self.api.client(), self.tenure.clone(), "lictor", "a", self.shutdown.clone(), start).await
        }

        /// For each task that was started, whether it still runs.
        fn tasks(&self) -> Vec<bool> {
            self.tasks.borrow().iter().map(|task| task.strong_count() > 0).collect()
        }

        async fn write(&self) -> Result<ConfigMap, kube::Error> {
            write(self.tenure.fence(self.api.client())).await
        }
    }

    #[tokio::test(start_paused = true)]
    async fn leader_stops_writing_before_lease_expires_when_renewals_hang() {
        let replica = Replica::default();
        replica.write().await.expect_err("not the leader yet");
        let mut running = Box::pin(replica.run());
        // Longer than the renew deadline, so that renewals must have counted.
        run_for(MINUTE, &mut running).await;
        replica.api.hang("/leases");
        replica.write().await.expect("still the leader");
        run_for(Duration::from_secs(LEASE_SECONDS) - CALL_TIMEOUT, &mut running).await;
        let error = replica.write().await.expect_err("fenced");
        assert!(error.to_string().contains("not renewed in time"), "{error}");
        assert_eq!(replica.tasks(), [false]);
    }

    #[tokio::test(start_paused = true)]
    async fn replica_leads_again_with_a_new_task_and_releases_the_lease_at_shutdown() {
        let replica = Replica::default();
        let mut running = Box::pin(replica.run());
        run_for(MINUTE, &mut running).await;
        replica.api.hang("/leases");
        run_for(MINUTE, &mut running).await;
        replica.api.lose(PATH);
        replica.api.resume();
        run_for(MINUTE, &mut running).await;
        assert_eq!(replica.tasks(), [false, true]);
        replica.write().await.expect("the leader again");
        replica.shutdown.cancel();
        running.await.expect("a clean exit");
        assert_eq!(replica.api.object(PATH).unwrap()["spec"]["holderIdentity"], Value::Null);
    }

    #[tokio::test(start_paused = true)]
    async fn leader_steps_down_at_its_next_renewal_when_another_replica_holds_the_lease() {
        let replica = Replica::default();
        let mut running = Box::pin(replica.run());
        run_for(MINUTE, &mut running).await;
        let mut lease = replica.api.object(PATH).unwrap();
        lease["spec"]["holderIdentity"] = "b".into();
        replica.api.hold(PATH, lease);
        run_for(Duration::from_secs(6), &mut running).await;
        replica.write().await.expect_err("fenced");
        run_for(MINUTE, &mut running).await;
        assert_eq!(replica.tasks(), [false]);
        replica.shutdown.cancel();
        running.await.expect("a clean exit");
        assert_eq!(replica.api.object(PATH).unwrap()["spec"]["holderIdentity"], "b");
    }
}
