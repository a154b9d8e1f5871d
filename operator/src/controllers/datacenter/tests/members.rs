//! The version and the zone in `status.members`.

use serde_json::{Value, json};

use super::cluster::{World, pod};

fn column(world: &World, field: &str) -> Value {
    world.status()["members"].as_array().expect("members").iter().map(|member| member[field].clone()).collect()
}

#[tokio::test]
async fn version_follows_the_pod_and_outlasts_an_outage() {
    let mut world = World::new(json!({}));
    world.servers().version = Some("0.1.0");
    world.settle().await;
    assert_eq!(column(&world, "version"), json!(["0.1.0", "0.1.0", "0.1.0"]));
    world.servers().version = Some("0.2.0");
    world.api.lose(&pod(1));
    world.tick();
    world.step().await;
    assert_eq!(column(&world, "version"), json!(["0.1.0", "0.2.0", "0.1.0"]), "only a new pod is asked");
    world.servers().down.insert(2);
    world.tick();
    world.restart_operator();
    world.step().await;
    assert_eq!(column(&world, "version"), json!(["0.2.0", "0.2.0", "0.1.0"]));
}

#[tokio::test]
async fn zone_is_the_label_of_the_node() {
    let world = World::ready(json!({})).await;
    let zone = |name: &str| json!({ "topology.kubernetes.io/zone": name });
    for (ordinal, (node, labels)) in (0..).zip([("a", zone("east")), ("b", zone("west")), ("c", json!({}))]) {
        world.api.hold(&format!("/api/v1/nodes/{node}"), json!({ "metadata": { "name": node, "labels": labels } }));
        world.patch(&pod(ordinal), json!({ "spec": { "nodeName": node } }));
    }
    world.step().await;
    assert_eq!(column(&world, "zone"), json!(["east", "west", null]));
    world.api.lose(&pod(0));
    world.step().await;
    assert_eq!(column(&world, "zone"), json!(["east", "west", null]), "while the pod is gone");
}
