//! No tool that prunes takes the keys or the volumes for its own.

use super::*;

const SYNC_OPTIONS: &str = "argocd.argoproj.io/sync-options";
const INSTANCE: &str = "app.kubernetes.io/instance";

#[tokio::test]
async fn no_object_without_an_owner_can_be_pruned() {
    let cluster = TestCluster::ready(json!({ "dns": { "enabled": true } })).await;
    cluster.step().await;

    let mut unowned = cluster.api.objects_in(SECRETS);
    unowned.retain(|_, secret| secret["metadata"]["ownerReferences"].is_null());
    assert_eq!(unowned.len(), 3);
    for (name, secret) in unowned {
        let labels = &secret["metadata"]["labels"];
        assert_eq!((&labels[INSTANCE], &labels["lictor.dev/datacenter"]), (&Value::Null, &json!("dc1")), "{name}");
    }

    for ordinal in 0..3 {
        let claim = cluster.api.object(&claim(ordinal)).expect("held");
        assert_eq!(claim["metadata"]["annotations"][SYNC_OPTIONS], "Delete=false,Prune=false");
    }
}

#[tokio::test]
async fn key_of_an_earlier_release_is_protected_while_the_datacenter_is_stalled() {
    let cluster = TestCluster::ready(json!({})).await;
    let released = json!({ "labels": { INSTANCE: "dc1" }, "annotations": { SYNC_OPTIONS: "Replace=true" } });
    cluster.patch(&format!("{SECRETS}/dc1-seal-key"), json!({ "metadata": released }));
    let data = cluster.core("secrets/dc1-seal-key")["data"].take();
    cluster.api.lose(&format!("{SECRETS}/dc1-server-ca"));

    cluster.pass().await.expect("a pass");

    assert_eq!(cluster.condition("Stalled")["reason"], "KeyLost");
    let secret = cluster.core("secrets/dc1-seal-key");
    assert_eq!(secret["metadata"]["labels"][INSTANCE], Value::Null);
    assert_eq!(secret["metadata"]["annotations"][SYNC_OPTIONS], "Replace=true,Delete=false,Prune=false");
    assert_eq!(secret["data"], data);
}

#[tokio::test]
async fn change_to_retain_applies_while_the_datacenter_is_stalled() {
    let cluster = TestCluster::ready(json!({ "deletionPolicy": "Delete" })).await;
    cluster.api.lose(&format!("{SECRETS}/dc1-server-ca"));
    cluster.edit(json!({ "deletionPolicy": "Retain" }));

    cluster.pass().await.expect("a pass");

    assert_eq!(cluster.condition("Stalled")["reason"], "KeyLost");
    assert_eq!(cluster.core("secrets/dc1-seal-key")["metadata"]["ownerReferences"], Value::Null);
    let servers = cluster.api.object(STATEFUL_SET).expect("applied");
    assert_eq!(servers["spec"]["persistentVolumeClaimRetentionPolicy"]["whenDeleted"], "Retain");
}
