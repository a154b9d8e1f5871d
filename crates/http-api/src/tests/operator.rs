//! Tests of the monitoring and maintenance endpoints.

use std::io::Read;
use std::time::Duration;

use axum::body::Body;
use http::{Request, StatusCode};
use lictor_rpc::testing::at;
use lictor_types::{Answer, KvEntry};

use crate::testing::Tested;

fn api() -> Tested {
    Tested::guarded(at(9, Answer::KvEntry(None)))
}

#[tokio::test]
async fn metrics_support_both_formats_and_require_agent_read() {
    let api = api();
    let got = api.get("/v1/agent/metrics").await;
    assert_eq!(got.status, StatusCode::OK);
    let json: serde_json::Value = serde_json::from_str(&got.body).unwrap();
    for list in ["Gauges", "Points", "Counters", "Samples"] {
        assert!(json[list].is_array(), "{list} in {}", got.body);
    }
    assert!(json["Timestamp"].as_str().unwrap().ends_with(" +0000 UTC"), "{}", got.body);
    let got = api.get("/v1/agent/metrics?format=prometheus").await;
    assert!(got.header("content-type").starts_with("text/plain; version=0.0.4"));
    assert!(got.body.contains("# TYPE consul_api_http summary\n"), "{}", got.body);
    assert!(got.body.contains("consul_runtime_alloc_bytes "), "{}", got.body);
    let of_prometheus = "application/openmetrics-text;version=1.0.0,text/plain;q=0.5";
    let request = Request::get("/v1/agent/metrics").header("accept", of_prometheus).body(Body::empty()).unwrap();
    assert!(api.send(request).await.header("content-type").starts_with("text/plain; version=0.0.4"));
    api.fake.forbidden.lock().push("n1".into());
    for path in ["/v1/agent/metrics", "/v1/agent/metrics/stream", "/v1/agent/monitor"] {
        assert_eq!(api.get(path).await.status, StatusCode::FORBIDDEN, "{path}");
    }
}

#[tokio::test(start_paused = true)]
async fn metrics_stream_emits_one_line_per_interval() {
    use http_body_util::BodyExt;
    let agent = lictor_agent_core::testing::agent(
        &lictor_rpc::testing::FakeDatacenter::answering(at(9, Answer::KvEntry(None))),
        "",
    );
    let request = Request::get("/v1/agent/metrics/stream").body(Body::empty()).unwrap();
    let begun = tokio::time::Instant::now();
    let mut body = crate::api(agent).answer(request).await.into_body();
    for seconds in [10, 20] {
        let line = body.frame().await.unwrap().unwrap().into_data().unwrap();
        assert_eq!(line.iter().filter(|byte| **byte == b'\n').count(), 1);
        assert!(serde_json::from_slice::<serde_json::Value>(&line).unwrap()["Gauges"].is_array());
        assert_eq!(begun.elapsed().as_secs(), seconds);
    }
}

#[tokio::test(start_paused = true)]
async fn streams_end_when_their_token_loses_the_permission() {
    use http_body_util::BodyExt;
    for path in ["/v1/agent/metrics/stream", "/v1/agent/monitor?loglevel=error"] {
        let fake = lictor_rpc::testing::FakeDatacenter::answering(at(9, Answer::KvEntry(None)));
        let api = crate::api(lictor_agent_core::testing::agent(&fake, lictor_agent_core::testing::ACLS));
        let mut ended =
            std::pin::pin!(api.answer(Request::get(path).body(Body::empty()).unwrap()).await.into_body().collect());
        assert!(tokio::time::timeout(Duration::from_secs(25), &mut ended).await.is_err(), "{path} ended early");
        fake.forbidden.lock().push("n1".into());
        assert!(tokio::time::timeout(Duration::from_secs(3), ended).await.is_ok(), "{path} still streams");
    }
}

#[tokio::test(start_paused = true)]
async fn monitor_honors_level_and_format() {
    use http_body_util::BodyExt;
    use lictor_runtime::log_stream::{Line, tell};
    let request = Request::get("/v1/agent/monitor?loglevel=warn&logjson").body(Body::empty()).unwrap();
    let mut body = api().answer(request).await.into_body();
    for (level, message) in [(tracing::Level::INFO, "too much"), (tracing::Level::WARN, "shown")] {
        tell(Line { level, target: "test", message: message.into() });
    }
    let line = tokio::time::timeout(Duration::from_secs(1), body.frame()).await.unwrap().unwrap().unwrap();
    assert_eq!(serde_json::from_slice::<serde_json::Value>(line.data_ref().unwrap()).unwrap()["@message"], "shown");
}

#[tokio::test]
async fn host_info_requires_operator_read() {
    let api = api();
    let host: serde_json::Value = serde_json::from_str(&api.get("/v1/agent/host").await.body).unwrap();
    assert!(host["Memory"]["total"].as_u64() > Some(0) && host["CPU"][0].is_object(), "{host}");
    api.fake.forbidden.lock().push(String::new());
    assert_eq!(api.get("/v1/agent/host").await.status, StatusCode::FORBIDDEN);
}

#[tokio::test]
async fn unknown_log_level_gets_consul_error() {
    let got = api().get("/v1/agent/monitor?loglevel=loud").await;
    assert_eq!((got.status, got.body.as_str()), (StatusCode::BAD_REQUEST, "Unknown log level: loud"));
}

#[tokio::test]
async fn service_query_blocks_on_content_hash() {
    let api = api();
    let register = |port: u16| format!(r#"{{"ID":"web","Name":"web","Port":{port}}}"#);
    assert_eq!(api.call("PUT", "/v1/agent/service/register", &register(1)).await.status, StatusCode::OK);
    let first = api.get("/v1/agent/service/web").await;
    let hash = first.header("x-consul-contenthash").to_owned();
    assert_eq!(hash.len(), 16);
    assert!(first.body.contains(&format!(r#""ContentHash":"{hash}""#)), "{}", first.body);
    assert_eq!(api.get("/v1/agent/service/web?hash=other").await.header("x-consul-contenthash"), hash);
    let path = format!("/v1/agent/service/web?hash={hash}&wait=100ms");
    assert_eq!(api.get(&path).await.header("x-consul-contenthash"), hash, "the same after the wait");
    let path = format!("/v1/agent/service/web?hash={hash}&wait=60s");
    let body = register(2);
    let (waited, registered) = tokio::join!(api.get(&path), api.call("PUT", "/v1/agent/service/register", &body));
    assert_eq!(registered.status, StatusCode::OK);
    assert_ne!(waited.header("x-consul-contenthash"), hash);
    assert!(waited.body.contains(r#""Port":2"#), "{}", waited.body);
}

#[tokio::test]
async fn local_blocking_queries_are_limited() {
    let api = Tested::responding(at(9, Answer::KvEntry(None)));
    assert_eq!(api.call("PUT", "/v1/agent/service/register", r#"{"Name":"web"}"#).await.status, StatusCode::OK);
    let hash = api.get("/v1/agent/service/web").await.header("x-consul-contenthash").to_owned();
    let by_hash = format!("/v1/agent/service/web?hash={hash}&wait=10ms");
    let waiting = ["/v1/agent/metrics/stream", "/v1/event/list?index=1&wait=10ms", &by_hash];
    // Do not read the body: a stream never ends.
    let get = async |path: &str| api.answer(Request::get(path).body(Body::empty()).unwrap()).await;
    let mut blocking = Vec::new();
    for _ in 0..crate::BLOCKING_QUERIES_MAX {
        blocking.push(get(waiting[0]).await);
    }
    for path in waiting {
        assert_eq!(get(path).await.status(), StatusCode::TOO_MANY_REQUESTS, "{path}");
    }
    for path in ["/v1/event/list", "/v1/agent/service/web"] {
        assert_eq!(get(path).await.status(), StatusCode::OK, "{path} does not wait");
    }
    drop(blocking);
    for path in waiting {
        assert_eq!(get(path).await.status(), StatusCode::OK, "{path}");
    }
}

#[tokio::test]
async fn only_large_responses_are_compressed() {
    let entry = |bytes: usize| KvEntry {
        lock_index: 0,
        key: "k".into(),
        flags: 0,
        value: vec![b'a'; bytes],
        session: None,
        create_index: lictor_types::Index(1),
        modify_index: lictor_types::Index(1),
    };
    for (bytes, compressed) in [(10_000, true), (100, false)] {
        let api = Tested::responding(at(9, Answer::KvEntry(Some(entry(bytes)))));
        let request = Request::get("/v1/kv/k").header("accept-encoding", "gzip").body(Body::empty()).unwrap();
        let response = api.answer(request).await;
        assert_eq!(response.headers().contains_key("content-encoding"), compressed, "{bytes} bytes");
        let body = axum::body::to_bytes(response.into_body(), 1 << 20).await.unwrap();
        if compressed {
            let mut text = String::new();
            flate2::read::GzDecoder::new(&body[..]).read_to_string(&mut text).unwrap();
            assert!(text.starts_with("[{"), "{text}");
            assert!(body.len() < 2_000);
        }
        let plain = tokio::time::timeout(Duration::from_secs(5), api.get("/v1/kv/k")).await.unwrap();
        assert_eq!(plain.header("content-encoding"), "");
    }
}
