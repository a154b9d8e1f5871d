//! Computes and writes the resource's status. Only [`report`] needs a client.
//!
//! An unchanged status is not written: each write triggers a reconcile, which would write again.

use std::time::SystemTime;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::api::{Patch, PatchParams};
use kube::{Api, Resource, ResourceExt};
use lictor_crds::datacenter::{ConsulDatacenter, ConsulDatacenterStatus, Member, Quorum};
use serde_json::json;

use super::conditions::{self, Row};
use super::servers::Observation;
use super::validate::ValidationError;
use super::{Context, Pass};
use crate::names::Names;

/// Field manager for the status, separate from the one for all other resources.
const STATUS_MANAGER: &str = "lictor-operator-status";

/// The result of a reconcile, from which the status is computed.
#[derive(Default)]
pub(super) struct Outcome {
    /// Why nothing was applied.
    pub refusal: Option<ValidationError>,
    /// The reason and message of a step that failed without failing the reconcile.
    pub obstacle: Option<(&'static str, String)>,
    pub stateful_set: Option<StatefulSet>,
    /// The conditions of single operations. One that is absent keeps its previous value.
    pub rows: Vec<Row>,
    /// The previous status, with the fields that the steps have changed.
    pub status: ConsulDatacenterStatus,
}

impl Outcome {
    /// Whether the StatefulSet is fully rolled out and ready.
    pub(super) fn is_rolled_out(&self) -> bool {
        let Some(set) = &self.stateful_set else { return false };
        let (Some(spec), Some(status)) = (&set.spec, &set.status) else { return false };
        status.observed_generation == set.metadata.generation
            && status.ready_replicas == spec.replicas
            && status.updated_replicas == spec.replicas
    }
}

/// The status after a completed reconcile.
pub(super) fn status(pass: &Pass<'_>, outcome: &Outcome) -> ConsulDatacenterStatus {
    let Pass { datacenter, observation, .. } = pass;
    let pods = outcome.stateful_set.as_ref().and_then(|set| set.status.as_ref());
    let members = observation.servers.iter().map(|server| Member {
        name: server.name.clone(),
        healthy: server.has_leader,
        leader: observation.leader() == Some(server.name.as_str()),
        voter: observation.voters().any(|peer| peer.node == server.name),
        address: server.address.clone(),
    });
    let mut status = ConsulDatacenterStatus {
        observed_generation: datacenter.metadata.generation,
        replicas: pods.map_or(0, |pods| pods.replicas),
        ready_replicas: pods.and_then(|pods| pods.ready_replicas).unwrap_or_default(),
        selector: Some(pass.names.selector_text()),
        bootstrapped: outcome.status.bootstrapped || observation.leader().is_some(),
        leader: observation.leader().map(str::to_owned),
        quorum: Some(quorum(datacenter.spec.servers.replicas, observation)),
        members: members.collect(),
        ..outcome.status.clone()
    };
    for row in conditions::summary(datacenter, &status, outcome).into_iter().chain(outcome.rows.iter().cloned()) {
        set(&mut status, row.stamped(datacenter, pass.now));
    }
    status
}

/// The status after a failed reconcile: the previous status, with the error in the `Reconciling` condition.
pub(super) fn failed(datacenter: &ConsulDatacenter, why: String, now: SystemTime) -> ConsulDatacenterStatus {
    let mut status = datacenter.status.clone().unwrap_or_default();
    let updated = Row::new("Reconciling", true, "PassFailed", why).stamped(datacenter, now);
    // Ignore digits: ports and resource versions in an error differ on every attempt.
    let words = |condition: &Condition| {
        let message = condition.message.replace(|letter: char| letter.is_ascii_digit(), "");
        (condition.reason.clone(), condition.observed_generation, message)
    };
    if conditions::previous(datacenter, "Reconciling").is_none_or(|before| words(before) != words(&updated)) {
        set(&mut status, updated);
    }
    status
}

/// Whether the datacenter is ready and no operation is in progress.
pub(super) fn is_settled(status: &ConsulDatacenterStatus) -> bool {
    status.conditions.iter().any(|condition| condition.type_ == "Reconciling" && condition.reason == "Settled")
}

/// Writes the status if it changed, and publishes an Event for each transition that a user would want to find later.
pub(super) async fn report(
    context: &Context,
    datacenter: &ConsulDatacenter,
    status: ConsulDatacenterStatus,
) -> Result<(), kube::Error> {
    if datacenter.status.as_ref() == Some(&status) {
        return Ok(());
    }
    let patch = json!({
        "apiVersion": ConsulDatacenter::api_version(&()),
        "kind": ConsulDatacenter::kind(&()),
        "metadata": { "name": datacenter.name_any() },
        "status": status,
    });
    let datacenters = Api::<ConsulDatacenter>::namespaced(context.client.clone(), &Names::of(datacenter).namespace);
    let params = PatchParams::apply(STATUS_MANAGER).force();
    datacenters.patch_status(&datacenter.name_any(), &params, &Patch::Apply(&patch)).await?;
    let regarding = datacenter.object_ref(&());
    for Condition { type_, status, reason, message, .. } in &status.conditions {
        if conditions::previous(datacenter, type_).is_some_and(|before| before.reason == *reason) {
            continue;
        }
        match (type_.as_str(), status.as_str(), reason.as_str()) {
            ("Ready", "True", _) => context.events.normal(&regarding, "Ready", message).await,
            ("QuorumHealthy", "False", _) => context.events.warning(&regarding, "QuorumLost", message).await,
            ("Stalled", "True", _) | (_, _, "PassFailed" | "UpdateRefused" | "AclSyncFailed" | "GrowthRefused") => {
                context.events.warning(&regarding, reason, message).await;
            }
            _ => {}
        }
    }
    Ok(())
}

fn set(status: &mut ConsulDatacenterStatus, condition: Condition) {
    match status.conditions.iter_mut().find(|before| before.type_ == condition.type_) {
        Some(before) => *before = condition,
        None => status.conditions.push(condition),
    }
}

fn quorum(replicas: i32, observation: &Observation) -> Quorum {
    // Without a leader the voters are unknown, so assume the desired replica count.
    let voters = match observation.voters().count() {
        0 => replicas,
        count => i32::try_from(count).unwrap_or(i32::MAX),
    };
    let healthy = observation.voters().filter(|peer| observation.is_healthy_voter(&peer.node)).count();
    let healthy = i32::try_from(healthy).unwrap_or(i32::MAX);
    Quorum { voters, healthy, needed: voters / 2 + 1, summary: format!("{healthy}/{voters}") }
}
