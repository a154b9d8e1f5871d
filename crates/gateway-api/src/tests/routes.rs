//! Attachment to Gateways and Services, and the translation of rules.

use std::time::Duration;

use lictor_route_table::Filter;
use serde_json::json;

use super::{Cluster, key};

const EDGE: &str = "Gateway edge";
const WEB: &str = "HTTPRoute web";
const FIRST: &str = "/parents/0";

#[test]
fn route_attaches_by_section_port_kind_namespace_and_hostname() {
    let mut cluster = Cluster::new();
    cluster.listen(
        "[{name: own, port: 80, protocol: HTTP, hostname: '*.a.io'}, {name: raw, port: 82, protocol: TCP},
          {name: blog, port: 81, protocol: HTTP, hostname: b.io, allowedRoutes: {namespaces:
            {from: Selector, selector: {matchExpressions: [{key: team, operator: In, values: [blog]}]}}}}]",
    );
    for (name, parent, hostnames, expected) in [
        ("HTTPRoute r", "", "", Ok("own *.a.io")),
        ("GRPCRoute r", "sectionName: own, port: 80", "x.a.io, b.io", Ok("own x.a.io")),
        ("HTTPRoute blog/r", "", "'*.io'", Ok("blog b.io")),
        ("TCPRoute r", "", "", Ok("raw ")),
        ("HTTPRoute r", "sectionName: own, port: 81", "", Err("NoMatchingParent")),
        ("HTTPRoute r", "port: 81", "", Err("NotAllowedByListeners")),
        ("HTTPRoute admin/r", "", "", Err("NotAllowedByListeners")),
        ("TLSRoute r", "", "x.a.io", Err("NotAllowedByListeners")),
        ("HTTPRoute r", "", "a.io", Err("NoMatchingListenerHostname")),
    ] {
        let parent = ["name: edge, namespace: shop", parent].join(", ");
        let parent = parent.trim_end_matches(", ");
        cluster.put(name, &format!("{{parentRefs: [{{{parent}}}], hostnames: [{hostnames}], rules: [{{}}]}}"));
        let counts =
            (0..3).map(|at| cluster.status(EDGE, &format!("/listeners/{at}/attachedRoutes")).as_u64().unwrap());
        assert_eq!(counts.sum::<u64>(), u64::from(expected.is_ok()), "{name} {parent}");
        match expected {
            Ok(expected) => {
                let [attachment] = &cluster.route_in(EDGE, &key(name).id()).attachments[..] else { panic!("{name}") };
                assert_eq!(format!("{} {}", attachment.listener, attachment.hostnames.join(" ")), expected);
                assert_eq!(cluster.problems(name, FIRST), "");
            }
            Err(reason) => {
                assert_eq!(cluster.problems(name, FIRST), format!("Accepted=False/{reason}"), "{name} {parent}");
                assert_eq!(cluster.row_names(EDGE), ["header"]);
            }
        }
        cluster.delete(name);
    }
}

#[test]
fn rule_keeps_its_matches_filters_timeouts_and_weights() {
    let mut cluster = Cluster::new();
    cluster.route(
        "[{matches: [{path: {type: Exact, value: /a}, method: GET,
                      headers: [{name: X-A, value: one}, {name: x-a, value: two}],
                      queryParams: [{type: RegularExpression, name: q, value: a+}]}],
           filters: [{type: RequestHeaderModifier, requestHeaderModifier: {set: [{name: X-B, value: b}]}},
                     {type: RequestMirror, requestMirror: {backendRef: {name: api, port: 90}, percent: 20}}],
           timeouts: {request: 2s, backendRequest: 500ms}, retry: {codes: [503], attempts: 3},
           sessionPersistence: {type: Header, sessionName: x-session},
           backendRefs: [{name: api, port: 80, weight: 0}, {name: api, port: 80}]}]",
    );
    let rule = &cluster.web().rules[0];
    let matcher = &rule.matches[0];
    assert_eq!([&matcher.path_exact, &matcher.methods[0], &matcher.query_param[0].regex], ["/a", "GET", "a+"]);
    assert_eq!(json!(matcher.header), json!([{ "Name": "x-a", "Exact": "one" }]));
    let [Filter::RequestHeaders(headers), Filter::Mirror(mirror)] = &rule.filters[..] else { panic!("{rule:?}") };
    assert_eq!((&*headers.set["x-b"], mirror.numerator, mirror.denominator), ("b", 20, 100));
    assert_eq!(cluster.backend(&mirror.backend).id, "Service/shop/api/90");
    assert_eq!([rule.request_timeout, rule.attempt_timeout], [2000, 500].map(|it| Some(Duration::from_millis(it))));
    let retry = rule.retry.as_ref().unwrap();
    assert!(retry.count == Some(3) && retry.status_codes == [503] && retry.conditions.len() == 3);
    assert!(rule.session_persistence.as_ref().is_some_and(|it| it.is_header && it.name == "x-session"));
    assert_eq!([rule.backends[0].weight, rule.backends[1].weight], [0, 1]);
}

#[test]
fn grpc_methods_become_paths() {
    let mut cluster = Cluster::new();
    for (method, expected) in [
        ("service: a.B, method: C", ["/a.B/C", "", ""]),
        ("service: a.B", ["", "/a.B", ""]),
        ("method: C", ["", "", "/[^/]+/C"]),
        ("type: RegularExpression, service: '^.*B$'", ["", "", "/(?:.*B)/(?:[^/]+)"]),
    ] {
        cluster.put(
            "GRPCRoute r",
            &format!("{{parentRefs: [{{name: edge}}], rules: [{{matches: [{{method: {{{method}}}}}]}}]}}"),
        );
        let it = &cluster.route_in(EDGE, "GRPCRoute/shop/r").rules[0].matches[0];
        assert_eq!([&it.path_exact, &it.path_prefix, &it.path_regex], expected);
    }
}

#[test]
fn invalid_rule_keeps_its_requests_and_fails_them() {
    let mut cluster = Cluster::new();
    for (fault, field) in [
        ("timeouts: {request: soon}", "spec.rules[0].timeouts.request"),
        ("filters: [{type: Later}]", "spec.rules[0].filters[0].type"),
        (
            "filters: [{type: RequestRedirect, requestRedirect: {statusCode: 200}}]",
            "spec.rules[0].filters[0].statusCode",
        ),
    ] {
        cluster.route(&format!("[{{matches: [{{path: {{value: /admin}}}}], {fault}}}, {{}}]"));
        assert_eq!(cluster.problems(WEB, FIRST), "PartiallyInvalid=True/UnsupportedValue");
        cluster.assert_mentions(WEB, FIRST, field);
        let rule = &cluster.web().rules[0];
        assert!(rule.matches[0].path_prefix == "/admin" && matches!(rule.filters[..], [Filter::Invalid { .. }]));
    }
}

#[test]
fn route_whose_requests_are_unknown_is_not_accepted() {
    let mut cluster = Cluster::new();
    for (rules, field) in [
        ("[{}, {matches: [{path: {type: RegularExpression, value: '('}}]}]", "spec.rules[1].matches[0].path"),
        ("[{}, {matches: [{cookies: []}]}]", "spec.rules[1].matches[0].cookies"),
        ("[{timeouts: {request: soon}}]", "spec.rules[0].timeouts.request"),
    ] {
        cluster.route(rules);
        assert_eq!(cluster.problems(WEB, FIRST), "Accepted=False/UnsupportedValue");
        cluster.assert_mentions(WEB, FIRST, field);
        assert_eq!(cluster.row_names(EDGE), ["header"]);
    }
}

#[test]
fn consumer_route_applies_to_its_namespace_and_needs_no_grant() {
    let mut cluster = Cluster::new();
    let spec = |parent: &str, backend: &str| {
        format!(
            "{{parentRefs: [{{group: '', kind: Service, {parent}}}], rules: [{{backendRefs: [{{{backend}, port: 80}}]}}]}}"
        )
    };
    cluster
        .put("HTTPRoute blog/r", &spec("name: api, namespace: shop, sectionName: http", "name: api, namespace: shop"));
    assert_eq!(cluster.problems("HTTPRoute blog/r", FIRST), "");
    assert_eq!(cluster.route_in("Service api", "HTTPRoute/blog/r").attachments[0].listener, "80/blog");
    assert_eq!(cluster.routed_ports[&key("Service api")], [80]);

    cluster.put(WEB, &spec("name: api", "name: posts, namespace: blog"));
    assert_eq!(cluster.problems(WEB, FIRST), "ResolvedRefs=False/RefNotPermitted");
    assert_eq!(cluster.routed_ports[&key("Service api")], [80, 90]);
    cluster.model.set_has_old_sidecars("dc1", true);
    cluster.delete(WEB);
    assert_eq!(cluster.problems("HTTPRoute blog/r", FIRST), "lictor.dev/Enforced=False/OldSidecar");

    cluster.put("Service api", "{clusterIP: None, ports: [{name: http, port: 80}]}");
    assert_eq!(cluster.problems("HTTPRoute blog/r", FIRST), "Accepted=False/UnsupportedValue");
    assert!(cluster.routed_ports.is_empty() && cluster.row_names("Service api").is_empty());
}

#[test]
fn valid_grpc_route_displaces_other_kinds_from_its_port() {
    let mut cluster = Cluster::new();
    let spec = |port: &str, rule: &str| {
        format!("{{parentRefs: [{{group: '', kind: Service, name: api{port}}}], rules: [{rule}]}}")
    };
    cluster.put(WEB, &spec("", "{}"));
    cluster.put("TCPRoute raw", &spec(", port: 90", "{}"));
    assert_eq!(cluster.problems("TCPRoute raw", FIRST), "Accepted=False/Conflicted");
    let ports = |cluster: &Cluster| cluster.route_in("Service api", "HTTPRoute/shop/web").attachments.len();
    cluster.put("GRPCRoute calls", &spec(", port: 90", "{filters: [{type: Later}]}"));
    assert_eq!(ports(&cluster), 2);
    cluster.put("GRPCRoute calls", &spec(", port: 90", "{}"));
    assert_eq!(ports(&cluster), 1);
    cluster.delete(WEB);
    cluster.delete("GRPCRoute calls");
    assert_eq!(cluster.problems("TCPRoute raw", FIRST), "");
}

#[test]
fn change_of_a_connection_header_is_ignored_with_a_note_and_host_is_rewritten() {
    let mut cluster = Cluster::new();
    let rule =
        |changes: &str| format!("[{{filters: [{{type: RequestHeaderModifier, requestHeaderModifier: {changes}}}]}}]");
    let set = "[{name: Connection, value: keep-alive}, {name: Host, value: 'inner.test:8080'}, {name: a, value: b}]";
    cluster.route(&rule(&format!("{{set: {set}, remove: [Keep-Alive]}}")));
    assert_eq!(cluster.problems("HTTPRoute web", "/parents/0"), "");
    cluster.assert_mentions("HTTPRoute web", "/parents/0", "changes of connection, keep-alive have no effect");
    let filters = json!(cluster.web().rules[0].filters);
    assert_eq!([&filters[0]["hostname"], &filters[1]["Set"]], [&json!("inner.test:8080"), &json!({"a": "b"})]);

    // Ignoring this would let WebSockets pass.
    cluster.route(&rule("{remove: [Upgrade]}"));
    assert_eq!(cluster.problems("HTTPRoute web", "/parents/0"), "Accepted=False/UnsupportedValue");
}
