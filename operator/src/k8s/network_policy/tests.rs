//! The verdicts follow the examples of the API's documentation. The Kubernetes twin compares them with a real enforcer.

use super::*;

fn labels(pairs: &[(&str, &str)]) -> Labels {
    pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
}

fn database() -> CachedPod {
    CachedPod {
        namespace: "shop".into(),
        labels: labels(&[("app", "db")]),
        services: vec![("shop_db".into(), 5432)],
        named_ports: vec![("sql".into(), 5432)],
        is_transparent: true,
        ..CachedPod::default()
    }
}

fn endpoint(namespace: &str, app: &str, address: Option<&str>) -> Endpoint {
    Endpoint {
        namespace: namespace.into(),
        namespace_labels: labels(&[(NAMESPACE_NAME, namespace)]),
        labels: labels(&[("app", app)]),
        address: address.map(|address| address.parse().unwrap()),
        named_ports: Vec::new(),
    }
}

fn policy(direction: &str, rules: &Value) -> NetworkPolicy {
    let spec = json!({"podSelector": {"matchLabels": {"app": "db"}}, "policyTypes": [direction], direction.to_lowercase(): rules});
    serde_json::from_value(json!({"metadata": {"namespace": "shop", "name": "db"}, "spec": spec})).unwrap()
}

#[test]
fn rule_admits_its_peers_at_its_ports() {
    let own = Endpoint::from_cached(&database(), &Labels::new());
    let callers = [("shop", "orders", "10.0.0.1"), ("shop", "ads", "10.0.1.1"), ("blog", "orders", "10.1.0.1")];
    let orders = json!({"matchLabels": {"app": "orders"}});

    for (rules, expected) in [
        (json!([]), "---"),
        (json!([{}]), "+++"),
        (json!([{"from": [{"podSelector": orders}]}]), "+--"),
        (json!([{"from": [{"podSelector": orders, "namespaceSelector": {}}]}]), "+-+"),
        (
            json!([{"from": [{"podSelector": orders}, {"namespaceSelector": {"matchLabels": {NAMESPACE_NAME: "blog"}}}]}]),
            "+-+",
        ),
        (json!([{"from": [{"ipBlock": {"cidr": "10.0.0.0/16", "except": ["10.0.0.0/24"]}}]}]), "-+-"),
        (json!([{"ports": [{"port": "sql"}]}]), "+++"),
        (json!([{"ports": [{"port": "http"}, {"port": 5432, "protocol": "UDP"}]}]), "---"),
        (json!([{"ports": [{"port": 5000, "endPort": 5432}]}]), "+++"),
        (json!([{"ports": [{"port": 5000, "endPort": 5431}]}]), "---"),
    ] {
        let policies = [policy("Ingress", &rules)];
        let ingress = Isolation::new(&policies, &own, Direction::Ingress);
        let verdicts =
            callers.map(
                |(namespace, app, address)| {
                    if ingress.admits(&endpoint(namespace, app, Some(address)), 5432) { '+' } else { '-' }
                },
            );

        assert_eq!(String::from_iter(verdicts), expected, "{rules}");
        assert!(Isolation::new(&policies, &own, Direction::Egress).admits(&own, 1), "it has no such type");
    }
}

#[test]
fn egress_policy_needs_the_servers_and_dns() {
    let own = Endpoint::from_cached(&database(), &Labels::new());
    let servers = endpoint("consul", "server", None);
    let missing = |rules: &Value| missing_egress(&[policy("Egress", rules)], &own, &servers);

    let both = missing(&json!([]));
    assert_eq!(both.len(), 2);
    assert!(both[0].note().starts_with("the NetworkPolicy db blocks the sidecar's connection to the servers: add"));
    assert_eq!(missing(&json!([both[1].rule])), both[..1]);
    assert_eq!(missing(&json!([both[0].rule, both[1].rule])), []);

    // The servers' addresses are unknown.
    assert_eq!(missing(&json!([{"to": [{"ipBlock": {"cidr": "10.0.0.0/8"}}]}])), []);
}

#[test]
fn ingress_rule_is_needed_for_merged_metrics_and_for_a_port_that_is_not_redirected() {
    let from = json!([{"podSelector": {"matchLabels": {"app": "orders"}}}]);
    let written = json!({"from": from, "ports": [{"port": 5432}, {"port": 9187}]});
    let missing = |pod: &CachedPod, rules: &Value| {
        let own = Endpoint::from_cached(pod, &Labels::new());
        Vec::from_iter(missing_ingress(&[policy("Ingress", rules)], pod, &own).into_iter().map(|missing| missing.rule))
    };
    assert!(missing(&database(), &json!([written])).is_empty());

    for (pod, port) in [
        (CachedPod { merged_metrics: Some((20200, 9187)), ..database() }, 20200),
        (CachedPod { is_transparent: false, ..database() }, 20000),
        (CachedPod { unredirected_ports: vec![5432], ..database() }, 20000),
    ] {
        let rule = json!({"from": from, "ports": [{"port": port}]});
        assert_eq!(missing(&pod, &json!([written])), std::slice::from_ref(&rule));
        assert!(missing(&pod, &json!([written, rule])).is_empty());
        assert!(missing(&pod, &json!([])).is_empty(), "nothing reaches the application either");
    }
}
