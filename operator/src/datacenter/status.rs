//! Computes and writes the resource's status. Only [`report`] needs a client.
//!
//! An unchanged status is not written: each write triggers a reconcile, which would write again.

use std::time::SystemTime;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube::api::{Patch, PatchParams};
use kube::{Api, Client, Resource, ResourceExt};
use lictor_crds::datacenter::{ConsulDatacenter, ConsulDatacenterStatus, Member, Quorum};
use serde_json::json;

use super::apply::Applied;
use super::fetch::Observed;
use super::keys::{self, Keys};
use super::validate::ValidationError;
use super::whole_second;
use crate::names::Names;
use crate::server_client::{Access, Observation};

/// Field manager for the status, separate from the one for all other resources.
const STATUS_MANAGER: &str = "lictor-operator-status";

/// The result of a reconcile, from which the status is computed.
pub(crate) enum Outcome {
    /// All resources were applied.
    Applied { applied: Box<Applied>, keys: Box<Keys> },
    /// Validation failed, so nothing was applied.
    Untouched { refusal: ValidationError, found: Box<Observed> },
}

impl Outcome {
    /// Credentials for querying the servers, if the Secrets exist.
    pub(crate) fn access(&self) -> Option<Access> {
        let (ca_pem, token) = match self {
            Self::Applied { keys, .. } => (keys.ca_pem(), keys.token()),
            Self::Untouched { found, .. } => (
                found.keys.server_ca.as_ref().and_then(|data| keys::text(data, "ca.crt")),
                found.keys.bootstrap_token.as_ref().and_then(|data| keys::text(data, "token")),
            ),
        };
        Some(Access { ca_pem: ca_pem?, token: token? })
    }
}

/// The status after a completed reconcile.
pub(crate) fn status(
    datacenter: &ConsulDatacenter,
    outcome: &Outcome,
    observation: &Observation,
    now: SystemTime,
) -> ConsulDatacenterStatus {
    let names = Names::of(datacenter);
    let previous = datacenter.status.clone().unwrap_or_default();
    let stateful_set = match outcome {
        Outcome::Applied { applied, .. } => Some(&applied.stateful_set),
        Outcome::Untouched { found, .. } => found.stateful_set.as_ref(),
    };
    let pods = stateful_set.and_then(|set| set.status.as_ref());
    let leader = leader(observation);
    let quorum = quorum(datacenter.spec.servers.replicas, observation);
    let members: Vec<Member> = observation
        .servers
        .iter()
        .map(|server| Member {
            name: server.name.clone(),
            healthy: server.answered && server.leader.is_some(),
            leader: leader.as_ref() == Some(&server.name),
            voter: observation.voters.contains(&server.name),
            address: server.address.clone(),
        })
        .collect();
    let mut status = ConsulDatacenterStatus {
        observed_generation: datacenter.metadata.generation,
        replicas: pods.map_or(0, |pods| pods.replicas),
        ready_replicas: pods.and_then(|pods| pods.ready_replicas).unwrap_or_default(),
        selector: Some(names.selector_text()),
        bootstrapped: previous.bootstrapped || leader.is_some(),
        leader,
        quorum: Some(quorum),
        members,
        server_ca: outcome.access().map(|access| access.ca_pem).or(previous.server_ca),
        conditions: Vec::new(),
    };
    let settled = stateful_set.is_some_and(is_settled);
    status.conditions = conditions(datacenter, &status, outcome, settled)
        .into_iter()
        .map(|row| condition(datacenter, &previous.conditions, row, now))
        .collect();
    status
}

/// The status after a failed reconcile: the previous status, with the error in the `Reconciling` condition.
pub(crate) fn failed(datacenter: &ConsulDatacenter, why: String, now: SystemTime) -> ConsulDatacenterStatus {
    let mut status = datacenter.status.clone().unwrap_or_default();
    let updated = condition(datacenter, &status.conditions, ("Reconciling", State::True, "PassFailed", why), now);
    // Ignore digits: ports and resource versions in an error differ on every attempt.
    let words = |condition: &Condition| {
        let message = condition.message.replace(|letter: char| letter.is_ascii_digit(), "");
        (condition.reason.clone(), condition.observed_generation, message)
    };
    match status.conditions.iter_mut().find(|condition| condition.type_ == updated.type_) {
        Some(before) if words(before) == words(&updated) => {}
        Some(before) => *before = updated,
        None => status.conditions.push(updated),
    }
    status
}

/// Builds a condition, keeping the previous transition time if its status is unchanged.
fn condition(
    datacenter: &ConsulDatacenter,
    previous: &[Condition],
    (type_, state, reason, message): Row,
    now: SystemTime,
) -> Condition {
    let before = previous.iter().find(|condition| condition.type_ == type_);
    Condition {
        last_transition_time: before
            .filter(|before| before.status == state.as_str())
            .map_or_else(|| Time(whole_second(now)), |before| before.last_transition_time.clone()),
        message,
        observed_generation: datacenter.metadata.generation,
        reason: reason.to_owned(),
        status: state.as_str().to_owned(),
        type_: type_.to_owned(),
    }
}

/// Whether the `Ready` condition is true.
pub(crate) fn is_ready(status: &ConsulDatacenterStatus) -> bool {
    status.conditions.iter().any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

/// Writes the status if it changed.
pub(crate) async fn report(
    client: &Client,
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
    let datacenters = Api::<ConsulDatacenter>::namespaced(client.clone(), &Names::of(datacenter).namespace);
    let params = PatchParams::apply(STATUS_MANAGER).force();
    datacenters.patch_status(&datacenter.name_any(), &params, &Patch::Apply(&patch)).await.map(drop)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    True,
    False,
    Unknown,
}

impl State {
    fn as_str(self) -> &'static str {
        match self {
            Self::True => "True",
            Self::False => "False",
            Self::Unknown => "Unknown",
        }
    }
}

impl From<bool> for State {
    fn from(holds: bool) -> Self {
        if holds { Self::True } else { Self::False }
    }
}

/// The leader that most servers report.
pub(super) fn leader(observation: &Observation) -> Option<String> {
    let known: Vec<&String> = observation.servers.iter().filter_map(|server| server.leader.as_ref()).collect();
    let count = |name: &String| known.iter().filter(|other| **other == name).count();
    known.iter().max_by_key(|name| (count(name), std::cmp::Reverse(name.as_str()))).map(|name| (*name).clone())
}

/// Whether the named server responds and reports a leader.
pub(super) fn follows(observation: &Observation, name: &str) -> bool {
    observation.servers.iter().any(|server| server.name == name && server.answered && server.leader.is_some())
}

/// Whether the voters are exactly the desired servers, and all are healthy.
pub(super) fn all_vote(replicas: i32, observation: &Observation) -> bool {
    let quorum = quorum(replicas, observation);
    quorum.voters == replicas && quorum.healthy == replicas
}

fn quorum(replicas: i32, observation: &Observation) -> Quorum {
    // Before bootstrap there are no voters, so assume the desired replica count.
    let voters = match observation.voters.len() {
        0 => replicas,
        count => i32::try_from(count).unwrap_or(i32::MAX),
    };
    let healthy = observation.voters.iter().filter(|name| follows(observation, name)).count();
    let healthy = i32::try_from(healthy).unwrap_or(i32::MAX);
    Quorum { voters, healthy, needed: voters / 2 + 1, summary: format!("{healthy}/{voters}") }
}

/// Whether the StatefulSet is fully rolled out and ready.
fn is_settled(set: &k8s_openapi::api::apps::v1::StatefulSet) -> bool {
    let (Some(spec), Some(status)) = (&set.spec, &set.status) else { return false };
    status.observed_generation == set.metadata.generation
        && status.ready_replicas == spec.replicas
        && status.updated_replicas == spec.replicas
}

type Row = (&'static str, State, &'static str, String);

fn conditions(
    datacenter: &ConsulDatacenter,
    status: &ConsulDatacenterStatus,
    outcome: &Outcome,
    settled: bool,
) -> Vec<Row> {
    let desired = datacenter.spec.servers.replicas;
    let quorum = status.quorum.clone().unwrap_or_default();
    let refusal = match outcome {
        Outcome::Untouched { refusal, .. } => Some(refusal),
        Outcome::Applied { .. } => None,
    };
    let (growth_refused, update_refused) = match outcome {
        Outcome::Applied { applied, .. } => (applied.growth_refused.clone(), applied.update_refused.clone()),
        Outcome::Untouched { .. } => (None, None),
    };
    let counted = format!("{} of {desired} servers are ready", status.ready_replicas);
    let all_vote = quorum.voters == desired && quorum.healthy == desired;
    let ready = settled && all_vote && status.leader.is_some();
    let lost = refusal.filter(|refusal| **refusal != ValidationError::Paused);

    let ready_row = match (&lost, ready) {
        (Some(refusal), _) => ("Ready", State::False, refusal.reason(), refusal.to_string()),
        (None, true) => ("Ready", State::True, "AllServersVote", format!("{counted} and voting")),
        (None, false) if status.leader.is_none() => {
            ("Ready", State::False, "NoLeader", format!("{counted}; no leader elected"))
        }
        (None, false) => (
            "Ready",
            State::False,
            "ServersMissing",
            format!("{counted}; {} of {desired} are healthy voters", quorum.healthy),
        ),
    };
    let reconciling = match refusal {
        Some(ValidationError::Paused) => ("Reconciling", State::False, "Paused", ValidationError::Paused.to_string()),
        Some(refusal) => ("Reconciling", State::False, refusal.reason(), refusal.to_string()),
        None if ready => ("Reconciling", State::False, "Settled", "all resources are up to date".to_owned()),
        None => match update_refused {
            Some(reason) => ("Reconciling", State::True, "UpdateRefused", reason),
            None => ("Reconciling", State::True, "Progressing", counted),
        },
    };
    let stalled = match lost {
        Some(refusal) => ("Stalled", State::True, refusal.reason(), refusal.to_string()),
        None => ("Stalled", State::False, "NotStalled", String::new()),
    };
    let summary =
        format!("{} of {} voters are healthy; quorum requires {}", quorum.healthy, quorum.voters, quorum.needed);
    let quorum_row = match quorum.healthy {
        healthy if healthy == quorum.voters => ("QuorumHealthy", State::True, "Healthy", summary),
        healthy if healthy >= quorum.needed => ("QuorumHealthy", State::True, "Degraded", summary),
        0 if !status.bootstrapped => ("QuorumHealthy", State::Unknown, "Starting", summary),
        _ => ("QuorumHealthy", State::False, "Lost", summary),
    };
    let leader = match &status.leader {
        Some(leader) => ("LeaderElected", State::True, "Elected", format!("{leader} is the leader")),
        None => ("LeaderElected", State::False, "NoLeader", "no server reports a leader".to_owned()),
    };
    let storage = match growth_refused {
        Some(reason) => ("StorageReady", State::False, "GrowthRefused", reason),
        None => ("StorageReady", State::True, "AsAsked", String::new()),
    };
    let paused = datacenter.spec.paused;
    let paused_row = ("Paused", State::from(paused), if paused { "Asked" } else { "NotAsked" }, String::new());
    vec![ready_row, reconciling, stalled, quorum_row, leader, storage, paused_row]
}
