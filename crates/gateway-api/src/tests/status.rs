//! How a status is merged with the one that an object has.

use serde_json::json;

use super::{Cluster, key};
use crate::{CONSUL_CONTROLLER, CONTROLLER};

const WEB: &str = "HTTPRoute web";

#[test]
fn entries_of_other_controllers_stay_and_stale_ones_of_ours_do_not() {
    let mut cluster = Cluster::new();
    cluster.put(WEB, "{parentRefs: [{name: edge, sectionName: web}, {name: theirs}], rules: [{}]}");
    let ours = cluster.status(WEB, "/parents/0").clone();
    let reference =
        json!({ "group": "gateway.networking.k8s.io", "kind": "Gateway", "name": "edge", "sectionName": "web" });
    assert_eq!(ours["parentRef"], reference);
    let entry =
        |controller: &str| json!({ "parentRef": { "name": "theirs" }, "controllerName": controller, "conditions": [] });
    let (other, consul) = (entry("example.com/other"), entry(CONSUL_CONTROLLER));
    cluster.write(&key(WEB), "status", json!({ "parents": [other, entry(CONTROLLER), ours, consul] }));
    cluster.settle();
    assert_eq!(*cluster.status(WEB, "/parents"), json!([other, ours, consul]));
    cluster.delete("Gateway edge");
    assert_eq!(*cluster.status(WEB, "/parents"), json!([other, consul]));
}

#[test]
fn transition_time_changes_only_with_the_status() {
    let mut cluster = Cluster::new();
    cluster.route("[{}]");
    let before = cluster.status(WEB, "/parents/0/conditions").clone();
    cluster.route("[{backendRefs: [{name: none, port: 80}]}]");
    let after = cluster.status(WEB, "/parents/0/conditions");
    assert_eq!(after[0]["lastTransitionTime"], before[0]["lastTransitionTime"]);
    assert_ne!(after[1]["lastTransitionTime"], before[1]["lastTransitionTime"]);
    assert_eq!([&after[0]["observedGeneration"], &after[1]["observedGeneration"]], [2, 2]);
}

#[test]
fn new_generation_is_observed_even_if_nothing_else_changes() {
    let mut cluster = Cluster::new();
    cluster.put("GatewayClass lictor", "{controllerName: lictor.dev/gateway-controller, description: new}");
    assert_eq!(cluster.status("GatewayClass lictor", "/conditions/0/observedGeneration"), 2);
}

#[test]
fn route_of_another_controller_is_not_written() {
    let changes = Cluster::new().put(WEB, "{parentRefs: [{name: theirs}], rules: [{}]}");
    assert!(changes.statuses.is_empty() && changes.rows.is_empty());
}
