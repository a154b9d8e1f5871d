//! Requests through a Gateway, and calls to a Service with routes.

use data_encoding::BASE64;
use lictor_pod::gateway::{GatewayKind, NAME_LABEL, OWNER_LABEL};
use lictor_types::route_table::{self, FOLLOWS_ROUTES_META};

use super::*;

const URL: &str = "https://shop.example.com";

impl Fixture {
    /// The caller is a pod of the Gateway `edge`, whose mesh service is `web`.
    fn gateway(rules: Value) -> Self {
        let mut fixture = Self::explicit();
        let caller = &mut fixture.caller;
        caller["metadata"]["labels"] = json!({NAME_LABEL: "web", OWNER_LABEL: "u1"});
        caller["spec"]["initContainers"].take();
        caller["spec"]["containers"] = json!([{"name": "gateway", "args": GatewayKind::Api.arguments("web")}]);
        let mut state = caller["status"]["initContainerStatuses"].take();
        state[0]["name"] = json!("gateway");
        caller["status"]["containerStatuses"] = state;
        let status = json!({"conditions": [condition("Programmed", "False", "Pending")]});
        let gateway = json!({"metadata": {"name": "edge", "namespace": "demo", "uid": "u1"}, "status": status});
        fixture.api.hold("/apis/gateway.networking.k8s.io/v1/namespaces/demo/gateways/edge", gateway);
        fixture.subject = "gateway/edge";
        let listener = json!({"name": "https", "port": 443, "protocol": "Https", "hostname": "*.example.com"});
        fixture.scope(&route_table::Scope::gateway("web"), json!([listener]), "https", rules);
        fixture
    }

    /// Stores one route at `listener`, and the backends `api` and `empty`.
    fn scope(&mut self, scope: &route_table::Scope, listeners: Value, listener: &str, rules: Value) {
        let route = json!({"id": "HTTPRoute/demo/shop", "attachments": [{"listener": listener}], "rules": rules});
        let mesh = json!({"service": "api", "main_port": 8080, "inbound_port": 20_000});
        let backend = |name: &str, groups: Value| json!({"id": format!("Service/demo/{name}/80"), "target": {"type": "Endpoints", "value": groups}});
        let rows = [
            ("header", json!({"listeners": listeners})),
            ("route/shop", route),
            ("backend/api", backend("api", json!([{"port": 8080, "mesh": mesh, "addresses": ["10.0.0.1"]}]))),
            ("backend/empty", backend("empty", json!([]))),
        ];
        let entry = |(name, row): (&str, Value)| json!({"Key": scope.key(name), "Value": BASE64.encode(row.to_string().as_bytes())});
        self.set(&format!("/v1/kv/{}", scope.prefix()), json!(rows.map(entry)));
    }
}

fn rule(prefix: &str, filters: Value, backends: &[(&str, u32)]) -> Value {
    let backend =
        |(name, weight): &(&str, u32)| json!({"backend": format!("Service/demo/{name}/80"), "weight": weight});
    let backends: Vec<Value> = backends.iter().map(backend).collect();
    json!({"matches": [{"PathPrefix": prefix}], "filters": filters, "backends": backends})
}

#[tokio::test]
async fn request_passes_listener_rule_and_backend_and_then_the_mesh() {
    let fixture =
        Fixture::gateway(json!([rule("/", json!([]), &[("empty", 1)]), rule("/api", json!([]), &[("api", 1)])]));
    let report = fixture.report(&format!("{URL}/api/v1")).await;
    let passed = report["checks"].as_array().unwrap().iter().filter(|check| check["result"] == "ok");
    let steps = passed.map(|check| check["name"].as_str().unwrap()).collect::<Vec<_>>().join(" ");
    assert_eq!(
        steps, "gateway listener route backend endpoints health certificate intention port failures",
        "{report:#}"
    );
    let matched = "GET /api matches rules[1] of HTTPRoute demo/shop";
    fixture.assert_step(&format!("{URL}/x/../api"), "route", Outcome::Ok, matched).await;
    fixture
        .assert_step(&format!("{URL}/apis"), "backend", Outcome::Failed, "demo/empty:80 has no ready endpoint")
        .await;
}

#[tokio::test]
async fn first_obstacle_at_a_gateway_is_named() {
    let invalid = json!([{"type": "Invalid", "reason": "no such provider"}]);
    let rules = [rule("/a", json!([]), &[("api", 3), ("gone", 1)]), rule("/b", invalid, &[("api", 1)])];
    let mut fixture = Fixture::gateway(json!(rules));
    for (url, step, result, part) in [
        ("https://other.test/", "listener", Outcome::Failed, "[https (HTTPS *.example.com:443)]"),
        ("http://shop.example.com:443/", "listener", Outcome::Failed, "dial https://"),
        (
            "https://shop.example.com/c",
            "route",
            Outcome::Failed,
            "gets 404; the attached routes are [HTTPRoute demo/shop]",
        ),
        ("https://shop.example.com/b", "filters", Outcome::Failed, "responds with 500: no such provider"),
        ("https://shop.example.com/a", "backend", Outcome::Warning, "25% to Service demo/gone:80 is invalid"),
    ] {
        fixture.assert_step(url, step, result, part).await;
    }
    fixture.set(MATCH, json!({"api": [intention("web", "api", 9, "deny")]}));
    fixture.assert_step(&format!("{URL}/a"), "intention", Outcome::Failed, "web => api denies").await;
    fixture.caller["status"]["containerStatuses"][0]["ready"] = json!(false);
    fixture.assert_step(URL, "gateway", Outcome::Failed, "Programmed=False, Pending").await;
}

#[tokio::test]
async fn redirect_ends_the_trace_and_intentions_see_a_rewritten_path() {
    let redirect = json!([{"type": "Redirect", "status": 301, "hostname": "new.example.com"}]);
    let rewrite = json!([{"type": "Rewrite", "path": {"Segments": "/"}}]);
    let mut fixture = Fixture::gateway(json!([rule("/old", redirect, &[]), rule("/api/", rewrite, &[("api", 1)])]));
    let report = fixture.report(&format!("{URL}/old")).await;
    assert_eq!(report["checks"][3]["message"], "redirects with 301 to host new.example.com", "{report:#}");
    assert_has(report["summary"].as_str().unwrap(), "redirect");
    let mut allowed = intention("web", "api", 9, "");
    allowed["Permissions"] = json!([{"Action": "allow", "HTTP": {"PathExact": "/orders"}}]);
    fixture.set(MATCH, json!({"api": [allowed]}));
    fixture.assert_step(&format!("{URL}/api/orders"), "intention", Outcome::Ok, "allows GET /orders").await;
}

#[tokio::test]
async fn route_on_a_service_applies_to_its_namespace_and_to_new_sidecars() {
    let (mut fixture, scope) = (Fixture::transparent(), route_table::Scope::service("demo", "api"));
    let mut options = RowOptions::default();
    options.route_scope = Some(scope.clone());
    let port = ServicePort { port: 80, groups: vec![group(Some("api"), 8080, 1)], ignores_health: false };
    fixture
        .servers
        .insert("/v1/kv/lictor/address-table/10.96.0.1".into(), Row::Service(vec![port]).encode_with(&options));
    let rules = json!([rule("/v2", json!([]), &[("api", 1)])]);
    fixture.scope(&scope, json!([]), "80/other", rules.clone());
    fixture.assert_step("http://api/v1", "name", Outcome::Ok, "leads to the mesh service api").await;

    fixture.scope(&scope, json!([]), "80/demo", rules);
    fixture.set("/v1/catalog/node/web-5d-x.demo", json!({"Node": {"Meta": {FOLLOWS_ROUTES_META: "true"}}}));
    fixture.assert_step("http://api/v2", "backend", Outcome::Ok, "1 ready endpoint of the mesh service api").await;
    fixture.assert_step("api", "route", Outcome::Failed, "no rule matches GET /").await;
    fixture.assert_step("https://api:80", "route", Outcome::Failed, "makes this port HTTP").await;

    fixture.set("/v1/catalog/node/web-5d-x.demo", json!({"Node": {"Meta": {}}}));
    fixture.assert_step("http://api/v1", "route", Outcome::Warning, "too old to follow them").await;
}
