use std::sync::Arc;

use serde_json::{Value, json};

use super::Verdict::{Allowed, AllowedAtHost, Denied};
use super::*;

fn policy(namespace: &str, spec: &Value) -> Arc<Policy> {
    let written = Spec::parse(spec).unwrap().policy(namespace, "p", namespace == "admin");

    Arc::new(Policy::decode(&written.id, &written.encode()).unwrap())
}

fn selected(own: &[Value], admin: &[Value]) -> Selected {
    let own = Vec::from_iter(own.iter().map(|spec| policy("shop", spec)));
    let admin = Vec::from_iter(admin.iter().map(|spec| policy("admin", spec)));

    Selected::new([&own, &admin], "shop", &["shop_orders".into()])
}

fn names(names: &[&str]) -> Value {
    json!({ "services": ["*"], "allow": [{ "domainNames": names, "ports": [443] }] })
}

fn new_lookup(names: &str) -> Lookup {
    let mut lookup = Lookup::new(names);
    lookup.is_of_service = names.contains(".svc.cluster.local ");
    lookup
}

/// `lookup` and `host` are empty for none.
fn decide(selected: &Selected, address: &str, lookup: &str, host: &str) -> [Verdict; 2] {
    let lookups = Vec::from_iter(Some(new_lookup(lookup)).filter(|_| !lookup.is_empty()));
    let greeting = if host.is_empty() { Greeting::Nameless } else { Greeting::Host(host.into()) };
    let connection = Connection::new(address.parse().unwrap(), &lookups, &greeting);

    [Mode::Enforce, Mode::Audit].map(|mode| selected.decide(connection, mode))
}

/// The examples of NPEP-133.
#[test]
fn wildcard_matches_one_or_more_labels_and_not_the_domain() {
    let exact = selected(&[names(&["Kubernetes.IO."])], &[]);
    let wildcard = selected(&[names(&["*.kubernetes.io"])], &[]);

    for (name, by_exact, by_wildcard) in [
        ("kubernetes.io", Allowed, Denied),
        ("blog.kubernetes.io", Denied, Allowed),
        ("latest.blog.kubernetes.io", Denied, Allowed),
        ("my-kubernetes.io", Denied, Denied),
        ("kubernetes.io.example.com", Denied, Denied),
    ] {
        let verdicts = [&exact, &wildcard].map(|policies| decide(policies, "192.0.2.1:443", name, "")[0]);
        assert_eq!(verdicts, [by_exact, by_wildcard], "{name}");
    }
}

#[test]
fn address_and_stated_host_must_both_be_allowed() {
    let by_network = json!({ "allow": [{ "networks": ["198.51.100.7/24", "169.254.0.0/24"] }] });
    let policies = selected(&[names(&["api.example.com"]), by_network], &[]);
    let service = "db.shop.svc.cluster.local api.example.com";

    for (address, lookup, host, expected) in [
        ("192.0.2.1:443", "api.example.com edge.example.net", "", Allowed),
        ("192.0.2.1:443", "api.example.com edge.example.net", "api.example.com", Allowed),
        ("192.0.2.1:443", "api.example.com edge.example.net", "edge.example.net", Denied),
        ("192.0.2.1:443", "alias.example.org api.example.com", "alias.example.org", Denied),
        ("192.0.2.1:443", "api.example.com", "api", Denied),
        ("192.0.2.1:80", "api.example.com", "", Denied),
        ("192.0.2.1:443", service, "db", Allowed),
        ("192.0.2.1:443", service, "db.shop.svc", Allowed),
        ("192.0.2.1:443", service, "db.sh", Denied),
        ("192.0.2.1:443", "other.com.svc.example.org api.example.com", "other.com", Denied),
        ("192.0.2.1:443", "", "", Denied),
        ("192.0.2.1:443", "", "api.example.com", AllowedAtHost),
        ("192.0.2.1:443", "other.example.com", "api.example.com", Denied),
        ("169.254.1.1:443", "api.example.com", "api.example.com", Denied),
        ("169.254.1.1:443", "api.example.com", "", Denied),
        ("[::ffff:127.0.0.1]:443", "api.example.com", "", Denied),
        ("169.254.0.1:443", "", "", Allowed),
        ("[::ffff:198.51.100.1]:25", "", "other.example.com", Allowed),
    ] {
        assert_eq!(decide(&policies, address, lookup, host), [expected; 2], "{address} {lookup:?} {host:?}");
    }
}

#[test]
fn admin_policy_is_a_ceiling_and_audit_mode_changes_no_verdict() {
    let audited = |mut spec: Value| {
        spec["mode"] = "Audit".into();
        spec
    };
    let (ours, theirs) = (names(&["a.example.com"]), names(&["b.example.com"]));

    for (own, admin, expected) in [
        (vec![], vec![], [Allowed, Allowed]),
        (vec![ours.clone()], vec![theirs.clone()], [Denied, Denied]),
        (vec![theirs.clone()], vec![ours.clone()], [Denied, Denied]),
        (vec![theirs.clone(), ours.clone()], vec![ours.clone()], [Allowed, Allowed]),
        (vec![audited(theirs.clone())], vec![ours.clone()], [Allowed, Denied]),
        (vec![theirs.clone(), audited(ours.clone())], vec![], [Denied, Allowed]),
    ] {
        let verdicts = decide(&selected(&own, &admin), "192.0.2.1:443", "a.example.com", "");
        assert_eq!(verdicts, expected, "{own:?} under {admin:?}");
    }
}

#[test]
fn services_are_selected_under_either_naming() {
    for (namespace, services, expected) in [
        ("shop", json!([]), [true, true, true, false]),
        ("shop", json!(["*"]), [true, true, true, false]),
        ("shop", json!(["Orders"]), [true, true, false, false]),
        ("admin", json!([]), [false; 4]),
        ("admin", json!(["*"]), [true; 4]),
        ("admin", json!(["*.shop"]), [true, true, true, false]),
        ("admin", json!(["orders.blog"]), [false, false, false, true]),
    ] {
        let policy = policy(namespace, &json!({ "services": services }));
        let pods = [("shop", "shop_orders"), ("shop", "orders"), ("shop", "web"), ("blog", "blog_orders")];

        assert_eq!(pods.map(|(namespace, service)| policy.selects(namespace, service)), expected, "{services}");
    }
}

#[test]
fn invalid_spec_is_rejected_with_the_right_form() {
    let name = |name: &str| json!({ "allow": [{ "domainNames": [name] }] });
    let network = |network: &str| json!({ "allow": [{ "networks": [network] }] });

    for (spec, expected) in [
        (name("https://api.example.com"), "spec.allow[0].domainNames[0]: \"https://api.example.com\" is not a domain"),
        (name("*example.com"), "write api.example.com or *.example.com"),
        (name("a.*.example.com"), "write api.example.com"),
        (name("*.com"), "write api.example.com"),
        (name("api.example.com:443"), "without a scheme, a port"),
        (name("*"), "list 0.0.0.0/0"),
        (name("192.0.2.1"), "under networks"),
        (name("x.1a"), "write api.example.com"),
        (name("bücher.example"), "Punycode"),
        (network("192.0.2.1"), "write 192.0.2.0/24"),
        (network("192.0.2.0/33"), "spec.allow[0].networks[0]"),
        (network("192.0.02.0/24"), "is not a CIDR block"),
        (json!({ "allow": [{ "ports": [443] }] }), "spec.allow[0]: has no destination"),
        (json!({ "allow": [{ "networks": ["::/0"], "ports": [0] }] }), "ports[0]: must be from 1 to 65535"),
        (json!({ "services": ["a.b.c"] }), "write orders, orders.shop"),
        (json!({ "services": vec!["a"; 101] }), "the limit is 100"),
        (json!({ "mode": "audit" }), "expected `Enforce` or `Audit`"),
    ] {
        let error = Spec::parse(&spec).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn row_of_a_newer_release_allows_nothing() {
    let row =
        br#"{"services":[{"namespace":"shop","name":"web"}],"mode":"Enforce","allow":[{"hosts":["a.b"],"except":[]}]}"#;
    assert!(Policy::decode("shop/p", row).is_err());

    let closed = Policy::closed_like("shop/p", row);
    assert!(closed.allow.is_empty() && closed.selects("shop", "web") && !closed.selects("shop", "api"));
    assert!(Policy::closed_like("shop/p", b"{").selects("shop", "api"));
}

#[test]
fn destination_is_what_a_policy_would_list() {
    let service = "db.shop.svc.cluster.local db.example.com edge.example.net";

    for (lookup, greeting, expected) in [
        (service, Greeting::Nameless, "db.example.com:443"),
        (service, Greeting::Host("db".into()), "db.example.com:443"),
        (service, Greeting::Host("www.example.com".into()), "www.example.com:443"),
        (service, Greeting::Host("backend".into()), "192.0.2.1:443"),
        (service, Greeting::Invalid, "192.0.2.1:443"),
    ] {
        let lookups = [new_lookup(lookup)];
        assert_eq!(Connection::new("192.0.2.1:443".parse().unwrap(), &lookups, &greeting).destination(), expected);
    }
}

#[test]
fn listing_each_reported_destination_allows_the_connection() {
    let lookups = [new_lookup("origin.example.com")];
    let greeting = Greeting::Host("www.example.com".into());
    let connection = Connection::new("192.0.2.1:443".parse().unwrap(), &lookups, &greeting);

    assert_eq!(Selected::default().destination(connection), "www.example.com:443");

    let first = selected(&[names(&["www.example.com"])], &[]);
    assert_eq!(first.destination(connection), "origin.example.com:443");
    assert!(first.explain(connection, Mode::Enforce).contains("allows origin.example.com:443, which was dialled for"));

    let second = selected(&[names(&["www.example.com", "origin.example.com"])], &[]);
    assert_eq!(second.decide(connection, Mode::Enforce), Allowed);

    let link_local = Connection::new("169.254.1.1:443".parse().unwrap(), &lookups, &greeting);
    assert_eq!(second.destination(link_local), "169.254.1.1:443");
}

#[test]
fn stored_row_does_not_change() {
    let spec =
        json!({ "allow": [{ "domainNames": ["a.example", "*.b.example"], "networks": ["::1/128"], "ports": [1] }] });
    let rule = json!({ "hosts": ["a.example"], "suffixes": [".b.example"], "networks": ["::1/128"], "ports": [1] });
    let row = json!({ "services": [{ "namespace": "shop", "name": "*" }], "mode": "Enforce", "allow": [rule] });

    assert_eq!(policy("shop", &spec).encode(), row.to_string().as_bytes());
    assert!(scope("shop").prefix().starts_with(KEY_PREFIX) && scope(ADMIN_SCOPE).owner().is_some());
}
