//! Autopilot's health checks of the Raft servers, run by the leader.
//!
//! A server is healthy if it is an alive member, responds to the leader in time, is not far behind, and has the
//! majority's state hash. It becomes unhealthy after two consecutive failed checks, so one slow response from a busy
//! machine does not count. A server with a full disk is reported as unhealthy at once.

use std::collections::BTreeMap;
use std::time::Duration;

use lictor_runtime::Bug;
use lictor_state::Store;
use lictor_types::autopilot::{AutopilotConfig, AutopilotState, RaftPeer, RaftPeers, ServerHealth};
use lictor_types::member::READ_REPLICA_TAG;
use lictor_types::{Member, MemberStatus, Timestamp};
use parking_lot::Mutex;

use crate::datacenter::ServerDatacenter;
use crate::leader::catalog;
use crate::raft::{self, Membership, ServerId, Status};
use crate::raft_address;

/// Consecutive failed checks that make a server unhealthy.
const LOOKS: u32 = 2;

/// The health of each server. Reset when leadership changes.
#[derive(Default)]
pub(crate) struct HealthTable(Mutex<BTreeMap<ServerId, Record>>);

#[derive(Clone, Copy)]
struct Record {
    healthy: bool,
    since: Timestamp,
    ill_looks: u32,
}

impl HealthTable {
    /// Clears the table when leadership is lost.
    pub(crate) fn end(&self) {
        self.0.lock().clear();
    }

    /// Records a round of checks and drops servers that are gone.
    fn note(&self, now: Timestamp, observed: &[(ServerId, bool)]) {
        let mut records = self.0.lock();
        records.retain(|id, _| observed.iter().any(|(other, _)| other == id));
        for (id, healthy) in observed {
            let record = records.entry(*id).or_insert(Record { healthy: *healthy, since: now, ill_looks: 0 });
            record.ill_looks = if *healthy { 0 } else { record.ill_looks + 1 };
            let next = *healthy || (record.healthy && record.ill_looks < LOOKS);
            if next != record.healthy {
                *record = Record { healthy: next, since: now, ill_looks: record.ill_looks };
            }
        }
    }

    fn of(&self, id: ServerId) -> Option<(bool, Timestamp)> {
        self.0.lock().get(&id).map(|record| (record.healthy, record.since))
    }

    /// Whether a server has been healthy for `needed`.
    pub(crate) fn is_stable(&self, id: ServerId, now: Timestamp, needed: Duration) -> bool {
        let needed = if Bug::LearnerVotesEarly.is_injected() { Duration::ZERO } else { needed };
        self.of(id).is_some_and(|(healthy, since)| healthy && since.after(needed) <= now)
    }

    /// Whether a server has been unhealthy for longer than `limit`.
    pub(crate) fn is_ill(&self, id: ServerId, now: Timestamp, limit: Duration) -> bool {
        self.of(id).is_some_and(|(healthy, since)| !healthy && since.after(limit) < now)
    }
}

/// The current autopilot configuration.
pub(crate) fn config(datacenter: &ServerDatacenter) -> AutopilotConfig {
    datacenter.published.load().autopilot().cloned().unwrap_or_default()
}

/// Checks every server once and records the results.
pub(crate) fn look(datacenter: &ServerDatacenter) {
    let config = config(datacenter);
    let (members, status) = (datacenter.consensus.membership(), datacenter.consensus.status());
    let gossiped = datacenter.members.servers();
    let observed: Vec<(ServerId, bool)> = all(&members)
        .map(|(server, _)| {
            let is_equal = datacenter.state_hashes.differs_at(server.id).is_none();
            (server.id, is_equal && is_healthy(datacenter.consensus.id(), &config, &status, server, &gossiped))
        })
        .collect();
    datacenter.health.note(datacenter.now(), &observed);
    datacenter.server_metrics.record_contact(&status);
}

/// Every Raft server, and whether it is a voter.
pub(crate) fn all(members: &Membership) -> impl Iterator<Item = (&raft::Member, bool)> {
    members.voters.iter().map(|it| (it, true)).chain(members.learners.iter().map(|it| (it, false)))
}

fn is_healthy(
    own: ServerId,
    config: &AutopilotConfig,
    status: &Status,
    server: &raft::Member,
    gossiped: &[Member],
) -> bool {
    if server.id == own {
        return true;
    }
    let alive = member_of(server, gossiped).is_some_and(|member| member.status == MemberStatus::Alive);
    let in_time = status
        .progress
        .get(&server.id)
        .and_then(|progress| progress.contact)
        .is_some_and(|age| age.as_millis() <= u128::from(config.last_contact_threshold_millis));
    let behind = status.last_log.saturating_sub(status.matched.get(&server.id).copied().unwrap_or(0));
    alive && in_time && behind <= config.max_trailing_logs
}

/// The member that runs this server, matched by id instead of name.
pub(crate) fn member_of<'a>(server: &raft::Member, gossiped: &'a [Member]) -> Option<&'a Member> {
    let id = server.id.to_string();
    gossiped.iter().find(|member| member.id == id)
}

/// The redundancy zone that the catalog has for a server's node under this key of node meta.
pub(crate) fn zone(store: &Store, name: &str, tag: &str) -> Option<String> {
    let (mut node, _) = catalog::of_node(store, &name.parse().ok()?)?;
    node.meta.remove(tag).filter(|zone| !zone.is_empty())
}

/// Whether a server advertises itself as a read replica; `None` if it has no such tag or is not a known member yet.
pub(crate) fn read_replica(server: &raft::Member, gossiped: &[Member]) -> Option<bool> {
    member_of(server, gossiped)?.tags.get(READ_REPLICA_TAG).map(|tag| tag == "1")
}

/// The leader's autopilot report on all servers.
pub(crate) fn state(datacenter: &ServerDatacenter) -> AutopilotState {
    let (members, status) = (datacenter.consensus.membership(), datacenter.consensus.status());
    let gossiped = datacenter.members.servers();
    let own = datacenter.consensus.id();
    let now = datacenter.now();
    let (store, config) = (datacenter.published.load(), config(datacenter));
    let zone_tag = config.redundancy_zone_tag.as_deref();
    let servers: Vec<ServerHealth> = all(&members)
        .filter_map(|(server, voter)| {
            let address = raft_address::address(server)?;
            let member = member_of(server, &gossiped);
            let (healthy, stable_since) = datacenter.health.of(server.id).unwrap_or((server.id == own, now));
            let progress = status.progress.get(&server.id);
            let leader = server.id == own;
            Some(ServerHealth {
                server: address,
                member_status: member.map_or("none", |member| member.status.as_str()).to_owned(),
                version: member.and_then(Member::release).unwrap_or_default().to_owned(),
                leader,
                voter,
                last_contact_millis: if leader {
                    Some(0)
                } else {
                    progress.and_then(|it| it.contact).map(|age| age.as_millis() as u64)
                },
                last_term: if leader { status.last_log_term } else { progress.map_or(0, |it| it.term) },
                last_index: if leader { status.last_log } else { status.matched.get(&server.id).copied().unwrap_or(0) },
                // Not in the table, by which autopilot replaces voters: a full server still has its data and its vote.
                healthy: healthy && !datacenter.consensus.is_disk_full(server.id),
                stable_since,
                differs_at: datacenter.state_hashes.differs_at(server.id),
                redundancy_zone: zone_tag.and_then(|tag| zone(&store, &server.server.name, tag)),
                read_replica: read_replica(server, &gossiped),
            })
        })
        .collect();
    let voters = servers.iter().filter(|it| it.voter).count();
    let healthy_voters = servers.iter().filter(|it| it.voter && it.healthy).count();
    AutopilotState {
        healthy: servers.iter().all(|it| it.healthy),
        failure_tolerance: healthy_voters.saturating_sub(voters / 2 + 1) as u32,
        servers,
    }
}

/// The Raft peers as this server knows them. Only the leader knows their replication progress.
pub(crate) fn peers(datacenter: &ServerDatacenter) -> RaftPeers {
    let (members, status) = (datacenter.consensus.membership(), datacenter.consensus.status());
    let own = datacenter.consensus.id();
    let leader = datacenter.cluster.known_leader().map(|leader| leader.id);
    let servers = all(&members)
        .filter_map(|(server, voter)| {
            let last_index =
                if server.id == own { status.last_log } else { status.matched.get(&server.id).copied().unwrap_or(0) };
            Some(RaftPeer {
                server: raft_address::address(server)?,
                leader: leader == Some(server.id),
                voter,
                last_index,
            })
        })
        .collect();
    RaftPeers { servers, index: status.committed }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silent_lagging_or_failed_server_is_unhealthy() {
        let (own, id) = (ServerId([1; 16]), ServerId([2; 16]));
        let server = raft::Member { id, server: raft::Server { name: "s2".into(), address: "10.0.0.2:8300".into() } };
        let config =
            AutopilotConfig { last_contact_threshold_millis: 200, max_trailing_logs: 250, ..Default::default() };
        let member = |status| Member {
            name: "s2".parse().unwrap(),
            id: id.to_string(),
            address: String::new(),
            port: 0,
            tags: BTreeMap::new(),
            meta: BTreeMap::new(),
            status,
            protocols: None,
        };
        let healthy = |status, contact: Option<u64>, matched: u64| {
            let progress = raft::ServerProgress { term: 1, contact: contact.map(Duration::from_millis) };
            let status_of_raft = Status {
                role: raft::Role::Leader,
                term: 1,
                last_log: 1000,
                committed: 1000,
                applied: 1000,
                snapshot: 0,
                snapshot_term: 0,
                matched: BTreeMap::from([(id, matched)]),
                last_log_term: 1,
                progress: BTreeMap::from([(id, progress)]),
            };
            is_healthy(own, &config, &status_of_raft, &server, &[member(status)])
        };
        assert!(healthy(MemberStatus::Alive, Some(200), 750));
        assert!(!healthy(MemberStatus::Alive, Some(201), 750), "it was silent for too long");
        assert!(!healthy(MemberStatus::Alive, None, 750), "it never responded");
        assert!(!healthy(MemberStatus::Alive, Some(200), 749), "it is too far behind");
        assert!(!healthy(MemberStatus::Failed, Some(200), 1000) && !healthy(MemberStatus::Left, Some(200), 1000));
    }

    #[test]
    fn two_consecutive_failures_make_a_server_unhealthy() {
        let table = HealthTable::default();
        let id = ServerId([1; 16]);
        let needed = Duration::from_secs(2);
        table.note(Timestamp(0), &[(id, true)]);
        table.note(Timestamp(1_000), &[(id, false)]);
        table.note(Timestamp(2_000), &[(id, true)]);
        assert!(table.is_stable(id, Timestamp(2_000), needed));
        table.note(Timestamp(3_000), &[(id, false)]);
        table.note(Timestamp(3_500), &[(id, false)]);
        assert_eq!(table.of(id), Some((false, Timestamp(3_500))));
        table.note(Timestamp(4_000), &[(id, true)]);
        assert!(!table.is_stable(id, Timestamp(5_999), needed));
        assert!(table.is_stable(id, Timestamp(6_000), needed));
        table.note(Timestamp(7_000), &[]);
        assert_eq!(table.of(id), None);
    }

    #[test]
    fn injected_fault_is_detected() {
        assert!(Bug::LearnerVotesEarly.is_noticed_by(two_consecutive_failures_make_a_server_unhealthy));
    }
}
