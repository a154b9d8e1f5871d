//! Manages the voter set. This leader task is the sole owner of Raft membership.
//!
//! - A learner that has caught up and has been healthy for the stabilization time is eligible to vote;
//!   `voters::desired` chooses among the eligible. A learner with a voter's name replaces it, and the old id is
//!   removed permanently.
//! - A failed voter is replaced by a standby, if there is one. A leader that should not vote transfers leadership
//!   first.
//! - A server that responds at a new address has its address updated.
//! - A permanently removed server that is still in Raft is removed, which completes an interrupted removal.
//! - A failed or left server is removed if autopilot's configuration allows it and enough servers remain. It may rejoin
//!   with its log.

use std::collections::BTreeSet;
use std::time::Duration;

use lictor_state::access::LeaderTask;
use lictor_types::autopilot::{AutopilotConfig, AutopilotSet};
use lictor_types::{ApiError, Command, Index, Member as Agent, MemberStatus};

use crate::datacenter::ServerDatacenter;
use crate::leader::{autopilot, voters};
use crate::raft::{FormerVoters, Member, Membership, Server, ServerId};
use crate::raft_address;

/// Interval between membership reviews.
const REVIEW_INTERVAL: Duration = Duration::from_millis(100);
/// Server health is checked once per this many reviews.
const HEALTH_EVERY: u32 = 5;
/// A learner this close to the leader's log has caught up.
const CAUGHT_UP_WITHIN: u64 = 64;
/// A voter that is unhealthy for longer counts as failed, even if it is alive. This exceeds a server's restart time.
const FAILED_AFTER: Duration = Duration::from_secs(5);

/// Reviews the membership for as long as this server leads.
pub(crate) async fn run(datacenter: &ServerDatacenter) {
    let mut round = 0u32;
    loop {
        if round.is_multiple_of(HEALTH_EVERY) {
            autopilot::look(datacenter);
        }
        round = round.wrapping_add(1);
        if let Err(error) = review(datacenter).await {
            tracing::warn!(%error, "failed to change Raft membership");
        }
        tokio::time::sleep(REVIEW_INTERVAL).await;
    }
}

/// Stores the configured autopilot settings if none are stored yet.
pub(crate) async fn establish(datacenter: &ServerDatacenter) -> Result<(), ApiError> {
    if datacenter.published.load().autopilot().is_none() {
        let set = AutopilotSet { config: datacenter.settings.autopilot.clone(), cas: Some(Index(0)) };
        datacenter.writer.write_as(LeaderTask::Initialize, Command::AutopilotSet(set)).await?;
    }
    Ok(())
}

/// Makes at most one change, so that each takes effect before the next is decided.
async fn review(datacenter: &ServerDatacenter) -> Result<(), ApiError> {
    let members = datacenter.consensus.membership();
    if members.changing {
        return datacenter.consensus.complete_change().await.map_err(raft_address::refuse);
    }
    let store = datacenter.published.load();
    let own = datacenter.consensus.id();
    let removed = members.voters.iter().chain(&members.learners).find(|it| store.is_removed_server(&it.id.to_string()));
    if let Some(member) = removed.filter(|it| it.id != own) {
        tracing::info!(name = member.server.name, id = %member.id, "removing a banned server from Raft");
        return datacenter.consensus.remove(member.id).await.map_err(raft_address::refuse);
    }
    if let Some(member) = moved(datacenter, &members) {
        tracing::info!(name = member.server.name, address = member.server.address, "updating a server's Raft address");
        return datacenter.consensus.relocate(member).await.map_err(raft_address::refuse);
    }
    if let Some(twin) = twin(&members, |server| datacenter.raft_operations.responds(server)) {
        let name = &twin.server.name;
        tracing::warn!(name, id = %twin.id, "removing a server from Raft: a voter with the same name is alive");
        return datacenter.consensus.remove(twin.id).await.map_err(raft_address::refuse);
    }
    let config = autopilot::config(datacenter);
    let now = datacenter.now();
    let stabilization = Duration::from_millis(config.server_stabilization_millis);
    let status = datacenter.consensus.status();
    let ready = |learner: &Member| {
        let matched = status.matched.get(&learner.id);
        matched.is_some_and(|matched| status.last_log.saturating_sub(*matched) <= CAUGHT_UP_WITHIN)
            && datacenter.health.is_stable(learner.id, now, stabilization)
    };
    let renewed = members.learners.iter().filter(|it| ready(it)).find_map(|learner| {
        let old = members.voters.iter().find(|it| it.server.name == learner.server.name);
        old.map(|old| (learner, old))
    });
    if let Some((new, old)) = renewed {
        return replace(datacenter, &members, new, old).await;
    }
    let gossiped = datacenter.members.servers();
    let zone_tag = config.redundancy_zone_tag.as_deref();
    let able = |server: &Member, votes: bool| {
        let failed = || {
            let member = autopilot::member_of(server, &gossiped);
            member.is_some_and(has_failed) || datacenter.health.is_ill(server.id, now, FAILED_AFTER)
        };
        voters::Server {
            id: server.id,
            zone: zone_tag.and_then(|tag| autopilot::zone(&store, &server.server.name, tag)),
            read_replica: autopilot::read_replica(server, &gossiped) == Some(true),
            votes,
            leads: server.id == own,
            fit: server.id == own || if votes { !failed() } else { ready(server) },
        }
    };
    let servers: Vec<voters::Server> = autopilot::all(&members).map(|(server, votes)| able(server, votes)).collect();
    let desired = voters::desired(&servers);
    if desired != members.voters.iter().map(|it| it.id).collect() {
        return change(datacenter, &members, desired).await;
    }
    if let Some(dead) = to_clean_up(&config, own, &members, &gossiped) {
        tracing::warn!(name = dead.server.name, id = %dead.id, "removing a failed server from Raft");
        return datacenter.consensus.remove(dead.id).await.map_err(raft_address::refuse);
    }
    Ok(())
}

/// A learner that joined under the name of an unresponsive voter that has since returned.
fn twin(members: &Membership, responds: impl Fn(ServerId) -> bool) -> Option<&Member> {
    members.learners.iter().find(|learner| {
        let has_its_name = |it: &&Member| it.server.name.eq_ignore_ascii_case(&learner.server.name);
        members.voters.iter().filter(has_its_name).any(|it| responds(it.id))
    })
}

/// A server whose address differs from the one in Raft, with its new address.
fn moved(datacenter: &ServerDatacenter, members: &Membership) -> Option<Member> {
    let consensus = &datacenter.consensus;
    autopilot::all(members).find_map(|(member, _)| {
        let address = if member.id == consensus.id() {
            datacenter.probe.borrow().server.address.clone()
        } else {
            consensus.found(member.id)?
        };
        let server = Server { address, ..member.server.clone() };
        (server != member.server).then_some(Member { id: member.id, server })
    })
}

/// Promotes and demotes servers to reach the wanted voter set, and logs each change.
async fn change(
    datacenter: &ServerDatacenter,
    members: &Membership,
    desired: BTreeSet<ServerId>,
) -> Result<(), ApiError> {
    let own = datacenter.consensus.id();
    if !desired.contains(&own) {
        tracing::info!("this server should not be a voter; transferring leadership");
        return datacenter.consensus.transfer_leader(None).await.map_err(raft_address::refuse);
    }
    for learner in members.learners.iter().filter(|it| desired.contains(&it.id)) {
        tracing::info!(name = learner.server.name, id = %learner.id, "promoting a learner to voter");
    }
    for voter in members.voters.iter().filter(|it| !desired.contains(&it.id)) {
        tracing::info!(name = voter.server.name, id = %voter.id, "demoting a voter to learner");
    }
    datacenter.consensus.change_voters(desired, FormerVoters::Learn).await.map_err(raft_address::refuse)
}

/// Replaces the voter `old` with `new`, which has the same name and a new data directory.
async fn replace(
    datacenter: &ServerDatacenter,
    members: &Membership,
    new: &Member,
    old: &Member,
) -> Result<(), ApiError> {
    tracing::info!(name = new.server.name, old = %old.id, new = %new.id, "replacing a voter whose data directory is new");
    let voters = members.voters.iter().map(|it| it.id).filter(|id| *id != old.id).chain([new.id]).collect();
    datacenter.consensus.change_voters(voters, FormerVoters::Leave).await.map_err(raft_address::refuse)?;
    datacenter.writer.write_as(LeaderTask::Membership, Command::ServerRemoved(old.id.to_string())).await?;
    Ok(())
}

fn has_failed(member: &Agent) -> bool {
    matches!(member.status, MemberStatus::Failed | MemberStatus::Left)
}

/// The next failed server to remove, provided that a majority of voters is healthy and `min_quorum` voters remain.
fn to_clean_up<'a>(
    config: &AutopilotConfig,
    own: ServerId,
    members: &'a Membership,
    gossiped: &[Agent],
) -> Option<&'a Member> {
    if !config.cleanup_dead_servers {
        return None;
    }

    // Another agent has its name, so it is being replaced, which is handled separately.
    let is_renewed = |server: &Member| {
        gossiped.iter().any(|agent| agent.name.as_str() == server.server.name && agent.id != server.id.to_string())
    };
    let dead = |server: &&Member| {
        server.id != own && !is_renewed(server) && autopilot::member_of(server, gossiped).is_some_and(has_failed)
    };
    if let Some(learner) = members.learners.iter().find(dead) {
        return Some(learner);
    }

    // A renewed voter never responds again. Removing another one could leave it as a part of every quorum.
    let voters = members.voters.len();
    let absent_voters = members.voters.iter().filter(|voter| dead(voter) || is_renewed(voter)).count();
    let most_are_well = absent_voters <= voters.saturating_sub(1) / 2;
    let enough_remain = voters as u64 > config.min_quorum;
    members.voters.iter().find(dead).filter(|_| most_are_well && enough_remain)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn member(number: u8) -> Member {
        let server = Server { name: format!("s{number}"), address: format!("10.0.0.{number}:8300") };
        Member { id: ServerId([number; 16]), server }
    }

    fn agent(number: u8, status: MemberStatus) -> Agent {
        Agent {
            name: format!("s{number}").parse().unwrap(),
            id: ServerId([number; 16]).to_string(),
            address: String::new(),
            port: 0,
            tags: BTreeMap::new(),
            meta: BTreeMap::new(),
            status,
            protocols: None,
        }
    }

    fn cleaned(config: &AutopilotConfig, voters: u8, failed: &[u8]) -> Option<ServerId> {
        let members = Membership { voters: (1..=voters).map(member).collect(), ..Membership::default() };
        let status = |number: &u8| if failed.contains(number) { MemberStatus::Failed } else { MemberStatus::Alive };
        let gossiped: Vec<Agent> = (1..=voters).map(|number| agent(number, status(&number))).collect();
        to_clean_up(config, ServerId([1; 16]), &members, &gossiped).map(|it| it.id)
    }

    #[test]
    fn dead_server_cleanup_requires_healthy_majority_and_min_quorum() {
        let config = AutopilotConfig::default();
        assert_eq!(cleaned(&config, 5, &[]), None);
        assert_eq!(cleaned(&config, 5, &[4, 5]), Some(ServerId([4; 16])));
        assert_eq!(cleaned(&config, 5, &[3, 4, 5]), None);
        assert_eq!(cleaned(&config, 2, &[2]), None);
        let three = AutopilotConfig { min_quorum: 3, ..AutopilotConfig::default() };
        assert_eq!(cleaned(&three, 3, &[3]), None);
        assert_eq!(cleaned(&three, 4, &[3]), Some(ServerId([3; 16])));
        let never = AutopilotConfig { cleanup_dead_servers: false, ..AutopilotConfig::default() };
        assert_eq!(cleaned(&never, 5, &[5]), None);
    }

    #[test]
    fn voter_that_awaits_its_replacement_does_not_count_as_healthy() {
        let failed = ServerId([2; 16]);

        for (voters, expected) in [(3, None), (5, Some(failed))] {
            let members = Membership { voters: (1..=voters).map(member).collect(), ..Membership::default() };
            let mut gossiped: Vec<Agent> = (1..=voters).map(|number| agent(number, MemberStatus::Alive)).collect();
            gossiped[1].status = MemberStatus::Failed;
            gossiped[2].id = ServerId([9; 16]).to_string();

            let removed = to_clean_up(&AutopilotConfig::default(), ServerId([1; 16]), &members, &gossiped);
            assert_eq!(removed.map(|server| server.id), expected, "{voters} voters");
        }
    }

    #[test]
    fn namesake_learner_is_removed_only_if_voter_responds() {
        let mut twin_of_three = member(4);
        twin_of_three.server.name = "S3".into();
        let voters = vec![member(1), member(2), member(3)];
        let members = Membership { voters, learners: vec![member(5), twin_of_three], ..Membership::default() };
        let gone = |silent: u8| twin(&members, |it| it != ServerId([silent; 16])).map(|it| it.id);
        assert_eq!((gone(2), gone(3)), (Some(ServerId([4; 16])), None));
    }

    #[test]
    fn unknown_server_is_not_cleaned_up() {
        let members = Membership { voters: vec![member(1), member(2), member(3)], ..Membership::default() };
        assert!(to_clean_up(&AutopilotConfig::default(), ServerId([1; 16]), &members, &[]).is_none());
    }
}
