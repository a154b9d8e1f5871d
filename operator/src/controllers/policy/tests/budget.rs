//! One namespace's config entries leave room for the others.

use lictor_crds::policy::Kind::{ServiceDefaults, ServiceIntentions, ServiceResolver, ServiceRouter, ServiceSplitter};
use lictor_proxy_config::guards::EXT_AUTHZ;
use lictor_types::policy::CLOSED_EXTENSION;
use serde_json::{Value, json};

use super::STORED;
use super::cluster::{KUBERNETES, MeshCluster, intentions};
use crate::controllers::policy::testing::path;
use crate::k8s::cluster;

const EXCEEDED: &str = "BudgetExceeded";

fn ring(mib: u32) -> String {
    format!("loadBalancer: {{policy: ring_hash, ringHashConfig: {{minimumRingSize: {}}}}}", mib * 32 * 1024)
}

#[tokio::test]
async fn only_what_exceeds_the_budget_is_rejected_and_a_bad_update_frees_nothing() {
    let mut cluster = MeshCluster::new(KUBERNETES);
    let resolvers = [
        ("blog/z", 20, STORED),
        ("blog/a", 20, EXCEEDED),
        ("blog/b", 1, STORED),
        ("shop/a", 20, STORED),
        ("consul/a", 99, STORED),
    ];
    for (id, mib, _) in resolvers {
        cluster.apply(ServiceResolver, id, &ring(mib));
    }
    cluster.sync().await;
    for (id, _, expected) in resolvers {
        cluster.assert_synced(ServiceResolver, id, expected);
    }
    for update in ["connectTimeout: never", &ring(40)] {
        cluster.apply(ServiceResolver, "blog/z", update);
        assert_eq!(cluster.sync().await, [""; 0]);
    }
    cluster.api.lose(&path(ServiceResolver, "blog/z"));
    cluster.sync().await;
    cluster.assert_synced(ServiceResolver, "blog/a", STORED);
}

#[tokio::test]
async fn expressions_count_and_so_does_each_chain_that_leads_to_an_entry() {
    let mut cluster = MeshCluster::new(KUBERNETES);
    cluster.apply(ServiceResolver, "blog/ring", &ring(20));
    cluster.apply(ServiceDefaults, "blog/web", "protocol: http");
    let route = |number| json!({ "match": { "http": { "pathRegex": format!(r"/p{number}/[\pL\pN-]{{1,12}}") } } });
    let expressions = json!({ "routes": Value::from_iter((0..20).map(route)) }).to_string();
    for (kind, spec) in [
        (ServiceRouter, expressions.as_str()),
        (ServiceRouter, "routes: [{destination: {service: ring}}]"),
        (ServiceSplitter, "splits: [{weight: 100, service: ring}]"),
        (ServiceResolver, "redirect: {service: ring}"),
        (ServiceResolver, &format!("{}\nfailover: {{'*': {{datacenters: [a, b]}}}}", ring(5))),
    ] {
        cluster.apply(kind, "blog/web", spec);
        cluster.sync().await;
        cluster.assert_synced(kind, "blog/web", EXCEEDED);
        cluster.api.lose(&path(kind, "blog/web"));
    }
}

/// A cluster in which a namespace may use 1 MiB.
fn with_small_budget() -> MeshCluster {
    let mut small = cluster::Cluster::default();
    small.budgets.config_entries_mib = 1;
    cluster::OF_TEST.set(Some(Box::leak(Box::new(small))));

    MeshCluster::new(KUBERNETES)
}

/// An authorizer with a path of this length, which costs eight times as much.
fn authorizer(path_length: usize) -> String {
    format!("{{protocol: http, externalAuth: {{service: opa, pathPrefix: /{}}}}}", "a".repeat(path_length))
}

fn extensions(cluster: &MeshCluster) -> Vec<Value> {
    let entry = cluster.servers.entry("/v1/config/service-defaults/shop_api");
    entry["EnvoyExtensions"].as_array().into_iter().flatten().map(|extension| extension["Name"].clone()).collect()
}

#[tokio::test]
async fn rejected_routes_hold_up_neither_a_restriction_nor_a_route_that_fits() {
    let mut cluster = with_small_budget();
    for number in 0..12 {
        cluster.apply(ServiceResolver, &format!("shop/maglev-{number}"), "loadBalancer: {policy: maglev}");
    }
    cluster.apply(ServiceResolver, "shop/small", "connectTimeout: 1s");
    // More than the routes have left.
    cluster.apply(ServiceDefaults, "shop/api", &authorizer(50_000));

    cluster.sync().await;

    cluster.assert_synced(ServiceResolver, "shop/maglev-2", STORED);
    cluster.assert_synced(ServiceResolver, "shop/maglev-3", EXCEEDED);
    cluster.assert_synced(ServiceResolver, "shop/small", STORED);
    cluster.assert_synced(ServiceDefaults, "shop/api", STORED);
    assert_eq!(extensions(&cluster), [EXT_AUTHZ]);
}

#[tokio::test]
async fn guard_that_exceeds_the_budget_closes_its_service_until_it_fits() {
    let mut cluster = with_small_budget();
    cluster.apply(ServiceDefaults, "shop/api", "protocol: http");
    cluster.sync().await;

    cluster.apply(ServiceDefaults, "shop/api", &authorizer(200_000));
    cluster.sync().await;
    let synced = cluster.condition(ServiceDefaults, "shop/api", "Synced");
    assert!(synced.starts_with(EXCEEDED) && synced.ends_with("all calls of the service are denied"), "{synced}");
    assert_eq!(extensions(&cluster), [CLOSED_EXTENSION]);
    assert_eq!(cluster.protocol("shop_api"), "http");

    cluster.apply(ServiceDefaults, "shop/api", &authorizer(1));
    cluster.sync().await;
    assert_eq!(extensions(&cluster), [EXT_AUTHZ]);
}

#[tokio::test]
async fn intentions_that_exceed_the_budget_allow_only_the_unchanged_sources() {
    let mut cluster = with_small_budget();
    let (web, db) = ("{name: web, action: allow}", "{name: db, action: allow}");
    cluster.apply(ServiceIntentions, "shop/api", &intentions("name: api", &format!("{web}, {db}")));
    cluster.apply(ServiceDefaults, "shop/large", &authorizer(120_000));
    cluster.sync().await;

    let denied =
        (0..1000).map(|number| format!("{{name: caller-{number}, action: deny, description: {}}}", "a".repeat(200)));
    let sources = format!("{web}, {}", Vec::from_iter(denied).join(", "));
    cluster.apply(ServiceIntentions, "shop/api", &intentions("name: api", &sources));
    cluster.sync().await;

    cluster.assert_synced(ServiceIntentions, "shop/api", EXCEEDED);
    assert_eq!(cluster.sources("shop_api"), "+shop_web -*");
}
