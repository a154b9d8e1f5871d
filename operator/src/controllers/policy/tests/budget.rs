//! One namespace's config entries leave room for the others.

use lictor_crds::policy::Kind::{ServiceDefaults, ServiceResolver, ServiceRouter, ServiceSplitter};
use serde_json::{Value, json};

use super::STORED;
use super::cluster::{KUBERNETES, MeshCluster};
use crate::controllers::policy::testing::path;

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
