//! Tests of what runs, and when.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::timeout;

use super::testing::{context, datacenter};
use super::{supervise, to_kubernetes};
use crate::testing::{FakeApi, run_for};

const MINUTE: Duration = Duration::from_secs(60);

#[tokio::test(start_paused = true)]
async fn endpoint_slices_are_watched_only_for_a_direction_that_needs_them() {
    for (spec, expected) in [
        (json!({}), false),
        (json!({ "sync": { "toKubernetes": {} } }), false),
        (json!({ "sync": { "toCatalog": {} }, "paused": true }), false),
        (json!({ "sync": { "toCatalog": {} } }), true),
        (json!({ "sync": { "toKubernetes": { "type": "ClusterIP" } } }), true),
    ] {
        let api = FakeApi::default();
        let context = context(&api, &datacenter(spec.clone()));
        let running = async { tokio::join!(supervise(&context), context.caches.watch_slices(api.client())) };
        timeout(MINUTE, running).await.expect_err("it never returns");
        assert_eq!(context.caches.slices.listed().is_some(), expected, "{spec}");
    }
}

#[tokio::test(start_paused = true)]
async fn lasting_error_is_written_to_the_status_once() {
    const PATH: &str = "/apis/lictor.dev/v1alpha1/namespaces/consul/consuldatacenters/dc1";
    let (api, datacenter) = (FakeApi::default(), datacenter(json!({ "sync": { "toCatalog": {} } })));
    api.hold(PATH, json!(*datacenter));
    timeout(MINUTE, supervise(&context(&api, &datacenter))).await.expect_err("it never returns");
    assert_eq!(api.take_writes(), [format!("PATCH {PATH}")]);
    let status = &api.object(PATH).unwrap()["status"]["sync"];
    assert_eq!(status["toCatalog"]["error"], "waiting for the servers to elect a leader");
    assert_eq!(status["toKubernetes"], Value::Null);
}

#[tokio::test(start_paused = true)]
async fn unreachable_servers_are_reported_after_three_seconds() {
    const PATH: &str = "/apis/lictor.dev/v1alpha1/namespaces/consul/consuldatacenters/dc1";
    let api = FakeApi::default();
    let mut ready = crate::servers::testing::datacenter(&api, "dc1");
    ready.spec = datacenter(json!({ "sync": { "toKubernetes": {} } })).spec.clone();
    api.hold(PATH, json!(ready));
    let context = context(&api, &ready);
    let error = || api.object(PATH).unwrap()["status"]["sync"]["toKubernetes"]["error"].take();
    let mut running = Box::pin(supervise(&context));
    run_for(Duration::from_secs(3), &mut running).await;
    assert_eq!(error(), Value::Null);
    run_for(Duration::from_secs(2), &mut running).await;
    assert!(
        error().as_str().is_some_and(|it| it.starts_with("a request to the servers failed: cannot reach")),
        "{}",
        error()
    );
}

#[tokio::test(start_paused = true)]
async fn sweep_deletes_only_the_mirrors_of_a_stopped_sync() {
    let api = FakeApi::default();
    for (name, owner) in [("wanted", Some("consul/dc1")), ("orphan", Some("consul/deleted")), ("foreign", None)] {
        let marks =
            owner.map(|it| json!({ "lictor.dev/sync-owner": it, "lictor.dev/sync-object": format!("consul/{name}") }));
        let service = json!({ "metadata": { "namespace": "consul", "name": name, "annotations": marks } });
        api.hold(&format!("/api/v1/namespaces/consul/services/{name}"), service);
    }
    let context = context(&api, &datacenter(json!({ "sync": { "toKubernetes": {} } })));
    let running =
        async { tokio::join!(to_kubernetes::sweep(&context), context.caches.watch_for_admission(api.client())) };
    timeout(MINUTE, running).await.expect_err("it never returns");
    assert_eq!(api.take_writes(), ["DELETE /api/v1/namespaces/consul/services/orphan"]);
}

#[tokio::test(start_paused = true)]
async fn sync_waits_for_a_restore_and_leaves_its_namespace_to_the_original() {
    const PATH: &str = "/apis/lictor.dev/v1alpha1/namespaces/consul/consuldatacenters/dc1";
    let sync = json!({ "toCatalog": {}, "toKubernetes": { "namespace": "vms" } });
    let (api, mut copy) = (FakeApi::default(), crate::servers::testing::datacenter(&FakeApi::default(), "dc1"));
    copy.spec = datacenter(json!({ "sync": sync, "restoreFrom": { "source": { "backupName": "old" } } })).spec.clone();
    api.hold(PATH, json!(copy));
    let context = context(&api, &copy);
    let error = |direction: &str| api.object(PATH).unwrap()["status"]["sync"][direction]["error"].to_string();
    let mut running = Box::pin(supervise(&context));
    run_for(MINUTE, &mut running).await;
    for direction in ["toCatalog", "toKubernetes"] {
        assert!(error(direction).contains("state to be restored"), "{}", error(direction));
    }
    let mut original = (*crate::k8s::assignment::tests::created("live", 2030)).clone();
    original.spec.sync = copy.spec.sync.clone();
    context.caches.datacenters.seed("live", "dc1", Some(original));
    run_for(MINUTE, &mut running).await;
    assert!(error("toKubernetes").contains("the older ConsulDatacenter live/dc1"), "{}", error("toKubernetes"));
}
