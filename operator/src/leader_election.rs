//! Leader election through a Lease. Only the leader reconciles.
//!
//! A leader that loses the Lease drops its task and campaigns again. The rest of the process, such as the webhook,
//! continues. Every controller tolerates being stopped after any call, as it would be by a crash.
//!
//! Invariant: the leader's last write has completed or timed out before another replica can take the Lease. The leader
//! starts none later than [`RENEW_DEADLINE`] after the start of its last successful renewal.

mod lease;

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use http::{Method, Request};
use kube::Client;
use kube::client::Body;
use lictor_runtime::Backoff;
use tokio::sync::{RwLock, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use self::lease::{Candidate, Holder};
use crate::k8s::api_client::{CALL_TIMEOUT, with_deadline};

/// Lease duration.
const LEASE_SECONDS: u64 = 30;
/// How often the leader renews the Lease.
const RENEW_INTERVAL: Duration = Duration::from_secs(5);
/// How often another replica reads it, which bounds the time without a leader after a graceful stop.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Deadline of a Lease call, short enough for a second attempt before the renew deadline.
const LEASE_CALL_TIMEOUT: Duration = Duration::from_secs(6);
/// Between failed attempts.
const RETRY_BACKOFF: Backoff = Backoff { shortest: Duration::from_secs(1), longest: Duration::from_secs(3) };
/// How long a renewal lets the leader start writes.
const RENEW_DEADLINE: Duration = Duration::from_secs(LEASE_SECONDS - CALL_TIMEOUT.as_secs());

/// The moment until which this replica may start writes. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct Tenure {
    deadline: watch::Sender<Option<Instant>>,
    /// Each running write holds it for reading.
    writes: Arc<RwLock<()>>,
}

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
                if request.method() == Method::GET {
                    return client.send(request).await;
                }

                let _running = tenure.writes.read().await;
                if tenure.has_expired() {
                    return Err(kube::Error::Service(Box::new(Fenced)));
                }
                client.send(request).await
            }
        });
        Client::new(service, namespace)
    }

    /// Records a successful write of the Lease that `began` then.
    fn extend(&self, began: Instant) {
        self.deadline.send_replace(Some(began + RENEW_DEADLINE));
    }

    fn end(&self) {
        self.deadline.send_replace(None);
    }

    /// Lets the running writes complete, because a successor starts as soon as the Lease is released.
    async fn end_after_writes(&self) {
        let _exclusive = tokio::time::timeout(CALL_TIMEOUT, self.writes.write()).await;
        self.end();
    }

    fn deadline(&self) -> Option<Instant> {
        *self.deadline.borrow()
    }

    /// Whether this replica is the leader.
    pub(crate) fn is_held(&self) -> bool {
        !self.has_expired()
    }

    fn has_expired(&self) -> bool {
        self.deadline().is_none_or(|deadline| deadline <= Instant::now())
    }

    async fn begun(&self) {
        let is_running = |deadline: &Option<Instant>| deadline.is_some_and(|deadline| deadline > Instant::now());
        // Cannot fail: `self` owns the sender.
        let _ = self.deadline.subscribe().wait_for(is_running).await;
    }

    async fn expired(&self) {
        let mut changes = self.deadline.subscribe();
        while let Some(deadline) = self.deadline().filter(|_| !self.has_expired()) {
            // Either outcome calls for another look.
            let _ = tokio::time::timeout_at(deadline, changes.changed()).await;
        }
    }
}

/// Notifies when every cache must list again, because its watch may have missed changes for good.
pub(crate) type Relists = watch::Sender<()>;

/// Campaigns for the Lease until `shutdown`, and then releases it. Each tenure runs a new task from `start`, which is
/// dropped when the tenure ends, and replaced at each of `relists`.
pub(crate) async fn while_leading<Task: Future<Output = ()>>(
    client: Client,
    tenure: Tenure,
    relists: &Relists,
    (namespace, identity): (&str, &str),
    shutdown: CancellationToken,
    start: impl Fn() -> Task,
) {
    let mut candidate = Candidate::new(with_deadline(client, LEASE_CALL_TIMEOUT), namespace, identity);

    let leading = async {
        loop {
            tenure.begun().await;
            tracing::info!(identity, "acquired leader Lease");

            let mut relist = relists.subscribe();
            loop {
                tokio::select! {
                    biased;
                    () = tenure.expired() => break,
                    // Cannot fail: the caller owns the sender.
                    _ = relist.changed() => {}
                    () = start() => return,
                }
            }
            tracing::warn!(identity, "lost leader Lease; stepping down");
        }
    };
    let stopping = async {
        shutdown.cancelled().await;
        tenure.end_after_writes().await;
    };
    tokio::select! {
        biased;
        () = stopping => {}
        () = leading => {}
        () = campaign(&mut candidate, &tenure, relists) => {}
    }

    tenure.end();
    if candidate.may_hold()
        && let Err(error) = candidate.release().await
    {
        tracing::debug!(%error, "failed to release leader Lease; it will expire");
    }
}

/// Acquires and renews the Lease. Never returns.
async fn campaign(candidate: &mut Candidate, tenure: &Tenure, relists: &Relists) {
    let mut failures = 0;

    loop {
        let delay = match attempt(candidate, relists).await {
            Ok(Holder::Own(since)) => {
                tenure.extend(since);
                RENEW_INTERVAL
            }
            Ok(Holder::Other) => {
                tenure.end();
                POLL_INTERVAL
            }
            Ok(Holder::Unknown) => POLL_INTERVAL,
            Err(error) => {
                log_failure(&error);
                failures += 1;
                tokio::time::sleep(RETRY_BACKOFF.delay(failures - 1)).await;
                continue;
            }
        };

        failures = 0;
        tokio::time::sleep(delay).await;
    }
}

async fn attempt(candidate: &mut Candidate, relists: &Relists) -> Result<Holder, kube::Error> {
    let reading = candidate.read().await?;
    if let Some(cause) = reading.doubt {
        tracing::warn!(cause, "listing all objects again");
        relists.send_replace(());
    }

    candidate.claim(reading).await
}

fn log_failure(error: &kube::Error) {
    if matches!(error, kube::Error::Api(status) if status.is_forbidden()) {
        tracing::error!(%error, "failed to access leader Lease: the operator's Role must allow get, create and patch on it");
    } else {
        tracing::warn!(%error, "failed to acquire or renew leader Lease");
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::sync::Weak;

    use k8s_openapi::api::core::v1::ConfigMap;
    use kube::Api;
    use kube::api::{Patch, PatchParams};
    use serde_json::{Value, json};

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
        relists: Relists,
        shutdown: CancellationToken,
        tasks: RefCell<Vec<Weak<()>>>,
    }

    impl Replica {
        async fn run(&self) {
            let start = || {
                let alive = Arc::new(());
                self.tasks.borrow_mut().push(Arc::downgrade(&alive));
                async move {
                    let _alive = alive;
                    std::future::pending().await
                }
            };
            let (client, tenure) = (self.api.client(), self.tenure.clone());
            while_leading(client, tenure, &self.relists, ("lictor", "a"), self.shutdown.clone(), start).await;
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
        running.await;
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
        for count in 0..12 {
            renew_as_other(&replica.api, count);
            run_for(RENEW_INTERVAL, &mut running).await;
        }
        assert_eq!(replica.tasks(), [false]);
        replica.shutdown.cancel();
        running.await;
        assert_eq!(replica.api.object(PATH).unwrap()["spec"]["holderIdentity"], "b");
    }

    #[tokio::test(start_paused = true)]
    async fn lease_is_released_only_after_the_running_write() {
        let replica = Replica::default();
        let mut running = Box::pin(replica.run());
        run_for(MINUTE, &mut running).await;
        replica.api.hang("/configmaps");
        let mut write = Box::pin(replica.write());
        run_for(Duration::from_secs(1), &mut write).await;

        replica.shutdown.cancel();
        run_for(Duration::from_secs(5), &mut running).await;
        assert_eq!(replica.api.object(PATH).unwrap()["spec"]["holderIdentity"], "a");

        running.await;
        assert_eq!(replica.api.object(PATH).unwrap()["spec"]["holderIdentity"], Value::Null);
    }

    /// Writes the Lease as the replica `b` would, by a clock that is a year behind.
    fn renew_as_other(api: &FakeApi, count: u32) {
        let spec = json!({ "holderIdentity": "b", "renewTime": format!("2020-01-01T00:00:{count:02}.000000Z") });
        api.hold(PATH, json!({ "metadata": { "name": "lictor-operator" }, "spec": spec }));
    }

    #[tokio::test(start_paused = true)]
    async fn holder_with_a_wrong_clock_keeps_the_lease_while_it_renews() {
        let replica = Replica::default();
        let mut running = Box::pin(replica.run());
        for count in 0..20 {
            renew_as_other(&replica.api, count);
            run_for(RENEW_INTERVAL, &mut running).await;
        }

        run_for(Duration::from_secs(LEASE_SECONDS - 6), &mut running).await;
        assert!(replica.tasks().is_empty());
        run_for(Duration::from_secs(3), &mut running).await;
        assert_eq!(replica.tasks(), [true]);
    }

    #[tokio::test(start_paused = true)]
    async fn released_lease_is_taken_within_two_seconds() {
        let replica = Replica::default();
        let mut running = Box::pin(replica.run());
        renew_as_other(&replica.api, 0);
        run_for(RENEW_INTERVAL, &mut running).await;

        replica.api.hold(PATH, json!({ "metadata": { "name": "lictor-operator" }, "spec": {} }));
        run_for(Duration::from_secs(2), &mut running).await;
        assert_eq!(replica.tasks(), [true]);
    }

    #[tokio::test(start_paused = true)]
    async fn failed_first_read_is_retried() {
        let replica = Replica::default();
        replica.api.fail_calls(0..1);

        run_for(Duration::from_secs(3), Box::pin(replica.run())).await;
        assert_eq!(replica.tasks().len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn older_lease_makes_the_caches_list_again_and_restarts_the_task() {
        let replica = Replica::default();
        let relists = replica.relists.subscribe();
        let mut running = Box::pin(replica.run());
        run_for(MINUTE, &mut running).await;
        assert!(!relists.has_changed().unwrap());

        replica.api.rewind();
        let mut restored = replica.api.object(PATH).unwrap();
        restored["metadata"]["resourceVersion"].take();
        replica.api.hold(PATH, restored);
        run_for(2 * RENEW_INTERVAL, &mut running).await;
        assert!(relists.has_changed().unwrap());
        assert_eq!(replica.tasks(), [false, true]);
    }
}
