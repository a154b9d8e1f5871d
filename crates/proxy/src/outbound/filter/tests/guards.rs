//! Address lists, rate limits, body limits and JWTs.

use std::time::Duration;

use super::*;
use crate::jwt::testing::{Issuer, encode};
use crate::testing::head;

fn state() -> FilterState {
    FilterState::new(Resolver::from_system(), Tasks::new())
}

fn hourly(requests: u32, by: Value) -> Value {
    filter("RateLimit", json!({"id": "limit", "requests": requests, "per": Duration::from_secs(3600), "by": by}))
}

#[tokio::test]
async fn address_list_denies_before_a_client_learns_the_routes() {
    let gateway = Gateway::start().await;
    gateway.route("/routed", json!([]));
    for (list, expected) in [
        (json!({"allowed": ["10.0.0.0/8", "127.0.0.0/8"]}), [200, 404]),
        (json!({"denied": ["10.0.0.0/8"]}), [200, 404]),
        (json!({"allowed": ["10.0.0.0/8"]}), [403, 403]),
        (json!({"allowed": ["127.0.0.0/8"], "denied": ["127.0.0.1/32"]}), [403, 403]),
    ] {
        gateway.listen(json!([filter("AddressList", list)]));
        let forged = "x-forwarded-for: 10.0.0.1";
        let routed = gateway.send(&format!("GET /routed\n{forged}")).await;
        assert_eq!([routed.status, gateway.send("GET /other").await.status], expected);
    }
}

#[test]
fn connection_passes_address_lists_and_rate_limits_but_no_guard_that_needs_http() {
    for (guard, expected) in [
        (filter("AddressList", json!({"denied": ["10.0.0.0/8"]})), ["address_denied", "address_denied", ""]),
        (hourly(1, json!("ClientAddress")), ["", "rate_limited", ""]),
        (filter("MaxRequestBody", json!({"bytes": 1})), [""; 3]),
        (filter("ExternalAuth", json!({"backend": "auth"})), ["invalid_filter"; 3]),
        (filter("OfALaterRelease", json!({})), ["invalid_filter"; 3]),
    ] {
        let filters = Filters::compile(&[from_value(guard).unwrap()], RouteKind::Tcp, "test", Some(&state()));
        assert_eq!(
            ["10.0.0.1", "10.0.0.1", "11.0.0.1"]
                .map(|it| filters.admit_connection(it.parse().unwrap()).err().map_or("", |it| it.describe().1)),
            expected
        );
    }
}

#[tokio::test]
async fn rate_limit_is_per_route_and_survives_an_update() {
    let gateway = Gateway::with(json!([])).await;
    gateway.route("/other", json!([]));
    gateway.listen(json!([hourly(2, json!("Route"))]));
    assert_eq!([gateway.send("GET /").await.status, gateway.send("GET /").await.status], [200, 200]);
    gateway.listen(json!([filter("MaxRequestBody", json!({"bytes": 1})), hourly(2, json!("Route"))]));
    let reply = gateway.send("GET /").await;
    assert_eq!((reply.status, reply.body.as_str()), (429, "rate limit exceeded"));
    assert!((1700..=1800).contains(&reply.header("retry-after").parse::<u32>().unwrap()), "{}", reply.head);
    assert_eq!(gateway.send("GET /other").await.status, 200);
}

#[test]
fn rate_limit_keys_are_header_values_or_addresses_and_ipv6_networks() {
    let requests =
        [("::1:1", "k: a"), ("::1:2", "k: b"), ("1::1", "k: a"), ("10.0.0.1", "x: a"), ("::ffff:10.0.0.1", "x: b")];
    for (by, expected) in [
        (json!("ClientAddress"), [true, false, true, true, false]),
        (json!({"Header": "K"}), [true, true, false, true, false]),
    ] {
        let limit = RateLimit::compile(&from_value(hourly(1, by)).unwrap(), state()).unwrap();
        let admits = |(client, line): (&str, &str)| {
            limit
                .admit("route", client.parse().unwrap(), &head(&format!("GET /\n{line}")).headers, Instant::now())
                .is_ok()
        };
        assert_eq!(requests.map(admits), expected);
    }
}

#[tokio::test]
async fn body_above_the_limit_gets_413_and_never_arrives_complete() {
    let mut gateway = Gateway::with(json!([filter("MaxRequestBody", json!({"bytes": 4}))])).await;
    assert_eq!(gateway.post("12345").await.status, 413);
    let reply = gateway.post_chunks(&["123", "45"]).await;
    assert_eq!((reply.status, reply.body.as_str()), (413, "the request's body is too large"));
    assert_eq!([gateway.post("abcd").await.status, gateway.post_chunks(&["ef", "gh"]).await.status], [200, 200]);
    assert_eq!([gateway.main.next().await.into_body(), gateway.main.next().await.into_body()], ["abcd", "efgh"]);
}

#[tokio::test]
async fn token_passes_the_policies_of_listener_and_route_although_the_first_removes_it() {
    let (mut gateway, issuer) = (Gateway::start().await, Issuer::new("sso"));
    let providers = [issuer.entry(json!({"Forwarding": {"HeaderName": "x-claims"}}))];
    gateway.listen(json!([filter("Jwt", json!({"providers": providers}))]));
    let claims = json!([{"provider": "sso", "path": ["role"], "value": "admin"}]);
    gateway.route("/", json!([filter("Jwt", json!({"providers": providers, "claims": claims}))]));
    let reply = gateway.send("GET /").await;
    assert_eq!((reply.status, reply.header("www-authenticate").as_str()), (401, "Bearer"));
    assert_eq!(gateway.send("GET /\ncontent-type: application/grpc").await.header("grpc-status"), "16");
    for (role, expected) in [("dev", 403), ("admin", 200)] {
        let token = issuer.token(json!({"role": role}));
        assert_eq!(
            gateway.send(&format!("GET /\nauthorization: Bearer {token}\nx-claims: forged")).await.status,
            expected
        );
    }
    let request = gateway.main.next().await;
    assert_eq!(["authorization", "x-claims"].map(|it| header(&request, it)), ["", &encode(&json!({"role": "admin"}))]);
}

#[tokio::test]
async fn preflight_needs_no_token_only_where_cors_responds_to_it() {
    let gateway = Gateway::with(json!([])).await;
    gateway.listen(json!([filter("Jwt", json!({"providers": [Issuer::new("sso").entry(json!({}))]}))]));
    gateway.route("/cors", json!([filter("Cors", json!({"allow_origins": ["*"]}))]));
    for (request, expected) in
        [("OPTIONS /cors", "204 https://a.test"), ("GET /cors", "401 https://a.test"), ("OPTIONS /", "401 ")]
    {
        let reply =
            gateway.send(&format!("{request}\norigin: https://a.test\naccess-control-request-method: GET")).await;
        assert_eq!(format!("{} {}", reply.status, reply.header("access-control-allow-origin")), expected);
    }
    assert!(gateway.main.0.is_empty());
}

#[tokio::test]
async fn challenge_says_that_a_token_is_invalid() {
    let gateway =
        Gateway::with(json!([filter("Jwt", json!({"providers": [Issuer::new("sso").entry(json!({}))]}))])).await;
    let reply = gateway.send("GET /\nauthorization: Bearer x").await;
    assert_eq!(reply.header("www-authenticate"), r#"Bearer error="invalid_token""#);
}

#[tokio::test]
async fn header_that_the_backend_trusts_cannot_be_forged_with_other_punctuation() {
    let issuer = Issuer::new("sso");
    let jwt = |fields: Value| filter("Jwt", json!({"providers": [issuer.entry(fields)]}));
    let token = issuer.token(json!({}));
    for guard in [
        jwt(json!({"Forwarding": {"HeaderName": "x-user"}})),
        jwt(json!({"Locations": [{"Header": {"Name": "x-user", "Forward": true}}]})),
        filter("ExternalAuth", json!({"backend": "auth", "response_headers": ["x-user"]})),
        filter("RequestHeaders", json!({"Remove": ["x-user", "x_user_id"]})),
        filter("RequestHeaders", json!({"Set": {"x-user": "ann"}})),
    ] {
        let mut gateway = Gateway::with(json!([guard])).await;
        let _auth = Backend::start(&gateway.table, "auth", &gateway.tasks, |_| Response::default()).await;
        gateway
            .send(&format!("GET /?access_token={token}\nx-user: {token}\nX_User: root\nx.user: root\nx-user-id: 1"))
            .await;
        let request = gateway.main.next().await;
        assert_eq!(["x_user", "x.user", "x-user-id"].map(|it| header(&request, it)), ["", "", "1"], "{guard}");
    }
}
