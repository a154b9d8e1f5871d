//! Computes and writes the resource's status. Only [`report`] needs a client.
//!
//! An unchanged status is not written: each write triggers a reconcile, which would write again.

use std::time::SystemTime;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition as StoredCondition;
use kube::api::{Patch, PatchParams};
use kube::{Api, Resource, ResourceExt};
use lictor_crds::v1alpha1::{ConsulDatacenter, ConsulDatacenterStatus, Quorum};
use serde_json::{Value, json};

use super::conditions::{self, Condition};
use super::observation::Observation;
use super::validate::ValidationError;
use super::{Context, Pass, rolling_update, volumes};
use crate::k8s::names::Names;
use crate::k8s::salvage::Salvaged;

/// Field manager for the status, separate from the one for all other resources.
const STATUS_MANAGER: &str = "lictor-operator-status";
/// The status fields that the CRD of 0.1.0 has.
const FIRST_FIELDS: &[&str] = &[
    "observedGeneration",
    "replicas",
    "readyReplicas",
    "selector",
    "bootstrapped",
    "leader",
    "quorum",
    "members",
    "serverCa",
    "conditions",
];
/// The conditions whose every change of reason is an Event. A scale-in publishes its steps itself.
const OPERATIONS: [&str; 6] =
    ["ScaleOperationComplete", "Federated", "RolloutComplete", "TLSReady", "GossipConverged", "Hibernated"];
/// The reasons of conditions that a user should act on.
const WARNINGS: &[&str] = &[
    "PassFailed",
    "UpdateRefused",
    "AclSyncFailed",
    "GrowthRefused",
    "AliasTaken",
    "Halted",
    "ScaleInBlocked",
    "CaUnusable",
    "CaExpiring",
    "BackupOverdue",
    "ServersTooOld",
    "VolumeFull",
    "VolumeAlmostFull",
    "VolumesLarger",
    "NamespaceConflict",
    "NoProfile",
    "NotTransparent",
    "AgentsOutdated",
];

/// The result of a reconcile, from which the status is computed.
#[derive(Default)]
pub(super) struct Outcome {
    /// Why nothing was applied.
    pub validation_error: Option<ValidationError>,
    pub blocker: Option<Blocker>,
    /// Replaces `Ready: True` while a server lacks a feature that the spec needs.
    pub too_old: Option<Condition>,
    pub stateful_set: Option<StatefulSet>,
    /// Whether full volumes, which the operator cannot see, may be why a quorum elects no leader.
    pub may_be_full: bool,
    /// Whether the desired objects were applied.
    pub is_applied: bool,
    /// Why a server's pod or container does not start.
    pub cannot_start: Option<String>,
    /// Whether the servers have a leader, but the operator cannot read their Raft configuration.
    pub is_unobserved: bool,
    /// Whether the servers are about to form a new cluster, or to elect the first leader that the resource sees.
    pub is_bootstrapping: bool,
    /// What to do, if full volumes block writes.
    pub full_volumes: Option<String>,
    /// Whether outdated servers keep running until a user approves the update.
    pub awaits_approval: bool,
    /// The conditions of single operations. One that is absent keeps its previous value.
    pub conditions: Vec<Condition>,
    /// The previous status, with the fields that the steps have changed.
    pub status: ConsulDatacenterStatus,
}

/// A step that failed or waits, without failing the reconcile. The `Reconciling` condition shows it.
pub(super) struct Blocker {
    pub reason: &'static str,
    pub message: String,
}

/// The type and the reason of the Event for a condition's change. The condition's message is its note.
enum Event<'a> {
    Normal(&'a str),
    Warning(&'a str),
}

impl Outcome {
    /// The outcome before any step, from what `pass` has observed.
    pub(super) fn new(pass: &Pass<'_>, validation_error: Option<ValidationError>) -> Self {
        let starts_empty = pass.state.may_bootstrap() && !pass.observation.has_data();

        Self {
            validation_error,
            stateful_set: pass.observed.stateful_set.clone(),
            status: pass.datacenter.status.clone().unwrap_or_default(),
            is_unobserved: pass.is_unobserved(),
            is_bootstrapping: !pass.has_bootstrapped() || starts_empty,
            full_volumes: volumes::blocks_writes(pass),
            may_be_full: pass.observation.may_be_full(),
            cannot_start: pass
                .observed
                .create_failure
                .clone()
                .or_else(|| pass.observed.pods.iter().find_map(rolling_update::cannot_start)),
            ..Self::default()
        }
    }

    /// The end of a message about missing servers: why one cannot start, if that is known.
    pub(super) fn cause(&self) -> String {
        self.cannot_start.as_ref().map(|why| format!("; {why}")).unwrap_or_default()
    }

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

    let mut status = outcome.status.clone();
    status.observed_generation = datacenter.metadata.generation;
    status.replicas = pods.map_or(0, |pods| pods.replicas);
    status.ready_replicas = pods.and_then(|pods| pods.ready_replicas).unwrap_or_default();
    status.selector = Some(pass.names.selector_text());

    status.bootstrapped |= observation.leader().is_some();
    status.leader = observation.leader().map(str::to_owned);
    status.quorum = (!outcome.is_unobserved).then(|| quorum(datacenter.spec.servers.replicas, observation));
    pass.state.report(datacenter, status.leader.is_some(), &mut status);

    let summary = conditions::summary(datacenter, &status, outcome);
    for desired in summary.into_iter().chain(outcome.conditions.iter().cloned()) {
        set_condition(&mut status, desired.stamped(datacenter, pass.now));
    }

    status
}

/// The status after a failed reconcile: the previous status, with the error in the `Reconciling` condition.
pub(super) fn failed(datacenter: &ConsulDatacenter, why: String, now: SystemTime) -> ConsulDatacenterStatus {
    let mut status = datacenter.status.clone().unwrap_or_default();
    let updated = Condition::new("Reconciling", true, "PassFailed", why).stamped(datacenter, now);

    // Ignore digits: ports and resource versions in an error differ on every attempt.
    let without_digits = |condition: &StoredCondition| {
        let message = condition.message.replace(|letter: char| letter.is_ascii_digit(), "");
        (condition.reason.clone(), condition.observed_generation, message)
    };
    let previous = conditions::previous(datacenter, "Reconciling");
    if previous.is_none_or(|previous| without_digits(previous) != without_digits(&updated)) {
        set_condition(&mut status, updated);
    }

    status
}

/// The status of a datacenter outside the chart's `datacenterNamespaces`.
pub(super) fn not_allowed(datacenter: &ConsulDatacenter, now: SystemTime) -> ConsulDatacenterStatus {
    let namespace = Names::new(datacenter).namespace;
    let message = format!("the operator ignores this datacenter: add {namespace} to the chart's datacenterNamespaces");

    ignored(datacenter, "NamespaceNotAllowed", &message, now)
}

/// The status of a datacenter with a field that the operator cannot decode.
pub(super) fn undecodable(datacenter: &ConsulDatacenter, problem: &str, now: SystemTime) -> ConsulDatacenterStatus {
    let message = format!("the operator does not reconcile this datacenter until you correct or remove {problem}");

    ignored(datacenter, "Undecodable", &message, now)
}

fn ignored(
    datacenter: &ConsulDatacenter,
    reason: &'static str,
    message: &str,
    now: SystemTime,
) -> ConsulDatacenterStatus {
    let mut status = datacenter.status.clone().unwrap_or_default();
    status.observed_generation = datacenter.metadata.generation;

    for (type_, holds) in [("Ready", false), ("Reconciling", false), ("Stalled", true)] {
        let condition = Condition::new(type_, holds, reason, message);
        set_condition(&mut status, condition.stamped(datacenter, now));
    }

    status
}

/// Whether the datacenter can change only through its spec, a user or a failure. One that lacks its state is not:
/// a restore may bring it back at any moment, and no pod can log in until a reconcile has seen that.
pub(super) fn is_settled(status: &ConsulDatacenterStatus) -> bool {
    let is_false =
        |type_: &str| status.conditions.iter().any(|condition| condition.type_ == type_ && condition.status == "False");

    status.has_its_state() && is_false("Reconciling") && !is_false("QuorumHealthy")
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

    write(context, datacenter, &status).await?;

    let regarding = datacenter.object_ref(&());
    for condition in &status.conditions {
        match event_for(condition, conditions::previous(datacenter, &condition.type_)) {
            Some(Event::Normal(reason)) => context.events.normal(&regarding, reason, &condition.message).await,
            Some(Event::Warning(reason)) => context.events.warning(&regarding, reason, &condition.message).await,
            None => {}
        }
    }

    Ok(())
}

async fn write(
    context: &Context,
    datacenter: &ConsulDatacenter,
    status: &ConsulDatacenterStatus,
) -> Result<(), kube::Error> {
    let name = datacenter.name_any();
    let mut patch = json!({
        "apiVersion": ConsulDatacenter::api_version(&()),
        "kind": ConsulDatacenter::kind(&()),
        "metadata": { "name": name },
        "status": status,
    });
    if let Some(fields) = patch["status"].as_object_mut() {
        // Catalog sync writes this field itself, so the copy here may be outdated.
        fields.remove("sync");
    }

    let datacenters = Api::<Salvaged>::namespaced(context.client.clone(), &Names::new(datacenter).namespace);
    let params = PatchParams::apply(STATUS_MANAGER).force();
    match datacenters.patch_status(&name, &params, &Patch::Apply(&patch)).await {
        Ok(_) => Ok(()),
        // `helm upgrade` does not upgrade CRDs, and the servers must be reconciled until someone does.
        Err(kube::Error::Api(error)) if error.message.contains("field not declared in schema") => {
            retain_first_fields(&mut patch["status"]);
            datacenters.patch_status(&name, &params, &Patch::Apply(&patch)).await?;

            let note = "the ConsulDatacenter CRD is older than the operator: apply the chart's crds/ to use new fields";
            context.events.warning(&datacenter.object_ref(&()), "CrdOutdated", note).await;
            Ok(())
        }
        Err(error) => Err(error),
    }
}

/// Removes the fields that the CRD of 0.1.0 lacks.
fn retain_first_fields(status: &mut Value) {
    let Some(fields) = status.as_object_mut() else { return };
    fields.retain(|field, _| FIRST_FIELDS.contains(&field.as_str()));

    let members = fields.get_mut("members").and_then(Value::as_array_mut).into_iter().flatten();
    for member in members.filter_map(Value::as_object_mut) {
        member.retain(|field, _| field != "version" && field != "zone");
    }
}

/// The Event for the change from `previous` to `condition`, if it deserves one.
fn event_for<'a>(condition: &'a StoredCondition, previous: Option<&StoredCondition>) -> Option<Event<'a>> {
    let StoredCondition { type_, status, reason, .. } = condition;
    if previous.is_some_and(|previous| previous.reason == *reason) {
        return None;
    }

    let was_true = previous.is_some_and(|previous| previous.status == "True");
    // A condition's first value is no change.
    let is_operation = OPERATIONS.contains(&type_.as_str()) && previous.is_some() && reason != "ScalingIn";

    match (type_.as_str(), status.as_str()) {
        ("Ready", "True") => Some(Event::Normal("Ready")),
        ("QuorumHealthy", "False") => Some(Event::Warning("QuorumLost")),
        ("Federated", "False") if was_true => Some(Event::Warning(reason)),
        ("Stalled", "True") => Some(Event::Warning(reason)),
        _ if WARNINGS.contains(&reason.as_str()) => Some(Event::Warning(reason)),
        (_, "True") if is_operation => Some(Event::Normal(type_)),
        _ if is_operation => Some(Event::Normal(reason)),
        _ => None,
    }
}

/// Replaces the condition of the same type, or adds it.
fn set_condition(status: &mut ConsulDatacenterStatus, condition: StoredCondition) {
    match status.conditions.iter_mut().find(|previous| previous.type_ == condition.type_) {
        Some(previous) => *previous = condition,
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
