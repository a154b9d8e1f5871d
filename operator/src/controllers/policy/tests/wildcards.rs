//! The expansion of `*` under `Namespaced` naming.

use std::sync::Arc;

use futures_util::FutureExt;
use lictor_crds::policy::Kind::ServiceIntentions;
use serde_json::json;

use super::STORED;
use super::cluster::{KUBERNETES, MeshCluster, intentions};
use crate::controllers::policy::testing::{Cluster, empty_caches, path};
use crate::controllers::policy::workloads::{RETENTION, WorkloadChanges};
use crate::k8s::cache::Caches;

const ALL: &str = "name: '*'";
const ALLOW_ALL: &str = "{name: '*', action: allow}";

/// `shop` allows all calls among its services `api` and `web`. `blog` has a `web` too.
async fn open_shop() -> MeshCluster {
    let mut cluster = MeshCluster::new(KUBERNETES);
    ["shop_api", "shop_web", "blog_web"].into_iter().for_each(|service| cluster.start(service));
    cluster.apply(ServiceIntentions, "shop/all", &intentions(ALL, ALLOW_ALL));
    assert_eq!(cluster.sync().await, ["PUT service-intentions/shop_api", "PUT service-intentions/shop_web"]);
    cluster.assert_synced(ServiceIntentions, "shop/all", STORED);
    cluster
}

#[tokio::test]
async fn wildcard_covers_its_own_namespace_and_everything_in_an_admin_namespace() {
    let mut cluster = open_shop().await;
    assert_eq!(cluster.sources("shop_api"), "+shop_api +shop_web");
    let sources = "{name: '*', action: deny}, {name: '*', namespace: blog, action: allow}";
    cluster.apply(ServiceIntentions, "consul/all", &intentions(ALL, sources));
    assert_eq!(cluster.sync().await, ["PUT service-intentions/*"]);
    assert_eq!(cluster.sources("*"), "+blog_web -*");

    cluster.api.lose(&path(ServiceIntentions, "shop/all"));
    assert_eq!(cluster.sync().await, ["DELETE service-intentions/shop_api", "DELETE service-intentions/shop_web"]);
}

#[tokio::test]
async fn destination_takes_precedence_and_then_the_source() {
    let mut cluster = open_shop().await;
    let for_all = "{name: '*', action: allow}, {name: api, action: deny}, {name: idle, namespace: blog, action: allow}";
    cluster.apply(ServiceIntentions, "shop/all", &intentions(ALL, for_all));
    for (sources, expected) in [
        ("{name: web, action: deny}", "+blog_idle -shop_api -shop_web"),
        ("{name: '*', action: allow}", "+blog_idle +shop_api +shop_web"),
        ("{name: '*', namespace: blog, action: deny}", "-blog_idle -blog_web -shop_api +shop_web"),
        ("{name: '*', action: deny}, {name: web, action: allow}", "+blog_idle -shop_api +shop_web"),
        ("{name: '*', namespace: '*', action: deny}, {name: vm, namespace: service.consul, action: allow}", "+vm -*"),
    ] {
        cluster.apply(ServiceIntentions, "shop/api", &intentions("name: api", sources));
        cluster.sync().await;
        assert_eq!(cluster.sources("shop_api"), expected, "{sources}");
        assert_eq!(cluster.sources("shop_web"), "+blog_idle -shop_api +shop_web");
    }
    cluster.api.lose(&path(ServiceIntentions, "shop/api"));
    assert_eq!(cluster.sync().await, ["PUT service-intentions/shop_api"], "no gap");
    assert_eq!(cluster.sources("shop_api"), cluster.sources("shop_web"));
}

#[tokio::test(start_paused = true)]
async fn services_appear_with_their_pod_and_outlast_its_restart() {
    let mut cluster = open_shop().await;
    cluster.start_with("job", "shop_job", |pod| pod.services.clear());
    cluster.start_with("forged", "shop_forged", |pod| pod.namespace = "blog".to_owned());
    cluster.sync().await;
    assert_eq!(cluster.sources("shop_api"), "+shop_api +shop_job +shop_web");

    cluster.expose("shop/api", "api", "[{port: 80}]");
    ["job", "shop_api"].into_iter().for_each(|pod| cluster.stop(pod));
    tokio::time::advance(RETENTION / 2).await;
    assert_eq!(cluster.sync().await, [""; 0]);
    tokio::time::advance(RETENTION).await;
    cluster.sync().await;
    assert_eq!([cluster.sources("shop_api"), cluster.sources("shop_job")], ["+shop_api +shop_web", ""]);
}

#[tokio::test]
async fn new_leader_writes_nothing_while_its_caches_are_empty_or_the_pods_restart() {
    let mut cluster = open_shop().await.cluster;
    for caches in [Caches::default(), empty_caches()] {
        let mut leader = MeshCluster::of(cluster, caches);
        assert_eq!(leader.sync().await, [""; 0]);
        cluster = leader.cluster;
    }
}

#[tokio::test]
async fn rejected_resource_keeps_its_sources_while_the_other_changes() {
    let by_request = "{name: web, permissions: [{action: allow, http: {methods: [GET]}}]}";
    // The invalid one has no source that can be read, so what it has stored is denied.
    for (update, problem, writes, expected) in
        [("{name: 'we*', action: allow}", "Invalid", 1, "-blog_web"), (by_request, "ConsulAgentError", 0, "+blog_web")]
    {
        let mut cluster = open_shop().await;
        cluster.apply(
            ServiceIntentions,
            "shop/api",
            &intentions("name: api", "{name: '*', namespace: blog, action: allow}"),
        );
        cluster.sync().await;
        cluster.apply(ServiceIntentions, "shop/api", &intentions("name: api", update));
        assert_eq!(cluster.sync().await.len(), writes);
        cluster.api.lose(&path(ServiceIntentions, "shop/all"));
        cluster.sync().await;
        cluster.assert_synced(ServiceIntentions, "shop/api", problem);
        assert_eq!(cluster.sources("shop_api"), expected, "a deleted wildcard grants nothing");
    }
    let mut cluster = open_shop().await;
    let restricts_nothing = format!("{ALLOW_ALL}, {{name: 'we*', action: allow}}");
    cluster.apply(ServiceIntentions, "shop/all", &intentions(ALL, &restricts_nothing));
    cluster.apply(ServiceIntentions, "shop/api", &intentions("name: api", "{name: web, action: deny}"));
    assert_eq!(cluster.sync().await, ["PUT service-intentions/shop_api"]);
    cluster.assert_synced(ServiceIntentions, "shop/all", "Invalid: spec.sources[1]");
    assert_eq!(
        [cluster.sources("shop_api"), cluster.sources("shop_web")],
        ["+shop_api -shop_web", "+shop_api +shop_web"]
    );
}

#[tokio::test]
async fn invalid_wildcard_denies_the_callers_that_it_may_mean_in_each_entry() {
    let beside_all = |mistake: &str| format!("{ALLOW_ALL}, {mistake}");
    let by_request = "{name: web, permissions: [{action: allow, http: {methods: [GET]}}]}";

    for (sources, expected) in [
        (beside_all("{name: web, action: allow}, {name: web, action: deny}"), "+shop_api -shop_web"),
        (beside_all("{name: web, action: dney}"), "+shop_api -shop_web"),
        (beside_all("{name: web.shop, namespace: blog, action: deny}"), "-*"),
        (by_request.to_owned(), "-shop_web"),
        ("{name: 'we*', action: allow}".to_owned(), "-shop_api -shop_web"),
    ] {
        let mut cluster = open_shop().await;

        cluster.apply(ServiceIntentions, "shop/all", &intentions(ALL, &sources));
        cluster.sync().await;

        assert_eq!([cluster.sources("shop_api"), cluster.sources("shop_web")], [expected; 2], "{sources}");
        let synced = cluster.condition(ServiceIntentions, "shop/all", "Synced");
        assert!(synced.starts_with("Invalid") && synced.contains("sources are denied"), "{synced}");
        assert_eq!(cluster.sync().await, [""; 0], "{sources}");

        cluster.apply(ServiceIntentions, "shop/all", &intentions(ALL, ALLOW_ALL));
        cluster.sync().await;
        assert_eq!(cluster.sources("shop_api"), "+shop_api +shop_web");
    }
}

#[tokio::test]
async fn last_good_sources_of_an_invalid_wildcard_reach_a_new_service() {
    let denial = "{name: '*', namespace: '*', action: deny}";
    let mut cluster = open_shop().await;
    cluster.apply(ServiceIntentions, "shop/all", &intentions(ALL, denial));
    cluster.sync().await;

    let sources = format!("{denial}, {{name: web, action: allow}}, {{name: 'we*', action: allow}}");
    cluster.apply(ServiceIntentions, "shop/all", &intentions(ALL, &sources));
    cluster.start("shop_db");

    assert_eq!(cluster.sync().await, ["PUT service-intentions/shop_db"]);
    assert_eq!(cluster.sources("shop_db"), "-*");
}

#[tokio::test]
async fn wildcard_that_was_never_valid_closes_until_it_is_deleted_and_displaces_no_other() {
    let invalid = intentions(ALL, "{name: web, action: dney}");
    let mut cluster = open_shop().await;

    cluster.apply(ServiceIntentions, "shop/rival", &invalid);
    cluster.apply(ServiceIntentions, "blog/all", &invalid);
    assert_eq!(cluster.sync().await, ["PUT service-intentions/blog_web"]);
    assert_eq!(cluster.sources("blog_web"), "-blog_web");

    cluster.api.lose(&path(ServiceIntentions, "blog/all"));
    assert_eq!(cluster.sync().await, ["DELETE service-intentions/blog_web"]);
}

#[tokio::test]
async fn wildcard_is_synced_only_after_its_last_entry() {
    let mut cluster = MeshCluster::new(KUBERNETES);
    (0..30).for_each(|at| cluster.start(&format!("shop_s{at}")));
    cluster.apply(ServiceIntentions, "shop/all", &intentions(ALL, ALLOW_ALL));
    cluster.pass_with(&cluster.snapshot()).await;
    assert_eq!(cluster.condition(ServiceIntentions, "shop/all", "Synced"), "");
    // Every entry changes again, while some are not written yet.
    cluster.start("shop_late");
    cluster.sync().await;
    cluster.assert_synced(ServiceIntentions, "shop/all", STORED);
    assert!((0..30).all(|at| cluster.sources(&format!("shop_s{at}")).starts_with("+shop_late")));
}

#[tokio::test]
async fn wildcard_neither_replaces_an_entry_of_the_api_nor_one_whose_resource_the_cache_lacks() {
    let mut cluster = open_shop().await;
    let entry = json!({ "Name": "shop_web", "Sources": [{ "Name": "shop_api", "Action": "deny" }] });
    cluster.servers.seed("/v1/config/service-intentions/shop_web", entry);
    cluster.apply(ServiceIntentions, "shop/api", &intentions("name: api", "{name: web, action: deny}"));
    assert_eq!(cluster.sync().await, ["PUT service-intentions/shop_api"]);
    cluster.assert_synced(
        ServiceIntentions,
        "shop/all",
        "ExternallyManagedConfigError: it does not apply to \"web.shop\"",
    );

    let mut lagging = cluster.snapshot();
    lagging.kinds.get_mut(&ServiceIntentions).unwrap().resources.retain(|it| it.name != "api");
    cluster.pass_with(&lagging).await;
    assert_eq!(cluster.sources("shop_api"), "+shop_api -shop_web");
}

#[tokio::test(start_paused = true)]
async fn wildcard_includes_the_catalog_and_a_secondary_in_another_cluster() {
    let mut cluster = MeshCluster::of(Cluster::federated(), empty_caches());
    cluster.cluster.cached.datacenters.truncate(1);
    let primary = Arc::make_mut(&mut cluster.cluster.cached.datacenters[0]);
    primary.spec.inject.naming = Some(lictor_crds::v1alpha1::Naming::Namespaced);
    cluster
        .servers
        .seed("/v1/catalog/service/shop_vm", json!([{ "Node": "vm", "ServiceMeta": { "k8s-namespace": "shop" } }]));
    cluster.servers.seed("/dc2/v1/catalog/service/shop_alert", json!([{ "Node": "vm" }]));
    cluster.servers.seed("/dc2/v1/catalog/services", json!({ "shop_far": [], "shop_alert": [], "blog_far": [] }));
    cluster.servers.seed("/dc2/v1/operator/service-claims", json!([{ "Service": "shop_job", "Namespace": "shop" }]));
    cluster.apply(ServiceIntentions, "shop/api", &intentions("name: api", ALLOW_ALL));
    tokio::time::advance(std::time::Duration::from_secs(11)).await;
    cluster.sync().await;
    assert_eq!(cluster.sources("shop_api"), "+shop_far +shop_job +shop_vm");
}

#[tokio::test]
async fn new_name_starts_a_pass_and_another_replica_does_not() {
    let cluster = MeshCluster::new(KUBERNETES);
    let mut changes = WorkloadChanges::new(&cluster.caches);
    cluster.start("shop_api");
    assert!(changes.next().now_or_never().is_some());
    cluster.start_with("second", "shop_api", |_| {});
    assert!(changes.next().now_or_never().is_none());
    cluster.expose("shop/api", "api", "[{port: 80}]");
    assert!(changes.next().now_or_never().is_some());
}

#[tokio::test(start_paused = true)]
async fn machine_that_is_named_like_a_namespace_is_not_of_it_until_its_meta_says_so() {
    let mut cluster = MeshCluster::new(KUBERNETES);
    // The servers reject this pod's login, so it claims nothing.
    ["shop_api", "shop_alert"].into_iter().for_each(|service| cluster.start(service));
    cluster.expose("shop/alert", "alert", "[{name: http, port: 80, targetPort: 8080}]");
    cluster.servers.seed("/v1/catalog/service/shop_alert", json!([{ "Node": "vm" }]));
    cluster.apply(ServiceIntentions, "shop/all", &intentions("name: '*'", ALLOW_ALL));
    cluster.apply(ServiceIntentions, "shop/alert", &intentions("name: alert", "{name: api, action: allow}"));
    assert_eq!(cluster.sync().await, ["PUT service-intentions/shop_api"]);
    assert_eq!(cluster.sources("shop_api"), "+shop_api");
    cluster.assert_synced(ServiceIntentions, "shop/alert", "NotPermitted");
    assert!(cluster.condition(ServiceIntentions, "shop/all", "Enforced").starts_with("OutsideService"));

    let shop = Arc::make_mut(cluster.cluster.cached.namespaces.get_mut("shop").unwrap());
    shop.annotations.insert(lictor_crds::policy::INTENTIONS_MODE.to_owned(), "audit".to_owned());
    let of_admin = intentions("name: shop_alert, namespace: service.consul", "{name: ui, action: allow}");
    cluster.apply(ServiceIntentions, "consul/alert", &of_admin);
    cluster.sync().await;
    assert_eq!(cluster.sources("shop_alert"), "+consul_ui");

    let registration = "{node: vm, address: 10.0.0.9, service: {name: alert, namespace: shop, port: 1}}";
    cluster.apply(lictor_crds::policy::Kind::Registration, "alert", registration);
    cluster.sync().await;
    assert_eq!(cluster.sources("shop_api"), "+shop_alert +shop_api -lictor.audit");
    assert_eq!(cluster.protocol("shop_alert"), "http");
}
