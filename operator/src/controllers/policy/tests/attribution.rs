//! The user that a write to the servers names.

use kube::api::DynamicObject;
use lictor_crds::policy::INTENTIONS_MODE;
use lictor_crds::policy::Kind::{self, AclPolicy, AclToken, PeeringAcceptor, ServiceDefaults, ServiceIntentions};
use serde_json::json;

use super::cluster::{KUBERNETES, MeshCluster, intentions};
use super::{ALLOW_WEB, API, DENY_WEB, job};
use crate::controllers::policy::acl::Acls;
use crate::controllers::policy::pass::Job;
use crate::controllers::policy::peerings::Peerings;
use crate::controllers::policy::testing::{Cluster, path};
use crate::webhook::authors::record;

const EVENTS: &str = "/apis/events.k8s.io/v1/namespaces/lictor/events";

/// Makes a change that admission sees.
async fn admit(cluster: &Cluster, user: &str, kind: Kind, id: &str, change: impl FnOnce()) {
    let read = || cluster.api.object(&path(kind, id)).map(|it| serde_json::from_value::<DynamicObject>(it).unwrap());
    let old = read();
    change();
    record(&cluster.reporter.attribution.authors, old.as_ref(), read().as_ref(), user).await;
}

async fn apply(cluster: &Cluster, user: &str, kind: Kind, id: &str, spec: &str) {
    admit(cluster, user, kind, id, || cluster.apply(kind, id, spec)).await;
}

async fn delete(cluster: &Cluster, user: &str, kind: Kind, id: &str) {
    admit(cluster, user, kind, id, || cluster.api.lose(&path(kind, id))).await;
}

fn take_users(cluster: &Cluster) -> Vec<String> {
    std::mem::take(&mut cluster.servers.state().users)
}

async fn users(cluster: &Cluster, job: &mut dyn Job) -> Vec<String> {
    cluster.settle(job).await;
    take_users(cluster)
}

#[tokio::test]
async fn write_names_the_user_of_its_change_and_a_repair_names_none() {
    let cluster = Cluster::new("{}");
    apply(&cluster, "ann", ServiceIntentions, "shop/api", ALLOW_WEB).await;
    let label = || cluster.edit(ServiceIntentions, "shop/api", |it| it["metadata"]["labels"] = json!({"a": "b"}));
    admit(&cluster, "labeller", ServiceIntentions, "shop/api", label).await;
    assert_eq!(users(&cluster, &mut job()).await, ["ann"]);
    cluster.servers.state().entries.remove(API);
    assert_eq!(users(&cluster, &mut job()).await, [""]);
    apply(&cluster, "bob", ServiceIntentions, "shop/api", DENY_WEB).await;
    assert_eq!(users(&cluster, &mut job()).await, ["bob"]);
    apply(&cluster, "cy", ServiceIntentions, "shop/api", &DENY_WEB.replace("api", "db")).await;
    assert_eq!(users(&cluster, &mut job()).await, ["cy", "cy"]);
    delete(&cluster, "di", ServiceIntentions, "shop/api").await;
    assert_eq!(users(&cluster, &mut job()).await, ["di"]);
}

#[tokio::test]
async fn change_that_admission_missed_names_no_earlier_user() {
    let cluster = Cluster::new("{}");
    apply(&cluster, "ann", ServiceIntentions, "shop/api", ALLOW_WEB).await;
    delete(&cluster, "ann", ServiceIntentions, "shop/api").await;
    cluster.apply(ServiceIntentions, "shop/api", ALLOW_WEB);
    assert_eq!(users(&cluster, &mut job()).await, [""]);
    cluster.api.lose(&path(ServiceIntentions, "shop/api"));
    assert_eq!(users(&cluster, &mut job()).await, [""]);
}

#[tokio::test]
async fn rejected_request_yields_to_the_one_that_was_stored() {
    let cluster = Cluster::new("{}");
    apply(&cluster, "rejected", ServiceIntentions, "shop/api", ALLOW_WEB).await;
    let stored = serde_json::from_value(cluster.object(ServiceIntentions, "shop/api")).unwrap();
    record(&cluster.reporter.attribution.authors, None, Some(&stored), "ann").await;
    assert_eq!(users(&cluster, &mut job()).await, ["ann"]);
}

#[tokio::test]
async fn edited_event_names_no_user() {
    let cluster = Cluster::new("{}");
    apply(&cluster, "mallory", ServiceIntentions, "shop/api", ALLOW_WEB).await;
    let (at, mut event) = cluster.api.objects().into_iter().find(|(at, _)| at.starts_with(EVENTS)).unwrap();
    event["metadata"]["annotations"]["lictor.dev/user"] = "ann".into();
    cluster.api.hold(&at, event);
    assert_eq!(users(&cluster, &mut job()).await, [""]);
}

#[tokio::test(start_paused = true)]
async fn hanging_reads_of_events_delay_a_pass_once() {
    let cluster = Cluster::new("{}");
    for name in ["a", "b", "c", "d"] {
        apply(&cluster, "ann", ServiceDefaults, &format!("shop/{name}"), "protocol: http").await;
    }
    cluster.api.hang(EVENTS);
    let started = tokio::time::Instant::now();
    assert_eq!(users(&cluster, &mut job()).await, [""; 4]);
    assert_eq!(started.elapsed().as_secs(), 2);
}

#[tokio::test]
async fn derived_write_names_a_user_only_if_a_resource_causes_it() {
    let mut cluster = MeshCluster::new(KUBERNETES);
    cluster.start("shop_web");
    cluster.start("shop_api");
    apply(&cluster, "ann", ServiceIntentions, "shop/all", &intentions("name: '*'", "{name: web, action: allow}")).await;
    cluster.sync().await;
    let expanded = take_users(&cluster);
    assert!(expanded.len() >= 2 && expanded.iter().all(|user| user == "ann"), "{expanded:?}");
    cluster.start("shop_db");
    cluster.expose("shop/db", "db", "[{name: http, port: 80, targetPort: web}]");
    cluster.sync().await;
    assert_eq!(take_users(&cluster), ["", ""]);

    apply(&cluster, "bob", ServiceDefaults, "shop/db", "protocol: grpc").await;
    apply(&cluster, "bob", ServiceIntentions, "shop/api", DENY_WEB).await;
    cluster.sync().await;
    assert_eq!(take_users(&cluster), ["bob", "bob"]);
    let annotations = json!({ INTENTIONS_MODE: "audit" });
    let annotate = || cluster.edit(ServiceIntentions, "shop/api", |it| it["metadata"]["annotations"] = annotations);
    admit(&cluster, "cy", ServiceIntentions, "shop/api", annotate).await;
    delete(&cluster, "di", ServiceDefaults, "shop/db").await;
    cluster.sync().await;
    assert_eq!(take_users(&cluster), ["di", "cy"]);
}

#[tokio::test]
async fn acls_and_peerings_name_their_users() {
    let cluster = Cluster::new("{}");
    let granted = "{rules: good, grantTo: [{namespace: shop, serviceAccount: api}]}";
    apply(&cluster, "ann", AclPolicy, "consul/settings", granted).await;
    apply(&cluster, "bob", AclToken, "consul/deploy", "{policies: [settings], secretName: deploy}").await;
    assert_eq!(users(&cluster, &mut Acls::default()).await, ["ann", "ann", "bob"]);
    apply(&cluster, "cy", AclPolicy, "consul/settings", "rules: good").await;
    delete(&cluster, "di", AclToken, "consul/deploy").await;
    assert_eq!(users(&cluster, &mut Acls::default()).await, ["cy", "di"]);
    delete(&cluster, "ed", AclPolicy, "consul/settings").await;
    assert_eq!(users(&cluster, &mut Acls::default()).await, ["ed"]);

    let mut peerings = Peerings::new(Default::default());
    let spec = "peer: {secret: {name: token, key: data, backend: kubernetes}}";
    apply(&cluster, "ann", PeeringAcceptor, "consul/west", spec).await;
    assert_eq!(users(&cluster, &mut peerings).await, ["ann"]);
    delete(&cluster, "bob", PeeringAcceptor, "consul/west").await;
    assert_eq!(users(&cluster, &mut peerings).await, ["bob"]);
}
