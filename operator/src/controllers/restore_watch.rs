//! Notices each restore, also one through the HTTP API, so that the other controllers repair the state at once instead
//! of at their next resync. When they have, it ends the servers' hold on policy (design/decisions/0122).

use std::sync::Arc;
use std::time::Duration;

use kube::{Client, Resource};
use lictor_crds::v1alpha1::ConsulDatacenter;
use lictor_runtime::Backoff;
use serde::Deserialize;
use tokio::time::{Instant, sleep, timeout};

use super::ReconcileError;
use crate::k8s::cache::{Caches, PolicyPart, Restores};
use crate::k8s::events::Events;
use crate::k8s::names::Names;
use crate::servers::{Connector, Pool, Request, RequestPolicy, ServerError, Servers, is_writable};
use crate::supervisor::{Reconciles, Watched, per_datacenter};

/// A restore raises the index of every read. Besides that, only a change of the mesh CA raises this one's.
const PROBE: &str = "/v1/connect/ca/roots";
/// The KV entry with the index of [`PROBE`] for which policy is synced. The servers hold policy while their last restore
/// is later.
const SYNCED: &str = "/v1/kv/lictor/federation/policy-synced";
/// A secondary's status of replication. After a restore, it has no success until all policy is replicated again.
const REPLICATION: &str = "/v1/acl/replication";
/// The year of the API's time for "never".
const NEVER: &str = "0001-";
const INTERVAL: Duration = Duration::from_secs(2);
/// Between failed reads.
const BACKOFF: Backoff = Backoff { shortest: Duration::from_secs(1), longest: INTERVAL };
/// How long a sync may take before an Event reports it.
const SYNC_WARNING_AFTER: Duration = Duration::from_secs(60);

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ReplicationStatus {
    last_success: String,
}

/// The watch of one datacenter.
struct RestoreWatch<'a> {
    restores: &'a Restores,
    events: &'a Events,
    /// The index for which the controllers are syncing, and since when.
    syncing: Option<(u64, Instant)>,
}

/// Watches all datacenters. Never returns.
pub(super) async fn run(client: Client, connector: Arc<dyn Connector>, caches: Caches, events: Events) {
    let pool = || Pool::new(client.clone(), connector.clone(), RequestPolicy::DEFAULT);
    let watch = || RestoreWatch { restores: &caches.restores, events: &events, syncing: None };

    per_datacenter(&caches.datacenters, |watched| watch().follow(watched, pool())).await;
}

impl RestoreWatch<'_> {
    async fn follow(mut self, watched: Watched, mut pool: Pool) {
        let reconciles = Reconciles::of_datacenter("restore watch", BACKOFF, watched.names());

        loop {
            let datacenter = watched.wait_for(is_writable).await;
            let probe = async {
                let servers = pool.servers(&datacenter).await?;
                let index = servers.send(Request::get(PROBE, &[])).await?.index;
                Ok::<_, ReconcileError>(self.step(&datacenter, servers, index).await?)
            };

            if reconciles.run(probe).await.is_err() {
                sleep(reconciles.backoff()).await;
            } else if self.syncing.is_some() && !self.restores.pending(watched.names(), &PolicyPart::ALL).is_empty() {
                let _either = timeout(INTERVAL, self.restores.synced(watched.names(), &PolicyPart::ALL)).await;
            } else {
                sleep(INTERVAL).await;
            }
        }
    }

    /// Starts or completes the sync for `index`. The index can also fall, when new servers have restored a snapshot.
    async fn step(&mut self, datacenter: &ConsulDatacenter, servers: &Servers, index: u64) -> Result<(), ServerError> {
        if synced_index(servers).await? == Some(index) {
            self.syncing = None;
            return Ok(());
        }

        let names = Names::new(datacenter);
        let Some((_, since)) = self.syncing.filter(|(syncing, _)| *syncing == index) else {
            tracing::info!(index, "the state is new or restored, or the mesh CA has changed; syncing again");
            self.syncing = Some((index, Instant::now()));
            self.restores.notify(&names);
            return Ok(());
        };

        let mut pending =
            Vec::from_iter(self.restores.pending(&names, &PolicyPart::ALL).into_iter().map(PolicyPart::name));
        // A secondary's config entries come from its primary, and not from resources.
        if datacenter.spec.federation.primary.is_some() && !has_replicated(servers).await? {
            pending.push("replication from the primary");
        }

        if pending.is_empty() {
            servers.put(SYNCED, &[], &index.into()).await?;
            tracing::info!(index, "policy is synced");
            self.syncing = None;
        } else if since.elapsed() >= SYNC_WARNING_AFTER {
            let parts = pending.join(", ");
            let note = format!(
                "not synced yet: {parts}. If a snapshot was restored, running proxies retain their last policy and \
                 new pods wait until then; the operator's log has the cause"
            );
            self.events.warning(&datacenter.object_ref(&()), "PolicyNotSynced", &note).await;
        }
        Ok(())
    }
}

async fn has_replicated(servers: &Servers) -> Result<bool, ServerError> {
    let status: ReplicationStatus = servers.anonymous().get(REPLICATION, &[]).await?;

    Ok(!status.last_success.starts_with(NEVER))
}

/// `None` if the entry is missing or no number.
async fn synced_index(servers: &Servers) -> Result<Option<u64>, ServerError> {
    match servers.send(Request::get(SYNCED, &[("raw", "")])).await {
        Ok(response) => Ok(String::from_utf8_lossy(&response.body).parse().ok()),
        Err(ServerError::Refused { status: 404, .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use http::Method;
    use serde_json::{Value, json};

    use super::*;
    use crate::controllers::node_gc;
    use crate::servers::Credentials;
    use crate::servers::testing::{Backend, Call, FakeServers, Fault, datacenter};
    use crate::testing::{FakeApi, run_for};

    /// Servers that store the entry [`SYNCED`].
    #[derive(Default)]
    struct Synced(Mutex<Option<Value>>);

    impl Backend for Synced {
        fn respond(&self, call: Call<'_>) -> Result<Value, Fault> {
            let mut stored = self.0.lock().unwrap();
            if call.path != SYNCED {
                return Ok(json!({}));
            }
            if call.method == Method::PUT {
                *stored = Some(call.body);
            }
            stored.clone().ok_or(Fault::Status(404, ""))
        }
    }

    impl Synced {
        fn servers(self: &Arc<Self>, names: &Names) -> Servers {
            let connector = FakeServers::connector(self.clone());
            Servers::new(connector, names.clone(), Credentials::default(), 1, RequestPolicy::DEFAULT)
        }

        fn index(&self) -> Option<u64> {
            self.0.lock().unwrap().as_ref()?.as_u64()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn hold_is_released_when_every_part_is_synced_and_a_long_one_is_reported() {
        let (api, caches, stored) = (FakeApi::default(), Caches::default(), Arc::<Synced>::default());
        let restored = datacenter(&api, "held");
        let names = Names::new(&restored);
        caches.datacenters.seed("consul", "held", Some(restored));
        let events = Events::new(api.client(), "operator");
        let mut running = Box::pin(run(api.client(), FakeServers::connector(stored.clone()), caches.clone(), events));

        run_for(INTERVAL, &mut running).await;
        for part in [PolicyPart::Egress, PolicyPart::Routes, PolicyPart::Addresses] {
            caches.restores.mark_synced(&names, part);
        }
        run_for(SYNC_WARNING_AFTER + 2 * INTERVAL, &mut running).await;
        assert_eq!(stored.index(), None);
        assert!(json!(api.objects()).to_string().contains("not synced yet: config entries."));

        caches.restores.mark_synced(&names, PolicyPart::Entries);
        run_for(Duration::from_millis(10), &mut running).await;
        assert_eq!(stored.index(), Some(1));
    }

    #[tokio::test(start_paused = true)]
    async fn hold_of_a_secondary_lasts_until_it_has_replicated() {
        let (api, caches, stored) = (FakeApi::default(), Caches::default(), Arc::<Synced>::default());
        let mut secondary = datacenter(&api, "secondary");
        secondary.spec.federation.primary =
            serde_json::from_value(json!({ "datacenter": "dc1", "secretName": "dc1" })).unwrap();
        let names = Names::new(&secondary);
        caches.datacenters.seed("consul", "secondary", Some(secondary));

        let last_success = Arc::new(Mutex::new("0001-01-01T00:00:00Z"));
        let (time, others) = (last_success.clone(), stored.clone());
        let backend = move |call: Call<'_>| match call.path {
            REPLICATION => Ok(json!({ "LastSuccess": *time.lock().unwrap() })),
            _ => others.respond(call),
        };
        let events = Events::new(api.client(), "operator");
        let connector = FakeServers::connector(Arc::new(backend));
        let mut running = Box::pin(run(api.client(), connector, caches.clone(), events));

        run_for(INTERVAL, &mut running).await;
        for part in PolicyPart::ALL {
            caches.restores.mark_synced(&names, part);
        }
        run_for(SYNC_WARNING_AFTER + 2 * INTERVAL, &mut running).await;
        assert_eq!(stored.index(), None);
        assert!(json!(api.objects()).to_string().contains("not synced yet: replication from the primary."));

        *last_success.lock().unwrap() = "2027-01-01T00:00:00Z";
        run_for(2 * INTERVAL, &mut running).await;
        assert_eq!(stored.index(), Some(1));
    }

    #[tokio::test(start_paused = true)]
    async fn sync_counts_only_for_the_restore_that_started_it() {
        let (api, restores, stored) = (FakeApi::default(), Restores::default(), Arc::<Synced>::default());
        let (restored, events) = (datacenter(&api, "twice"), Events::new(api.client(), "operator"));
        let names = Names::new(&restored);
        let servers = stored.servers(&names);
        let mut watch = RestoreWatch { restores: &restores, events: &events, syncing: None };

        for (index, expected) in [(7, None), (90, None), (90, Some(90))] {
            watch.step(&restored, &servers, index).await.unwrap();
            assert_eq!(stored.index(), expected, "index {index}");
            for part in PolicyPart::ALL {
                restores.mark_synced(&names, part);
            }
        }

        let mut successor = RestoreWatch { restores: &restores, events: &events, syncing: None };
        successor.step(&restored, &servers, 90).await.unwrap();
        assert_eq!(restores.pending(&names, &PolicyPart::ALL), [], "a new leader repeats no completed sync");
    }

    #[tokio::test(start_paused = true)]
    async fn controller_runs_at_once_after_a_restore_and_never_without_the_state() {
        let (api, caches, reads) = (FakeApi::default(), Caches::default(), Arc::new(Mutex::new(0)));
        let present = datacenter(&api, "restored");
        let mut lost = present.clone();
        lost.status.as_mut().unwrap().state = serde_json::from_value(json!({ "phase": "Lost" })).unwrap();
        caches.datacenters.seed("consul", "restored", Some(present.clone()));
        caches.pods.seed("apps", "web-0", None);
        let counter = reads.clone();
        let backend = move |_: Call<'_>| {
            *counter.lock().unwrap() += 1;
            Ok(json!([]))
        };
        let mut running =
            Box::pin(node_gc::run(api.client(), FakeServers::connector(Arc::new(backend)), caches.clone()));
        let mut passes = async || {
            run_for(Duration::from_secs(1), &mut running).await;
            std::mem::take(&mut *reads.lock().unwrap())
        };
        assert_eq!(passes().await, 1);
        let servers = Arc::new(Synced(Mutex::new(Some(json!(7))))).servers(&Names::new(&present));
        let events = Events::new(api.client(), "operator");
        let mut watch = RestoreWatch { restores: &caches.restores, events: &events, syncing: None };
        for (index, expected) in [(7, 0), (7, 0), (90, 1), (12, 1)] {
            watch.step(&present, &servers, index).await.unwrap();
            assert_eq!(passes().await, expected, "index {index}");
        }
        for (datacenter, expected) in [(lost, 0), (present, 1)] {
            caches.datacenters.seed("consul", "restored", Some(datacenter));
            assert_eq!(passes().await, expected);
        }
    }
}
