//! The chart's `datacenterNamespaces`.

use serde_json::json;

use super::cluster::{RESOURCE, TestCluster};
use crate::k8s::assignment::tests::confine_to;

#[tokio::test]
async fn datacenter_outside_the_allowed_namespaces_gets_only_a_status() {
    confine_to("other");
    let cluster = TestCluster::new(json!({}));
    cluster.step().await;
    assert_eq!(cluster.condition("Stalled")["reason"], "NamespaceNotAllowed");
    let writes = cluster.api.take_writes();
    assert!(writes.iter().all(|write| write.contains(RESOURCE) || write.contains("/events")), "{writes:?}");
}
