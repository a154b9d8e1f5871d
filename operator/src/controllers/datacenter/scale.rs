//! Scales in, one server at a time, from the highest ordinal. Only [`take`] needs a client.
//!
//! ```text
//! mark the claim ─> move leadership away ─> drain the pod ─> remove the voter ─> remove the pod ─> delete the claim
//! ```
//!
//! Invariants
//! - Only a marked claim is deleted, and only when its server is neither a pod nor a Raft peer.
//! - The removal of a marked server is completed even if the spec is reverted, because a removed id never returns.

use std::time::{Duration, SystemTime};

use http::Method;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use kube::api::{Patch, PatchParams};
use lictor_crds::v1alpha1::ConsulDatacenter;
use serde_json::json;

use super::apply::same_uid;
use super::conditions::Condition;
use super::fetch::Observed;
use super::flow::Flow;
use super::status::Outcome;
use super::{Error, Pass, volumes};
use crate::k8s::error::ApiError;
use crate::k8s::names::{MANAGED_BY, Names};
use crate::k8s::time::whole_second;

/// The largest value of `spec.servers.replicas`.
const REPLICAS_MAX: i32 = 5;
/// Bound on the servers that a StatefulSet scaled by hand can add.
const ORDINALS_MAX: i32 = 16;
/// Annotation of the claim of a server that is being removed.
const LEAVING: &str = "lictor.dev/leaving";
/// Annotation with the time at which a pod was taken out of the Services.
const DRAINED_AT: &str = "lictor.dev/drained-at";
/// Time for every node to stop sending new connections to a drained pod.
const DRAIN_TIME: Duration = Duration::from_secs(6);

/// The next step of a scale-in.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// There is nothing to remove.
    Done,
    /// The previous step takes effect by itself.
    Wait(String),
    /// Removing a server is not safe now.
    Blocked(String),
    Mark(i32),
    TransferLeadership {
        to: String,
        id: String,
    },
    Drain(i32),
    RemovePeer {
        name: String,
        id: String,
    },
    /// Lowers the StatefulSet's replicas to this ordinal.
    RemovePod(i32),
    DeleteClaim(i32),
}

/// The number of servers that belong to the datacenter now. It exceeds the spec until a scale-in has removed them.
///
/// A volume counts as a server, because its server may be a voter: after hibernation, or in a recreated datacenter.
pub(super) fn size(datacenter: &ConsulDatacenter, observed: &Observed) -> i32 {
    // While a recovery runs the survivor alone, the replicas say nothing about the other ordinals.
    let runs_survivor = observed.stateful_set.iter().flat_map(|set| &set.spec).any(|spec| spec.ordinals.is_some());
    let (names, running) =
        (Names::new(datacenter), if runs_survivor { 0 } else { observed.replicas().min(ORDINALS_MAX) });
    let counts = |claim: &PersistentVolumeClaim| {
        claim.metadata.deletion_timestamp.is_none() && (running == 0 || !is_leaving(claim))
    };
    let highest = (0..REPLICAS_MAX).rfind(|ordinal| observed.claim(&names.claim(*ordinal)).is_some_and(counts));
    let present = running.max(highest.map_or(0, |ordinal| ordinal + 1));
    let may_grow = running == 0 || leaving(&names, observed).is_none();
    if may_grow { present.max(datacenter.spec.servers.replicas) } else { present }
}

/// Decides the next step.
pub(super) fn next(pass: &Pass<'_>) -> Step {
    let Pass { names, observed, observation, size, .. } = pass;
    // First, because the next quorum may be too small to do without it.
    if let Some(step) = orphan(pass) {
        return step;
    }
    let ordinal = match leaving(names, observed) {
        None if *size <= pass.datacenter.spec.servers.replicas => return Step::Done,
        leaving => leaving.unwrap_or_default().max(size - 1),
    };
    let name = names.pod(ordinal);
    let Some(claim) = observed.claim(&names.claim(ordinal)) else {
        return Step::Wait(format!("waiting for the StatefulSet to create the claim of {name}"));
    };
    let has_bootstrapped = pass.datacenter.status.as_ref().is_some_and(|status| status.bootstrapped);
    // An even number of servers never bootstraps, so empty ones must be able to finish a scale-in.
    let is_starting = pass.state.may_bootstrap() && observation.are_all_empty();
    if observation.leader().is_none() && !is_starting && (has_bootstrapped || volumes::is_bound(claim)) {
        return Step::Blocked(format!("removing {name} needs a leader"));
    }
    let peer = observation.peers.iter().find(|peer| peer.node == name);
    if let Some(unhealthy) = peer.filter(|peer| peer.voter).and_then(|_| blocker(pass, ordinal)) {
        return Step::Blocked(format!("removing {name} waits until {unhealthy} is a healthy voter"));
    }
    // The ids need the token. A new one becomes valid through the rolling update, which a scale-in would hold up.
    if peer.is_some_and(|peer| peer.id.is_empty()) {
        return Step::Blocked(format!("removing {name} waits until the servers accept the operator's token"));
    }
    if !is_leaving(claim) {
        return Step::Mark(ordinal);
    }
    let pod = observed.pod(&name);
    let Some(peer) = peer else {
        return match pod {
            _ if ordinal < *size => Step::RemovePod(ordinal),
            None if claim.metadata.deletion_timestamp.is_none() => Step::DeleteClaim(ordinal),
            _ => Step::Wait(format!("waiting for Kubernetes to delete the pod and the claim of {name}")),
        };
    };
    if let Some(first) = observation.voters().find(|voter| peer.leader && voter.node == names.pod(0)) {
        return Step::TransferLeadership { to: first.node.clone(), id: first.id.clone() };
    }
    match pod.map(drained_at) {
        Some(None) => Step::Drain(ordinal),
        Some(Some(time)) if pass.now < time + DRAIN_TIME => Step::Wait(format!("waiting for clients to leave {name}")),
        _ => Step::RemovePeer { name, id: peer.id.clone() },
    }
}

/// Removes a peer beyond the servers that has neither a pod nor a volume: it lost that before it was scaled in.
fn orphan(Pass { names, observed, observation, size, .. }: &Pass<'_>) -> Option<Step> {
    let is_gone = |ordinal: &i32| {
        observed.pod(&names.pod(*ordinal)).is_none() && observed.claim(&names.claim(*ordinal)).is_none()
    };
    let peer = |ordinal| observation.peers.iter().find(|peer| peer.node == names.pod(ordinal));
    let peer = (*size..REPLICAS_MAX).filter(is_gone).find_map(peer)?;
    Some(Step::RemovePeer { name: peer.node.clone(), id: peer.id.clone() })
}

/// Takes the `next` step. Stops during a scale-in: one disruption at a time. A blocked scale-in continues, because it
/// may be waiting for the update that repairs a server.
pub(super) async fn step(pass: &Pass<'_>, next: &Step, outcome: &mut Outcome) -> Result<Flow, Error> {
    outcome.conditions.push(take(pass, next).await?);
    Ok(Flow::stop_if(!matches!(next, Step::Done | Step::Blocked(_)), "a scale-in is in progress"))
}

/// Takes `step`, except for `RemovePod`, which is part of applying the StatefulSet. Returns the condition.
async fn take(pass: &Pass<'_>, step: &Step) -> Result<Condition, Error> {
    let (names, params) = (&pass.names, PatchParams::default());
    let note = match step {
        Step::Done => return Ok(idle(pass)),
        Step::Wait(message) => return Ok(Condition::new("ScaleOperationComplete", false, "ScalingIn", message)),
        Step::Blocked(message) => {
            return Ok(Condition::new("ScaleOperationComplete", false, "ScaleInBlocked", message));
        }
        Step::Mark(ordinal) => {
            let (claim, patch) = (names.claim(*ordinal), json!({ "metadata": { "annotations": { LEAVING: "true" } } }));
            let marked = pass.api::<PersistentVolumeClaim>().patch(&claim, &params, &Patch::Merge(patch)).await;
            marked.map_err(ApiError::of("annotate PersistentVolumeClaim", &claim))?;
            format!("removing server {}", names.pod(*ordinal))
        }
        Step::TransferLeadership { to, id } => {
            at_leader(pass, Method::POST, "/v1/operator/raft/transfer-leader", &[("id", id)]).await?;
            format!("transferred leadership to {to}")
        }
        Step::Drain(ordinal) => {
            // The Services for clients select this label, and the StatefulSet does not.
            let (pod, now) = (names.pod(*ordinal), whole_second(pass.now).to_string());
            let patch = json!({ "metadata": { "labels": { MANAGED_BY: null }, "annotations": { DRAINED_AT: now } } });
            let drained = pass.api::<Pod>().patch(&pod, &params, &Patch::Merge(patch)).await;
            drained.map_err(ApiError::of("relabel Pod", &pod))?;
            format!("took {pod} out of the client Services")
        }
        Step::RemovePeer { name, id } => {
            at_leader(pass, Method::DELETE, "/v1/operator/raft/peer", &[("id", id)]).await?;
            format!("removed {name} from Raft")
        }
        Step::RemovePod(ordinal) => format!("stopping pod {}", names.pod(*ordinal)),
        Step::DeleteClaim(ordinal) => {
            // Otherwise the member and its catalog node stay for 72 hours. It is unknown if it never started.
            let path = format!("/v1/agent/force-leave/{}", names.pod(*ordinal));
            if let Err(error) = at_leader(pass, Method::PUT, &path, &[("prune", "true")]).await {
                tracing::info!(error = super::chain(&error), "did not remove the server from the member list");
            }
            let claim = names.claim(*ordinal);
            let uid = pass.observed.claim(&claim).and_then(ResourceExt::uid);
            let deleted = pass.api::<PersistentVolumeClaim>().delete(&claim, &same_uid(uid)).await;
            deleted.map_err(ApiError::of("delete PersistentVolumeClaim", &claim))?;
            format!("deleted volume {claim}")
        }
    };
    pass.normal("ScalingIn", &note).await;
    Ok(Condition::new("ScaleOperationComplete", false, "ScalingIn", note))
}

/// The condition while no server is leaving. New servers join and are promoted by themselves.
fn idle(pass: &Pass<'_>) -> Condition {
    let (voters, desired) = (pass.observation.voters().count(), pass.observation.servers.len());
    if (1..desired).contains(&voters) {
        return Condition::new(
            "ScaleOperationComplete",
            false,
            "ScalingOut",
            format!("{voters} of {desired} servers vote"),
        );
    }
    Condition::new("ScaleOperationComplete", true, "NoScaleOperation", "no server is joining or leaving")
}

/// An unhealthy server that forbids removing the voter `ordinal`: one that stays, or one that the next quorum needs.
fn blocker(pass: &Pass<'_>, ordinal: i32) -> Option<String> {
    let is_healthy = |ordinal: &i32| {
        let name = pass.names.pod(*ordinal);
        let stays = pass.observed.pod(&name).is_some_and(|pod| pod.metadata.deletion_timestamp.is_none());
        stays && pass.observation.is_healthy_voter(&name)
    };
    let first = (0..ordinal).find(|ordinal| !is_healthy(ordinal))?;
    let has_quorum = (0..ordinal).filter(is_healthy).count() > pass.observation.voters().count().saturating_sub(1) / 2;
    (first < pass.datacenter.spec.servers.replicas || !has_quorum).then(|| pass.names.pod(first))
}

async fn at_leader(pass: &Pass<'_>, method: Method, path: &str, query: &[(&str, &str)]) -> Result<(), Error> {
    let failed = |source| Error::Servers { request: format!("{method} {path}"), source };
    let (servers, ordinal) = pass.leader().ok_or_else(|| failed(None))?;
    servers.at(ordinal).query(method.clone(), path, query).await.map(drop).map_err(|error| failed(Some(error)))
}

/// The highest ordinal with a marked claim.
fn leaving(names: &Names, observed: &Observed) -> Option<i32> {
    (1..ORDINALS_MAX).rfind(|ordinal| observed.claim(&names.claim(*ordinal)).is_some_and(is_leaving))
}

fn is_leaving(claim: &PersistentVolumeClaim) -> bool {
    claim.annotations().contains_key(LEAVING)
}

fn drained_at(pod: &Pod) -> Option<SystemTime> {
    pod.annotations().get(DRAINED_AT)?.parse::<Timestamp>().ok().map(SystemTime::from)
}
