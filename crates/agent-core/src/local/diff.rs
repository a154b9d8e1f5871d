//! Compares the local state with this node's catalog entries. Does no I/O.

use std::collections::BTreeMap;

use lictor_config::reserved::CONSUL_SERVICE;
use lictor_runtime::Bug;
use lictor_types::check::SERF_HEALTH;
use lictor_types::gateway::VIRTUAL_TAG;
use lictor_types::{CheckId, HealthCheck, Index, Node, NodeService, ServiceId};

use super::state::LocalState;
use super::unsynced::CHECK_PREFIX;

/// The node check that the Kubernetes operator adds while a pod is not Ready. Only the operator removes it.
pub const POD_READY_CHECK: &str = "kubernetes-pod-ready";

/// This node's entries in the catalog.
pub(super) struct Remote {
    /// The node, if it is there.
    pub(super) node: Option<Node>,
    /// The node's instances.
    pub(super) services: Vec<NodeService>,
    /// The node's checks.
    pub(super) checks: Vec<HealthCheck>,
}

/// The changes that the catalog needs, and the tags that it overrides locally.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Difference {
    /// The node is not there or differs.
    pub(super) node: bool,
    /// Instances that are not there or differ.
    pub(super) services: Vec<ServiceId>,
    /// Checks that are not there or differ.
    pub(super) checks: Vec<CheckId>,
    /// Instances that exist only in the catalog.
    pub(super) unknown_services: Vec<ServiceId>,
    /// Checks that exist only in the catalog.
    pub(super) unknown_checks: Vec<CheckId>,
    /// Catalog tags that override the local ones.
    pub(super) tags: Vec<(ServiceId, Vec<String>)>,
}

/// Compares `state` and the node `own` with the catalog.
pub(super) fn difference(own: &Node, state: &LocalState, remote: &Remote) -> Difference {
    let mut difference =
        Difference { node: remote.node.as_ref().is_none_or(|node| !same_node(own, node)), ..Difference::default() };
    // Index by id: there may be thousands, and check updates are blocked meanwhile.
    let services: BTreeMap<_, _> = remote.services.iter().map(|service| (service.id_text(), service)).collect();
    let checks: BTreeMap<_, _> = remote.checks.iter().map(|check| (check.check_id.as_ref(), check)).collect();
    for (id, entry) in &state.services {
        let Some(there) = services.get(id.as_str()) else {
            difference.services.push(id.clone());
            continue;
        };
        let mut ours = entry.service.clone();
        if ours.enable_tag_override && ours.tags != there.tags {
            ours.tags.clone_from(&there.tags);
            difference.tags.push((id.clone(), there.tags.clone()));
        }
        if !same_service(&ours, there) {
            difference.services.push(id.clone());
        }
    }
    for (id, entry) in &state.checks {
        let there = checks.get(&Some(id));
        // A deferred output update is not a difference.
        let ignore_output = entry.deferred_until.is_some();
        if there.is_none_or(|there| !same_check(&entry.check, there, ignore_output)) {
            difference.checks.push(id.clone());
        }
    }
    let is_the_leaders = |id: &ServiceId| id.as_str() == CONSUL_SERVICE && !Bug::LeadersRowRemoved.is_injected();
    let unknown = remote.services.iter().filter_map(|service| service.id.clone());
    difference.unknown_services =
        unknown.filter(|id| !is_the_leaders(id) && !state.services.contains_key(id)).collect();
    let unknown = remote.checks.iter().filter(|check| {
        // The checks of a deregistered instance are removed with it.
        !difference.unknown_services.iter().any(|id| id.as_str() == check.service_id)
            && check.service_id != CONSUL_SERVICE
    });
    // The leader's check for a failure that is over is removed here too, because a released leader would leave it.
    let failures = state.unsynced_failures(tokio::time::Instant::now());
    let is_reported = |id: &CheckId| id.as_str().strip_prefix(CHECK_PREFIX).is_some_and(|rest| failures.contains(rest));
    difference.unknown_checks = unknown
        .filter_map(|check| check.check_id.clone())
        .filter(|id| ![SERF_HEALTH, POD_READY_CHECK].contains(&id.as_str()) && !state.checks.contains_key(id))
        .filter(|id| !is_reported(id))
        .collect();
    difference
}

fn same_node(own: &Node, there: &Node) -> bool {
    own.id == there.id
        && own.address == there.address
        && own.tagged_addresses == there.tagged_addresses
        && own.meta == there.meta
        && own.locality == there.locality
}

fn same_service(ours: &NodeService, there: &NodeService) -> bool {
    let mut there = there.clone();
    (there.create_index, there.modify_index) = (ours.create_index, ours.modify_index);
    // The servers assign the virtual IP.
    if !ours.tagged_addresses.contains_key(VIRTUAL_TAG) && !Bug::GivenAddressDiffers.is_injected() {
        there.tagged_addresses.remove(VIRTUAL_TAG);
    }
    *ours == there
}

fn same_check(ours: &HealthCheck, there: &HealthCheck, ignore_output: bool) -> bool {
    let mut there = there.clone();
    (there.create_index, there.modify_index) = (Index(0), Index(0));
    // The servers fill these in.
    there.node.clone_from(&ours.node);
    there.service_name.clone_from(&ours.service_name);
    there.service_tags.clone_from(&ours.service_tags);
    if ignore_output {
        there.output.clone_from(&ours.output);
    }
    let mut ours = ours.clone();
    (ours.create_index, ours.modify_index) = (Index(0), Index(0));
    ours == there
}

#[cfg(test)]
mod tests {
    use lictor_config::ServiceDefinition;
    use lictor_types::service::ServiceAddress;
    use lictor_types::{CheckStatus, Credential};
    use serde_json::json;
    use tokio::time::Instant;

    use super::*;

    fn own() -> Node {
        Node {
            id: "id".into(),
            name: "n1".parse().unwrap(),
            address: "10.0.0.1".into(),
            datacenter: "dc1".into(),
            tagged_addresses: BTreeMap::new(),
            meta: BTreeMap::new(),
            create_index: Index(0),
            modify_index: Index(0),
            locality: None,
        }
    }

    fn state() -> LocalState {
        let mut state = LocalState::default();
        for name in ["web", "tagged"] {
            let written = json!({"Name": name, "EnableTagOverride": name == "tagged", "Check": {"TTL": "10s"}});
            let service = ServiceDefinition::from_json(&written).unwrap();
            let check = service.all_checks().remove(0);
            let health = check.to_health_check(check.id.parse().unwrap());
            let id = name.parse().unwrap();
            state.put_service(id, service.to_node_service().unwrap(), Credential::default());
            state.put_check(&"n1".parse().unwrap(), health, check, Credential::default(), true);
        }
        state
    }

    fn mirror(state: &LocalState) -> Remote {
        Remote {
            node: Some(Node { create_index: Index(3), modify_index: Index(9), ..own() }),
            services: state
                .services
                .values()
                .map(|entry| NodeService { modify_index: Index(7), ..entry.service.clone() })
                .collect(),
            checks: state
                .checks
                .values()
                .map(|entry| HealthCheck { modify_index: Index(7), ..entry.check.clone() })
                .collect(),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn matching_catalog_has_no_difference() {
        let state = state();
        assert_eq!(difference(&own(), &state, &mirror(&state)), Difference::default());
    }

    #[tokio::test(start_paused = true)]
    async fn server_assigned_virtual_ip_is_no_difference() {
        let state = state();
        let mut remote = mirror(&state);
        let address = ServiceAddress { address: "240.0.0.1".into(), port: 80 };
        remote.services[0].tagged_addresses.insert(VIRTUAL_TAG.into(), address.clone());
        assert_eq!(difference(&own(), &state, &remote), Difference::default());
        remote.services[0].tagged_addresses.insert("lan".into(), address);
        assert_eq!(difference(&own(), &state, &remote).services.len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn an_empty_catalog_needs_everything() {
        let state = state();
        let diff = difference(&own(), &state, &Remote { node: None, services: Vec::new(), checks: Vec::new() });
        assert!(diff.node);
        assert_eq!((diff.services.len(), diff.checks.len()), (2, 2));
    }

    #[tokio::test(start_paused = true)]
    async fn unknown_entries_are_removed_except_the_leaders() {
        let state = state();
        let mut remote = mirror(&state);
        let stray = |name: &str| NodeService { id: Some(name.parse().unwrap()), ..remote.services[0].clone() };
        let (old, consul) = (stray("old"), stray("consul"));
        remote.services.extend([old, consul]);
        let check = |id: &str, service: &str| HealthCheck {
            service_id: service.into(),
            ..HealthCheck::new(id.parse().unwrap(), id, CheckStatus::Passing, "")
        };
        remote.checks.extend([check("serfHealth", ""), check("service:old", "old"), check("disk", "")]);
        remote.checks.push(check("kubernetes-pod-ready", ""));
        let diff = difference(&own(), &state, &remote);
        assert_eq!(diff.unknown_services, ["old".parse().unwrap()]);
        assert_eq!(diff.unknown_checks, ["disk".parse().unwrap()]);
    }

    #[tokio::test(start_paused = true)]
    async fn catalog_tags_win_with_tag_override() {
        let state = state();
        let mut remote = mirror(&state);
        for service in &mut remote.services {
            service.tags = vec!["theirs".into()];
        }
        let diff = difference(&own(), &state, &remote);
        assert_eq!(diff.services, ["web".parse().unwrap()]);
        assert_eq!(diff.tags, [("tagged".parse().unwrap(), vec!["theirs".to_owned()])]);
    }

    #[tokio::test(start_paused = true)]
    async fn deferred_output_is_no_difference() {
        let mut state = state();
        let remote = mirror(&state);
        let id: CheckId = "service:web".parse().unwrap();
        state.checks.get_mut(&id).unwrap().in_sync = true;
        state.observe(&id, CheckStatus::Critical, "new", Instant::now(), std::time::Duration::from_secs(1));
        assert_eq!(difference(&own(), &state, &remote).checks, []);
        state.checks.get_mut(&id).unwrap().deferred_until = None;
        assert_eq!(difference(&own(), &state, &remote).checks, [id]);
    }

    #[test]
    fn injected_faults_are_detected() {
        assert!(Bug::LeadersRowRemoved.is_noticed_by(unknown_entries_are_removed_except_the_leaders));
        assert!(Bug::GivenAddressDiffers.is_noticed_by(server_assigned_virtual_ip_is_no_difference));
    }
}
