//! The version and the zone in `status.members`.

use serde_json::{Value, json};

use super::cluster::{TestCluster, pod};

fn column(cluster: &TestCluster, field: &str) -> Value {
    cluster.status()["members"].as_array().expect("members").iter().map(|member| member[field].clone()).collect()
}

#[tokio::test]
async fn version_follows_the_pod_and_outlasts_an_outage() {
    let mut cluster = TestCluster::new(json!({}));
    cluster.servers().version = Some("0.1.0");
    cluster.settle().await;
    assert_eq!(column(&cluster, "version"), json!(["0.1.0", "0.1.0", "0.1.0"]));
    cluster.servers().version = Some("0.2.0");
    cluster.api.lose(&pod(1));
    cluster.tick();
    cluster.step().await;
    assert_eq!(column(&cluster, "version"), json!(["0.1.0", "0.2.0", "0.1.0"]), "only a new pod is queried");
    cluster.servers().down.insert(2);
    cluster.tick();
    cluster.restart_operator();
    cluster.step().await;
    assert_eq!(column(&cluster, "version"), json!(["0.2.0", "0.2.0", "0.1.0"]));
}

#[tokio::test]
async fn zone_is_the_label_of_the_node() {
    let cluster = TestCluster::ready(json!({})).await;
    let zone = |name: &str| json!({ "topology.kubernetes.io/zone": name });
    for (ordinal, (node, labels)) in (0..).zip([("a", zone("east")), ("b", zone("west")), ("c", json!({}))]) {
        cluster.api.hold(&format!("/api/v1/nodes/{node}"), json!({ "metadata": { "name": node, "labels": labels } }));
        cluster.patch(&pod(ordinal), json!({ "spec": { "nodeName": node } }));
    }
    cluster.step().await;
    assert_eq!(column(&cluster, "zone"), json!(["east", "west", null]));
    cluster.api.lose(&pod(0));
    cluster.step().await;
    assert_eq!(column(&cluster, "zone"), json!(["east", "west", null]), "while the pod is gone");
}
