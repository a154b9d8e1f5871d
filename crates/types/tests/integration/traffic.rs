//! Golden encodings of recent traffic.

use std::time::Duration;

use lictor_types::Timestamp;
use lictor_types::traffic::{Counts, Observation, ObservedEdge, Summary, TrafficQuery};
use serde_json::{from_value, json};

use super::check;

#[test]
fn traffic_encoding_is_stable() {
    let edge = json!({"Service": "web", "Direction": "Outbound", "Peer": "db", "MTLS": true});
    let counts = json!({
        "Requests": 1, "FailedRequests": 2, "Connections": 3, "FailedConnections": 4, "Denied": 5, "Audited": 6,
        "Unreached": 7, "RequestBytes": 8, "ResponseBytes": 9,
    });
    let mut summary: Summary = from_value(json!({"Edges": [[edge, counts]], "FollowsLoss": true})).unwrap();
    summary.edges[0].1.latency.record(Duration::from_millis(30), 10);
    check("traffic-summary", summary.clone());

    let mut query = TrafficQuery::default();
    query.window_seconds = 60;
    query.from = Some("web".into());
    query.to = Some("db".into());
    query.service = Some("api".into());
    query.namespace = Some("shop".into());
    query.by_node = true;
    check("traffic-query", query);

    let mut observed = ObservedEdge::default();
    (observed.edge, observed.counts) = summary.edges.remove(0);
    observed.node = "web-0.shop".into();
    observed.namespace = "shop".into();
    observed.peer_namespace = "data".into();
    observed.current_requests = 1;
    observed.current_connections = 2;
    observed.first_seen = Timestamp(3);
    observed.last_seen = Timestamp(4);
    observed.series = [(Timestamp(5), observed.counts.clone())].into();
    observed.is_gateway = true;
    let gaps = ["ServerDown", "ServerRestarted", "ServerUnsupported", "Limit", "SummaryLost"];
    let mut observation = Observation::default();
    observation.start = Timestamp(1);
    observation.current_step = Timestamp(2);
    observation.now = Timestamp(3);
    observation.edges = vec![observed];
    observation.gaps = gaps.map(|kind| from_value(json!({"Kind": kind, "Message": "s1"})).unwrap()).into();
    observation.is_filtered = true;
    observation.observed_since = Timestamp(4);
    check("traffic-observation", observation);
}

#[test]
fn addresses_of_peers_outside_the_mesh_are_stable() {
    let mut counts = Counts::default();
    counts.addresses = Some(["192.0.2.1".to_owned()].into());
    check("traffic-counts-with-addresses", counts);
}

#[test]
fn avoided_instances_are_stable() {
    let mut observed = ObservedEdge::default();
    observed.counts.avoided = Some([("192.0.2.1:1".to_owned(), "slow".to_owned())].into());
    observed.avoided = from_value(json!([{"Address": "192.0.2.1:1", "Node": "n1", "Reason": "slow"}])).unwrap();
    check("traffic-avoided", observed);
}
