//! The conditions of a datacenter's status. Pure.

use std::time::SystemTime;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition as StoredCondition, Time};
use lictor_crds::v1alpha1::{ConsulDatacenter, ConsulDatacenterStatus, StatePhase};

use super::features::TOO_OLD;
use super::status::{Blocker, Outcome};
use super::validate::ValidationError;
use crate::k8s::time::whole_second;

/// The reasons of operations that the operator is driving, as opposed to those that wait for a user.
const IN_PROGRESS: [&str; 6] =
    ["ScalingIn", "ScaleInBlocked", "TrustBoth", "IssueNew", "Rotating", "AwaitingConfirmation"];

/// A condition without its timestamps.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Condition {
    pub type_: &'static str,
    /// `None` is `Unknown`.
    pub holds: Option<bool>,
    pub reason: &'static str,
    pub message: String,
}

impl Condition {
    pub(super) fn new(type_: &'static str, holds: bool, reason: &'static str, message: impl Into<String>) -> Self {
        Self { type_, holds: Some(holds), reason, message: message.into() }
    }

    /// Builds the condition, keeping the previous transition time if its status is unchanged.
    pub(super) fn stamped(self, datacenter: &ConsulDatacenter, now: SystemTime) -> StoredCondition {
        let status = match self.holds {
            Some(true) => "True",
            Some(false) => "False",
            None => "Unknown",
        };
        let last_transition_time = match previous(datacenter, self.type_) {
            Some(previous) if previous.status == status => previous.last_transition_time.clone(),
            _ => Time(whole_second(now)),
        };

        StoredCondition {
            last_transition_time,
            message: self.message,
            observed_generation: datacenter.metadata.generation,
            reason: self.reason.to_owned(),
            status: status.to_owned(),
            type_: self.type_.to_owned(),
        }
    }
}

/// The condition of this type in the stored status.
pub(super) fn previous<'a>(datacenter: &'a ConsulDatacenter, type_: &str) -> Option<&'a StoredCondition> {
    datacenter.status.as_ref()?.conditions.iter().find(|condition| condition.type_ == type_)
}

/// The conditions that summarize the datacenter. Those of single operations come from their modules.
pub(super) fn summary(
    datacenter: &ConsulDatacenter,
    status: &ConsulDatacenterStatus,
    outcome: &Outcome,
) -> Vec<Condition> {
    let ready = ready(datacenter, status, outcome);
    let hibernated = hibernated(datacenter, status);
    let reconciling = reconciling(datacenter, status, outcome, &ready, &hibernated);

    vec![
        ready,
        reconciling,
        stalled(outcome),
        quorum_healthy(datacenter, status, outcome),
        leader_elected(status, outcome),
        hibernated,
        paused(datacenter),
    ]
}

/// The error that a user must fix. A user has set `spec.paused` on purpose, so that is none.
fn stall(outcome: &Outcome) -> Option<&ValidationError> {
    outcome.validation_error.as_ref().filter(|error| **error != ValidationError::Paused)
}

fn ready(datacenter: &ConsulDatacenter, status: &ConsulDatacenterStatus, outcome: &Outcome) -> Condition {
    if let Some(error) = stall(outcome) {
        return Condition::new("Ready", false, error.reason(), error.to_string());
    }
    if datacenter.spec.hibernate {
        return Condition::new("Ready", false, "Hibernated", "spec.hibernate is set");
    }
    if let Some(advice) = &outcome.full_volumes {
        return Condition::new("Ready", false, "VolumeFull", advice);
    }
    if outcome.is_unobserved {
        return Condition { holds: Some(false), ..not_observed("Ready") };
    }

    let ready_servers = ready_servers(datacenter, status);
    let cause = outcome.cause();
    if status.leader.is_none() {
        return Condition::new("Ready", false, "NoLeader", format!("{ready_servers}; no leader elected{cause}"));
    }

    // Logins and the other controllers follow the stored status, which this reconcile is only about to change.
    if !datacenter.has_its_state() {
        return Condition::new("Ready", false, "Restoring", "the servers have their state, and are about to serve it");
    }

    let desired = datacenter.spec.servers.replicas;
    let quorum = status.quorum.clone().unwrap_or_default();
    let is_current = outcome.is_rolled_out() || (outcome.awaits_approval && status.ready_replicas == desired);
    if !is_current || quorum.voters != desired || quorum.healthy != desired {
        let message = format!("{ready_servers}; {} of {desired} are healthy voters{cause}", quorum.healthy);
        return Condition::new("Ready", false, "ServersMissing", message);
    }

    match &outcome.too_old {
        Some(too_old) => too_old.clone(),
        None => Condition::new("Ready", true, "AllServersVote", format!("{ready_servers} and voting")),
    }
}

/// Whether the operator is still working towards the spec.
fn reconciling(
    datacenter: &ConsulDatacenter,
    status: &ConsulDatacenterStatus,
    outcome: &Outcome,
    ready: &Condition,
    hibernated: &Condition,
) -> Condition {
    if let Some(error) = &outcome.validation_error {
        return Condition::new("Reconciling", false, error.reason(), error.to_string());
    }
    if let Some(Blocker { reason, message }) = &outcome.blocker {
        return Condition::new("Reconciling", true, reason, message);
    }
    if hibernated.holds == Some(true) {
        return Condition::new("Reconciling", false, "Hibernated", &hibernated.message);
    }

    let is_in_progress =
        |condition: &&Condition| condition.holds == Some(false) && IN_PROGRESS.contains(&condition.reason);
    if let Some(operation) = outcome.conditions.iter().find(is_in_progress) {
        return Condition::new("Reconciling", true, "Progressing", &operation.message);
    }

    // Servers that are too old wait for a user to change the image or the spec.
    if ready.holds == Some(true) || ready.reason == TOO_OLD {
        return Condition::new("Reconciling", false, "Settled", "all resources are up to date");
    }

    Condition::new("Reconciling", true, "Progressing", ready_servers(datacenter, status))
}

fn stalled(outcome: &Outcome) -> Condition {
    match stall(outcome) {
        Some(error) => Condition::new("Stalled", true, error.reason(), error.to_string()),
        None => Condition::new("Stalled", false, "NotStalled", ""),
    }
}

fn leader_elected(status: &ConsulDatacenterStatus, outcome: &Outcome) -> Condition {
    match &status.leader {
        Some(leader) => Condition::new("LeaderElected", true, "Elected", format!("{leader} is the leader")),
        None if outcome.is_unobserved => not_observed("LeaderElected"),
        None => {
            Condition::new("LeaderElected", false, "NoLeader", format!("no server reports a leader{}", outcome.cause()))
        }
    }
}

fn hibernated(datacenter: &ConsulDatacenter, status: &ConsulDatacenterStatus) -> Condition {
    match (datacenter.spec.hibernate, status.replicas) {
        (true, 0) => Condition::new("Hibernated", true, "Asked", "all servers have stopped"),
        (true, _) => Condition::new("Hibernated", false, "Hibernating", "the servers are stopping"),
        (false, _) => Condition::new("Hibernated", false, "Awake", "spec.hibernate is not set"),
    }
}

fn paused(datacenter: &ConsulDatacenter) -> Condition {
    let is_paused = datacenter.spec.paused;
    Condition::new("Paused", is_paused, if is_paused { "Asked" } else { "NotAsked" }, "")
}

fn ready_servers(datacenter: &ConsulDatacenter, status: &ConsulDatacenterStatus) -> String {
    format!("{} of {} servers are ready", status.ready_replicas, datacenter.spec.servers.replicas)
}

fn not_observed(type_: &'static str) -> Condition {
    let message = "a server is ready, so it knows a leader, but the operator cannot query it on port 8501: check the \
                   condition Stalled and your NetworkPolicies";
    Condition { type_, holds: None, reason: "NotObserved", message: message.to_owned() }
}

fn quorum_healthy(datacenter: &ConsulDatacenter, status: &ConsulDatacenterStatus, outcome: &Outcome) -> Condition {
    if outcome.is_unobserved {
        return not_observed("QuorumHealthy");
    }

    // These causes of a missing leader need other advice than lost voters do.
    if status.leader.is_none() && !datacenter.spec.hibernate {
        if status.state.as_ref().is_some_and(|state| state.phase == StatePhase::Lost) {
            let message = "no server has data to recover from; the condition Stalled has the ways on";
            return Condition::new("QuorumHealthy", false, "StateLost", message);
        }
        if let Some(advice) = &outcome.full_volumes {
            return Condition::new("QuorumHealthy", false, "VolumeFull", advice);
        }
        if outcome.may_be_full {
            let message = "a quorum has its data but elects no leader, and its disk usage is unknown. If the servers \
                           log a full disk, raise spec.servers.storage.size; otherwise check the network between them";
            // A first election is no loss.
            let holds = (status.bootstrapped && datacenter.has_its_state()).then_some(false);
            return Condition { type_: "QuorumHealthy", holds, reason: "NoLeader", message: message.to_owned() };
        }
    }

    let quorum = status.quorum.clone().unwrap_or_default();
    let (holds, reason) = match quorum.healthy {
        healthy if healthy == quorum.voters => (Some(true), "Healthy"),
        healthy if healthy >= quorum.needed => (Some(true), "Degraded"),
        _ if datacenter.spec.hibernate => (None, "Hibernated"),
        // A leader steps down without a quorum, so the voters that did not respond are still there.
        _ if status.leader.is_some() => return not_observed("QuorumHealthy"),
        0 if outcome.is_bootstrapping => (None, "Starting"),
        _ => (Some(false), "Lost"),
    };

    let mut message =
        format!("{} of {} voters are healthy; quorum requires {}", quorum.healthy, quorum.voters, quorum.needed);
    if reason == "Lost" {
        message.push_str("; bring the servers back. Only if most volumes are gone for good, use spec.recovery");
    }

    Condition { type_: "QuorumHealthy", holds, reason, message }
}
