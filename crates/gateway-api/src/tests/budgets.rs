//! One namespace's routes and listeners leave room for the others.

use serde_json::{Value, json};

use super::{Cluster, endpoints, key, yaml};
use crate::Reference;

const PARENT: &str = "/parents/0";
const EDGE: &str = "{name: edge, namespace: shop}";
const EXCEEDED: &str = "Accepted=False/BudgetExceeded";

/// Each expression counts 0.8 MiB.
fn route(parent: &str, expressions: usize) -> String {
    let path =
        |number| json!({ "path": { "type": "RegularExpression", "value": format!(r"/p{number}/[\pL\pN-]{{1,12}}") } });
    json!({ "parentRefs": [yaml(parent)], "rules": [{ "matches": Value::from_iter((0..expressions).map(path)) }] })
        .to_string()
}

#[test]
fn only_the_route_that_exceeds_the_budget_is_rejected() {
    for (parent, scope, value) in [
        (EDGE, "Gateway edge", "gatewayMiB"),
        ("{group: '', kind: Service, name: api, namespace: shop}", "Service api", "sidecarMiB"),
    ] {
        let mut cluster = Cluster::with_budgets(&format!("{{{value}: 1}}"));
        let routes = [("blog/z", 1), ("blog/a", 1), ("blog/small", 0), ("shop/a", 1), ("admin/a", 2)];
        for (name, expressions) in routes {
            cluster.put(&format!("HTTPRoute {name}"), &route(parent, expressions));
        }
        let problems = routes.map(|(name, _)| cluster.problems(&format!("HTTPRoute {name}"), PARENT));
        assert_eq!(problems, ["", EXCEEDED, "", "", ""]);
        cluster.assert_mentions("HTTPRoute blog/a", PARENT, value);
        assert!(cluster.row(scope, "route/HTTPRoute/blog/a").is_none());
        cluster.delete("HTTPRoute blog/z");
        assert!(cluster.row(scope, "route/HTTPRoute/blog/a").is_some());
    }
}

#[test]
fn default_admits_5000_ordinary_routes_but_not_256_large_expressions() {
    let mut cluster = Cluster::new();
    cluster.put("HTTPRoute large", &route(EDGE, 256));
    assert_eq!(cluster.problems("HTTPRoute large", PARENT), EXCEEDED);
    for name in (0..5_000).map(|number| format!("service-{number}")) {
        cluster.write(&key(&format!("Service {name}")), "spec", json!({ "ports": [{ "port": 80 }] }));
        let rule =
            |path| json!({ "matches": [{ "path": { "value": path } }], "backendRefs": [{ "name": name, "port": 80 }] });
        let spec =
            json!({ "parentRefs": [{ "name": "edge" }], "hostnames": [name], "rules": [rule("/api"), rule("/")] });
        cluster.write(&key(&format!("HTTPRoute {name}")), "spec", spec);
    }
    assert_eq!(cluster.model.take_changes().rows[&key("Gateway edge")].len(), 10_000);
}

#[test]
fn endpoints_count_once_for_each_backend() {
    let mut cluster = Cluster::with_budgets("{gatewayMiB: 1}");
    let routes = [("HTTPRoute a", 80), ("HTTPRoute b", 80), ("HTTPRoute c", 90)];
    for (name, port) in routes {
        cluster
            .put(name, &format!("{{parentRefs: [{EDGE}], rules: [{{backendRefs: [{{name: api, port: {port}}}]}}]}}"));
    }
    for (pods, expected) in [(1_000, ["", "", EXCEEDED]), (2_000, [EXCEEDED; 3]), (10, [""; 3])] {
        let addresses = Vec::from_iter((0..pods).map(|it| format!("10.0.{}.{}", it / 256, it % 256))).join(" ");
        cluster.model.set_endpoints(&key("Service api"), Some(endpoints(&[("", &addresses)])));
        cluster.settle();
        assert_eq!(routes.map(|(name, _)| cluster.problems(name, PARENT)), expected);
        assert!(cluster.references.contains(&Reference::Endpoints(key("Service api"))));
    }
}

#[test]
fn listeners_of_one_namespace_have_a_share_of_the_gateway() {
    let mut cluster = Cluster::with_budgets("{listenerPercent: 1}");
    cluster.put("Gateway edge", "{gatewayClassName: lictor, allowedListeners: {namespaces: {from: All}}}");
    for (namespace, expected) in [("blog", "BudgetExceeded"), ("other", "BudgetExceeded"), ("shop", "Accepted")] {
        let listener = |it| json!({ "name": format!("l{it}"), "port": 80, "protocol": "HTTP", "hostname": format!("{it}.{namespace}") });
        let name = format!("ListenerSet {namespace}/more");
        cluster.put(
            &name,
            &json!({ "parentRef": yaml(EDGE), "listeners": Value::from_iter((0..64).map(listener)) }).to_string(),
        );
        let reasons = [0, 63].map(|at| cluster.status(&name, &format!("/listeners/{at}/conditions/0/reason")));
        assert_eq!(reasons, ["Accepted", expected]);
    }
}
