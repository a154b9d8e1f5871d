//! The conditions of a datacenter's status. Pure.

use std::time::SystemTime;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use lictor_crds::datacenter::{ConsulDatacenter, ConsulDatacenterStatus};

use super::status::Outcome;
use super::validate::ValidationError;
use crate::k8s::time::whole_second;

/// The reasons of operations that the operator is driving, as opposed to those that wait for a user.
const IN_PROGRESS: [&str; 5] = ["ScalingIn", "ScaleInBlocked", "TrustBoth", "IssueNew", "Rotating"];

/// A condition without its timestamps.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Row {
    pub type_: &'static str,
    /// `None` is `Unknown`.
    pub holds: Option<bool>,
    pub reason: &'static str,
    pub message: String,
}

impl Row {
    pub(super) fn new(type_: &'static str, holds: bool, reason: &'static str, message: impl Into<String>) -> Self {
        Self { type_, holds: Some(holds), reason, message: message.into() }
    }

    /// Builds the condition, keeping the previous transition time if its status is unchanged.
    pub(super) fn stamped(self, datacenter: &ConsulDatacenter, now: SystemTime) -> Condition {
        let status = self.holds.map_or("Unknown", |holds| if holds { "True" } else { "False" });
        Condition {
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
pub(super) fn previous<'a>(datacenter: &'a ConsulDatacenter, type_: &str) -> Option<&'a Condition> {
    datacenter.status.as_ref()?.conditions.iter().find(|condition| condition.type_ == type_)
}

/// The conditions that summarize the datacenter. Those of single operations come from their modules.
pub(super) fn summary(datacenter: &ConsulDatacenter, status: &ConsulDatacenterStatus, outcome: &Outcome) -> Vec<Row> {
    let stall = outcome.refusal.as_ref().filter(|refusal| **refusal != ValidationError::Paused);
    let ready = match stall {
        Some(refusal) => Row::new("Ready", false, refusal.reason(), refusal.to_string()),
        None if datacenter.spec.hibernate => Row::new("Ready", false, "Hibernated", "spec.hibernate is set"),
        None => ready(datacenter, status, outcome),
    };
    let hibernated = match (datacenter.spec.hibernate, status.replicas) {
        (true, 0) => Row::new("Hibernated", true, "Asked", "all servers have stopped"),
        (true, _) => Row::new("Hibernated", false, "Hibernating", "the servers are stopping"),
        (false, _) => Row::new("Hibernated", false, "Awake", "spec.hibernate is not set"),
    };
    let operation = outcome.rows.iter().find(|row| row.holds == Some(false) && IN_PROGRESS.contains(&row.reason));
    let reconciling = match (&outcome.refusal, &outcome.obstacle, operation) {
        (Some(refusal), ..) => Row::new("Reconciling", false, refusal.reason(), refusal.to_string()),
        (None, Some((reason, message)), _) => Row::new("Reconciling", true, reason, message),
        _ if hibernated.holds == Some(true) => Row::new("Reconciling", false, "Hibernated", &hibernated.message),
        (.., Some(operation)) => Row::new("Reconciling", true, "Progressing", &operation.message),
        _ if ready.holds == Some(true) => Row::new("Reconciling", false, "Settled", "all resources are up to date"),
        _ => Row::new("Reconciling", true, "Progressing", counted(datacenter, status)),
    };
    let stalled = match stall {
        Some(refusal) => Row::new("Stalled", true, refusal.reason(), refusal.to_string()),
        None => Row::new("Stalled", false, "NotStalled", ""),
    };
    let leader = match &status.leader {
        Some(leader) => Row::new("LeaderElected", true, "Elected", format!("{leader} is the leader")),
        None => Row::new("LeaderElected", false, "NoLeader", "no server reports a leader"),
    };
    let paused = datacenter.spec.paused;
    let paused = Row::new("Paused", paused, if paused { "Asked" } else { "NotAsked" }, "");
    vec![ready, reconciling, stalled, quorum(datacenter, status), leader, hibernated, paused]
}

fn ready(datacenter: &ConsulDatacenter, status: &ConsulDatacenterStatus, outcome: &Outcome) -> Row {
    let (desired, counted) = (datacenter.spec.servers.replicas, counted(datacenter, status));
    let quorum = status.quorum.clone().unwrap_or_default();
    if status.leader.is_none() {
        return Row::new("Ready", false, "NoLeader", format!("{counted}; no leader elected"));
    }
    let is_current = outcome.is_rolled_out() || outcome.awaits_approval && status.ready_replicas == desired;
    if !is_current || quorum.voters != desired || quorum.healthy != desired {
        let message = format!("{counted}; {} of {desired} are healthy voters", quorum.healthy);
        return Row::new("Ready", false, "ServersMissing", message);
    }
    Row::new("Ready", true, "AllServersVote", format!("{counted} and voting"))
}

fn counted(datacenter: &ConsulDatacenter, status: &ConsulDatacenterStatus) -> String {
    format!("{} of {} servers are ready", status.ready_replicas, datacenter.spec.servers.replicas)
}

fn quorum(datacenter: &ConsulDatacenter, status: &ConsulDatacenterStatus) -> Row {
    let quorum = status.quorum.clone().unwrap_or_default();
    let mut message =
        format!("{} of {} voters are healthy; quorum requires {}", quorum.healthy, quorum.voters, quorum.needed);
    let (holds, reason) = match quorum.healthy {
        healthy if healthy == quorum.voters => (Some(true), "Healthy"),
        healthy if healthy >= quorum.needed => (Some(true), "Degraded"),
        _ if datacenter.spec.hibernate => (None, "Hibernated"),
        0 if !status.bootstrapped => (None, "Starting"),
        _ => (Some(false), "Lost"),
    };
    if reason == "Lost" {
        message.push_str("; if most volumes are gone for good, use spec.recovery");
    }
    Row { type_: "QuorumHealthy", holds, reason, message }
}
