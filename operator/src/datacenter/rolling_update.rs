//! Quorum-aware rolling update: replaces outdated server pods one at a time. Only [`step`] needs a client.
//!
//! The StatefulSet controller's own rolling update checks only pods with higher ordinals. If a lower one is down, it
//! deletes a healthy server and loses quorum. It also does not know which server is the leader.

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use kube::api::PostParams;
use serde_json::{Value, json};

use super::Pass;
use super::servers::Observation;

/// Label with the revision of a pod's template.
const REVISION: &str = "controller-revision-hash";
/// Eviction statuses that the next reconcile resolves: the pod is gone or replaced, or the disruption budget is
/// exhausted because another server is being evicted.
const RETRY_LATER: [u16; 3] = [404, 409, 429];

/// Evicts one outdated server, if that is safe now.
pub(super) async fn step(pass: &Pass<'_>, stateful_set: &StatefulSet) -> Result<(), kube::Error> {
    let Some(revision) = awaited(stateful_set) else { return Ok(()) };
    let Some(pod) = next(&pass.found.pods, revision, &pass.observation) else { return Ok(()) };
    let name = pod.name_any();
    // Not `Api::evict`: it misspells `deleteOptions`, so the API server would ignore the precondition.
    let eviction = json!({
        "apiVersion": "policy/v1",
        "kind": "Eviction",
        "metadata": { "name": name },
        "deleteOptions": { "preconditions": { "uid": pod.uid() } },
    });
    let evicted: Result<Value, _> =
        pass.api::<Pod>().create_subresource("eviction", &name, &PostParams::default(), &eviction).await;
    match evicted {
        Ok(_) => pass.normal("ReplacingServer", &format!("evicted {name} to update it to revision {revision}")).await,
        Err(kube::Error::Api(status)) if RETRY_LATER.contains(&status.code) => {}
        Err(error) => return Err(error),
    }
    Ok(())
}

/// The target revision, while an update is in progress.
fn awaited(stateful_set: &StatefulSet) -> Option<&str> {
    let (spec, status) = (stateful_set.spec.as_ref()?, stateful_set.status.as_ref()?);
    let is_current = status.observed_generation == stateful_set.metadata.generation;
    status.update_revision.as_deref().filter(|_| is_current && status.updated_replicas != spec.replicas)
}

/// Picks the pod to replace: an unhealthy one first, then, while all servers are healthy voters, the followers, and
/// the leader last.
fn next<'a>(pods: &'a [Pod], revision: &str, observation: &Observation) -> Option<&'a Pod> {
    if pods.len() != observation.servers.len() || pods.iter().any(|pod| pod.metadata.deletion_timestamp.is_some()) {
        return None; // The previous pod has not been replaced yet.
    }
    let is_outdated = |pod: &&Pod| pod.labels().get(REVISION).is_none_or(|of| of != revision);
    let unready = pods.iter().filter(|pod| !is_ready(pod)).count();
    // A server that fails its probe may still vote, and quorum may need it while another server is down.
    let is_of_no_use = |pod: &&Pod| !is_ready(pod) && (unready == 1 || !observation.follows(&pod.name_any()));
    if let Some(pod) = pods.iter().filter(is_outdated).find(is_of_no_use) {
        return Some(pod);
    }
    if !pods.iter().all(is_ready) || !observation.all_vote() {
        return None;
    }
    let is_follower = |name: &str| observation.leader() != Some(name);
    pods.iter().filter(is_outdated).max_by_key(|pod| (is_follower(&pod.name_any()), pod.name_any()))
}

fn is_ready(pod: &Pod) -> bool {
    let conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.into_iter().any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::datacenter::servers::{Peer, ServerState};

    fn next(pods: &[Pod], revision: &str, observation: &Observation) -> Option<String> {
        super::next(pods, revision, observation).map(ResourceExt::name_any)
    }

    fn pod(ordinal: i32, revision: &str, ready: &str) -> Pod {
        let pod = json!({
            "metadata": { "name": format!("dc1-server-{ordinal}"), "labels": { REVISION: revision } },
            "status": { "conditions": [{ "type": "Ready", "status": ready }] },
        });
        serde_json::from_value(pod).expect("legal")
    }

    /// Three healthy voters. The last one is the leader.
    fn all_well() -> Observation {
        let name = |ordinal: i32| format!("dc1-server-{ordinal}");
        let server = |ordinal| ServerState { name: name(ordinal), has_leader: true, ..ServerState::default() };
        let peer = |ordinal| Peer { node: name(ordinal), leader: ordinal == 2, voter: true, ..Peer::default() };
        Observation { servers: (0..3).map(server).collect(), peers: (0..3).map(peer).collect() }
    }

    #[test]
    fn replaces_followers_then_leader_one_at_a_time() {
        let mut pods = [pod(0, "old", "True"), pod(1, "old", "True"), pod(2, "old", "True")];
        for ordinal in [1, 0, 2] {
            assert_eq!(next(&pods, "new", &all_well()), Some(format!("dc1-server-{ordinal}")));
            let index = usize::try_from(ordinal).expect("small");
            let others: Vec<Pod> = pods.iter().filter(|pod| **pod != pods[index]).cloned().collect();
            assert_eq!(next(&others, "new", &all_well()), None, "it is gone");
            pods[index] = pod(ordinal, "new", "False");
            assert_eq!(next(&pods, "new", &all_well()), None, "it is not ready yet");
            pods[index] = pod(ordinal, "new", "True");
        }
        assert_eq!(next(&pods, "new", &all_well()), None, "all are new");
    }

    #[test]
    fn keeps_healthy_servers_while_another_is_down() {
        let mut pods = [pod(0, "old", "False"), pod(1, "old", "True"), pod(2, "old", "True")];
        assert_eq!(next(&pods, "new", &all_well()), Some("dc1-server-0".to_owned()), "the new template may heal it");
        pods[0] = pod(0, "new", "False");
        assert_eq!(next(&pods, "new", &all_well()), None);
        pods[0] = pod(0, "new", "True");
        let mut learning = all_well();
        learning.peers[0].voter = false;
        assert_eq!(next(&pods, "new", &learning), None, "it does not vote yet");
        pods = [pod(0, "new", "False"), pod(1, "old", "False"), pod(2, "old", "True")];
        assert_eq!(next(&pods, "new", &all_well()), None, "it votes, if slowly, and the quorum needs it");
        let mut down = all_well();
        down.servers[1].has_leader = false;
        assert_eq!(next(&pods, "new", &down), Some("dc1-server-1".to_owned()), "the new template may heal it");
    }
}
