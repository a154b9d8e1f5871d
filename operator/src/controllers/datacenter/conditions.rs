//! The conditions of a datacenter's status. Pure.

use std::time::SystemTime;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition as StoredCondition, Time};
use lictor_crds::v1alpha1::{ConsulDatacenter, ConsulDatacenterStatus, StatePhase};

use super::features::TOO_OLD;
use super::status::Outcome;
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
        let status = self.holds.map_or("Unknown", |holds| if holds { "True" } else { "False" });
        StoredCondition {
            last_transition_time: previous(datacenter, self.type_)
                .filter(|before| before.status == status)
                .map_or_else(|| Time(whole_second(now)), |before| before.last_transition_time.clone()),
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
    let stall =
        outcome.validation_error.as_ref().filter(|validation_error| **validation_error != ValidationError::Paused);
    let ready = match stall {
        Some(validation_error) => {
            Condition::new("Ready", false, validation_error.reason(), validation_error.to_string())
        }
        None if datacenter.spec.hibernate => Condition::new("Ready", false, "Hibernated", "spec.hibernate is set"),
        None => ready(datacenter, status, outcome),
    };
    let hibernated = match (datacenter.spec.hibernate, status.replicas) {
        (true, 0) => Condition::new("Hibernated", true, "Asked", "all servers have stopped"),
        (true, _) => Condition::new("Hibernated", false, "Hibernating", "the servers are stopping"),
        (false, _) => Condition::new("Hibernated", false, "Awake", "spec.hibernate is not set"),
    };
    let operation = outcome
        .conditions
        .iter()
        .find(|condition| condition.holds == Some(false) && IN_PROGRESS.contains(&condition.reason));
    let reconciling = match (&outcome.validation_error, &outcome.blocker, operation) {
        (Some(validation_error), ..) => {
            Condition::new("Reconciling", false, validation_error.reason(), validation_error.to_string())
        }
        (None, Some((reason, message)), _) => Condition::new("Reconciling", true, reason, message),
        _ if hibernated.holds == Some(true) => Condition::new("Reconciling", false, "Hibernated", &hibernated.message),
        (.., Some(operation)) => Condition::new("Reconciling", true, "Progressing", &operation.message),
        _ if ready.holds == Some(true) || ready.reason == TOO_OLD => {
            Condition::new("Reconciling", false, "Settled", "all resources are up to date")
        }
        _ => Condition::new("Reconciling", true, "Progressing", counted(datacenter, status)),
    };
    let stalled = match stall {
        Some(validation_error) => {
            Condition::new("Stalled", true, validation_error.reason(), validation_error.to_string())
        }
        None => Condition::new("Stalled", false, "NotStalled", ""),
    };
    let leader = match &status.leader {
        Some(leader) => Condition::new("LeaderElected", true, "Elected", format!("{leader} is the leader")),
        None if outcome.is_unobserved => not_observed("LeaderElected"),
        None => {
            Condition::new("LeaderElected", false, "NoLeader", format!("no server reports a leader{}", outcome.cause()))
        }
    };
    let paused = datacenter.spec.paused;
    let paused = Condition::new("Paused", paused, if paused { "Asked" } else { "NotAsked" }, "");
    vec![ready, reconciling, stalled, quorum(datacenter, status, outcome), leader, hibernated, paused]
}

fn ready(datacenter: &ConsulDatacenter, status: &ConsulDatacenterStatus, outcome: &Outcome) -> Condition {
    let (desired, counted) = (datacenter.spec.servers.replicas, counted(datacenter, status));
    let quorum = status.quorum.clone().unwrap_or_default();
    if let Some(advice) = &outcome.full_volumes {
        return Condition::new("Ready", false, "VolumeFull", advice);
    }
    if outcome.is_unobserved {
        return Condition { holds: Some(false), ..not_observed("Ready") };
    }
    let cause = outcome.cause();
    if status.leader.is_none() {
        return Condition::new("Ready", false, "NoLeader", format!("{counted}; no leader elected{cause}"));
    }
    // Logins and the other controllers follow the stored status, which this reconcile is only about to change.
    if !datacenter.has_its_state() {
        return Condition::new("Ready", false, "Restoring", "the servers have their state, and are about to serve it");
    }
    let is_current = outcome.is_rolled_out() || outcome.awaits_approval && status.ready_replicas == desired;
    if !is_current || quorum.voters != desired || quorum.healthy != desired {
        let message = format!("{counted}; {} of {desired} are healthy voters{cause}", quorum.healthy);
        return Condition::new("Ready", false, "ServersMissing", message);
    }
    let ready = || Condition::new("Ready", true, "AllServersVote", format!("{counted} and voting"));
    outcome.too_old.clone().unwrap_or_else(ready)
}

fn counted(datacenter: &ConsulDatacenter, status: &ConsulDatacenterStatus) -> String {
    format!("{} of {} servers are ready", status.ready_replicas, datacenter.spec.servers.replicas)
}

fn not_observed(type_: &'static str) -> Condition {
    let message = "a server is ready, so it knows a leader, but the operator cannot query it on port 8501: check the \
                   condition Stalled and your NetworkPolicies";
    Condition { type_, holds: None, reason: "NotObserved", message: message.to_owned() }
}

fn quorum(datacenter: &ConsulDatacenter, status: &ConsulDatacenterStatus, outcome: &Outcome) -> Condition {
    if outcome.is_unobserved {
        return not_observed("QuorumHealthy");
    }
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
    let mut message =
        format!("{} of {} voters are healthy; quorum requires {}", quorum.healthy, quorum.voters, quorum.needed);
    let (holds, reason) = match quorum.healthy {
        healthy if healthy == quorum.voters => (Some(true), "Healthy"),
        healthy if healthy >= quorum.needed => (Some(true), "Degraded"),
        _ if datacenter.spec.hibernate => (None, "Hibernated"),
        // A leader steps down without a quorum, so the voters that did not respond are still there.
        _ if status.leader.is_some() => return not_observed("QuorumHealthy"),
        0 if outcome.is_bootstrapping => (None, "Starting"),
        _ => (Some(false), "Lost"),
    };
    if reason == "Lost" {
        message.push_str("; bring the servers back. Only if most volumes are gone for good, use spec.recovery");
    }
    Condition { type_: "QuorumHealthy", holds, reason, message }
}
