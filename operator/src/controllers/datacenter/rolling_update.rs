//! Quorum-aware rolling update: replaces outdated server pods one at a time. Only [`evict`] needs a client.
//!
//! The StatefulSet controller's own rolling update checks only pods with higher ordinals. If a lower one is down, it
//! deletes a healthy server and loses quorum. It also does not know which server is the leader.

use std::time::{Duration, SystemTime};

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use kube::api::PostParams;
use lictor_crds::v1alpha1::UpdatePolicy;
use serde_json::{Value, json};

use super::Pass;
use super::conditions::{self, Condition};
use super::flow::Flow;
use super::observation::Observation;
use super::status::{Blocker, Outcome};
use crate::k8s::error::brief;
use crate::k8s::names::INJECTED_LABEL;

/// Label with the revision of a pod's template.
const REVISION: &str = "controller-revision-hash";
/// Eviction statuses that the next reconcile resolves: the pod is gone or replaced, or the disruption budget is
/// exhausted because another server is being evicted.
const RETRY_LATER: [u16; 3] = [404, 409, 429];

/// Annotation of the datacenter with the revision that may be rolled out.
const APPROVE: &str = "lictor.dev/approve";
/// How long an updated server may take to become ready.
const START_TIMEOUT: Duration = Duration::from_secs(300);
/// The reasons of a waiting container that mean it cannot start.
const CANNOT_START: [&str; 5] =
    ["CrashLoopBackOff", "ImagePullBackOff", "ErrImagePull", "InvalidImageName", "CreateContainerConfigError"];

/// Evicts one outdated server, if that is approved and safe now. Stops unless the servers are left alone.
pub(super) async fn step(pass: &Pass<'_>, outcome: &mut Outcome) -> Flow {
    let Pass { datacenter, observed, observation, .. } = pass;
    let Some(revision) = outcome.stateful_set.as_ref().and_then(revision) else {
        return Flow::Stop { reason: "the StatefulSet has no current revision" };
    };
    let rollout = |reason, message| Condition::new("RolloutComplete", reason == "Complete", reason, message);
    let outdated = observed.pods.iter().filter(|pod| is_outdated(pod, &revision)).count();
    outcome.status.pending_revision = (outdated > 0).then(|| revision.clone());
    let was_rolling = conditions::previous(datacenter, "RolloutComplete").is_some_and(|it| it.status == "False");
    if outdated == 0 && (!was_rolling || outcome.is_rolled_out()) {
        outcome.conditions.push(rollout("Complete", format!("all servers run revision {revision}")));
        return Flow::Continue(());
    }
    // A server with a sidecar never starts, and empty ones must restart to bootstrap. Neither has service to lose.
    let is_stuck = |pod: &Pod| pod.labels().contains_key(INJECTED_LABEL) && !is_ready(pod);
    let has_sidecars = observed.pods.iter().any(is_stuck);
    let must_bootstrap = pass.state.may_bootstrap() && observation.are_all_empty();
    let is_approved = datacenter.annotations().get(APPROVE) == Some(&revision) || has_sidecars || must_bootstrap;
    if outdated > 0 && datacenter.spec.update_policy == UpdatePolicy::OnApproval && !is_approved {
        outcome.awaits_approval = true;
        outcome
            .conditions
            .push(rollout("AwaitingApproval", format!("to update the servers, annotate with {APPROVE}={revision}")));
        return Flow::Continue(());
    }
    let mut updated = observed.pods.iter().filter(|pod| !is_outdated(pod, &revision));
    let missing = observation.servers.iter().find(|server| observed.pod(&server.name).is_none());
    outcome.conditions.push(match (updated.find_map(|pod| failure(pod, pass.now)), missing) {
        (Some(why), _) => rollout("Halted", format!("{why}; correct or revert the spec to resume")),
        (None, Some(server)) => {
            rollout("Progressing", format!("waiting for the StatefulSet to create {}", server.name))
        }
        (None, None) => rollout("Progressing", format!("{outdated} servers do not run revision {revision} yet")),
    });
    if let Some(pod) = next(&observed.pods, &revision, observation)
        && let Err(error) = evict(pass, pod, &revision).await
    {
        outcome.blocker = Some(Blocker { reason: "UpdateRefused", message: brief(&error) });
    }
    Flow::Stop { reason: "a rolling update is in progress" }
}

pub(super) async fn evict(pass: &Pass<'_>, pod: &Pod, revision: &str) -> Result<(), kube::Error> {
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

/// The revision of the pod template, once the StatefulSet controller has seen it.
fn revision(stateful_set: &StatefulSet) -> Option<String> {
    let status = stateful_set.status.as_ref()?;
    status.update_revision.clone().filter(|_| status.observed_generation == stateful_set.metadata.generation)
}

fn is_outdated(pod: &Pod, revision: &str) -> bool {
    pod.labels().get(REVISION).is_none_or(|of| of != revision)
}

/// Why the kubelet cannot start a container of the pod.
pub(super) fn cannot_start(pod: &Pod) -> Option<String> {
    let containers = pod.status.iter().flat_map(|status| status.container_statuses.iter().flatten());
    let mut reasons = containers.filter_map(|container| container.state.as_ref()?.waiting.as_ref()?.reason.as_deref());
    reasons
        .find(|reason| CANNOT_START.contains(reason))
        .map(|reason| format!("{} cannot start: {reason}", pod.name_any()))
}

/// Why an updated pod is not expected to become ready.
fn failure(pod: &Pod, now: SystemTime) -> Option<String> {
    if let Some(why) = cannot_start(pod) {
        return Some(why);
    }
    let is_late = SystemTime::from(pod.creation_timestamp()?.0) + START_TIMEOUT < now;
    (is_late && !is_ready(pod)).then(|| format!("{} is not ready after {START_TIMEOUT:?}", pod.name_any()))
}

/// Picks the pod to replace: an unhealthy one first, then, while all servers are healthy voters, the followers, and
/// the leader last.
fn next<'a>(pods: &'a [Pod], revision: &str, observation: &Observation) -> Option<&'a Pod> {
    if pods.len() != observation.servers.len() || pods.iter().any(|pod| pod.metadata.deletion_timestamp.is_some()) {
        return None; // The previous pod has not been replaced yet.
    }
    let is_outdated = |pod: &&Pod| is_outdated(pod, revision);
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

pub(super) fn is_ready(pod: &Pod) -> bool {
    let conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.into_iter().any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::controllers::datacenter::observation::{Peer, ServerState};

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
        Observation { servers: (0..3).map(server).collect(), peers: (0..3).map(peer).collect(), trust_domain: None }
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
