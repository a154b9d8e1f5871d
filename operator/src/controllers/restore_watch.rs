//! Notices each restore, also one through the HTTP API, so that the other controllers repair the state at once instead
//! of at their next resync.

use std::sync::Arc;
use std::time::Duration;

use kube::Client;
use lictor_runtime::Backoff;
use tokio::time::sleep;

use super::ReconcileError;
use crate::k8s::cache::{Caches, Restores};
use crate::k8s::names::Names;
use crate::servers::{Connector, Pool, Request, RequestPolicy, is_writable};
use crate::supervisor::{Reconciles, Watched, per_datacenter};

/// A restore raises the index of every read. Besides that, only a change of the mesh CA raises this one's.
const PROBE: &str = "/v1/connect/ca/roots";
const INTERVAL: Duration = Duration::from_secs(2);
/// Between failed reads.
const BACKOFF: Backoff = Backoff { shortest: Duration::from_secs(1), longest: INTERVAL };

/// Watches all datacenters. Never returns.
pub(super) async fn run(client: Client, connector: Arc<dyn Connector>, caches: Caches) {
    let pool = || Pool::new(client.clone(), connector.clone(), RequestPolicy::DEFAULT);
    per_datacenter(&caches.datacenters, |watched| follow(watched, pool(), &caches.restores)).await;
}

async fn follow(watched: Watched, mut pool: Pool, restores: &Restores) {
    let (reconciles, mut last) = (Reconciles::of_datacenter("restore watch", BACKOFF, watched.names()), None);
    loop {
        let datacenter = watched.wait_for(is_writable).await;
        let probe = async {
            let response = pool.servers(&datacenter).await?.send(Request::get(PROBE, &[])).await?;
            compare(&mut last, response.index, watched.names(), restores);
            Ok::<_, ReconcileError>(())
        };
        sleep(if reconciles.run(probe).await.is_ok() { INTERVAL } else { reconciles.backoff() }).await;
    }
}

/// The index can also fall, when new servers have restored a snapshot.
fn compare(last: &mut Option<u64>, index: u64, names: &Names, restores: &Restores) {
    if last.replace(index).is_some_and(|last| last != index) {
        tracing::info!(index, "a snapshot was restored, or the mesh CA has changed; syncing again");
        restores.notify(names);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use serde_json::json;

    use super::*;
    use crate::controllers::node_gc;
    use crate::servers::testing::{Call, FakeServers, datacenter};
    use crate::testing::{FakeApi, run_for};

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
        let (mut last, names) = (None, Names::new(&present));
        for (index, expected) in [(7, 0), (7, 0), (90, 1), (12, 1)] {
            compare(&mut last, index, &names, &caches.restores);
            assert_eq!(passes().await, expected, "index {index}");
        }
        for (datacenter, expected) in [(lost, 0), (present, 1)] {
            caches.datacenters.seed("consul", "restored", Some(datacenter));
            assert_eq!(passes().await, expected);
        }
    }
}
