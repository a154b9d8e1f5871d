//! Catalog queries for the leader tasks.

use std::collections::{BTreeMap, BTreeSet};

use lictor_agent_core::local::{Group, POD_READY_CHECK};
use lictor_state::Store;
use lictor_state::access::{Authorized, LeaderTask};
use lictor_types::check::SERF_HEALTH;
use lictor_types::member::READ_REPLICA_TAG;
use lictor_types::query::{ServiceQuery, StateQuery};
use lictor_types::{
    Answer, CheckStatus, HealthCheck, Member, MemberStatus, Node, NodeName, NodeService, Query, ServiceName,
};

fn run_query(store: &Store, query: Query) -> Answer {
    store.answer(&Authorized::system(LeaderTask::Reconcile, query)).answer
}

/// A node and its instances by id.
pub(crate) fn of_node(store: &Store, name: &NodeName) -> Option<(Node, BTreeMap<String, NodeService>)> {
    match run_query(store, Query::NodeServices(name.clone())) {
        Answer::NodeServices(found) => found.map(|it| (it.node, it.services)),
        _ => None,
    }
}

/// The services on a node, each with the number of nodes that run it. `counted` caches those numbers.
pub(crate) fn services_on(store: &Store, name: &NodeName, counted: &mut BTreeMap<String, usize>) -> Vec<Group> {
    let services = of_node(store, name).map(|(_, services)| services).unwrap_or_default();
    let names: BTreeSet<ServiceName> = services.into_values().map(|service| service.name).collect();
    let with_count = |service: ServiceName| {
        let name = service.to_string();
        let nodes = *counted.entry(name.clone()).or_insert_with(|| {
            match run_query(store, Query::ServiceNodes(ServiceQuery::all(service))) {
                Answer::ServiceNodes(instances) => {
                    instances.iter().map(|it| &it.node.name).collect::<BTreeSet<_>>().len()
                }
                _ => 0,
            }
        });
        (name, nodes)
    };
    names.into_iter().map(with_count).collect()
}

/// The checks of a node and of its instances.
pub(crate) fn node_checks(store: &Store, name: &NodeName) -> Vec<HealthCheck> {
    let Answer::Checks(checks) = run_query(store, Query::HealthNode(name.clone())) else { return Vec::new() };
    checks
}

/// The critical checks of all nodes.
pub(crate) fn critical_checks(store: &Store) -> Vec<HealthCheck> {
    let query = Query::HealthState(StateQuery { state: "critical".into(), node_meta: BTreeMap::new() });
    let Answer::Checks(checks) = run_query(store, query) else { return Vec::new() };
    checks
}

/// The status of a node's Serf health check.
pub(crate) fn serf_health(store: &Store, name: &NodeName) -> Option<CheckStatus> {
    let Answer::Checks(checks) = run_query(store, Query::HealthNode(name.clone())) else { return None };
    checks.into_iter().find(|it| it.check_id.as_ref().is_some_and(|id| id.as_str() == SERF_HEALTH)).map(|it| it.status)
}

/// Whether any check of a node is not critical.
pub(crate) fn has_healthy_check(store: &Store, name: &NodeName) -> bool {
    let Answer::Checks(checks) = run_query(store, Query::HealthNode(name.clone())) else { return false };
    checks.iter().any(|check| check.status != CheckStatus::Critical)
}

/// What the catalog says about a pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Listing {
    Absent,
    /// The operator has marked it as not Ready.
    Vetoed,
    Listed,
}

pub(crate) fn listing(store: &Store, name: &NodeName) -> Listing {
    let Answer::Checks(checks) = run_query(store, Query::HealthNode(name.clone())) else { return Listing::Absent };
    if checks.iter().any(|it| it.check_id.as_ref().is_some_and(|id| id.as_str() == POD_READY_CHECK)) {
        Listing::Vetoed
    } else if checks.is_empty() {
        Listing::Absent
    } else {
        Listing::Listed
    }
}

/// The ids of the sessions that end when this node fails.
pub(crate) fn sessions_bound_to(store: &Store, name: &NodeName) -> Vec<String> {
    let Answer::Sessions(sessions) = run_query(store, Query::NodeSessions(name.clone())) else { return Vec::new() };
    sessions.iter().filter(|it| it.checks().any(|id| id == SERF_HEALTH)).map(|it| it.id.clone()).collect()
}

/// The nodes that are members: those with a [`SERF_HEALTH`] check, which says whether they are alive.
pub(crate) fn members(store: &Store) -> Vec<Member> {
    let query = Query::HealthState(StateQuery { state: "any".into(), node_meta: BTreeMap::new() });
    let Answer::Checks(checks) = run_query(store, query) else { return Vec::new() };
    checks
        .into_iter()
        .filter(|it| it.check_id.as_ref().is_some_and(|id| id.as_str() == SERF_HEALTH))
        .filter_map(|it| Some((of_node(store, &it.node?)?, it.status)))
        .map(|((node, services), health)| {
            let status = if health == CheckStatus::Critical { MemberStatus::Failed } else { MemberStatus::Alive };
            Member { status, ..as_member(node, services.get("consul")) }
        })
        .collect()
}

/// The node `name` as a member that is alive.
pub(crate) fn member(store: &Store, name: &NodeName) -> Option<Member> {
    let (node, services) = of_node(store, name)?;
    Some(as_member(node, services.get("consul")))
}

/// Builds a partial member from the catalog. Its next keepalive fills in the rest.
fn as_member(node: Node, server: Option<&NodeService>) -> Member {
    let role = if server.is_some() { "consul" } else { "node" };
    let mut tags = BTreeMap::from([("role".to_owned(), role.to_owned()), ("id".to_owned(), node.id.clone())]);
    if let Some(server) = server {
        tags.insert("port".into(), server.port.to_string());
        if server.meta.get("read_replica").is_some_and(|it| it == "true") {
            tags.insert(READ_REPLICA_TAG.into(), "1".into());
        }
    }
    Member {
        name: node.name,
        id: node.id,
        address: node.address,
        port: 0,
        tags,
        meta: node.meta,
        status: MemberStatus::Alive,
        protocols: None,
    }
}
