//! Deregisters catalog nodes whose pod no longer exists. A fallback for sidecars that did not leave gracefully.
//!
//! Level-triggered: a pod deletion only triggers a comparison. A node is deregistered when its pod UID is in neither
//! the watch cache nor the API server, so a lagging watch cannot deregister a live pod. Terminated pods (finished
//! Jobs, evicted pods) count as deleted, although Kubernetes retains them for inspection.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Pod, Secret};
use kube::runtime::reflector::Store;
use kube::{Api, Client, ResourceExt};
use lictor_crds::datacenter::ConsulDatacenter;

use crate::k8s::cache::{Cache, CachedPod};
use crate::k8s::names::{INJECTED_LABEL, Names};
use crate::metrics::METRICS;
use crate::servers::{Access, HttpsServers, PodNode};

/// How often the whole catalog is compared.
const FULL_PASS_INTERVAL: Duration = Duration::from_secs(60);
/// Debounce interval: deletions within it share one comparison.
const GATHER: Duration = Duration::from_millis(300);
/// Maximum nodes checked against the API server per comparison. The rest wait for the next one.
const EXAMINED_MAX: usize = 200;

/// Compares the catalog with the pods while this replica is the leader.
pub(crate) async fn keep(
    client: Client,
    known: Store<ConsulDatacenter>,
    pods: Cache<CachedPod>,
    servers: Arc<HttpsServers>,
) {
    pods.synced().await;
    if known.wait_until_ready().await.is_err() {
        return;
    }
    loop {
        let (seen, mut ghosts) = (uids(&pods), Vec::new());
        for datacenter in known.state() {
            let mut left = None;
            if let Err(error) = compare(&client, &servers, &pods, &datacenter, &mut left).await {
                let datacenter = datacenter.name_any();
                tracing::debug!(%error, datacenter, "failed to compare catalog nodes with pods");
            }
            ghosts.extend(left.map(|count| (Names::of(&datacenter), count)));
        }
        METRICS.set_ghost_nodes(ghosts);
        // Either outcome starts the next comparison.
        let _ = tokio::time::timeout(FULL_PASS_INTERVAL, deletion(&pods, seen)).await;
    }
}

/// Waits until a pod of `seen`, or a later one, has left the cache.
async fn deletion(pods: &Cache<CachedPod>, mut seen: BTreeSet<String>) {
    let mut changes = pods.changes();
    loop {
        tokio::time::sleep(GATHER).await;
        let present = uids(pods);
        if !seen.is_subset(&present) {
            return;
        }
        seen = present;
        changes.next().await;
    }
}

fn uids(pods: &Cache<CachedPod>) -> BTreeSet<String> {
    pods.all().iter().map(|pod| pod.uid.clone()).collect()
}

/// Why the catalog could not be compared with the pods.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CompareError {
    #[error("failed to read from the Kubernetes API")]
    Kubernetes(#[from] kube::Error),
    #[error("failed to query the servers")]
    Servers(#[from] crate::servers::CallError),
}

/// The credentials for the datacenter's catalog, or `None` while the operator cannot or may not write it.
pub(crate) async fn access(client: &Client, datacenter: &ConsulDatacenter) -> Result<Option<Access>, kube::Error> {
    let is_managed = !datacenter.spec.paused && datacenter.metadata.deletion_timestamp.is_none();
    let status =
        datacenter.status.as_ref().filter(|status| is_managed && status.bootstrapped && status.leader.is_some());
    let Some(ca_pem) = status.and_then(|status| status.server_ca.clone()) else { return Ok(None) };
    let names = Names::of(datacenter);
    let secret = Api::<Secret>::namespaced(client.clone(), &names.namespace).get_opt(&names.bootstrap_token()).await?;
    let token = secret.and_then(|secret| secret.data).and_then(|data| data.get("token").cloned());
    let token = token.and_then(|token| String::from_utf8(token.0).ok());
    Ok(token.map(|token| Access { ca_pem, token: token.trim().to_owned() }))
}

/// Once the catalog is read, `left` counts its nodes that have no pod and are still registered, also after an error.
async fn compare(
    client: &Client,
    servers: &HttpsServers,
    pods: &Cache<CachedPod>,
    datacenter: &ConsulDatacenter,
    left: &mut Option<usize>,
) -> Result<(), CompareError> {
    let Some(access) = access(client, datacenter).await? else { return Ok(()) };
    let (names, replicas) = (Names::of(datacenter), datacenter.spec.servers.replicas);

    let nodes = servers.pod_nodes(&names, replicas, &access).await?;
    let suspects = unseen(&nodes, &pods.all());
    let left = left.insert(suspects.len());
    for node in suspects.into_iter().take(EXAMINED_MAX) {
        let Some((pod, namespace)) = node.node.rsplit_once('.') else {
            tracing::warn!(node = node.node, "skipping node that has a pod-uid but is not named <pod>.<namespace>");
            continue;
        };
        let present = Api::<Pod>::namespaced(client.clone(), namespace).get_opt(pod).await?;
        if is_gone(node, present.as_ref()) {
            servers.deregister(&names, replicas, &access, &node.node).await?;
            tracing::info!(node = node.node, pod_uid = node.pod_uid, "deregistered node of deleted pod");
            *left -= 1;
        } else if present.is_some_and(|pod| pod.metadata.uid.as_ref() == Some(&node.pod_uid)) {
            *left -= 1; // The cache is behind.
        }
    }
    Ok(())
}

/// Nodes whose pod is not in the watch cache.
fn unseen<'a>(nodes: &'a [PodNode], pods: &[Arc<CachedPod>]) -> Vec<&'a PodNode> {
    let alive: BTreeSet<&str> = pods.iter().map(|pod| pod.uid.as_str()).collect();
    nodes.iter().filter(|node| !alive.contains(node.pod_uid.as_str())).collect()
}

/// Whether the node's pod is gone, given the pod that now has its name.
///
/// An injected replacement pod registers under the same node name, so deregistering could remove its registration.
fn is_gone(node: &PodNode, present: Option<&Pod>) -> bool {
    let Some(present) = present.filter(|pod| !has_ended(pod)) else { return true };
    let same = present.metadata.uid.as_deref() == Some(node.pod_uid.as_str());
    let successor = present.labels().get(INJECTED_LABEL).is_some_and(|value| value == "true");
    !same && !successor
}

/// Whether the pod is in a terminal phase.
fn has_ended(pod: &Pod) -> bool {
    let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
    matches!(phase, Some("Succeeded" | "Failed"))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use k8s_openapi::api::core::v1::PodStatus;
    use kube::api::ObjectMeta;

    use super::*;

    fn metadata(uid: &str, injected: bool) -> ObjectMeta {
        let labels = injected.then(|| BTreeMap::from([(INJECTED_LABEL.to_owned(), "true".to_owned())]));
        ObjectMeta { uid: Some(uid.to_owned()), labels, ..ObjectMeta::default() }
    }

    fn pod(uid: &str, injected: bool) -> Pod {
        Pod { metadata: metadata(uid, injected), ..Pod::default() }
    }

    fn node(uid: &str) -> PodNode {
        PodNode { node: "web-0.apps".to_owned(), pod_uid: uid.to_owned() }
    }

    #[test]
    fn only_nodes_without_cached_pod_are_examined() {
        let nodes = [node("alive"), node("gone")];
        let alive = CachedPod::from(&pod("alive", true));
        assert_eq!(unseen(&nodes, &[Arc::new(alive)]), [&nodes[1]]);
    }

    #[test]
    fn terminated_pod_counts_as_gone() {
        for (phase, gone) in [("Running", false), ("Succeeded", true), ("Failed", true)] {
            let status = Some(PodStatus { phase: Some(phase.to_owned()), ..PodStatus::default() });
            assert_eq!(is_gone(&node("a"), Some(&Pod { status, ..pod("a", true) })), gone, "{phase}");
        }
    }

    #[test]
    fn node_is_gone_unless_injected_pod_has_its_name() {
        assert!(is_gone(&node("a"), None));
        assert!(!is_gone(&node("a"), Some(&pod("a", true))), "alive, though the watch has not seen it");
        assert!(!is_gone(&node("a"), Some(&pod("b", true))), "a successor registers by itself");
        assert!(is_gone(&node("a"), Some(&pod("b", false))), "a pod without a sidecar never will");
    }
}
