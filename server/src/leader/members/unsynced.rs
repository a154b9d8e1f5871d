//! Adds a critical check for each failure that an agent reports because it cannot write it to the catalog.
//!
//! Invariants
//! - A report affects only the node of its own member, and makes no instance healthier than the agent's own checks do.
//! - Gossip counts only for a member without an RPC session, so the gossip key cannot fail the instances of another.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use lictor_agent_core::local::unsynced::{CHECK_PREFIX, TAG, digest};
use lictor_state::Store;
use lictor_state::access::LeaderTask;
use lictor_types::{
    CheckId, CheckStatus, Command, Deregistration, HealthCheck, MemberStatus, Node, NodeName, Registration,
};
use tokio::time::{Instant, sleep};

use super::{MemberTable, SESSION_OVER_AFTER};
use crate::datacenter::ServerDatacenter;
use crate::leader::catalog;

const PASS_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of nodes that are written concurrently.
const WRITTEN_AT_ONCE: usize = 64;
const OUTPUT: &str =
    "The agent reports a failure that it cannot write to the catalog: read its log, and check its ACL tokens";

impl MemberTable {
    /// The reports that are not empty, and the empty ones of the `marked` nodes. A member has none while it is failed,
    /// or while a new leader waits for its first keepalive.
    fn unsynced_reports(&self, marked: &BTreeSet<NodeName>) -> Vec<(NodeName, String)> {
        let members = self.members.lock();
        let gossiped = self.gossiped.lock();
        let now = Instant::now();

        let mut reports = Vec::new();
        for (name, tracked) in members.iter() {
            if tracked.is_pod || tracked.member.status != MemberStatus::Alive {
                continue;
            }

            let source = if now.duration_since(tracked.at) > SESSION_OVER_AFTER {
                gossiped.get(name).filter(|member| member.id.eq_ignore_ascii_case(&tracked.member.id))
            } else {
                tracked.by_itself.then_some(&tracked.member)
            };
            let Some(member) = source else { continue };

            let report = member.tags.get(TAG);
            if report.is_some() || marked.contains(name) {
                reports.push((name.clone(), report.cloned().unwrap_or_default()));
            }
        }

        reports
    }
}

/// Keeps the checks equal to the agents' reports while this server is the leader.
pub(crate) async fn mark_unsynced(datacenter: &ServerDatacenter) {
    // The nodes that may have such a check.
    let checks = catalog::critical_checks(&datacenter.published.load());
    let mut marked: BTreeSet<NodeName> = checks.into_iter().filter(is_mark).filter_map(|check| check.node).collect();

    loop {
        sleep(PASS_INTERVAL).await;
        let is_enabled = datacenter.options.extensions.read().unsynced_checks_enabled;
        let reports = if is_enabled {
            datacenter.members.unsynced_reports(&marked)
        } else {
            marked.iter().map(|node| (node.clone(), String::new())).collect()
        };

        let store = datacenter.published.load();
        let mut writes = Vec::new();
        for (node, report) in reports {
            let commands = changes(&store, &node, &report);
            if !commands.is_empty() {
                marked.insert(node.clone());
                writes.push((node, commands));
            } else if report.is_empty() {
                marked.remove(&node);
            }
        }
        marked.retain(|node| catalog::serf_health(&store, node).is_some());
        drop(store);

        let write = |(node, commands)| write(datacenter, node, commands);
        stream::iter(writes).for_each_concurrent(WRITTEN_AT_ONCE, write).await;
    }
}

async fn write(datacenter: &ServerDatacenter, node: NodeName, commands: Vec<Command>) {
    for command in commands {
        let is_failure = matches!(command, Command::Register(_));
        match datacenter.writer.carry_out(LeaderTask::Reconcile, command).await {
            Ok(()) if is_failure => tracing::warn!(%node, "an agent reports a failure that it cannot sync"),
            Ok(()) => {}
            // The next pass retries.
            Err(error) => return tracing::debug!(%node, %error, "failed to write the checks of unsynced failures"),
        }
    }
}

fn is_mark(check: &HealthCheck) -> bool {
    check.check_id.as_ref().is_some_and(|id| id.as_str().starts_with(CHECK_PREFIX))
}

/// The writes after which the node `name` has the checks for `report`, and no others.
fn changes(store: &Store, name: &NodeName, report: &str) -> Vec<Command> {
    let Some((node, services)) = catalog::of_node(store, name) else { return Vec::new() };
    let reported: BTreeSet<&str> = report.split(',').collect();
    let checks = catalog::node_checks(store, name);
    let mut stale: BTreeSet<CheckId> = checks.into_iter().filter(is_mark).filter_map(|check| check.check_id).collect();

    let mut missing = Vec::new();
    for service_id in services.keys().map(String::as_str).chain([""]) {
        let digest = digest(service_id);
        if !reported.contains(digest.as_str()) {
            continue;
        }

        let id: CheckId = format!("{CHECK_PREFIX}{digest}").parse().expect("a short ASCII check ID");
        if !stale.remove(&id) {
            let check = HealthCheck::new(id, "Unsynced Failure", CheckStatus::Critical, OUTPUT);
            missing.push(HealthCheck { service_id: service_id.to_owned(), ..check });
        }
    }

    let mut commands = Vec::new();
    if !missing.is_empty() {
        commands.push(registration(node, missing));
    }
    for id in stale {
        let node = name.clone();
        let removal = Deregistration { node, service_id: None, check_id: Some(id), authorized_service: None };
        commands.push(Command::Deregister(removal));
    }

    commands
}

fn registration(node: Node, checks: Vec<HealthCheck>) -> Command {
    Command::Register(Box::new(Registration {
        id: node.id,
        node: node.name,
        address: node.address,
        datacenter: node.datacenter,
        tagged_addresses: node.tagged_addresses,
        node_meta: node.meta,
        service: None,
        check: None,
        checks,
        skip_node_update: true,
        locality: node.locality,
    }))
}

#[cfg(test)]
mod tests {
    use lictor_types::Member;

    use super::super::tests::member;
    use super::*;

    fn reporting(id: &str, report: &str) -> Member {
        let mut member = member("web-1", id, "node");
        member.tags.insert(TAG.into(), report.into());
        member
    }

    #[tokio::test(start_paused = true)]
    async fn gossip_reports_only_for_the_same_member_without_a_session() {
        let table = MemberTable::default();
        let reports = || -> Vec<String> {
            table.unsynced_reports(&BTreeSet::new()).into_iter().map(|(_, report)| report).collect()
        };

        table.record_gossip(reporting("a", "gossip"), true);
        table.record_keepalive(member("web-1", "a", "node")).unwrap();
        assert!(reports().is_empty());
        table.record_keepalive(reporting("a", "keepalive")).unwrap();
        assert_eq!(reports(), ["keepalive"]);

        tokio::time::advance(SESSION_OVER_AFTER * 2).await;
        assert_eq!(reports(), ["gossip"]);
        table.record_gossip(reporting("b", "gossip"), true);
        assert!(reports().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn report_of_a_node_check_fails_the_node_and_unknown_entries_do_nothing() {
        let server = crate::testing::server().await;
        let name: NodeName = "web-1".parse().unwrap();
        let marks_after = async |report: &str| -> Vec<String> {
            server.datacenter.members.record_keepalive(reporting("", report)).unwrap();
            sleep(PASS_INTERVAL * 3).await;
            let checks = catalog::node_checks(&server.state(), &name);
            checks.into_iter().filter(is_mark).map(|check| check.service_id).collect()
        };

        assert_eq!(marks_after(&format!("{},,x,{}", digest(""), digest("absent"))).await, [""]);
        assert!(marks_after("x").await.is_empty());
    }
}
