//! Takes pods that are not Ready out of the mesh, with a critical check on their catalog node.
//!
//! A sidecar runs its pod's network probes itself. This adds what only Kubernetes knows: exec probes, readiness gates,
//! crashed containers, a lost node, and the moment at which the kubelet's own probe fails.
//!
//! Invariants
//! - The check exists only while its pod is not Ready, so a healthy pod never depends on the operator.
//! - A starting pod whose sidecar runs all its probes gets no check, so it becomes healthy while the operator is down.
//! - A write never creates a node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use kube::Client;
use kube::runtime::reflector::Store;
use lictor_client::ClientError;
use lictor_crds::datacenter::ConsulDatacenter;
use lictor_pod::{POD_READY_CHECK, READINESS_CHECK};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};

use crate::controllers::node_gc::{CompareError, access};
use crate::k8s::cache::{Cache, CachedPod};
use crate::k8s::names::Names;
use crate::servers::try_servers;

/// Interval at which the catalog is read without a change of the pods. Sidecars of release 0.1.0 remove the check.
const RESYNC_INTERVAL: Duration = Duration::from_secs(10);
/// Interval of retries, and of the check for a due resync.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum interval between passes: changes within it share one.
const DEBOUNCE: Duration = Duration::from_millis(100);

/// The catalog nodes of one datacenter, by whether they should have the check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Wanted {
    not_ready: BTreeSet<String>,
    /// Nodes of terminating pods. Their sidecars are draining, so their check stays as it is.
    terminating: BTreeSet<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Check {
    node: String,
}

/// Syncs the pods' readiness to the catalog while this replica is the leader.
pub(crate) async fn keep(client: Client, known: Store<ConsulDatacenter>, pods: Cache<CachedPod>) {
    pods.synced().await;
    let mut changes = pods.changes();
    let mut synced: BTreeMap<(String, String), (Wanted, Instant)> = BTreeMap::new();
    loop {
        synced.retain(|_, (_, at)| at.elapsed() < RESYNC_INTERVAL);
        for datacenter in known.state() {
            let Names { namespace, name, .. } = Names::of(&datacenter);
            let key = (namespace, name);
            let wanted = wanted(&pods.all(), &key);
            if synced.get(&key).is_some_and(|(before, _)| before.not_ready == wanted.not_ready) {
                continue;
            }
            synced.remove(&key);
            match sync(&client, &datacenter, &wanted).await {
                Ok(()) => drop(synced.insert(key, (wanted, Instant::now()))),
                Err(error) => tracing::debug!(%error, datacenter = key.1, "failed to sync pod readiness; retrying"),
            }
        }
        sleep(DEBOUNCE).await;
        // Either outcome starts the next pass.
        let _ = timeout(RETRY_INTERVAL, changes.next()).await;
    }
}

fn wanted(pods: &[Arc<CachedPod>], datacenter: &(String, String)) -> Wanted {
    let mut wanted = Wanted::default();
    for pod in pods.iter().filter(|pod| pod.datacenter.as_ref() == Some(datacenter) && !pod.services.is_empty()) {
        let node = || format!("{}.{}", pod.name, pod.namespace);
        if pod.is_terminating {
            wanted.terminating.insert(node());
        } else if !pod.is_ready && (pod.was_ready || pod.has_registered && !pod.probes_itself) {
            wanted.not_ready.insert(node());
        }
    }
    wanted
}

async fn sync(client: &Client, datacenter: &ConsulDatacenter, wanted: &Wanted) -> Result<(), CompareError> {
    let Some(access) = access(client, datacenter).await? else { return Ok(()) };
    let (names, replicas) = (Names::of(datacenter), datacenter.spec.servers.replicas);
    // A pass that times out continues at the next server, from what is then in the catalog.
    Ok(try_servers(&names, replicas, &access, |server| async move { write(&server, wanted).await }).await?)
}

async fn write(server: &lictor_client::Client, wanted: &Wanted) -> Result<(), ClientError> {
    let filter = format!("CheckID == {POD_READY_CHECK:?}");
    let (checks, _): (Vec<Check>, _) = server.get_json("/v1/health/state/critical", &[("filter", &filter)]).await?;
    let marked = checks.into_iter().map(|check| check.node).collect();
    for operation in operations(wanted, &marked) {
        match server.put_json::<_, Value>("/v1/txn", &[], &[operation]).await {
            // 409: the node is not in the catalog, so it gets no traffic anyway.
            Ok(_) | Err(ClientError::Status { status: 409, .. }) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// The transaction operations that bring the nodes with the check from `marked` to `wanted`.
fn operations(wanted: &Wanted, marked: &BTreeSet<String>) -> Vec<Value> {
    let operation = |verb: &str, node: &String| {
        let check = json!({
            "Node": node,
            "CheckID": POD_READY_CHECK,
            "Name": READINESS_CHECK,
            "Status": "critical",
            "Output": "Kubernetes reports the pod as not Ready",
        });
        json!({ "Check": { "Verb": verb, "Check": check } })
    };
    let added = wanted.not_ready.difference(marked).map(|node| operation("set", node));
    let recovered = marked.difference(&wanted.not_ready).filter(|node| !wanted.terminating.contains(*node));
    added.chain(recovered.map(|node| operation("delete", node))).collect()
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Pod;

    use super::*;

    /// A pod whose init containers completed at second 10, and whose `Ready` condition last changed at `changed`.
    fn pod(name: &str, source: &str, ready: &str, changed: u8) -> CachedPod {
        let token = json!({ "serviceAccountToken": { "audience": "lictor://consul/dc1/services/web", "path": "t" } });
        let condition = |kind: &str, status: &str, second: u8| json!({ "type": kind, "status": status, "lastTransitionTime": format!("2026-01-01T00:00:{second:02}Z") });
        let pod = json!({
            "metadata": { "name": name, "namespace": "apps", "annotations": { "lictor.dev/readiness-source": source } },
            "spec": {
                "containers": [],
                "initContainers": [{ "name": "lictor-sidecar", "args": ["sidecar", "-service=web:80"] }],
                "volumes": [{ "name": "lictor-identity", "projected": { "sources": [token] } }],
            },
            "status": {
                "conditions": [condition("Initialized", "True", 10), condition("Ready", ready, changed)],
                "initContainerStatuses": [
                    { "name": "lictor-sidecar", "started": true, "image": "", "imageID": "", "ready": true, "restartCount": 0 },
                ],
            },
        });
        (&serde_json::from_value::<Pod>(pod).expect("a pod")).into()
    }

    #[test]
    fn check_follows_readiness_except_while_a_sidecar_probes_a_starting_pod() {
        let pods = [
            pod("ready", "operator", "True", 20),
            pod("recovered", "sidecar", "True", 40),
            pod("starting", "sidecar", "False", 5),
            pod("starting-with-exec-probe", "operator", "False", 5),
            pod("failing", "sidecar", "False", 30),
            pod("already-marked", "sidecar", "False", 30),
            CachedPod { is_terminating: true, ..pod("draining", "sidecar", "False", 30) },
            CachedPod { is_terminating: true, ..pod("draining-marked", "sidecar", "False", 30) },
            CachedPod { datacenter: Some(("consul".into(), "dc2".into())), ..pod("elsewhere", "sidecar", "False", 30) },
        ];
        let wanted = wanted(&pods.map(Arc::new), &("consul".to_owned(), "dc1".to_owned()));
        let marked = ["recovered.apps", "already-marked.apps", "draining-marked.apps"].map(str::to_owned).into();
        let summary = |it: &Value| format!("{} {}", it["Check"]["Verb"], it["Check"]["Check"]["Node"]).replace('"', "");
        assert_eq!(
            operations(&wanted, &marked).iter().map(summary).collect::<Vec<_>>(),
            ["set failing.apps", "set starting-with-exec-probe.apps", "delete recovered.apps"]
        );
    }
}
