//! GatewayTrafficPolicy, and consul-k8s' filters and policy.

use std::time::Duration;

use lictor_route_table::Filter;
use serde_json::json;

use super::{Cluster, member};
use crate::Namespace;

const POLICY: &str = "GatewayTrafficPolicy limits";

fn types(filters: &[Filter]) -> String {
    filters.iter().map(|it| json!(it)["type"].as_str().unwrap().to_owned()).collect::<Vec<_>>().join(" ")
}

fn extension(kind: &str) -> String {
    format!("{{type: ExtensionRef, extensionRef: {{group: consul.hashicorp.com, kind: {kind}, name: x}}}}")
}

#[test]
fn traffic_policies_apply_in_a_fixed_order_to_their_sections() {
    let mut cluster = Cluster::new();
    cluster.model.set_jwt_provider("dc1", "okta", Some(json!({ "Name": "okta" })));
    cluster.listen("[{name: web, port: 80, protocol: HTTP}, {name: raw, port: 81, protocol: TCP}]");
    cluster.route("[{name: admin, filters: [{type: CORS, cors: {}}]}, {}]");
    let targets = "targetRefs: [{kind: Gateway, name: edge}, {kind: HTTPRoute, name: web, sectionName: admin}]";
    let auth = "externalAuth: {protocol: GRPC, backendRef: {name: api, port: 90}}";
    cluster.put("GatewayTrafficPolicy auth", &format!("{{{targets}, jwt: {{providers: [okta]}}, {auth}}}"));
    cluster.put(
        POLICY,
        &format!("{{{targets}, deniedCIDRs: [10.0.0.0/8], rateLimit: {{requests: 5}}, maxRequestBody: 2Ki}}"),
    );
    let all = "AddressList RateLimit MaxRequestBody Jwt ExternalAuth";
    let (listeners, rules) = (&cluster.header().listeners, &cluster.web().rules);
    assert_eq!([types(&listeners[0].filters), types(&listeners[1].filters)], [all, all]);
    assert_eq!([types(&rules[0].filters), types(&rules[1].filters)], [format!("{all} Cors"), String::new()]);
    assert_eq!(rules[0].filters[2], Filter::MaxRequestBody { bytes: 2048 });
    assert_ne!(rules[0].filters[1], listeners[0].filters[1], "each target has its own buckets");
    assert_eq!(cluster.problems(POLICY, "/ancestors/0") + &cluster.problems(POLICY, "/ancestors/1"), "");
    cluster.assert_mentions(POLICY, "/ancestors/0", "jwt and externalAuth close every connection");
    cluster.delete("HTTPRoute web");
    assert_eq!(cluster.problems(POLICY, "/ancestors/1"), "Accepted=False/TargetNotFound");
    assert_eq!(cluster.row_names("Gateway edge"), ["backend/Service/shop/api/90", "header"]);
}

#[test]
fn invalid_traffic_policy_fails_its_targets() {
    let mut cluster = Cluster::new();
    cluster.route("[{}]");
    for (fault, field) in [
        ("allowedCIDRs: [10.0.0.1]", "spec.allowedCIDRs"),
        ("rateLimit: {requests: 0}", "spec.rateLimit.requests"),
        ("rateLimit: {requests: -1}", "spec.rateLimit.requests"),
        ("rateLimit: {requests: 1, by: Header}", "spec.rateLimit.by"),
        ("maxRequestBody: 1TB", "spec.maxRequestBody"),
        ("jwt: {providers: [none]}", "spec.jwt.providers"),
        (
            "externalAuth: {protocol: HTTP, backendRef: {name: posts, namespace: blog, port: 80}}",
            "spec.externalAuth.backendRef",
        ),
    ] {
        cluster.put(POLICY, &format!("{{targetRefs: [{{kind: HTTPRoute, name: web}}], {fault}}}"));
        assert_eq!(types(&cluster.web().rules[0].filters), "Invalid", "{fault}");
        assert_eq!(cluster.problems(POLICY, "/ancestors/0"), "Accepted=False/Invalid");
        cluster.assert_mentions(POLICY, "/ancestors/0", field);
        assert_eq!(cluster.problems("HTTPRoute web", "/parents/0"), "ResolvedRefs=False/InvalidPolicy");
    }
}

#[test]
fn consul_filters_set_retries_and_timeouts_or_fail_the_rule() {
    let mut cluster = Cluster::new();
    cluster.route(&format!("[{{filters: [{}, {}]}}]", extension("RouteRetryFilter"), extension("RouteTimeoutFilter")));
    assert_eq!(types(&cluster.web().rules[0].filters), "Invalid Invalid");
    cluster.put("RouteRetryFilter x", "{numRetries: 2, retryOn: [5xx], retryOnConnectFailure: true}");
    cluster.put("RouteTimeoutFilter x", "{requestTimeout: 3s, idleTimeout: 0s}");
    let rule = &cluster.web().rules[0];
    assert_eq!(rule.retry.as_ref().unwrap().conditions, ["5xx", "connect-failure"]);
    assert_eq!((rule.request_timeout, rule.idle_timeout, rule.filters.len()), (Some(Duration::from_secs(3)), None, 0));

    cluster.put("RouteAuthFilter x", "{extAuthz: {}}");
    for (kind, reason) in [("RouteExtProc", "InvalidKind"), ("RouteAuthFilter", "InvalidPolicy")] {
        cluster.route(&format!("[{{filters: [{}]}}]", extension(kind)));
        assert_eq!(types(&cluster.web().rules[0].filters), "Invalid");
        assert_eq!(cluster.problems("HTTPRoute web", "/parents/0"), format!("ResolvedRefs=False/{reason}"));
    }
}

#[test]
fn auth_filter_lies_between_the_default_and_the_override_of_its_listener() {
    let mut cluster = Cluster::new();
    cluster.model.set_namespace("shop", Some(Namespace { serves_consul_class: true, ..member("shop") }));
    for name in ["a", "b"] {
        cluster.model.set_jwt_provider("dc1", name, Some(json!({ "Name": name })));
    }
    let jwt = |providers: &[&str], value: &str| {
        let provider = |name: &&str| json!({ "name": name, "verifyClaims": [{ "path": ["role"], "value": value }] });
        json!({ "jwt": { "providers": providers.iter().map(provider).collect::<Vec<_>>() } })
    };
    cluster.listen("[{name: open, port: 80, protocol: HTTP}, {name: closed, port: 81, protocol: HTTP}]");
    let target = json!({ "group": "gateway.networking.k8s.io/v1beta1", "kind": "Gateway", "name": "edge", "sectionName": "closed" });
    let policy = json!({ "targetRef": target, "default": jwt(&["a"], "default"), "override": jwt(&["b"], "override") });
    cluster.put("GatewayPolicy first", &policy.to_string());
    cluster.put("GatewayPolicy again", &policy.to_string());
    cluster.put("RouteAuthFilter x", &jwt(&["a", "b"], "route").to_string());
    cluster.route(&format!("[{{filters: [{}]}}, {{}}]", extension("RouteAuthFilter")));
    let claims = |id: &str, rule: usize| {
        let route = cluster.route_in("Gateway edge", id);
        let values = route.rules[rule].filters.iter().flat_map(|it| match it {
            Filter::Jwt(jwt) => jwt.claims.iter().map(|it| format!(" {}={}", it.provider, it.value)),
            other => panic!("{other:?}"),
        });
        route.attachments[0].listener.clone() + &values.collect::<String>()
    };
    assert_eq!([0, 1].map(|rule| claims("HTTPRoute/shop/web", rule)), ["open a=route b=route", "open"]);
    let closed = [0, 1].map(|rule| claims("HTTPRoute/shop/web/2", rule));
    assert_eq!(closed, ["closed a=route b=override", "closed a=default b=override"]);
    let problems =
        ["GatewayPolicy first", "GatewayPolicy again", "RouteAuthFilter x"].map(|it| cluster.problems(it, ""));
    assert_eq!(problems, ["", "Accepted=False/Conflicted", ""]);
}
