//! Tests of the HTTP API against a fake datacenter.

#[cfg(test)]
mod config;
#[cfg(test)]
mod field_inputs;
mod operator;

use std::time::Duration;

use axum::body::Body;
use http::{Request, StatusCode};
use lictor_rpc::limits::fair_queue::{self, Source};
use lictor_rpc::testing::at;
use lictor_runtime::Bug;
use lictor_types::acl::AclRow;
use lictor_types::command::{Effect, KvCommand};
use lictor_types::error::ErrorKind;
use lictor_types::rpc::Operation;
use lictor_types::{
    Answer, ApiError, Block, CaRoot, CaRoots, Command, Consistency, Credential, Index, KvEntry, KvVerb, Near, Query,
    QueryOptions,
};
use serde_json::{Value, json};

use crate::testing::Tested;

#[tokio::test]
async fn leave_and_reload_need_permission_and_a_controller() {
    for path in ["/v1/agent/leave", "/v1/agent/reload"] {
        let tested = Tested::guarded(at(1, Answer::Keys(Vec::new())));
        let got = tested.call("PUT", path, "").await;
        assert_eq!(got.status, StatusCode::INTERNAL_SERVER_ERROR);
        assert!(got.body.contains("part of another process"), "{}", got.body);
        tested.fake.forbidden.lock().push("n1".into());
        assert_eq!(tested.call("PUT", path, "").await.status, StatusCode::FORBIDDEN);
    }
}

fn entry(key: &str, value: &str) -> KvEntry {
    KvEntry {
        lock_index: 0,
        key: key.into(),
        flags: 42,
        value: value.into(),
        session: None,
        create_index: Index(3),
        modify_index: Index(9),
    }
}

fn roots() -> CaRoots {
    let root = CaRoot {
        id: "ab:cd".into(),
        name: "Lictor CA Root".into(),
        serial_number: 1,
        root_cert: "-----BEGIN CERTIFICATE-----\nx\n-----END CERTIFICATE-----".into(),
        active: true,
        private_key_type: "ec".into(),
        private_key_bits: 256,
        create_index: Index(5),
        modify_index: Index(5),
        ..CaRoot::default()
    };
    CaRoots {
        active_root_id: "ab:cd".into(),
        trust_domain: "11111111-2222-3333-4444-555555555555.consul".into(),
        roots: vec![root],
    }
}

#[tokio::test]
async fn kv_get_returns_entry_with_query_headers() {
    let api = Tested::responding(at(9, Answer::KvEntry(Some(entry("a<b", "hi")))));
    let got = api.get("/v1/kv/a%3Cb").await;
    assert_eq!(got.status, StatusCode::OK);
    assert_eq!(
        got.body,
        r#"[{"LockIndex":0,"Key":"a\u003cb","Flags":42,"Value":"aGk=","CreateIndex":3,"ModifyIndex":9}]"#
    );
    for (header, value) in [
        ("content-type", "application/json"),
        ("x-consul-index", "9"),
        ("x-consul-knownleader", "true"),
        ("x-consul-lastcontact", "0"),
        ("x-consul-effective-consistency", "leader"),
        ("x-consul-query-backend", "blocking-query"),
        ("x-consul-default-acl-policy", "allow"),
    ] {
        assert_eq!(got.header(header), value, "{header}");
    }
    assert_eq!(api.fake.asked.lock().reads[0].1, Query::KvGet("a<b".into()));
    let raw = api.get("/v1/kv/a?raw").await;
    assert_eq!((raw.body.as_str(), raw.header("content-type")), ("hi", "text/plain"));
    assert_eq!((raw.header("x-content-type-options"), raw.header("x-consul-index")), ("nosniff", "9"));
}

#[tokio::test]
async fn missing_key_is_404_with_nonzero_index() {
    let api = Tested::responding(at(0, Answer::KvEntry(None)));
    let got = api.get("/v1/kv/x").await;
    assert_eq!((got.status, got.body.as_str(), got.header("x-consul-index")), (StatusCode::NOT_FOUND, "", "1"));
    let api = Tested::responding(at(4, Answer::Keys(Vec::new())));
    let got = api.get("/v1/kv/?keys").await;
    assert_eq!((got.status, got.body.as_str()), (StatusCode::OK, "[]"));
    assert_eq!(api.get("/v1/kv/a/?keys&separator=/").await.status, StatusCode::NOT_FOUND);
    assert_eq!(api.get("/v1/kv/").await.body, "Missing key name");
}

#[tokio::test]
async fn query_options_reach_datacenter() {
    let api = Tested::responding(at(9, Answer::Nodes(Vec::new())));
    let got = api.get("/v1/catalog/nodes?stale&index=8&wait=0.016s").await;
    assert_eq!((got.body.as_str(), got.header("x-consul-effective-consistency")), ("[]", "stale"));
    let freshness = api.fake.asked.lock().reads[0].2;
    assert_eq!(freshness.consistency, Consistency::Stale);
    assert!(matches!(freshness.block, Some(Block { after: Index(8), wait_millis: 16..=17 })), "{freshness:?}");
    assert_eq!(api.get("/v1/catalog/nodes?stale&consistent").await.status, StatusCode::BAD_REQUEST);
}

#[tokio::test]
async fn token_in_registration_body_is_ignored() {
    let api = Tested::responding(at(9, Answer::Nodes(Vec::new())));
    for path in ["/v1/catalog/register", "/v1/catalog/deregister"] {
        let got = api.call("PUT", path, r#"{"Node":"n1","Address":"10.0.0.1","Token":"secret"}"#).await;
        assert_eq!((got.status, got.body.as_str()), (StatusCode::OK, "true"), "{path}");
    }
    assert!(api.fake.asked.lock().writes.iter().all(|(credential, _)| credential.is_anonymous()));
}

#[tokio::test]
async fn read_beyond_max_stale_is_retried_on_leader() {
    let api = Tested::responding(at(9, Answer::Nodes(Vec::new())));
    let mut old = at(8, Answer::Nodes(Vec::new())).unwrap();
    old.last_contact_millis = 5000;
    api.fake.reads.lock().insert(0, Ok(old));
    let got = api.get("/v1/catalog/nodes?stale&max_stale=1s").await;
    assert_eq!((got.header("x-consul-index"), got.header("x-consul-effective-consistency")), ("9", "leader"));
    assert_eq!(api.fake.asked.lock().reads[1].2, QueryOptions::default());
}

#[tokio::test]
async fn max_stale_implies_stale_consistency() {
    let consistency = |api: &Tested| api.fake.asked.lock().reads.pop().unwrap().2.consistency;
    let configured = |fragment: &str| Tested::configured(at(9, Answer::Nodes(Vec::new())), fragment);
    let api = configured("");
    api.get("/v1/catalog/nodes?max_stale=1s").await;
    assert_eq!(consistency(&api), Consistency::Stale);
    api.get("/v1/catalog/nodes").await;
    assert_eq!(consistency(&api), Consistency::Default);
    // The agent's default, for clients that set none.
    let api = configured("discovery_max_stale = \"5s\"");
    for (path, expected) in [
        ("/v1/catalog/nodes", Consistency::Stale),
        ("/v1/health/state/any", Consistency::Stale),
        ("/v1/catalog/nodes?leader", Consistency::Default),
        ("/v1/catalog/nodes?consistent", Consistency::Consistent),
        ("/v1/session/list", Consistency::Default),
    ] {
        api.get(path).await;
        assert_eq!(consistency(&api), expected, "{path}");
    }
    let mut old = at(8, Answer::Nodes(Vec::new())).unwrap();
    old.last_contact_millis = 6000;
    api.fake.reads.lock().insert(0, Ok(old));
    assert_eq!(api.get("/v1/catalog/nodes").await.header("x-consul-effective-consistency"), "leader");
}

#[tokio::test]
async fn acl_filter_header_requires_token() {
    let mut read = at(9, Answer::Nodes(Vec::new())).unwrap();
    read.filtered_by_acls = true;
    let api = Tested::responding(Ok(read));
    assert_eq!(api.get("/v1/catalog/nodes").await.header("x-consul-results-filtered-by-acls"), "");
    assert_eq!(api.get("/v1/catalog/nodes?token=t").await.header("x-consul-results-filtered-by-acls"), "true");
}

#[tokio::test]
async fn token_precedence_matches_consul() {
    let fragment = "acl {\n enabled = true\n tokens {\n default = \"of-the-agent\"\n }\n}\n";
    let api = Tested::configured(at(9, Answer::Nodes(Vec::new())), fragment);
    let request = |query: &str, header: &str, bearer: &str| {
        let mut request = Request::get(format!("/v1/catalog/nodes{query}"));
        if !header.is_empty() {
            request = request.header("X-Consul-Token", header);
        }
        if !bearer.is_empty() {
            request = request.header("Authorization", bearer);
        }
        request.body(Body::empty()).unwrap()
    };
    for (request, secret) in [
        (request("?token=q", "h", "Bearer b"), "q"),
        (request("?token=", "h", "Bearer b"), "h"),
        (request("", "", "bearer b"), "b"),
        (request("", "", "Basic b"), "of-the-agent"),
        (request("", "", ""), "of-the-agent"),
    ] {
        api.send(request).await;
        let read = api.fake.asked.lock().reads.pop().unwrap();
        assert_eq!(read.0, Credential::new(secret), "{secret}");
    }
}

#[tokio::test]
async fn api_error_maps_to_status_and_body() {
    for (error, status) in [
        (ApiError::no_leader(), 500),
        (ApiError::acl_not_found(), 403),
        (ApiError::permission_denied("x"), 403),
        (ApiError::new(ErrorKind::TooMany, "slow down"), 429),
        (ApiError::new(ErrorKind::Unavailable, "later"), 503),
    ] {
        let api = Tested::responding(Err(error.clone()));
        let got = api.get("/v1/kv/a").await;
        assert_eq!((got.status.as_u16(), &got.body), (status, &error.text));
        assert_eq!(got.header("content-type"), "text/plain; charset=utf-8");
        *api.fake.effect.lock() = Effect::Refused(error.clone());
        let got = api.call("PUT", "/v1/kv/a", "x").await;
        assert_eq!((got.status.as_u16(), &got.body), (status, &error.text));
    }
}

#[tokio::test]
async fn unknown_paths_and_methods_get_consul_errors() {
    let api = Tested::responding(at(1, Answer::KvEntry(None)));
    let unknown = api.get("/v1/nothing").await;
    assert_eq!(unknown.status, StatusCode::NOT_FOUND);
    assert_eq!(unknown.body, "Invalid URL path: not a recognized HTTP API endpoint");
    assert!(api.get("/kv/a").await.body.ends_with("ensure the path starts with '/v1/'"));
    assert!(api.get("/").await.body.starts_with("Consul Agent: UI disabled."));
    let wrong = api.call("PATCH", "/v1/kv/a", "").await;
    assert_eq!((wrong.status, wrong.body.as_str()), (StatusCode::METHOD_NOT_ALLOWED, "method PATCH not allowed"));
    assert_eq!(wrong.header("allow"), "OPTIONS,GET,PUT,DELETE");
    let head = api.call("HEAD", "/v1/kv/a", "").await;
    assert_eq!((head.status, head.header("content-length")), (StatusCode::METHOD_NOT_ALLOWED, "23"));
    assert_eq!(head.body, "", "HTTP/2 would send it");
    let options = api.call("OPTIONS", "/v1/catalog/nodes", "").await;
    assert_eq!((options.status, options.header("allow"), options.body.as_str()), (StatusCode::OK, "OPTIONS,GET", ""));
    assert!(api.fake.asked.lock().reads.is_empty());
    api.get("/v1/kv//a//b").await;
    assert_eq!(api.fake.asked.lock().reads[0].1, Query::KvGet("a/b".into()));
}

#[tokio::test]
async fn unsupported_parameters_are_rejected_before_rpc() {
    let api = Tested::responding(at(1, Answer::Nodes(Vec::new())));
    for (query, status, message) in [
        ("dc=elsewhere", 500, "No path to datacenter"),
        ("ns=x", 400, "Invalid query parameter: \"ns\" - Namespaces are a Consul Enterprise feature"),
        ("partition=x", 400, "Invalid query parameter: \"partition\" - Partitions are a Consul Enterprise feature"),
    ] {
        let got = api.get(&format!("/v1/catalog/nodes?{query}")).await;
        assert_eq!((got.status.as_u16(), got.body.as_str()), (status, message), "{query}");
    }
    assert!(api.fake.asked.lock().reads.is_empty());
    assert_eq!(api.get("/v1/catalog/nodes?dc=DC1").await.status, StatusCode::OK);
}

#[tokio::test]
async fn near_ip_uses_client_address() {
    let api = Tested::responding(at(1, Answer::Nodes(Vec::new())));
    let request = Request::get("/v1/catalog/nodes?near=_ip").header("x-forwarded-for", "192.0.2.7, 10.0.0.1");
    api.send(request.body(Body::empty()).unwrap()).await;
    // Without a client address the rows are not sorted.
    api.get("/v1/catalog/nodes?near=_ip").await;
    let requests = api.fake.asked.lock();
    let Query::Selected(selection) = &requests.reads[0].1 else { panic!("{:?}", requests.reads) };
    assert_eq!(selection.near, Some(Near::Address("192.0.2.7".into())));
    assert!(matches!(requests.reads[1].1, Query::Nodes(_)));
}

#[tokio::test]
async fn kv_put_becomes_command() {
    let api = Tested::responding(at(1, Answer::KvEntry(None)));
    let written = |verb, flags| Command::Kv(KvCommand { verb, key: "a/b".into(), value: b"x".to_vec(), flags });
    assert_eq!(api.call("PUT", "/v1/kv/a/b?flags=7", "x").await.body, "true");
    *api.fake.effect.lock() = Effect::NotApplied;
    assert_eq!(api.call("PUT", "/v1/kv/a/b?cas=0", "x").await.body, "false");
    let commands: Vec<Command> = api.fake.asked.lock().writes.drain(..).map(|(_, command)| command).collect();
    assert_eq!(commands, [written(KvVerb::Set, 7), written(KvVerb::Cas(Index(0)), 0)]);
    for (method, uri, status, message) in [
        ("PUT", "/v1/kv/", 400, "Missing key name"),
        ("PUT", "/v1/kv/a?cas=x", 400, "Invalid value for ?cas"),
        ("PUT", "/v1/kv/a?cas=1&acquire=y", 400, "Conflicting flags: acquire=y&cas=1\n"),
        ("DELETE", "/v1/kv/a?cas=1&recurse", 400, "Conflicting flags: cas=1&recurse=\n"),
    ] {
        let got = api.call(method, uri, "").await;
        assert!(got.status.as_u16() == status && got.body.starts_with(message), "{uri}: {}", got.body);
    }
    assert!(api.fake.asked.lock().writes.is_empty());
}

#[tokio::test]
async fn oversized_value_is_rejected_with_or_without_content_length() {
    let api = Tested::responding(at(1, Answer::KvEntry(None)));
    let large = "x".repeat(512 * 1024 + 1);
    let message = "Request body(524289 bytes) too large, max size: 524288 bytes. See https://developer.hashicorp.com/docs/agent/config/config-files#kv_max_value_size.";
    let got = api.call("PUT", "/v1/kv/a", &large).await;
    assert_eq!((got.status, got.body.as_str()), (StatusCode::PAYLOAD_TOO_LARGE, message));
    let chunks = futures_util::stream::iter(vec![Ok::<_, std::io::Error>(large)]);
    let got = api.send(Request::put("/v1/kv/a").body(Body::from_stream(chunks)).unwrap()).await;
    assert_eq!((got.status, got.body.as_str()), (StatusCode::PAYLOAD_TOO_LARGE, message));
    assert!(api.fake.asked.lock().writes.is_empty());
    assert_eq!(api.call("PUT", "/v1/kv/a", &"x".repeat(512 * 1024)).await.body, "true");
}

#[tokio::test]
async fn exhausted_memory_budget_rejects_large_bodies_but_not_small_writes() {
    let long = "x".repeat(10_000);
    let api = Tested::responding(at(1, Answer::KvEntries(vec![entry("a", &long)])));
    let work = async {
        assert_eq!(api.get("/v1/kv/?recurse").await.status, StatusCode::OK);
        fair_queue::hold(128 * 1024 * 1024).unwrap();
        let refused = api.get("/v1/kv/?recurse").await;
        assert!(
            refused.status == StatusCode::TOO_MANY_REQUESTS && refused.body.contains("128 MiB"),
            "{}",
            refused.body
        );
        assert_eq!(refused.header("retry-after"), "1");
        let pieces = futures_util::stream::iter([long.clone(), long.clone()].map(Ok::<_, std::io::Error>));
        let refused = api.send(Request::put("/v1/kv/a").body(Body::from_stream(pieces)).unwrap()).await;
        assert_eq!(refused.status, StatusCode::TOO_MANY_REQUESTS, "{}", refused.body);
        assert!(api.fake.asked.lock().writes.is_empty());
        assert_eq!(api.call("PUT", "/v1/kv/a", "small").await.body, "true");
    };
    Source::default().works(work).await;
    assert_eq!(api.get("/v1/kv/?recurse").await.status, StatusCode::OK);
}

#[tokio::test]
async fn invalid_registration_is_rejected_without_write() {
    let api = Tested::responding(at(1, Answer::KvEntry(None)));
    for (body, status, message) in [
        ("{", 400, "Request decode failed: EOF"),
        (r#"{"Node":"n","Address":"a","Nope":1}"#, 400, "Request decode failed: json: unknown field \"Nope\""),
        (r#"{"Address":"a"}"#, 500, "Must provide node"),
        (r#"{"Node":"n"}"#, 500, "Must provide address if SkipNodeUpdate is not set"),
        (r#"{"Node":"n","Address":"a","Service":{"ID":"x"}}"#, 500, "Must provide service name (Service.Service)"),
        (r#"{"Node":"n","Address":"a","Datacenter":"dc9"}"#, 500, "No path to datacenter"),
    ] {
        let got = api.call("PUT", "/v1/catalog/register", body).await;
        assert!(got.status.as_u16() == status && got.body.starts_with(message), "{body}: {} {}", got.status, got.body);
    }
    assert!(api.fake.asked.lock().writes.is_empty());
    let body = r#"{"Node":"n","Address":"a","Service":{"Service":"web","Port":80},
                   "Check":{"Name":"c","Definition":{"TCP":"a:80"}}}"#;
    assert_eq!(api.call("PUT", "/v1/catalog/register", body).await.body, "true");
    assert_eq!(api.call("PUT", "/v1/catalog/deregister", r#"{"Node":"n","ServiceID":"web"}"#).await.body, "true");
    let writes = std::mem::take(&mut api.fake.asked.lock().writes);
    let [(_, Command::Register(registration)), _] = &writes[..] else { panic!("{writes:?}") };
    assert_eq!((registration.datacenter.as_str(), registration.check.as_ref().unwrap().kind.as_str()), ("dc1", "tcp"));
}

#[tokio::test]
async fn pretty_and_dev_responses_are_indented() {
    let answer = || at(1, Answer::Keys(vec!["a".into()]));
    let pretty = "[\n    \"a\"\n]\n";
    assert_eq!(Tested::responding(answer()).get("/v1/kv/?keys&pretty").await.body, pretty);
    assert_eq!(Tested::dev(answer()).get("/v1/kv/?keys").await.body, pretty);
}

#[tokio::test]
async fn local_services_are_registered_listed_and_filtered() {
    let api = Tested::guarded(at(1, Answer::KvEntry(None)));
    let body = r#"{"name":"web","port":80,"check":{"ttl":"30s","status":"warning"}}"#;
    let got = api.call("PUT", "/v1/agent/service/register", body).await;
    assert_eq!((got.status, got.body.as_str()), (StatusCode::OK, ""));
    let shown = api.get("/v1/agent/services").await.body;
    assert!(shown.starts_with(r#"{"web":{"ID":"web","Service":"web","Tags":[],"Meta":{},"Port":80,"#), "{shown}");
    let health = api.get("/v1/agent/health/service/id/web?format=text").await;
    assert_eq!((health.status.as_u16(), health.body.as_str()), (429, "warning"));
    assert_eq!(api.call("PUT", "/v1/agent/check/pass/service:web?note=fine", "").await.status, StatusCode::OK);
    let health = api.get("/v1/agent/health/service/name/web").await;
    assert_eq!((health.status.as_u16(), health.header("x-consul-reason")), (200, "passing"));
    assert!(api.get("/v1/agent/checks").await.body.contains(r#""Output":"fine""#));
    api.fake.forbidden.lock().push("web".into());
    assert_eq!(api.get("/v1/agent/services?token=t").await.body, "{}");
    assert_eq!(api.get("/v1/agent/checks").await.body, "{}");
    let denied = api.call("PUT", "/v1/agent/service/deregister/web", "").await;
    assert_eq!((denied.status.as_u16(), denied.body.as_str()), (403, "Permission denied: \"web\""));
    api.fake.forbidden.lock().clear();
    assert_eq!(api.call("PUT", "/v1/agent/service/deregister/web", "").await.status, StatusCode::OK);
    assert_eq!(api.get("/v1/agent/health/service/id/web?format=text").await.status, StatusCode::NOT_FOUND);
    for (uri, message) in [
        ("/v1/agent/service/deregister/web", "Unknown service ID \"web\". Ensure that the service ID is passed"),
        ("/v1/agent/check/pass/nope", "Unknown check ID \"nope\". Ensure that the check ID is passed"),
    ] {
        let got = api.call("PUT", uri, "").await;
        assert!(got.status == StatusCode::NOT_FOUND && got.body.starts_with(message), "{}", got.body);
    }
}

#[tokio::test(start_paused = true)]
async fn local_endpoints_work_without_servers() {
    let with_acls = Tested::guarded(at(1, Answer::KvEntry(None)));
    let without = Tested::responding(at(1, Answer::KvEntry(None)));
    *without.fake.silent.lock() = true;
    let requests = [
        ("PUT", "/v1/agent/service/register", r#"{"name":"web","check":{"ttl":"30s"}}"#),
        ("GET", "/v1/agent/services", ""),
        ("GET", "/v1/agent/checks", ""),
        ("PUT", "/v1/agent/check/pass/service:web", ""),
        ("GET", "/v1/agent/health/service/id/web", ""),
        ("GET", "/v1/agent/self", ""),
        ("GET", "/v1/agent/metrics", ""),
        ("PUT", "/v1/agent/maintenance?enable=true", ""),
    ];
    for api in [&with_acls, &without] {
        // No server responds, so the catalog sync never completes.
        api.local.expect_catalog();
        for (method, path, body) in requests {
            let begun = tokio::time::Instant::now();
            assert_eq!(api.call(method, path, body).await.status, StatusCode::OK, "{path}");
            // A local write waits for the catalog sync, as in Consul, but with a timeout.
            let limit =
                Duration::from_secs(if path.contains("register") || path.contains("pass") || path.contains("maint") {
                    9
                } else {
                    1
                });
            assert!(begun.elapsed() < limit, "{path} took {:?}", begun.elapsed());
            assert_eq!(api.call("PUT", "/v1/agent/maintenance?enable=false", "").await.status, StatusCode::OK);
        }
        // During an outage, cached ACL decisions still apply and unknown tokens fail.
        *api.fake.silent.lock() = true;
        api.fake.forbidden.lock().push("web".into());
    }
    let unknown = with_acls.get("/v1/agent/services?token=another").await;
    assert_eq!(unknown.status, StatusCode::INTERNAL_SERVER_ERROR);
    for (method, path, body) in requests {
        assert_eq!(with_acls.call(method, path, body).await.status, StatusCode::OK, "{path}");
    }
    *with_acls.fake.silent.lock() = false;
    let denied = with_acls.call("PUT", "/v1/agent/check/pass/service:web", "").await;
    assert_eq!(denied.status, StatusCode::FORBIDDEN, "a server that answers has the last word");
    *with_acls.fake.silent.lock() = true;
    let denied = with_acls.call("PUT", "/v1/agent/check/pass/service:web", "").await;
    assert_eq!(denied.status, StatusCode::FORBIDDEN, "and it is remembered");
}

#[tokio::test(start_paused = true)]
async fn down_policy_applies_during_outage() {
    for (down_policy, who_was_allowed, another) in
        [("extend-cache", 200, 500), ("async-cache", 200, 500), ("deny", 500, 500), ("allow", 200, 200)]
    {
        let acl = format!("acl {{\n enabled = true\n default_policy = \"deny\"\n down_policy = {down_policy:?}\n}}\n");
        let api = Tested::configured(at(1, Answer::KvEntry(None)), &acl);
        assert_eq!(api.get("/v1/agent/self").await.status, StatusCode::OK);
        *api.fake.silent.lock() = true;
        let status = async |path| api.get(path).await.status.as_u16();
        let statuses = (status("/v1/agent/self").await, status("/v1/agent/self?token=another").await);
        assert_eq!(statuses, (who_was_allowed, another), "{down_policy}");
    }
}

#[tokio::test]
async fn sidecar_replacing_instance_requires_write_on_it() {
    let api = Tested::guarded(at(1, Answer::KvEntry(None)));
    let register = async |body: &str| api.call("PUT", "/v1/agent/service/register", body).await;
    let of_others = r#"{"ID":"web-sidecar-proxy","Name":"secret","Port":7}"#;
    assert_eq!(register(of_others).await.status, StatusCode::OK);
    api.fake.forbidden.lock().push("secret".into());
    let denied = register(r#"{"Name":"web","Connect":{"SidecarService":{}}}"#).await;
    assert_eq!((denied.status.as_u16(), denied.body.as_str()), (403, "Permission denied: \"secret\""));
    assert!(api.local.service(&"web".parse().unwrap()).is_none(), "half of it was done");
}

#[tokio::test(start_paused = true)]
async fn late_acl_response_applies_to_next_request() {
    let api = Tested::guarded(at(1, Answer::KvEntry(None)));
    let register = r#"{"name":"web","check":{"ttl":"30s"}}"#;
    assert_eq!(api.call("PUT", "/v1/agent/service/register", register).await.status, StatusCode::OK);
    *api.fake.slowness.lock() = Duration::from_millis(600);
    api.fake.forbidden.lock().push("web".into());
    let pass = || api.call("PUT", "/v1/agent/check/pass/service:web", "");
    assert_eq!(pass().await.status, StatusCode::OK, "the last word, as nothing newer came in time");
    tokio::time::sleep(Duration::from_millis(200)).await;
    assert_eq!(pass().await.status, StatusCode::FORBIDDEN);
}

#[tokio::test]
async fn readiness_follows_the_leader() {
    let api = Tested::responding(at(1, Answer::KvEntry(None)));
    assert_eq!(api.get("/v1/agent/ready").await.status, StatusCode::OK);
    assert_eq!(api.get("/v1/status/leader").await.body, "\"10.0.0.1:8300\"");
    *api.fake.leader.lock() = None;
    assert_eq!(api.get("/v1/agent/ready").await.status, StatusCode::SERVICE_UNAVAILABLE);
    assert_eq!(api.get("/v1/status/leader").await.body, "\"\"");
}

#[tokio::test]
async fn cached_leaf_is_authorized_on_every_read() {
    let api = Tested::guarded(at(5, Answer::CaRoots(Some(roots()))));
    let first = api.get("/v1/agent/connect/ca/leaf/web?token=t").await;
    assert_eq!((first.status, first.header("x-cache")), (StatusCode::OK, "MISS"), "{}", first.body);
    assert!(first.body.contains("PRIVATE KEY") && first.header("x-consul-index") == "5", "{}", first.body);
    let second = api.get("/v1/agent/connect/ca/leaf/web?token=t").await;
    assert_eq!((second.header("x-cache"), &second.body), ("HIT", &first.body));
    let other = api.get("/v1/agent/connect/ca/leaf/web?token=u").await;
    assert_ne!(other.body, first.body);
    api.fake.forbidden.lock().push("web".into());
    assert_eq!(api.get("/v1/agent/connect/ca/leaf/web?token=t").await.status, StatusCode::FORBIDDEN);
    let signed = api.fake.asked.lock().operations.iter().filter(|it| matches!(it.1, Operation::SignLeaf(_))).count();
    assert_eq!(signed, 2);
    assert!(api.get("/v1/connect/ca/roots?pem=true").await.body.starts_with("-----BEGIN CERTIFICATE-----"));
}

#[test]
fn injected_fault_is_detected() {
    assert!(Bug::TakenRightCounts.is_noticed_by(cached_leaf_is_authorized_on_every_read));
}

#[tokio::test(start_paused = true)]
async fn leaf_query_blocks_until_rotation() {
    let api = Tested::responding(at(5, Answer::CaRoots(Some(roots()))));
    let first = api.get("/v1/agent/connect/ca/leaf/web").await;
    let same = api.get("/v1/agent/connect/ca/leaf/web?index=5&wait=10s").await;
    assert_eq!(same.body, first.body);
    let mut rotated = roots();
    rotated.active_root_id = "ef:01".into();
    *api.fake.reads.lock() = vec![at(6, Answer::CaRoots(Some(rotated)))];
    let next = api.get("/v1/agent/connect/ca/leaf/web?index=5&wait=10s").await;
    assert_eq!(next.header("x-consul-index"), "6");
    assert_ne!(next.body, first.body);
}

#[tokio::test]
async fn intention_endpoints_use_consul_responses() {
    let api = Tested::responding(at(5, Answer::Intentions(Vec::new())));
    let body = r#"{"SourceName":"web","DestinationName":"api","Action":"deny","Meta":null,"Precedence":9}"#;
    let exact = "/v1/connect/intentions/exact?source=web&destination=api";
    assert_eq!(api.call("PUT", exact, body).await.body, "true");
    *api.fake.reads.lock() = vec![at(5, Answer::Intention(None))];
    let got = api.get(exact).await;
    assert_eq!((got.status, got.body.as_str()), (StatusCode::NOT_FOUND, "Intention not found"));
    let got = api.call("PUT", "/v1/config", r#"{"Kind":"service-nonsense","Name":"x"}"#).await;
    assert_eq!(
        (got.status.as_u16(), got.body.as_str()),
        (400, "Request decoding failed: invalid config entry kind: service-nonsense")
    );
    let entry = r#"{"kind":"service-intentions","name":"api","sources":[{"name":"web","action":"allow"}]}"#;
    assert_eq!(api.call("PUT", "/v1/config?cas=3", entry).await.body, "true");
    assert_eq!(api.call("DELETE", "/v1/config/service-intentions/api", "").await.body, "{}");
    *api.fake.reads.lock() = vec![at(5, Answer::ServiceIntentions(None))];
    let got = api.get("/v1/config/service-intentions/api").await;
    assert_eq!(got.body, "Config entry not found for \"service-intentions\" / \"api\"");
}

#[tokio::test]
async fn responses_reflect_configuration() {
    let configured = "primary_datacenter = \"dc0\"\nraft_snapshot_threshold = 100\nraft_snapshot_interval = \"20s\"\n\
                      acl {\n enabled = true\n down_policy = \"deny\"\n}\n";
    let token = at(1, Answer::Acl(vec![AclRow::Token(Box::default())]));
    let api = Tested::configured(token.clone(), configured);
    let this: Value = serde_json::from_str(&api.get("/v1/agent/self").await.body).unwrap();
    let shown = &this["DebugConfig"];
    assert_eq!((&this["Config"]["PrimaryDatacenter"], &shown["PrimaryDatacenter"]), (&json!("dc0"), &json!("dc0")));
    let raft = ["RaftSnapshotThreshold", "RaftSnapshotInterval", "RaftTrailingLogs"].map(|key| shown[key].clone());
    assert_eq!(raft, [json!(100), json!("20s"), json!(10_000)]);
    *api.fake.reads.lock() = vec![token, at(1, Answer::Acl(Vec::new()))];
    let expanded = api.get("/v1/acl/token/6f1d2c3b-0000-4000-8000-000000000002?expanded=true").await.body;
    assert!(expanded.contains(r#""AgentACLDownPolicy":"deny""#), "{expanded}");
}

#[tokio::test]
async fn agent_reports_identity_and_members() {
    let api = Tested::guarded(at(5, Answer::KvEntry(None)));
    let this: Value = serde_json::from_str(&api.get("/v1/agent/self").await.body).unwrap();
    assert_eq!((&this["Config"]["Datacenter"], &this["Config"]["NodeName"]), (&"dc1".into(), &"n1".into()));
    assert_eq!(this["Member"]["Addr"], this["DebugConfig"]["AdvertiseAddrLAN"]);
    // Nomad treats an agent as outdated if its `build` tag has no colon.
    assert_eq!(this["Member"]["Tags"]["build"], format!("{}:", lictor_agent_core::agent::CONSUL_VERSION));
    let shown = &this["DebugConfig"];
    assert_eq!(shown["DNSAddrs"], json!(["tcp://127.0.0.1:8600", "udp://127.0.0.1:8600"]));
    assert_eq!(shown["HTTPAddrs"], json!(["tcp://127.0.0.1:8500"]));
    assert_eq!((&shown["CheckUpdateInterval"], &shown["Logging"]["LogLevel"]), (&json!("5m0s"), &json!("INFO")));
    let agent = lictor_agent_core::testing::agent(&api.fake, lictor_agent_core::testing::ACLS);
    let (mut seen, mut hidden) = (agent.identity.member(), agent.identity.member());
    seen.name = "seen".parse().unwrap();
    hidden.name = "hidden".parse().unwrap();
    *api.fake.members.lock() = vec![seen, hidden];
    api.fake.forbidden.lock().push("hidden".into());
    let got = api.get("/v1/agent/members?token=t").await;
    assert!(got.body.contains(r#""Name":"seen""#) && !got.body.contains("hidden"), "{}", got.body);
    assert_eq!(got.header("x-consul-results-filtered-by-acls"), "true");
    assert_eq!(api.get("/v1/catalog/datacenters").await.body, r#"["dc1"]"#);
}
