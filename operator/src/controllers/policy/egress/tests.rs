use std::collections::BTreeSet;
use std::sync::Arc;

use lictor_crds::policy::Kind::EgressPolicy;
use lictor_route_table::egress::{Mode, Policy};
use serde_json::json;

use super::super::testing::{Cluster, empty_caches, path};
use super::super::workloads::Workloads;
use super::effect::{Pods, Sidecars};
use super::plan::{self, Plan, Rows};
use crate::k8s::cache::{CachedPod, slices};

const ORDERS: &str = "lictor/routes/service/_egress/shop/policy/shop/orders";
const VALID: &str = "{services: [orders], allow: [{domainNames: [api.example.com]}]}";

/// Plans one pass, and stores its rows. Returns the problem of each resource that has one.
fn sync(cluster: &Cluster, stored: &mut Rows) -> Vec<String> {
    let snapshot = cluster.snapshot();
    let plan = Plan::new(&snapshot, &snapshot.datacenters[0], stored);
    let problems = plan.decisions.iter().filter_map(|decision| decision.policy.as_ref().err());
    let problems = problems.map(|problem| format!("{:?}: {}", problem.reason, problem.message)).collect();

    *stored = plan::with_headers(plan.rows);
    problems
}

fn policy(stored: &Rows, key: &str) -> Policy {
    plan::decode(&stored[key]).unwrap()
}

/// A spec with this many hundred names.
fn large(hundreds: usize) -> String {
    let rule = |rule| json!({ "domainNames": Vec::from_iter((0..100).map(|name| format!("{name}.{rule}.example"))) });

    json!({ "allow": Vec::from_iter((0..hundreds).map(rule)) }).to_string()
}

#[tokio::test]
async fn invalid_policy_retains_its_row_or_allows_nothing() {
    for naming in ["{}", "{inject: {naming: Namespaced}}"] {
        let cluster = Cluster::new(naming);
        let mut stored = Rows::new();

        for (spec, selects_others, mode) in [
            ("{services: [orders], allow: [{domainNames: ['https://a.example']}]}", false, Mode::Enforce),
            ("{services: [a.b.c], mode: Audit}", true, Mode::Audit),
            ("{services: [orders], mode: audit}", false, Mode::Enforce),
            ("{services: [orders, web.blog], allow: [{networks: ['::/0']}]}", false, Mode::Enforce),
        ] {
            stored.clear();
            cluster.apply(EgressPolicy, "shop/orders", spec);
            assert!(sync(&cluster, &mut stored)[0].ends_with("allows nothing"), "{spec}");

            let closed = policy(&stored, ORDERS);
            assert!(closed.selects("shop", "orders") && closed.allow.is_empty(), "{spec}");
            assert_eq!((closed.selects("shop", "web"), closed.mode), (selects_others, mode), "{spec}");
        }

        cluster.apply(EgressPolicy, "shop/orders", VALID);
        assert_eq!(sync(&cluster, &mut stored), [""; 0]);
        cluster.apply(EgressPolicy, "shop/orders", "{allow: [{ports: [1]}]}");
        assert!(sync(&cluster, &mut stored)[0].ends_with("the previous spec still applies"));
        assert_eq!(policy(&stored, ORDERS).destinations(), 1);
    }
}

#[tokio::test]
async fn only_an_admin_namespace_selects_another() {
    let cluster = Cluster::new("{config: {trust: Any}}");
    let mut stored = Rows::new();
    for namespace in ["blog", "consul", "other"] {
        cluster.apply(EgressPolicy, &format!("{namespace}/orders"), "{services: [orders.shop]}");
    }

    let problems = sync(&cluster, &mut stored);

    assert!(problems[0].starts_with("NotPermitted: selecting the namespace \"shop\" is reserved"), "{problems:?}");
    assert!(problems[1].contains("is not a member"), "{problems:?}");
    assert_eq!(plan::scopes(&stored), ["_admin", "blog"]);
}

#[tokio::test]
async fn budget_rejects_the_change_that_exceeds_it() {
    let cluster = Cluster::new("{}");
    let mut stored = Rows::new();
    for id in ["shop/orders", "shop/web", "blog/web"] {
        cluster.apply(EgressPolicy, id, &large(5));
    }
    assert_eq!(sync(&cluster, &mut stored), [""; 0]);

    cluster.apply(EgressPolicy, "shop/orders", &large(6));
    let problems = sync(&cluster, &mut stored);
    assert!(problems.len() == 1 && problems[0].starts_with("BudgetExceeded: the namespace's"), "{problems:?}");
    assert_eq!(policy(&stored, ORDERS).destinations(), 500);

    cluster.api.lose(&path(EgressPolicy, "shop/web"));
    assert_eq!(sync(&cluster, &mut stored), [""; 0]);
    assert_eq!(policy(&stored, ORDERS).destinations(), 600);
}

#[tokio::test]
async fn header_is_written_last_and_deleted_first() {
    let cluster = Cluster::new("{}");
    let mut stored = Rows::new();
    cluster.apply(EgressPolicy, "shop/orders", VALID);
    sync(&cluster, &mut stored);

    let is_header = |changes: Vec<(String, _)>| Vec::from_iter(changes.iter().map(|(key, _)| key.ends_with("/header")));
    assert_eq!(is_header(plan::changes(&Rows::new(), &stored)), [false, true]);
    assert_eq!(is_header(plan::changes(&stored, &Rows::new())), [true, false]);
    assert_eq!(plan::changes(&stored, &stored), []);
    assert_eq!(Plan::default().orphans(&stored), [(&ORDERS.to_owned(), "shop/orders")]);
}

/// The reason and the message of `Enforced`, or nothing if it is true. `uids` are those of the pods of a Service.
fn enforced(spec: &str, pod: CachedPod, sidecars: &Sidecars, uids: &[&str]) -> String {
    let cluster = Cluster::new("{}");
    cluster.apply(EgressPolicy, "shop/orders", spec);
    let snapshot = cluster.snapshot();
    let datacenter = &snapshot.datacenters[0];
    let policy = Plan::new(&snapshot, datacenter, &Rows::new()).decisions.remove(0).policy.unwrap();

    let caches = empty_caches();
    caches.pods.seed("shop", "orders-1", Some(pod));
    let mut workloads = Workloads::default();
    workloads.update(&caches, &snapshot, datacenter, std::iter::empty()).unwrap();

    let slices = Vec::from_iter(uids.iter().map(|uid| {
        let labels = json!({
            "kubernetes.io/service-name": "orders",
            "endpointslice.kubernetes.io/managed-by": "endpointslice-controller.k8s.io",
        });
        let endpoint = json!({ "addresses": ["10.0.0.1"], "targetRef": { "kind": "Pod", "uid": uid } });
        let slice =
            json!({ "metadata": { "namespace": "shop", "labels": labels }, "addressType": "IPv4", "endpoints": [endpoint] });
        Arc::new(slices::trim(&serde_json::from_value(slice).unwrap()).unwrap())
    }));

    let result = Pods::new(&caches, datacenter, &workloads, &slices, sidecars).check(&policy);
    result.err().map(|problem| format!("{:?}: {}", problem.reason, problem.message)).unwrap_or_default()
}

#[tokio::test]
async fn enforced_names_the_pod_that_cannot_apply_the_policy() {
    let pod = CachedPod {
        namespace: "shop".into(),
        name: "orders-1".into(),
        uid: "own".into(),
        identity: Some("orders".into()),
        datacenter: Some(("consul".into(), "dc1".into())),
        is_injected: true,
        is_transparent: true,
        redirects_dns: true,
        has_registered: true,
        ..CachedPod::default()
    };
    let ids = BTreeSet::from(["shop/orders-1".to_owned()]);
    let of_pod = |pod| enforced(VALID, pod, &Sidecars::default(), &[]);
    let of_spec = |spec| enforced(spec, pod.clone(), &Sidecars::default(), &[]);
    let of_sidecars = |sidecars| enforced(VALID, pod.clone(), &sidecars, &[]);
    let of_service = |uids| enforced(VALID, pod.clone(), &Sidecars::default(), uids);

    assert_eq!(of_service(&["own"]), "");
    for (condition, expected) in [
        (of_service(&["own", "plain"]), "Bypassed: Service shop/orders also has pods without a sidecar"),
        (of_sidecars(Sidecars { old: ids.clone(), ..Sidecars::default() }), "OldSidecar: sidecars of 0.6.0"),
        (of_sidecars(Sidecars { silent: ids, ..Sidecars::default() }), "Disconnected: shop/orders-1: the sidecar"),
        (of_pod(CachedPod { is_transparent: false, ..pod.clone() }), "Bypassed: pod shop/orders-1 is not transparent"),
        (of_pod(CachedPod { outbound_exclusion: Some("uids"), ..pod.clone() }), "Bypassed: pod shop/orders-1 excludes"),
        (of_pod(CachedPod { redirects_dns: false, ..pod.clone() }), "DnsNotRedirected"),
        (of_spec("{services: [odrers]}"), "has the service odrers.shop; the nearest is orders.shop"),
        (of_spec("{mode: Audit}"), "Audit"),
    ] {
        assert!(condition.contains(expected), "{condition:?} lacks {expected:?}");
    }
}
