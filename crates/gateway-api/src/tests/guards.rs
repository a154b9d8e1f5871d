//! A guard that cannot be applied denies.

use lictor_route_table::Filter;

use super::*;

const TLS: &str = "port: 443, protocol: HTTPS, tls: {certificateRefs: [{name: tls}]}";
const PAY: &str = "name: pay, hostname: pay.shop.test";

/// A Gateway with listeners for all names on 80 and 443, and with `more`. It admits the ListenerSets of `blog`.
fn with_catch_all(cluster: &mut Cluster, more: &str) {
    cluster.put_secret("Secret tls", &key_pair());
    let sets = "allowedListeners: {namespaces: {from: Selector, selector: {matchLabels: {team: blog}}}}";
    let listeners = format!("[{{name: any, {TLS}}}, {{name: web, port: 80, protocol: HTTP}}, {more}]");
    cluster.put("Gateway edge", &format!("{{gatewayClassName: lictor, {sets}, listeners: {listeners}}}"));
}

fn put_set(cluster: &mut Cluster, name: &str, listeners: &str) {
    cluster.put(name, &format!("{{parentRef: {{name: edge, namespace: shop}}, listeners: [{listeners}]}}"));
}

/// The protocol of the one listener that has `pay.shop.test`, if it denies everything, also in a gateway of 0.3.0.
fn withheld(cluster: &Cluster) -> Option<String> {
    let listeners: Vec<_> = cluster.header().listeners.iter().filter(|it| it.hostname == "pay.shop.test").collect();
    let [only] = listeners[..] else { return None };
    (only.is_closed && only.certificates.is_empty() && denies(&only.filters)).then(|| format!("{:?}", only.protocol))
}

fn denies(filters: &[Filter]) -> bool {
    matches!(filters.first(), Some(Filter::Invalid { .. }))
}

#[test]
fn listener_that_cannot_open_withholds_its_hostname() {
    let https = |tls: &str| format!("{{{PAY}, port: 443, protocol: HTTPS, tls: {{{tls}}}}}");
    let tls13 = "options: {api-gateway.consul.hashicorp.com/tls_min_version: TLSv1_3}";
    for (listeners, expected) in [
        (https("certificateRefs: [{name: missing}]"), "Https"),
        (https("certificateRefs: [{name: tls, namespace: admin}]"), "Https"),
        (https("mode: Passthrough"), "Https"),
        (https(&format!("certificateRefs: [{{name: tls}}], {tls13}")), "Https"),
        (format!("{{{PAY}, {TLS}}}, {{name: twin, hostname: pay.shop.test, {TLS}}}"), "Https"),
        (format!("{{{PAY}, port: 80, protocol: HTTP, allowedRoutes: {{kinds: [{{kind: TCPRoute}}]}}}}"), "Http"),
        (format!("{{{PAY}, port: 80, protocol: example.test/other}}"), "Http"),
    ] {
        let mut cluster = Cluster::new();
        with_catch_all(&mut cluster, &listeners);
        assert_eq!(withheld(&cluster).as_deref(), Some(expected), "{listeners}");
        with_catch_all(&mut cluster, "");
        put_set(&mut cluster, "ListenerSet admin/foreign", &listeners);
        assert_eq!(cluster.header().listeners.len(), 2, "a set that is not allowed withholds nothing");
        put_set(&mut cluster, "ListenerSet blog/more", &listeners);
        assert_eq!(withheld(&cluster).as_deref(), Some(expected), "{listeners} in a set");
    }
}

#[test]
fn listener_set_cannot_take_the_hostname_of_a_rejected_listener() {
    let mut cluster = Cluster::new();
    with_catch_all(&mut cluster, &format!("{{{PAY}, port: 443, protocol: HTTPS, tls: {{mode: Passthrough}}}}"));
    cluster.put_secret("Secret blog/tls", &key_pair());
    put_set(&mut cluster, "ListenerSet blog/more", &format!("{{{PAY}, {TLS}}}"));
    assert!(cluster.problems("ListenerSet blog/more", "/listeners/0").contains("HostnameConflict"));
    assert!(withheld(&cluster).is_some());
}

#[test]
fn set_that_does_not_decode_or_exceeds_its_budget_withholds_hostnames_within_a_limit() {
    let mut cluster = Cluster::with_budgets("{listenerPercent: 1}");
    with_catch_all(&mut cluster, "");
    put_set(&mut cluster, "ListenerSet blog/more", &format!("{{{PAY}, port: 80, protocol: HTTP, allowedRoutes: 1}}"));
    assert_eq!(withheld(&cluster).as_deref(), Some("Http"));

    let listeners: String =
        (0..64).map(|at| format!("{{name: n{at}, hostname: n{at}.test, port: 80, protocol: HTTP}},")).collect();
    put_set(&mut cluster, "ListenerSet blog/more", &listeners);
    let listeners = &cluster.header().listeners;
    assert!(listeners.iter().any(|it| it.is_closed) && listeners.len() < 64);
    cluster.assert_mentions("ListenerSet blog/more", "/listeners/63", "another listener may serve its hostname");
}

#[test]
fn access_policy_whose_section_is_missing_denies_its_entire_target() {
    let mut cluster = Cluster::new();
    cluster.route("[{name: renamed}]");
    let denied = |cluster: &Cluster| {
        [&cluster.header().listeners[0].filters, &cluster.web().rules[0].filters].map(|it| denies(it))
    };
    for (target, guard, expected) in [
        ("kind: Gateway, name: edge", "deniedCIDRs: [0.0.0.0/0]", [true, false]),
        ("kind: HTTPRoute, name: web", "deniedCIDRs: [0.0.0.0/0]", [false, true]),
        ("kind: Gateway, name: edge", "maxRequestBody: 1Mi", [false, false]),
    ] {
        cluster
            .put("GatewayTrafficPolicy admin", &format!("{{targetRefs: [{{{target}, sectionName: admin}}], {guard}}}"));
        assert_eq!(denied(&cluster), expected, "{target}, {guard}");
    }
    cluster.put("GatewayPolicy sso", "{targetRef: {kind: Gateway, name: edge, sectionName: admin}}");
    assert_eq!(denied(&cluster), [true, false]);
    cluster.assert_mentions("Gateway edge", "/listeners/0", "GatewayPolicy shop/sso names the section \"admin\"");
}

#[test]
fn policy_without_its_provider_service_or_secret_denies() {
    for guard in [
        "jwt: {providers: [missing]}",
        "basicAuth: {secretRef: {name: missing}}",
        "forwardAuth: {path: /, backendRef: {name: missing, port: 80}}",
        "forwardAuth: {path: /, signInURL: 'https://$host/start', backendRef: {name: api, port: 80}}",
        "externalAuth: {protocol: HTTP, backendRef: {name: missing, port: 80}}",
    ] {
        let mut cluster = Cluster::new();
        cluster.put("GatewayTrafficPolicy all", &format!("{{targetRefs: [{{kind: Gateway, name: edge}}], {guard}}}"));
        assert!(denies(&cluster.header().listeners[0].filters), "{guard}");
    }
}

#[test]
fn unusable_password_file_denies_and_its_error_quotes_nothing() {
    let mut cluster = Cluster::new();
    cluster.route("[{}]");
    cluster.put(
        "GatewayTrafficPolicy staff",
        "{targetRefs: [{kind: HTTPRoute, name: web}], basicAuth: {secretRef: {name: staff}}}",
    );
    let valid = "ann:$apr1$hunter2$J0ssxyiMx.JWrPNkjoapm1\n";
    for (name, users, cause) in [
        ("users", valid, "has no key auth"),
        ("auth", "", "has no user"),
        ("auth", &format!("{valid}bob:hunter2"), "line 2"),
        ("auth", &format!("ann:$2y$31${}", "a".repeat(53)), "cost 12 or less"),
        ("auth", &valid.repeat(500), "exceeds 16384 bytes"),
        ("auth", valid, ""),
    ] {
        cluster.write(&key("Secret staff"), "data", json!({ name: BASE64_STANDARD.encode(users) }));
        cluster.settle();
        assert_eq!(denies(&cluster.web().rules[0].filters), !cause.is_empty());
        cluster.assert_mentions("GatewayTrafficPolicy staff", "/ancestors/0", cause);
        assert!(!format!("{:?}{:?}", cluster.objects, cluster.rows).contains("hunter2"));
    }
    cluster.put("HTTPRoute web", "{parentRefs: [{group: '', kind: Service, name: api}], rules: [{}]}");
    assert!(denies(&cluster.route_in("Service api", "HTTPRoute/shop/web").rules[0].filters));
}
