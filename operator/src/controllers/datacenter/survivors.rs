//! Checks that the server which a recovery keeps has the newest log of all that still run.
//!
//! A server that can run but reports no log may hold the only copy of an acknowledged write. Only a user may give that up.

use futures_util::future::join_all;
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;

use super::{Pass, confirmation, fetch, volumes};
use crate::k8s::names::RPC_PORT;
use crate::servers::Servers;

/// What a server reports about its volume.
enum Probe {
    Data(Survivor),
    Empty,
    /// The request failed, but the server runs or may be about to.
    Silent,
    Down,
}

/// A running server with Raft data.
struct Survivor {
    name: String,
    /// Its RPC address.
    address: String,
    /// The voters in its configuration.
    voters: usize,
    /// Term and index of its last log entry, if it can authorize that request.
    last_entry: Option<(u64, u64)>,
    /// Its Raft configuration as Consul prints it, under the same condition.
    configuration: String,
}

impl Survivor {
    /// Whether its configuration lists `other` as a server that has yet to get its vote.
    fn lists_as_learner(&self, other: &Self) -> bool {
        let end = format!(" Address:{}", other.address);

        self.configuration
            .split(['{', '}'])
            .any(|entry| entry.starts_with("Suffrage:Nonvoter ") && entry.ends_with(&end))
    }
}

/// Returns why the datacenter must not recover from the server `name`.
pub(super) async fn check(pass: &Pass<'_>, servers: &Servers, name: &str) -> Result<(), String> {
    let probes = join_all((0..pass.size).map(|ordinal| probe(pass, servers, ordinal))).await;
    let mut survivors = Vec::new();
    let mut uncompared = Vec::new();
    for (ordinal, probe) in (0..).zip(probes) {
        match probe {
            Probe::Data(survivor) => {
                // Learners count too, because one may have got its vote after the last entry of the other survivors.
                if survivor.last_entry.is_none() {
                    uncompared.push(survivor.name.clone());
                }
                survivors.push(survivor);
            }
            Probe::Silent => uncompared.push(pass.names.pod(ordinal)),
            Probe::Empty | Probe::Down => {}
        }
    }

    let Some(chosen) = survivors.iter().find(|survivor| survivor.name == name) else {
        return Err(format!("it does not respond or has no data; the servers that do are [{}]", names(&survivors)));
    };
    check_no_quorum(chosen, &survivors)?;

    let is_newer = |other: &&Survivor| chosen.last_entry.is_some() && chosen.last_entry < other.last_entry;
    if let Some(newer) = survivors.iter().find(is_newer) {
        return Err(format!("{} has newer data; recover from it instead", newer.name));
    }

    let is_alone = survivors.len() == 1 && uncompared.iter().all(|other| other == name);
    if is_alone || uncompared.is_empty() {
        return Ok(());
    }
    require_confirmation(pass, chosen, &uncompared)
}

fn check_no_quorum(chosen: &Survivor, survivors: &[Survivor]) -> Result<(), String> {
    // The replacement of a lost server has data before it has a vote, and without a quorum it never gets one.
    let witness = [chosen].into_iter().chain(survivors).find(|survivor| survivor.last_entry.is_some());
    let is_learner = |survivor: &Survivor| witness.is_some_and(|witness| witness.lists_as_learner(survivor));

    let voting = Vec::from_iter(survivors.iter().filter(|survivor| !is_learner(survivor)));
    if voting.len() > chosen.voters / 2 {
        return Err(format!("[{}] are a quorum and need no recovery; check the network between them", names(voting)));
    }
    Ok(())
}

/// Succeeds if a user has accepted that `chosen` is kept although the servers `uncompared` have reported no log.
fn require_confirmation(pass: &Pass<'_>, chosen: &Survivor, uncompared: &[String]) -> Result<(), String> {
    // A recovery replaces the survivor's pod, so its confirmation does not count for a later one. The other pods are left
    // out, because the StatefulSet replaces one in a loop if its kubelet rejects it.
    let pod_uid = pass.observed.pod(&chosen.name).and_then(ResourceExt::uid);
    let subject = format!("{} {pod_uid:?} {uncompared:?}", chosen.name);

    confirmation::require(pass.datacenter, "skip-comparison", &subject).map_err(|command| {
        format!(
            "[{}] reported no log, so it is unknown which server has the newest data. Try again. To keep {} even if \
             that loses writes, first run: {command}",
            uncompared.join(", "),
            chosen.name
        )
    })
}

async fn probe(pass: &Pass<'_>, servers: &Servers, ordinal: i32) -> Probe {
    let name = pass.names.pod(ordinal);
    let Ok(peers) = servers.at(ordinal).get("/v1/status/peers").await else {
        return if can_run_with_data(pass, ordinal).await { Probe::Silent } else { Probe::Down };
    };

    // A server with an empty volume knows no peers.
    let voters = peers.as_array().map_or(0, Vec::len);
    if voters == 0 {
        return Probe::Empty;
    }

    let agent = servers.at(ordinal).get("/v1/agent/self").await.unwrap_or_default();
    let raft = &agent["Stats"]["raft"];
    let number = |key: &str| raft[key].as_str()?.parse::<u64>().ok();

    Probe::Data(Survivor {
        name,
        address: format!("{}:{RPC_PORT}", pass.names.pod_host(ordinal)),
        voters,
        last_entry: number("last_log_term").zip(number("last_log_index")),
        configuration: raft["latest_configuration"].as_str().unwrap_or_default().to_owned(),
    })
}

/// Whether a server runs, or may be about to start on a volume that it has used before.
///
/// A volume that never mounts looks like one that is still attaching, so both count.
async fn can_run_with_data(pass: &Pass<'_>, ordinal: i32) -> bool {
    let has_volume = pass.observed.claim(&pass.names.claim(ordinal)).is_some_and(volumes::is_bound);

    match pass.observed.pod(&pass.names.pod(ordinal)) {
        // The StatefulSet replaces it.
        None => has_volume,
        Some(pod) if !has_volume && !has_started(pod) => false,
        // The pod of a volume that was local to a lost node is unschedulable for good.
        Some(pod) if pod.spec.as_ref().is_none_or(|spec| spec.node_name.is_none()) => !is_unschedulable(pod),
        // The pod of a failed node keeps its last status.
        Some(pod) => has_working_node(pass, pod).await,
    }
}

async fn has_working_node(pass: &Pass<'_>, pod: &Pod) -> bool {
    match fetch::node(&pass.context.client, pod).await {
        Ok(node) => {
            let mut conditions = node.into_iter().filter_map(|node| node.status?.conditions).flatten();
            conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
        }
        // A node that cannot be read may work.
        Err(_) => true,
    }
}

fn has_started(pod: &Pod) -> bool {
    let mut containers = pod.status.iter().flat_map(|status| status.container_statuses.iter().flatten());

    containers.any(|container| {
        let mut states = container.state.iter().chain(&container.last_state);
        states.any(|state| state.running.is_some() || state.terminated.is_some())
    })
}

fn is_unschedulable(pod: &Pod) -> bool {
    let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());

    conditions
        .any(|condition| condition.type_ == "PodScheduled" && condition.reason.as_deref() == Some("Unschedulable"))
}

fn names<'a>(survivors: impl IntoIterator<Item = &'a Survivor>) -> String {
    Vec::from_iter(survivors.into_iter().map(|survivor| survivor.name.as_str())).join(", ")
}
