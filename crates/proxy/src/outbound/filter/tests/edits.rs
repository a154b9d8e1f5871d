//! Headers, redirects, rewrites and CORS.

use super::*;
use crate::http::exchange::RequestPolicy;
use crate::testing::head;

#[tokio::test]
async fn headers_change_in_the_order_listener_rule_backend_and_values_are_literal() {
    let mut gateway = Gateway::start().await;
    let both = |changes: Value| json!([filter("RequestHeaders", changes.clone()), filter("ResponseHeaders", changes)]);
    gateway.listen(both(json!({"Add": {"a": "listener"}})));
    let of_rule = both(json!({"Add": {"A": "rule"}, "Set": {"b": "%REQ(a)%"}, "Remove": ["X-Old"]}));
    gateway.route_with("/", of_rule, both(json!({"Add": {"a": "backend"}})));
    let reply = gateway.send("GET /\na: client\nb: 1\nb: 2\nx-old: 1").await;
    let (request, names) = (gateway.main.next().await, ["a", "b", "x-old"]);
    assert_eq!(names.map(|it| header(&request, it)), ["client|listener|rule|backend", "%REQ(a)%", ""]);
    assert_eq!(names.map(|it| reply.header(it)), ["listener|rule|backend", "%REQ(a)%", ""]);
}

#[test]
fn router_expands_templates_per_attempt_and_never_changes_framing() {
    let of_split = json!({"Remove": ["a"], "Add": {"a": "added", "b": "%REQ(:METHOD)%"}, "Set": {"c": "split"}});
    let of_route = json!({"Set": {"c": "route", "content-length": "9", "d": "%REQ(missing)%"}, "Remove": ["host"]});
    let rows: Vec<Filter> = from_value(json!([of_split, of_route].map(|it| filter("RequestHeaders", it)))).unwrap();
    let filters = Filters::compile(&rows, RouteKind::Router, "api", None);
    let chain = Chain { filters: [&NO_FILTERS, &NO_FILTERS, &filters], route: "", matched_length: 0, port: 80 };
    let received = head("GET /\nhost: x\na: old\nb: old\nc: old");
    let exchange = Exchange::begin(received, Arc::new(client()), RequestPolicy::default());
    let mut sent = Cow::Borrowed(&exchange.head);
    chain.on_attempt(&mut sent, &exchange);
    assert_eq!(sent.headers.to_map(), head("GET /\nhost: x\na: added\nb: old\nb: GET\nc: route").headers.to_map());
}

#[test]
fn path_changes_replace_what_matched_and_keep_the_query() {
    for (target, matched, kind, replacement, expected) in [
        ("/foo/bar?q=/foo", "/foo", "Segments", "/xyz", "/xyz/bar?q=/foo"),
        ("/foo/bar", "/foo", "Segments", "/xyz/", "/xyz/bar"),
        ("/foo/bar", "/foo/", "Segments", "/xyz", "/xyz/bar"),
        ("/foo", "/foo", "Segments", "/xyz", "/xyz"),
        ("/foo/", "/foo", "Segments", "/xyz", "/xyz/"),
        ("/foo/bar", "/foo", "Segments", "", "/bar"),
        ("/foo/", "/foo", "Segments", "/", "/"),
        ("/foo?q", "/foo", "Segments", "", "/?q"),
        ("/foo", "/", "Segments", "/xyz", "/xyz/foo"),
        ("/product", "/", "Segments", "/public/", "/public/product"),
        ("/foo/bar", "/foo", "Segments", "/", "/bar"),
        ("/service/x", "/service/", "Segments", "/api/service/", "/api/service/x"),
        ("/api/foo/public/x", "/api/foo/public/", "Segments", "/", "/x"),
        ("/foo/bar?q", "/foo", "Full", "/one", "/one?q"),
        ("/apiary/x?q", "/api", "Characters", "/v2", "/v2ary/x?q"),
        ("/api/x", "/api", "Characters", "", "/x"),
        ("/api", "/api", "Characters", "", "/"),
    ] {
        let rewrite = Rewrite::compile(&from_value(json!({"path": {kind: replacement}})).unwrap()).unwrap();
        let mut head = head(&format!("GET {target}"));
        let uri = head.uri.clone();
        rewrite.apply(&mut head, MatchedPath { path: uri.path(), length: matched.len() }).unwrap();
        assert_eq!(head.uri, expected, "{target} by {kind} {replacement:?}");
    }
}

#[tokio::test]
async fn rewrite_of_a_backend_replaces_the_prefix_that_the_rule_matched() {
    let mut gateway = Gateway::start().await;
    let of_rule = filter("Rewrite", json!({"hostname": "inner.test", "path": {"Segments": "/a-long-prefix"}}));
    gateway.route_with("/api", json!([of_rule]), json!([filter("Rewrite", json!({"path": {"Segments": "/v2"}}))]));
    gateway.send("GET /api/items?q").await;
    let request = gateway.main.next().await;
    assert_eq!([request.uri().to_string(), header(&request, "host")], ["/v2/items?q", "inner.test"]);
}

#[tokio::test]
async fn redirect_takes_its_port_from_the_filter_the_scheme_or_the_listener() {
    let gateway = Gateway::start().await;
    for (redirect, headers, expected) in [
        (json!({}), "", "302 http://shop.test:8080/old/x?q"),
        (json!({"status": 301, "hostname": "new.test"}), "", "301 http://new.test:8080/old/x?q"),
        (json!({"status": 303, "scheme": "https"}), "", "303 https://shop.test/old/x?q"),
        (json!({"status": 307, "scheme": "http"}), "", "307 http://shop.test/old/x?q"),
        (json!({"status": 308, "port": 80}), "", "308 http://shop.test/old/x?q"),
        (json!({"port": 443}), "", "302 http://shop.test:443/old/x?q"),
        (json!({"port": 443}), "\nx-forwarded-proto: https", "302 https://shop.test/old/x?q"),
        (json!({"scheme": "https", "port": 8443}), "\nhost: [::1]:80", "302 https://[::1]:8443/old/x?q"),
        (json!({"port": 80, "path": {"Segments": "/new"}}), "", "302 http://shop.test/new/x?q"),
        (json!({"port": 80, "path": {"Full": "/new"}}), "", "302 http://shop.test/new?q"),
        (json!({}), "\nhost: a b", "400 "),
    ] {
        let marked = filter("ResponseHeaders", json!({"Set": {"x-marked": "1"}}));
        gateway.route("/old", json!([filter("Redirect", redirect), marked]));
        let reply = gateway.send(&format!("GET /old/x?q{headers}")).await;
        assert_eq!(format!("{} {}", reply.status, reply.header("location")), expected);
        assert_eq!(reply.header("x-marked"), "1");
    }
    assert!(gateway.main.0.is_empty());
}

#[tokio::test]
async fn invalid_or_unknown_filter_gives_500_even_behind_a_redirect() {
    let gateway = Gateway::start().await;
    for broken in [
        filter("Invalid", json!({"reason": "test"})),
        filter("OfALaterRelease", json!({})),
        filter("RequestHeaders", json!({"Set": {"content-length": "1"}})),
        filter("AddressList", json!({"denied": ["10.0.0.1"]})),
        filter("RateLimit", json!({"requests": 0})),
        filter("Jwt", json!({"providers": [{"Name": "sso"}]})),
    ] {
        gateway.listen(json!([filter("Redirect", json!({})), broken]));
        gateway.route("/", json!([]));
        let reply = gateway.send("GET /").await;
        assert_eq!((reply.status, reply.body), (500, Failure::InvalidFilter.to_string()), "{broken}");
    }
}

#[tokio::test]
async fn cors_allows_origins_by_scheme_host_and_port() {
    let origins = ["https://www.foo.test", "https://*.bar.test", "http://*:3000"];
    let gateway = Gateway::with(json!([filter("Cors", json!({"allow_origins": origins}))])).await;
    for (origin, is_allowed) in [
        ("https://www.foo.test", true),
        ("https://WWW.foo.test:443", true),
        ("https://a.b.bar.test", true),
        ("http://localhost:3000", true),
        ("http://www.foo.test", false),
        ("https://www.foo.test:8443", false),
        ("https://www.foo.test.other.test", false),
        ("https://bar.test", false),
        ("https://foobar.test", false),
        ("https://other.test/.bar.test", false),
        ("null", false),
    ] {
        let reply = gateway.send(&format!("GET /\norigin: {origin}")).await;
        let allowed = reply.header("access-control-allow-origin");
        assert_eq!((reply.status, allowed.as_str()), (200, if is_allowed { origin } else { "" }), "{origin}");
        assert_eq!(reply.header("vary"), "Origin");
    }
}

#[tokio::test]
async fn preflight_gets_the_policy_and_never_reaches_the_backend() {
    let mut gateway = Gateway::start().await;
    let listed = json!({"allow_origins": ["https://a.test"], "allow_methods": ["GET", "OPTIONS"], "max_age_seconds": 60,
        "allow_headers": ["x-1", "x-2"], "expose_headers": ["x-3"], "allow_credentials": true});
    let all = json!({"allow_origins": ["*"], "allow_methods": ["*"], "allow_headers": ["*"], "expose_headers": ["*"]});
    let names = ["allow-origin", "allow-methods", "allow-headers", "expose-headers", "allow-credentials", "max-age"];
    for (policy, expected) in [
        (listed, ["https://a.test", "GET, OPTIONS", "x-1, x-2", "x-3", "true", "60"]),
        (all, ["https://a.test", "PUT", "x-9", "*", "", "5"]),
        (json!({"allow_origins": ["https://b.test"], "allow_methods": ["*"]}), [""; 6]),
    ] {
        gateway.route("/", json!([filter("Cors", policy)]));
        let requested = "access-control-request-method: PUT\naccess-control-request-headers: x-9";
        let reply = gateway.send(&format!("OPTIONS /\norigin: https://a.test\n{requested}")).await;
        assert_eq!(reply.status, 204);
        assert_eq!(names.map(|name| reply.header(&format!("access-control-{name}"))), expected);
    }
    gateway.send("OPTIONS /plain\norigin: https://a.test").await;
    assert_eq!(gateway.main.next().await.uri(), "/plain");
}
