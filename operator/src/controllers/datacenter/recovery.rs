//! Recovers a lost quorum from one surviving server, when the spec confirms the status's challenge.
//!
//! ```text
//! challenge ─confirmed and checked─> Stopping ─no pods─> Recovering ─the Job succeeded─> Rebuilding ─> done
//! ```
//!
//! Invariants
//! - A phase acts only after it has been stored in the status.
//! - No volume is deleted before the survivor has become the only voter.
//! - Rebuilding deletes the other claims and starts the survivor alone. The empty servers start once it has a node: with local
//!   volumes and at most one server per node, one of them could take the only node that the survivor can run on.
//! - A challenge counts once, also if the attempt is refused or fails.

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::ResourceExt;
use kube::api::{DeleteParams, PostParams};
use lictor_crds::v1alpha1::{ConsulDatacenter, RecoveryPhase, RecoveryStatus, StatePhase};
use serde_json::json;

use super::apply::same_uid;
use super::flow::Flow;
use super::rolling_update::is_ready;
use super::status::{Blocker, Outcome};
use super::{Pass, build, survivors};
use crate::k8s::digest::digest;
use crate::k8s::error::ApiError;
use crate::k8s::time::whole_second;

/// Whether a recovery is in progress, so that no server may run but the [`starting_survivor`].
pub(super) fn is_active(datacenter: &ConsulDatacenter) -> bool {
    datacenter.status.as_ref().and_then(|status| status.recovery.as_ref()?.phase).is_some()
}

/// The ordinal of the survivor, once it is the only voter and until the recovery is done.
pub(super) fn starting_survivor(pass: &Pass<'_>) -> Option<i32> {
    let state = pass.datacenter.status.as_ref()?.recovery.as_ref()?;
    let may_start = state.phase == Some(RecoveryPhase::Rebuilding) && !pass.datacenter.spec.hibernate;
    (0..pass.size).find(|ordinal| may_start && pass.names.pod(*ordinal) == member(state))
}

/// Offers a challenge while the quorum is lost, or takes one step of a confirmed recovery. Stops while no server may run,
/// and after it has accepted or rejected an attempt.
pub(super) async fn step(pass: &Pass<'_>, outcome: &mut Outcome) -> Result<Flow, ApiError> {
    let mut state = outcome.status.recovery.clone().unwrap_or_default();
    let stepped = match state.phase {
        None => await_confirmation(pass, &mut state).await.map(|()| None),
        Some(RecoveryPhase::Stopping) => stop(pass, &mut state).map(Some),
        Some(RecoveryPhase::Recovering) => run_job(pass, &mut state).await?.map(Some),
        Some(RecoveryPhase::Rebuilding) => Ok(Some(rebuild(pass, &mut state).await?)),
    };
    // A later step that fails would discard the decision with the rest of the status, and leave the challenge unspent.
    let is_decided = stepped.is_err() || state.phase.is_some();

    match stepped {
        Ok(None) => {}
        Ok(Some(note)) => {
            pass.normal("Recovering", &note).await;
            outcome.blocker = Some(Blocker { reason: "Recovering", message: note });
        }
        Err(why) => {
            pass.warning("RecoveryFailed", &why).await;
            state = RecoveryStatus { challenge: None, phase: None, last_failure: Some(why), ..state };
        }
    }
    outcome.status.recovery = Some(state).filter(|state| *state != RecoveryStatus::default());
    Ok(Flow::stop_if(pass.is_stopped() || is_decided, "the datacenter recovers or hibernates"))
}

async fn await_confirmation(pass: &Pass<'_>, state: &mut RecoveryStatus) -> Result<(), String> {
    let Pass { datacenter, observed, observation, .. } = pass;
    let ready = Vec::from_iter(observed.pods.iter().filter(|pod| is_ready(pod)));
    // A ready pod knows a leader even if the operator cannot reach it. A server's own response is more recent.
    let has_leader = observation.servers.iter().any(|server| server.has_leader)
        || ready.iter().any(|pod| !observation.responds(&pod.name_any()));
    // Pods stay ready through an election, which so brings no challenge.
    let has_lasted = ready.is_empty() || state.challenge.is_some();

    let may_have_survivor = !observation.are_all_empty() && pass.state.phase != StatePhase::Lost;
    let is_lost =
        pass.has_bootstrapped() && may_have_survivor && !has_leader && has_lasted && !datacenter.spec.hibernate;
    let confirmed = datacenter.spec.recovery.as_ref().filter(|spec| state.challenge.as_ref() == Some(&spec.confirm));
    let (Some(spec), Some(servers)) = (confirmed, &pass.servers) else {
        state.challenge = is_lost.then(|| state.challenge.take().unwrap_or_else(|| pass.context.random.uuid()));
        return Ok(());
    };
    let refused = |why: String| format!("refused to recover from {}: {why}", spec.from_member);
    if has_leader {
        return Err(refused("the servers have a leader".to_owned()));
    }
    survivors::check(pass, servers, &spec.from_member).await.map_err(refused)?;
    (state.phase, state.last_failure) = (Some(RecoveryPhase::Stopping), None);
    state.from_member = Some(spec.from_member.clone());
    Ok(())
}

fn stop(pass: &Pass<'_>, state: &mut RecoveryStatus) -> Result<String, String> {
    if pass.datacenter.spec.recovery.as_ref().map(|spec| &spec.confirm) != state.challenge.as_ref() {
        return Err("the recovery was cancelled before it changed any data".to_owned());
    }
    if pass.observed.replicas() > 0 || !pass.observed.pods.is_empty() {
        return Ok("stopping all servers; force-delete a pod whose node is gone".to_owned());
    }
    state.phase = Some(RecoveryPhase::Recovering);
    Ok("all servers have stopped".to_owned())
}

/// The inner error ends the recovery.
async fn run_job(pass: &Pass<'_>, state: &mut RecoveryStatus) -> Result<Result<String, String>, ApiError> {
    let (jobs, name, member) = (pass.api::<Job>(), job_name(pass, state), member(state));
    let Some(job) = jobs.get_opt(&name).await.map_err(ApiError::of("read Job", &name))? else {
        let job = build::recovery_job(pass.datacenter, &pass.observed, name.clone(), &format!("data-{member}"));
        jobs.create(&PostParams::default(), &job).await.map_err(ApiError::of("create Job", &name))?;
        return Ok(Ok(format!("Job {name} is making {member} the only voter")));
    };
    let conditions = job.status.and_then(|status| status.conditions).unwrap_or_default();
    let holds = |type_: &str| conditions.iter().any(|condition| condition.type_ == type_ && condition.status == "True");
    if holds("Failed") {
        return Ok(Err(format!("Job {name} failed, and no volume was deleted; see `kubectl logs job/{name}`")));
    }
    if !holds("Complete") {
        return Ok(Ok(format!("Job {name} is making {member} the only voter")));
    }
    state.phase = Some(RecoveryPhase::Rebuilding);
    Ok(Ok(format!("{member} is the only voter")))
}

async fn rebuild(pass: &Pass<'_>, state: &mut RecoveryStatus) -> Result<String, ApiError> {
    let (name, retained) = (job_name(pass, state), format!("data-{}", member(state)));
    // The Job's finished pod would block a later deletion of the claim.
    match pass.api::<Job>().delete(&name, &DeleteParams::background()).await {
        Err(kube::Error::Api(status)) if status.code == 404 => {}
        deleted => drop(deleted.map_err(ApiError::of("delete Job", &name))?),
    }
    let prefix = format!("data-{}-", pass.names.server());
    let is_lost =
        |claim: &&PersistentVolumeClaim| claim.name_any().starts_with(&prefix) && claim.name_any() != retained;
    let others: Vec<_> = pass.observed.claims.iter().filter(is_lost).collect();
    for claim in others.iter().filter(|claim| claim.metadata.deletion_timestamp.is_none()) {
        let deleted = pass.api::<PersistentVolumeClaim>().delete(&claim.name_any(), &same_uid(claim.uid())).await;
        deleted.map_err(ApiError::of("delete PersistentVolumeClaim", &claim.name_any()))?;
    }
    if !others.is_empty() {
        return Ok("deleting the volumes of the other servers".to_owned());
    }
    let node = pass.observed.pod(&member(state)).and_then(|pod| pod.spec.as_ref()?.node_name.as_ref());
    if starting_survivor(pass).is_some() && node.is_none() {
        return Ok(format!("waiting for pod {} to be scheduled", member(state)));
    }
    (state.phase, state.challenge, state.recovered_at) = (None, None, Some(whole_second(pass.now).to_string()));
    Ok(format!("recovered from {}; starting the servers", member(state)))
}

/// The name depends on the challenge, so each recovery runs its Job once.
fn job_name(pass: &Pass<'_>, state: &RecoveryStatus) -> String {
    format!("{}-recover-{}", pass.names.name, &digest(&json!(state.challenge))[..8])
}

fn member(state: &RecoveryStatus) -> String {
    state.from_member.clone().unwrap_or_default()
}
